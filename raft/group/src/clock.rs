//! The clock that openraft reads for one group. It runs slower while peers answer slowly.
//!
//! openraft's timers are fixed when a group starts, and they are chosen for a quick failover on a fast network. A leader
//! accepts writes only while a majority has answered within `election_max`, and a candidate starts over after an election
//! timeout. Both fail when a round trip takes about as long, because of distance, congestion, a slow disk or a starved CPU.
//! So the group's clock is slowed until the measured round trip looks short to openraft:
//!
//! ```text
//! round trip     up to 100 ms    300 ms    1 s and more       (election_min = 400 ms)
//! slowdown       1               3         10
//! ```
//!
//! `raft/driver` reports round trips through [`crate::Group`]. [`crate::FleetRuntime`] gives the clock to all tasks of the group.
//!
//! Invariants:
//! 1. The clock never goes back.
//! 2. A replica that receives messages from a leader runs at full speed, so it detects a silent leader as quickly as
//!    ever.
//! 3. Only availability depends on this clock. Reads are confirmed by a majority, never by a lease.
//!
//! Not here: heartbeats keep their real interval while the clock is slowed (`group/slow_links.rs`).

use std::future::Future;
use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::config::GroupConfig;

/// The largest slowdown. It also limits how long a candidate waits before it tries again.
const SLOWDOWN_MAX: u32 = 10;

tokio::task_local! {
    static CURRENT: Arc<GroupClock>;
}

/// A moment on the clock of the group whose task reads it. Other tasks read tokio's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GroupInstant(Instant);

impl openraft::Instant for GroupInstant {
    fn now() -> GroupInstant {
        GroupClock::with_current(GroupClock::now).unwrap_or_else(|| GroupInstant(real_now()))
    }
}

impl Add<Duration> for GroupInstant {
    type Output = GroupInstant;

    fn add(self, duration: Duration) -> GroupInstant {
        GroupInstant(self.0 + duration)
    }
}

impl AddAssign<Duration> for GroupInstant {
    fn add_assign(&mut self, duration: Duration) {
        self.0 += duration;
    }
}

impl Sub<Duration> for GroupInstant {
    type Output = GroupInstant;

    fn sub(self, duration: Duration) -> GroupInstant {
        GroupInstant(self.0 - duration)
    }
}

impl SubAssign<Duration> for GroupInstant {
    fn sub_assign(&mut self, duration: Duration) {
        self.0 -= duration;
    }
}

impl Sub for GroupInstant {
    type Output = Duration;

    fn sub(self, earlier: GroupInstant) -> Duration {
        self.0.saturating_duration_since(earlier.0)
    }
}

impl GroupInstant {
    /// The real time until this moment, at the current speed of the clock.
    pub(crate) fn real_time_left(self) -> Duration {
        GroupClock::with_current(|clock| clock.stretch(self - clock.now()))
            .unwrap_or_else(|| self.0.saturating_duration_since(real_now()))
    }
}

/// The time that is never slowed.
pub(crate) fn real_now() -> Instant {
    Instant::now() // tidy: tokio's clock, which the simulation sets; no entry depends on it
}

/// The clock of one group.
#[derive(Debug)]
pub(crate) struct GroupClock {
    /// Round trips up to this length don't slow the clock.
    fast_round_trip: Duration,
    /// How long a peer may take to answer, in real time.
    pub(crate) reply_timeout: Duration,
    /// Lets a follower skip the lock for each append.
    is_slowed: AtomicBool,
    speed: Mutex<Speed>,
}

#[derive(Debug)]
struct Speed {
    /// The last adjustment, in real time and on this clock.
    since: (Instant, Instant),
    /// The round trip that the clock is adapted to, at least `fast_round_trip`.
    round_trip: Duration,
}

impl GroupClock {
    pub(crate) fn new(config: &GroupConfig) -> Arc<GroupClock> {
        // A leader's last confirmation is up to two round trips old, and the lease lasts for at least six of these.
        let fast_round_trip = (config.election.0 / 4).max(Duration::from_millis(1));
        let now = real_now();
        Arc::new(GroupClock {
            fast_round_trip,
            reply_timeout: config.reply_timeout(),
            is_slowed: AtomicBool::new(false),
            speed: Mutex::new(Speed { since: (now, now), round_trip: fast_round_trip }),
        })
    }

    /// Reads the clock of the current task; `None` outside the tasks of a group.
    pub(crate) fn with_current<T>(read: impl FnOnce(&GroupClock) -> T) -> Option<T> {
        CURRENT.try_with(|clock| read(clock)).ok()
    }

    /// The clock of the current task.
    pub(crate) fn current() -> Option<Arc<GroupClock>> {
        CURRENT.try_with(Arc::clone).ok()
    }

    /// Runs `future` on this clock.
    pub(crate) fn scope<F: Future>(self: Arc<Self>, future: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, future)
    }

    pub(crate) fn now(&self) -> GroupInstant {
        let speed = self.speed.lock();
        GroupInstant(self.shown_at(&speed, real_now()))
    }

    /// The real time in which `duration` passes on this clock, at its current speed.
    pub(crate) fn stretch(&self, duration: Duration) -> Duration {
        scale(duration, self.speed.lock().round_trip, self.fast_round_trip)
    }

    /// A peer has answered a heartbeat. The slowest recent answer counts, because a fast peer alone may not be a majority.
    pub(crate) fn heartbeat_answered(&self, round_trip: Duration) {
        self.adapt(|before| round_trip.max(before * 15 / 16));
    }

    /// A peer has answered a vote request. Only the last answer counts, because there are too few for an old one to fade.
    pub(crate) fn vote_answered(&self, round_trip: Duration) {
        self.adapt(|_| round_trip);
    }

    /// Moves the clock to `deadline`, which is too near to sleep for. Otherwise a tick would be repeated until it is due.
    pub(crate) fn skip_to(&self, deadline: GroupInstant) {
        let mut speed = self.speed.lock();
        let now = real_now();
        speed.since = (now, self.shown_at(&speed, now).max(deadline.0));
    }

    /// Returns to full speed.
    pub(crate) fn reset(&self) {
        if self.is_slowed.load(Ordering::Relaxed) {
            self.adapt(|_| Duration::ZERO);
        }
    }

    fn adapt(&self, round_trip: impl FnOnce(Duration) -> Duration) {
        let mut speed = self.speed.lock();
        let round_trip =
            round_trip(speed.round_trip).clamp(self.fast_round_trip, self.fast_round_trip * SLOWDOWN_MAX);
        if round_trip != speed.round_trip {
            let now = real_now();
            *speed = Speed { since: (now, self.shown_at(&speed, now)), round_trip };
            self.is_slowed.store(round_trip > self.fast_round_trip, Ordering::Relaxed);
        }
    }

    fn shown_at(&self, speed: &Speed, now: Instant) -> Instant {
        let (real, shown) = speed.since;
        shown + scale(now.saturating_duration_since(real), self.fast_round_trip, speed.round_trip)
    }
}

/// `duration` × `times` ÷ `by`.
fn scale(duration: Duration, times: Duration, by: Duration) -> Duration {
    if times == by {
        return duration;
    }
    let nanos = duration.as_nanos().saturating_mul(times.as_nanos()) / by.as_nanos();
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use openraft::Instant as _;
    use tokio::time::sleep;

    use super::*;

    const fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    fn clock() -> Arc<GroupClock> {
        GroupClock::new(&GroupConfig::of_node(ms(150), (ms(400), ms(600))))
    }

    /// How far `clock` moves in three real seconds.
    async fn progress(clock: &GroupClock) -> Duration {
        let before = clock.now();
        sleep(ms(3000)).await;
        clock.now() - before
    }

    /// The clock slows in proportion to the round trip, up to the limit, and a change of speed doesn't make it jump.
    #[tokio::test(start_paused = true)]
    async fn speed_follows_the_round_trip() {
        let clock = clock();
        for (round_trip, expected) in [(1, 3000), (100, 3000), (300, 1000), (60_000, 300), (200, 1500)] {
            let before = clock.now();
            clock.vote_answered(ms(round_trip));
            assert_eq!(clock.now(), before);
            assert_eq!(progress(&clock).await, ms(expected), "round trip {round_trip} ms");
        }
        clock.reset();
        assert_eq!(progress(&clock).await, ms(3000));
    }

    /// One fast answer doesn't cancel a slow one, but many do.
    #[test]
    fn a_slow_heartbeat_fades() {
        let clock = clock();
        clock.heartbeat_answered(ms(800));
        clock.heartbeat_answered(ms(1));
        assert_eq!(clock.stretch(ms(100)), ms(750));
        (0..40).for_each(|_| clock.heartbeat_answered(ms(1)));
        assert_eq!(clock.stretch(ms(100)), ms(100));
    }

    /// Only the tasks of a group read its clock.
    #[tokio::test(start_paused = true)]
    async fn other_tasks_are_not_slowed() {
        let clock = clock();
        clock.vote_answered(ms(500));
        let wait = async || (GroupInstant::now() + ms(100)).real_time_left();
        assert_eq!((clock.scope(wait()).await, wait().await), (ms(500), ms(100)));
    }
}
