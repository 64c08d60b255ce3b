//! Whose history a query reads, and which of the records with that key belong to it.
//!
//! A key proves nothing, because other producers choose their keys freely. A device's history has only records that the hub has
//! stamped. The outputs of functions are left out, because the device hasn't sent them.

use fleetline_batch::RecordView;
use fleetline_devices::Outcome;
use fleetline_hub::alarm_events::AlarmChange;
use fleetline_hub::devices::record_origin::{OUTPUT_SOURCE, sender};
use fleetline_hub::viewer::Viewer;
use fleetline_iothub::bag::SystemProperty;
use fleetline_routes::stamps::ALARM_SOURCE;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::reader::Record;

/// A kind of record in a device's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Kind {
    Telemetry,
    Connection,
    Twin,
    Lifecycle,
    Alarm,
    Command,
}

impl Kind {
    pub(crate) const EVENTS: [Kind; 5] =
        [Kind::Connection, Kind::Twin, Kind::Lifecycle, Kind::Alarm, Kind::Command];

    /// Its name in requests and responses.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Kind::Telemetry => "telemetry",
            Kind::Connection => "connection",
            Kind::Twin => "twin",
            Kind::Lifecycle => "lifecycle",
            Kind::Alarm => "alarm",
            Kind::Command => "command",
        }
    }

    /// The kind of an event with this message source.
    pub(crate) fn of_event(view: &RecordView) -> Option<Kind> {
        match std::str::from_utf8(system(view, SystemProperty::MessageSource)?).ok()? {
            "deviceConnectionStateEvents" => Some(Kind::Connection),
            "twinChangeEvents" => Some(Kind::Twin),
            "deviceLifecycleEvents" => Some(Kind::Lifecycle),
            ALARM_SOURCE => Some(Kind::Alarm),
            Outcome::SOURCE => Some(Kind::Command),
            _ => None,
        }
    }
}

/// A system property of a record.
pub(crate) fn system(view: &RecordView, property: SystemProperty) -> Option<&[u8]> {
    view.system_slices().find(|(number, _)| *number == property.number()).map(|(_, value)| value)
}

/// One of the identities that have had a device ID.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Identity {
    pub(crate) generation: String,
    pub(crate) created_ms: u64,
}

impl Identity {
    /// The generation decides for the device's own messages, whatever the clocks say. Modules have their own generations, and
    /// events have none.
    fn has(&self, record: &Record) -> bool {
        // An event can wait in the outbox until the next identity exists.
        let time_ms = if record.is_from_hub { record.view.time.0 } else { record.enqueued_ms };
        (time_ms >= self.created_ms && !ends_alarm_of_deleted_device(&record.view))
            || system(&record.view, SystemProperty::ConnectionGenerationId)
                == Some(self.generation.as_bytes())
    }
}

/// The hub can notice a deletion after the next identity exists.
fn ends_alarm_of_deleted_device(view: &RecordView) -> bool {
    AlarmChange::of(view) == Some(AlarmChange::Cleared)
        && serde_json::from_slice::<Value>(&view.body)
            .is_ok_and(|alarm| alarm["clearReason"] == "deviceDeleted")
}

/// The part of a device's history that a caller asks for and may see.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Device {
    pub(crate) id: String,
    /// Only this module. An empty ID selects the device without its modules.
    pub(crate) module: Option<String>,
    /// Either telemetry, or kinds of events.
    pub(crate) kinds: Vec<Kind>,
    /// `None` includes the records of deleted identities.
    pub(crate) identity: Option<Identity>,
    pub(crate) may_read_twins: bool,
    /// Whether to remove registry passwords and signed URLs from twins, and from messages that repeat them.
    pub(crate) is_redacted: bool,
}

/// Whose history a query reads.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Subject {
    Device(Device),
    Topic(String),
}

impl Subject {
    /// The key of its records.
    pub(crate) fn name(&self) -> &str {
        match self {
            Subject::Device(device) => &device.id,
            Subject::Topic(topic) => topic,
        }
    }

    /// What the caller may see. The messages of a topic are shown as they are.
    pub(crate) fn viewer(&self) -> Viewer {
        match self {
            Subject::Device(device) => Viewer::new(device.may_read_twins, !device.is_redacted),
            Subject::Topic(_) => Viewer::HUB,
        }
    }

    pub(crate) fn is_events(&self) -> bool {
        matches!(self, Subject::Device(device) if device.kinds != [Kind::Telemetry])
    }

    /// Whether a record with the subject's key belongs to this history.
    pub(crate) fn has(&self, record: &Record) -> bool {
        let Subject::Device(device) = self else { return true };
        let module = system(&record.view, SystemProperty::ConnectionModuleId).unwrap_or_default();
        let is_selected = sender(&record.view).as_deref() == Some(device.id.as_bytes())
            && system(&record.view, SystemProperty::MessageSource) != Some(OUTPUT_SOURCE.as_bytes())
            && device.module.as_ref().is_none_or(|wanted| wanted.as_bytes() == module)
            && device.identity.as_ref().is_none_or(|identity| identity.has(record));
        let has_kind = || Kind::of_event(&record.view).is_some_and(|kind| device.kinds.contains(&kind));
        is_selected && (!self.is_events() || has_kind())
    }
}
