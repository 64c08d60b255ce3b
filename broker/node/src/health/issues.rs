//! The health issues that this node sees, for `/health`, the metric `fleetline_finding`, the console and `fleetline cluster
//! health`.
//!
//! `protocol/health` has the rules. This module collects their inputs, and keeps a short history for trends. Limits are read
//! from the metrics, so every limit that has a metric is monitored.
//!
//! Error counters are not monitored here. Alerts on their rates belong in a monitoring system.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use fleetline_cluster::level_rise;
use fleetline_health::{Bound, Cluster, Finding, Node, State, Watch};
use fleetline_hub::devices::connections::Connections;
use fleetline_hub::memory_pool::MemoryPool;
use fleetline_hub::stream::{Hub, Metadata};
use fleetline_partition::HubTime;
use fleetline_raft_driver::Driver;
use fleetline_runtime::ServiceMetrics;
use fleetline_settings::migration;
use fleetline_telemetry::definitions::DEFINITIONS;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::backup::{last_backup, resume_outbound};
use crate::control_group::Control;
use crate::devices::login_limit::DEFERRED_LOGINS;
use crate::health::lost_data;
use crate::health::readiness::Readiness;
use crate::maintenance::retained_messages;
use crate::memory::sizes::Sizes;
use crate::pki::authentication::Authenticator;
use crate::pki::certificates::Certificates;
use crate::replicas::LocalReplicas;
use crate::settings_lease::SettingsLease;

/// How often the node checks its health without being asked.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The interval between two samples in the history.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(60);
/// The window for the trend of free disk space, and the minimum history that the trend needs.
const DISK_TREND_WINDOW: (Duration, Duration) =
    (Duration::from_secs(6 * 60 * 60), Duration::from_secs(60 * 60));
/// The window in which elections are counted.
const ELECTION_WINDOW: Duration = Duration::from_secs(10 * 60);
/// The elections have ended if the last election is this old.
const SETTLED_AFTER: Duration = Duration::from_secs(40);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Returns the gauges of this process that have no labels, by name.
pub(crate) type Gauges = Arc<dyn Fn() -> BTreeMap<String, f64> + Send + Sync>;

/// Returns the health issues of the node's services.
pub(crate) type ServiceIssues = Box<dyn Fn() -> Vec<Finding> + Send + Sync>;

/// Finds the health issues of this node.
pub(crate) struct Health {
    pub(crate) driver: Arc<Driver>,
    pub(crate) control: Control,
    pub(crate) lease: Arc<SettingsLease>,
    pub(crate) hosting: Arc<LocalReplicas>,
    pub(crate) clock: Arc<HubTime>,
    pub(crate) certificates: Arc<Certificates>,
    pub(crate) authenticator: Arc<Authenticator>,
    pub(crate) connections: Arc<Connections>,
    pub(crate) readiness: Arc<Readiness>,
    pub(crate) gauges: Gauges,
    /// Set when the services have been constructed.
    pub(crate) services: OnceLock<ServiceIssues>,
    /// Set together with `services`.
    pub(crate) service_metrics: OnceLock<ServiceMetrics>,
    /// The issues of the hub file that this node has applied.
    pub(crate) hub_file: Mutex<Vec<Finding>>,
    pub(crate) sizes: Sizes,
    pub(crate) pool: MemoryPool,
    pub(crate) reserve_bytes: u64,
    pub(crate) dead_after: Duration,
    /// The remedy for a group that has lost writes and has no other replica.
    pub(crate) recovery_advice: String,
    pub(crate) cluster_key: Arc<crate::health::cluster_key::ClusterKeyCheck>,
    pub(crate) short_keys: Arc<crate::health::short_keys::ShortKeys>,
    pub(crate) state_size: Arc<crate::health::state_size::StateSize>,
    pub(crate) spare_keeper: crate::storage::spare_keeper::SpareKeeper,
    pub(crate) begun: Instant,
    pub(crate) past: Mutex<Past>,
}

#[derive(Default)]
pub(crate) struct Past {
    watch: Watch,
    samples: VecDeque<Sample>,
    /// The number of unplanned elections that each local replica has started, and when that number was first seen.
    elections: BTreeMap<u32, (u64, Duration)>,
    /// The label values that the metrics currently have.
    shown: BTreeSet<(String, State)>,
    /// The issues about lost data that are already logged.
    lost_data: Vec<Finding>,
    /// The notices of the latest check, with their causes.
    notices: Vec<Finding>,
}

struct Sample {
    at: Duration,
    free_bytes: u64,
    terms: BTreeMap<u32, u64>,
}

impl Past {
    fn keep(&mut self, sample: Sample) {
        let now = sample.at;
        if self.samples.back().is_none_or(|last| now.saturating_sub(last.at) >= SAMPLE_INTERVAL) {
            self.samples.push_back(sample);
        }
        // There may be thousands of partitions, and only the last minutes of their terms count.
        let is_old = |sample: &&mut Sample| now.saturating_sub(sample.at) > ELECTION_WINDOW;
        self.samples.iter_mut().take_while(is_old).for_each(|sample| sample.terms.clear());
        while self.samples.front().is_some_and(|first| now.saturating_sub(first.at) > DISK_TREND_WINDOW.0) {
            self.samples.pop_front();
        }
    }

    /// The disk usage per day, extrapolated from the last hours. 0 while the history is too short.
    fn bytes_a_day(&self, now: Duration, free_bytes: u64) -> u64 {
        let Some(first) = self.samples.front() else { return 0 };
        let passed = now.saturating_sub(first.at);
        if passed < DISK_TREND_WINDOW.1 {
            return 0;
        }
        let taken = first.free_bytes.saturating_sub(free_bytes);
        (taken as f64 * DAY.as_secs_f64() / passed.as_secs_f64()) as u64
    }

    /// Notes how many unplanned elections each local replica has started. Returns the partitions with a recent election.
    fn unsettled(&mut self, now: Duration, elections: impl Iterator<Item = (u32, u64)>) -> BTreeSet<u32> {
        let since = |(partition, count): (u32, u64)| {
            let known = self.elections.get(&partition).filter(|(known, _)| *known == count);
            (partition, (count, known.map_or(now, |(_, since)| *since)))
        };
        self.elections = elections.filter(|(_, count)| *count > 0).map(since).collect();
        let new = self.elections.iter().filter(|(_, (_, since))| now.saturating_sub(*since) < SETTLED_AFTER);
        new.map(|(partition, _)| *partition).collect()
    }

    /// How much the term of each group has grown recently.
    fn leaders(&self, now: Duration, terms: &BTreeMap<u32, u64>) -> BTreeMap<u32, u64> {
        let first = self.samples.iter().find(|sample| now.saturating_sub(sample.at) <= ELECTION_WINDOW);
        let grown = terms.iter().map(|(partition, term)| {
            let before = first.and_then(|sample| sample.terms.get(partition)).unwrap_or(term);
            (*partition, term.saturating_sub(*before))
        });
        grown.collect()
    }
}

/// The gauges that have a limit.
fn bounds(gauges: &BTreeMap<String, f64>) -> Vec<Bound> {
    let help =
        |name: &str| DEFINITIONS.iter().find(|definition| definition.name == name).map(|found| found.help);
    let bound = |(name, value): (&String, &f64)| {
        let of = format!("{name}_max");
        let max = *gauges.get(&of)?;
        // The description of a limit says after "; " what happens at the limit.
        let then = help(&of)
            .and_then(|text| text.split_once("; "))
            .map_or("see docs/reference/metrics.md", |(_, then)| then);
        let meaning = help(name).unwrap_or_default().to_owned();
        let then = then.to_owned();
        Some(Bound { name: name.clone(), meaning, then, value: *value, max })
    };
    gauges.iter().filter_map(bound).collect()
}

/// Cuts the text of a service's issue before its cause, which follows a colon and can quote an outside service's answer.
fn without_cause(mut issue: Finding) -> Finding {
    if let Some(end) = issue.what.find(": ") {
        issue.what.replace_range(end.., "; `fleetline cluster health` shows the cause");
    }
    issue
}

impl Health {
    /// The current health issues without the notices, with the most severe first.
    pub(crate) fn failures(&self, metadata: &Metadata) -> Vec<Finding> {
        let all = self.findings_with(metadata, std::convert::identity);
        let (notices, failures) = all.into_iter().partition(Finding::is_notice);
        self.past.lock().notices = notices;
        failures
    }

    /// The notices that the latest call of [`Health::failures`] has found.
    pub(crate) fn notices(&self) -> Vec<Finding> {
        self.past.lock().notices.clone()
    }

    /// All health issues, for callers without a login. The causes that services give are left out.
    pub(crate) fn public_findings(&self, metadata: &Metadata) -> Vec<Finding> {
        self.findings_with(metadata, without_cause)
    }

    fn findings_with(&self, metadata: &Metadata, of_service: fn(Finding) -> Finding) -> Vec<Finding> {
        let now = self.begun.elapsed();
        let infos = self.hosting.all().into_iter().map(|partition| partition.info());
        let partitions: BTreeMap<_, _> = infos.map(|info| (info.partition.0, info)).collect();
        let seen = Cluster { metadata, partitions: &partitions, silent: &[], is_whole: false };
        let mut found =
            lost_data::findings(&self.driver, &self.control.view(), &self.hosting, &self.recovery_advice);
        lost_data::log_new(&found, &mut self.past.lock().lost_data);
        let voters = crate::health::quorum::voters(&self.driver, &self.control.view(), metadata);
        found.extend(fleetline_health::cluster(&seen, &voters));
        found.extend(crate::health::redundancy::findings(&self.control.view(), metadata, &partitions));
        found.extend(self.lease.finding());
        found.extend(self.spare_keeper.finding(self.driver.node()));
        found.extend(resume_outbound::outbound_finding(&self.control));
        found.extend(self.services.get().into_iter().flat_map(|issues| issues()).map(of_service));
        found.extend(self.hub_file.lock().iter().cloned().map(of_service));
        found
            .extend(level_rise::unmigrated(&self.control.view()).map(fleetline_health::setting_not_migrated));
        for name in migration::converted_settings() {
            for notice in migration::notices(name, &self.control.view().hub_value(name)) {
                found.push(fleetline_health::setting_converted(
                    &notice.subject,
                    &notice.entries,
                    notice.text,
                ));
            }
        }

        self.record_gauges();
        let gauges = (self.gauges)();
        let gauge = |name: &str| gauges.get(name).copied().unwrap_or_default();
        let this = self.driver.node();
        let terms: BTreeMap<u32, u64> =
            partitions.values().map(|info| (info.partition.0, info.term.0)).collect();
        let free_bytes = self.driver.log().stats().free_bytes;
        let now_s = i64::try_from(self.clock.credential_time().0 / 1000).unwrap_or(i64::MAX);
        found.extend(self.certificates.findings(now_s));
        found.extend(self.authenticator.findings(now_s));
        let state = self.control.view();
        let elections = self
            .hosting
            .all()
            .into_iter()
            .map(|partition| (partition.id().0, self.driver.unplanned_elections(partition.group().id())));
        let mut past = self.past.lock();
        let elected = past.unsettled(now, elections);
        let mut unsettled = terms.clone();
        unsettled.retain(|partition, _| elected.contains(partition));
        let differing = self.hosting.differing().into_iter().map(|partition| partition.0);
        let node = Node {
            node: this,
            log_stopped: gauge("fleetline_log_poisoned") > 0.0,
            free_bytes,
            reserve_bytes: self.reserve_bytes,
            bytes_a_day: past.bytes_a_day(now, free_bytes),
            bounds: bounds(&gauges),
            clock_ahead_s: self.clock.suspect_ahead_s(),
            now_s,
            // All certificates are checked above.
            certificate_until_s: None,
            authority_until_s: None,
            levels: metadata.release.known.iter().copied().collect(),
            leaders: past.leaders(now, &unsettled),
            differing: differing.filter(|partition| partitions.contains_key(partition)).collect(),
        };
        past.keep(Sample { at: now, free_bytes, terms });
        found.extend(fleetline_health::node(&node));
        found.extend(crate::health::quorum::finding(&self.driver));
        found.extend(crate::health::snapshot_space::finding(&self.driver));
        found.extend(crate::health::kept_log::findings(&self.driver));
        found.extend(crate::memory::health_issue(self.sizes, this, partitions.len()));
        found.extend(self.pool.is_under_pressure().then(|| fleetline_health::memory_pressure(this)));
        found.extend(DEFERRED_LOGINS.issues_of_node(this));
        found.extend(retained_messages::findings(&self.hosting, this));
        found.extend(crate::health::consumer_groups::findings(&self.hosting, &self.control.streams(), this));
        let view = self.control.view();
        found.extend(crate::health::setting_defects::findings(
            |name| view.hub_value(name),
            &self.control.streams(),
        ));
        found.extend(self.short_keys.findings(&self.control, this));
        found.extend(self.cluster_key.finding());
        found.extend(self.readiness.finding());
        let conditions = self.readiness.conditions.current();
        found.extend(self.readiness.advertised.findings(this, &conditions.wrong_addresses, &state));
        found.extend(self.readiness.two_hubs.findings());
        let displaced: Vec<_> = found.iter().filter_map(Finding::displaced_node).collect();
        found.retain(|finding| !finding.calls_down(&displaced));
        found.extend(last_backup::finding(&self.control, self.clock.as_ref()));
        let nodes = &self.readiness.conditions;
        let groups = self.driver.groups().into_iter().filter(|group| group.is_leader());
        let voters: Vec<Vec<_>> = groups.map(|group| group.status().voters.into_iter().collect()).collect();
        crate::health::leadership::add_findings(&mut found, &conditions, this, &nodes.members(), &voters);
        crate::health::leadership::add_slow_disk(&mut found, this, nodes.disk.persistent_delay());
        crate::health::leadership::add_state_stall(&mut found, this, nodes.disk.state_stall());
        let observed = nodes.observations(&state, self.dead_after);
        found.extend(crate::health::rebuild_space::findings(&state, &observed));
        let (space, wall) = (observed.spaces.get(&this), fleetline_env::Clock::wall(self.clock.as_ref()));
        found.extend(crate::health::retention::findings(&self.hosting, &self.control, space, this, wall));
        fleetline_health::correct_rebuild_promises(&mut found);
        past.watch.look(found, now)
    }

    /// Updates the metrics and the history until the node stops.
    pub(crate) async fn watch(self: Arc<Self>, hub: Arc<dyn Hub>) {
        let lost =
            lost_data::findings(&self.driver, &self.control.view(), &self.hosting, &self.recovery_advice);
        lost_data::log_new(&lost, &mut self.past.lock().lost_data);
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let findings = [self.failures(&hub.metadata()), self.notices()].into_iter().flatten();
            let found: BTreeSet<_> = findings.map(|finding| (finding.id, finding.state)).collect();
            let mut past = self.past.lock();
            for labels @ (id, state) in past.shown.union(&found) {
                // Notices have their own metric, because operators alert on `fleetline_finding == 1`.
                let gauge = match state {
                    State::Notice => metrics::gauge!("fleetline_notice", "id" => id.clone()),
                    _ => metrics::gauge!("fleetline_finding", "id" => id.clone(), "state" => state.name()),
                };
                gauge.set(f64::from(u8::from(found.contains(labels))));
            }
            past.shown = found;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_public_issue_does_not_quote_an_answer() {
        let shown =
            |what: &str| without_cause(fleetline_runtime::health::issue("id", "", what, "repair it")).what;
        assert_eq!(
            shown("the binding out of the function app/f fails: status 500: the key is abc"),
            "the binding out of the function app/f fails; `fleetline cluster health` shows the cause"
        );
        assert_eq!(shown("the endpoint db is paused"), "the endpoint db is paused");
    }

    /// The disk trend needs an hour of history. Elections count for ten minutes.
    #[test]
    fn trends_need_enough_history() {
        let mut past = Past::default();
        let minutes = |count: u64| Duration::from_secs(count * 60);
        for minute in 0..=90_u64 {
            let terms = [(0, minute / 5)].into();
            past.keep(Sample { at: minutes(minute), free_bytes: 10_000 - minute * 10, terms });
        }
        assert_eq!(past.bytes_a_day(minutes(90), 9_100), 14_400);
        assert_eq!(past.leaders(minutes(90), &[(0, 18), (1, 7)].into()), [(0, 2), (1, 0)].into());
        past.samples.drain(..40);
        assert_eq!(past.bytes_a_day(minutes(90), 9_100), 0);
    }

    /// Partition 2 has only planned handovers.
    #[test]
    fn elections_count_only_while_they_go_on() {
        let mut past = Past::default();
        let mut unsettled = |seconds, counts: [u64; 3]| -> Vec<u32> {
            past.unsettled(Duration::from_secs(seconds), (0..).zip(counts)).into_iter().collect()
        };
        assert_eq!(unsettled(0, [9, 9, 0]), [0, 1]);
        assert_eq!(unsettled(30, [9, 10, 0]), [0, 1]);
        assert_eq!(unsettled(40, [9, 10, 0]), [1]);
        assert!(unsettled(70, [9, 10, 0]).is_empty());
    }

    /// Each gauge is compared with its limit, and the description of the limit says what happens there.
    #[test]
    fn bounds_of_metrics() {
        let gauges = [
            ("fleetline_descriptors".to_owned(), 9.0),
            ("fleetline_descriptors_max".to_owned(), 10.0),
            ("fleetline_log_bytes".to_owned(), 5.0),
        ];
        let found = bounds(&gauges.into());
        assert_eq!(found.len(), 1);
        assert_eq!(
            (found[0].value, found[0].max, found[0].then.as_str()),
            (9.0, 10.0, "new clients are refused shortly before it is reached")
        );
    }
}
