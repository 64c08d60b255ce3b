//! The state that the application's handle and a member's tasks share: each partition's phase and unstored mark, and what
//! the application hasn't been told yet. Its size is limited by the number of partitions. It does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::time::Duration;

use fleetline_types::{MemberId, Offset, PartitionId};
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit};
use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::events::{GroupError, GroupEvent};
use super::inbox::Inbox;
use crate::error::ClientError;

/// The partitions that this member owns.
#[derive(Default)]
pub(super) struct Ownership {
    pub state: Mutex<State>,
    /// Wakes the application's side: there is an event, or a partition was released.
    pub announce: Notify,
    /// Wakes the member's task: something is released.
    pub poke: Notify,
    /// Wakes the member's task: the application has called `next`.
    pub resumed: Notify,
    /// Wakes the task that stores marks: a released partition waits for it.
    pub flush: Notify,
}

#[derive(Default)]
pub(super) struct State {
    pub member: MemberId,
    pub generation: u64,
    pub slots: BTreeMap<PartitionId, Slot>,
    /// Number of the last slot.
    pub last_ownership: u64,
    /// Lost partitions that have not been reported to the application yet.
    lost: BTreeSet<PartitionId>,
    /// The last failure that has not been reported yet.
    failure: Option<ClientError>,
    /// Since when the application is outside of `next`, or has not polled it after a wake-up.
    away_since: Option<Instant>,
    /// The application has got its handle, so it can call `next`.
    is_timed: bool,
    /// The member is leaving, and accepts no further partitions.
    pub is_closed: bool,
    /// The partition of the last batch. The partitions take turns.
    last_served: PartitionId,
}

pub(super) struct Slot {
    pub epoch: u64,
    /// Its own number: a partition that was lost and granted again may have the same epoch, but what
    /// its former task has read must not come behind the new `Assigned`.
    pub ownership: u64,
    pub phase: Phase,
    /// Its task; stopped when the slot leaves `Claiming` and `Owned`.
    pub task: AbortHandle,
    pub inbox: Inbox,
    /// The highest mark so far.
    marked: Offset,
    /// The first unprocessed record, until it is stored as the checkpoint.
    mark: Option<Offset>,
    is_storing: bool,
}

/// A checkpoint that is to be stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Mark {
    pub partition: PartitionId,
    pub epoch: u64,
    pub next: Offset,
    ownership: u64,
}

/// Exists while the application is inside `next`.
pub(super) struct Inside<'a>(&'a Ownership);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Claiming,
    Owned {
        next: Option<Offset>,
        announced: bool,
    },
    /// `since` is the time of the revocation, or of the last progress after it.
    Revoking {
        announced: bool,
        since: Instant,
    },
    Released,
}

impl Slot {
    pub(super) fn new(epoch: u64, ownership: u64, phase: Phase, task: AbortHandle) -> Slot {
        Slot {
            epoch,
            ownership,
            phase,
            task,
            inbox: Inbox::default(),
            marked: Offset(0),
            mark: None,
            is_storing: false,
        }
    }

    pub(super) fn is_owned(&self) -> bool {
        matches!(self.phase, Phase::Owned { .. } | Phase::Revoking { .. })
    }

    fn unstored(&self, partition: PartitionId) -> Option<Mark> {
        Some(Mark { partition, epoch: self.epoch, next: self.mark?, ownership: self.ownership })
    }
}

impl Drop for Inside<'_> {
    fn drop(&mut self) {
        self.0.state.lock().away_since = Some(Instant::now());
    }
}

impl Ownership {
    /// The application has called `next`.
    pub(super) fn enter(&self) -> Inside<'_> {
        self.state.lock().away_since = None;
        self.resumed.notify_one();
        self.release_announced();
        Inside(self)
    }

    /// The handler's timeout runs from here.
    pub(super) fn start_timing(&self) {
        self.state.lock().is_timed = true;
        drop(self.enter());
    }

    /// Wakes a waiting `next`, and counts the application as away until it polls that call. A call can outlive the
    /// application's wait for it, for example inside a stream.
    pub(super) fn check_presence(&self) {
        let mut state = self.state.lock();
        if state.is_timed && state.away_since.is_none() {
            state.away_since = Some(Instant::now());
            drop(state);
            self.announce.notify_one();
        }
    }

    /// How long the application has been away from `next`.
    pub(super) fn away_for(&self) -> Duration {
        self.state.lock().away_since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Makes `next` return `error`.
    pub(super) fn fail(&self, error: ClientError) {
        self.state.lock().failure = Some(error);
        self.announce.notify_one();
    }

    pub(super) fn take_failure(&self) -> Option<ClientError> {
        self.state.lock().failure.take()
    }

    pub(super) fn has_failed(&self) -> bool {
        self.state.lock().failure.is_some()
    }

    /// Notes a mark. With `ownership`, it applies only to that slot. A mark that advances shows that the application is working.
    pub(super) fn mark(
        &self,
        partition: PartitionId,
        ownership: Option<u64>,
        next: Offset,
    ) -> Result<(), GroupError> {
        let mut state = self.state.lock();
        let slot = state.owned(partition, ownership)?;
        slot.mark = slot.mark.max(Some(next));
        if next > slot.marked {
            slot.marked = next;
            let now = Instant::now();
            if let Phase::Revoking { since, .. } = &mut slot.phase {
                *since = now;
            }
            state.away_since = state.away_since.map(|_| now);
        }
        Ok(())
    }

    pub(super) fn unstored_marks(&self) -> Vec<Mark> {
        self.state.lock().slots.iter().filter_map(|(partition, slot)| slot.unstored(*partition)).collect()
    }

    /// The marks to store now. A partition has no further mark here until [`Ownership::end_storing`].
    pub(super) fn begin_storing(&self) -> Vec<Mark> {
        let mut marks = Vec::new();
        for (partition, slot) in &mut self.state.lock().slots {
            if let Some(mark) = slot.unstored(*partition).filter(|_| !slot.is_storing) {
                slot.is_storing = true;
                marks.push(mark);
            }
        }
        marks
    }

    /// With `retry`, the mark stays, except in a released partition, for which another member waits.
    pub(super) fn end_storing(&self, mark: Mark, retry: bool) {
        let mut state = self.state.lock();
        let slot = state.slots.get_mut(&mark.partition).filter(|slot| slot.ownership == mark.ownership);
        let Some(slot) = slot else { return };
        let is_released = slot.phase == Phase::Released;
        slot.is_storing = false;
        if slot.mark == Some(mark.next) && (is_released || !retry) {
            slot.mark = None;
        }
        if is_released {
            self.on_released(slot);
        }
    }

    /// The partitions that the coordinator may give to others. A revoked partition that the application has held for
    /// `revoke_timeout` is taken from it.
    pub(super) fn released(&self, revoke_timeout: Duration) -> Vec<PartitionId> {
        let mut state = self.state.lock();
        let State { slots, lost, .. } = &mut *state;
        let mut released = Vec::new();
        for (partition, slot) in slots {
            if matches!(slot.phase, Phase::Revoking { since, .. } if since.elapsed() >= revoke_timeout) {
                tracing::warn!(%partition, "revoked partition was not given back in time");
                slot.phase = Phase::Released;
                lost.insert(*partition);
                self.announce.notify_one();
                self.flush.notify_one();
            }
            if slot.phase == Phase::Released && slot.mark.is_none() {
                released.push(*partition);
            }
        }
        released
    }

    /// Stops reading a partition. It is released at once if the application has never heard of it.
    pub(super) fn revoke(&self, slot: &mut Slot) {
        slot.task.abort();
        slot.inbox.close();
        match slot.phase {
            Phase::Claiming | Phase::Owned { announced: false, .. } => {
                slot.phase = Phase::Released;
                self.on_released(slot);
            }
            Phase::Owned { .. } => slot.phase = Phase::Revoking { announced: false, since: Instant::now() },
            Phase::Revoking { .. } | Phase::Released => {}
        }
    }

    /// Wakes the task that has the next step of a release.
    pub(super) fn on_released(&self, slot: &Slot) {
        if slot.mark.is_some() { self.flush.notify_one() } else { self.poke.notify_one() }
    }

    /// The application has come back after `Revoking`: it is done with the partition.
    fn release_announced(&self) {
        for slot in self.state.lock().slots.values_mut() {
            if matches!(slot.phase, Phase::Revoking { announced: true, .. }) {
                slot.phase = Phase::Released;
                self.on_released(slot);
            }
        }
    }

    /// The next unreported event. Losses come first, because a later event for the same partition belongs to a new
    /// ownership.
    pub(super) fn next_announcement(&self) -> Option<GroupEvent> {
        let mut state = self.state.lock();
        if let Some(partition) = state.lost.pop_first() {
            return Some(GroupEvent::Lost(partition));
        }
        for (partition, slot) in &mut state.slots {
            match &mut slot.phase {
                Phase::Revoking { announced, .. } if !*announced => {
                    *announced = true;
                    return Some(GroupEvent::Revoking(*partition));
                }
                Phase::Owned { next, announced } if !*announced => {
                    *announced = true;
                    return Some(GroupEvent::Assigned { partition: *partition, next: *next });
                }
                _ => {}
            }
        }
        None
    }

    /// Queues a batch or a gap, unless it is from an earlier ownership.
    pub(super) fn offer(
        &self,
        partition: PartitionId,
        ownership: u64,
        seeks: u64,
        event: GroupEvent,
        room: OwnedSemaphorePermit,
    ) {
        if let Ok(slot) = self.state.lock().owned(partition, Some(ownership))
            && matches!(slot.phase, Phase::Owned { .. })
        {
            slot.inbox.push(seeks, event, room);
        }
        self.announce.notify_one();
    }

    /// The next batch or gap of any announced partition.
    pub(super) fn next_delivery(&self, records_max: usize) -> Option<GroupEvent> {
        let mut state = self.state.lock();
        let last = state.last_served;
        let (partition, event) =
            [(Excluded(last), Unbounded), (Unbounded, Included(last))].into_iter().find_map(|range| {
                let slots = state.slots.range_mut(range);
                let mut announced =
                    slots.filter(|(_, slot)| matches!(slot.phase, Phase::Owned { announced: true, .. }));
                announced.find_map(|(partition, slot)| Some((*partition, slot.inbox.pop(records_max)?)))
            })?;
        state.last_served = partition;
        Some(event)
    }

    /// The epoch of an owned partition.
    pub(super) fn epoch(&self, partition: PartitionId) -> Option<u64> {
        let state = self.state.lock();
        let slot = state.slots.get(&partition)?;
        slot.is_owned().then_some(slot.epoch)
    }

    /// An ownership has ended without the application's doing.
    pub(super) fn lose(&self, partition: PartitionId, epoch: u64) {
        let mut state = self.state.lock();
        if state.slots.get(&partition).is_some_and(|slot| slot.epoch == epoch) {
            state.lose(partition);
            drop(state);
            self.announce.notify_one();
        }
    }

    pub(super) fn lose_all(&self) {
        let mut state = self.state.lock();
        let all: Vec<_> = state.slots.keys().copied().collect();
        all.into_iter().for_each(|partition| state.lose(partition));
        drop(state);
        self.announce.notify_one();
    }
}

impl State {
    /// The slot of an owned partition. With `ownership`, it must be that slot.
    pub(super) fn owned(
        &mut self,
        partition: PartitionId,
        ownership: Option<u64>,
    ) -> Result<&mut Slot, GroupError> {
        let slot = self.slots.get_mut(&partition).filter(|slot| slot.is_owned());
        slot.filter(|slot| ownership.is_none_or(|number| number == slot.ownership))
            .ok_or(GroupError::NotOwned(partition))
    }

    /// The next partition that the application hasn't got yet: its ID, the number of its slot, and its checkpoint.
    pub(super) fn next_assignment(&mut self) -> Option<(PartitionId, u64, Option<Offset>)> {
        // The end of a partition's stream reports the loss.
        self.lost.clear();
        self.slots.iter_mut().find_map(|(partition, slot)| match &mut slot.phase {
            Phase::Owned { next, announced } if !*announced => {
                *announced = true;
                Some((*partition, slot.ownership, *next))
            }
            _ => None,
        })
    }

    /// Stops a partition's task and notes the loss, if the application knew the partition as its own.
    pub(super) fn lose(&mut self, partition: PartitionId) {
        let Some(slot) = self.slots.remove(&partition) else { return };
        slot.task.abort();
        let known = match slot.phase {
            Phase::Owned { announced, .. } => announced,
            Phase::Revoking { .. } => true,
            Phase::Claiming | Phase::Released => false,
        };
        if known {
            self.lost.insert(partition);
        }
    }
}

#[cfg(test)]
mod tests;
