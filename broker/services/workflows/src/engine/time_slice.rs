//! Limits how long a job computes, and how long it keeps other threads from its core.
//!
//! A low priority isn't enough for the latter. Linux lets a running thread continue until a timer tick, so a thread that
//! wakes up for a device's message could wait for milliseconds.

use std::time::{Duration, Instant};

/// How long a job should compute before it lets the next job run.
const TIME_SLICE: Duration = Duration::from_millis(10);
/// When a job first offers its core to other threads. Most turns end earlier.
const FIRST_YIELD: Duration = Duration::from_micros(300);
const YIELD_INTERVAL: Duration = Duration::from_micros(100);
/// A job that has waited this long in total stops offering its core, so that a saturated node doesn't starve it.
const WAIT_MAX: Duration = Duration::from_millis(10);

/// The time that a job has used.
pub(super) struct Slice {
    began: Option<Instant>,
    /// The time that the job has left to other threads.
    waited: Duration,
    /// The computing time at which the job offers its core next.
    next_yield: Duration,
}

impl Slice {
    /// A slice that never ends and never reads the clock.
    pub(super) const UNTIMED: Slice = Slice { began: None, waited: Duration::ZERO, next_yield: FIRST_YIELD };

    pub(super) fn start() -> Slice {
        Slice { began: Some(Instant::now()), ..Slice::UNTIMED }
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.began.map_or(Duration::ZERO, |began| began.elapsed())
    }

    /// Lets waiting threads run if that is due, and returns whether the job should end.
    pub(super) fn is_over(&mut self) -> bool {
        self.is_over_after(self.elapsed(), || {
            let began = Instant::now();
            std::thread::yield_now();
            began.elapsed()
        })
    }

    fn is_over_after(&mut self, elapsed: Duration, yield_core: impl FnOnce() -> Duration) -> bool {
        let used = elapsed.saturating_sub(self.waited);
        if used >= self.next_yield && self.waited < WAIT_MAX {
            self.waited += yield_core();
            self.next_yield = used + YIELD_INTERVAL;
        }
        used >= TIME_SLICE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes steps of 10 µs until the slice ends. Returns the number of steps, and the steps after which the job yielded.
    fn compute(wait: Duration) -> (u32, Vec<u32>) {
        let mut slice = Slice::UNTIMED;
        let mut yields = Vec::new();
        let last = (1..10_000).find(|&step| {
            let elapsed = Duration::from_micros(10) * step + wait * yields.len() as u32;
            slice.is_over_after(elapsed, || {
                yields.push(step);
                wait
            })
        });
        (last.unwrap(), yields)
    }

    #[test]
    fn a_long_job_offers_its_core_regularly() {
        assert_eq!(compute(Duration::from_micros(50)), (1000, (30..=1000).step_by(10).collect()));
    }

    #[test]
    fn a_job_on_a_saturated_node_still_gets_its_whole_slice() {
        assert_eq!(compute(Duration::from_millis(50)), (1000, vec![30]));
    }
}
