//! Objects that are read and changed as a whole: twins (P9), identities (P10), settings, retained messages.
//!
//! An object is a (partition, key). It begins as its `init` says, or as 0, which stands for absent, at
//! version 0. Each change that is accepted adds one to the version; a `swap` is accepted only at the
//! version (or, without versions, the value) that it names. Three ways to check one, the cheapest that fits:
//!
//! | what the operations hold                    | how                                        | cost        |
//! |---------------------------------------------|--------------------------------------------|-------------|
//! | a version each, values that are written once | versions say the order (`versioned.rs`)    | O(n log n)  |
//! | no versions, no conditions, values as above  | zones of values (`zones.rs`)               | O(n log n)  |
//! | anything else                               | all orders that are possible (`search.rs`) | O(n · 2^c)  |
//!
//! where c is how many changes are open at a time; unknown ones stay open as long as they can matter.
//!
//! Rules for recorders: an object that is deleted and made again with versions from 1 on gets a new key; a deletion is
//! a change to 0. A change that a condition refused is a `mismatch`; a change refused for another reason is a failed
//! `write` or `swap`. A subscriber that reconnects is a new process.
//!
//! Not promised: with versions, refusals are checked one by one; two that exclude each other may pass.

mod search;
mod versioned;
mod zones;

use crate::history::{History, Kind, Record};
use crate::sort::sorted_by;
use crate::verdict::{Found, Verdict, Violation, ViolationKind};

/// The minimum that a history of objects must contain to be meaningful, and how long to search.
#[derive(Clone, Copy, Debug)]
pub struct RegisterRules {
    /// Fewer accepted changes than this are vacuous. Default 1.
    pub changes_min: u64,
    /// Fewer readings (notices included) than this are vacuous. Default 1.
    pub reads_min: u64,
    /// How many states the search may look at for one object before it answers "unknown". Default
    /// 20 million, some seconds.
    pub states_max: u64,
}

impl Default for RegisterRules {
    fn default() -> RegisterRules {
        RegisterRules { changes_min: 1, reads_min: 1, states_max: 20_000_000 }
    }
}

/// Checks every object in `history` (P9, P10).
pub fn check_registers(history: &History, rules: &RegisterRules) -> Verdict {
    if let Some(unknown) = history.impossible() {
        return unknown;
    }
    let (found, open) = check(history, rules);
    if let Some(invalid) = Verdict::of(found) {
        return invalid;
    }
    if let Some(why) = open {
        return Verdict::Unknown(why);
    }
    let changes = history.confirmed(&[Kind::Write, Kind::Swap]);
    let reads = history.confirmed(&[Kind::Get, Kind::Notice]);
    Verdict::enough(changes, rules.changes_min, "changes were accepted")
        .or_else(|| Verdict::enough(reads, rules.reads_min, "objects were read"))
        .unwrap_or(Verdict::Valid)
}

/// All violations that were found, at most 16 of each kind.
pub fn register_violations(history: &History) -> Vec<Violation> {
    check(history, &RegisterRules::default()).0
}

/// Violations, and the first reason for which an object could not be checked.
fn check(history: &History, rules: &RegisterRules) -> (Vec<Violation>, Option<String>) {
    use Kind::{Get, Init, Mismatch, Notice, Swap, Write};
    let wanted = |r: &Record| matches!(r.kind, Init | Get | Write | Swap | Mismatch | Notice);
    let ops = sorted_by(history, wanted, |r| (r.partition, r.key));
    let records = history.records();
    let object = |i: u32| (records[i as usize].partition, records[i as usize].key);
    let mut found = Found::default();
    let mut open = None;
    for one in ops.chunk_by(|&a, &b| object(a) == object(b)) {
        let why = Object::new(records, one).check(rules, &mut found);
        open = open.or(why);
    }
    (found.into_vec(), open)
}

/// The state of an object at some moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    version: u64,
    value: u64,
}

/// The operations of one object, in the order of the history.
struct Object<'a> {
    records: &'a [Record],
    ops: &'a [u32],
    start: State,
}

impl<'a> Object<'a> {
    fn new(records: &'a [Record], ops: &'a [u32]) -> Object<'a> {
        let init = ops.iter().map(|&i| &records[i as usize]).find(|r| r.kind == Kind::Init);
        let start = init.map(|r| State { version: r.offset.unwrap_or(0), value: r.value });
        Object { records, ops, start: start.unwrap_or_default() }
    }

    fn iter(&self) -> impl Iterator<Item = (u32, &'a Record)> {
        let records = self.records;
        self.ops.iter().map(move |&i| (i, &records[i as usize]))
    }

    fn check(&self, rules: &RegisterRules, found: &mut Found) -> Option<String> {
        let mut with = false;
        let mut without = false;
        let mut conditions = false;
        for (_, r) in self.iter() {
            conditions |= matches!(r.kind, Kind::Swap | Kind::Mismatch);
            if r.is_ok() && matches!(r.kind, Kind::Get | Kind::Write | Kind::Swap) {
                with |= r.offset.is_some();
                without |= r.offset.is_none();
            }
            with |= r.kind == Kind::Init && r.offset.is_some();
        }
        let once = self.values_are_written_once();
        if with {
            self.notices(found);
        }
        match (with, without) {
            (true, false) if once => versioned::check(self, found),
            (false, _) if once && !conditions => zones::check(self, found),
            _ => return search::check(self, with, rules.states_max, found),
        }
        None
    }

    fn values_are_written_once(&self) -> bool {
        let written = |r: &&Record| is_change(r) && r.may_have_happened();
        let mut values: Vec<u64> = self.iter().map(|(_, r)| r).filter(written).map(|r| r.value).collect();
        values.push(self.start.value);
        let count = values.len();
        values.sort_unstable();
        values.dedup();
        values.len() == count
    }

    /// A subscriber is told of every version behind what it has read or been told of.
    fn notices(&self, found: &mut Found) {
        let shows_version =
            |r: &Record| r.is_ok() && r.offset.is_some() && matches!(r.kind, Kind::Get | Kind::Notice);
        let mut ops: Vec<u32> = self.iter().filter(|(_, r)| shows_version(r)).map(|(i, _)| i).collect();
        if !ops.iter().any(|&i| self.records[i as usize].kind == Kind::Notice) {
            return;
        }
        ops.sort_by_key(|&i| self.records[i as usize].process);
        let process = |i: u32| self.records[i as usize].process;
        for subscriber in ops.chunk_by(|&a, &b| process(a) == process(b)) {
            let mut last: Option<Record> = None;
            for &op in subscriber {
                let record = self.records[op as usize];
                let (Some(version), before) = (record.offset, last.and_then(|r| r.offset)) else { continue };
                if record.kind == Kind::Notice
                    && let (Some(last), Some(before)) = (last, before)
                    && version > before.saturating_add(1)
                {
                    let message = format!("told of version {version} after {before}, and of none between");
                    found.add(ViolationKind::NoticeMissed, vec![last, record], message);
                }
                // A reading counts only until the first notice: it may be ahead of those in flight.
                if record.kind == Kind::Notice || last.is_none() {
                    last = Some(record);
                }
            }
        }
    }

    /// Why a value can't have been seen: nobody wrote it, or its writing was refused.
    fn unwritten(&self, seen: Record) -> Violation {
        let refused = self.iter().map(|(_, r)| *r).find(|r| is_change(r) && r.value == seen.value);
        let (kind, why) = match refused {
            Some(_) => (ViolationKind::RefusedChangeSeen, "whose writing had been refused"),
            None => (ViolationKind::NeverWritten, "which nobody wrote"),
        };
        let message = format!("{:#x} was seen, {why}", seen.value);
        Violation { kind, ops: refused.into_iter().chain([seen]).collect(), message }
    }
}

fn is_change(r: &Record) -> bool {
    matches!(r.kind, Kind::Write | Kind::Swap)
}
