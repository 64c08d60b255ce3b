//! Adaptive batching: decides whether the next round should wait for the senders that were just acknowledged.
//!
//! A sender with a full window sends its next message as soon as it gets an acknowledgement. A round that starts
//! immediately catches only some of those senders, and the others wait for a whole round. A short delay batches them
//! all, which raises throughput and saves work. But a delay only slows down senders that publish at their own pace.
//!
//! The two cases are detected automatically. A round waits for the queued messages plus as many as were just
//! acknowledged. With windowed senders, all of them arrive. With self-paced senders, the target grows each round
//! until it is missed. Delays are then suspended for a while, twice as long after each miss.
//!
//! Called for a gateway's batches of a partition (`broker/hub`) and for the proposals of a group (`raft/group`).
//!
//! Not here: clocks and timers. Times are counted from a moment of the caller's choice.

use std::time::Duration;

/// A round waits so many times as long as the last one took, and no longer than this.
const DELAY_LIMIT: (u32, Duration) = (4, Duration::from_millis(25));
/// How long delays are suspended after a missed target: initially, and at most.
const SUSPENSION: (Duration, Duration) = (Duration::from_millis(2), Duration::from_secs(2));
/// After so many rounds in a row whose senders all came, earlier attempts are forgotten.
const ROUNDS_TO_RESET: u32 = 8;

/// The adaptive batching state of one queue.
#[derive(Debug, Default)]
pub struct Gather {
    /// Delays are suspended until this time.
    from: Duration,
    pause: Duration,
    /// Rounds that have waited since the last one did so in vain.
    waited: u32,
}

impl Gather {
    /// Returns how long the next round may wait for `expected` messages, after a round that `took` this long.
    pub fn next_delay(&mut self, now: Duration, took: Duration, expected: usize) -> Option<Duration> {
        if expected < 2 || now < self.from {
            return None;
        }
        if self.waited == ROUNDS_TO_RESET {
            self.pause = Duration::ZERO;
        }
        self.waited = self.waited.saturating_add(1);
        Some((took * DELAY_LIMIT.0).min(DELAY_LIMIT.1))
    }

    /// Records that the expected messages did not arrive within the delay.
    pub fn in_vain(&mut self, now: Duration) {
        self.pause = (self.pause * 2).clamp(SUSPENSION.0, SUSPENSION.1);
        (self.from, self.waited) = (now + self.pause, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROUND: Duration = Duration::from_millis(1);

    /// Senders at a pace of their own, ten in the time of a round, are hardly ever held up.
    #[test]
    fn who_does_not_answer_is_not_waited_for() {
        let mut gather = Gather::default();
        let mut now = Duration::ZERO;
        let mut held = Duration::ZERO;
        let mut last = 10;
        while now < Duration::from_secs(60) {
            now += ROUND;
            let needed = ROUND * last / 10;
            let delay = gather.next_delay(now, ROUND, 10 + last as usize);
            let waits = delay.unwrap_or_default().min(needed);
            (now, held, last) = (now + waits, held + waits, 10 + waits.as_micros() as u32 / 100);
            if delay.is_some_and(|delay| delay < needed) {
                gather.in_vain(now);
            }
        }
        assert!(!held.is_zero() && held < now / 100, "{held:?}");
    }

    /// Senders that come each time are waited for, also behind a mishap and whatever was before. One alone never is.
    #[test]
    fn who_answers_is_waited_for() {
        let mut gather = Gather::default();
        (0..20).for_each(|_| gather.in_vain(Duration::ZERO));
        let now = SUSPENSION.1;
        assert!(
            (0..=ROUNDS_TO_RESET).all(|_| gather.next_delay(now, ROUND, 3) == Some(ROUND * DELAY_LIMIT.0))
        );
        gather.in_vain(now);
        assert_eq!(gather.next_delay(now, ROUND, 3), None);
        assert_eq!(gather.next_delay(now + SUSPENSION.0, Duration::from_secs(1), 3), Some(DELAY_LIMIT.1));
        assert_eq!(gather.next_delay(now + SUSPENSION.0, ROUND, 1), None);
    }
}
