//! The statistics and metrics of each function on a node.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use fleetline_runtime::lag::Lag;
use fleetline_types::{Offset, PartitionId};
use metrics::{Counter, Gauge, Histogram};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// The first offset that a function hasn't processed, in each of some partitions.
pub(crate) type Positions = BTreeMap<PartitionId, Offset>;

/// The buckets of the duration histogram. Each limit is about a fifth above the previous limit, which is the precision
/// of quantiles. The last limit is about 40 minutes.
const BUCKETS: usize = 80;

fn bucket_bound(bucket: usize) -> f64 {
    0.5 * 1.21f64.powi(bucket as i32)
}

fn bucket_of(ms: f64) -> usize {
    (0..BUCKETS - 1).find(|bucket| ms <= bucket_bound(*bucket)).unwrap_or(BUCKETS - 1)
}

/// The metrics of one function. They exist with the value 0 before anything is counted, so that `increase()` in
/// Prometheus sees the first failure too.
#[derive(Debug)]
struct Meters {
    invocations: Counter,
    failures: Counter,
    poison: Counter,
    refused_effects: Counter,
    duration: Histogram,
    lag: Gauge,
    lag_age: Gauge,
}

impl Meters {
    fn register(app: &str, function: &str) -> Meters {
        let labels = [("app", app.to_owned()), ("function", function.to_owned())];
        Meters {
            invocations: metrics::counter!("fleetline_function_invocations_total", &labels),
            failures: metrics::counter!("fleetline_function_failures_total", &labels),
            poison: metrics::counter!("fleetline_function_poison_total", &labels),
            refused_effects: metrics::counter!("fleetline_function_effects_refused_total", &labels),
            duration: metrics::histogram!("fleetline_function_duration_seconds", &labels),
            lag: metrics::gauge!("fleetline_function_lag", &labels),
            lag_age: metrics::gauge!("fleetline_function_lag_age_seconds", &labels),
        }
    }
}

/// Counters of one function on one node.
#[derive(Debug)]
pub(crate) struct FunctionStats {
    meters: Meters,
    invocations: AtomicU64,
    failures: AtomicU64,
    poison: AtomicU64,
    refused_effects: AtomicU64,
    buckets: Vec<AtomicU64>,
    last_error: Mutex<Option<(u64, String)>>,
    /// The positions of this node's runs.
    runs: Mutex<Vec<(PartitionId, Weak<AtomicU64>)>>,
    /// This node's share of the lag, at the last measurement.
    lag: AtomicU64,
    /// When something was processed last, in milliseconds since 1970.
    last_work: AtomicU64,
    is_member: AtomicU64,
    desired: AtomicU64,
}

impl FunctionStats {
    pub(crate) fn new(app: &str, function: &str) -> FunctionStats {
        FunctionStats {
            meters: Meters::register(app, function),
            invocations: AtomicU64::new(0),
            failures: AtomicU64::new(0),
            poison: AtomicU64::new(0),
            refused_effects: AtomicU64::new(0),
            buckets: (0..BUCKETS).map(|_| AtomicU64::new(0)).collect(),
            last_error: Mutex::default(),
            runs: Mutex::default(),
            lag: AtomicU64::new(0),
            last_work: AtomicU64::new(0),
            is_member: AtomicU64::new(0),
            desired: AtomicU64::new(0),
        }
    }

    pub(crate) fn invoked(&self, took: Duration, now_ms: u64) {
        self.invocations.fetch_add(1, Ordering::Relaxed);
        self.last_work.store(now_ms, Ordering::Relaxed);
        let ms = took.as_secs_f64() * 1e3;
        self.buckets[bucket_of(ms)].fetch_add(1, Ordering::Relaxed);
        self.meters.invocations.increment(1);
        self.meters.duration.record(took.as_secs_f64());
    }

    pub(crate) fn failed(&self, now_ms: u64, error: &str) {
        self.failures.fetch_add(1, Ordering::Relaxed);
        self.meters.failures.increment(1);
        self.note_error(now_ms, error);
    }

    pub(crate) fn note_error(&self, now_ms: u64, error: &str) {
        // Truncated, because it is shown in lists.
        *self.last_error.lock() = Some((now_ms, error.chars().take(500).collect()));
    }

    pub(crate) fn clear_error(&self) {
        *self.last_error.lock() = None;
    }

    pub(crate) fn poisoned(&self, records: u64) {
        self.poison.fetch_add(records, Ordering::Relaxed);
        self.meters.poison.increment(records);
    }

    pub(crate) fn effects_refused(&self, count: u64) {
        self.refused_effects.fetch_add(count, Ordering::Relaxed);
        self.meters.refused_effects.increment(count);
    }

    /// A place for the first offset that a run hasn't processed. The partition counts as processed here until it is dropped.
    pub(crate) fn add_run(&self, partition: PartitionId, position: u64) -> Arc<AtomicU64> {
        let position = Arc::new(AtomicU64::new(position));
        let mut runs = self.runs.lock();
        runs.retain(|(_, position)| position.strong_count() > 0);
        runs.push((partition, Arc::downgrade(&position)));
        position
    }

    /// The partitions that this node processes, each with the position of its newest run.
    pub(crate) fn positions(&self) -> Positions {
        let current = |(partition, position): &(PartitionId, Weak<AtomicU64>)| {
            Some((*partition, Offset(position.upgrade()?.load(Ordering::Relaxed))))
        };
        self.runs.lock().iter().filter_map(current).collect()
    }

    pub(crate) fn show_lag(&self, lag: Lag, now_ms: u64) {
        self.lag.store(lag.records(), Ordering::Relaxed);
        self.meters.lag.set(lag.records() as f64);
        self.meters.lag_age.set(Duration::from_millis(lag.age_ms(now_ms).unwrap_or(0)));
    }

    pub(crate) fn last_work_ms(&self) -> u64 {
        self.last_work.load(Ordering::Relaxed)
    }

    pub(crate) fn set_member(&self, is_member: bool) {
        self.is_member.store(is_member.into(), Ordering::Relaxed);
    }

    pub(crate) fn set_desired(&self, desired: usize) {
        self.desired.store(desired as u64, Ordering::Relaxed);
    }

    /// The counters now.
    pub(crate) fn snapshot(&self) -> FunctionNumbers {
        let last_error = self.last_error.lock().clone();
        FunctionNumbers {
            invocations: self.invocations.load(Ordering::Relaxed),
            failures: self.failures.load(Ordering::Relaxed),
            poison: self.poison.load(Ordering::Relaxed),
            refused_effects: self.refused_effects.load(Ordering::Relaxed),
            buckets: self.buckets.iter().map(|count| count.load(Ordering::Relaxed)).collect(),
            last_error_ms: last_error.as_ref().map_or(0, |(at, _)| *at),
            last_error: last_error.map(|(_, text)| text),
            lag: self.lag.load(Ordering::Relaxed),
            partitions: self.positions().len() as u64,
            desired: self.desired.load(Ordering::Relaxed),
            members: self.is_member.load(Ordering::Relaxed),
        }
    }
}

/// A gauge outlives its function, and must not keep that function's last lag.
impl Drop for FunctionStats {
    fn drop(&mut self) {
        self.show_lag(Lag::default(), 0);
    }
}

/// Counters of a function, of one node or of several together.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct FunctionNumbers {
    /// Calls, retries included.
    pub invocations: u64,
    /// The calls that failed.
    pub failures: u64,
    /// Records that were given up.
    pub poison: u64,
    /// Outputs that the hub rejected, for example for an unknown device.
    pub refused_effects: u64,
    /// Invocations by duration.
    pub buckets: Vec<u64>,
    /// When it failed last.
    pub last_error_ms: u64,
    /// How it failed last.
    pub last_error: Option<String>,
    /// Records that wait.
    pub lag: u64,
    /// Partitions that are processed.
    pub partitions: u64,
    /// The number of instances that the lag calls for, according to the node that decides.
    pub desired: u64,
    /// Nodes that process its partitions.
    pub members: u64,
}

impl FunctionNumbers {
    /// Adds those of another node.
    pub fn add(&mut self, other: &FunctionNumbers) {
        self.invocations += other.invocations;
        self.failures += other.failures;
        self.poison += other.poison;
        self.refused_effects += other.refused_effects;
        self.lag += other.lag;
        self.partitions += other.partitions;
        self.members += other.members;
        self.desired = self.desired.max(other.desired);
        if other.last_error_ms >= self.last_error_ms && other.last_error.is_some() {
            (self.last_error_ms, self.last_error) = (other.last_error_ms, other.last_error.clone());
        }
        self.buckets.resize(self.buckets.len().max(other.buckets.len()), 0);
        self.buckets.iter_mut().zip(&other.buckets).for_each(|(sum, more)| *sum += more);
    }

    /// The duration that this share of the invocations didn't exceed, in milliseconds.
    pub fn quantile_ms(&self, share: f64) -> Option<f64> {
        let total: u64 = self.buckets.iter().sum();
        let rank = (total as f64 * share).ceil().max(1.0) as u64;
        let mut seen = 0;
        let reached = |count: &u64| {
            seen += count;
            total > 0 && seen >= rank
        };
        self.buckets.iter().position(reached).map(|bucket| (bucket_bound(bucket) * 100.0).round() / 100.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_over_nodes() {
        let one = FunctionStats::new("a", "f");
        let other = FunctionStats::new("a", "f");
        (0..98).for_each(|_| one.invoked(Duration::from_millis(10), 1));
        (0..2).for_each(|_| other.invoked(Duration::from_secs(3), 1));
        other.failed(7, "boom");
        let mut sum = one.snapshot();
        sum.add(&other.snapshot());
        assert_eq!((sum.invocations, sum.failures, sum.last_error.as_deref()), (100, 1, Some("boom")));
        let half = sum.quantile_ms(0.5).unwrap();
        let most = sum.quantile_ms(0.99).unwrap();
        assert!((10.0..12.2).contains(&half) && (3_000.0..3_700.0).contains(&most), "{half} {most}");
        assert_eq!(FunctionNumbers::default().quantile_ms(0.5), None);
        // Longer than any bucket.
        other.invoked(Duration::from_secs(100_000), 1);
    }

    #[test]
    fn counters_exist_before_their_first_increase() {
        let recorder = metrics_exporter_prometheus::PrometheusBuilder::new().build_recorder();
        let stats = metrics::with_local_recorder(&recorder, || FunctionStats::new("a", "f"));
        let shows = |name: &str, value: u64| {
            let line = format!("fleetline_function_{name}_total{{app=\"a\",function=\"f\"}} {value}\n");
            recorder.handle().render().contains(&line)
        };
        for name in ["invocations", "failures", "poison", "effects_refused"] {
            assert!(shows(name, 0), "{name}");
        }
        stats.poisoned(3);
        assert!(shows("poison", 3));
    }

    #[test]
    fn the_lag_ends_with_its_function() {
        let recorder = metrics_exporter_prometheus::PrometheusBuilder::new().build_recorder();
        let stats = metrics::with_local_recorder(&recorder, || FunctionStats::new("a", "f"));
        let shows = |name: &str, value: u64| {
            let line = format!("fleetline_function_{name}{{app=\"a\",function=\"f\"}} {value}\n");
            recorder.handle().render().contains(&line)
        };
        let oldest = Some(fleetline_types::TimestampMs(1000));
        stats.show_lag(Lag { waiting: 5, deleted: 2, oldest }, 4000);
        assert!(shows("lag", 7) && shows("lag_age_seconds", 3));
        drop(stats);
        assert!(shows("lag", 0) && shows("lag_age_seconds", 0));
    }

    #[test]
    fn a_partition_has_the_position_of_its_newest_run() {
        let stats = FunctionStats::new("a", "f");
        let [old, other, new] =
            [(0, 5), (1, 7), (0, 6)].map(|(id, next)| stats.add_run(PartitionId(id), next));
        new.store(9, Ordering::Relaxed);
        assert_eq!(Vec::from_iter(stats.positions().into_values()), [Offset(9), Offset(7)]);
        drop((old, other));
        assert_eq!(Vec::from_iter(stats.positions()), [(PartitionId(0), Offset(9))]);
    }
}
