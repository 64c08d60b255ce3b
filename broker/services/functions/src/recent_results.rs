//! The latest success, new failure and recovery of a stream function, on this node and on the others.
//!
//! They show whether a failure belongs to one record or to an outage (`triggers/stream/partition/waiting.rs`). Nodes exchange ages
//! instead of times, so their clocks needn't agree.
//!
//! Each revision of an app has its own results. Nodes switch at different times, and a success of one revision says nothing about another.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;

/// A success that ended longer ago says nothing about the present.
const SUCCESS_LIFETIME: Duration = Duration::from_secs(5);

/// The latest results on some nodes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Latest {
    /// The start and the end of the successful invocation that started last.
    success: Option<(Instant, Instant)>,
    /// When a record last succeeded after it had failed.
    recovery: Option<Instant>,
    /// When a record last failed for the first time.
    failure: Option<Instant>,
}

/// [`Latest`] as other nodes get it, in milliseconds before the answer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ResultAges {
    success: Option<(u64, u64)>,
    recovery: Option<u64>,
    failure: Option<u64>,
}

impl Latest {
    /// Whether an invocation that started after `since` has just succeeded. An earlier start may precede the outage.
    pub(crate) fn has_succeeded(&self, since: Instant) -> bool {
        self.success.is_some_and(|(started, ended)| started > since && ended.elapsed() < SUCCESS_LIFETIME)
    }

    /// Whether a failed record has succeeded within this time.
    pub(crate) fn has_recovered(&self, within: Duration) -> bool {
        self.recovery.is_some_and(|at| at.elapsed() < within)
    }

    pub(crate) fn ages(&self) -> ResultAges {
        let age = |at: Instant| at.elapsed().as_micros().div_ceil(1000) as u64;
        ResultAges {
            success: self.success.map(|(started, ended)| (age(started), age(ended))),
            recovery: self.recovery.map(age),
            failure: self.failure.map(age),
        }
    }

    /// Adds a node's answer to a request that was sent at `asked`.
    pub(crate) fn add(&mut self, ages: ResultAges, asked: Instant) {
        let at = |age_ms: u64| asked.checked_sub(Duration::from_millis(age_ms));
        self.success = self.success.max(ages.success.and_then(|(started, ended)| at(started).zip(at(ended))));
        self.recovery = self.recovery.max(ages.recovery.and_then(at));
        self.failure = self.failure.max(ages.failure.and_then(at));
    }
}

/// See the module's header.
#[derive(Debug, Default)]
pub(crate) struct RecentResults {
    pub(crate) local: watch::Sender<Latest>,
    pub(crate) remote: watch::Sender<Latest>,
    /// When the other nodes were last asked. The function's waiting partitions share the answers.
    pub(crate) asked: Mutex<Option<Instant>>,
}

impl RecentResults {
    /// Records a successful invocation. It is a recovery if its record has failed before.
    pub(crate) fn succeeded(&self, started: Instant, is_recovery: bool) {
        let now = Instant::now();
        self.local.send_modify(|latest| {
            latest.success = latest.success.max(Some((started, now)));
            latest.recovery = latest.recovery.max(is_recovery.then_some(now));
        });
    }

    /// Records that a record has failed for the first time.
    pub(crate) fn failed(&self) {
        self.local.send_modify(|latest| latest.failure = Some(Instant::now()));
    }

    /// Whether a record has failed for the first time after `since`, as far as this node knows.
    pub(crate) fn has_new_failure(&self, since: Instant) -> bool {
        self.local.borrow().failure > Some(since) || self.remote.borrow().failure > Some(since)
    }

    /// Whether a failed record has succeeded within this time, as far as this node knows.
    pub(crate) fn has_recovered(&self, within: Duration) -> bool {
        self.local.borrow().has_recovered(within) || self.remote.borrow().has_recovered(within)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_success_counts_only_if_it_started_after_the_failure_and_is_recent() {
        let second = Duration::from_secs(1);
        let (results, before) = (RecentResults::default(), Instant::now());
        tokio::time::advance(second).await;
        let failed = Instant::now();
        tokio::time::advance(second).await;
        results.succeeded(before, false);
        assert!(!results.local.borrow().has_succeeded(failed));
        results.succeeded(Instant::now(), true);
        tokio::time::advance(second).await;
        let mut elsewhere = Latest::default();
        elsewhere.add(results.local.borrow().ages(), Instant::now());
        assert!(elsewhere.has_succeeded(failed) && !elsewhere.has_succeeded(Instant::now()));
        assert!(elsewhere.has_recovered(second * 2) && !elsewhere.has_recovered(second));
        tokio::time::advance(SUCCESS_LIFETIME).await;
        assert!(!elsewhere.has_succeeded(failed));
    }
}
