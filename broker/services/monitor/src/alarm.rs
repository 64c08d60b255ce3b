//! [`Alarm`], the stored form of an incident, with its JSON in responses and its events.
//!
//! An incident starts when its condition first holds. It is *pending* until it is raised, and users never see a pending incident.
//! They don't see an *idle* incident either, which only keeps what later messages need.
//!
//! Invariant: events have no notes, because documents are encrypted and records are not.

use fleetline_devices::Emit;
use fleetline_hub::alarm_events::{AlarmChange, AlarmEvent};
use fleetline_routes::readings::Series;
use fleetline_settings::definitions::alarm_rules::Severity;
use fleetline_types::utc::format_time;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::topics;

/// What has raised an alarm.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Kind {
    #[default]
    Threshold,
    Silence,
    /// An operator or a workflow. Such an alarm belongs to no rule, even if a rule has its name.
    Manual,
}

/// Why an alarm has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum ClearReason {
    Resolved,
    Manual,
    RuleRemoved,
    DeviceDeleted,
    DeviceDisabled,
    DeviceUntargeted,
}

/// When an alarm has changed, and who has changed it. `by` is empty for the hub itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Transition {
    pub(crate) at_ms: u64,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) by: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) note: String,
}

impl Transition {
    pub(crate) fn at(at_ms: u64) -> Transition {
        Transition { at_ms, ..Transition::default() }
    }
}

/// The IDs of the clauses whose latest results differ from their results without any field.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Truths {
    pub(crate) when: Vec<u32>,
    pub(crate) clear: Vec<u32>,
}

impl Truths {
    pub(crate) fn is_empty(&self) -> bool {
        self.when.is_empty() && self.clear.is_empty()
    }
}

/// An incident as it is stored.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Alarm {
    /// The partition's number, a dash and a random part.
    pub(crate) id: String,
    pub(crate) device: String,
    /// The name of the rule, or of a manual alarm.
    pub(crate) rule: String,
    pub(crate) kind: Kind,
    pub(crate) severity: Severity,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) description: String,
    /// A hash of the rule's conditions. Other conditions cancel the running duration.
    pub(crate) conditions: u32,
    /// When the condition first held, or the time of the last message before a silence.
    pub(crate) since_ms: u64,
    /// The fields that the condition names, from the first message that met it.
    #[serde(skip_serializing_if = "Map::is_empty")]
    pub(crate) values: Map<String, Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) raised: Option<Transition>,
    /// Since when the condition for clearing has held.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) clearing_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) acknowledged: Option<Transition>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) cleared: Option<Transition>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) clear_reason: Option<ClearReason>,
    /// `None` for a silence, a manual alarm, and an incident that release 0.4.0 stored.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) series: Option<Series>,
    /// A hash of the rule's options that define its series.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) keying: Option<u32>,
    /// `None` if the rule doesn't need them, or if they are unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) truths: Option<Truths>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_idle: bool,
    /// The device's time of the first reading that met the condition.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) measured_ms: Option<u64>,
    /// The device's time at the start of the running duration.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) device_start_ms: Option<u64>,
    /// It was raised during a mute, and has had no event.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_held: bool,
    /// The newest first. Each has its sender in `by`, and its error in `note`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) failed_notifications: Vec<Transition>,
}

impl Alarm {
    pub(crate) fn topic(&self) -> Option<&str> {
        topics::topic_of(&self.device)
    }

    /// Whether it belongs to this ID, or to this prefix with `*`. Only a prefix that starts with `mqtt/` covers topics.
    pub(crate) fn is_of(&self, pattern: &str) -> bool {
        match pattern.strip_suffix('*') {
            Some(prefix) => {
                self.device.starts_with(prefix)
                    && topics::topic_of(prefix).is_some() == self.topic().is_some()
            }
            None => pattern == self.device,
        }
    }

    /// A pending incident with what this alarm knows about its readings.
    pub(crate) fn as_pending(&self) -> Alarm {
        let Alarm { since_ms, values, series, truths, measured_ms, .. } = self.clone();
        Alarm { since_ms, values, series, truths, measured_ms, ..Alarm::default() }
    }

    pub(crate) fn is_active(&self) -> bool {
        self.raised.is_some() && self.cleared.is_none()
    }

    /// When it was raised, or 0 while it is pending.
    pub(crate) fn raised_ms(&self) -> u64 {
        self.raised.as_ref().map_or(0, |raised| raised.at_ms)
    }

    /// The JSON for callers who may see devices but not their messages.
    pub(crate) fn summary(&self) -> Value {
        let time =
            |transition: &Option<Transition>| transition.as_ref().map(|found| format_time(found.at_ms));
        let by = |transition: &Option<Transition>| {
            transition.as_ref().map_or(Value::Null, |found| text(&found.by))
        };
        let mut alarm = json!({
            "id": self.id,
            "deviceId": self.device,
            "rule": self.rule,
            "kind": self.kind,
            "severity": self.severity,
            "state": if self.cleared.is_some() { "cleared" } else { "active" },
            "since": format_time(self.since_ms),
            "raisedAt": time(&self.raised),
            "raisedBy": by(&self.raised),
            "acknowledgedAt": time(&self.acknowledged),
            "acknowledgedBy": by(&self.acknowledged),
            "clearedAt": time(&self.cleared),
            "clearedBy": by(&self.cleared),
            "clearReason": self.clear_reason,
        });
        let series = self.series.as_ref().map(|series| Series { key: String::new(), ..series.clone() });
        add(&mut alarm, "series", text(&series.unwrap_or_default().name()));
        add(&mut alarm, "topic", self.topic().into());
        add(&mut alarm, "isMuted", self.is_held.then_some(true).into());
        alarm
    }

    /// The JSON in events.
    pub(crate) fn without_notes(&self) -> Value {
        let mut alarm = self.summary();
        alarm["description"] = text(&self.description);
        alarm["values"] = self.values.clone().into();
        // A key is a value of a message, so the summary omits it.
        add(&mut alarm, "series", text(&self.series.as_ref().map(Series::name).unwrap_or_default()));
        add(&mut alarm, "measuredAt", self.measured_ms.map(format_time).into());
        alarm
    }

    /// The whole JSON.
    pub(crate) fn to_json(&self) -> Value {
        let note = |transition: &Option<Transition>| {
            transition.as_ref().map_or(Value::Null, |found| text(&found.note))
        };
        let mut alarm = self.without_notes();
        alarm["acknowledgeNote"] = note(&self.acknowledged);
        alarm["clearNote"] = note(&self.cleared);
        let failure = |it: &Transition| json!({ "by": it.by, "at": format_time(it.at_ms), "error": it.note });
        if !self.failed_notifications.is_empty() {
            alarm["failedNotifications"] = self.failed_notifications.iter().map(failure).collect();
        }
        alarm
    }

    /// The event of a change that this alarm already has.
    pub(crate) fn event(&self, change: AlarmChange) -> Emit {
        let transition = match change {
            AlarmChange::Raised => &self.raised,
            AlarmChange::Acknowledged => &self.acknowledged,
            AlarmChange::Cleared => &self.cleared,
        };
        let event = AlarmEvent {
            change,
            device: &self.device,
            id: &self.id,
            rule: &self.rule,
            severity: self.severity.into(),
            time_ms: transition.as_ref().map_or(0, |found| found.at_ms),
            body: self.without_notes().to_string().into(),
        };
        event.into_emit()
    }
}

/// Adds a member unless it is null.
fn add(alarm: &mut Value, name: &str, value: Value) {
    if !value.is_null() {
        alarm[name] = value;
    }
}

/// A string, or null if it is empty.
fn text(text: &str) -> Value {
    if text.is_empty() { Value::Null } else { text.into() }
}
