//! The time and size limits of retention.
//!
//! Not here: which records these limits delete (`retention.rs`).

use std::time::Duration;

/// A partition keeps records and other log entries until one of these is reached. The newest batch stays for as long as
/// little has been written behind it, unless a named stream has a retention time of at most ten seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetentionPolicy {
    /// How long a record is kept; it may stay for a hundredth longer, and for as long as all replicas were off
    /// together.
    pub time: Duration,
    /// How many bytes of log are kept per partition.
    pub bytes: u64,
}

/// The limits of a hub from before the setting `retention`, unless its operator has changed them.
impl Default for RetentionPolicy {
    fn default() -> Self {
        RetentionPolicy { time: Duration::from_secs(24 * 60 * 60), bytes: 10 << 30 }
    }
}
