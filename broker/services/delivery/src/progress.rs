//! A node's view of the deliveries of one endpoint: counters, the state of each partition, and the resulting health.
//!
//! Everything here is in memory. A [`Report`] is a snapshot that nodes exchange as JSON, so a new field needs a default.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::log_limit::LogLimit;
use fleetline_routes::{Counts, Rules, Window};
use fleetline_runtime::health::{Description, Outages};
use fleetline_types::{Offset, PartitionId, Term, TimestampMs};
use metrics::{Counter, Histogram, counter, histogram};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::failure::{Failure, printable};
use crate::limit::Limit;
use crate::route_matching::Selection;

/// An endpoint that has failed for this long is unhealthy.
const UNHEALTHY_AFTER_MS: u64 = 10_000;
/// An endpoint that has failed for this long is dead.
const DEAD_AFTER_MS: u64 = 24 * 60 * 60 * 1000;

/// A destination that has accepted a message counts as working for this long.
const WORKING_MS: u64 = 10_000;

/// The part of an endpoint's outage that isn't a partition.
const SETUP: &str = "setup";

static LOG: LogLimit = LogLimit::new();

/// The health of an endpoint, with the names that Azure IoT Hub uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Health {
    Unknown,
    Healthy,
    Degraded,
    Unhealthy,
    Dead,
}

/// Consecutive failures, as the status of an endpoint shows them.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Outage {
    pub(crate) since_ms: u64,
    /// The reason of the latest failure.
    pub(crate) reason: String,
    pub(crate) is_gone: bool,
}

impl Outage {
    fn extend(outage: &mut Option<Outage>, failure: &Failure, now_ms: u64) {
        let since_ms = outage.as_ref().map_or(now_ms, |outage| outage.since_ms);
        *outage =
            Some(Outage { since_ms, reason: failure.reason(), is_gone: matches!(failure, Failure::Gone(_)) });
    }
}

/// The state of one endpoint in one partition.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct PartitionReport {
    pub(crate) node: u64,
    pub(crate) term: u64,
    /// The first record that hasn't been passed; `None` until the checkpoint is loaded.
    pub(crate) next: Option<u64>,
    /// The number of records from `next` on.
    pub(crate) backlog: u64,
    /// When the first of those records was enqueued. With windows, when its window ends.
    pub(crate) oldest_ms: Option<u64>,
    pub(crate) retrying: u64,
    pub(crate) dead_letters: u64,
    /// The used bytes of the budget of dead letters, and its size. That is 0 until the documents are read.
    pub(crate) dead_letter_bytes: u64,
    pub(crate) dead_letter_budget: u64,
    /// Since when the first held message waits.
    pub(crate) held_since_ms: Option<u64>,
    /// The follower waits, because the budget is full, and the failing sender can't wait apart.
    pub(crate) is_blocked: bool,
    pub(crate) outage: Option<Outage>,
}

impl PartitionReport {
    /// Whether no further dead letter has room.
    pub(crate) fn is_full(&self) -> bool {
        self.dead_letter_budget > 0 && self.dead_letter_bytes >= self.dead_letter_budget
    }
}

/// The counts of one route for one endpoint.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RouteReport {
    pub(crate) matched: u64,
    pub(crate) errors: u64,
}

/// The state of one endpoint on one node, or on all nodes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Report {
    /// The messages with and without outputs, as [`Selection`] counts them.
    pub(crate) matched: u64,
    pub(crate) unmatched: u64,
    pub(crate) delivered: u64,
    pub(crate) delivered_bytes: u64,
    pub(crate) failures: u64,
    /// Matches that were stored after their window had closed.
    pub(crate) late: u64,
    /// Messages that had nothing to store.
    pub(crate) skipped: u64,
    /// Messages that a bridge couldn't import.
    pub(crate) dropped: u64,
    /// The adaptive limit: the open calls, and the calls per second if the destination throttles.
    pub(crate) request_limit: u64,
    pub(crate) rate_limit: Option<f64>,
    pub(crate) last_success_ms: Option<u64>,
    /// The time and the reason.
    pub(crate) last_error: Option<(u64, String)>,
    /// The endpoint can't be opened or prepared.
    pub(crate) setup: Option<Outage>,
    pub(crate) routes: BTreeMap<String, RouteReport>,
    pub(crate) partitions: BTreeMap<u32, PartitionReport>,
}

impl Report {
    /// Adds the report of another node.
    pub(crate) fn merge(&mut self, other: Report) {
        self.matched += other.matched;
        self.unmatched += other.unmatched;
        self.delivered += other.delivered;
        self.delivered_bytes += other.delivered_bytes;
        self.failures += other.failures;
        self.late += other.late;
        self.skipped += other.skipped;
        self.dropped += other.dropped;
        self.request_limit += other.request_limit;
        self.rate_limit = self.rate_limit.into_iter().chain(other.rate_limit).reduce(|a, b| a + b);
        self.last_success_ms = self.last_success_ms.max(other.last_success_ms);
        self.last_error = self.last_error.take().max(other.last_error);
        self.setup = self.setup.take().or(other.setup);
        for (name, counts) in other.routes {
            let sum = self.routes.entry(name).or_default();
            sum.matched += counts.matched;
            sum.errors += counts.errors;
        }
        for (number, partition) in other.partitions {
            // A former leader may not know yet that it was replaced.
            if self.partitions.get(&number).is_none_or(|known| known.term < partition.term) {
                self.partitions.insert(number, partition);
            }
        }
    }

    /// The sum of a value over all partitions.
    pub(crate) fn sum(&self, value: impl Fn(&PartitionReport) -> u64) -> u64 {
        self.partitions.values().map(value).sum()
    }

    pub(crate) fn is_blocked(&self) -> bool {
        self.partitions.values().any(|partition| partition.is_blocked)
    }

    fn is_full(&self) -> bool {
        self.partitions.values().any(PartitionReport::is_full)
    }

    /// Whether a sender's messages have waited for long enough to matter.
    pub(crate) fn has_waiting_senders(&self, now_ms: u64) -> bool {
        let mut since = self.partitions.values().filter_map(|partition| partition.held_since_ms);
        since.any(|since_ms| now_ms >= since_ms + UNHEALTHY_AFTER_MS)
    }

    /// When the oldest record of the backlog was enqueued.
    pub(crate) fn oldest_ms(&self) -> Option<u64> {
        self.partitions.values().filter_map(|partition| partition.oldest_ms).min()
    }

    pub(crate) fn last_attempt_ms(&self) -> Option<u64> {
        self.last_success_ms.max(self.last_error.as_ref().map(|(at_ms, _)| *at_ms))
    }

    /// The most severe outage, unless all outages are too recent to matter.
    pub(crate) fn outage(&self, now_ms: u64) -> Option<&Outage> {
        let all = self.partitions.values().filter_map(|partition| partition.outage.as_ref());
        all.chain(&self.setup)
            .filter(|outage| outage.is_gone || now_ms >= outage.since_ms + UNHEALTHY_AFTER_MS)
            .min_by_key(|outage| (!outage.is_gone, outage.since_ms))
    }

    pub(crate) fn health(&self, now_ms: u64) -> Health {
        let is_dead = |outage: &Outage| {
            outage.is_gone || now_ms >= outage.since_ms.max(self.last_success_ms.unwrap_or(0)) + DEAD_AFTER_MS
        };
        match self.outage(now_ms) {
            Some(outage) if is_dead(outage) => Health::Dead,
            Some(_) => Health::Unhealthy,
            None if self.is_blocked() => Health::Unhealthy,
            None if self.is_full() || self.has_waiting_senders(now_ms) => Health::Degraded,
            None if self.last_success_ms.is_some() => Health::Healthy,
            None => Health::Unknown,
        }
    }
}

/// The counters of one endpoint on this node. They outlast a replay.
pub(crate) struct Progress {
    pub(crate) name: Arc<str>,
    devices: Arc<dyn DeviceHub>,
    /// Its `partitions` stay empty.
    totals: Mutex<Report>,
    /// The metrics of each route: its matches and its errors.
    route_counters: Mutex<BTreeMap<String, [Counter; 2]>>,
    partitions: Mutex<Vec<Weak<PartitionProgress>>>,
    /// Its parts are the partitions and the setup.
    pub(crate) outages: Outages,
    pub(crate) limit: Arc<Limit>,
    /// When the destination last accepted a delivery or a rehearsal.
    accepted_ms: AtomicU64,
    delivered: Counter,
    delivered_bytes: Counter,
    failures: Counter,
    late: Counter,
    parked: Counter,
    skipped: Counter,
    latency: Histogram,
}

impl Progress {
    pub(crate) fn new(name: &str, devices: Arc<dyn DeviceHub>) -> Arc<Progress> {
        let outages = Outages::new("endpoint-failing", |name, reason| {
            let todo = format!(
                "repair the destination or its definition; `fleetline endpoint show {name}` shows the backlog"
            );
            Description::new(format!("deliveries to the endpoint {name} fail: {reason}"), todo)
        });
        Arc::new(Progress {
            name: name.into(),
            devices,
            totals: Mutex::default(),
            route_counters: Mutex::default(),
            partitions: Mutex::default(),
            outages: outages.until_success(),
            limit: Limit::new(name),
            accepted_ms: AtomicU64::new(0),
            delivered: counter!("fleetline_routing_delivered_total", "endpoint" => name.to_owned()),
            delivered_bytes: counter!("fleetline_routing_delivered_bytes_total", "endpoint" => name.to_owned()),
            failures: counter!("fleetline_routing_failures_total", "endpoint" => name.to_owned()),
            late: counter!("fleetline_routing_late_total", "endpoint" => name.to_owned()),
            parked: counter!("fleetline_routing_parked_total", "endpoint" => name.to_owned()),
            skipped: counter!("fleetline_routing_skipped_total", "endpoint" => name.to_owned()),
            latency: histogram!("fleetline_routing_latency_seconds", "endpoint" => name.to_owned()),
        })
    }

    /// Adds a partition, which is reported until the returned value is dropped.
    pub(crate) fn add_partition(
        self: &Arc<Self>,
        partition: PartitionId,
        term: Term,
    ) -> Arc<PartitionProgress> {
        let report =
            PartitionReport { node: self.devices.place().node, term: term.0, ..PartitionReport::default() };
        let added = Arc::new(PartitionProgress {
            endpoint: self.clone(),
            partition,
            report: Mutex::new(report),
            wants_skip: AtomicBool::new(false),
            window_ms: AtomicU64::new(0),
            result_delay_ms: AtomicU64::new(0),
        });
        let mut partitions = self.partitions.lock();
        partitions.retain(|partition| partition.strong_count() > 0);
        partitions.push(Arc::downgrade(&added));
        added
    }

    /// The partitions that this node follows.
    pub(crate) fn partitions(&self) -> Vec<Arc<PartitionProgress>> {
        self.partitions.lock().iter().filter_map(Weak::upgrade).collect()
    }

    pub(crate) fn report(&self) -> Report {
        let mut report = self.totals.lock().clone();
        (report.request_limit, report.rate_limit) = self.limit.current();
        for progress in self.partitions() {
            report.partitions.insert(progress.partition.0, progress.report.lock().clone());
        }
        report
    }

    pub(crate) fn delivered(&self, messages: u64, bytes: u64) {
        self.delivered.increment(messages);
        self.delivered_bytes.increment(bytes);
        let now_ms = self.devices.now_ms();
        let mut totals = self.totals.lock();
        totals.delivered += messages;
        totals.delivered_bytes += bytes;
        totals.last_success_ms = Some(now_ms);
        self.accepted_ms.store(now_ms, Ordering::Relaxed);
    }

    /// Records a successful rehearsal.
    pub(crate) fn accepted(&self) {
        self.accepted_ms.store(self.devices.now_ms(), Ordering::Relaxed);
    }

    /// When the destination last accepted a message from this node, or 0.
    pub(crate) fn accepted_ms(&self) -> u64 {
        self.accepted_ms.load(Ordering::Relaxed)
    }

    /// The same time, if the destination still counts as working.
    pub(crate) fn recently_accepted_ms(&self) -> Option<u64> {
        Some(self.accepted_ms()).filter(|accepted_ms| self.devices.now_ms() < accepted_ms + WORKING_MS)
    }

    /// Records the latency of a message that has just been delivered.
    pub(crate) fn record_latency(&self, enqueued: TimestampMs) {
        self.latency.record(Duration::from_millis(self.devices.now_ms().saturating_sub(enqueued.0)));
    }

    /// Reports a failed attempt of a partition or of the setup.
    fn failed(&self, part: impl Display, failure: &Failure) {
        let reason = failure.reason();
        self.outages.part_failed(&self.name, part, &reason);
        self.count_failure(reason);
    }

    /// Counts and logs a parked message that couldn't be sent. New messages may still be delivered, so this is no outage.
    pub(crate) fn resend_failed(&self, failure: &Failure) {
        let reason = failure.reason();
        if let Some(suppressed) = LOG.allow((&self.name, "resend")) {
            tracing::warn!(
                endpoint = &*self.name,
                reason,
                suppressed,
                "a waiting message has failed, and will be retried"
            );
        }
        self.count_failure(reason);
    }

    fn count_failure(&self, reason: String) {
        self.failures.increment(1);
        let now_ms = self.devices.now_ms();
        let mut totals = self.totals.lock();
        totals.failures += 1;
        totals.last_error = Some((now_ms, reason));
    }

    /// Counts a message that waits in its sender's queue.
    pub(crate) fn held(&self) {
        self.parked.increment(1);
    }

    pub(crate) fn skipped(&self) {
        self.skipped.increment(1);
        self.totals.lock().skipped += 1;
    }

    /// See [`Outbox::dropped`](crate::outbox::Outbox::dropped).
    pub(crate) fn dropped(&self, sender: &str, reason: &str) {
        if let Some(suppressed) = LOG.allow((&self.name, "dropped")) {
            let reason = printable(reason);
            tracing::warn!(
                endpoint = &*self.name,
                ?sender,
                suppressed,
                "a message was dropped, because {reason}"
            );
        }
        counter!("fleetline_routing_dropped_total", "endpoint" => self.name.to_string()).increment(1);
        self.totals.lock().dropped += 1;
    }

    /// Counts and logs a message that has become a dead letter without waiting.
    pub(crate) fn parked(&self, id: &str, reason: &str) {
        self.parked.increment(1);
        self.gave_up(id, &printable(reason));
    }

    /// Logs a dead letter.
    pub(crate) fn gave_up(&self, id: &str, reason: &str) {
        if let Some(suppressed) = LOG.allow((&self.name, "parked")) {
            tracing::warn!(
                endpoint = &*self.name,
                id,
                reason,
                suppressed,
                "a message was not delivered: see `fleetline dead-letter list`"
            );
        }
        self.totals.lock().last_error = Some((self.devices.now_ms(), reason.to_owned()));
    }

    /// Records the outcome of opening and preparing the endpoint.
    pub(crate) fn set_up(&self, outcome: &Result<(), Failure>) {
        match outcome {
            Ok(()) => {
                self.outages.part_succeeded(&self.name, SETUP);
                self.totals.lock().setup = None;
            }
            Err(failure) => {
                self.failed(SETUP, failure);
                Outage::extend(&mut self.totals.lock().setup, failure, self.devices.now_ms());
            }
        }
    }

    /// Like [`Progress::set_up`], without a health issue.
    pub(crate) fn set_unreachable(&self, failure: Option<&Failure>) {
        let Some(failure) = failure else {
            self.totals.lock().setup = None;
            return;
        };
        self.count_failure(failure.reason());
        Outage::extend(&mut self.totals.lock().setup, failure, self.devices.now_ms());
    }

    fn counters_of(&self, route: &str) -> [Counter; 2] {
        let mut all = self.route_counters.lock();
        all.get(route).cloned().unwrap_or_else(|| {
            let labels = [("endpoint", self.name.to_string()), ("route", route.to_owned())];
            let matched = counter!("fleetline_routing_matched_total", &labels);
            let errors = counter!("fleetline_routing_errors_total", &labels);
            all.entry(route.to_owned()).or_insert([matched, errors]).clone()
        })
    }

    fn count_routes(&self, counts: &Counts) {
        for (route, count) in counts.iter().filter(|(_, count)| count.matched + count.errors > 0) {
            let [matched, errors] = self.counters_of(route);
            matched.increment(count.matched);
            errors.increment(count.errors);
            if count.errors > 0
                && let Some(suppressed) = LOG.allow((&self.name, "errors", route))
            {
                tracing::warn!(
                    endpoint = &*self.name,
                    route,
                    messages = count.errors,
                    suppressed,
                    "a route can't evaluate messages: their body isn't JSON or can't be decoded, their content type isn't JSON, a selected value can't be converted (see `fleetline dead-letter list`), or `each` finds no array (use [*] for a single value, or .* for an object)"
                );
            }
            let mut totals = self.totals.lock();
            let sum = totals.routes.entry(route.to_owned()).or_default();
            sum.matched += count.matched;
            sum.errors += count.errors;
        }
    }

    /// Forgets the counts of the routes that no longer exist.
    pub(crate) fn retain_routes(&self, exists: impl Fn(&str) -> bool) {
        self.totals.lock().routes.retain(|route, _| exists(route));
        self.route_counters.lock().retain(|route, _| exists(route));
    }
}

/// The state of one endpoint in a partition that this node leads.
pub(crate) struct PartitionProgress {
    pub(crate) endpoint: Arc<Progress>,
    pub(crate) partition: PartitionId,
    pub(crate) report: Mutex<PartitionReport>,
    wants_skip: AtomicBool,
    /// The length of the endpoint's windows, or 0.
    window_ms: AtomicU64,
    /// How long results wait after the end of their window.
    result_delay_ms: AtomicU64,
}

impl Drop for PartitionProgress {
    fn drop(&mut self) {
        self.endpoint.outages.part_succeeded(&self.endpoint.name, self.partition);
    }
}

impl PartitionProgress {
    /// Records the follower's position, and returns whether it has changed.
    pub(crate) fn advanced(&self, next: Offset) -> bool {
        let has_moved = self.report.lock().next.replace(next.0) != Some(next.0);
        if has_moved {
            // The operator meant the message that was failing.
            self.wants_skip.store(false, Ordering::Relaxed);
        }
        has_moved
    }

    pub(crate) fn failed(&self, failure: &Failure) {
        self.endpoint.failed(self.partition, failure);
        Outage::extend(&mut self.report.lock().outage, failure, self.endpoint.devices.now_ms());
    }

    /// The message that was failing has been dealt with.
    pub(crate) fn recovered(&self) {
        self.endpoint.outages.part_succeeded(&self.endpoint.name, self.partition);
        let mut report = self.report.lock();
        report.outage = None;
        report.is_blocked = false;
        self.wants_skip.store(false, Ordering::Relaxed);
    }

    /// Counts the messages of a selection. Call this once for each record.
    pub(crate) fn count(&self, selection: &Selection) {
        self.endpoint.count_routes(&selection.counts);
        if selection.uncertain > 0 {
            self.log_uncertain(selection);
        }
        if selection.late > 0 {
            self.count_late(selection.late);
        }
        let mut totals = self.endpoint.totals.lock();
        totals.matched += selection.matched;
        totals.unmatched += selection.unmatched;
    }

    pub(crate) fn set_window(&self, rules: &Rules) {
        let window_ms = rules.window_ms().unwrap_or(0);
        self.window_ms.store(window_ms, Ordering::Relaxed);
        self.result_delay_ms.store(if rules.has_device_time() { window_ms } else { 0 }, Ordering::Relaxed);
    }

    /// The time from which a record can be delivered. Waiting for the end of its window doesn't make an endpoint late.
    pub(crate) fn due_ms(&self, enqueued_ms: u64) -> u64 {
        match self.window_ms.load(Ordering::Relaxed) {
            0 => enqueued_ms,
            length_ms => {
                Window::at(TimestampMs(enqueued_ms), length_ms).end_ms
                    + self.result_delay_ms.load(Ordering::Relaxed)
            }
        }
    }

    fn count_late(&self, messages: u64) {
        let endpoint = &self.endpoint;
        if let Some(suppressed) = LOG.allow((&endpoint.name, "late")) {
            tracing::warn!(
                endpoint = &*endpoint.name,
                partition = self.partition.0,
                messages,
                suppressed,
                "messages are missing from a window, because they were stored after it had closed: check the clock and the disk"
            );
        }
        endpoint.late.increment(messages);
        endpoint.totals.lock().late += messages;
    }

    fn log_uncertain(&self, selection: &Selection) {
        let endpoint = &self.endpoint;
        if let Some(suppressed) = LOG.allow((&endpoint.name, "uncertain")) {
            tracing::warn!(
                endpoint = &*endpoint.name,
                partition = self.partition.0,
                messages = selection.uncertain,
                before_offset = selection.next.0,
                suppressed,
                "messages become dead letters, because the history had no room for their routes or twins"
            );
        }
    }

    /// Asks the follower to park its oldest message, if that message is failing. Returns whether it is.
    pub(crate) fn request_skip(&self) -> bool {
        let report = self.report.lock();
        self.wants_skip.store(report.outage.is_some(), Ordering::Relaxed);
        report.outage.is_some()
    }

    pub(crate) fn wants_skip(&self) -> bool {
        self.wants_skip.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(last_success_ms: Option<u64>, partition: PartitionReport) -> Report {
        Report { last_success_ms, partitions: [(0, partition)].into(), ..Report::default() }
    }

    #[test]
    fn health_states() {
        let fine = PartitionReport::default;
        let failing =
            |is_gone| PartitionReport { outage: Some(Outage { is_gone, ..Outage::default() }), ..fine() };
        for (last_success_ms, partition, now_ms, expected) in [
            (None, fine(), 0, Health::Unknown),
            (Some(0), fine(), DEAD_AFTER_MS, Health::Healthy),
            (Some(0), failing(false), UNHEALTHY_AFTER_MS - 1, Health::Healthy),
            (Some(0), failing(false), UNHEALTHY_AFTER_MS, Health::Unhealthy),
            (Some(0), failing(false), DEAD_AFTER_MS, Health::Dead),
            // Other partitions still deliver.
            (Some(5), failing(false), DEAD_AFTER_MS, Health::Unhealthy),
            (Some(0), failing(true), 0, Health::Dead),
            (Some(0), PartitionReport { is_blocked: true, ..fine() }, 0, Health::Unhealthy),
            (Some(0), PartitionReport { held_since_ms: Some(0), ..fine() }, 0, Health::Healthy),
            (
                Some(0),
                PartitionReport { held_since_ms: Some(0), ..fine() },
                UNHEALTHY_AFTER_MS,
                Health::Degraded,
            ),
            (
                Some(0),
                PartitionReport { dead_letter_bytes: 9, dead_letter_budget: 9, ..fine() },
                0,
                Health::Degraded,
            ),
        ] {
            let report = report(last_success_ms, partition);
            assert_eq!(report.health(now_ms), expected, "{report:?} at {now_ms}");
        }
    }

    #[test]
    fn the_leader_of_the_newest_term_reports_a_partition() {
        for terms in [[1, 2], [2, 1]] {
            let mut merged = Report::default();
            for term in terms {
                let partition = PartitionReport { term, backlog: term * 10, ..PartitionReport::default() };
                merged.merge(Report { delivered: 1, ..report(None, partition) });
            }
            assert_eq!((merged.delivered, merged.sum(|partition| partition.backlog)), (2, 20));
        }
    }
}
