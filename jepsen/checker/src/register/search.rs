//! An object for which no witness says the order: all orders that are possible, as a frontier (Wing and
//! Gong's search in Lowe's form, without going back).
//!
//! The events of the history are walked once. A *configuration* is what the object may be by now, with
//! the set of open operations that have taken effect. When an operation ends, it must have taken effect:
//! each configuration in which it hasn't is replaced by all that follow from it through open changes. No
//! configuration left means that there is no legal order.
//!
//! Three things keep the frontier small without losing an order: a reading takes effect as soon as it
//! fits, as it changes nothing; an unknown change is dropped once nobody can notice it any more; and
//! configurations that are equal are one.
//!
//! Not here: notices, which say nothing about when they were true (`register.rs` looks for holes).

use std::collections::{BTreeMap, BTreeSet, HashSet};

use super::{Object, State, is_change};
use crate::history::{Kind, Record};
use crate::verdict::{Found, ViolationKind};

/// More operations can't be open at a time.
const OPEN_MAX: usize = 64;
/// How many states may be looked at to make an explanation smaller.
const SHRINK_STATES_MAX: u64 = 2_000_000;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Configuration {
    state: State,
    /// A bit for each open operation that has taken effect.
    done: u64,
}

/// An event of an operation; the order is that of events at one time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Begins,
    Ends,
    /// Nobody can notice any more whether it has happened.
    Fades,
}

enum Outcome {
    Holds,
    /// Nothing explains this operation. The state and time from which everything else follows.
    Fails {
        at: u32,
        from: (State, u64),
    },
    /// Why there is no answer.
    Open(String),
}

pub(super) fn check(
    object: &Object<'_>,
    versions: bool,
    states_max: u64,
    found: &mut Found,
) -> Option<String> {
    let of_search = |r: &Record| {
        let reading = matches!(r.kind, Kind::Get | Kind::Mismatch) && r.is_ok();
        reading || is_change(r) && r.may_have_happened()
    };
    let ops: Vec<u32> = object.iter().filter(|(_, r)| of_search(r)).map(|(op, _)| op).collect();
    if let Some(seen) = from_nowhere(object, &ops) {
        found.push(object.unwritten(seen));
        return None;
    }
    let search = |ops: &[u32], start, states_max| {
        Search { records: object.records, versions, states_left: states_max, open: Vec::new() }
            .run(ops, start)
    };
    match search(&ops, object.start, states_max) {
        Outcome::Holds => None,
        Outcome::Open(why) => {
            let first = object.records[object.ops[0] as usize];
            Some(format!("object {} of partition {}: {why}", first.key, first.partition))
        }
        Outcome::Fails { at, from: (start, since) } => {
            let end = object.records[at as usize].complete;
            let record = |op: u32| &object.records[op as usize];
            let of_part = |&op: &u32| record(op).deadline() >= since && record(op).invoke <= end;
            let part: Vec<u32> = ops.iter().copied().filter(of_part).collect();
            let fails = |ops: &[u32]| matches!(search(ops, start, 100_000), Outcome::Fails { .. });
            let kept = shrink(object.records, versions, part, fails);
            let began = |op: &u32| {
                let r = record(*op);
                is_change(r) && r.value == start.value && r.invoke < since && !kept.contains(op)
            };
            let before = ops.iter().rfind(|op| began(op));
            let ops = before.into_iter().chain(&kept).map(|&op| *record(op)).collect();
            let message = format!("no order explains these, from value {:#x} on", start.value);
            found.add(ViolationKind::NoOrder, ops, message);
            None
        }
    }
}

/// A reading of what nobody can have written, which needs no search.
fn from_nowhere(object: &Object<'_>, ops: &[u32]) -> Option<Record> {
    let record = |op: &u32| object.records[*op as usize];
    let mut written: Vec<u64> = ops.iter().map(record).filter(is_change).map(|r| r.value).collect();
    written.push(object.start.value);
    written.sort_unstable();
    ops.iter().map(record).find(|r| r.kind == Kind::Get && written.binary_search(&r.value).is_err())
}

struct Search<'a> {
    records: &'a [Record],
    /// Whether versions count.
    versions: bool,
    states_left: u64,
    /// By slot; a free one in between is `None`.
    open: Vec<Option<u32>>,
}

impl Search<'_> {
    fn run(mut self, ops: &[u32], start: State) -> Outcome {
        let mut frontier = vec![Configuration { state: start, done: 0 }];
        let mut seen = HashSet::new();
        let mut from = (start, 0);
        for (time, event, op) in self.events(ops) {
            if event == Event::Begins {
                if !self.begin(op) {
                    return Outcome::Open(format!("more than {OPEN_MAX} operations are open at a time"));
                }
                for configuration in &mut frontier {
                    *configuration = self.read(*configuration);
                }
                continue;
            }
            let Some(slot) = self.open.iter().position(|o| *o == Some(op)) else { continue };
            if event == Event::Ends {
                match self.finish(slot, &mut frontier, &mut seen) {
                    Some(next) if next.is_empty() => return Outcome::Fails { at: op, from },
                    Some(next) => frontier = next,
                    None => return Outcome::Open("too many orders are possible".to_owned()),
                }
            }
            self.free(slot);
            for configuration in &mut frontier {
                configuration.done &= !(1 << slot);
            }
            if frontier.len() > 1 {
                empty(&mut seen);
                frontier.retain(|configuration| seen.insert(*configuration));
            }
            // The open operations haven't changed anything: all later states follow from this state.
            if let [only] = frontier[..]
                && self.changed(only).next().is_none()
            {
                from = (only.state, time.saturating_add(1));
            }
        }
        Outcome::Holds
    }

    /// Gives an operation a slot; `false` when there is none.
    fn begin(&mut self, op: u32) -> bool {
        match self.open.iter().position(Option::is_none) {
            Some(slot) => self.open[slot] = Some(op),
            None if self.open.len() < OPEN_MAX => self.open.push(Some(op)),
            None => return false,
        }
        true
    }

    fn free(&mut self, slot: usize) {
        self.open[slot] = None;
        while self.open.last().is_some_and(Option::is_none) {
            self.open.pop();
        }
    }

    /// Open changes that have taken effect.
    fn changed(&self, configuration: Configuration) -> impl Iterator<Item = u32> {
        let done =
            self.open.iter().enumerate().filter(move |(slot, _)| configuration.done & (1 << slot) != 0);
        done.filter_map(|(_, op)| *op).filter(|&op| is_change(&self.records[op as usize]))
    }

    /// When operations begin, end and stop to matter, in order.
    fn events(&self, ops: &[u32]) -> Vec<(u64, Event, u32)> {
        let record = |op: u32| &self.records[op as usize];
        // Until when somebody can tell whether a value was there.
        let mut noticed: BTreeMap<u64, u64> = BTreeMap::new();
        let mut any_counts = self.versions;
        for r in ops.iter().map(|&op| record(op)) {
            let value = match r.kind {
                Kind::Get => r.value,
                Kind::Swap => r.epoch,
                Kind::Mismatch => {
                    any_counts = true;
                    continue;
                }
                _ => continue,
            };
            let until = noticed.entry(value).or_default();
            *until = r.deadline().max(*until);
        }
        let mut events = Vec::with_capacity(ops.len() * 2);
        for &op in ops {
            let r = record(op);
            if r.is_ok() {
                events.extend([(r.invoke, Event::Begins, op), (r.complete, Event::Ends, op)]);
            } else if any_counts {
                events.push((r.invoke, Event::Begins, op));
            } else if let Some(until) = noticed.get(&r.value).filter(|until| **until >= r.invoke) {
                events.extend([(r.invoke, Event::Begins, op), (*until, Event::Fades, op)]);
            }
        }
        events.sort_unstable();
        events
    }

    /// All configurations in which the operation in `slot` has taken effect; `None` when there are too many.
    fn finish(
        &mut self,
        slot: usize,
        frontier: &mut Vec<Configuration>,
        seen: &mut HashSet<Configuration>,
    ) -> Option<Vec<Configuration>> {
        let mut finished = Vec::new();
        empty(seen);
        while let Some(configuration) = frontier.pop() {
            if configuration.done & (1 << slot) != 0 {
                finished.push(configuration);
                continue;
            }
            for (place, op) in self.open.iter().enumerate() {
                let Some(op) = op.filter(|_| configuration.done & (1 << place) == 0) else { continue };
                let Some(state) = self.change(configuration.state, &self.records[op as usize]) else {
                    continue;
                };
                let next = self.read(Configuration { state, done: configuration.done | 1 << place });
                if seen.insert(next) {
                    frontier.push(next);
                }
            }
            self.states_left = self.states_left.checked_sub(1)?;
        }
        Some(finished)
    }

    /// The state behind a change, `None` when it can't have been done in this one.
    fn change(&self, state: State, r: &Record) -> Option<State> {
        if !is_change(r) || r.kind == Kind::Swap && r.epoch != self.named(state) {
            return None;
        }
        let version = if self.versions { state.version + 1 } else { 0 };
        let answered = r.offset.filter(|_| r.is_ok() && self.versions);
        answered.is_none_or(|answer| answer == version).then_some(State { version, value: r.value })
    }

    /// The value that a condition names.
    fn named(&self, state: State) -> u64 {
        if self.versions { state.version } else { state.value }
    }

    /// Lets all open readings take effect that fit.
    fn read(&self, mut configuration: Configuration) -> Configuration {
        let state = configuration.state;
        for (place, op) in self.open.iter().enumerate() {
            let Some(r) = op.map(|op| &self.records[op as usize]) else { continue };
            let fits = match r.kind {
                Kind::Get => r.value == state.value && r.offset.is_none_or(|v| v == state.version),
                Kind::Mismatch => r.epoch != self.named(state),
                _ => false,
            };
            configuration.done |= u64::from(fits) << place;
        }
        configuration
    }
}

/// Clearing a set costs as much as it once held.
fn empty(seen: &mut HashSet<Configuration>) {
    if seen.capacity() > 1024 { *seen = HashSet::new() } else { seen.clear() }
}

/// Removes the operations that aren't needed for the contradiction. The rest proves it by itself: a change is removed
/// only if no remaining operation can have observed it.
fn shrink(
    records: &[Record],
    versions: bool,
    mut kept: Vec<u32>,
    fails: impl Fn(&[u32]) -> bool,
) -> Vec<u32> {
    let mut budget = SHRINK_STATES_MAX;
    let mut size = kept.len().div_ceil(2);
    while size > 0 {
        let before = kept.len();
        let mut at = 0;
        while at < kept.len() {
            let end = (at + size).min(kept.len());
            let without: Vec<u32> = kept[..at].iter().chain(&kept[end..]).copied().collect();
            let Some(left) = budget.checked_sub(kept.len() as u64) else { return kept };
            budget = left;
            if unnoticed(records, versions, &kept[at..end], &without) && fails(&without) {
                kept = without;
            } else {
                at = end;
            }
        }
        if size > 1 || kept.len() == before {
            size /= 2;
        }
    }
    kept
}

fn unnoticed(records: &[Record], versions: bool, gone: &[u32], kept: &[u32]) -> bool {
    let changes: BTreeSet<u64> =
        gone.iter().map(|&op| &records[op as usize]).filter(|r| is_change(r)).map(|r| r.value).collect();
    let notices = |r: &Record| match r.kind {
        Kind::Get => changes.contains(&r.value),
        Kind::Swap => changes.contains(&r.epoch),
        Kind::Mismatch => true,
        _ => false,
    };
    changes.is_empty() || !versions && !kept.iter().any(|&op| notices(&records[op as usize]))
}
