//! The pause before a device or a gateway tries again. As in the Azure SDKs, it grows exponentially and has jitter.

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

const FIRST: Duration = Duration::from_secs(1);
const LONGEST: Duration = Duration::from_secs(10);

/// The number of consecutive failures.
#[derive(Clone, Copy, Default)]
pub struct Backoff(u8);

impl Backoff {
    /// Counts a failure. Returns a random pause between half of the current limit and that limit.
    pub fn pause(&mut self) -> Duration {
        let limit = LONGEST.min(FIRST * 2u32.saturating_pow(self.0.into()));
        self.0 = self.0.saturating_add(1);
        limit / 1000 * (500 + RandomState::new().hash_one(self.0) as u32 % 500)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn pauses_double_up_to_a_limit_and_differ() {
        let mut backoff = Backoff::default();
        let mut pauses = BTreeSet::new();
        for seconds in [1, 2, 4, 8].into_iter().chain([10; 300]) {
            let (limit, pause) = (Duration::from_secs(seconds), backoff.pause());
            assert!((limit / 2..limit).contains(&pause), "{pause:?} with a limit of {limit:?}");
            pauses.insert(pause);
        }
        assert!(pauses.len() > 20);
    }
}
