//! Turns the failures and successes of repeated work into health issues.
//!
//! An outage of a subject, such as a workflow, begins with a failure and ends with the next success. It is reported once it has
//! lasted ten seconds, so a single failure among many successes is not. A repair can't be seen while nobody uses the subject, so
//! an outage also ends some time after its last failure.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::Finding;

/// Shorter outages aren't reported.
const REPORTED_AFTER: Duration = Duration::from_secs(10);
/// The default time from the last failure to the end of an issue. The metric of an issue follows within ten seconds, so it is
/// gone within a minute.
pub const FORGOTTEN_AFTER: Duration = Duration::from_secs(40);
/// An outage outlasts the time at which its next attempt is due by this much.
const DUE_MARGIN: Duration = Duration::from_secs(10);
/// The most outages that are tracked. Health is degraded anyway when there are this many.
const OUTAGES_MAX: usize = 256;

#[derive(Debug)]
struct Outage {
    first: Instant,
    last: Instant,
    /// The time from `last` to its end.
    kept: Duration,
    reason: String,
}

/// The current outages of one kind of subject on this node.
#[derive(Debug)]
pub struct Outages {
    by_subject: Mutex<BTreeMap<String, Outage>>,
    /// Spares successes the lock while nothing fails.
    is_empty: AtomicBool,
    forgotten_after: Duration,
}

impl Default for Outages {
    fn default() -> Outages {
        Outages::new()
    }
}

impl Outages {
    /// Outages that end 40 seconds after their last failure.
    pub const fn new() -> Outages {
        Outages::forgotten_after(FORGOTTEN_AFTER)
    }

    /// Outages that end this long after their last failure, for work that is retried less often.
    pub const fn forgotten_after(time: Duration) -> Outages {
        Outages {
            by_subject: Mutex::new(BTreeMap::new()),
            is_empty: AtomicBool::new(true),
            forgotten_after: time,
        }
    }

    /// Gives `change` the outages that haven't expired.
    fn update<T>(&self, change: impl FnOnce(&mut BTreeMap<String, Outage>) -> T) -> T {
        let mut all = self.by_subject.lock();
        let now = Instant::now();
        all.retain(|_, outage| now.saturating_duration_since(outage.last) < outage.kept);
        let result = change(&mut all);
        self.is_empty.store(all.is_empty(), Ordering::Relaxed);
        result
    }

    /// Records a failure, and returns whether it begins an outage. `/health` needs no login, so `reason` must not quote
    /// secrets or the content of messages.
    pub fn failed(&self, subject: impl Display, reason: impl Display) -> bool {
        self.failed_until(subject, reason, Duration::ZERO)
    }

    /// Like [`Outages::failed`], for work whose next result is due only after `next_result`. The outage lasts until then.
    pub fn failed_until(&self, subject: impl Display, reason: impl Display, next_result: Duration) -> bool {
        let kept = self.forgotten_after.max(next_result.saturating_add(DUE_MARGIN));
        let (subject, reason, now) = (subject.to_string(), reason.to_string(), Instant::now());
        self.update(|all| {
            let first = all.get(&subject).map(|outage| outage.first);
            if first.is_none() && all.len() >= OUTAGES_MAX {
                return false;
            }
            all.insert(subject, Outage { first: first.unwrap_or(now), last: now, kept, reason });
            first.is_none()
        })
    }

    /// Ends the subject's outage. This neither locks nor allocates while there is no outage.
    pub fn succeeded(&self, subject: impl Display) {
        if !self.is_empty.load(Ordering::Relaxed) {
            self.update(|all| all.remove(&subject.to_string()));
        }
    }

    /// Ends the outages of subjects that no longer exist.
    pub fn forget(&self, is_gone: impl Fn(&str) -> bool) {
        self.update(|all| all.retain(|subject, _| !is_gone(subject)));
    }

    /// The issues of the outages that have lasted. `describe` gets the subject and the last reason.
    pub fn issues(&self, describe: impl Fn(&str, &str) -> Finding) -> Vec<Finding> {
        self.update(|all| {
            let lasting = all.iter().filter(|(_, outage)| outage.first.elapsed() >= REPORTED_AFTER);
            lasting.map(|(subject, outage)| describe(subject, &outage.reason)).collect()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::issue;

    async fn reported_after(outages: &Outages, seconds: u64) -> Vec<String> {
        tokio::time::advance(Duration::from_secs(seconds)).await;
        let issues = outages.issues(|subject, reason| issue("id", subject, reason, ""));
        issues.into_iter().map(|found| format!("{}: {}", found.subject, found.what)).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn an_outage_is_reported_from_ten_seconds_until_a_success_or_a_quiet_period() {
        let outages = Outages::new();
        assert!(outages.failed("a", "first") && outages.failed("b", "first"));
        assert!(reported_after(&outages, 9).await.is_empty());
        assert!(!outages.failed("a", "second"));
        assert_eq!(reported_after(&outages, 1).await, ["a: second", "b: first"]);
        outages.succeeded("b");
        assert_eq!(reported_after(&outages, 38).await, ["a: second"]);
        assert!(reported_after(&outages, 1).await.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn the_number_of_outages_is_limited() {
        let outages = Outages::new();
        assert_eq!((0..OUTAGES_MAX + 5).filter(|subject| outages.failed(subject, "")).count(), OUTAGES_MAX);
        outages.forget(|subject| subject != "7");
        assert_eq!(reported_after(&outages, 10).await, ["7: "]);
    }
}
