//! Backup and restore of the hub in memory.
//!
//! A restore runs the same conversions of rows and documents as `fleetline restore`. Partitions are backed up one by one,
//! so a test decides how far apart their moments are.
//!
//! Not here: the backup format, and revocations that a newer backup knows of.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use fleetline_devices::after_restore::Wishes;
use fleetline_devices::after_restore::documents::{self, DocumentKind};
use fleetline_partition::{PartitionRenewal, Shifts};
use fleetline_state::memory::MemState;
use fleetline_state::{RowKey, StateBatch, StateError, StateStore};
use fleetline_streams::StreamQuery;
use fleetline_streams::after_restore::MovingRecords;
use fleetline_types::{LogIndex, Offset, PartitionId};

use super::{MemoryHub, MemoryOptions};
use crate::stream::HubError;

/// One partition at one moment.
pub struct PartitionBackup {
    pub(super) id: PartitionId,
    pub(super) rows: Vec<(RowKey, Bytes)>,
    /// The records before this offset can keep their offsets.
    pub(super) committed: Offset,
    pub(super) is_renumbered: bool,
    pub(super) last_entry: u64,
    pub(super) bodies: BTreeMap<LogIndex, Bytes>,
}

impl PartitionBackup {
    /// Makes a restore move the records from `first` on, as a recovery does with records that may be uncommitted.
    pub fn uncommitted_from(self, first: u64) -> PartitionBackup {
        PartitionBackup { committed: Offset(first), ..self }
    }

    /// Makes a restore move the whole stream without a gap. A hub that was recovered below feature level 4 has such streams.
    pub fn renumbered(self) -> PartitionBackup {
        PartitionBackup { is_renumbered: true, ..self }
    }

    /// Converts the rows, except for the offsets inside documents, which need the shifts of all partitions.
    fn renewed(&self, shifts: &mut Shifts, now_ms: u64) -> Result<MemState, StateError> {
        let store = MemState::new();
        write_rows(&store, self.rows.clone())?;
        let wishes = Wishes { now_ms, last_entry: self.last_entry, ..Wishes::default() };
        let mut renewal = PartitionRenewal::new(self.id, wishes);
        if self.is_renumbered {
            let head = StreamQuery::new(&store, self.id).head()?;
            let moving = MovingRecords { offsets: head.start..head.next, leaves_gap: false };
            renewal.in_place(&store, shifts.choose(self.id, &moving, now_ms))?;
        } else {
            renewal.restore(&store, shifts, self.committed, now_ms)?;
        }
        Ok(store)
    }
}

fn write_rows(store: &dyn StateStore, rows: Vec<(RowKey, Bytes)>) -> Result<(), StateError> {
    let mut batch = StateBatch::default();
    for (RowKey { group, kind, key }, row) in rows {
        batch.put(group, kind, key, row);
    }
    store.write(batch)
}

impl MemoryHub {
    /// All partitions: those of devices, then those of MQTT topics, then those of named streams.
    pub fn partition_ids(&self) -> Vec<PartitionId> {
        let named = self.named.leaders.lock();
        self.partitions.iter().map(|partition| partition.id).chain(named.keys().copied()).collect()
    }

    /// Backs up a partition.
    pub fn back_up(&self, partition: PartitionId) -> PartitionBackup {
        self.existing(partition).back_up()
    }

    /// A new hub with this hub's settings and time, and the partitions of a backup. It has no nodes and no leaders yet.
    ///
    /// # Errors
    /// When a row can't be read.
    pub fn restore(
        &self,
        backup: &[PartitionBackup],
        kinds: &[DocumentKind],
    ) -> Result<Arc<MemoryHub>, HubError> {
        let hub = self.empty_successor();
        let now_ms = hub.now_ms();
        let mut shifts = Shifts::default();
        let renewed: Result<Vec<MemState>, StateError> =
            backup.iter().map(|part| part.renewed(&mut shifts, now_ms)).collect();
        let renewed = renewed.map_err(|error| HubError::Internal(error.to_string()))?;
        for (part, renewed) in backup.iter().zip(renewed) {
            hub.partition(part.id)?.restore(part, |store| {
                write_rows(store, renewed.rows())?;
                documents::renew(store, part.id, kinds, &shifts)
            })?;
        }
        Ok(hub)
    }

    fn empty_successor(&self) -> Arc<MemoryHub> {
        let hub = MemoryHub::new(MemoryOptions {
            partitions: self.count,
            topics: self.partitions.len() as u32 - self.count,
            nodes: 0,
            settings: (*self.settings()).clone(),
            time_flows: self.started.is_some(),
            events_flow: self.events_flow,
        });
        hub.advance(self.now_ms().saturating_sub(hub.now_ms()));
        hub.era.store(self.era.load(Ordering::SeqCst) + 1, Ordering::SeqCst);
        *hub.release.lock() = self.release.lock().clone();
        for (name, setting) in &self.control.lock().hub {
            hub.put(name, setting.value.clone());
        }
        // Terms go on rising, as they do after a real restore.
        hub.leaders.send_replace(self.leaders.borrow().clone());
        hub.named.leaders.lock().clone_from(&self.named.leaders.lock());
        hub.partition_ids().into_iter().for_each(|partition| hub.lead(partition, None));
        hub
    }
}
