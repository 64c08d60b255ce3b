//! Commands: histories of a queue in memory pass, and each violation is found by its name.

use fleetline_checker::{
    CommandRules, Ended, History, Kind, Outcome, Record, Verdict, ViolationKind, check_commands,
};

use crate::random::Draw;

fn op(kind: Kind, key: u64, times: (u64, u64)) -> Record {
    Record { key, invoke: times.0, complete: times.1, ..Record::new(kind, 1, 3) }
}

fn token(token: u64, op: Record) -> Record {
    Record { epoch: token, ..op }
}

fn body(value: u64, op: Record) -> Record {
    Record { value, ..op }
}

/// Commands of a queue whose receivers lose locks, give back, and whose answers get lost.
fn run(seed: u64) -> Vec<Record> {
    let mut draw = Draw::new(seed);
    let mut records = Vec::new();
    let mut now = 1;
    let mut tokens = 0;
    for key in 1..=1 + draw.below(4) {
        records.push(body(key, op(Kind::Enqueue, key, (now, now + 3))));
        now += 2;
        loop {
            if draw.one_in(5) {
                records.push(body(Ended::Expired as u64, op(Kind::Ended, key, (now, now))));
                break;
            }
            tokens += 1;
            records.push(body(key, token(tokens, op(Kind::Deliver, key, (now, now + 2)))));
            now += 3;
            let how = draw.pick(&[Kind::Complete, Kind::Reject, Kind::Abandon]);
            let lock_ends = draw.one_in(4);
            let settled = token(tokens, op(how, key, (now, now + 4)));
            now += 5;
            let (outcome, done) = match (lock_ends, draw.one_in(4)) {
                (true, _) => (Outcome::Failed, false),
                (false, true) => (Outcome::Unknown, how != Kind::Abandon),
                (false, false) => (Outcome::Ok, how != Kind::Abandon),
            };
            records.push(Record { outcome, ..settled });
            if done {
                break;
            }
        }
    }
    records.push(op(Kind::Drained, 0, (now + 10, now + 10)));
    records
}

fn check(records: Vec<Record>) -> Verdict {
    check_commands(&History::from_records(records), &CommandRules { ended_min: 0, ..CommandRules::default() })
}

#[test]
fn a_sound_queue_passes() {
    for seed in 0..20_000 {
        let records = run(seed);
        assert_eq!(check(records.clone()), Verdict::Valid, "seed {seed}: {records:#?}");
    }
}

/// One command that is given back once and then completed, and one that is rejected.
fn sound() -> Vec<Record> {
    vec![
        body(70, op(Kind::Enqueue, 1, (1, 2))),
        body(70, token(11, op(Kind::Deliver, 1, (3, 4)))),
        token(11, op(Kind::Abandon, 1, (5, 6))),
        body(70, token(12, op(Kind::Deliver, 1, (7, 8)))),
        token(12, op(Kind::Complete, 1, (9, 10))),
        body(Ended::Completed as u64, op(Kind::Ended, 1, (20, 21))),
        body(71, op(Kind::Enqueue, 2, (1, 2))),
        body(71, token(13, op(Kind::Deliver, 2, (3, 4)))),
        token(13, op(Kind::Reject, 2, (5, 6))),
        op(Kind::Drained, 0, (30, 30)),
    ]
}

#[test]
fn planted() {
    assert_eq!(check(sound()), Verdict::Valid);
    use ViolationKind::{DeliveredAfterEnd, EndedTwice, LostCommand, PhantomCommand, TokenMisused, WrongEnd};
    let deliver = |key, value, with, times| body(value, token(with, op(Kind::Deliver, key, times)));
    let table = [
        ("from nowhere", deliver(9, 70, 14, (3, 4)), PhantomCommand),
        ("another body", deliver(1, 71, 14, (5, 6)), PhantomCommand),
        ("one token twice", deliver(1, 70, 12, (7, 8)), TokenMisused),
        ("the token of the other command", token(13, op(Kind::Abandon, 1, (5, 6))), TokenMisused),
        ("a token after the next delivery", token(11, op(Kind::Abandon, 1, (9, 9))), TokenMisused),
        ("again after its end", deliver(1, 70, 14, (11, 12)), DeliveredAfterEnd),
        ("completed and expired", body(Ended::Expired as u64, op(Kind::Ended, 1, (22, 23))), EndedTwice),
        ("nobody completed it", body(Ended::Completed as u64, op(Kind::Ended, 4, (22, 23))), WrongEnd),
        ("gone", body(72, op(Kind::Enqueue, 3, (1, 2))), LostCommand),
    ];
    for (what, extra, kind) in table {
        let sent = body(73, op(Kind::Enqueue, 4, (1, 2)));
        let sent = (kind == WrongEnd).then_some(sent);
        match check(sound().into_iter().chain(sent).chain([extra]).collect()) {
            Verdict::Invalid(found) => assert_eq!(found.kind, kind, "{what}: {found}"),
            other => panic!("{what}: {other}"),
        }
    }
    let mut refused = sound();
    refused[0].outcome = Outcome::Failed;
    assert!(matches!(check(refused), Verdict::Invalid(found) if found.kind == PhantomCommand));
}

/// A queue that wasn't read to its end says nothing about losses.
#[test]
fn no_answer_is_no_pass() {
    assert!(matches!(check(sound()[..9].to_vec()), Verdict::Unknown(_)));
    assert!(matches!(check(Vec::new()), Verdict::Vacuous(_)));
}

#[test]
fn an_unknown_settlement_excuses_no_loss_after_another_delivery() {
    let unanswered = vec![
        op(Kind::Enqueue, 3, (1, 2)),
        token(21, op(Kind::Deliver, 3, (3, 4))),
        Record { outcome: Outcome::Unknown, ..token(21, op(Kind::Complete, 3, (5, 6))) },
    ];
    assert_eq!(check([sound(), unanswered.clone()].concat()), Verdict::Valid);
    let again = vec![token(22, op(Kind::Deliver, 3, (7, 8))), token(22, op(Kind::Abandon, 3, (9, 10)))];
    let verdict = check([sound(), unanswered, again].concat());
    assert!(matches!(verdict, Verdict::Invalid(found) if found.kind == ViolationKind::LostCommand));
}
