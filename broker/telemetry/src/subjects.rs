//! The series of things that operators create and delete, such as endpoints and bridges.
//!
//! The Prometheus exporter never forgets a series. So the series that name such a subject in a label are kept and rendered here.
//!
//! Invariant: a series stays in memory while its handle exists, so a subject that a scrape has mistaken for deleted keeps counting.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use metrics::{
    Counter, Gauge, Histogram, HistogramFn, Key, KeyName, Label, Metadata, Recorder, SharedString, Unit,
};
use metrics_exporter_prometheus::formatting::{write_help_line, write_metric_line, write_type_line};
use metrics_exporter_prometheus::{LabelSet, PrometheusRecorder};
use parking_lot::Mutex;

use crate::buckets::bounds_of;
use crate::definitions::{DEFINITIONS, Definition, Kind};
use crate::label_values::{ExactLabels, escaped};

/// The labels whose values name something that can be deleted.
const SUBJECT_LABELS: [&str; 5] = ["app", "bridge", "endpoint", "rule", "workflow"];

/// Says whether the labels of a series name something that no longer exists.
pub type IsDeleted<'a> = dyn Fn(&BTreeMap<&str, &str>) -> bool + 'a;

/// The samples of one histogram.
struct Buckets {
    bounds: &'static [f64],
    /// The samples in each bucket and beyond the last bucket, and the sum of all samples.
    samples: Mutex<(Vec<u64>, f64)>,
}

impl HistogramFn for Buckets {
    fn record(&self, value: f64) {
        let (counts, sum) = &mut *self.samples.lock();
        counts[self.bounds.partition_point(|bound| *bound < value)] += 1;
        *sum += value;
    }
}

#[derive(Clone)]
enum Value {
    Counter(Arc<AtomicU64>),
    /// The bits of a float.
    Gauge(Arc<AtomicU64>),
    Histogram(Arc<Buckets>),
}

impl Value {
    fn new(metric: &Definition) -> Value {
        match metric.kind {
            Kind::Counter => Value::Counter(Arc::default()),
            Kind::Gauge => Value::Gauge(Arc::default()),
            Kind::Histogram => {
                let bounds = bounds_of(metric);
                let samples = Mutex::new((vec![0; bounds.len() + 1], 0.0));
                Value::Histogram(Arc::new(Buckets { bounds, samples }))
            }
        }
    }

    fn has_handle(&self) -> bool {
        match self {
            Value::Counter(value) | Value::Gauge(value) => Arc::strong_count(value) > 1,
            Value::Histogram(buckets) => Arc::strong_count(buckets) > 1,
        }
    }

    fn write(&self, text: &mut String, name: &'static str, labels: &[Label]) {
        let key = Key::from_parts(name, labels.to_vec());
        let labels = LabelSet::from_key_and_global(&escaped(&key), &Default::default());
        let mut line = |suffix: Option<&'static str>, bound: Option<String>, value: String| {
            write_metric_line(text, name, suffix, &labels, bound.map(|bound| ("le", bound)), value, None);
        };
        match self {
            Value::Counter(count) => line(None, None, count.load(Ordering::Acquire).to_string()),
            Value::Gauge(bits) => line(None, None, f64::from_bits(bits.load(Ordering::Acquire)).to_string()),
            Value::Histogram(buckets) => {
                let (counts, sum) = buckets.samples.lock().clone();
                let mut total = 0;
                for (at, count) in counts.into_iter().enumerate() {
                    total += count;
                    let bound = buckets.bounds.get(at).map_or_else(|| "+Inf".to_owned(), f64::to_string);
                    line(Some("bucket"), Some(bound), total.to_string());
                }
                line(Some("sum"), None, sum.to_string());
                line(Some("count"), None, total.to_string());
            }
        }
    }
}

/// The series with a subject, by the place of their metric in [`DEFINITIONS`].
#[derive(Default)]
pub(crate) struct SubjectSeries(Mutex<BTreeMap<usize, BTreeMap<Vec<Label>, Value>>>);

impl SubjectSeries {
    /// Finds or adds a series. `None` if it has no subject.
    fn register(&self, key: &Key) -> Option<Value> {
        key.labels().find(|label| SUBJECT_LABELS.contains(&label.key()))?;
        let at = DEFINITIONS.binary_search_by(|metric| metric.name.cmp(key.name())).ok()?;
        let mut all = self.0.lock();
        let series = all.entry(at).or_default().entry(key.labels().cloned().collect());
        Some(series.or_insert_with(|| Value::new(&DEFINITIONS[at])).clone())
    }

    /// The series of the existing subjects as Prometheus text. The other series are dropped.
    pub(crate) fn render(&self, is_deleted: &IsDeleted<'_>) -> String {
        // `is_deleted` takes the locks of services, which can register a series while they hold them.
        let copy = self.0.lock().clone();
        let (mut text, mut deleted) = (String::new(), Vec::new());
        for (at, series) in copy {
            let (metric, mut lines) = (&DEFINITIONS[at], String::new());
            for (labels, value) in series {
                if is_deleted(&labels.iter().map(|label| (label.key(), label.value())).collect()) {
                    deleted.push((at, labels));
                } else {
                    value.write(&mut lines, metric.name, &labels);
                }
            }
            if !lines.is_empty() {
                let kind = match metric.kind {
                    Kind::Counter => "counter",
                    Kind::Gauge => "gauge",
                    Kind::Histogram => "histogram",
                };
                write_help_line(&mut text, metric.name, None, None, metric.help);
                write_type_line(&mut text, metric.name, None, None, kind);
                text.push_str(&lines);
                text.push('\n');
            }
        }
        let mut all = self.0.lock();
        for (at, labels) in deleted {
            let series = all.entry(at).or_default();
            if series.get(&labels).is_some_and(|value| !value.has_handle()) {
                series.remove(&labels);
            }
        }
        text
    }
}

/// The recorder of the process. The exporter gets the series without a subject.
pub(crate) struct SplitRecorder {
    pub(crate) subjects: Arc<SubjectSeries>,
    pub(crate) exporter: ExactLabels<PrometheusRecorder>,
}

impl Recorder for SplitRecorder {
    fn describe_counter(&self, name: KeyName, unit: Option<Unit>, help: SharedString) {
        self.exporter.describe_counter(name, unit, help);
    }

    fn describe_gauge(&self, name: KeyName, unit: Option<Unit>, help: SharedString) {
        self.exporter.describe_gauge(name, unit, help);
    }

    fn describe_histogram(&self, name: KeyName, unit: Option<Unit>, help: SharedString) {
        self.exporter.describe_histogram(name, unit, help);
    }

    fn register_counter(&self, key: &Key, metadata: &Metadata<'_>) -> Counter {
        match self.subjects.register(key) {
            Some(Value::Counter(value)) => Counter::from_arc(value),
            _ => self.exporter.register_counter(key, metadata),
        }
    }

    fn register_gauge(&self, key: &Key, metadata: &Metadata<'_>) -> Gauge {
        match self.subjects.register(key) {
            Some(Value::Gauge(value)) => Gauge::from_arc(value),
            _ => self.exporter.register_gauge(key, metadata),
        }
    }

    fn register_histogram(&self, key: &Key, metadata: &Metadata<'_>) -> Histogram {
        match self.subjects.register(key) {
            Some(Value::Histogram(buckets)) => Histogram::from_arc(buckets),
            _ => self.exporter.register_histogram(key, metadata),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{buckets, definitions};

    fn recorder() -> SplitRecorder {
        let exporter = ExactLabels(buckets::exporter().unwrap().build_recorder());
        SplitRecorder { subjects: Arc::default(), exporter }
    }

    fn record(endpoint: &'static str) -> Counter {
        metrics::gauge!("fleetline_routing_backlog", "endpoint" => endpoint).set(1.5);
        for seconds in [0.001, 0.3, 5000.0] {
            metrics::histogram!("fleetline_routing_latency_seconds", "endpoint" => endpoint).record(seconds);
        }
        let delivered = metrics::counter!("fleetline_routing_delivered_total", "endpoint" => endpoint);
        delivered.increment(2);
        delivered
    }

    #[test]
    fn the_text_is_that_of_the_exporter() {
        let (split, plain) = (recorder(), recorder().exporter.0);
        for recorder in [&split as &dyn Recorder, &plain] {
            metrics::with_local_recorder(recorder, || {
                definitions::describe();
                drop(record("a \"b\""));
            });
        }
        let sorted = |text: String| {
            let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
            lines.sort();
            lines
        };
        assert_eq!(sorted(split.subjects.render(&|_| false)), sorted(plain.handle().render()));
        assert_eq!(split.exporter.0.handle().render(), "");
    }

    #[test]
    fn a_deleted_subject_loses_its_series_but_a_handle_keeps_counting() {
        let split = recorder();
        let held = metrics::with_local_recorder(&split, || {
            drop(["kept", "gone"].map(record));
            record("held")
        });
        let text = split.subjects.render(&|labels| labels["endpoint"] != "kept");
        assert!(
            text.contains("\"kept\"") && !text.contains("\"gone\"") && !text.contains("\"held\""),
            "{text}"
        );

        held.increment(1);
        let text = split.subjects.render(&|_| false);
        assert!(text.contains("fleetline_routing_delivered_total{endpoint=\"held\"} 3\n"), "{text}");
        assert!(!text.contains("\"gone\""), "{text}");
    }
}
