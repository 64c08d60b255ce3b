//! [`Selection`], the filters and the order of a list of alarms. Each monitor selects a page, and the caller merges the pages.

use fleetline_access::policy::Policy;
use fleetline_settings::definitions::alarm_rules::Severity;
use serde::{Deserialize, Serialize};

use crate::alarm::Alarm;
use crate::topics;

/// The alarms of a list, by their state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum States {
    /// Those that need attention: active alarms, and cleared alarms that nobody has acknowledged.
    #[default]
    Open,
    Active,
    Cleared,
    All,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Selection {
    pub(crate) states: States,
    pub(crate) device: Option<String>,
    /// An ID, or a prefix with `*`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) devices: Option<String>,
    pub(crate) rule: Option<String>,
    pub(crate) severity: Option<Severity>,
    pub(crate) is_acknowledged: Option<bool>,
    /// The earliest time of raising.
    pub(crate) since_ms: u64,
    /// The latest time of raising.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) until_ms: Option<u64>,
    /// The caller's policy without its keys, if that covers only some devices.
    pub(crate) policy: Option<Policy>,
    /// Orders by severity before time. Such a list has no further pages.
    pub(crate) is_by_severity: bool,
    /// The time of raising and the ID of the last alarm of the previous page.
    pub(crate) after: Option<(u64, String)>,
    pub(crate) limit: usize,
}

impl Selection {
    pub(crate) fn covers(&self, device: &str) -> bool {
        self.policy
            .as_ref()
            .is_none_or(|policy| topics::topic_of(device).is_none() && policy.covers_device(device))
    }

    pub(crate) fn matches(&self, alarm: &Alarm) -> bool {
        let has_state = match self.states {
            States::Open => alarm.cleared.is_none() || alarm.acknowledged.is_none(),
            States::Active => alarm.cleared.is_none(),
            States::Cleared => alarm.cleared.is_some(),
            States::All => true,
        };
        has_state
            && alarm.raised.as_ref().is_some_and(|raised| raised.at_ms >= self.since_ms)
            && self.until_ms.is_none_or(|until_ms| alarm.raised_ms() <= until_ms)
            && self.device.as_ref().is_none_or(|device| *device == alarm.device)
            && self.devices.as_ref().is_none_or(|pattern| alarm.is_of(pattern))
            && self.rule.as_ref().is_none_or(|rule| *rule == alarm.rule)
            && self.severity.is_none_or(|severity| severity == alarm.severity)
            && self.is_acknowledged.is_none_or(|wanted| wanted == alarm.acknowledged.is_some())
            && self.covers(&alarm.device)
    }

    /// A list starts with the greatest key.
    fn key<'a>(&self, alarm: &'a Alarm) -> (u8, u64, &'a str) {
        let rank = match alarm.severity {
            _ if !self.is_by_severity => 0,
            Severity::Info => 0,
            Severity::Warning => 1,
            Severity::Critical => 2,
        };
        (rank, alarm.raised_ms(), alarm.id.as_str())
    }

    /// The page, newest first, and the number of matching alarms on all pages.
    pub(crate) fn page<'a>(&self, alarms: impl Iterator<Item = &'a Alarm>) -> (Vec<Alarm>, u64) {
        let mut found: Vec<&Alarm> = alarms.filter(|alarm| self.matches(alarm)).collect();
        let total = found.len() as u64;
        if let Some((raised_ms, id)) = &self.after {
            found.retain(|alarm| (alarm.raised_ms(), &alarm.id) < (*raised_ms, id));
        }
        let order = |one: &&Alarm, other: &&Alarm| self.key(other).cmp(&self.key(one));
        if found.len() > self.limit {
            found.select_nth_unstable_by(self.limit, order);
            found.truncate(self.limit);
        }
        found.sort_unstable_by(order);
        (found.into_iter().cloned().collect(), total)
    }
}
