//! The setting `alarm-rules`: when devices get alarms. `broker/services/monitor` evaluates the rules.
//!
//! Validation and evaluation parse the expressions with the same functions, so a stored rule can always be evaluated.

mod defects;

use std::collections::BTreeMap;

use fleetline_query::{Expression, Filter, InvalidQuery};
use fleetline_values::Unit;
use serde_json::Value;

use super::readings::{MappingOptions, ParsedMapping};
use super::routing::{Decode, InvalidField};
use crate::form::join;
use crate::{Problem, Schema, Setting, checks, setting_enum, setting_struct};

/// The most rules of a hub.
pub const RULES_MAX: usize = 100;
/// The most bytes of an alarm's description or note.
pub const TEXT_BYTES_MAX: usize = 1024;

const SECONDS_MAX: u64 = 30 * 24 * 60 * 60;
const DURATION: Schema = Schema::number(0..=SECONDS_MAX).unit(Unit::Seconds);
const DEFAULT_GRACE_SECONDS: u64 = 300;

/// Rules by name.
pub const ALARM_RULES: Setting<BTreeMap<String, AlarmRule>> = Setting::new(
    "alarm-rules",
    "when devices get alarms",
    Schema::map("RULE", checks::name, &AlarmRule::SCHEMA, RULES_MAX),
)
.with_remarks(
    "A rule has either when or silentFor. Editing a rule keeps its active alarms. It restarts the durations, unless only \
     description or severity changes. Removing a rule clears its alarms.",
)
.with_example(
    r#"{
  "silent": { "target": "tags.type = 'boiler'", "silentFor": 600 },
  "hot": { "when": "$body.temp > 80", "for": 300, "clear": "$body.temp < 75", "clearFor": 60, "severity": "critical" }
}"#,
)
.needs_level(super::date_orders::DATE_ORDERS)
.with_check(check_kinds)
.with_defect_check(defects::check);

setting_struct! {
    /// A threshold on the messages of devices, or a limit on their silence.
    #[non_exhaustive]
    pub struct AlarmRule {
        /// A condition on `deviceId` and `tags` that selects the devices. Without it, the rule covers all devices.
        #[serde(skip_serializing_if = "String::is_empty")]
        pub target: String => Schema::text(|text| parse_target(text).map(drop).map_err(|error| error.to_string())),
        /// A topic filter, such as `tele/+/SENSOR`. The rule then reads these MQTT topics instead of devices.
        #[serde(skip_serializing_if = "String::is_empty")]
        pub topic: String => Schema::text(check_topic),
        /// Decodes the body, as in a route. A rule can't decode Sparkplug.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub decode: Option<Decode> => Decode::SCHEMA,
        /// The items of a message that are readings, as in a route. Expressions read them as `$item`. It needs `series` or `time`.
        #[serde(skip_serializing_if = "String::is_empty")]
        pub each: String => Schema::text(checks::any),
        /// An expression that names the sensor of a reading, such as `$body.tag`. Each sensor gets its own alarm. Modules and components are always separate.
        #[serde(skip_serializing_if = "String::is_empty")]
        pub series: String => Schema::text(checks::any),
        /// An expression for the time of a reading, such as `$body.ts`, or `device` for the creation time of its message. Durations then also pass between buffered readings.
        #[serde(skip_serializing_if = "String::is_empty")]
        pub time: String => Schema::text(checks::any),
        /// A route condition that raises the alarm. It tests the latest value of each field.
        #[serde(skip_serializing_if = "String::is_empty")]
        pub when: String => Schema::text(checks::any),
        /// How long `when` must hold. A result holds until a message contradicts it.
        #[serde(skip_serializing_if = "is_zero")]
        pub r#for: u64 => DURATION,
        /// A route condition that clears the alarm. Without it, the alarm clears when `when` is false.
        #[serde(skip_serializing_if = "String::is_empty")]
        pub clear: String => Schema::text(checks::any),
        /// How long the condition for clearing must hold.
        #[serde(skip_serializing_if = "is_zero")]
        pub clear_for: u64 => DURATION,
        /// Raises the alarm when a device or a topic has sent no message for this long. Any message clears it.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub silent_for: Option<u64> => Schema::number(10..=SECONDS_MAX).unit(Unit::Seconds),
        /// How long `silentFor` waits for devices to reconnect after a node has started or was lost. The default is 5 minutes.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub grace: Option<u64> => Schema::number(0..=24 * 60 * 60).unit(Unit::Seconds),
        /// The severity of the alarms.
        pub severity: Severity => Severity::SCHEMA,
        /// A text for the alarms and their events.
        #[serde(skip_serializing_if = "String::is_empty")]
        pub description: String => Schema::text(check_text),
    }
}

setting_enum! {
    /// How urgent an alarm is.
    #[derive(strum::IntoStaticStr)]
    #[strum(serialize_all = "camelCase")]
    pub enum Severity {
        /// Somebody should look at the device.
        Warning,
        /// Somebody must act now.
        Critical,
        /// Nobody needs to act.
        Info,
    }
}

impl AlarmRule {
    /// [`AlarmRule::grace`] or its default, in seconds.
    pub fn grace_seconds(&self) -> u64 {
        self.grace.unwrap_or(DEFAULT_GRACE_SECONDS)
    }

    /// How the rule turns messages into readings.
    pub fn mapping(&self) -> MappingOptions {
        MappingOptions {
            is_for_topics: !self.topic.is_empty(),
            decode: self.decode,
            each: self.each.clone(),
            series: self.series.clone(),
            time: self.time.clone(),
        }
    }
}

/// Parses [`AlarmRule::target`]. A blank text gives `None`.
///
/// # Errors
/// For invalid syntax, and for fields other than `deviceId` and `tags`.
pub fn parse_target(text: &str) -> Result<Option<Filter>, InvalidQuery> {
    if text.trim().is_empty() {
        return Ok(None);
    }
    let filter = Filter::parse(text)?;
    filter.restrict(&["deviceId", "tags"])?;
    Ok(Some(filter))
}

/// Parses [`AlarmRule::when`] or [`AlarmRule::clear`] of a rule without `each`. A blank text gives `None`.
///
/// # Errors
/// As for the condition of a route of device messages.
pub fn parse_condition(text: &str) -> Result<Option<Expression>, InvalidQuery> {
    MappingOptions::default().parse_expression(text)
}

/// Checks the length of a description or a note.
///
/// # Errors
/// If it exceeds [`TEXT_BYTES_MAX`].
pub fn check_text(text: &str) -> Result<(), String> {
    if text.len() > TEXT_BYTES_MAX {
        return Err(format!("the text has {} bytes, and at most {TEXT_BYTES_MAX} are allowed", text.len()));
    }
    Ok(())
}

fn check_topic(filter: &str) -> Result<(), String> {
    if filter.is_empty() { Ok(()) } else { checks::topic_filter(filter) }
}

/// The names that an expression may use depend on `topic` and `each`.
fn check_expressions(name: &str, rule: &Value, out: &mut Vec<Problem>) {
    let text = |field: &str| rule[field].as_str().unwrap_or_default().to_owned();
    let is_for_topics = !text("topic").is_empty();
    let options = MappingOptions {
        is_for_topics,
        decode: None,
        each: text("each"),
        series: text("series"),
        time: text("time"),
    };
    let mut refuse = |field: &str, problem: String| out.push(Problem::new(&join(name, field), problem));
    if let Err(InvalidField { field, error }) = ParsedMapping::new(&options) {
        return refuse(field, error.to_string());
    }
    for field in ["when", "clear"] {
        if let Err(error) = options.parse_expression(&text(field)) {
            refuse(field, error.to_string());
        }
    }
    if is_for_topics && !text("target").trim().is_empty() {
        refuse("target", "a rule with topic can't have target".to_owned());
    }
    if text("decode") == "sparkplug" {
        refuse("decode", "a rule can't decode Sparkplug: let a route decode it to another topic".to_owned());
    }
}

fn is_zero(seconds: &u64) -> bool {
    *seconds == 0
}

/// Refuses the fields that a rule of its kind would ignore.
fn check_kinds(rules: &Value, out: &mut Vec<Problem>) {
    for (name, rule) in rules.as_object().into_iter().flatten().filter(|(_, rule)| rule.is_object()) {
        check_expressions(name, rule, out);
        let has = |field: &str| match &rule[field] {
            Value::Null => false,
            Value::String(text) => !text.trim().is_empty(),
            other => field == "silentFor" || other.as_u64() != Some(0),
        };
        let (kind, foreign): (&str, &[&str]) = match (has("when"), has("silentFor")) {
            (false, false) => {
                out.push(Problem::new(name, "a rule needs when or silentFor"));
                continue;
            }
            (true, false) => ("when", &["grace"]),
            (_, true) => {
                ("silentFor", &["when", "for", "clear", "clearFor", "decode", "each", "series", "time"])
            }
        };
        for field in foreign.iter().filter(|field| has(field)) {
            out.push(Problem::new(&join(name, field), format!("a rule with {kind} can't have {field}")));
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn problems(rule: Value) -> Vec<String> {
        let mut rules = json!({ "r": rule });
        ALARM_RULES.parse_texts(&mut rules);
        ALARM_RULES.problems(&rules).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn an_invalid_rule_gets_one_error_that_names_the_cause() {
        for (rule, expected) in [
            (json!({ "severity": "info" }), "r: a rule needs when or silentFor"),
            (json!({ "when": "a", "silentFor": "1m" }), "r.when: a rule with silentFor can't have when"),
            (
                json!({ "silentFor": 60, "clearFor": 5 }),
                "r.clearFor: a rule with silentFor can't have clearFor",
            ),
            (json!({ "when": "a", "grace": "1m" }), "r.grace: a rule with when can't have grace"),
            (json!({ "silentFor": "9s" }), "r.silentFor: 9 is out of range"),
            (json!({ "when": "a", "for": "31d" }), "r.for: 2678400 is out of range"),
            (json!({ "when": "$body.temp >" }), "r.when: line 1, column 13"),
            (
                json!({ "when": "a", "clear": "$twin.etag = 1" }),
                "r.clear: line 1, column 1: a path in the twin",
            ),
            (
                json!({ "when": "a", "target": "status = 'enabled'" }),
                "r.target: line 1, column 1: status can't",
            ),
            (json!({ "when": "$item.t > 1" }), "r.when: line 1, column 1: $item is available only"),
            (
                json!({ "when": "$twin.tags.a", "topic": "#" }),
                "r.when: line 1, column 1: $twin is available only",
            ),
            (json!({ "when": "a", "topic": "#", "target": "tags.a" }), "r.target: a rule with topic can't"),
            (json!({ "when": "a", "topic": "a/#/b" }), "r.topic: "),
            (json!({ "when": "a", "time": "$body." }), "r.time: line 1"),
            (json!({ "when": "a", "decode": "sparkplug" }), "r.decode: a rule can't decode Sparkplug"),
            (json!({ "silentFor": 60, "series": "a" }), "r.series: a rule with silentFor can't have series"),
            (json!({ "when": "a", "fro": 1 }), "r.fro: there is no such field: do you mean for?"),
            (json!({ "when": "a", "severity": "high" }), "r.severity: \"high\" is unknown"),
        ] {
            let found = problems(rule);
            assert!(found.len() == 1 && found[0].starts_with(expected), "{found:?} for {expected}");
        }
    }

    #[test]
    fn the_stored_form_is_pinned() {
        let stored = json!({
            "hot": { "target": "tags.a = 1", "when": "a", "for": 1, "clear": "b", "clearFor": 2, "severity": "critical" },
            "silent": { "silentFor": 10, "grace": 0, "severity": "info", "description": "text" },
        });
        assert!(ALARM_RULES.problems(&stored).is_empty());
        assert_eq!(json!(ALARM_RULES.decode(stored.to_string().as_bytes()).unwrap()), stored);
        assert_eq!(ALARM_RULES.to_stored(stored.clone(), &Value::Null), stored);
    }

    #[test]
    fn the_options_of_readings_are_pinned() {
        for (field, value) in [
            ("topic", "a/#"),
            ("decode", "cbor"),
            ("each", "$body.all"),
            ("series", "$body.tag"),
            ("time", "device"),
        ] {
            let stored = json!({ "r": { "when": "a", "severity": "info", field: value } });
            assert!(ALARM_RULES.problems(&stored).is_empty());
            assert_eq!(ALARM_RULES.to_stored(stored.clone(), &Value::Null), stored);
        }
    }
}
