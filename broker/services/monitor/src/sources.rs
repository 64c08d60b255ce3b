//! What monitors and trials of rules read: the messages and the changed devices in a page of the log, and the registry.

use std::sync::Arc;

use bytes::Bytes;
use fleetline_batch::RecordView;
use fleetline_devices::{Ask, DeviceKey, DeviceView, Request};
use fleetline_hub::devices::hub::{AskError, DeviceHub, answered};
use fleetline_iothub::bag::SystemProperty;
use fleetline_routes::setting::Source;
use fleetline_routes::{Message, Origin, stamps};
use fleetline_runtime::page::{Page, Record};
use fleetline_types::{Offset, PartitionId};
use futures::future::try_join_all;

use crate::topics;

/// The bytes of the log that are read at a time.
pub(crate) const PAGE_BYTES: u64 = 256 << 10;
/// The devices that are read concurrently.
pub(crate) const LOOKUPS_MAX: usize = 64;

/// A message of a device, of one of its modules, or of a topic.
pub(crate) struct Sent {
    /// The ID of the device, or the ID that stands for the topic.
    device: Bytes,
    pub(crate) message: Message,
}

impl Sent {
    pub(crate) fn device(&self) -> &str {
        str::from_utf8(&self.device).unwrap_or_default()
    }

    pub(crate) fn module(&self) -> Option<&str> {
        let number = SystemProperty::ConnectionModuleId.number();
        let (_, module) = self.message.record.system_slices().find(|(id, _)| *id == number)?;
        str::from_utf8(module).ok().filter(|module| !module.is_empty())
    }
}

/// The telemetry in a page. Wills, events, the outputs of functions and the records of other producers are left out.
pub(crate) fn messages(page: &Page) -> Vec<Sent> {
    telemetry(page, page.records())
}

/// The messages in a page of a topic partition whose topics are wanted.
pub(crate) fn topic_messages(page: &Page, is_wanted: impl Fn(&str) -> bool) -> Vec<Sent> {
    let sent = |Record { offset, enqueued, view }| {
        let message =
            Message { origin: Origin::Topics, partition: page.partition, offset, enqueued, record: view };
        let topic =
            message.topic().filter(|topic| topic.len() <= topics::TOPIC_BYTES_MAX && is_wanted(topic))?;
        Some(Sent { device: [topics::ID_PREFIX, topic].concat().into(), message })
    };
    page.records().filter_map(sent).collect()
}

/// The part of [`messages`] before `end` that gives the same activity. It has the last message of each device and module.
pub(crate) fn last_messages(page: &Page, end: Offset) -> Vec<Sent> {
    telemetry(page, page.last_of_runs(end))
}

/// Only a record's key and properties may decide, because [`last_messages`] omits records that repeat them.
fn telemetry(page: &Page, records: impl Iterator<Item = Record>) -> Vec<Sent> {
    let mut messages = Vec::with_capacity(page.batches.len());
    for record in records {
        let (offset, enqueued) = (record.offset, record.enqueued);
        let message = Message {
            origin: Origin::Devices,
            partition: page.partition,
            offset,
            enqueued,
            record: record.view,
        };
        if message.source() == Some(Source::DeviceMessages)
            && property(&message.record, "iothub-MessageType") != Some("Will")
            && let Some(device) = stamps::sender(&message.record)
        {
            messages.push(Sent { device, message });
        }
    }
    messages
}

/// The devices that were created or deleted in a page, and optionally those whose twins have changed. Disabling has no event.
pub(crate) fn changed_devices(page: &Page, with_twins: bool) -> Vec<Arc<str>> {
    let changed = |event: &RecordView| {
        let is_wanted = match property(event, "opType")? {
            "createDeviceIdentity" | "deleteDeviceIdentity" => true,
            "updateTwin" | "replaceTwin" => with_twins,
            _ => false,
        };
        let is_module = property(event, "moduleId").is_some_and(|module| !module.is_empty());
        property(event, "deviceId").filter(|_| is_wanted && !is_module).map(Arc::<str>::from)
    };
    page.events().filter_map(|event| changed(&event.view)).collect()
}

/// The devices that have connected in a page.
pub(crate) fn connected_devices(page: &Page) -> Vec<Arc<str>> {
    let connected = |event: &RecordView| {
        let is_connect = property(event, "opType")? == "deviceConnected";
        property(event, "deviceId").filter(|_| is_connect).map(Arc::<str>::from)
    };
    page.events().filter_map(|event| connected(&event.view)).collect()
}

fn property<'a>(record: &'a RecordView, name: &str) -> Option<&'a str> {
    let (_, value) = record.property_slices().find(|(found, _)| *found == name.as_bytes())?;
    str::from_utf8(value).ok()
}

/// Reads a device from the registry. `None` if it doesn't exist.
pub(crate) async fn look_up(
    devices: &dyn DeviceHub,
    partition: PartitionId,
    id: &str,
) -> Result<Option<DeviceView>, AskError> {
    let get = Request::Get(Ask { key: DeviceKey::device(id), ..Ask::default() });
    Ok(answered(devices.ask(partition, get).await?)?.views.pop())
}

/// Reads at most [`LOOKUPS_MAX`] devices. The result has their order.
pub(crate) async fn look_up_all(
    devices: &dyn DeviceHub,
    partition: PartitionId,
    ids: &[Arc<str>],
) -> Result<Vec<Option<DeviceView>>, AskError> {
    let mut lookups = Vec::with_capacity(ids.len());
    for id in ids {
        lookups.push(look_up(devices, partition, id));
    }
    try_join_all(lookups).await
}
