//! Turns the rows of a backup into the state of a restored hub.
//! `docs/reference/recovery.md#what-changes` describes the result.
//!
//! ```text
//! Restored::settings     newer credentials, the pause of outbound activity
//! Restored::partition    for each partition: offsets, twin versions, commands, revoked identities and MQTT clients
//! Restored::finish       offsets inside documents, Raft membership
//! ```
//!
//! Documents come last, because a document in one partition may hold offsets of any other. `recovery` raises offsets and
//! versions with the same [`Shifts`].
//!
//! Called by `restore`, and by the simulation. Not here: choosing and reading backups.

mod documents;
mod settings;
mod streams;

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use fleetline_cluster::ControlState;
use fleetline_devices::after_restore::documents::{NewerDocuments, renew as renew_documents};
use fleetline_devices::after_restore::{Newer, Wishes, note_newer};
use fleetline_env::Clock;
use fleetline_log::NodeLog;
use fleetline_partition::{PartitionRenewal, Shifts};
use fleetline_raft_group::Remains;
use fleetline_state::{KeyKind, StateBatch, StateError, StateStore};
use fleetline_types::{GroupId, NodeId, Offset, PartitionId, Term};
use parking_lot::Mutex;

use crate::error::NodeError;

pub use self::documents::document_kinds;
pub(crate) use self::settings::is_app;
pub(crate) use self::streams::renew_streams;

/// The era of a restore is the number of seconds since this Unix time.
const ERAS_SINCE: u64 = 1_600_000_000;

const PAUSED: &str = "outbound activity is paused: MQTT bridges, routes to outside endpoints, timer and stream functions, \
                      workflows, and SignalR upstreams don't run. If this hub replaces the original one, start it and run \
                      `fleetline cluster resume`";
const SPARK: &str = "Remove maxOffsetsPerTrigger and maxRecordsPerPartition from Spark jobs until they have passed that offset";
const WRONG_CLOCK: &str = "warning: this machine's clock is behind the backup, so another restore may issue the same \
                           offsets. Set the clock and restore again to avoid that";

/// The wall clock, in milliseconds since 1970.
pub(crate) fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

/// The permissions in one partition of a newer backup.
pub struct NewerAccess {
    identities: Newer,
    documents: NewerDocuments,
}

impl Default for NewerAccess {
    fn default() -> NewerAccess {
        NewerAccess { identities: Newer::new(), documents: NewerDocuments::new(&document_kinds()) }
    }
}

impl NewerAccess {
    /// Takes any row of that partition.
    pub fn note(&mut self, kind: KeyKind, key: &Bytes, row: &[u8]) -> Result<(), StateError> {
        note_newer(&mut self.identities, kind, key, row)?;
        self.documents.note(kind, key, row)
    }
}

/// A hub that is being restored.
pub struct Restored {
    clock: Arc<dyn Clock>,
    started_ms: u64,
    keep_commands: bool,
    shifts: Mutex<Shifts>,
}

impl Restored {
    /// With `keep_commands`, pending cloud-to-device messages are kept.
    pub fn new(clock: Arc<dyn Clock>, keep_commands: bool, started_ms: u64) -> Restored {
        Restored { clock, started_ms, keep_commands, shifts: Mutex::default() }
    }

    fn now_ms(&self) -> u64 {
        self.clock.wall().0
    }

    /// The time from which the new offsets are derived.
    pub(crate) fn started_ms(&self) -> u64 {
        self.started_ms
    }

    /// The shifts of the partitions that were restored so far.
    pub fn shifts(&self) -> Shifts {
        self.shifts.lock().clone()
    }

    /// The era of the restored cluster. Nodes of other eras are rejected.
    pub(crate) fn era(&self) -> u32 {
        (self.started_ms / 1000).saturating_sub(ERAS_SINCE) as u32
    }

    /// Updates the settings in `state`, using those of a `newer` backup. Returns the rows that replace the restored rows of
    /// the kind `Setting`, and notes for the operator.
    pub(crate) fn settings(
        &self,
        state: &mut ControlState,
        newer: Option<&ControlState>,
    ) -> (Vec<(Vec<u8>, Bytes)>, Vec<String>) {
        settings::renew(state, newer, self.started_ms)
    }

    /// Updates a partition whose rows were copied from the backup into `store`. `last_entry` is the last index of its log.
    /// Returns notes for the operator.
    pub fn partition(
        &self,
        store: &dyn StateStore,
        partition: PartitionId,
        newer: Option<NewerAccess>,
        last_entry: u64,
    ) -> Result<Vec<String>, NodeError> {
        let (newer, documents) = newer.map(|newer| (newer.identities, newer.documents)).unzip();
        let wishes = Wishes { keep_commands: self.keep_commands, newer, now_ms: self.now_ms(), last_entry };
        let mut renewal = PartitionRenewal::new(partition, wishes);
        // A backup has only committed records.
        renewal.restore(store, &mut self.shifts.lock(), Offset(u64::MAX), self.started_ms)?;
        let mut lines = Vec::new();
        if renewal.dropped() > 0 {
            let messages = if renewal.dropped() == 1 { "message was" } else { "messages were" };
            lines.push(format!(
                "partition {}: {} pending cloud-to-device {messages} dropped",
                partition.0,
                renewal.dropped()
            ));
        }
        lines.extend_from_slice(renewal.revoked());
        if let Some(documents) = documents {
            lines.extend(documents.apply(store, partition)?);
        }
        Ok(lines)
    }

    /// Converts the offsets inside documents, and makes `node` the only member of each group that it has. `all` has the
    /// shifts of the whole hub, including the partitions on other nodes. Returns notes for the operator.
    pub async fn finish(
        &self,
        log: &dyn NodeLog,
        store: &dyn StateStore,
        node: NodeId,
        all: &Shifts,
    ) -> Result<Vec<String>, NodeError> {
        let (shifts, kinds) = (self.shifts(), document_kinds());
        shifts.partitions().try_for_each(|partition| renew_documents(store, partition, &kinds, all))?;
        store.flush()?;
        let control = log.state(GroupId::CONTROL).last.map(|_| GroupId::CONTROL);
        for group in control.into_iter().chain(shifts.partitions().map(GroupId::of_partition)) {
            let remains = Remains::of(log, store, group)?;
            // Backups recognise a log by its entry ids, so two restores of one backup must not use the same term.
            let voted = Term(self.started_ms);
            if remains.last.is_none_or(|last| last.term < voted) {
                Remains { voted, ..remains }.take_over(log, node).await?;
            } else {
                remains.live_again(log, node).await?;
            }
        }
        tokio::time::sleep(shifts.time_to_pass(self.now_ms())).await;
        // The next restore must get another era.
        let next_second_ms = (self.started_ms / 1000 + 1) * 1000;
        tokio::time::sleep(Duration::from_millis(next_second_ms.saturating_sub(self.now_ms()).min(1000)))
            .await;
        let warning = (!shifts.follow_clock(self.now_ms())).then_some(WRONG_CLOCK);
        let offsets = all.first_after_gaps().map(|next| {
            format!("records keep their offsets, and new records get offsets from {next} on. {SPARK}")
        });
        Ok(offsets.into_iter().chain(warning.into_iter().chain([PAUSED]).map(str::to_owned)).collect())
    }
}

/// Writes the rows of a backup unchanged. [`Restored::partition`] updates them afterwards.
pub fn copy_rows(group: GroupId, rows: Vec<(KeyKind, Bytes, Bytes)>, out: &mut StateBatch) {
    rows.into_iter().for_each(|(kind, key, row)| out.put(group, kind, key, row));
}
