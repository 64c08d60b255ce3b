//! Devices that connect and send again what wasn't acknowledged: random ones are sound, and each way in
//! which their log can be wrong is found.

use fleetline_checker::{
    History, Kind, Outcome, Record, StreamRules, Verdict, ViolationKind, check_stream, stream_violations,
};

use crate::random::Draw;

const DEVICE: u64 = 17;

/// The records that one connection sends, how many of them are acknowledged, and how many the log holds.
struct Connection {
    sends: Vec<u64>,
    acknowledged: usize,
    stored: usize,
}

fn connection(sends: impl IntoIterator<Item = u64>, acknowledged: usize, stored: usize) -> Connection {
    Connection { sends: sends.into_iter().collect(), acknowledged, stored }
}

/// The contents of the log after these connections.
fn log(connections: &[Connection]) -> Vec<u64> {
    connections.iter().flat_map(|c| c.sends[..c.stored].iter().copied()).collect()
}

/// The history of these connections, one after the other, and of a reader who finds `log`.
fn history(connections: &[Connection], log: &[u64]) -> History {
    let mut now = 0;
    let mut records = Vec::new();
    let mut add = |record: Record| {
        now += 10;
        records.push(Record { invoke: now, complete: now + 5, ..record });
    };
    for (process, one) in (1..).zip(connections) {
        add(Record { key: DEVICE, ..Record::new(Kind::Connect, process, 0) });
        for (place, &value) in one.sends.iter().enumerate() {
            let outcome = if place < one.acknowledged { Outcome::Ok } else { Outcome::Unknown };
            add(Record { key: DEVICE, value, outcome, ..Record::new(Kind::Send, process, 0) });
        }
    }
    for (offset, &value) in (0..).zip(log) {
        add(Record { key: DEVICE, value, offset: Some(offset), ..Record::new(Kind::Read, 99, 0) });
    }
    add(Record { offset: Some(log.len() as u64), ..Record::new(Kind::Final, 99, 0) });
    History::from_records(records)
}

/// A device that sends on until a connection breaks, and then again from the first that wasn't acknowledged.
fn device(draw: &mut Draw) -> Vec<Connection> {
    let mut first = 1;
    let connections = (0..2 + draw.below(4)).map(|_| {
        let count = draw.below(6) as usize;
        let stored = draw.below(count as u64 + 1) as usize;
        let acknowledged = draw.below(stored as u64 + 1) as usize;
        let sends = first..first + count as u64;
        first += acknowledged as u64;
        connection(sends, acknowledged, stored)
    });
    connections.collect()
}

/// Whether some choice of how much each connection stored gives this log: all are tried.
fn explained(connections: &[Connection], log: &[u64]) -> bool {
    let Some((first, rest)) = connections.split_first() else { return log.is_empty() };
    (first.acknowledged..=first.sends.len())
        .any(|stored| log.strip_prefix(&first.sends[..stored]).is_some_and(|log| explained(rest, log)))
}

/// Random logs, right or with one or two records moved, removed or doubled, are checked as by trying everything.
#[test]
fn small_logs_agree_with_a_search() {
    let mut valid = 0;
    let mut invalid = 0;
    for seed in 0..20_000 {
        let mut draw = Draw::new(seed);
        let connections = device(&mut draw);
        let mut log = log(&connections);
        for _ in 0..draw.below(3) {
            let place = |draw: &mut Draw, log: &[u64]| draw.below(log.len() as u64) as usize;
            if log.is_empty() {
                break;
            }
            let a = place(&mut draw, &log);
            let b = place(&mut draw, &log);
            match draw.below(3) {
                0 => log.swap(a, b),
                1 => drop(log.remove(a)),
                _ => log.insert(b, log[a]),
            }
        }
        let expected = explained(&connections, &log);
        let found = stream_violations(&history(&connections, &log));
        assert_eq!(found.is_empty(), expected, "seed {seed}: {log:?} {found:#?}");
        if expected { valid += 1 } else { invalid += 1 }
    }
    assert!(valid > 1_000 && invalid > 1_000, "{valid} valid and {invalid} invalid logs say little");
}

/// Each way to break the promise to such a device has its name.
#[test]
fn planted() {
    // 3 and 4 are sent twice; of the first connection 4 was stored without an acknowledgement.
    let sent = [connection(1..=5, 2, 4), connection(3..=6, 4, 4)];
    let check = |log: &[u64]| check_stream(&history(&sent, log), &StreamRules::default());
    for sound in [&[1, 2, 3, 4, 5, 6][..], &[1, 2, 3, 3, 4, 5, 6], &[1, 2, 3, 4, 5, 3, 4, 5, 6]] {
        assert_eq!(check(sound), Verdict::Valid, "{sound:?}");
    }
    let table = [
        ("an acknowledged one is missing", &[1, 3, 4, 5, 6][..], ViolationKind::Lost),
        ("the last one is missing", &[1, 2, 3, 4, 5], ViolationKind::Lost),
        ("the first connection goes on behind the second", &[1, 2, 3, 4, 5, 6, 3], ViolationKind::Reordered),
        ("the second send leaves one out", &[1, 2, 3, 4, 5, 3, 5, 6], ViolationKind::Reordered),
        ("a hole in the first connection", &[1, 2, 4, 3, 4, 5, 6], ViolationKind::Reordered),
        ("stored twice, sent once", &[1, 2, 2, 3, 4, 5, 6], ViolationKind::Duplicated),
        ("stored three times, sent twice", &[1, 2, 3, 3, 3, 4, 5, 6], ViolationKind::Duplicated),
        ("never sent", &[1, 2, 3, 4, 5, 6, 7], ViolationKind::Phantom),
    ];
    for (what, log, kind) in table {
        match check(log) {
            Verdict::Invalid(found) => assert_eq!(found.kind, kind, "{what}: {found}"),
            other => panic!("{what}: {other}"),
        }
    }
}
