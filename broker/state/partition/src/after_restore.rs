//! Rewrites a partition's rows after a restore or a recovery. The crate that owns a row decides how it changes
//! (`after_restore` in `broker/state/streams` and `broker/state/devices`, and `reset_claim` in `broker/state/runs`).
//! This module combines them.
//!
//! Called by `broker/node` (`after_restore`, `recovery`), and by the hub in memory.

mod shifts;

use fleetline_devices::OUTBOX_PRODUCER;
use fleetline_devices::after_restore::{Renewal, Wishes, raise_versions};
use fleetline_runs::reset_claim;
use fleetline_state::{StateBatch, StateError, StateStore};
use fleetline_streams::after_restore::{MovingRecords, Shift, move_stream};
use fleetline_types::{GroupId, Offset, PartitionId};

pub use self::shifts::Shifts;

/// For a recovery: raises the offsets and versions of a partition in `store`. Producers, sessions and commands stay, as
/// they do after a crash. May be repeated.
///
/// # Errors
/// When a row can't be read or written.
pub fn renew_numbers(
    store: &dyn StateStore,
    partition: PartitionId,
    shift: Shift,
    now_ms: u64,
) -> Result<(), StateError> {
    move_stream(store, partition, shift, |_| true)?;
    release_runs(store, partition)?;
    raise_versions(store, GroupId::of_partition(partition), now_ms)
}

fn release_runs(store: &dyn StateStore, partition: PartitionId) -> Result<(), StateError> {
    let mut out = StateBatch::default();
    reset_claim(store, partition, &mut out)?;
    if out.ops.is_empty() { Ok(()) } else { store.write(out) }
}

/// Rewrites the rows of one partition after a restore.
pub struct PartitionRenewal {
    partition: PartitionId,
    devices: Renewal,
}

impl PartitionRenewal {
    /// With these wishes for its devices.
    pub fn new(partition: PartitionId, wishes: Wishes) -> PartitionRenewal {
        PartitionRenewal { partition, devices: Renewal::new(GroupId::of_partition(partition), wishes) }
    }

    /// Adds the partition's shift at the time `now_ms` to `shifts`, and renews the partition with it. The records before
    /// `committed` may keep their offsets.
    ///
    /// # Errors
    /// When a row can't be read or written.
    pub fn restore(
        &mut self,
        store: &dyn StateStore,
        shifts: &mut Shifts,
        committed: Offset,
        now_ms: u64,
    ) -> Result<(), StateError> {
        let moving = MovingRecords::find(store, self.partition, committed)?;
        self.in_place(store, shifts.choose(self.partition, &moving, now_ms))
    }

    /// Renews a partition whose rows are in `store` as the backup has them.
    ///
    /// # Errors
    /// When a row can't be read or written.
    pub fn in_place(&mut self, store: &dyn StateStore, shift: Shift) -> Result<(), StateError> {
        move_stream(store, self.partition, shift, |producer| producer.0 == OUTBOX_PRODUCER)?;
        release_runs(store, self.partition)?;
        self.devices.in_place(store)
    }

    /// Commands that were dropped.
    pub fn dropped(&self) -> u64 {
        self.devices.dropped
    }

    /// Identities that don't get in any more, because a newer backup says so.
    pub fn revoked(&self) -> &[String] {
        &self.devices.revoked
    }
}
