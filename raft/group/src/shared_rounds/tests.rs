//! Tests of the schedule of shared rounds, on paused time.

use futures::future::join_all;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::*;

/// The resolution of tokio's timers.
const TICK: Duration = Duration::from_millis(1);

#[derive(Default)]
struct Waiter(Notify);

impl Queue for Waiter {
    fn ended(self: Arc<Self>) {}

    fn release(self: Arc<Self>) {
        self.0.notify_one();
    }
}

/// A node with this many groups in flight, whose commits take `commit_time` because they queue.
fn node(in_flight: usize, commit_time: Duration) -> Arc<SharedRounds> {
    let rounds = Arc::new(SharedRounds::default());
    rounds.note_sent(1);
    rounds.note_ended(Some(commit_time / 4));
    for _ in 0..500 {
        rounds.note_sent(1);
        rounds.note_ended(Some(commit_time));
    }
    (0..in_flight).for_each(|_| rounds.note_sent(1));
    rounds
}

fn commit(rounds: &SharedRounds, groups: usize) {
    (0..groups).for_each(|_| rounds.note_ended(Some(INTERVAL_MAX)));
}

/// How long a small round waits, or `None` if it isn't deferred.
async fn wait(rounds: &Arc<SharedRounds>) -> Option<Duration> {
    let waiter = Arc::new(Waiter::default());
    let begun = Instant::now(); // tidy: tokio's paused clock
    if !rounds.defer(Arc::<Waiter>::downgrade(&waiter)) {
        return None;
    }
    timeout(INTERVAL_MAX * 10, waiter.0.notified()).await.expect("the round is released");
    Some(begun.elapsed())
}

/// A node whose shared round has just begun. Only its [`CROWD`] groups are in flight, with two proposals each.
async fn sharing_node() -> Arc<SharedRounds> {
    let rounds = node(CROWD, INTERVAL_MAX);
    join_all((0..CROWD).map(|_| wait(&rounds))).await;
    commit(&rounds, CROWD);
    (0..CROWD).for_each(|_| rounds.note_sent(2));
    assert!(rounds.is_sharing());
    rounds
}

#[tokio::test(start_paused = true)]
async fn nothing_waits_below_the_crowd() {
    let rounds = node(CROWD - 1, INTERVAL_MAX);
    assert_eq!(wait(&rounds).await, None);
    rounds.note_sent(1);
    assert!(wait(&rounds).await.is_some());
}

#[tokio::test(start_paused = true)]
async fn groups_are_released_together_after_a_multiple_of_the_commit_time() {
    let interval = INTERVAL_MAX / 2;
    let rounds = node(CROWD, interval / INTERVAL_COMMITS);
    let (early, late) = tokio::join!(wait(&rounds), async {
        sleep(TICK).await;
        wait(&rounds).await
    });
    assert_eq!(early.unwrap(), late.unwrap() + TICK);
    assert!(early.unwrap().abs_diff(interval) < TICK, "{early:?}");
}

#[tokio::test(start_paused = true)]
async fn the_wait_beside_a_stuck_group_is_bounded() {
    let rounds = sharing_node().await;
    commit(&rounds, CROWD - 1);
    for _ in 0..3 {
        assert_eq!(join_all((0..CROWD).map(|_| wait(&rounds))).await, [Some(INTERVAL_MAX); CROWD]);
    }
}

#[tokio::test(start_paused = true)]
async fn the_interval_ends_early_when_all_senders_have_returned() {
    for (committed, returned, expected) in
        [(CROWD, 2 * CROWD, TICK), (CROWD, 2 * CROWD - 1, INTERVAL_MAX), (CROWD - 1, 2 * CROWD, INTERVAL_MAX)]
    {
        let rounds = sharing_node().await;
        let (waited, ()) = tokio::join!(wait(&rounds), async {
            sleep(TICK).await;
            commit(&rounds, committed);
            (0..returned).for_each(|_| rounds.note_returned());
        });
        assert_eq!(waited, Some(expected), "{committed} committed, {returned} returned");
    }
}

#[tokio::test(start_paused = true)]
async fn sharing_ends_with_a_round_below_the_crowd() {
    let rounds = sharing_node().await;
    commit(&rounds, CROWD);
    for groups in [CROWD, CROWD - 1] {
        assert!(join_all((0..groups).map(|_| wait(&rounds))).await.iter().all(Option::is_some));
    }
    assert_eq!(wait(&rounds).await, None);
}

#[tokio::test(start_paused = true)]
async fn sharing_ends_when_nothing_waits_and_can_begin_again() {
    let rounds = sharing_node().await;
    sleep(INTERVAL_MAX + TICK).await;
    assert!(!rounds.is_sharing());
    assert_eq!(Arc::strong_count(&rounds), 1, "the timer's task has ended");
    assert_eq!(wait(&rounds).await, Some(INTERVAL_MAX));
}

#[tokio::test(start_paused = true)]
async fn nothing_waits_once_slow_commits_are_normal() {
    let rounds = node(CROWD, INTERVAL_MAX);
    for _ in 0..3000 {
        rounds.note_sent(1);
        commit(&rounds, 1);
    }
    assert_eq!(wait(&rounds).await, None);
}

#[tokio::test(start_paused = true)]
async fn the_last_commit_ends_the_interval_if_the_senders_are_back() {
    let rounds = sharing_node().await;
    let (waited, ()) = tokio::join!(wait(&rounds), async {
        (0..2 * CROWD).for_each(|_| rounds.note_returned());
        sleep(TICK).await;
        commit(&rounds, CROWD);
    });
    assert_eq!(waited, Some(TICK));
}

#[tokio::test(start_paused = true)]
async fn a_probe_ends_sharing_unless_commits_still_queue() {
    for (unshared_commit, is_congested) in [(INTERVAL_MAX / 2, false), (INTERVAL_MAX, true)] {
        let rounds = sharing_node().await;
        for _ in 1..PROBE_AFTER_ROUNDS {
            assert!(wait(&rounds).await.is_some());
        }
        // The groups of the last shared round commit first.
        for _ in 0..CROWD + 1 + PROBE_COMMITS {
            assert_eq!(wait(&rounds).await, None);
            rounds.note_sent(1);
            rounds.note_ended(Some(unshared_commit));
        }
        assert_eq!(wait(&rounds).await.is_some(), is_congested);
    }
}
