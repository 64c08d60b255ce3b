//! Measures how long a future works, without the time in which it waits. `tcp::connection` measures its two tasks with it.
//!
//! Each poll reads the clock twice, however many frames it handles. The time is wall time, so it includes the time in which the
//! kernel runs another thread in the middle of a poll.

use std::future::poll_fn;
use std::pin::pin;
use std::time::Instant;

use metrics::Counter;

/// Runs `work`, and adds the duration of each poll to `microseconds`.
pub(crate) async fn count_busy_time<F: Future>(microseconds: &Counter, work: F) -> F::Output {
    let mut work = pin!(work);
    // A poll takes only a few microseconds, so the remainder is carried over.
    let mut nanos = 0_u64;
    poll_fn(|context| {
        let begun = Instant::now();
        let polled = work.as_mut().poll(context);
        nanos += begun.elapsed().as_nanos() as u64;
        microseconds.increment(nanos / 1000);
        nanos %= 1000;
        polled
    })
    .await
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::task::{Context, Poll, Waker};
    use std::thread::sleep;
    use std::time::Duration;

    use super::*;

    /// A sleep is never too short, so both limits hold on a slow machine too.
    #[test]
    fn polls_count_and_the_waits_between_them_do_not() {
        const STEP: Duration = Duration::from_millis(2);
        let total = Arc::new(AtomicU64::new(0));
        let counter = Counter::from_arc(total.clone());
        let work = poll_fn(|_| {
            sleep(STEP);
            Poll::<()>::Pending
        });
        let mut counted = pin!(count_busy_time(&counter, work));
        let begun = Instant::now();
        for _ in 0..3 {
            assert!(counted.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
            sleep(STEP);
        }
        let busy = Duration::from_micros(total.load(Ordering::Relaxed));
        assert!(busy >= 3 * STEP && busy + 3 * STEP <= begun.elapsed(), "{busy:?}");
    }
}
