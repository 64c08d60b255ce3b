//! The state that the application's handle and a member's tasks share: each partition's phase and unstored mark, and what
//! the application hasn't been told yet. Its size is limited by the number of partitions. It does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fleetline_types::{MemberId, Offset, PartitionId};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::events::GroupEvent;
use crate::error::ClientError;

/// A batch or a gap that a partition's task delivers.
pub(super) struct Item {
    pub partition: PartitionId,
    /// Of the slot whose task read it.
    pub ownership: u64,
    /// Of the cursor that it was read with.
    pub version: u64,
    pub event: GroupEvent,
}

/// The application's position in a partition. The partition's task reads ahead of it.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Cursor {
    /// The first record that the application has not received.
    pub next: Offset,
    pub is_paused: bool,
    /// Counts pauses, resumptions and seeks. Each discards the batches that were read ahead.
    pub version: u64,
}

/// The partitions that this member owns.
#[derive(Default)]
pub(super) struct Ownership {
    pub state: Mutex<State>,
    /// Wakes the application's side: something is to be announced.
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
}

pub(super) struct Slot {
    pub epoch: u64,
    /// Its own number: a partition that was lost and granted again may have the same epoch, but what
    /// its former task has read must not come behind the new `Assigned`.
    pub ownership: u64,
    pub phase: Phase,
    /// Its task; stopped when the slot leaves `Claiming` and `Owned`.
    pub task: AbortHandle,
    /// Notifies the task only of a new version.
    pub cursor: watch::Sender<Cursor>,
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
    Owned { next: Option<Offset>, announced: bool },
    Revoking { announced: bool, since: Instant },
    Released,
}

impl Slot {
    pub(super) fn new(epoch: u64, ownership: u64, phase: Phase, task: AbortHandle) -> Slot {
        Slot {
            epoch,
            ownership,
            phase,
            task,
            cursor: watch::Sender::new(Cursor::default()),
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

    pub(super) fn mark(&self, partition: PartitionId, next: Offset) {
        if let Some(slot) = self.state.lock().slots.get_mut(&partition).filter(|slot| slot.is_owned()) {
            slot.mark = slot.mark.max(Some(next));
        }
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

    /// Moves the cursor past an item. Returns `false` if the item is from an earlier ownership or cursor.
    pub(super) fn deliver(&self, item: &Item) -> bool {
        let state = self.state.lock();
        let Some(slot) = state.slots.get(&item.partition) else { return false };
        let is_current = slot.ownership == item.ownership
            && matches!(slot.phase, Phase::Owned { .. })
            && slot.cursor.borrow().version == item.version;
        if is_current {
            slot.cursor.send_if_modified(|cursor| {
                match &item.event {
                    GroupEvent::Batch(batch) => cursor.next = batch.next_offset(),
                    GroupEvent::Gap { start, .. } => cursor.next = *start,
                    _ => {}
                }
                false
            });
        }
        is_current
    }

    /// Restarts the partition's task if `change` alters the cursor. Returns `false` if the partition is not owned.
    pub(super) fn change_cursor(&self, partition: PartitionId, change: impl FnOnce(&mut Cursor)) -> bool {
        let state = self.state.lock();
        let Some(slot) = state.slots.get(&partition).filter(|slot| slot.is_owned()) else { return false };
        slot.cursor.send_if_modified(|cursor| {
            let before = *cursor;
            change(cursor);
            let has_changed = *cursor != before;
            cursor.version += u64::from(has_changed);
            has_changed
        });
        true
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
mod tests {
    use super::*;

    fn ownership(phases: &[(u32, Phase)]) -> Ownership {
        let mut state = State::default();
        for (partition, phase) in phases {
            let task = tokio::spawn(std::future::pending::<()>()).abort_handle();
            state.slots.insert(PartitionId(*partition), Slot::new(1, 1, *phase, task));
        }
        Ownership { state: Mutex::new(state), ..Ownership::default() }
    }

    fn announcements(ownership: &Ownership) -> Vec<String> {
        std::iter::from_fn(|| ownership.next_announcement()).map(|e| format!("{e:?}")).collect()
    }

    const OWNED: Phase = Phase::Owned { next: None, announced: false };

    /// Each change is announced once; a partition is released only after its revocation was.
    #[tokio::test]
    async fn changes_are_announced_once() {
        let revoking = Phase::Revoking { announced: false, since: Instant::now() };
        let ownership = ownership(&[(0, OWNED), (1, revoking), (2, Phase::Claiming)]);
        ownership.release_announced();
        assert_eq!(ownership.epoch(PartitionId(1)), Some(1), "not announced, so not released");
        let first = announcements(&ownership);
        assert_eq!(first.len(), 2, "{first:?}");
        assert!(first[0].starts_with("Assigned") && first[1].starts_with("Revoking"), "{first:?}");
        assert_eq!(announcements(&ownership).len(), 0);
        ownership.release_announced();
        assert_eq!(ownership.epoch(PartitionId(1)), None, "released");
    }

    #[tokio::test]
    async fn a_partition_that_is_held_too_long_is_reported_as_lost() {
        for announced in [false, true] {
            let ownership = ownership(&[(0, Phase::Revoking { announced, since: Instant::now() })]);
            assert_eq!(ownership.released(Duration::ZERO), [PartitionId(0)]);
            assert_eq!(announcements(&ownership), ["Lost(PartitionId(0))"]);
        }
    }

    #[tokio::test]
    async fn a_partition_is_released_after_its_last_mark_is_stored() {
        let ownership = ownership(&[(0, Phase::Revoking { announced: true, since: Instant::now() })]);
        ownership.mark(PartitionId(0), Offset(5));
        let first = ownership.begin_storing();
        ownership.mark(PartitionId(0), Offset(9));
        ownership.release_announced();
        assert_eq!(ownership.begin_storing(), [], "one checkpoint at a time");
        ownership.end_storing(first[0], false);
        assert_eq!(ownership.released(Duration::MAX), []);
        let last = ownership.begin_storing();
        assert_eq!(last[0].next, Offset(9));
        ownership.end_storing(last[0], false);
        assert_eq!(ownership.released(Duration::MAX), [PartitionId(0)]);
    }

    #[tokio::test(start_paused = true)]
    async fn an_unanswered_wake_up_counts_as_absence_after_the_join() {
        let (ownership, second) = (ownership(&[]), Duration::from_secs(1));
        ownership.check_presence();
        tokio::time::advance(second).await;
        assert_eq!(ownership.away_for(), Duration::ZERO, "still joining");
        ownership.start_timing();
        let _unpolled = ownership.enter();
        for _ in 0..2 {
            ownership.check_presence();
            tokio::time::advance(second).await;
        }
        assert_eq!(ownership.away_for(), 2 * second);
        let _polled = ownership.enter();
        assert_eq!(ownership.away_for(), Duration::ZERO);
    }

    /// A loss is told only for partitions that the application knew, and never for a newer epoch.
    #[tokio::test]
    async fn only_announced_ownerships_are_reported_as_lost() {
        let ownership = ownership(&[(0, OWNED), (1, OWNED), (2, Phase::Claiming)]);
        let _ = ownership.next_announcement();
        ownership.lose(PartitionId(0), 7);
        assert_eq!(ownership.epoch(PartitionId(0)), Some(1), "the loss was of another epoch");
        ownership.lose_all();
        assert_eq!(announcements(&ownership), ["Lost(PartitionId(0))"]);
    }

    /// Records read under a former ownership are not delivered after the new one's announcement, although the epoch is
    /// the same: a member that was away for a moment gets the same grant again.
    #[tokio::test]
    async fn former_ownerships_are_over() {
        let owned = Phase::Owned { next: Some(Offset(5)), announced: true };
        let ownership = ownership(&[(0, owned)]);
        let gap = |number| Item {
            partition: PartitionId(0),
            ownership: number,
            version: 0,
            event: GroupEvent::Gap { partition: PartitionId(0), asked: Offset(0), start: Offset(1) },
        };
        assert!(ownership.deliver(&gap(1)));
        if let Some(slot) = ownership.state.lock().slots.get_mut(&PartitionId(0)) {
            slot.ownership = 2;
        }
        assert!(!ownership.deliver(&gap(1)));
        assert!(ownership.deliver(&gap(2)));
    }
}
