//! Classifies records of the device stream for the triggers of functions and workflows.

use fleetline_batch::RecordView;
use fleetline_hub::alarm_events::ALARM_SOURCE;
use fleetline_hub::devices::record_origin::{OUTPUT_SOURCE, event_hubs};
use fleetline_hub::visible::is_hub_event;
use fleetline_iothub::bag::SystemProperty;

/// Takes the place of the app's name in the origin of a workflow's outputs. No function app can have this name.
pub(crate) const ORIGIN_PREFIX: &str = "$workflow";
/// The message source of the copies that 0.5.0 and earlier made of records that a function could not process. No trigger gets them.
pub const POISON_SOURCE: &str = "functionPoison";
/// The property of an output's record that names the app and the function.
pub const ORIGIN_PROPERTY: &str = "iothub-function";
/// The message source of twin changes.
pub const TWIN_SOURCE: &str = "twinChangeEvents";
/// The message sources of the lifecycle and connection events of devices.
pub const HUB_SOURCES: [&str; 2] = ["deviceLifecycleEvents", "deviceConnectionStateEvents"];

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
    /// An alarm was raised, acknowledged or cleared.
    Alarm,
}

/// The kind of trigger that gets a record.
pub fn record_kind(record: &RecordView) -> RecordKind {
    let source = source(record);
    if source == TWIN_SOURCE {
        RecordKind::TwinChange
    } else if HUB_SOURCES.iter().any(|name| source == *name) {
        RecordKind::DeviceEvent
    } else if source == ALARM_SOURCE {
        RecordKind::Alarm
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
