//! [`Outages`], the way to say that something keeps failing.
//!
//! One call of [`Outages::failed`] has three effects:
//!
//! | Effect | When |
//! |---|---|
//! | `fleetline_service_failures_total{issue}` rises | For each failure |
//! | A warning with the issue's text is logged | At most every ten seconds for each subject |
//! | The health issue appears, and with it `fleetline_finding{id}` | When the outage has lasted ten seconds |
//!
//! An outage of a subject, such as a workflow, begins with a failure and ends with the next success, so a single failure among
//! many successes causes no issue. A repair can't be seen while nobody uses the subject, so an outage also ends some time after
//! its last failure.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use fleetline_hub::log_limit::LogLimit;
use fleetline_types::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{Finding, issue};

/// Shorter outages aren't reported, unless [`Outages::reported_at_once`] is used.
const REPORTED_AFTER: Duration = Duration::from_secs(10);
/// The default time from the last failure to the end of an issue. The metric of an issue follows within ten seconds, so it is
/// gone within a minute.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(40);
/// An outage outlasts the time at which its next attempt is due by this much.
const DUE_MARGIN: Duration = Duration::from_secs(10);
/// The most outages that are tracked. Health is degraded anyway when there are this many.
const OUTAGES_MAX: usize = 256;
/// Longer reasons are cut, because they often quote a destination's response.
const REASON_BYTES_MAX: usize = 500;
/// An election can fail fewer attempts of one operation than this.
const ATTEMPTS_MIN: u32 = 3;

/// The text of a health issue.
#[derive(Debug)]
pub struct Description {
    what: String,
    todo: String,
}

impl Description {
    /// `what` says what is wrong, and `todo` is the remedy. Put the reason only at the end of `what`, as [`issue`] describes.
    pub fn new(what: impl Into<String>, todo: impl Into<String>) -> Description {
        Description { what: what.into(), todo: todo.into() }
    }
}

/// A subject and one of its parts. The part is empty for a subject without parts.
type Key = (String, String);

#[derive(Debug)]
struct Outage {
    reported_from: Instant,
    last: Instant,
    /// The time from `last` to its end.
    kept: Duration,
    reason: String,
}

/// The current outages behind one health issue on this node. Return [`Outages::issues`] from
/// [`Service::health_issues`](crate::Service::health_issues).
#[derive(Debug)]
pub struct Outages {
    id: &'static str,
    describe: fn(&str, &str) -> Description,
    reported_after: Duration,
    forgotten_after: Duration,
    current: Mutex<BTreeMap<Key, Outage>>,
    /// Spares successes the lock while nothing fails.
    is_empty: AtomicBool,
    next_operation: AtomicU64,
    log: LogLimit,
}

impl Outages {
    /// `id` is the ID of the health issue, and `describe` gets a subject and the reason of its last failure. An outage is
    /// reported after ten seconds, and ends 40 seconds after its last failure.
    pub const fn new(id: &'static str, describe: fn(&str, &str) -> Description) -> Outages {
        Outages {
            id,
            describe,
            reported_after: REPORTED_AFTER,
            forgotten_after: FORGOTTEN_AFTER,
            current: Mutex::new(BTreeMap::new()),
            is_empty: AtomicBool::new(true),
            next_operation: AtomicU64::new(0),
            log: LogLimit::new(),
        }
    }

    /// Reports the first failure already.
    #[must_use]
    pub const fn reported_at_once(mut self) -> Outages {
        self.reported_after = Duration::ZERO;
        self
    }

    /// Ends an outage this long after its last failure.
    #[must_use]
    pub const fn forgotten_after(mut self, time: Duration) -> Outages {
        self.forgotten_after = time;
        self
    }

    /// Never ends an outage by time. The caller must also end it when it stops working on the subject.
    #[must_use]
    pub const fn until_success(self) -> Outages {
        self.forgotten_after(Duration::MAX)
    }

    /// Records a failure, and returns whether it begins an outage. `reason` is logged, so it must not quote secrets or the
    /// content of messages.
    pub fn failed(&self, subject: impl Display, reason: impl Display) -> bool {
        self.part_failed(subject, "", reason)
    }

    /// Like [`Outages::failed`], for work whose next result is due only after `next_result`. The outage lasts until then.
    pub fn failed_until(&self, subject: impl Display, reason: impl Display, next_result: Duration) -> bool {
        let kept = self.forgotten_after.max(next_result.saturating_add(DUE_MARGIN));
        self.report(key(subject, ""), reason, self.reported_after, kept)
    }

    /// Like [`Outages::failed`], for a subject whose parts, such as partitions, fail and recover independently. The subject
    /// has one issue while any part fails.
    pub fn part_failed(&self, subject: impl Display, part: impl Display, reason: impl Display) -> bool {
        self.report(key(subject, part), reason, self.reported_after, self.forgotten_after)
    }

    /// Begins an outage without a log line or a count, for work that must succeed soon after it starts.
    pub fn expect_success(&self, subject: impl Display, reason: impl Display) {
        self.record(key(subject, ""), reason.to_string(), self.reported_after, self.forgotten_after);
    }

    /// Ends the subject's outage. This neither locks nor allocates while there is no outage.
    pub fn succeeded(&self, subject: impl Display) {
        self.part_succeeded(subject, "");
    }

    /// Ends the outage that [`Outages::part_failed`] has begun.
    pub fn part_succeeded(&self, subject: impl Display, part: impl Display) {
        if !self.is_empty.load(Ordering::Relaxed) {
            let key = key(subject, part);
            self.update(|all| all.remove(&key));
        }
    }

    /// Tracks one operation that is repeated until it succeeds, and whose first failures are normal.
    pub fn attempts<S: Display>(&self, subject: S) -> Attempts<'_, S> {
        Attempts { outages: self, subject, failures: 0, since: None, part: None }
    }

    /// Ends the outages of subjects that no longer exist.
    pub fn forget(&self, is_gone: impl Fn(&str) -> bool) {
        self.update(|all| all.retain(|(subject, _), _| !is_gone(subject)));
    }

    /// The subjects that have an issue, in order, each with the reason of its last failure.
    pub fn reported(&self) -> Vec<(String, String)> {
        let now = Instant::now();
        let mut reported: Vec<_> = self.update(|all| {
            let lasting = all.iter().filter(|(_, outage)| outage.reported_from <= now);
            lasting.map(|((subject, _), outage)| (subject.clone(), outage.reason.clone())).collect()
        });
        reported.dedup_by(|one, other| one.0 == other.0);
        reported
    }

    /// The current issues, as issues of the whole hub.
    pub fn issues(&self) -> Vec<Finding> {
        let describe = |(subject, reason): (String, String)| {
            let Description { what, todo } = (self.describe)(&subject, &reason);
            issue(self.id, &subject, what, todo)
        };
        self.reported().into_iter().map(describe).collect()
    }

    /// The current issues, as issues of this node.
    pub fn issues_of_node(&self, node: NodeId) -> Vec<Finding> {
        self.issues().into_iter().map(|found| Finding { node: Some(node.0), ..found }).collect()
    }

    /// Counts, logs and records a failure.
    fn report(&self, key: Key, reason: impl Display, reported_after: Duration, kept: Duration) -> bool {
        let reason = reason.to_string();
        let reason = reason[..reason.floor_char_boundary(REASON_BYTES_MAX)].replace(char::is_control, " ");
        metrics::counter!("fleetline_service_failures_total", "issue" => self.id).increment(1);
        if let Some(suppressed) = self.log.allow(&key.0) {
            let Description { what, todo } = (self.describe)(&key.0, &reason);
            let what = what.replace(char::is_control, " ");
            tracing::warn!(issue = self.id, remedy = ?todo, suppressed, "{what}");
        }
        self.record(key, reason, reported_after, kept)
    }

    /// Begins or extends an outage, and returns whether it begins.
    fn record(&self, key: Key, reason: String, reported_after: Duration, kept: Duration) -> bool {
        let now = Instant::now();
        self.update(|all| {
            let earlier = all.get(&key).map(|outage| outage.reported_from);
            if earlier.is_none() && all.len() >= OUTAGES_MAX {
                return false;
            }
            let reported_from = earlier.unwrap_or(now + reported_after);
            all.insert(key, Outage { reported_from, last: now, kept, reason });
            earlier.is_none()
        })
    }

    /// Gives `change` the outages that haven't expired.
    fn update<T>(&self, change: impl FnOnce(&mut BTreeMap<Key, Outage>) -> T) -> T {
        let mut all = self.current.lock();
        let now = Instant::now();
        all.retain(|_, outage| now.saturating_duration_since(outage.last) < outage.kept);
        let result = change(&mut all);
        self.is_empty.store(all.is_empty(), Ordering::Relaxed);
        result
    }
}

fn key(subject: impl Display, part: impl Display) -> Key {
    (subject.to_string(), part.to_string())
}

/// The attempts of one operation. Dropping this ends its outage, so a success, a cancellation and a change of leader all do.
#[derive(Debug)]
pub struct Attempts<'a, S: Display> {
    outages: &'a Outages,
    subject: S,
    failures: u32,
    since: Option<Instant>,
    /// Tells concurrent operations on one subject apart. It is set once the outage is reported.
    part: Option<u64>,
}

impl<S: Display> Attempts<'_, S> {
    /// Records a failed attempt. It has no effect before the third attempt, or before the outage is old enough for an issue.
    pub fn failed(&mut self, reason: impl Display) {
        let outages = self.outages;
        self.failures = self.failures.saturating_add(1);
        let lasts = self.since.get_or_insert_with(Instant::now).elapsed();
        if lasts >= outages.reported_after && self.failures >= ATTEMPTS_MIN {
            let part =
                *self.part.get_or_insert_with(|| outages.next_operation.fetch_add(1, Ordering::Relaxed));
            outages.report(key(&self.subject, part), reason, Duration::ZERO, Duration::MAX);
        }
    }
}

impl<S: Display> Drop for Attempts<'_, S> {
    fn drop(&mut self) {
        if let Some(part) = self.part {
            self.outages.part_succeeded(&self.subject, part);
        }
    }
}

#[cfg(test)]
mod tests {
    use metrics_exporter_prometheus::PrometheusBuilder;

    use super::*;

    fn outages() -> Outages {
        Outages::new("id", |subject, reason| Description::new(format!("{subject}: {reason}"), "repair it"))
    }

    async fn reported_after(outages: &Outages, seconds: u64) -> Vec<String> {
        tokio::time::advance(Duration::from_secs(seconds)).await;
        outages.issues().into_iter().map(|found| found.what).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn an_outage_is_reported_from_ten_seconds_until_a_success_or_a_quiet_period() {
        let outages = outages();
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
        let outages = outages();
        assert_eq!((0..OUTAGES_MAX + 5).filter(|subject| outages.failed(subject, "")).count(), OUTAGES_MAX);
        outages.forget(|subject| subject != "7");
        assert_eq!(reported_after(&outages, 10).await, ["7: "]);
    }

    #[tokio::test(start_paused = true)]
    async fn failures_are_counted_and_their_reasons_are_printable() {
        let outages = outages().reported_at_once();
        let recorder = PrometheusBuilder::new().build_recorder();
        metrics::with_local_recorder(&recorder, || {
            outages.expect_success("a", "starting");
            outages.failed("a", "refused");
            outages.failed("a", "bad\nline");
        });
        assert!(recorder.handle().render().contains("fleetline_service_failures_total{issue=\"id\"} 2\n"));
        assert_eq!(reported_after(&outages, 0).await, ["a: bad line"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_subject_has_one_issue_until_all_parts_succeed() {
        let outages = outages().until_success();
        assert!(outages.part_failed("a", 0, "down") && outages.part_failed("a", 1, "down"));
        for part in [0, 1] {
            assert_eq!(reported_after(&outages, 3600).await, ["a: down"]);
            outages.part_succeeded("a", part);
        }
        assert!(outages.issues().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn an_operation_is_reported_from_its_third_failure_until_it_is_dropped() {
        let outages = outages();
        let mut attempts = outages.attempts("a");
        for _ in 0..2 {
            attempts.failed("no leader");
            assert!(reported_after(&outages, 60).await.is_empty());
        }
        attempts.failed("no leader");
        assert_eq!(reported_after(&outages, 3600).await, ["a: no leader"]);
        drop(attempts);
        assert!(outages.issues().is_empty());
    }
}
