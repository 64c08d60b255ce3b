//! Disk faults that wait for a step of a snapshot transfer.
//!
//! A snapshot is verified and installed without a pause, so a crash at a random time never falls into these steps. A trap
//! springs when a message of the transfer arrives (`watch/peers.rs`), and counts the changes of the disk from there.

use std::collections::VecDeque;

use fleetline_env::memory::{FaultKind, FaultRule, MemDisk};
use fleetline_peer::MessageKind;
use fleetline_types::situation;
use parking_lot::Mutex;

use crate::rng::Rng;
use crate::state::SimState;

#[derive(Clone, Copy, Debug)]
enum Effect {
    /// The machine stops after this many changes of its disk and its state.
    PowerOffAfter(u64),
    /// The next sync of a staging file fails.
    SyncFails,
}

/// The traps of one node, in the order in which they spring.
#[derive(Debug, Default)]
pub(crate) struct TransferTraps(Mutex<VecDeque<(MessageKind, Effect)>>);

impl TransferTraps {
    /// The machine will stop in some phase of its next transfer. Sometimes a sync fails first.
    pub(crate) fn set(&self, rng: &mut Rng) {
        let mut traps = self.0.lock();
        let (kind, changes) = match rng.below(6) {
            0 => (MessageKind::SnapshotBegin, rng.below(4)),
            1 => (MessageKind::SnapshotChunk, rng.below(20)),
            2 | 3 => (MessageKind::SnapshotFinish, rng.below(10)),
            _ => (MessageKind::SnapshotFinish, rng.below(30)),
        };
        // After a failed sync the transfer resumes at its end, without another chunk.
        if rng.below(3) == 0 && kind != MessageKind::SnapshotChunk {
            traps.push_back((MessageKind::SnapshotFinish, Effect::SyncFails));
        }
        traps.push_back((kind, Effect::PowerOffAfter(changes)));
    }

    /// The machine will stop when its next snapshot is complete, and hardly any of it is installed.
    pub(crate) fn set_for_installation(&self, rng: &mut Rng, sync_fails_first: bool) {
        let mut traps = self.0.lock();
        traps.extend(sync_fails_first.then_some((MessageKind::SnapshotFinish, Effect::SyncFails)));
        // The first three changes sync the file, rename it and sync its name.
        traps.push_back((MessageKind::SnapshotFinish, Effect::PowerOffAfter(3 + rng.below(5))));
    }

    pub(crate) fn clear(&self) {
        self.0.lock().clear();
    }

    /// A message of this kind has arrived at the process that uses `disk` and `state`.
    pub(crate) fn spring(&self, kind: MessageKind, disk: &MemDisk, state: &SimState) {
        let mut traps = self.0.lock();
        let Some((_, effect)) = traps.front().copied().filter(|(awaited, _)| *awaited == kind) else {
            return;
        };
        traps.pop_front();
        match effect {
            Effect::PowerOffAfter(changes) => state.power_off_after(disk, changes),
            Effect::SyncFails => {
                situation("the sync of a received snapshot fails");
                disk.inject(FaultRule::once(FaultKind::Sync, ".staging"));
            }
        }
    }
}
