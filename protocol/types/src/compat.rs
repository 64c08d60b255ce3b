//! Names that earlier releases have published, for programs that were written against them.

use crate::Feature;

/// The level of [`Feature::NamedStreams`].
pub const STREAMS_LEVEL: u32 = Feature::NamedStreams.level();

/// [`fleetline_values::parse_time`] without its error.
pub fn parse_time(text: &str) -> Option<u64> {
    fleetline_values::parse_time(text).ok()
}
