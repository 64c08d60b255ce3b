//! The parameters with which the hub trigger `alarm` selects its events. They are compared with the trigger's body, so they
//! also apply to runs on mocks.

use fleetline_expression::Value;

use crate::limits::duration;

const DEFAULT_TYPE: &str = "alarmRaised";
const ANY_TYPE: &str = "any";
/// The values of the parameter `type`.
pub(super) const TYPES: &[&str] = &[DEFAULT_TYPE, "alarmAcknowledged", "alarmCleared", ANY_TYPE];
/// The severities of alarms.
pub(super) const SEVERITIES: &[&str] = &["info", "warning", "critical"];

/// The alarm events that start a run. `None` stands for all values.
#[derive(Clone, Debug)]
pub(crate) struct AlarmFilter {
    kind: Option<&'static str>,
    pub(crate) rule: Option<String>,
    severity: Option<&'static str>,
    /// The period whose events start one run together.
    pub(crate) collect_ms: Option<u64>,
}

impl AlarmFilter {
    /// Reads the trigger's evaluated parameters.
    pub(crate) fn parse(parameters: &Value) -> Result<AlarmFilter, String> {
        let kind = choice(parameters, "type", TYPES)?.unwrap_or(DEFAULT_TYPE);
        let collect_ms = duration("collectFor", &parameters["collectFor"])?;
        if collect_ms.is_some_and(|ms| !(1000..=86_400_000).contains(&ms)) {
            return Err("collectFor must be at least one second, and at most one day".to_owned());
        }
        Ok(AlarmFilter {
            collect_ms,
            kind: (kind != ANY_TYPE).then_some(kind),
            rule: text_parameter(parameters, "rule")?.map(str::to_owned),
            severity: choice(parameters, "severity", SEVERITIES)?,
        })
    }

    /// Whether the event with this trigger body is wanted.
    pub(crate) fn passes(&self, body: &Value) -> bool {
        let fields = [("type", self.kind), ("rule", self.rule.as_deref()), ("severity", self.severity)];
        fields.into_iter().all(|(name, wanted)| wanted.is_none() || body[name].as_str() == wanted)
    }
}

/// An optional parameter of a hub trigger. An empty string is refused, because ignoring it would widen the filter.
pub(crate) fn text_parameter<'a>(parameters: &'a Value, name: &str) -> Result<Option<&'a str>, String> {
    let Some(value) = parameters.get(name) else { return Ok(None) };
    let text = value.as_str().filter(|text| !text.is_empty());
    text.map(Some).ok_or_else(|| format!("{name} must be a string that is not empty"))
}

fn choice(parameters: &Value, name: &str, choices: &[&'static str]) -> Result<Option<&'static str>, String> {
    let Some(text) = text_parameter(parameters, name)? else { return Ok(None) };
    let found = choices.iter().copied().find(|choice| choice.eq_ignore_ascii_case(text));
    found.map(Some).ok_or_else(|| format!("{name} must be one of {}", choices.join(", ")))
}
