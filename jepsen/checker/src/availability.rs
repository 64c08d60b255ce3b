//! Availability (P17): how long nothing was acknowledged although somebody asked.
//!
//! Looks at changes alone (records, checkpoints, objects, commands, sessions), per partition. A *gap* ends
//! with an acknowledgement. It begins with the one before it, or later, when nobody was asking then:
//!
//! ```text
//!   client 1  ├ok┤      ├────── no answer ──────┤
//!   client 2             ├─ refused ─┤  ├──── ok ───┤
//!                        ◄────────── gap ──────────►
//! ```
//!
//! For each `fault` of the history: the longest gap that touches the time from its beginning to the next
//! fault, and the first acknowledgement of something that was asked for after it. A fault says nothing
//! about which partitions it hits; the figure of one is that of the partition which suffered most.
//!
//! A claim isn't a change in this sense: it waits until whoever has the partition releases it.
//!
//! Not here: latency, which a history shows only for those who waited.

use std::collections::BTreeMap;
use std::fmt;

use crate::history::{History, Kind, Outcome, Record};
use crate::sort::{LeastAbove, sorted_by};
use crate::verdict::{Verdict, Violation, ViolationKind};

/// The availability that a run with faults must reach.
#[derive(Clone, Copy, Debug)]
pub struct AvailabilityRules {
    /// A longer gap than this breaks the promise, in nanoseconds. Default 2 s.
    pub gap_ns_max: u64,
    /// Fewer faults than this are vacuous. Default 1.
    pub faults_min: u64,
}

impl Default for AvailabilityRules {
    fn default() -> AvailabilityRules {
        AvailabilityRules { gap_ns_max: 2_000_000_000, faults_min: 1 }
    }
}

/// A time without acknowledgement, in nanoseconds on the clock of the run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gap {
    /// Where.
    pub partition: u32,
    /// When somebody began to wait in vain.
    pub from: u64,
    /// When something was acknowledged, or the last one gave up.
    pub to: u64,
}

impl Gap {
    /// How long it is.
    pub fn ns(&self) -> u64 {
        self.to.saturating_sub(self.from)
    }
}

/// The effect of a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Recovery {
    /// The fault.
    pub fault: Record,
    /// The longest gap that touches the time up to the next fault.
    pub gap: Option<Gap>,
    /// From the fault to the first acknowledgement of something asked for after it, in the slowest
    /// partition; `None` when a partition had none.
    pub first_ack_ns: Option<u64>,
}

/// The figures of one history.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Availability {
    /// The longest gap of all.
    pub longest: Option<Gap>,
    /// For each fault, in order.
    pub recoveries: Vec<Recovery>,
    /// Changes that were acknowledged.
    pub acknowledged: u64,
    /// Changes that were refused.
    pub failed: u64,
    /// Changes of which nobody knows.
    pub unknown: u64,
}

impl Availability {
    /// The gap in nanoseconds that `percent` of the faults stay within; 0 without faults.
    pub fn gap_ns(&self, percent: usize) -> u64 {
        let mut gaps: Vec<u64> = self.recoveries.iter().map(|r| r.gap.map_or(0, |gap| gap.ns())).collect();
        gaps.sort_unstable();
        let rank = (gaps.len() * percent.min(100)).div_ceil(100);
        gaps.get(rank.max(1) - 1).copied().unwrap_or(0)
    }
}

impl fmt::Display for Availability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = |ns: u64| ns / 1_000_000;
        let ok = self.acknowledged;
        let failed = self.failed;
        let unknown = self.unknown;
        write!(f, "{ok} changes acknowledged, {failed} refused, {unknown} unknown")?;
        if let Some(gap) = self.longest {
            write!(f, "; longest gap {} ms on partition {}", ms(gap.ns()), gap.partition)?;
        }
        if !self.recoveries.is_empty() {
            let p50 = ms(self.gap_ns(50));
            let p99 = ms(self.gap_ns(99));
            write!(f, "; {} faults, gap p50 {p50} ms, p99 {p99} ms", self.recoveries.len())?;
        }
        Ok(())
    }
}

/// Checks that no gap is longer than allowed (P17).
pub fn check_availability(history: &History, rules: &AvailabilityRules) -> Verdict {
    if let Some(unknown) = history.impossible() {
        return unknown;
    }
    let measured = measure_availability(history);
    if let Some(gap) = measured.longest.filter(|gap| gap.ns() > rules.gap_ns_max) {
        let waited = |r: &&Record| {
            let touches = r.complete > gap.from && r.invoke < gap.to;
            is_change(r) && r.partition == gap.partition && touches
        };
        // The first who waited shows it; a long gap may hold thousands.
        let ops = history.records().iter().filter(waited).take(1).copied().collect();
        let message = format!("nothing was acknowledged from {} to {} ns", gap.from, gap.to);
        return Verdict::Invalid(Box::new(Violation { kind: ViolationKind::Unavailable, ops, message }));
    }
    Verdict::enough(measured.acknowledged, 1, "changes were acknowledged")
        .or_else(|| {
            Verdict::enough(measured.recoveries.len() as u64, rules.faults_min, "faults were recorded")
        })
        .unwrap_or(Verdict::Valid)
}

/// Measures gaps and recoveries.
pub fn measure_availability(history: &History) -> Availability {
    let records = history.records();
    let faults: Vec<Record> =
        records.iter().filter(|r| r.kind == Kind::Fault && r.is_ok()).copied().collect();
    let fault = |fault| Recovery { fault, gap: None, first_ack_ns: Some(0) };
    let mut all = Availability { recoveries: faults.into_iter().map(fault).collect(), ..Default::default() };
    for r in records.iter().filter(|r| is_change(r)) {
        match r.outcome {
            Outcome::Ok => all.acknowledged += 1,
            Outcome::Failed => all.failed += 1,
            Outcome::Unknown => all.unknown += 1,
        }
    }
    // By completion within each partition.
    let ops = sorted_by(history, is_change, |r| (r.partition, r.complete));
    for one in ops.chunk_by(|&a, &b| records[a as usize].partition == records[b as usize].partition) {
        let gaps = gaps(records, one);
        let longest = all.longest.iter().chain(&gaps).copied().max_by_key(|gap| gap.ns());
        all.longest = longest;
        recoveries(records, one, &gaps, &mut all.recoveries);
    }
    all
}

fn is_change(r: &Record) -> bool {
    use Kind::{Abandon, Checkpoint, Complete, Connect, Disable, Enable, Enqueue, Reject, Send, Swap, Write};
    matches!(
        r.kind,
        Send | Checkpoint | Write | Swap | Enqueue | Complete | Reject | Abandon | Connect | Disable | Enable
    )
}

/// All gaps of one partition in order; `ops` are its changes by completion.
fn gaps(records: &[Record], ops: &[u32]) -> Vec<Gap> {
    let record = |op: u32| &records[op as usize];
    let step = |&op: &u32| (record(op).complete, record(op).invoke, op);
    // The operations that were waiting after a given time, and since when.
    let waiting = LeastAbove::new(ops.iter().map(step).collect());
    let partition = record(ops[0]).partition;
    let mut last = None;
    let mut gaps = Vec::new();
    let end = ops.last().map(|&op| record(op).complete);
    let acknowledged = ops.iter().map(|&op| record(op)).filter(|r| r.is_ok()).map(|r| r.complete);
    for to in acknowledged.chain(end) {
        if let Some((since, _)) = waiting.after(last) {
            gaps.push(Gap { partition, from: since.max(last.unwrap_or(0)), to });
        }
        last = Some(to);
    }
    gaps
}

fn recoveries(records: &[Record], ops: &[u32], gaps: &[Gap], recoveries: &mut [Recovery]) {
    let confirmed = ops.iter().filter(|&&op| records[op as usize].is_ok());
    let step = |&op: &u32| (records[op as usize].invoke, records[op as usize].complete, op);
    let answered = LeastAbove::new(confirmed.map(step).collect());
    for recovery in recoveries.iter_mut() {
        let since = recovery.fault.invoke;
        let first = answered.after(Some(since)).map(|(complete, _)| complete - since);
        recovery.first_ack_ns = recovery.first_ack_ns.zip(first).map(|(a, b)| a.max(b));
    }
    let begins: Vec<u64> = recoveries.iter().map(|r| r.fault.invoke).collect();
    for gap in gaps {
        // From the fault that was the last one at the gap's beginning to the last one within it.
        let first = begins.partition_point(|begin| *begin <= gap.from).saturating_sub(1);
        let behind = begins.partition_point(|begin| *begin < gap.to);
        for recovery in recoveries.iter_mut().take(behind).skip(first) {
            if recovery.gap.is_none_or(|longest| longest.ns() < gap.ns()) {
                recovery.gap = Some(*gap);
            }
        }
    }
}

/// The longest gap of each partition, for reports.
pub fn longest_gaps(history: &History) -> BTreeMap<u32, Gap> {
    let records = history.records();
    let ops = sorted_by(history, is_change, |r| (r.partition, r.complete));
    let partitions = ops.chunk_by(|&a, &b| records[a as usize].partition == records[b as usize].partition);
    let longest = partitions.filter_map(|one| gaps(records, one).into_iter().max_by_key(|gap| gap.ns()));
    longest.map(|gap| (gap.partition, gap)).collect()
}
