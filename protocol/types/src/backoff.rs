//! How long to wait before the next attempt.

use std::time::Duration;

/// Pauses between attempts, which double, from the first up to the longest.
///
/// It only computes the delay. The broker's retry loops use it through `fleetline_runtime::retry::Retry`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    first: Duration,
    longest: Duration,
    next: Duration,
}

impl Backoff {
    /// From `first` up to `longest`.
    pub const fn new(first: Duration, longest: Duration) -> Backoff {
        Backoff { first, longest, next: first }
    }

    /// The pause that is due; the next one is twice as long.
    pub fn pause(&mut self) -> Duration {
        let pause = self.next.min(self.longest);
        self.next = pause.saturating_mul(2).min(self.longest);
        pause
    }

    /// Something worked: the next pause is the first again.
    pub fn reset(&mut self) {
        self.next = self.first;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Delays double up to the maximum and stay there; a success resets them.
    #[test]
    fn backoff() {
        let millis = Duration::from_millis;
        let mut backoff = Backoff::new(millis(50), millis(300));
        for expected in [50, 100, 200, 300, 300] {
            assert_eq!(backoff.pause(), millis(expected));
        }
        backoff.reset();
        assert_eq!(backoff.pause(), millis(50));
        let mut longest = Backoff::new(millis(500), millis(300));
        assert_eq!((longest.pause(), longest.pause()), (millis(300), millis(300)));
        assert_eq!(Backoff::new(Duration::MAX, Duration::MAX).pause(), Duration::MAX);
    }
}
