//! Checks the history and the replicas: promises P4, P5, P9 to P13 of the device workload.

use std::collections::{BTreeMap, BTreeSet};

use fleetline_devices::level_limits::DELIVERIES_MAX;
use fleetline_devices::{Outcome, Settle};

use super::device::LOCK_MS;
use super::history::{History, Locked, Settled};
use super::register::{RegisterOp, Request, Response, check_register};
use crate::account::Stored;

/// The final state of one replica.
#[derive(Clone, Debug, Default)]
pub(crate) struct Replica {
    /// Records of devices, in order.
    pub(crate) records: Vec<Stored>,
    /// The final version and value of each register, by name.
    pub(crate) registers: BTreeMap<String, (u64, String)>,
    /// The ids of queued commands.
    pub(crate) waiting: Vec<String>,
    /// The ids and outcomes of finished commands.
    pub(crate) ended: Vec<(String, Outcome)>,
    /// Events that left the outbox.
    pub(crate) events: u64,
    /// The bodies of the events that are still in the outbox.
    pub(crate) unsent: Vec<String>,
}

/// Checks the history against one replica. Set `exact` if all clocks agree. Lock times are then checked to the
/// millisecond.
pub(crate) fn check(history: &History, replica: &Replica, exact: bool) -> Result<(), String> {
    for (name, (version, value)) in &replica.registers {
        let mut ops = history.registers.get(name).cloned().unwrap_or_default();
        // The final state counts as a read that began after all other operations had ended.
        let invoked = u64::MAX - 1;
        let completed = Some(u64::MAX);
        let span = super::history::Span { invoked, completed };
        ops.push(RegisterOp {
            span,
            request: Request::Read,
            response: Response::Is(*version, value.clone()),
        });
        let promise = if name.starts_with("twin") { "P9" } else { "P10" };
        let first = history.first_etags.get(name).copied().unwrap_or(1);
        check_register(first, &ops).map_err(|error| format!("{promise}: {name}: {error}"))?;
    }
    sessions(history)?;
    records(history, replica)?;
    wills(history, replica)?;
    if exact {
        locks(history)?;
    }
    commands(history, replica)
}

/// P12: the will of a closed session is sent if the connection broke, and isn't sent after a graceful disconnect.
fn wills(history: &History, replica: &Replica) -> Result<(), String> {
    let records = replica.records.iter().map(|record| &record.body);
    let sent: BTreeSet<&String> = records.chain(&replica.unsent).collect();
    match history.wills.iter().find(|(will, wanted)| sent.contains(will) != **wanted) {
        Some((will, true)) => Err(format!("P12: {will} was to be sent and isn't there")),
        Some((will, false)) => Err(format!("P12: {will} was sent, although its session ended gracefully")),
        None => Ok(()),
    }
}

/// P13: a locked command isn't delivered again, and a lock is valid only until it expires.
fn locks(history: &History) -> Result<(), String> {
    let mut last: BTreeMap<&str, &Locked> = BTreeMap::new();
    let given_back: BTreeSet<&str> = history.settled.iter().map(|settled| settled.token.as_str()).collect();
    for locked in &history.locked {
        let before = last.insert(&locked.id, locked).filter(|before| before.span.is_before(locked.span));
        let holds = |before: &&Locked| locked.ms.1 < before.ms.0 + LOCK_MS;
        if let Some(before) =
            before.filter(holds).filter(|before| !given_back.contains(before.token.as_str()))
        {
            return Err(format!("P13: {locked:?} while {before:?} holds"));
        }
    }
    let taken: BTreeMap<&str, &Locked> =
        history.locked.iter().map(|locked| (locked.token.as_str(), locked)).collect();
    for settled in history.settled.iter().filter(|settled| settled.span.completed.is_some()) {
        let late = |locked: &&&Locked| settled.requested_ms > locked.ms.1 + LOCK_MS;
        if let Some(locked) = taken.get(settled.token.as_str()).filter(late) {
            return Err(format!("P13: {settled:?} was accepted after the lock had expired: {locked:?}"));
        }
    }
    Ok(())
}

/// P11, P12: only a device's newest session may act, and a disabled device can't open a session.
fn sessions(history: &History) -> Result<(), String> {
    for (position, opened) in history.opened.iter().enumerate() {
        for other in history.opened.iter().skip(position + 1).filter(|other| other.device == opened.device) {
            let in_order = opened.epoch < other.epoch;
            if opened.epoch == other.epoch
                || opened.span.is_before(other.span) && !in_order
                || other.span.is_before(opened.span) && in_order
            {
                return Err(format!("P12: {opened:?} and {other:?}"));
            }
        }
    }
    for used in &history.used {
        let newer =
            history.opened.iter().filter(|opened| opened.device == used.device && opened.epoch > used.epoch);
        if let Some(newer) = newer.clone().find(|newer| newer.span.is_before(used.span)) {
            return Err(format!("P12: {used:?} was accepted after {newer:?}"));
        }
        let mut ends =
            history.disabled.iter().filter(|end| end.device == used.device && end.version > used.epoch);
        if let Some(end) = ends.find(|end| end.span.is_before(used.span)) {
            return Err(format!("P11: {used:?} was accepted after {end:?}"));
        }
    }
    for opened in &history.opened {
        let ended =
            |end: &&super::history::Disabled| end.device == opened.device && end.span.is_before(opened.span);
        for end in history.disabled.iter().filter(ended) {
            // An enable can't explain the session if it ended before the disable, or began after the session was
            // opened.
            let may_be_why = |(device, span): &&(String, super::history::Span)| {
                *device == opened.device && !span.is_before(end.span) && !opened.span.is_before(*span)
            };
            if !history.enabled.iter().any(|enabled| may_be_why(&enabled)) {
                return Err(format!(
                    "P11: {opened:?} after {end:?}, although the device wasn't enabled in between"
                ));
            }
        }
    }
    Ok(())
}

/// Epoch and number of a record that a gateway sent.
fn parse(body: &str) -> Option<(u64, u64)> {
    let mut parts = body.strip_prefix("rec/")?.split('/').skip(1);
    Some((parts.next()?.parse().ok()?, parts.next()?.parse().ok()?))
}

fn records(history: &History, replica: &Replica) -> Result<(), String> {
    // By device: the newest epoch, and the number of its next record.
    let mut last: BTreeMap<&str, (u64, u64)> = BTreeMap::new();
    let mut offsets = BTreeMap::new();
    let mut events = 0;
    let mut number = String::new();
    let mut wills = BTreeSet::new();
    for Stored { offset, device, body } in &replica.records {
        let Some((epoch, sequence)) = parse(body) else {
            events += 1;
            if body.starts_with("will/") && !wills.insert(body) {
                return Err(format!("P12: {body} was sent twice, again at {offset}"));
            }
            if let Some((_, found)) = body.split_once("\"sequenceNumber\":\"") {
                if found <= number.as_str() {
                    return Err(format!("P5: event {found} at {offset} is stored after {number}"));
                }
                found.clone_into(&mut number);
            }
            continue;
        };
        if !history.sent.contains(body) {
            return Err(format!("P2: {body} at {offset} was never sent"));
        }
        let expected = match last.get(device.as_str()) {
            Some((newest, _)) if epoch < *newest => {
                return Err(format!("P12: {body} at {offset} is stored after a record of session {newest}"));
            }
            Some((newest, next)) if epoch == *newest => *next,
            _ => 0,
        };
        if sequence != expected {
            return Err(format!("P4: {body} at {offset}, number {expected} was expected"));
        }
        last.insert(device, (epoch, sequence + 1));
        offsets.insert(body, *offset);
        revoked(history, device, epoch, *offset)?;
    }
    for (body, offset) in &history.stored {
        let found = offsets.get(body);
        if found.is_none() || offset.is_some_and(|offset| found != Some(&offset)) {
            return Err(format!("P1: {body} was acknowledged at {offset:?}, it is at {found:?}"));
        }
    }
    if events == replica.events {
        Ok(())
    } else {
        Err(format!("P5: {} events left the outbox, there are {events} records", replica.events))
    }
}

/// P11, P12: no record of a session is committed after the acknowledged end of that session.
fn revoked(history: &History, device: &str, epoch: u64, offset: u64) -> Result<(), String> {
    let mut opened = history.opened.iter().filter(|opened| opened.device == device && opened.epoch > epoch);
    if let Some(newer) = opened.find(|newer| newer.head <= offset) {
        return Err(format!("P12: record of session {epoch} at {offset}, after {newer:?}"));
    }
    let mut disabled = history.disabled.iter().filter(|end| end.device == device && end.version > epoch);
    match disabled.find(|end| end.head <= offset) {
        Some(end) => Err(format!("P11: record of session {epoch} at {offset}, after {end:?}")),
        None => Ok(()),
    }
}

/// P13: each sent command is either queued or finished, exactly once. Its outcome matches a client's request.
fn commands(history: &History, replica: &Replica) -> Result<(), String> {
    let mut ended: BTreeMap<&str, Outcome> = BTreeMap::new();
    for (id, outcome) in &replica.ended {
        if let Some(before) = ended.insert(id, *outcome) {
            return Err(format!("P13: {id} ended twice, {before:?} and {outcome:?}"));
        }
        let settled_as = |how: Settle| {
            history.settled.iter().filter(move |settled| settled.id == *id && settled.how == how)
        };
        let may_be = match outcome {
            Outcome::Success => settled_as(Settle::Complete).count() > 0,
            Outcome::Rejected => settled_as(Settle::Reject).count() > 0,
            // A delivery counts if it was abandoned, and also if its lock has expired.
            Outcome::DeliveryCountExceeded => history.deliveries_max(id) >= DELIVERIES_MAX as usize,
            Outcome::Expired => true,
            Outcome::Purged => false,
        };
        if !may_be {
            return Err(format!("P13: {id} ended as {outcome:?}, which no client requested"));
        }
    }
    let mut back: BTreeMap<&str, u32> = BTreeMap::new();
    for settled in history.settled.iter().filter(|settled| settled.span.completed.is_some()) {
        *back.entry(&settled.id).or_default() += u32::from(settled.how == Settle::Abandon);
    }
    for (id, back) in back.into_iter().filter(|(_, back)| *back >= DELIVERIES_MAX) {
        let outcome = ended.get(id);
        if outcome.is_some_and(|outcome| *outcome != Outcome::DeliveryCountExceeded)
            || back > DELIVERIES_MAX
            || replica.waiting.iter().any(|waiting| waiting == id)
        {
            return Err(format!("P13: {id} was abandoned {back} times, it ended as {outcome:?}"));
        }
    }
    let waiting: BTreeSet<&str> = replica.waiting.iter().map(String::as_str).collect();
    if waiting.len() != replica.waiting.len() {
        return Err(format!("P13: a command waits twice: {:?}", replica.waiting));
    }
    for id in waiting.iter().chain(ended.keys()) {
        if !history.commands.contains_key(*id) {
            return Err(format!("P2: command {id} was never sent, or was refused"));
        }
    }
    for (id, acknowledged) in &history.commands {
        match (waiting.contains(id.as_str()), ended.contains_key(id.as_str())) {
            (true, true) => return Err(format!("P13: {id} ended and waits")),
            (false, false) if *acknowledged => return Err(format!("P13: {id} was acknowledged and is gone")),
            _ => {}
        }
    }
    settled(history, &ended)
}

fn settled(history: &History, ended: &BTreeMap<&str, Outcome>) -> Result<(), String> {
    let mut tokens = BTreeSet::new();
    if let Some(locked) = history.locked.iter().find(|locked| !tokens.insert(&locked.token)) {
        return Err(format!("P13: two deliveries under one token, {locked:?}"));
    }
    let mut tokens = BTreeSet::new();
    let done = history.settled.iter().filter(|settled| settled.span.completed.is_some());
    for Settled { id, token, how, span, .. } in done {
        if !tokens.insert(token) {
            return Err(format!("P13: {token} was accepted twice"));
        }
        let outcome = match how {
            Settle::Complete => Outcome::Success,
            Settle::Reject => Outcome::Rejected,
            Settle::Abandon => continue,
        };
        if ended.get(id.as_str()) != Some(&outcome) {
            return Err(format!("P13: {how:?} of {id} was acknowledged, it is {:?}", ended.get(id.as_str())));
        }
        let again = history.locked.iter().find(|locked| locked.id == *id && span.is_before(locked.span));
        if let Some(again) = again {
            return Err(format!("P13: {id} was {how:?} and is delivered again as {again:?}"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::history::{Disabled, Opened, Span, Used};
    use super::*;

    const DEVICE: &str = "thing-0";

    fn span(invoked: u64, completed: u64) -> Span {
        Span { invoked, completed: (completed > 0).then_some(completed) }
    }

    fn opened(epoch: u64, span: Span, head: u64) -> Opened {
        Opened { device: DEVICE.into(), epoch, span, head }
    }

    /// Two sessions with a disable between them, three device records, and one event of the hub.
    fn valid_history() -> (History, Replica) {
        let mut history = History::default();
        history.opened = vec![opened(10, span(1, 2), 0), opened(40, span(30, 31), 3)];
        history.used = vec![Used { device: DEVICE.into(), epoch: 10, span: span(3, 4) }];
        history.disabled = vec![Disabled { device: DEVICE.into(), version: 20, span: span(10, 11), head: 2 }];
        history.enabled = vec![(DEVICE.into(), span(20, 21))];
        for (body, offset) in [("rec/thing-0/10/0", 0), ("rec/thing-0/10/1", 1), ("rec/thing-0/40/0", 3)] {
            history.sent.insert(body.into());
            history.stored.insert(body.into(), Some(offset));
        }
        history.commands = [("a".into(), true), ("b".into(), true), ("c".into(), false)].into();
        history.locked = vec![Locked { id: "a".into(), token: "t".into(), span: span(5, 6), ms: (50, 60) }];
        history.settled = vec![Settled {
            id: "a".into(),
            token: "t".into(),
            how: Settle::Complete,
            span: span(7, 8),
            requested_ms: 70,
        }];
        let bodies =
            ["rec/thing-0/10/0", "rec/thing-0/10/1", "{\"sequenceNumber\":\"1\"}", "rec/thing-0/40/0"];
        let stored =
            |(body, offset): (&&str, u64)| Stored { offset, device: DEVICE.into(), body: (*body).into() };
        let records = bodies.iter().zip(0..).map(stored).collect();
        let waiting = vec!["b".into()];
        let ended = vec![("a".into(), Outcome::Success)];
        (history, Replica { records, waiting, ended, events: 1, ..Replica::default() })
    }

    /// A valid history passes, and each planted violation is found under its name.
    #[test]
    fn each_violation_reports_its_guarantee() {
        let (history, replica) = valid_history();
        check(&history, &replica, true).unwrap();
        type Plant = fn(&mut History, &mut Replica);
        let table: Vec<(&str, Plant)> = vec![
            ("P12", |history, _| history.opened[1].epoch = 9),
            ("P12", |history, _| history.used[0].span = span(32, 33)),
            ("P11", |history, _| history.used[0].span = span(12, 13)),
            ("P11", |history, _| history.enabled.clear()),
            ("P11", |history, _| history.enabled[0].1 = span(5, 6)),
            ("P11", |history, _| history.enabled[0].1 = span(32, 0)),
            ("P11", |history, _| history.disabled[0].head = 1),
            ("P12", |history, _| history.opened[1].head = 1),
            ("P12", |_, replica| replica.records.swap(1, 3)),
            ("P4", |_, replica| replica.records[1].body = replica.records[0].body.clone()),
            ("P4", |history, replica| {
                history.sent.insert("rec/thing-0/40/5".into());
                replica.records[3].body = "rec/thing-0/40/5".into();
            }),
            ("P2", |history, _| {
                let _ = history.sent.remove("rec/thing-0/10/0");
            }),
            ("P1", |_, replica| drop(replica.records.pop())),
            ("P1", |history, _| {
                let _ = history.stored.insert("rec/thing-0/10/0".into(), Some(1));
            }),
            ("P5", |_, replica| replica.events = 2),
            ("P5", |_, replica| replica.records.push(Stored { offset: 4, ..replica.records[2].clone() })),
            ("P12", |_, replica| {
                let will = Stored { offset: 4, device: DEVICE.into(), body: "will/1".into() };
                replica.records.extend([will.clone(), will]);
            }),
            ("P13", |_, replica| replica.ended.push(("a".into(), Outcome::Success))),
            ("P13", |_, replica| replica.ended[0].1 = Outcome::Rejected),
            ("P13", |_, replica| replica.waiting.push("a".into())),
            ("P13", |_, replica| replica.waiting.clear()),
            ("P13", |_, replica| {
                replica.waiting.clear();
                replica.ended.push(("b".into(), Outcome::DeliveryCountExceeded));
            }),
            ("P13", |_, replica| replica.waiting.push("b".into())),
            ("P13", |history, _| history.settled.push(history.settled[0].clone())),
            ("P13", |history, _| history.settled[0].how = Settle::Reject),
            ("P13", |history, _| history.locked.push(history.locked[0].clone())),
            ("P13", |history, _| {
                let ms = (5000, 5001);
                history.locked.push(Locked { id: "a".into(), token: "u".into(), span: span(9, 10), ms });
            }),
            ("P13", |history, _| {
                let ms = (70, 80);
                history.settled.clear();
                history.locked.push(Locked { id: "a".into(), token: "u".into(), span: span(9, 10), ms });
            }),
            ("P13", |history, _| history.settled[0].requested_ms = 5000),
            ("P13", |history, _| {
                let back = Settled { id: "b".into(), how: Settle::Abandon, ..history.settled[0].clone() };
                history.settled.extend((0..10).map(|n| Settled { token: n.to_string(), ..back.clone() }));
            }),
            ("P12", |history, _| {
                let _ = history.wills.insert("will/2".into(), true);
            }),
            ("P12", |history, replica| {
                history.wills.insert("will/3".into(), false);
                replica.unsent.push("will/3".into());
            }),
            ("P2", |_, replica| replica.ended.push(("x".into(), Outcome::Expired))),
            ("P9", |_, replica| drop(replica.registers.insert("twin of x".into(), (2, "v".into())))),
            ("P10", |_, replica| drop(replica.registers.insert("identity x".into(), (2, "v".into())))),
        ];
        for (position, (name, plant)) in table.into_iter().enumerate() {
            let (mut history, mut replica) = valid_history();
            plant(&mut history, &mut replica);
            let found = check(&history, &replica, true).unwrap_err();
            assert!(found.starts_with(&format!("{name}:")), "{position}, {name}: {found}");
        }
    }
}
