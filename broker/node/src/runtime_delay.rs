//! Measures how late the runtime's timers fire. A blocked or starved runtime delays heartbeats and clients in the same way.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

/// The metric shows the longest delay of this period and the previous period.
const PERIOD: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(crate) struct RuntimeDelay {
    /// The longest delays of the previous and the current period.
    longest: [Duration; 2],
    elapsed: Duration,
}

impl RuntimeDelay {
    /// Sleeps, and records by how much the sleep was too long.
    pub(crate) async fn sleep(&mut self, time: Duration) {
        let due = Instant::now() + time;
        sleep_until(due).await;
        let longest = self.note(time, due.elapsed());
        metrics::gauge!("fleetline_runtime_delay_seconds").set(longest.as_secs_f64());
    }

    fn note(&mut self, time: Duration, delay: Duration) -> Duration {
        self.elapsed += time;
        if self.elapsed >= PERIOD {
            (self.longest, self.elapsed) = ([self.longest[1], Duration::ZERO], Duration::ZERO);
        }
        self.longest[1] = self.longest[1].max(delay);
        self.longest[0].max(self.longest[1])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_delay_shows_for_up_to_a_minute() {
        let mut delays = RuntimeDelay::default();
        let shown =
            [7, 1, 0, 2, 0, 0].map(|ms| delays.note(PERIOD / 2, Duration::from_millis(ms)).as_millis());
        assert_eq!(shown, [7, 7, 7, 2, 2, 2]);
    }
}
