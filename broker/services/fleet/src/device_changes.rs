//! Follows the changes of a partition's devices, so that configurations and rollouts can react to them.
//!
//! Twin changes and new identities are events in the partition's stream. The follower gives the IDs of the changed
//! devices to a [`Reconciler`], and stores the resulting changes in the same log entry as its checkpoint.
//!
//! Invariant: the checkpoint passes an event only when the changes for its device are stored. An event carries no state:
//! a reconciler reads the current twin, so it may see a device twice.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use fleetline_batch::RecordView;
use fleetline_devices::level_limits::BULK_MAX;
use fleetline_devices::{DeviceKey, DeviceReply, DeviceView, Op};
use fleetline_hub::stream::HubError;
use fleetline_iothub::errors::ErrorCode;
use fleetline_query::{Filter, Table, quote};
use fleetline_runtime::commit::{CommitHandler, Committer};
use fleetline_runtime::cursor::{Checkpoint, Cursor, CursorStore, Start};
use fleetline_runtime::documents::hub_error;
use fleetline_runtime::follower::Follower;
use fleetline_runtime::page::Page;
use fleetline_types::{Offset, PartitionId, Term};
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::fleet::Fleet;

/// The fields that a target condition may name. All other fields of a twin can change without an event.
pub(crate) const TARGET_PATHS: &[&str] =
    &["deviceId", "moduleId", "tags", "properties.reported", "modelId", "capabilities", "installedUpdate"];

/// The devices of one [`Reconciler::plan`]. Their IDs fit into the text of a query, even if they consist of quotes.
pub(crate) const DEVICES_PER_PLAN: usize = 60;
/// The size at which changes continue in another log entry.
const ENTRY_BYTES: usize = 1 << 20;
/// How often the checkpoint is saved while records cause no changes.
const SAVE_INTERVAL: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The change to a device or module that an event describes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    /// It has connected, and may have announced another model.
    Connected,
    /// Its reported properties have changed.
    Reported,
    /// Its identity, tags or desired properties have changed.
    Other,
}

/// Decides how devices must change.
#[async_trait]
pub(crate) trait Reconciler: Send {
    /// Whether such a change can make a difference.
    fn wants(&self, change: Change) -> bool;

    /// The changes for these devices and their modules. Each inner list stays in one log entry.
    async fn plan(&mut self, devices: &[String]) -> Result<Vec<Vec<Op>>, HubError>;

    /// Retention has deleted events. The checkpoint passes the gap only after this has succeeded.
    async fn on_gap(&mut self) -> Result<(), HubError>;

    /// The checkpoint has been claimed.
    async fn on_start(&mut self) -> Result<(), HubError> {
        Ok(())
    }

    /// Sees each planned change with its reply, unless the answer was lost.
    fn applied(&mut self, _op: &Op, _reply: &DeviceReply) {}

    /// Devices to plan although they have no event. This is asked at least every five seconds.
    async fn due(&mut self) -> Result<Vec<String>, HubError> {
        Ok(Vec::new())
    }
}

/// Follows a partition that this node leads, with the checkpoint of `group`. Never returns.
pub(crate) async fn run(
    fleet: &Arc<Fleet>,
    group: &'static str,
    partition: PartitionId,
    term: Term,
    reconciler: impl Reconciler,
) {
    prepare(fleet, group, partition, term).await;
    let checkpoint = Checkpoint::new(&*fleet.cluster, group, partition, term);
    let handler = Handler { fleet: fleet.clone(), partition, reconciler, again: BTreeSet::new() };
    // The checkpoint exists now. If an operator deletes it, no retained event may be skipped.
    let follower = Follower { start: Start::Earliest, save_interval: SAVE_INTERVAL, ..Follower::new(group) };
    follower.run_committing(fleet.cluster.clone(), checkpoint, handler).await;
}

/// Returns once the checkpoint exists. A pass must wait for this, or nobody sees a change right behind the pass.
pub(crate) async fn prepare(fleet: &Fleet, group: &'static str, partition: PartitionId, term: Term) {
    let checkpoint = || Checkpoint::new(&*fleet.cluster, group, partition, term);
    while let Some(error) = Cursor::open(&*fleet.cluster, checkpoint(), Start::Latest).await.err() {
        tracing::debug!(group, %partition, %error, "the checkpoint can't be claimed yet");
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Deletes the checkpoint, which would show a growing lag while nothing is followed. A failure costs only time: the
/// next follower then reads old records.
pub(crate) async fn forget(fleet: &Fleet, group: &'static str, partition: PartitionId, term: Term) {
    let mut checkpoint = Checkpoint::new(&*fleet.cluster, group, partition, term);
    let forgotten = async {
        checkpoint.load().await?;
        checkpoint.forget(&*fleet.devices).await
    };
    if let Err(error) = forgotten.await {
        tracing::debug!(group, %partition, %error, "the checkpoint was not deleted");
    }
}

/// The twins of at most [`DEVICES_PER_PLAN`] devices, or of their modules, in key order.
pub(crate) async fn read(
    fleet: &Fleet,
    partition: PartitionId,
    table: Table,
    devices: &[String],
) -> Result<Vec<DeviceView>, HubError> {
    let mut views = Vec::new();
    if devices.is_empty() {
        return Ok(views);
    }
    let ids: Vec<String> = devices.iter().map(|id| quote(id)).collect();
    let filter = Filter::parse(&format!("deviceId IN [{}]", ids.join(",")))
        .map_err(|error| HubError::Internal(error.to_string()))?;
    let mut next = Some(Bytes::new());
    while let Some(from) = next {
        let page = fleet.select(partition, table, &filter, &from, 1000).await.map_err(hub_error)?;
        views.extend(page.views);
        next = page.next;
    }
    Ok(views)
}

struct Handler<R> {
    fleet: Arc<Fleet>,
    partition: PartitionId,
    reconciler: R,
    /// Devices that are due, or that another writer has changed between the plan and its entry.
    again: BTreeSet<String>,
}

#[async_trait]
impl<R: Reconciler> CommitHandler for Handler<R> {
    async fn on_start(&mut self) -> Result<(), HubError> {
        self.reconciler.on_start().await
    }

    async fn on_gap(&mut self, _records: u64) -> Result<(), HubError> {
        self.reconciler.on_gap().await
    }

    async fn handle(&mut self, page: Page, committer: &mut Committer<'_>) -> Result<Offset, HubError> {
        for (devices, next) in self.changed_devices(&page) {
            let mut entries = entries(self.reconciler.plan(&devices).await?);
            let Some(last) = entries.pop() else { continue };
            self.store(entries).await?;
            let replies = committer.commit(next, last.clone()).await?;
            self.note(&last, &replies);
        }
        self.again.extend(self.reconciler.due().await?);
        let again: Vec<String> = self.again.iter().cloned().collect();
        for devices in again.chunks(DEVICES_PER_PLAN) {
            let entries = entries(self.reconciler.plan(devices).await?);
            for device in devices {
                self.again.remove(device);
            }
            if let Err(error) = self.store(entries).await {
                self.again.extend(devices.iter().cloned());
                return Err(error);
            }
        }
        Ok(page.next)
    }
}

impl<R: Reconciler> Handler<R> {
    /// The changed devices of a page in groups, each with the offset after its last event.
    fn changed_devices(&self, page: &Page) -> Vec<(Vec<String>, Offset)> {
        let mut groups: Vec<(Vec<String>, Offset)> = Vec::new();
        for event in page.events() {
            let Some((device, change)) = change_of(&event.view) else { continue };
            if !self.reconciler.wants(change) {
                continue;
            }
            let after = Offset(event.offset.0 + 1);
            match groups.last_mut() {
                Some((devices, next)) if devices.contains(&device) => *next = after,
                Some((devices, next)) if devices.len() < DEVICES_PER_PLAN => {
                    devices.push(device);
                    *next = after;
                }
                _ => groups.push((vec![device], after)),
            }
        }
        groups
    }

    /// Stores changes without moving the checkpoint.
    async fn store(&mut self, entries: Vec<Vec<Op>>) -> Result<(), HubError> {
        for ops in entries {
            let replies = self.fleet.change_all(self.partition, ops.clone()).await.map_err(hub_error)?;
            self.note(&ops, &replies);
        }
        Ok(())
    }

    fn note(&mut self, ops: &[Op], replies: &[DeviceReply]) {
        for (op, reply) in ops.iter().zip(replies) {
            if let (Op::Configure(configure), Some(error)) = (op, &reply.error)
                && error.code == ErrorCode::PreconditionFailed.number()
            {
                self.again.insert(configure.key.device.clone());
            }
            self.reconciler.applied(op, reply);
        }
    }
}

/// Packs lists of changes into as few log entries as their limits allow.
fn entries(lists: Vec<Vec<Op>>) -> Vec<Vec<Op>> {
    let mut entries: Vec<Vec<Op>> = Vec::new();
    let mut bytes = 0;
    for ops in lists.into_iter().filter(|ops| !ops.is_empty()) {
        let size: usize = ops.iter().map(Op::encoded_len).sum();
        match entries.last_mut() {
            Some(entry) if entry.len() + ops.len() <= BULK_MAX && bytes + size <= ENTRY_BYTES => {
                entry.extend(ops);
                bytes += size;
            }
            _ => {
                entries.push(ops);
                bytes = size;
            }
        }
    }
    entries
}

/// The device that an event is about and its change; `None` for events that change no twin.
fn change_of(event: &RecordView) -> Option<(String, Change)> {
    #[derive(Deserialize)]
    struct Update {
        properties: Properties,
    }
    #[derive(Deserialize)]
    struct Properties {
        reported: Option<IgnoredAny>,
    }
    let is_report = || {
        serde_json::from_slice::<Update>(&event.body).is_ok_and(|update| update.properties.reported.is_some())
    };
    let (key, operation) = subject(event)?;
    let change = match operation {
        "deviceConnected" => Change::Connected,
        "updateTwin" if is_report() => Change::Reported,
        "updateTwin" | "replaceTwin" | "createDeviceIdentity" | "deleteDeviceIdentity" => Change::Other,
        _ => return None,
    };
    Some((key.device, change))
}

/// The identity that an event of the hub is about, and the event's `opType`.
fn subject(event: &RecordView) -> Option<(DeviceKey, &str)> {
    let property = |name: &str| {
        let (_, value) = event.property_slices().find(|(found, _)| *found == name.as_bytes())?;
        str::from_utf8(value).ok()
    };
    let key = DeviceKey::module(property("deviceId")?, property("moduleId").unwrap_or_default());
    Some((key, property("opType")?))
}

#[cfg(test)]
mod tests {
    use fleetline_hub::alarm_events::{AlarmChange, sample_record};

    #[test]
    fn an_alarm_event_changes_no_device() {
        for change in AlarmChange::ALL {
            assert!(super::change_of(&sample_record(change, "d").unwrap()).is_none());
        }
    }
}
