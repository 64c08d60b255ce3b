//! The interval at which hawkBit clients are told to poll. It grows with the number of clients on this node.
//!
//! The polls within one interval are about as many as there are clients. At the end of each interval, that count gives
//! the next interval.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

const STARTING_SECONDS: u64 = 5;
const SECONDS_MIN: u64 = 60;
const SECONDS_MAX: u64 = 3600;
/// The polls per second that idle clients should cause on one node.
const POLL_RATE: u64 = 200;

/// The work that a poll gives to a client.
#[derive(Clone, Copy)]
pub(super) enum Activity {
    Idle,
    /// It gets a new deployment. SWUpdate sends its attributes first, and installs only at its next poll.
    Starting,
    /// It has an open action. Its next poll may bring its new attributes, which a health check needs.
    Busy,
}

pub(super) struct PollInterval(Mutex<Period>);

struct Period {
    start: Instant,
    seconds: u64,
    polls: u64,
}

impl Default for PollInterval {
    fn default() -> PollInterval {
        PollInterval(Mutex::new(Period { start: Instant::now(), seconds: SECONDS_MIN, polls: 0 }))
    }
}

impl PollInterval {
    /// Counts a poll, and returns the time until the client's next poll as `HH:MM:SS`.
    pub(super) fn count_poll(&self, activity: Activity) -> String {
        let seconds = match activity {
            Activity::Idle => self.count_idle_poll(),
            Activity::Starting => STARTING_SECONDS,
            Activity::Busy => SECONDS_MIN,
        };
        format!("{:02}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60)
    }

    fn count_idle_poll(&self) -> u64 {
        let mut period = self.0.lock();
        if period.start.elapsed() >= Duration::from_secs(period.seconds) {
            let seconds = (period.polls / POLL_RATE).clamp(SECONDS_MIN, SECONDS_MAX);
            *period = Period { start: Instant::now(), seconds, polls: 0 };
        }
        period.polls += 1;
        period.seconds
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_interval_follows_the_number_of_clients() {
        let interval = PollInterval::default();
        assert!((0..30_000).all(|_| interval.count_idle_poll() == 60));
        tokio::time::advance(Duration::from_secs(60)).await;
        assert_eq!(interval.count_poll(Activity::Idle), "00:02:30");
        assert_eq!(interval.count_poll(Activity::Busy), "00:01:00");
        tokio::time::advance(Duration::from_secs(150)).await;
        assert_eq!(interval.count_poll(Activity::Idle), "00:01:00");
    }
}
