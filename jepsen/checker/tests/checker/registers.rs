//! Objects: small histories against a search through all orders, for each of the three ways in which an
//! object is checked, and each violation by its name.

use fleetline_checker::{
    History, Kind, Outcome, Record, RegisterRules, Verdict, ViolationKind, check_registers,
    register_violations,
};

use crate::random::Draw;

/// The possible contents of a generated history.
#[derive(Clone, Copy)]
struct Shape {
    versions: bool,
    conditions: bool,
    /// Whether refusals of conditions are recorded.
    mismatches: bool,
    /// Whether values are written more than once.
    repeats: bool,
}

/// Version and value.
type State = (u64, u64);

/// The checker finds no violation exactly when the search finds an order.
fn agree(shape: Shape, seeds: u64) {
    let mut valid = 0;
    let mut invalid = 0;
    for seed in 0..seeds {
        let history = History::from_records(small(&mut Draw::new(seed), shape));
        let found = register_violations(&history);
        let ops: Vec<Record> = history.records().iter().filter(|r| r.kind != Kind::Init).copied().collect();
        let start = history.records().iter().find(|r| r.kind == Kind::Init);
        let start = start.map_or((0, 0), |r| (r.offset.unwrap_or(0), r.value));
        let expected = step(&ops, &mut vec![false; ops.len()], start, shape.versions);
        let whole = || format!("seed {seed}: {found:#?}\n{:#?}", history.records());
        // An answer without its version makes it a case for the search.
        let bare = ops.iter().any(|r| r.is_ok() && r.kind != Kind::Mismatch && r.offset.is_none());
        // Where versions say the order, refusals are checked one by one: nothing is called invalid that isn't.
        if shape.versions && shape.mismatches && !bare {
            assert!(found.is_empty() || !expected, "{}", whole());
        } else {
            assert_eq!(found.is_empty(), expected, "{}", whole());
        }
        if found.is_empty() { valid += 1 } else { invalid += 1 }
    }
    assert!(valid > 1_000 && invalid > 1_000, "{valid} valid and {invalid} invalid histories say little");
}

#[test]
fn versions_agree_with_a_search() {
    let shape = Shape { versions: true, conditions: true, mismatches: false, repeats: false };
    agree(shape, 60_000);
    agree(Shape { mismatches: true, ..shape }, 60_000);
}

#[test]
fn zones_agree_with_a_search() {
    agree(Shape { versions: false, conditions: false, mismatches: false, repeats: false }, 60_000);
}

#[test]
fn the_frontier_agrees_with_a_search() {
    agree(Shape { versions: false, conditions: true, mismatches: true, repeats: false }, 60_000);
    agree(Shape { versions: false, conditions: true, mismatches: true, repeats: true }, 60_000);
    agree(Shape { versions: true, conditions: true, mismatches: true, repeats: true }, 60_000);
}

/// Up to seven operations made in a true order with answers from the model, their times widened around it,
/// sometimes with one answer changed.
fn small(draw: &mut Draw, shape: Shape) -> Vec<Record> {
    let start = if draw.one_in(2) { (0, 0) } else { (u64::from(shape.versions) * 5, 900) };
    let mut state = start;
    let mut records = Vec::new();
    let mut seen = vec![start];
    let offset = |state: State| shape.versions.then_some(state.0);
    if start.1 != 0 || shape.versions {
        records.push(Record { value: start.1, offset: offset(start), ..Record::new(Kind::Init, 0, 0) });
    }
    for at in 0..3 + draw.below(5) {
        let moment = 10 + at * 4;
        let mut op = Record {
            invoke: moment - draw.below(9),
            complete: moment + draw.below(9),
            ..Record::new(draw.pick(&[Kind::Get, Kind::Write, Kind::Swap]), at as u32, 0)
        };
        let unknown = draw.one_in(4);
        let named = |state: State| if shape.versions { state.0 } else { state.1 };
        if op.kind == Kind::Swap && !shape.conditions {
            op.kind = Kind::Write;
        }
        let condition = named(draw.pick(&seen));
        if op.kind == Kind::Swap {
            op.epoch = if draw.one_in(3) { condition } else { named(state) };
        }
        if op.kind != Kind::Get {
            op.value = if shape.repeats { 100 + draw.below(2) } else { 100 + at };
            let refused = op.kind == Kind::Swap && op.epoch != named(state);
            if refused && !unknown {
                op.outcome = Outcome::Failed;
                if shape.mismatches {
                    (op.kind, op.outcome, op.value) = (Kind::Mismatch, Outcome::Ok, 0);
                }
            } else if !refused && (!unknown || draw.one_in(2)) {
                state = (state.0 + u64::from(shape.versions), op.value);
                seen.push(state);
            }
        }
        if unknown {
            op.outcome = Outcome::Unknown;
        } else if op.is_ok() && op.kind != Kind::Mismatch {
            (op.value, op.offset) = (state.1, offset(state).filter(|_| !shape.repeats || draw.one_in(2)));
        }
        records.push(op);
    }
    if draw.one_in(2) {
        let other = draw.pick(&seen);
        let at = draw.below(records.len() as u64) as usize;
        let op = &mut records[at];
        match draw.below(3) {
            0 if op.kind == Kind::Get && op.is_ok() => (op.value, op.offset) = (other.1, offset(other)),
            1 if op.kind == Kind::Write && op.is_ok() => op.outcome = Outcome::Failed,
            _ if op.kind != Kind::Init => (op.invoke, op.complete) = (op.invoke + 9, op.complete + 9),
            _ => {}
        }
        if op.outcome != Outcome::Ok {
            op.offset = None;
        }
    }
    records
}

/// The state behind an operation that takes effect; `None` when it can't with the answer that it got.
fn apply(op: &Record, state: State, versions: bool) -> Option<State> {
    let named = if versions { state.0 } else { state.1 };
    let next = (state.0 + u64::from(versions), op.value);
    let answered =
        |state: State| !op.is_ok() || op.value == state.1 && op.offset.is_none_or(|v| v == state.0);
    match op.kind {
        Kind::Get => answered(state).then_some(state),
        Kind::Mismatch => (op.epoch != named).then_some(state),
        Kind::Swap if op.epoch != named => None,
        _ => answered(next).then_some(next),
    }
}

fn step(ops: &[Record], done: &mut Vec<bool>, state: State, versions: bool) -> bool {
    let open = |i: &usize| !done[*i] && ops[*i].is_ok();
    let Some(limit) = (0..ops.len()).filter(open).map(|i| ops[i].complete).min() else { return true };
    for i in 0..ops.len() {
        if done[i] || ops[i].outcome == Outcome::Failed || ops[i].invoke > limit {
            continue;
        }
        if let Some(next) = apply(&ops[i], state, versions) {
            done[i] = true;
            if step(ops, done, next, versions) {
                return true;
            }
            done[i] = false;
        }
    }
    false
}

fn op(kind: Kind, times: (u64, u64), version: u64, value: u64) -> Record {
    let process = times.0 as u32;
    Record {
        key: 5,
        invoke: times.0,
        complete: times.1,
        value,
        offset: Some(version),
        ..Record::new(kind, process, 2)
    }
}

fn on(condition: u64, op: Record) -> Record {
    Record { epoch: condition, ..op }
}

fn lost(op: Record) -> Record {
    Record { outcome: Outcome::Unknown, offset: None, ..op }
}

/// A twin that two services change and a device follows: everything about it is right.
fn twin() -> Vec<Record> {
    let notice = |at, version, value| Record { process: 99, ..op(Kind::Notice, (at, at), version, value) };
    vec![
        op(Kind::Init, (0, 0), 1, 10),
        Record { process: 99, ..op(Kind::Get, (1, 2), 1, 10) },
        op(Kind::Write, (3, 8), 2, 20),
        on(2, op(Kind::Swap, (9, 14), 3, 30)),
        on(2, Record { offset: None, value: 0, ..op(Kind::Mismatch, (12, 18), 0, 0) }),
        notice(15, 2, 20),
        notice(16, 3, 30),
        op(Kind::Get, (20, 21), 3, 30),
        lost(op(Kind::Write, (22, 23), 0, 40)),
        op(Kind::Write, (30, 31), 5, 50),
        op(Kind::Get, (32, 33), 5, 50),
    ]
}

fn check(records: Vec<Record>) -> Verdict {
    check_registers(&History::from_records(records), &RegisterRules::default())
}

fn assert_kind(records: Vec<Record>, kind: ViolationKind) {
    match check(records) {
        Verdict::Invalid(v) => assert_eq!(v.kind, kind, "{v}"),
        other => panic!("{kind:?} was planted, the verdict is {other}"),
    }
}

/// Each violation, planted in the twin, is found under its name.
#[test]
fn planted() {
    assert_eq!(check(twin()), Verdict::Valid);
    let with = |extra: Record| twin().into_iter().chain([extra]).collect::<Vec<_>>();
    assert_kind(with(op(Kind::Get, (40, 41), 6, 99)), ViolationKind::NeverWritten);
    assert_kind(with(op(Kind::Get, (1, 2), 2, 20)), ViolationKind::NeverWritten);
    assert_kind(with(op(Kind::Get, (40, 41), 3, 30)), ViolationKind::Stale);
    assert_kind(with(op(Kind::Get, (40, 41), 5, 40)), ViolationKind::TwoChanges);
    assert_kind(with(op(Kind::Write, (40, 41), 5, 60)), ViolationKind::TwoChanges);
    assert_kind(with(op(Kind::Write, (40, 41), 7, 60)), ViolationKind::VersionLeftOut);
    assert_kind(with(on(3, op(Kind::Swap, (40, 41), 6, 60))), ViolationKind::ConditionIgnored);
    let refused = on(5, Record { offset: None, ..op(Kind::Mismatch, (40, 41), 0, 0) });
    assert_kind(with(refused), ViolationKind::RefusedWithoutCause);
    let failed = Record { outcome: Outcome::Failed, offset: None, ..op(Kind::Write, (40, 41), 0, 60) };
    let seen = with(failed).into_iter().chain([op(Kind::Get, (42, 43), 6, 60)]).collect();
    assert_kind(seen, ViolationKind::RefusedChangeSeen);
    let notice = Record { process: 99, ..op(Kind::Notice, (41, 41), 5, 50) };
    assert_kind(with(notice), ViolationKind::NoticeMissed);
}

/// Without versions an order is missing as a whole; the explanation holds no more than it needs.
#[test]
fn explanations_are_small() {
    let bare = |r: Record| Record { offset: None, ..r };
    // Many changes that are right, then a reading that goes back, then more that are right.
    let run = |from: u64, to: u64| {
        (from..to).flat_map(move |i| {
            let value = 100 + i;
            [
                op(Kind::Write, (i * 10, i * 10 + 3), 0, value),
                op(Kind::Get, (i * 10 + 4, i * 10 + 9), 0, value),
            ]
        })
    };
    let stale = [op(Kind::Get, (505, 507), 0, 149)];
    let zones: Vec<Record> = run(1, 51).chain(stale).chain(run(51, 90)).map(bare).collect();
    // One condition makes it a case for the search.
    let search: Vec<Record> =
        zones.iter().copied().chain([on(189, bare(op(Kind::Swap, (2000, 2001), 0, 7)))]).collect();
    for history in [zones, search] {
        assert_eq!(check(history.iter().filter(|r| r.invoke != 505).copied().collect()), Verdict::Valid);
        let Verdict::Invalid(found) = check(history) else { panic!("a reading went back") };
        assert_eq!(found.kind, ViolationKind::NoOrder);
        assert!(found.ops.len() <= 4, "{found}");
        assert!(found.ops.iter().any(|r| r.invoke == 505), "{found}");
    }
}

/// A search that runs out of its budget says so, and too little is vacuous.
#[test]
fn no_answer_is_no_pass() {
    let open = |i: u64| Record { outcome: Outcome::Unknown, ..op(Kind::Write, (1, 2), 0, 100 + i % 20) };
    let condition = on(100, op(Kind::Swap, (50, 60), 0, 3));
    let read = op(Kind::Get, (70, 80), 0, 4);
    let changed = op(Kind::Write, (3, 90), 0, 4);
    let all = (0..30).map(open).chain([condition, changed, read]).map(|r| Record { offset: None, ..r });
    let history = History::from_records(all.collect());
    let rules = RegisterRules { states_max: 10, ..RegisterRules::default() };
    assert!(matches!(check_registers(&history, &rules), Verdict::Unknown(_)));
    assert!(matches!(check(Vec::new()), Verdict::Vacuous(_)));
    assert!(matches!(check(twin()[..2].to_vec()), Verdict::Vacuous(_)));
}
