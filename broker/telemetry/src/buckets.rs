//! The buckets of the histograms.
//!
//! The exporter serves a histogram without buckets as a summary, and Prometheus can't add up the summaries of several
//! nodes. So every histogram in `definitions` gets buckets, chosen by its unit.

use metrics::Unit;
use metrics_exporter_prometheus::{BuildError, Matcher, PrometheusBuilder};

use crate::definitions::{DEFINITIONS, Definition, Kind};

/// From the sync of a fast disk to the move of a large replica.
const SECONDS: &[f64] = &[
    0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
    30.0, 60.0, 120.0, 300.0, 600.0, 1800.0, 3600.0,
];
const COUNTS: &[f64] = &[1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0, 1024.0, 4096.0, 16384.0];

/// The upper bounds of a histogram's buckets.
pub(crate) fn bounds_of(metric: &Definition) -> &'static [f64] {
    if metric.unit == Unit::Seconds { SECONDS } else { COUNTS }
}

/// An exporter that has buckets for every histogram.
pub(crate) fn exporter() -> Result<PrometheusBuilder, BuildError> {
    let mut histograms = DEFINITIONS.iter().filter(|metric| metric.kind == Kind::Histogram);
    histograms.try_fold(PrometheusBuilder::new(), |builder, metric| {
        builder.set_buckets_for_metric(Matcher::Full(metric.name.to_owned()), bounds_of(metric))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_histogram_is_served_with_buckets() {
        let recorder = exporter().unwrap().build_recorder();
        for metric in DEFINITIONS.iter().filter(|metric| metric.kind == Kind::Histogram) {
            let name = metric.name;
            metrics::with_local_recorder(&recorder, || metrics::histogram!(name).record(1.0));
            let text = recorder.handle().render();
            for line in [
                format!("# TYPE {name} histogram\n"),
                format!("{name}_bucket{{le=\"1\"}} 1\n"),
                format!("{name}_sum 1\n"),
                format!("{name}_count 1\n"),
            ] {
                assert!(text.contains(&line), "{line:?} is not in {text}");
            }
        }
    }
}
