//! The operations of the engine that keep failing, for the log and the health check.
//!
//! Invariant: a failure is listed only while its task still retries, so a recovery or a change of leader clears it.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use fleetline_hub::log_limit::LogLimit;
use fleetline_types::PartitionId;
use parking_lot::Mutex;
use tokio::time::Instant;

/// An election can cause a few errors, so an operation is reported only after this time and this many attempts.
const GRACE: Duration = Duration::from_secs(10);
const ATTEMPTS_MIN: u64 = 3;

#[derive(Default)]
pub(super) struct Failures {
    causes: Mutex<BTreeMap<(PartitionId, u64), String>>,
    next_number: AtomicU64,
}

impl Failures {
    /// Tracks the attempts of one operation.
    pub(super) fn track(&self, partition: PartitionId) -> Tracker<'_> {
        Tracker { failures: self, partition, attempts: 0, since: None, number: None }
    }

    /// One cause for each partition in which an operation keeps failing.
    pub(super) fn by_partition(&self) -> BTreeMap<PartitionId, String> {
        self.causes.lock().iter().map(|((partition, _), cause)| (*partition, cause.clone())).collect()
    }
}

pub(super) struct Tracker<'a> {
    failures: &'a Failures,
    partition: PartitionId,
    attempts: u64,
    since: Option<Instant>,
    /// Set while the failure is listed.
    number: Option<u64>,
}

impl Tracker<'_> {
    /// Records a failed attempt.
    pub(super) fn note(&mut self, cause: impl Display) {
        static LOG: LogLimit = LogLimit::new();
        self.attempts += 1;
        if self.since.get_or_insert_with(Instant::now).elapsed() < GRACE || self.attempts < ATTEMPTS_MIN {
            return;
        }
        if LOG.allow(self.partition).is_some() {
            tracing::warn!(partition = %self.partition, %cause, "workflow runs can't proceed");
        }
        let number =
            *self.number.get_or_insert_with(|| self.failures.next_number.fetch_add(1, Ordering::Relaxed));
        self.failures.causes.lock().insert((self.partition, number), cause.to_string());
    }
}

impl Drop for Tracker<'_> {
    fn drop(&mut self) {
        if let Some(number) = self.number {
            self.failures.causes.lock().remove(&(self.partition, number));
        }
    }
}
