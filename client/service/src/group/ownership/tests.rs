//! The phases, marks and losses of a member's partitions, without I/O.

use std::sync::Arc;

use tokio::sync::Semaphore;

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
    ownership.mark(PartitionId(0), None, Offset(5)).unwrap();
    let first = ownership.begin_storing();
    ownership.mark(PartitionId(0), None, Offset(9)).unwrap();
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
    let is_delivered = |number| {
        let gap = GroupEvent::Gap { partition: PartitionId(0), asked: Offset(0), start: Offset(1) };
        let room = Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap();
        ownership.offer(PartitionId(0), number, 0, gap, room);
        ownership.next_delivery(1).is_some()
    };
    assert!(is_delivered(1));
    if let Some(slot) = ownership.state.lock().slots.get_mut(&PartitionId(0)) {
        slot.ownership = 2;
    }
    assert!(!is_delivered(1));
    assert!(is_delivered(2));
}

#[tokio::test(start_paused = true)]
async fn only_a_mark_that_advances_is_a_sign_of_life() {
    let (partition, second) = (PartitionId(0), Duration::from_secs(1));
    let ownership = ownership(&[(0, Phase::Revoking { announced: false, since: Instant::now() })]);
    ownership.start_timing();
    for (next, silence) in [(5, Duration::ZERO), (6, Duration::ZERO), (6, second)] {
        tokio::time::advance(second).await;
        ownership.mark(partition, None, Offset(next)).unwrap();
        assert_eq!(ownership.away_for(), silence);
        ownership.released(second);
        assert_eq!(ownership.epoch(partition).is_some(), silence.is_zero());
    }
    assert!(matches!(ownership.mark(partition, None, Offset(7)), Err(GroupError::NotOwned(_))));
}
