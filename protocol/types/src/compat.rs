//! Names that earlier releases have published, for programs that were written against them.

use std::time::Duration;

use crate::Feature;
use crate::batch_delay::Gather;

/// The level of [`Feature::NamedStreams`].
pub const STREAMS_LEVEL: u32 = Feature::NamedStreams.level();

/// [`fleetline_values::parse_time`] without its error.
pub fn parse_time(text: &str) -> Option<u64> {
    fleetline_values::parse_time(text).ok()
}

impl Gather {
    /// The released name of [`Gather::next_delay`].
    #[doc(hidden)]
    pub fn patience(&mut self, now: Duration, took: Duration, expected: usize) -> Option<Duration> {
        self.next_delay(now, took, expected)
    }
}
