//! The async runtime that openraft runs on: tokio, with our own source of randomness, and a clock (`clock.rs`) and a task
//! (`shared_task.rs`) per group.
//!
//! openraft draws its election time-outs from the runtime's generator. In a node that is the
//! operating system's; in a simulation (one thread, virtual time) [`seed_this_thread`] makes it a
//! seeded one, so that a run can be replayed.
//!
//! openraft checks each group's timers about ten times a second. A node with hundreds of groups would be woken
//! thousands of times a second. After [`align_ticks`], all groups of the process tick together, and less often.

use std::cell::RefCell;
use std::future::Future;
use std::sync::OnceLock;
use std::time::Duration;

use openraft::OptionalSend;
use openraft::async_runtime::AsyncRuntime;
use openraft::impls::TokioRuntime;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng, TryRng};
use tokio::time::{Instant, Sleep};

use crate::clock::{GroupClock, GroupInstant, real_now};
use crate::shared_task::SharedTask;

thread_local! {
    static SEEDED: RefCell<Option<SmallRng>> = const { RefCell::new(None) };
}

/// Makes every draw of openraft on this thread come from `seed` from now on; `None` goes back to
/// the operating system's entropy. For simulations, which run on one thread.
pub fn seed_this_thread(seed: Option<u64>) {
    SEEDED.with(|cell| *cell.borrow_mut() = seed.map(SmallRng::seed_from_u64));
}

/// When ticks may come: every so often, from a moment on.
#[derive(Clone, Copy, Debug)]
struct Grid {
    origin: Instant,
    every: Duration,
}

static GRID: OnceLock<Grid> = OnceLock::new();

/// Shorter waits are not ticks. openraft waits a microsecond to batch log completions. tokio would round that up to a
/// millisecond, and delay the news that entries are durable.
const TICK_MIN: Duration = Duration::from_micros(100);
/// A timer that is overdue by this much fires when it is first polled.
const LONG_PAST: Duration = Duration::from_secs(1);

impl Grid {
    /// The next moment of the grid that isn't before `deadline`.
    fn at(self, deadline: Instant) -> Instant {
        if self.every.is_zero() {
            return deadline;
        }
        let every = self.every.as_nanos();
        let steps = deadline.saturating_duration_since(self.origin).as_nanos().div_ceil(every);
        u64::try_from(steps * every).map_or(deadline, |nanos| self.origin + Duration::from_nanos(nanos))
    }
}

/// Has all groups of this process tick together, `every` so often from now on. Call it before the first group
/// starts; a later call changes nothing. A leader beats and a follower campaigns up to `every` later than its
/// own timer says. Simulations leave it out, and each group ticks by itself.
pub fn align_ticks(every: Duration) {
    GRID.get_or_init(|| Grid { origin: real_now(), every });
}

/// Sleeps for `duration` in real time, and then until the next tick of this process.
pub(crate) fn sleep_until_tick(duration: Duration) -> Sleep {
    let deadline = real_now() + duration;
    tokio::time::sleep_until(GRID.get().map_or(deadline, |grid| grid.at(deadline)))
}

/// The generator that openraft draws from: the thread's seeded one, or the operating system's.
#[derive(Debug, Default)]
pub struct DoorRng;

impl TryRng for DoorRng {
    type Error = std::convert::Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Self::Error> {
        Ok(self.try_next_u64()? as u32)
    }

    fn try_next_u64(&mut self) -> Result<u64, Self::Error> {
        Ok(SEEDED.with(|cell| match cell.borrow_mut().as_mut() {
            Some(rng) => rng.next_u64(),
            None => rand::rng().next_u64(), // tidy: the entropy door itself
        }))
    }

    fn try_fill_bytes(&mut self, dst: &mut [u8]) -> Result<(), Self::Error> {
        for chunk in dst.chunks_mut(8) {
            let bytes = self.try_next_u64()?.to_le_bytes();
            chunk.copy_from_slice(&bytes[..chunk.len()]);
        }
        Ok(())
    }
}

/// Whether a future applies entries or sends a snapshot. Both can keep a thread for long, so they run beside consensus.
/// openraft's tasks have no names, so a test of `raft/driver` checks that the worker's type still matches.
fn needs_own_task<T>() -> bool {
    let name = std::any::type_name::<T>();
    name.contains("core::sm::worker") || name.contains("replication::snapshot_transmitter")
}

/// tokio, with [`DoorRng`] for randomness.
#[derive(Debug)]
pub struct FleetRuntime(TokioRuntime);

impl AsyncRuntime for FleetRuntime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = Sleep;
    type Instant = GroupInstant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = DoorRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = <TokioRuntime as AsyncRuntime>::Watch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        let Some(clock) = GroupClock::current() else { return TokioRuntime::spawn(future) };
        match SharedTask::current().filter(|_| !needs_own_task::<T>()) {
            Some(task) => task.spawn(clock.scope(future)),
            None => TokioRuntime::spawn(clock.scope(future)),
        }
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        let left = deadline.real_time_left();
        if left < TICK_MIN {
            GroupClock::with_current(|clock| clock.skip_to(deadline));
            return tokio::time::sleep_until(real_now() - LONG_PAST);
        }
        // Only its ticks sleep until a moment.
        sleep_until_tick(left)
    }

    /// In the tasks of a group, openraft calls this only for requests to peers. It would discard the answer to a heartbeat
    /// after one heartbeat interval, and the answer to a vote request after `election_min`.
    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        let reply_timeout = GroupClock::with_current(|clock| clock.reply_timeout).unwrap_or_default();
        TokioRuntime::timeout(duration.max(reply_timeout), future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        tokio::time::timeout_at(real_now() + deadline.real_time_left(), future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(join_error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        DoorRng
    }

    fn new(threads: usize) -> Self {
        FleetRuntime(TokioRuntime::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use openraft::Instant as _;

    use super::*;

    /// The same seed gives the same draws; without a seed two draws differ.
    #[test]
    fn seeded_draws_repeat() {
        let draw = || {
            let mut rng = FleetRuntime::thread_rng();
            (rng.next_u64(), rng.next_u32())
        };
        seed_this_thread(Some(7));
        let first = draw();
        seed_this_thread(Some(7));
        assert_eq!(first, draw());
        seed_this_thread(None);
        assert_ne!(draw(), draw());
    }

    /// Ticks wait for the grid, which is the same for all.
    #[test]
    fn ticks_meet_on_the_grid() {
        let origin = real_now();
        let grid = Grid { origin, every: Duration::from_millis(250) };
        let at = |millis: u64| origin + Duration::from_millis(millis);
        for (deadline, expected) in [(1, 250), (101, 250), (249, 250), (250, 250), (251, 500), (1001, 1250)] {
            assert_eq!(grid.at(at(deadline)), at(expected), "{deadline}");
        }
        let off = Grid { every: Duration::ZERO, ..grid };
        assert_eq!(off.at(at(101)), at(101));
    }

    /// A microsecond isn't waited for, neither is what is over; a tick is.
    #[tokio::test(start_paused = true)]
    async fn short_waits_are_none() {
        let start = GroupInstant::now();
        let is_over = |wait: Duration| FleetRuntime::sleep_until(start + wait).now_or_never().is_some();
        assert!(is_over(Duration::ZERO) && is_over(Duration::from_micros(1)));
        assert!(!is_over(Duration::from_millis(1)));
        FleetRuntime::sleep_until(start + Duration::from_millis(5)).await;
        assert!(is_over(Duration::from_millis(1)) && start.elapsed() >= Duration::from_millis(5));
    }
}
