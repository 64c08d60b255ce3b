//! The plan of a rollout: which update goes to which devices, in which stages, and when the rollout stops itself.
//!
//! The command line and the hub read a plan with the same code, and the hub stores it in this JSON form. Every value is
//! checked while it is read, so an error has its line and column.

mod values;

use serde::{Deserialize, Serialize};

pub use self::values::{Condition, Percent, Period, Rate, TimeOfDay, UpdateName, Window, Zone};

/// The most stages of a rollout.
pub const STAGES_MAX: usize = 20;

/// The plan of a rollout.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Plan {
    /// The update to install.
    pub update: UpdateName,
    /// The devices that should get it.
    pub target: Condition,
    /// How fast it is offered. Without a rate, the hub's default pace applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rate: Option<Rate>,
    /// How long a device may take after it has started, and how long after its installation `healthy` is tested.
    #[serde(default = "Period::hour")]
    pub within: Period,
    /// The condition that a device must meet after the update.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub healthy: Option<Condition>,
    /// The time of day at which offers are made.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub window: Option<Window>,
    /// The stages. By default, one stage reaches all devices.
    #[serde(default = "single_stage")]
    pub stages: Vec<Stage>,
    /// When the rollout stops itself.
    #[serde(default)]
    pub stop: StopRule,
    /// The scheme, host and port in download URLs, if devices reach the hub through a proxy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub download_origin: Option<String>,
    /// Whether devices that have installed the update in another rollout get it again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reinstall: bool,
    /// The condition that holds while a device runs the update. Without it, the device's report about its offer decides.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub installed: Option<Condition>,
}

/// A stage of a rollout. It contains the devices of all earlier stages.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Stage {
    /// The share of the target that gets the update.
    pub percent: Percent,
    /// The condition for starting the next stage. By default, it waits for [`Plan::within`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wait: Option<Wait>,
}

/// The condition for starting the next stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Wait {
    /// An operator.
    Manual,
    /// This much time, from when all devices of the stage have their offer.
    For(Period),
}

impl TryFrom<String> for Wait {
    type Error = String;

    fn try_from(text: String) -> Result<Wait, String> {
        if text == "manual" {
            return Ok(Wait::Manual);
        }
        Period::try_from(text).map(Wait::For).map_err(|error| format!("{error}, or write \"manual\""))
    }
}

impl From<Wait> for String {
    fn from(wait: Wait) -> String {
        match wait {
            Wait::Manual => "manual".to_owned(),
            Wait::For(period) => period.into(),
        }
    }
}

/// The rollout stops when `failed_percent` of at least `min_devices` finished devices have failed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct StopRule {
    /// The share of failures that stops the rollout.
    pub failed_percent: Percent,
    /// The number of devices that must have finished before the share counts.
    pub min_devices: u64,
}

impl Default for StopRule {
    fn default() -> StopRule {
        StopRule { failed_percent: Percent::whole(5), min_devices: 10 }
    }
}

fn single_stage() -> Vec<Stage> {
    vec![Stage { percent: Percent::whole(100), wait: None }]
}

impl Plan {
    /// Reads and checks a plan.
    ///
    /// # Errors
    /// A message with the cause, and with the position or the field.
    pub fn parse(json: &str) -> Result<Plan, String> {
        let plan: Plan = fleetline_settings::unknown_fields::from_json(json.as_bytes())
            .map_err(|error| error.to_string())?;
        plan.check_stages()?;
        if plan.window.as_ref().is_some_and(|window| window.from == window.to) {
            return Err("window: from and to must differ; leave the window out for the whole day".to_owned());
        }
        if plan.download_origin.as_deref().is_some_and(|origin| !is_origin(origin)) {
            return Err(
                "downloadOrigin: write it like https://hub.example.com:8443, without a path".to_owned()
            );
        }
        Ok(plan)
    }

    /// The condition for starting the stage after this stage. Stages are counted from 0.
    pub fn wait_after(&self, stage: usize) -> Wait {
        self.stages.get(stage).and_then(|stage| stage.wait).unwrap_or(Wait::For(self.within))
    }

    fn check_stages(&self) -> Result<(), String> {
        if !(1..=STAGES_MAX).contains(&self.stages.len()) {
            return Err(format!("stages: a rollout has 1 to {STAGES_MAX} stages"));
        }
        for (index, stage) in self.stages.iter().enumerate() {
            let number = index + 1;
            if index > 0 && stage.percent <= self.stages[index - 1].percent {
                return Err(format!(
                    "stage {number}: its percent must be higher than that of stage {index}, because a stage \
                     includes the earlier stages"
                ));
            }
            if matches!(stage.wait, Some(Wait::For(wait)) if wait < self.within) {
                return Err(format!(
                    "stage {number}: its wait must be at least `within` ({}), so that silent devices are counted \
                     before the next stage",
                    String::from(self.within)
                ));
            }
        }
        Ok(())
    }
}

fn is_origin(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._:[]".contains(&byte);
    let authority = text.strip_prefix("https://").or_else(|| text.strip_prefix("http://"));
    authority.is_some_and(|text| (1..=260).contains(&text.len()) && text.bytes().all(is_allowed))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn with(field: &str, value: Value) -> Result<Plan, String> {
        let mut plan = json!({ "update": "t7 2.4.0", "target": "*" });
        plan[field] = value;
        Plan::parse(&plan.to_string())
    }

    #[test]
    fn a_plan_is_written_as_it_was_read() {
        let text = json!({
            "update": "thermostat 2.4.0", "target": "tags.model = 't7'", "rate": "2000/min", "within": "1h",
            "healthy": "connectionState = 'Connected'",
            "window": { "from": "22:00", "to": "05:00", "zone": "Europe/Berlin" },
            "stages": [{ "percent": 0.5, "wait": "manual" }, { "percent": 10, "wait": "1d" }, { "percent": 100 }],
            "stop": { "failedPercent": 2, "minDevices": 20 },
        });
        let plan = Plan::parse(&text.to_string()).unwrap();
        assert_eq!(json!(plan), text);
        assert_eq!(plan.rate.unwrap().per_second(), 2000.0 / 60.0);
    }

    #[test]
    fn errors_name_their_cause() {
        let stages = |first: Value| json!([first, { "percent": 50 }]);
        for (field, value, cause) in [
            ("update", json!("t7"), "name and version"),
            ("target", json!("tags.a = "), "line 1, column"),
            ("rate", json!("0/s"), "500/s"),
            ("within", json!("soon"), "90s"),
            ("within", json!("0s"), "90s"),
            ("window", json!({ "from": "24:00", "to": "05:00" }), "22:00"),
            ("window", json!({ "from": "05:00", "to": "05:00" }), "must differ"),
            ("window", json!({ "from": "22:00", "to": "05:00", "zone": "Mars" }), "time zone"),
            ("stages", json!([]), "1 to 20"),
            ("stages", stages(json!({ "percent": 50 })), "stage 2"),
            ("stages", stages(json!({ "percent": 0 })), "0.01 to 100"),
            ("stages", stages(json!({ "percent": 5, "wait": "10min" })), "at least `within` (1h)"),
            ("downloadOrigin", json!("https://hub/path"), "without a path"),
            ("stage", json!([]), "unknown field `stage`"),
        ] {
            let error = with(field, value).unwrap_err();
            assert!(error.contains(cause), "{field}: {error}");
        }
    }

    #[test]
    fn windows_follow_local_time_and_cross_midnight() {
        let window = json!({ "from": "22:00", "to": "05:00", "zone": "Europe/Berlin" });
        let window = with("window", window).unwrap().window.unwrap();
        let is_open = |time: &str| {
            window.is_open(time.parse::<jiff::Timestamp>().unwrap().as_millisecond().try_into().unwrap())
        };
        assert!(!is_open("2026-01-10T20:59:59Z") && is_open("2026-01-10T21:00:00Z"));
        assert!(is_open("2026-01-11T03:59:59Z") && !is_open("2026-01-11T04:00:00Z"));
        assert!(is_open("2026-07-10T20:00:00Z") && !is_open("2026-07-11T03:00:00Z"));
    }
}
