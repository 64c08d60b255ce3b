//! Counts, latencies, pauses and errors over the time of a run. None of them affects the verdict.
//!
//! Everything here has a limit: a long run gets longer intervals, and keeps only its longest pauses.

use std::collections::BTreeMap;

use hdrhistogram::Histogram;
use serde::Serialize;

use crate::chart::Sample;
use crate::event::Workload;

const SECOND: u64 = 1_000_000_000;
/// The shortest time without a success that is a pause. Every sender is more frequent.
const PAUSE_MIN: u64 = SECOND;
const SAMPLES_MAX: u64 = 1024;
const PAUSES_MAX: usize = 1000;
const ERRORS_MAX: usize = 50;

/// A time in which one partition, device or twin had no success.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Pause {
    pub workload: Workload,
    /// The number of the partition, device or twin.
    pub index: u8,
    pub start_seconds: f64,
    pub seconds: f64,
}

/// An error message that clients have got.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ErrorCount {
    pub workload: Workload,
    pub message: String,
    pub first_seconds: f64,
    pub count: u64,
}

/// The measurements of one workload. Latencies are in microseconds.
pub struct Series {
    pub samples: Vec<Sample>,
    pub latencies: Histogram<u64>,
    pub successes: u64,
    pub errors: u64,
    /// The latencies of the last sample.
    recent: Histogram<u64>,
    /// The time of each lane's last success.
    last_success: Vec<u64>,
}

pub struct Timeline {
    pub series: BTreeMap<Workload, Series>,
    pub errors: Vec<ErrorCount>,
    /// The length of a sample.
    interval: u64,
    now: u64,
    pauses: Vec<Pause>,
    /// When the senders stopped. A silence that begins later is no pause.
    stopped_at: Option<u64>,
}

pub fn seconds(nanoseconds: u64) -> f64 {
    (nanoseconds / 1_000_000) as f64 / 1000.0
}

/// A quantile in milliseconds, or 0 for an empty histogram.
pub fn quantile_ms(latencies: &Histogram<u64>, quantile: f64) -> f64 {
    if latencies.is_empty() { 0.0 } else { latencies.value_at_quantile(quantile) as f64 / 1000.0 }
}

impl Timeline {
    pub fn new(workloads: &[Workload]) -> Timeline {
        let histogram =
            || Histogram::new_with_bounds(1, 3_600_000_000, 2).expect("these limits are possible");
        let series = |workload: &Workload| {
            let (latencies, recent, last_success) =
                (histogram(), histogram(), vec![0; workload.lanes().into()]);
            (
                *workload,
                Series { samples: Vec::new(), latencies, successes: 0, errors: 0, recent, last_success },
            )
        };
        let series = workloads.iter().map(series).collect();
        Timeline {
            series,
            errors: Vec::new(),
            interval: SECOND,
            now: 0,
            pauses: Vec::new(),
            stopped_at: None,
        }
    }

    /// Notes `count` successes in a lane, of a request that began at `invoke`.
    pub fn success(&mut self, at: u64, workload: Workload, lane: u8, count: u64, invoke: Option<u64>) {
        self.advance(at);
        let Some(series) = self.series.get_mut(&workload) else { return };
        series.successes += count;
        if let Some(invoke) = invoke {
            let microseconds = at.saturating_sub(invoke) / 1000;
            series.latencies.saturating_record(microseconds);
            series.recent.saturating_record(microseconds);
        }
        if let Some(sample) = series.samples.last_mut() {
            sample.acked += count;
        }
        let since = std::mem::replace(&mut series.last_success[usize::from(lane)], at);
        self.pauses.extend(self.pause(workload, lane, since, at));
        if self.pauses.len() >= 2 * PAUSES_MAX {
            keep_longest(&mut self.pauses);
        }
    }

    pub fn error(&mut self, at: u64, workload: Workload, message: &str) {
        self.series.entry(workload).and_modify(|series| series.errors += 1);
        let is_full = self.errors.len() >= ERRORS_MAX;
        let message = message.to_owned();
        match self.errors.iter_mut().find(|known| (known.workload, &known.message) == (workload, &message)) {
            Some(known) => known.count += 1,
            None if is_full => {}
            None => self.errors.push(ErrorCount { workload, message, first_seconds: seconds(at), count: 1 }),
        }
    }

    pub fn stop(&mut self, at: u64) {
        self.stopped_at.get_or_insert(at);
    }

    /// Moves the time forward.
    pub fn advance(&mut self, at: u64) {
        let is_same_sample = self.now > 0 && at / self.interval == self.now / self.interval;
        self.now = at;
        if is_same_sample {
            return;
        }
        self.series.values_mut().for_each(Series::close_sample);
        while at / self.interval >= SAMPLES_MAX {
            self.interval *= 2;
            self.series
                .values_mut()
                .for_each(|series| series.samples = series.samples.chunks(2).map(merge).collect());
        }
        let count = (at / self.interval + 1) as usize;
        self.series.values_mut().for_each(|series| series.samples.resize(count, Sample::default()));
    }

    pub fn seconds(&self) -> f64 {
        seconds(self.now)
    }

    pub fn interval_seconds(&self) -> f64 {
        seconds(self.interval)
    }

    /// The pauses that have not ended.
    pub fn open_pauses(&self) -> Vec<Pause> {
        let end = self.stopped_at.unwrap_or(self.now);
        let lanes = self.series.iter().flat_map(|(workload, series)| {
            series.last_success.iter().zip(0..).map(|(since, lane)| (*workload, lane, *since))
        });
        lanes.filter_map(|(workload, lane, since)| self.pause(workload, lane, since, end)).collect()
    }

    /// The longest pauses, including the open pauses, in the order of their starts.
    pub fn pauses(&self) -> Vec<Pause> {
        let mut pauses = [self.pauses.clone(), self.open_pauses()].concat();
        keep_longest(&mut pauses);
        pauses.sort_by(|a, b| a.start_seconds.total_cmp(&b.start_seconds));
        pauses
    }

    fn pause(&self, workload: Workload, index: u8, from: u64, to: u64) -> Option<Pause> {
        let length = to.saturating_sub(from);
        let is_pause = length >= PAUSE_MIN && self.stopped_at.is_none_or(|stopped_at| from < stopped_at);
        is_pause.then(|| Pause { workload, index, start_seconds: seconds(from), seconds: seconds(length) })
    }
}

impl Series {
    fn close_sample(&mut self) {
        if let Some(sample) = self.samples.last_mut() {
            let (p50_ms, p99_ms) = (quantile_ms(&self.recent, 0.5), quantile_ms(&self.recent, 0.99));
            *sample = Sample { p50_ms, p99_ms, ..*sample };
            self.recent.reset();
        }
    }
}

/// Quantiles can't be added, so the higher values are kept.
fn merge(samples: &[Sample]) -> Sample {
    samples.iter().fold(Sample::default(), |sum, sample| Sample {
        acked: sum.acked + sample.acked,
        p50_ms: sum.p50_ms.max(sample.p50_ms),
        p99_ms: sum.p99_ms.max(sample.p99_ms),
    })
}

fn keep_longest(pauses: &mut Vec<Pause>) {
    pauses.sort_by(|a, b| b.seconds.total_cmp(&a.seconds));
    pauses.truncate(PAUSES_MAX);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silence_is_a_pause_until_the_senders_stop() {
        let mut timeline = Timeline::new(&[Workload::Twins]);
        for (tenths, lane) in [(5, 0), (5, 1), (9, 0), (39, 0)] {
            timeline.success(tenths * SECOND / 10, Workload::Twins, lane, 1, None);
        }
        timeline.stop(4 * SECOND);
        timeline.advance(60 * SECOND);
        let pauses: Vec<_> =
            timeline.pauses().iter().map(|pause| (pause.index, pause.start_seconds, pause.seconds)).collect();
        assert_eq!(pauses, [(1, 0.5, 3.5), (0, 0.9, 3.0)]);
    }

    #[test]
    fn a_long_run_keeps_its_totals_and_its_worst_moments_in_limited_memory() {
        let mut timeline = Timeline::new(&[Workload::Stream]);
        for step in (1..=5000).filter(|step| !(100..110).contains(step)) {
            let (at, latency) = (step * 2 * SECOND, if step == 7 { SECOND } else { 1000 });
            timeline.success(at, Workload::Stream, 0, 1, Some(at - latency));
            timeline.error(at, Workload::Stream, &step.to_string());
        }
        let samples = &timeline.series[&Workload::Stream].samples;
        assert_eq!((samples.len(), timeline.interval_seconds()), (626, 16.0));
        assert_eq!(samples.iter().map(|sample| sample.acked).sum::<u64>(), 4990);
        assert!(samples[0].p99_ms >= 1000.0 && samples[1].p99_ms < 1.0);
        assert!(timeline.pauses.len() < 2 * PAUSES_MAX && timeline.errors.len() == ERRORS_MAX);
        assert!(timeline.pauses().iter().any(|pause| pause.seconds == 22.0));
    }
}
