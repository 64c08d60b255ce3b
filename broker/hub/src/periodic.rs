//! Timers for periodic background work, which expire together.
//!
//! Waking a sleeping process costs more than most periodic checks do. After [`align`], these timers expire at the multiples of
//! their period from one origin, so the loops of a node and its services share their wake-ups.
//!
//! Invariants:
//! 1. A wait is never longer than its period. It can be much shorter, so don't use it as a delay or to measure time.
//! 2. Timers on a single-threaded runtime are not aligned, because tests and simulations give each such runtime its own clock.

use std::sync::OnceLock;
use std::time::Duration;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::time::{Instant, Interval, MissedTickBehavior, Sleep, interval_at, sleep_until};

static ORIGIN: OnceLock<Instant> = OnceLock::new();

/// Aligns the timers of this process to `origin`, which is not in the future. Later calls have no effect.
pub fn align(origin: Instant) {
    ORIGIN.get_or_init(|| origin);
}

fn origin() -> Option<Instant> {
    let is_threaded = Handle::try_current().ok()?.runtime_flavor() == RuntimeFlavor::MultiThread;
    ORIGIN.get().copied().filter(|_| is_threaded)
}

/// The start of the period that contains `at`.
fn period_start(origin: Option<Instant>, at: Instant, period: Duration) -> Instant {
    let elapsed = at.saturating_duration_since(origin.unwrap_or(at));
    at - Duration::from_nanos(elapsed.as_nanos().checked_rem(period.as_nanos()).unwrap_or(0) as u64)
}

/// Waits for the end of the current period.
pub fn tick(period: Duration) -> Sleep {
    tick_after(Instant::now(), period)
}

/// Waits for the end of the period that contains `at`.
pub fn tick_after(at: Instant, period: Duration) -> Sleep {
    sleep_until(period_end(at, period))
}

/// The end of the period that contains `at`.
pub fn period_end(at: Instant, period: Duration) -> Instant {
    period_start(origin(), at, period) + period
}

/// Ticks at once, and then once per period. Missed ticks are not repeated.
///
/// # Panics
/// If `period` is zero.
pub fn interval(period: Duration) -> Interval {
    interval_from(origin(), period)
}

fn interval_from(origin: Option<Instant>, period: Duration) -> Interval {
    let mut ticks = interval_at(period_start(origin, Instant::now(), period), period);
    ticks.set_missed_tick_behavior(if origin.is_some() {
        MissedTickBehavior::Skip
    } else {
        MissedTickBehavior::Delay
    });
    ticks
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    const PERIOD: Duration = Duration::from_millis(500);

    #[tokio::test(start_paused = true)]
    async fn ticks_return_to_the_grid_after_a_late_start_and_a_stall() {
        let origin = Instant::now();
        sleep(Duration::from_millis(730)).await;
        let mut ticks = interval_from(Some(origin), PERIOD);
        for (work_ms, expected_ms) in [(0, 730), (0, 1000), (20, 1500), (1234, 2734), (0, 3000)] {
            sleep(Duration::from_millis(work_ms)).await;
            ticks.tick().await;
            assert_eq!(origin.elapsed(), Duration::from_millis(expected_ms));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn virtual_time_does_not_depend_on_the_origin() {
        align(Instant::now());
        sleep(Duration::from_millis(130)).await;
        let begun = Instant::now();
        tick(PERIOD).await;
        assert_eq!(begun.elapsed(), PERIOD);
    }
}
