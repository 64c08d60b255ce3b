//! Decides when an app whose processes keep exiting is abandoned.
//!
//! Pure: time comes in as an argument. One history serves all processes of an app.

use std::time::{Duration, Instant};

use crate::options::Restarts;

/// The failures of an app's processes that still count.
#[derive(Debug)]
pub(crate) struct History {
    window: Duration,
    /// Failures after which the app is given up.
    most: usize,
    failures: Vec<Instant>,
}

impl History {
    pub(crate) fn new(policy: Restarts, processes: usize) -> Self {
        // As the public host: given up once there were three failures for each process within half an hour.
        let most = (policy.failures as usize).saturating_mul(processes);
        Self { window: policy.window, most, failures: Vec::new() }
    }

    /// Records a failure, and returns whether the app is abandoned.
    pub(crate) fn failed(&mut self, now: Instant) -> bool {
        self.failures.retain(|then| now.duration_since(*then) < self.window);
        self.failures.push(now);
        self.failures.len() >= self.most
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WINDOW: Duration = Duration::from_secs(100);

    fn history(failures: u32, processes: usize) -> History {
        History::new(Restarts { failures, window: WINDOW, ..Restarts::default() }, processes)
    }

    #[test]
    fn gives_up_at_the_limit_for_all_processes() {
        let (mut history, now) = (history(3, 2), Instant::now());
        assert_eq!((1..).find(|_| history.failed(now)), Some(6));
    }

    #[test]
    fn old_failures_are_forgotten() {
        let (mut history, now) = (history(2, 1), Instant::now());
        assert!((0..10).all(|round| !history.failed(now + WINDOW * round)));
    }
}
