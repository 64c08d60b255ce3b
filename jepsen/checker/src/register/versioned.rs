//! An object whose operations name versions. They are the witness of the order, so nothing is searched.
//!
//! Each operation has a *rank*: a change that made version v has 2v, a reading of v has 2v + 1. The
//! object is linearizable when each version has one value and one writer whose condition held, no
//! operation has a lower rank than one that had ended before it began, and every version that nobody
//! saw can have been made in time by an unknown change.

use std::collections::BTreeMap;

use super::{Object, is_change};
use crate::history::{Kind, Record};
use crate::sort::ConfirmedMax;
use crate::verdict::{Found, Violation, ViolationKind};

/// An operation, and what it says about the order.
#[derive(Clone, Copy)]
struct Seen {
    rank: u64,
    op: u32,
}

impl Seen {
    fn version(self) -> u64 {
        self.rank / 2
    }
}

pub(super) fn check(object: &Object<'_>, found: &mut Found) {
    let mut order = Order::new(object);
    if !order.one_change_a_version(found) {
        return;
    }
    order.close();
    order.real_time(found);
    let spare = order.unseen_versions(found);
    order.refusals(spare, found);
}

struct Order<'a> {
    object: &'a Object<'a>,
    records: &'a [Record],
    /// By rank; unknown changes whose value was seen are among them.
    seen: Vec<Seen>,
    /// Unknown changes whose value nobody saw.
    unseen: Vec<u32>,
    /// The latest invocation among `seen[..=i]`: version i + 1 wasn't there before it.
    begun: Vec<u64>,
    /// The earliest deadline among `seen[i..]`: its version was there by then.
    ended: Vec<u64>,
}

impl<'a> Order<'a> {
    fn new(object: &'a Object<'a>) -> Order<'a> {
        let rank = |(op, r): (u32, &Record)| {
            let version = r.offset.filter(|_| r.is_ok())?;
            let of_reading = match r.kind {
                Kind::Get | Kind::Notice => 1,
                Kind::Write | Kind::Swap => 0,
                _ => return None,
            };
            Some(Seen { rank: version.saturating_mul(2).saturating_add(of_reading), op })
        };
        let mut seen: Vec<Seen> = object.iter().filter_map(rank).collect();
        seen.sort_unstable_by_key(|s| (s.rank, s.op));
        let unseen = Vec::new();
        let begun = Vec::new();
        let ended = Vec::new();
        Order { object, records: object.records, seen, unseen, begun, ended }
    }

    fn record(&self, op: u32) -> Record {
        self.records[op as usize]
    }

    /// Finds the writer of every version that was seen; `false` when something is wrong already.
    fn one_change_a_version(&mut self, found: &mut Found) -> bool {
        let open = |(_, r): &(u32, &Record)| is_change(r) && r.may_have_happened();
        let mut writers: Vec<(u64, u32, bool)> =
            self.object.iter().filter(open).map(|(op, r)| (r.value, op, false)).collect();
        writers.sort_unstable();
        let mut found_writers = Vec::new();
        let mut sound = true;
        for same in self.seen.chunk_by(|a, b| a.version() == b.version()) {
            match self.writer(same, &mut writers) {
                Ok(Some(op)) => found_writers.push(Seen { rank: same[0].version() * 2, op }),
                Ok(None) => {}
                Err(violation) => {
                    sound = false;
                    found.push(violation);
                }
            }
        }
        let unknown = |w: &&(u64, u32, bool)| !w.2 && !self.records[w.1 as usize].is_ok();
        self.unseen = writers.iter().filter(unknown).map(|w| w.1).collect();
        self.seen.extend(found_writers);
        self.seen.sort_unstable_by_key(|s| (s.rank, s.op));
        sound
    }

    /// The unknown change that made the version of `same`, if it wasn't an acknowledged one.
    fn writer(&self, same: &[Seen], writers: &mut [(u64, u32, bool)]) -> Result<Option<u32>, Violation> {
        let first = self.record(same[0].op);
        let version = same[0].version();
        let wrong = |kind, ops, message| Err(Violation { kind, ops, message });
        if let Some(other) = same[1..].iter().find(|s| s.rank % 2 == 0) {
            let message = format!("version {version} was made twice");
            return wrong(ViolationKind::TwoChanges, vec![first, self.record(other.op)], message);
        }
        if let Some(other) = same.iter().map(|s| self.record(s.op)).find(|r| r.value != first.value) {
            let message = format!("version {version} has two values");
            return wrong(ViolationKind::TwoChanges, vec![first, other], message);
        }
        let start = self.object.start;
        if version <= start.version {
            if version == start.version && first.value == start.value && !is_change(&first) {
                return Ok(None);
            }
            let message = format!("version {version}, but the object began as {start:?}");
            return wrong(ViolationKind::NeverWritten, vec![first], message);
        }
        let at = writers.partition_point(|w| w.0 < first.value);
        let Some(writer) = writers.get_mut(at).filter(|w| w.0 == first.value) else {
            return Err(self.object.unwritten(first));
        };
        writer.2 = true;
        let change = self.record(writer.1);
        if change.is_ok() && change.offset != Some(version) {
            let message = format!("one change made version {:?} and is seen as {version}", change.offset);
            return wrong(ViolationKind::TwoChanges, vec![change, first], message);
        }
        if change.kind == Kind::Swap && change.epoch != version - 1 {
            let message = format!("a change on condition of version {} made {version}", change.epoch);
            return wrong(ViolationKind::ConditionIgnored, vec![change, first], message);
        }
        Ok((!change.is_ok()).then_some(writer.1))
    }

    /// Sums up by rank when operations began and ended.
    fn close(&mut self) {
        let records = self.records;
        let mut latest = 0;
        let mut earliest = u64::MAX;
        // A notice comes whenever it comes: it says that the version was there, not that none was above.
        let begun = |r: &Record| if r.kind == Kind::Notice { 0 } else { r.invoke };
        self.begun = (self.seen.iter())
            .map(|s| {
                latest = latest.max(begun(&records[s.op as usize]));
                latest
            })
            .collect();
        self.ended = (self.seen.iter().rev())
            .map(|s| {
                earliest = earliest.min(records[s.op as usize].deadline());
                earliest
            })
            .collect();
        self.ended.reverse();
    }

    fn real_time(&self, found: &mut Found) {
        let confirmed = self.seen.iter().filter(|s| self.record(s.op).is_ok());
        let confirmed =
            ConfirmedMax::new(confirmed.map(|s| (self.record(s.op).complete, s.rank, s.op)).collect());
        for seen in self.seen.iter().filter(|s| self.record(s.op).kind != Kind::Notice) {
            let record = self.record(seen.op);
            if let Some((rank, by)) = confirmed.before(record.invoke)
                && rank > seen.rank
            {
                let message =
                    format!("version {} after version {} had been confirmed", seen.version(), rank / 2);
                found.add(ViolationKind::Stale, vec![self.record(by), record], message);
            }
        }
        // A notice can't come before its version was made.
        let mut writer = None;
        for seen in &self.seen {
            let record = self.record(seen.op);
            if seen.rank % 2 == 0 {
                writer = Some((seen.version(), record));
            } else if let Some((version, writer)) = writer
                && version == seen.version()
                && record.complete < writer.invoke
            {
                let message = format!("version {version} was seen before anybody wrote it");
                found.add(ViolationKind::NeverWritten, vec![record, writer], message);
            }
        }
    }

    /// Every version up to the last was made by somebody. Those that nobody saw need an unknown change
    /// each, begun before a later version was confirmed; as that bound only grows, taking the earliest is best.
    /// Says whether an unknown change without a condition is left over.
    fn unseen_versions(&self, found: &mut Found) -> bool {
        let mut on_condition: BTreeMap<u64, u64> = BTreeMap::new();
        let mut free = Vec::new();
        for record in self.unseen.iter().map(|&op| self.record(op)) {
            if record.kind == Kind::Swap {
                let earliest = on_condition.entry(record.epoch).or_insert(record.invoke);
                *earliest = record.invoke.min(*earliest);
            } else {
                free.push(record.invoke);
            }
        }
        free.sort_unstable();
        let mut free = free.into_iter();
        let mut last = self.object.start.version;
        for (at, seen) in self.seen.iter().enumerate() {
            // So many can't be explained anyway; a wrong version may be any number.
            let missing = (last + 1..seen.version()).take(self.unseen.len() + 1);
            for version in missing {
                let in_time = |invoke: &u64| *invoke <= self.ended[at];
                if on_condition.get(&(version - 1)).is_some_and(in_time)
                    || free.next().is_some_and(|i| in_time(&i))
                {
                    continue;
                }
                let message = format!("version {version} was made by nobody who can have made it in time");
                found.add(ViolationKind::VersionLeftOut, vec![self.record(seen.op)], message);
                return true;
            }
            last = seen.version().max(last);
        }
        free.next().is_some()
    }

    /// A condition may be refused only if another version was there at some moment of the operation.
    fn refusals(&self, spare: bool, found: &mut Found) {
        for (op, refused) in self.object.iter().filter(|(_, r)| r.kind == Kind::Mismatch && r.is_ok()) {
            let version = refused.epoch;
            let from = self.seen.partition_point(|s| s.version() < version);
            let behind = self.seen.partition_point(|s| s.version() <= version);
            let was_there = version == self.object.start.version
                || version > self.object.start.version
                    && self.ended.get(from).is_some_and(|t| *t < refused.invoke);
            if !was_there {
                continue;
            }
            let begun = behind.checked_sub(1).map_or(0, |at| self.begun[at]);
            let next = self.seen.get(behind).map(|s| (s.version(), self.record(s.op)));
            let may_end = match next {
                Some((next, writer)) if next == version + 1 && is_change(&writer) => writer.invoke,
                Some(_) => 0,
                None => self.earliest_change_on(version, spare),
            };
            if begun.max(may_end) > refused.complete {
                let cause = self.seen.get(from).map(|s| self.record(s.op));
                let message = format!("version {version} was there all the time that the change took");
                let ops = cause.into_iter().chain([self.record(op)]).collect();
                found.add(ViolationKind::RefusedWithoutCause, ops, message);
            }
        }
    }

    /// When an unknown change can have ended the last version that was seen.
    fn earliest_change_on(&self, version: u64, spare: bool) -> u64 {
        let fits = |r: &Record| if r.kind == Kind::Write { spare } else { r.epoch == version };
        let changes = self.unseen.iter().map(|&op| self.record(op)).filter(fits);
        changes.map(|r| r.invoke).min().unwrap_or(u64::MAX)
    }
}
