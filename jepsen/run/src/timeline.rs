//! The timeline of a campaign: acknowledgements, latencies, leaders, faults. Clients, the sampler and the nemesis write
//! here, report and verdict read.
//!
//! Memory is bounded by time, not by load: one histogram of latencies, a summary for each second, and four
//! bytes for each acknowledged batch.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use fleetline_verify::chart::Sample;
use hdrhistogram::Histogram;
use parking_lot::Mutex;
use serde::Serialize;

use crate::pause::{Pause, Pauses};

/// A fault, from its beginning to when everything was as before.
#[derive(Clone, Debug, Serialize)]
pub struct Fault {
    /// Of which nemesis.
    pub nemesis: &'static str,
    /// The fault's target and parameters.
    pub detail: String,
    /// In seconds since the beginning.
    pub from_s: f64,
    /// When it was healed.
    pub to_s: f64,
    /// From then until every partition had acknowledged something again, in ms.
    pub recovered_ms: Option<u64>,
}

/// The detail of a fault that had no effect, because the files could not be reached.
pub const DARK: &str = "nothing: its disk has no power";
/// The detail of a fault that had no effect, because the node was not running.
pub const DOWN: &str = "nothing: the node is down";

/// Counts faults by the name of their nemesis, except those that another fault has prevented.
pub fn count_by_kind(faults: &[Fault]) -> BTreeMap<&'static str, u64> {
    let mut counts = BTreeMap::new();
    for fault in faults.iter().filter(|fault| fault.detail != DARK && fault.detail != DOWN) {
        *counts.entry(fault.nemesis).or_default() += 1;
    }
    counts
}

/// A partition whose leader was killed.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Gap {
    /// Which.
    pub partition: u32,
    /// When, in seconds.
    pub at_s: f64,
    /// The longest time without an acknowledgement that the kill caused, in ms.
    pub ms: f64,
}

/// The leader, with an entry for each change.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Reign {
    /// Since when, in seconds.
    pub from_s: f64,
    /// The term.
    pub term: u64,
    /// The leader's id.
    pub leader: u64,
}

#[derive(Debug)]
struct State {
    seconds: Vec<Sample>,
    /// Of the second that runs; in µs.
    current: Histogram<u64>,
    all: Histogram<u64>,
    /// By partition: when batches were acknowledged, in tenths of a millisecond.
    acks: BTreeMap<u32, Vec<u32>>,
    reigns: BTreeMap<u32, Vec<Reign>>,
    faults: Vec<Fault>,
    /// Kills of leaders: partition and moment.
    kills: Vec<(u32, Duration)>,
    errors: BTreeMap<String, u64>,
    pauses: Pauses,
}

/// See the head of the file.
#[derive(Debug)]
pub struct Timeline {
    begun: Instant,
    state: Mutex<State>,
}

/// Acknowledgements that come within this time of a kill were in flight already.
const ON_THE_WAY: Duration = Duration::from_millis(10);

impl Timeline {
    /// Begins now; `partitions` are those whose acknowledgements count.
    pub fn new(partitions: impl IntoIterator<Item = u32>) -> Timeline {
        // Up to an hour, two digits; anything longer counts as an hour.
        let histogram =
            || Histogram::new_with_bounds(1, 3_600_000_000, 2).expect("bounds and digits are possible");
        let state = State {
            seconds: Vec::new(),
            current: histogram(),
            all: histogram(),
            acks: partitions.into_iter().map(|partition| (partition, Vec::new())).collect(),
            reigns: BTreeMap::new(),
            faults: Vec::new(),
            kills: Vec::new(),
            errors: BTreeMap::new(),
            pauses: Pauses::default(),
        };
        Timeline { begun: Instant::now(), state: Mutex::new(state) }
    }

    /// Time since the beginning.
    pub fn now(&self) -> Duration {
        self.begun.elapsed()
    }

    /// A batch was acknowledged.
    pub fn acked(&self, partition: u32, records: u64, latency: Duration) {
        let now = self.now();
        let micros = latency.as_micros() as u64;
        let mut state = self.state.lock();
        state.catch_up(now.as_secs());
        if let Some(second) = state.seconds.last_mut() {
            second.acked += records;
        }
        state.current.saturating_record(micros);
        state.all.saturating_record(micros);
        if let Some(acks) = state.acks.get_mut(&partition) {
            acks.push((now.as_micros() / 100) as u32);
            state.pauses.acked(partition, self.begun + now);
        }
    }

    /// Something went wrong for a client; texts are sorted into kinds by their words.
    pub fn error(&self, text: &str) {
        let kind: String = text.chars().map(|c| if c.is_ascii_digit() { '#' } else { c }).take(120).collect();
        let mut state = self.state.lock();
        // Bounded: what is rare and late is counted together.
        let kind =
            if state.errors.len() < 50 || state.errors.contains_key(&kind) { kind } else { "others".into() };
        *state.errors.entry(kind).or_default() += 1;
    }

    /// A node says that it or another one leads a partition.
    pub fn leads(&self, partition: u32, term: u64, leader: u64) {
        let from_s = self.now().as_secs_f64();
        let mut state = self.state.lock();
        let reigns = state.reigns.entry(partition).or_default();
        if reigns.last().is_none_or(|last| last.term < term) {
            reigns.push(Reign { from_s, term, leader });
        }
    }

    /// The leader of a partition, as last heard.
    pub fn leader(&self, partition: u32) -> Option<u64> {
        let state = self.state.lock();
        state.reigns.get(&partition).and_then(|reigns| reigns.last()).map(|last| last.leader)
    }

    /// The leader of `partition` is killed now, and nothing else is wrong.
    pub fn killed_leader(&self, partition: u32) {
        let now = self.now();
        self.state.lock().kills.push((partition, now));
    }

    /// Notes a fault that is over.
    pub fn fault(&self, fault: Fault) {
        self.state.lock().faults.push(fault);
    }

    /// How many faults of each kind are over.
    pub fn fault_counts(&self) -> BTreeMap<&'static str, u64> {
        count_by_kind(&self.state.lock().faults)
    }

    /// Whether every partition has acknowledged something since `moment`.
    pub fn all_acked_since(&self, moment: Duration) -> bool {
        let since = (moment.as_micros() / 100) as u32;
        self.state.lock().acks.values().all(|acks| acks.last().is_some_and(|last| *last > since))
    }

    /// Everything for report and verdict.
    pub fn summary(&self) -> Summary {
        let mut state = self.state.lock();
        let end = self.now().as_secs() + 1;
        state.catch_up(end);
        let quantile = |q| state.all.value_at_quantile(q) as f64 / 1000.0;
        let gaps = state.kills.iter().filter_map(|(partition, at)| {
            let ms = gap(state.acks.get(partition)?, *at)?;
            Some(Gap { partition: *partition, at_s: at.as_secs_f64(), ms })
        });
        let longest_pause = state.pauses.longest(Instant::now()).map(|silence| {
            let seconds = |moment: Instant| (moment - self.begun).as_secs_f64();
            silence.during(faults_between(&state.faults, seconds(silence.from), seconds(silence.to)))
        });
        Summary {
            gaps: gaps.collect(),
            longest_pause,
            latency_p50_ms: quantile(0.5),
            latency_p99_ms: quantile(0.99),
            seconds: state.seconds.clone(),
            reigns: state.reigns.clone(),
            faults: state.faults.clone(),
            errors: state.errors.clone(),
        }
    }
}

impl State {
    /// Ends the seconds before `second`.
    fn catch_up(&mut self, second: u64) {
        while self.seconds.len() as u64 <= second {
            if let Some(last) = self.seconds.last_mut().filter(|_| !self.current.is_empty()) {
                last.p50_ms = self.current.value_at_quantile(0.5) as f64 / 1000.0;
                last.p99_ms = self.current.value_at_quantile(0.99) as f64 / 1000.0;
                self.current.reset();
            }
            self.seconds.push(Sample::default());
        }
    }
}

/// The longest time without an acknowledgement that contains the moments right after `kill`, in ms.
/// `acks` are in tenths of a millisecond. `None` when nothing was acknowledged before or after.
fn gap(acks: &[u32], kill: Duration) -> Option<f64> {
    let tenths = |moment: Duration| (moment.as_micros() / 100) as u32;
    let before = acks.partition_point(|ack| *ack <= tenths(kill)).checked_sub(1)?;
    let pairs = acks[before..].windows(2).take_while(|pair| pair[0] <= tenths(kill + ON_THE_WAY));
    pairs.map(|pair| f64::from(pair[1] - pair[0]) / 10.0).reduce(f64::max)
}

/// Names the faults that overlap a period, which is given in seconds.
fn faults_between(faults: &[Fault], from_s: f64, to_s: f64) -> String {
    let overlapping = faults.iter().filter(|fault| fault.from_s <= to_s && from_s <= fault.to_s);
    let names: Vec<&str> = overlapping.map(|fault| fault.nemesis).collect();
    let names = if names.is_empty() { "no fault".to_owned() } else { names.join(", ") };
    format!("{names}, at {from_s:.1} s")
}

/// The observations of a campaign.
#[derive(Clone, Debug, Serialize)]
pub struct Summary {
    /// Second by second.
    pub seconds: Vec<Sample>,
    /// Over the whole campaign.
    pub latency_p50_ms: f64,
    /// The same.
    pub latency_p99_ms: f64,
    /// By partition.
    pub reigns: BTreeMap<u32, Vec<Reign>>,
    /// In order.
    pub faults: Vec<Fault>,
    /// One for each partition whose leader was killed.
    pub gaps: Vec<Gap>,
    /// The longest pause of any partition, whatever its cause.
    pub longest_pause: Option<Pause>,
    /// The errors that clients received, and their counts.
    pub errors: BTreeMap<String, u64>,
}

impl Summary {
    /// How often a partition got another leader.
    pub fn leader_changes(&self) -> u64 {
        let changes =
            |reigns: &Vec<Reign>| reigns.windows(2).filter(|pair| pair[0].leader != pair[1].leader).count();
        self.reigns.values().map(changes).sum::<usize>() as u64
    }

    /// A quantile of the gaps, in ms; 0 without any.
    pub fn gap(&self, quantile: f64) -> f64 {
        let mut gaps: Vec<f64> = self.gaps.iter().map(|gap| gap.ms).collect();
        gaps.sort_by(f64::total_cmp);
        let rank = (quantile * gaps.len() as f64).ceil() as usize;
        gaps.get(rank.max(1) - 1).copied().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The gap is the silence that the kill falls into or that begins right behind it, not later ones.
    #[test]
    fn gaps_belong_to_their_kill() {
        let acks = [10, 1000, 1050, 4000, 4010, 9000];
        let at = |ms| gap(&acks, Duration::from_millis(ms));
        assert_eq!(at(103), Some(295.0), "on the way at 105 ms, then silence until 400 ms");
        assert_eq!(at(200), Some(295.0));
        assert_eq!(at(0), None, "nothing was acknowledged before");
        assert_eq!(at(900), None, "nothing was acknowledged behind");
    }

    #[test]
    fn a_pause_names_the_faults_that_overlap_it() {
        let fault = |nemesis, from_s, to_s| Fault {
            nemesis,
            detail: String::new(),
            from_s,
            to_s,
            recovered_ms: None,
        };
        let faults = [fault("kill", 1.0, 3.0), fault("pause", 10.0, 15.0), fault("loss", 12.0, 15.0)];
        assert_eq!(faults_between(&faults, 9.9, 20.4), "pause, loss, at 9.9 s");
        assert_eq!(faults_between(&faults, 4.0, 6.0), "no fault, at 4.0 s");
    }

    /// Quantiles are values that occurred.
    #[test]
    fn quantiles_of_gaps() {
        let timeline = Timeline::new([0]);
        let mut summary = timeline.summary();
        assert_eq!(summary.gap(0.99), 0.0);
        summary.gaps = (1..=100).map(|n| Gap { partition: 0, at_s: 0.0, ms: f64::from(n) }).collect();
        assert_eq!((summary.gap(0.5), summary.gap(0.99)), (50.0, 99.0));
    }

    /// A leader is noted once a term, and changes count only when it is another one.
    #[test]
    fn reigns_are_noted_once() {
        let timeline = Timeline::new([0]);
        for (term, leader) in [(1, 1), (1, 1), (2, 1), (3, 2), (2, 1)] {
            timeline.leads(0, term, leader);
        }
        assert_eq!(timeline.leader(0), Some(2));
        let summary = timeline.summary();
        assert_eq!((summary.reigns[&0].len(), summary.leader_changes()), (3, 1));
    }
}
