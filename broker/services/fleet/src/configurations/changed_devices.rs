//! Configures the devices that the follower finds changed.
//!
//! If a service overwrites a managed property, the property is corrected at once. Further corrections of that device
//! wait for [`CORRECTION_INTERVAL`], so that two writers that disagree can't fill the log. The waiting devices are stored
//! with the checkpoint, so a new leader corrects them too.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fleetline_devices::{Condition, DeviceReply, DeviceView, Op};
use fleetline_hub::log_limit::LogLimit;
use fleetline_hub::stream::HubError;
use fleetline_iothub::errors::ErrorCode;
use fleetline_query::Table as Source;
use fleetline_runtime::documents::hub_error;
use fleetline_runtime::{Codec, Table};
use fleetline_types::PartitionId;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::Configurations;
use super::twin_changes::Definitions;
use crate::device_changes::{self, Change, Reconciler};
use crate::fleet::Fleet;
use crate::partition_pass;
use crate::time_slice::TimeSlice;

/// The waiting devices of a partition, under the key [`KEY`].
pub(crate) const DELAYED: Table<Delayed> = Table::new("fleet/delayed/", Codec::json());
const KEY: &str = "config";

const CORRECTION_INTERVAL: Duration = Duration::from_secs(60);
/// The number of waiting devices whose IDs fit into a document.
pub(super) const DELAYED_MAX: usize = 400;
/// The number of recent corrections that are remembered. Corrections beyond it aren't delayed.
const CORRECTED_MAX: usize = 20_000;

/// The devices that wait for a correction. Stored as JSON.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Delayed {
    devices: BTreeSet<String>,
    /// More devices wait than are listed, so all passes must run again.
    overflow: bool,
}

/// The changes for at most [`device_changes::DEVICES_PER_PLAN`] devices with their modules, by device ID.
pub(super) async fn changes(
    fleet: &Fleet,
    partition: PartitionId,
    definitions: &Definitions,
    ids: &[String],
) -> Result<BTreeMap<String, Vec<Op>>, HubError> {
    let devices = device_changes::read(fleet, partition, Source::Devices, ids).await?;
    let with_modules = if definitions.has_modules { ids } else { &[] };
    let mut modules: HashMap<String, Vec<DeviceView>> = HashMap::new();
    for module in device_changes::read(fleet, partition, Source::Modules, with_modules).await? {
        modules.entry(module.device.key.device.clone()).or_default().push(module);
    }
    let (mut changes, mut slice) = (BTreeMap::new(), TimeSlice::start());
    for device in &devices {
        slice.yield_if_over().await;
        let id = &device.device.key.device;
        let ops = definitions.changes(device, &modules.remove(id).unwrap_or_default());
        if !ops.is_empty() {
            changes.insert(id.clone(), ops);
        }
    }
    Ok(changes)
}

/// Counts a change of a twin, or logs why it was refused.
pub(super) fn observe(op: &Op, reply: &DeviceReply) {
    static LOG: LogLimit = LogLimit::new();
    let Some(device) = device_of(op) else { return };
    let Some(error) = &reply.error else {
        metrics::counter!("fleetline_configuration_changes_total").increment(1);
        return;
    };
    // These mean that another change came first. The follower sees that change.
    let races = [ErrorCode::PreconditionFailed, ErrorCode::DeviceNotFound, ErrorCode::ModuleNotFound];
    if races.iter().all(|code| code.number() != error.code)
        && let Some(suppressed) = LOG.allow(error.code)
    {
        tracing::warn!(device, error = error.text, suppressed, "a twin has refused a configuration's change");
    }
}

fn device_of(op: &Op) -> Option<&str> {
    match op {
        Op::Configure(configure) => Some(&configure.key.device),
        Op::PutDevice(put) => Some(&put.key.device),
        _ => None,
    }
}

/// Whether the changes only restore properties, because the device's assignments stay the same.
fn is_correction(ops: &[Op]) -> bool {
    ops.iter().all(|op| !matches!(op, Op::Configure(configure) if !configure.assignments.is_empty()))
}

/// The follower's state in one partition.
pub(super) struct ChangedDevices {
    service: Arc<Configurations>,
    partition: PartitionId,
    /// Tells the partition's passes that their positions were deleted.
    passes_restarted: Arc<Notify>,
    /// The version of the catalog that the last plan has used, and the devices that it corrects.
    planned_sequence: u64,
    correcting: BTreeSet<String>,
    /// When each recently corrected device may be corrected again.
    corrected: HashMap<String, Instant>,
    cleanup_due: Instant,
    delayed: Delayed,
    /// Whether `delayed` differs from its document.
    is_unsaved: bool,
    overflow_due: Instant,
    /// Devices that were changed by a plan for an older version of the catalog. A pass may have been there first.
    outdated: BTreeSet<String>,
}

impl ChangedDevices {
    pub(super) fn new(
        service: Arc<Configurations>,
        partition: PartitionId,
        passes_restarted: Arc<Notify>,
    ) -> Self {
        ChangedDevices {
            service,
            partition,
            passes_restarted,
            planned_sequence: 0,
            correcting: BTreeSet::new(),
            corrected: HashMap::new(),
            cleanup_due: Instant::now(),
            delayed: Delayed::default(),
            is_unsaved: false,
            overflow_due: Instant::now(),
            outdated: BTreeSet::new(),
        }
    }

    fn must_wait(&self, device: &str) -> bool {
        self.corrected.get(device).is_some_and(|until| *until > Instant::now())
    }

    fn delay(&mut self, device: String) {
        static LOG: LogLimit = LogLimit::new();
        if self.delayed.devices.contains(&device) {
            return;
        }
        metrics::counter!("fleetline_configuration_delayed_corrections_total").increment(1);
        if let Some(suppressed) = LOG.allow(&device) {
            tracing::warn!(
                device,
                suppressed,
                "a service keeps overwriting properties that a configuration manages"
            );
        }
        if self.delayed.devices.len() < DELAYED_MAX {
            self.delayed.devices.insert(device);
            self.is_unsaved = true;
        } else if !self.delayed.overflow {
            self.delayed.overflow = true;
            self.overflow_due = Instant::now() + CORRECTION_INTERVAL;
            self.is_unsaved = true;
        }
    }

    fn save(&self) -> Op {
        let value = Some(&self.delayed).filter(|delayed| **delayed != Delayed::default());
        Op::PutDocument(DELAYED.operation(KEY, Condition::upsert(), value))
    }

    async fn restart_passes(&self) -> Result<(), HubError> {
        for definition in &self.service.definitions().all {
            partition_pass::restart(&self.service.fleet, self.partition, definition.stored.number)
                .await
                .map_err(hub_error)?;
        }
        self.passes_restarted.notify_one();
        Ok(())
    }
}

#[async_trait]
impl Reconciler for ChangedDevices {
    fn wants(&self, change: Change) -> bool {
        match change {
            Change::Connected => self.service.definitions().uses_model,
            Change::Reported => self.service.definitions().uses_reported,
            Change::Other => true,
        }
    }

    async fn on_start(&mut self) -> Result<(), HubError> {
        let stored =
            DELAYED.get(&*self.service.fleet.devices, self.partition, KEY).await.map_err(hub_error)?;
        self.delayed = stored.value.unwrap_or_default();
        Ok(())
    }

    async fn on_gap(&mut self) -> Result<(), HubError> {
        self.restart_passes().await
    }

    async fn plan(&mut self, devices: &[String]) -> Result<Vec<Vec<Op>>, HubError> {
        let definitions = self.service.definitions();
        let mut changes = changes(&self.service.fleet, self.partition, &definitions, devices).await?;
        self.planned_sequence = definitions.sequence;
        self.correcting.clear();
        let mut lists = Vec::new();
        for device in devices {
            match changes.remove(device) {
                Some(ops) if is_correction(&ops) && self.must_wait(device) => self.delay(device.clone()),
                ops => {
                    self.is_unsaved |= self.delayed.devices.remove(device);
                    if ops.as_deref().is_some_and(is_correction) {
                        self.correcting.insert(device.clone());
                    }
                    lists.extend(ops);
                }
            }
        }
        // It comes last, so a device leaves the list only after its correction is stored.
        lists.extend(self.is_unsaved.then(|| vec![self.save()]));
        Ok(lists)
    }

    fn applied(&mut self, op: &Op, reply: &DeviceReply) {
        observe(op, reply);
        if reply.error.is_some() {
            return;
        }
        let Some(device) = device_of(op) else {
            self.is_unsaved = false;
            return;
        };
        if self.correcting.contains(device) && self.corrected.len() < CORRECTED_MAX {
            self.corrected.insert(device.to_owned(), Instant::now() + CORRECTION_INTERVAL);
        }
        if self.service.catalog.current().sequence != self.planned_sequence {
            self.outdated.insert(device.to_owned());
        }
    }

    async fn due(&mut self) -> Result<Vec<String>, HubError> {
        let now = Instant::now();
        if self.delayed.overflow && self.overflow_due <= now {
            self.restart_passes().await?;
            self.delayed.overflow = false;
            self.service.fleet.devices.change(self.partition, self.save()).await.map_err(hub_error)?;
        }
        if self.cleanup_due <= now {
            self.corrected.retain(|_, until| *until > now);
            self.cleanup_due = now + CORRECTION_INTERVAL;
        }
        let mut due = std::mem::take(&mut self.outdated);
        due.extend(self.delayed.devices.iter().filter(|device| !self.must_wait(device)).cloned());
        Ok(due.into_iter().collect())
    }
}

#[cfg(test)]
mod tests {
    use fleetline_devices::level_limits::DOCUMENT_BYTES_MAX;

    use super::*;

    #[test]
    fn the_stored_form_is_pinned_and_fits_into_a_document() {
        let golden = r#"{"devices":["a","b"],"overflow":true}"#;
        let delayed = Delayed { devices: ["a".to_owned(), "b".to_owned()].into(), overflow: true };
        assert_eq!(serde_json::to_string(&delayed).unwrap(), golden);
        assert_eq!(serde_json::from_str::<Delayed>(golden).unwrap(), delayed);
        let full = Delayed {
            devices: (0..DELAYED_MAX).map(|number| format!("{number:0128}")).collect(),
            overflow: true,
        };
        assert!(serde_json::to_vec(&full).unwrap().len() <= DOCUMENT_BYTES_MAX);
    }
}
