//! Sessions and permissions: small histories against the rules as they are written, pair by pair, and each violation by
//! its name.

use fleetline_checker::{
    History, Kind, Outcome, Record, SessionRules, Verdict, ViolationKind, check_sessions, session_violations,
};

use crate::random::Draw;

/// Any history, sound or not, is checked as by comparing each pair.
#[test]
fn small_histories_agree_with_pairs() {
    let mut valid = 0;
    let mut invalid = 0;
    for seed in 0..100_000 {
        let history = History::from_records(small(&mut Draw::new(seed)));
        let found = session_violations(&history);
        let expected = history.records().iter().any(|act| is_wrong(history.records(), act));
        assert_eq!(!found.is_empty(), expected, "seed {seed}: {found:#?}\n{:#?}", history.records());
        if expected { invalid += 1 } else { valid += 1 }
    }
    assert!(valid > 1_000 && invalid > 1_000, "{valid} valid and {invalid} invalid histories say little");
}

fn small(draw: &mut Draw) -> Vec<Record> {
    let mut records = Vec::new();
    for process in 0..2 + draw.below(2) as u32 {
        let invoke = draw.below(30);
        let mut connect = op(Kind::Connect, process, (invoke, invoke + draw.below(6)));
        let offset = draw.below(6);
        connect.offset = draw.one_in(2).then_some(offset);
        connect.outcome = draw.pick(&[Outcome::Ok, Outcome::Ok, Outcome::Unknown]);
        records.push(connect);
    }
    for _ in 0..1 + draw.below(3) {
        let invoke = draw.below(40);
        let kind = draw.pick(&[Kind::Act, Kind::Act, Kind::Disable, Kind::Enable]);
        let mut other = op(kind, draw.below(4) as u32, (invoke, invoke + draw.below(6)));
        let offset = draw.below(6);
        other.offset = (kind != Kind::Enable && draw.one_in(2)).then_some(offset);
        other.outcome = draw.pick(&[Outcome::Ok, Outcome::Ok, Outcome::Unknown]);
        records.push(other);
    }
    records
}

/// The two promises, word by word.
fn is_wrong(records: &[Record], act: &Record) -> bool {
    if !act.is_ok() || !matches!(act.kind, Kind::Act | Kind::Connect) {
        return false;
    }
    let before = |a: &Record, b: &Record| a.is_ok() && a.complete < b.invoke;
    let session = records.iter().find(|r| r.kind == Kind::Connect && r.process == act.process);
    let behind = |end: &Record| {
        let in_log = act.kind == Kind::Act && end.offset.is_some() && act.offset >= end.offset;
        end.is_ok() && (before(end, act) || in_log)
    };
    let ended = |kind| records.iter().filter(move |end| end.kind == kind && behind(end));
    let of_old = |end: &Record| session.is_some_and(|session| before(session, end));
    // Permissions can have come back when some enabling can stand between their end and the act.
    let back = |end: &Record| {
        let between = |r: &&Record| r.kind == Kind::Enable && !before(r, end) && r.invoke <= act.complete;
        records.iter().any(|r| between(&r))
    };
    ended(Kind::Connect).any(of_old) || ended(Kind::Disable).any(|end| of_old(end) || !back(end))
}

fn op(kind: Kind, process: u32, times: (u64, u64)) -> Record {
    Record { key: 7, invoke: times.0, complete: times.1, ..Record::new(kind, process, 1) }
}

fn at(offset: u64, op: Record) -> Record {
    Record { offset: Some(offset), ..op }
}

fn number(epoch: u64, op: Record) -> Record {
    Record { epoch, ..op }
}

/// A takeover, then the device is disabled and enabled again: everything about it is right.
fn sound() -> Vec<Record> {
    vec![
        number(1, op(Kind::Connect, 1, (1, 5))),
        at(3, op(Kind::Act, 1, (6, 8))),
        at(4, number(2, op(Kind::Connect, 2, (10, 20)))),
        op(Kind::Act, 1, (15, 22)),
        at(4, op(Kind::Act, 2, (21, 23))),
        at(9, op(Kind::Will, 1, (24, 25))),
        at(9, op(Kind::Will, 1, (26, 27))),
        at(12, op(Kind::Disable, 50, (30, 40))),
        op(Kind::Enable, 50, (50, 60)),
        number(3, op(Kind::Connect, 3, (55, 65))),
        op(Kind::Act, 3, (66, 67)),
    ]
}

fn check(records: Vec<Record>) -> Verdict {
    check_sessions(&History::from_records(records), &SessionRules::default())
}

/// Each violation is found under its name.
#[test]
fn planted() {
    assert_eq!(check(sound()), Verdict::Valid);
    let table = [
        ("acts behind the newer session", op(Kind::Act, 1, (21, 22)), ViolationKind::OldSession),
        ("stored behind the newer session", at(5, op(Kind::Act, 1, (11, 25))), ViolationKind::OldSession),
        ("a number goes back", number(1, op(Kind::Connect, 4, (21, 22))), ViolationKind::TwoSessions),
        ("two with one number", number(3, op(Kind::Connect, 4, (66, 67))), ViolationKind::TwoSessions),
        ("a second will", at(10, op(Kind::Will, 1, (28, 29))), ViolationKind::WillTwice),
        ("acts without rights", op(Kind::Act, 9, (41, 45)), ViolationKind::Revoked),
        ("stored without rights", at(12, op(Kind::Act, 9, (35, 45))), ViolationKind::Revoked),
        ("connects without rights", op(Kind::Connect, 9, (41, 45)), ViolationKind::Revoked),
        ("a session survives its rights", op(Kind::Act, 2, (62, 63)), ViolationKind::Revoked),
    ];
    for (what, extra, kind) in table {
        match check(sound().into_iter().chain([extra]).collect()) {
            Verdict::Invalid(found) => assert_eq!(found.kind, kind, "{what}: {found}"),
            other => panic!("{what}: {other}"),
        }
    }
}

/// Too little is vacuous.
#[test]
fn vacuous() {
    assert!(matches!(check(Vec::new()), Verdict::Vacuous(_)));
    assert!(matches!(check(sound()[..2].to_vec()), Verdict::Vacuous(_)));
}
