//! Checks how functions process records (P15): for a function that counts the records of each device in the partition's
//! own state, the count is the number of records that were sent, each once.
//!
//! Checked, per (partition, device), against the `send`s of the same history:
//! 1. A total is at most the number of sends that can have happened by then.
//! 2. A total never goes back.
//! 3. Once everything is processed, a total holds every acknowledged value. A value that a client sent twice
//!    may count once or twice, as the log may hold it once or twice (P5).
//!
//! Rules for recorders: `processed` comes once per partition, when the function's checkpoint has reached the
//! end of the log after the last fault; then the total of each device is read once more.
//!
//! Not here: checkpoints of functions, which `checkpoint.rs` checks as those of any consumer group.

use std::collections::BTreeMap;

use crate::history::{History, Kind, Record};
use crate::sort::{ConfirmedMax, sorted_by};
use crate::verdict::{Found, Verdict, Violation, ViolationKind};

/// The minimum that a history of functions must contain to be meaningful.
#[derive(Clone, Copy, Debug)]
pub struct FunctionRules {
    /// Fewer totals than this are vacuous. Default 1.
    pub totals_min: u64,
}

impl Default for FunctionRules {
    fn default() -> FunctionRules {
        FunctionRules { totals_min: 1 }
    }
}

/// Checks what functions made of the records in `history` (P15).
pub fn check_functions(history: &History, rules: &FunctionRules) -> Verdict {
    if let Some(unknown) = history.impossible() {
        return unknown;
    }
    let (found, open) = check(history);
    if let Some(invalid) = Verdict::of(found) {
        return invalid;
    }
    if let Some(why) = open {
        return Verdict::Unknown(why);
    }
    let totals = history.confirmed(&[Kind::Total]);
    Verdict::enough(totals, rules.totals_min, "totals were read").unwrap_or(Verdict::Valid)
}

/// All violations that were found, at most 16 of each kind.
pub fn function_violations(history: &History) -> Vec<Violation> {
    check(history).0
}

fn check(history: &History) -> (Vec<Violation>, Option<String>) {
    let records = history.records();
    // The partitions that a function works on, and from when on it has seen everything.
    let mut processed: BTreeMap<u32, Option<&Record>> = BTreeMap::new();
    for r in records.iter().filter(|r| r.is_ok()) {
        match r.kind {
            Kind::Total => drop(processed.entry(r.partition).or_default()),
            Kind::Processed => drop(processed.insert(r.partition, Some(r))),
            _ => {}
        }
    }
    let wanted =
        |r: &Record| matches!(r.kind, Kind::Send | Kind::Total) && processed.contains_key(&r.partition);
    let ops = sorted_by(history, wanted, |r| (r.partition, r.key));
    let place = |i: u32| (records[i as usize].partition, records[i as usize].key);
    let mut found = Found::default();
    let mut open = None;
    for one in ops.chunk_by(|&a, &b| place(a) == place(b)) {
        let (partition, device) = place(one[0]);
        totals(records, one, &mut found);
        let why = match processed.get(&partition).copied().flatten() {
            Some(end) if everything(records, one, end, &mut found) => None,
            Some(_) => Some(format!("the total of device {device} in partition {partition} was not read")),
            None => Some(format!("the records of partition {partition} were not processed to the end")),
        };
        open = open.or(why);
    }
    (found.into_vec(), open)
}

/// No total is too high, and none goes back.
fn totals(records: &[Record], ops: &[u32], found: &mut Found) {
    let of_kind = |kind| {
        let all = ops.iter().map(|&i| (i, &records[i as usize]));
        all.filter(move |(_, r)| r.kind == kind)
    };
    let sends: Vec<u64> =
        of_kind(Kind::Send).filter(|(_, r)| r.may_have_happened()).map(|(_, r)| r.invoke).collect();
    let confirmed = of_kind(Kind::Total).filter(|(_, r)| r.is_ok());
    let highest = ConfirmedMax::new(confirmed.clone().map(|(i, r)| (r.complete, r.value, i)).collect());
    for (_, total) in confirmed {
        let sent = sends.partition_point(|invoke| *invoke <= total.complete) as u64;
        if total.value > sent {
            let message = format!("{} records were counted, {sent} can have been sent", total.value);
            found.add(ViolationKind::WrongTotal, vec![*total], message);
        }
        if let Some((before, by)) = highest.before(total.invoke)
            && before > total.value
        {
            let message = format!("a total went back from {before} to {}", total.value);
            found.add(ViolationKind::WrongTotal, vec![records[by as usize], *total], message);
        }
    }
}

/// Totals behind the end hold every acknowledged value; `false` when there is none to look at.
fn everything(records: &[Record], ops: &[u32], end: &Record, found: &mut Found) -> bool {
    let ops = || ops.iter().map(|&i| &records[i as usize]).filter(|r| r.is_ok());
    let sends = ops().filter(|r| r.kind == Kind::Send && r.complete <= end.invoke);
    let mut values: Vec<u64> = sends.map(|r| r.value).collect();
    values.sort_unstable();
    values.dedup();
    let mut last = ops().filter(|r| r.kind == Kind::Total && r.invoke >= end.complete).peekable();
    if last.peek().is_none() {
        return values.is_empty();
    }
    for total in last.filter(|total| total.value < values.len() as u64) {
        let message = format!("{} records were acknowledged, {} are counted", values.len(), total.value);
        found.add(ViolationKind::WrongTotal, vec![*end, *total], message);
    }
    true
}
