//! Classifies records of the device stream as the triggers of functions do.

use fleetline_batch::RecordView;
use fleetline_hub::devices::record_origin::{OUTPUT_SOURCE, event_hubs};
use fleetline_hub::visible::is_hub_event;
use fleetline_iothub::bag::SystemProperty;

use super::outputs::ORIGIN_PREFIX;
use crate::bindings::records::{HUB_SOURCES, ORIGIN_PROPERTY, POISON_SOURCE, TWIN_SOURCE};

/// The kind of trigger that gets a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordKind {
    /// Telemetry, or an event that a producer, a function or a workflow has sent to the hub's own stream.
    Telemetry,
    /// A change of a twin.
    TwinChange,
    /// A lifecycle or connection event of a device.
    DeviceEvent,
    /// A poison record, a record for another event hub, or another event of the hub.
    Other,
}

/// The kind of trigger that gets a record.
pub fn record_kind(record: &RecordView) -> RecordKind {
    let source = source(record);
    if source == TWIN_SOURCE {
        RecordKind::TwinChange
    } else if HUB_SOURCES.iter().any(|name| source == *name) {
        RecordKind::DeviceEvent
    } else if source == POISON_SOURCE || is_hub_event(record) || event_hubs(record).is_some() {
        RecordKind::Other
    } else {
        RecordKind::Telemetry
    }
}

/// Whether a record is an output of this workflow, which is named `app/workflow`.
pub fn is_sent_by_workflow(record: &RecordView, workflow: &str) -> bool {
    source(record) == OUTPUT_SOURCE
        && record.properties().any(|(name, value)| {
            let rest = value.strip_prefix(ORIGIN_PREFIX.as_bytes()).and_then(|rest| rest.strip_prefix(b"/"));
            name == ORIGIN_PROPERTY && rest == Some(workflow.as_bytes())
        })
}

fn source(record: &RecordView) -> bytes::Bytes {
    let source = SystemProperty::MessageSource.number();
    record.system().find(|(id, _)| *id == source).map(|(_, value)| value).unwrap_or_default()
}
