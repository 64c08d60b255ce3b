//! Functions' totals, and the figures of availability.

use fleetline_checker::{
    AvailabilityRules, FunctionRules, Gap, History, Kind, Outcome, Record, Verdict, ViolationKind,
    check_availability, check_functions, longest_gaps, measure_availability,
};

fn op(kind: Kind, times: (u64, u64), value: u64) -> Record {
    Record { key: 4, invoke: times.0, complete: times.1, value, ..Record::new(kind, 1, 2) }
}

/// Three records, one of them with an unknown fate, counted while they come and at the end.
fn counted(last: u64) -> Vec<Record> {
    vec![
        op(Kind::Send, (1, 2), 100),
        op(Kind::Send, (3, 4), 101),
        op(Kind::Total, (5, 6), 1),
        Record { outcome: Outcome::Unknown, ..op(Kind::Send, (7, 8), 102) },
        Record { key: 0, ..op(Kind::Processed, (20, 20), 0) },
        op(Kind::Total, (21, 22), last),
    ]
}

#[test]
fn totals() {
    let check =
        |records: Vec<Record>| check_functions(&History::from_records(records), &FunctionRules::default());
    assert_eq!(check(counted(2)), Verdict::Valid);
    assert_eq!(check(counted(3)), Verdict::Valid);
    let mut early = counted(3);
    early[2].value = 3;
    let mut back = counted(3);
    back.push(op(Kind::Total, (9, 10), 0));
    for (what, records) in
        [("one is missing", counted(1)), ("one too many", counted(4)), ("too early", early), ("back", back)]
    {
        match check(records) {
            Verdict::Invalid(found) => assert_eq!(found.kind, ViolationKind::WrongTotal, "{what}"),
            other => panic!("{what}: {other}"),
        }
    }
    assert!(matches!(check(counted(2)[..4].to_vec()), Verdict::Unknown(_)), "not processed to the end");
    assert!(matches!(check(counted(2)[..5].to_vec()), Verdict::Unknown(_)), "no total behind the end");
    assert!(matches!(check(Vec::new()), Verdict::Vacuous(_)));
}

/// A leader is lost at 100: one send is refused, one gets no answer, the next one is stored at 190.
fn interrupted() -> Vec<Record> {
    vec![
        op(Kind::Send, (80, 90), 1),
        Record { key: 0, ..op(Kind::Fault, (100, 300), 9) },
        Record { outcome: Outcome::Failed, ..op(Kind::Send, (110, 120), 2) },
        Record { outcome: Outcome::Unknown, ..op(Kind::Send, (115, 185), 3) },
        op(Kind::Send, (150, 190), 4),
        op(Kind::Send, (400, 405), 5),
        Record { partition: 7, ..op(Kind::Send, (100, 112), 1) },
        Record { partition: 7, ..op(Kind::Send, (113, 120), 2) },
    ]
}

#[test]
fn gaps() {
    let history = History::from_records(interrupted());
    let measured = measure_availability(&history);
    // Nobody asked between 90 and 110, and none between 190 and 400.
    let longest = Gap { partition: 2, from: 110, to: 190 };
    assert_eq!(measured.longest, Some(longest));
    assert_eq!((measured.acknowledged, measured.failed, measured.unknown), (5, 1, 1));
    assert_eq!(measured.recoveries.len(), 1);
    assert_eq!((measured.recoveries[0].gap, measured.recoveries[0].first_ack_ns), (Some(longest), Some(90)));
    assert_eq!((measured.gap_ns(50), measured.gap_ns(99)), (80, 80));
    assert_eq!(longest_gaps(&history)[&7].ns(), 12);

    let check = |gap_ns_max| check_availability(&history, &AvailabilityRules { gap_ns_max, faults_min: 1 });
    assert_eq!(check(80), Verdict::Valid);
    assert!(matches!(check(79), Verdict::Invalid(found) if found.kind == ViolationKind::Unavailable));
    let calm = History::from_records(interrupted().into_iter().filter(|r| r.kind != Kind::Fault).collect());
    assert!(matches!(check_availability(&calm, &AvailabilityRules::default()), Verdict::Vacuous(_)));
}

/// An outage that never ends is a gap too.
#[test]
fn a_gap_without_end() {
    let history = History::from_records(interrupted()[..4].to_vec());
    let measured = measure_availability(&history);
    assert_eq!(measured.longest, Some(Gap { partition: 2, from: 110, to: 185 }));
    assert_eq!(measured.recoveries[0].first_ack_ns, None);
}
