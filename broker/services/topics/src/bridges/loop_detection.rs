//! Detects a message that loops between two brokers that both bridge its topic.
//!
//! A looping message soon makes up much of the traffic, so it is enough to watch one message at a time. A client that repeats
//! itself very fast looks the same, so the result is only a warning in the log.

use std::time::Duration;

use tokio::time::Instant;

use super::context::fingerprint;

/// How long one message is watched, and how often it must repeat in that time.
const WATCH_TIME: Duration = Duration::from_secs(10);
const REPEATS_MIN: u32 = 50;
/// The time between two warnings.
const WARNING_INTERVAL: Duration = Duration::from_secs(600);

/// Watches one direction of a bridge.
pub(super) struct LoopDetector {
    topic: String,
    /// The length and the fingerprint of the watched payload.
    payload: (usize, u64),
    repeats: u32,
    watched_until: Instant,
}

impl LoopDetector {
    pub(super) fn new() -> LoopDetector {
        LoopDetector { topic: String::new(), payload: (0, 0), repeats: 0, watched_until: Instant::now() }
    }

    /// Counts a forwarded message, and logs a warning if it seems to loop.
    pub(super) fn check(&mut self, bridge: &str, topic: &str, payload: &[u8], now: Instant) {
        if self.is_looping(topic, payload, now) {
            tracing::warn!(
                bridge,
                ?topic,
                "the same message keeps passing an MQTT bridge, which may be a loop; bridge each topic on one of the two brokers only"
            );
        }
    }

    fn is_looping(&mut self, topic: &str, payload: &[u8], now: Instant) -> bool {
        if now >= self.watched_until {
            topic.clone_into(&mut self.topic);
            self.payload = (payload.len(), fingerprint(payload));
            self.repeats = 0;
            self.watched_until = now + WATCH_TIME;
        } else if self.repeats < REPEATS_MIN
            && self.payload.0 == payload.len()
            && self.topic == topic
            && self.payload.1 == fingerprint(payload)
        {
            self.repeats += 1;
            if self.repeats == REPEATS_MIN {
                self.watched_until = now + WARNING_INTERVAL;
                return true;
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of warnings for 1,000 messages with this interval.
    fn warnings(interval_ms: u64, payload: fn(u64) -> u64) -> usize {
        let mut detector = LoopDetector::new();
        let start = Instant::now();
        let warns = |number: &u64| {
            let now = start + Duration::from_millis(number * interval_ms);
            detector.is_looping("site/1", &payload(*number).to_le_bytes(), now)
        };
        (0..1000).filter(warns).count()
    }

    #[test]
    fn only_fast_repeats_cause_a_warning() {
        assert_eq!(warnings(10, |number| number % 3), 1);
        assert_eq!(warnings(10, |number| number), 0);
        assert_eq!(warnings(1000, |_| 7), 0);
    }
}
