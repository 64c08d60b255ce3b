//! How long checking takes: `cargo run --release -p fleetline-checker --example measure -- [millions]`.
//!
//! For each checker a valid history of about that many million operations is made and checked; then one operation is
//! spoilt, which must be found.

use std::process::ExitCode;
use std::time::Instant;

use fleetline_checker::{
    CommandRules, FunctionRules, History, Kind, Record, RegisterRules, SessionRules, StreamRules, Verdict,
    check_commands, check_functions, check_registers, check_sessions, check_stream, hash_bytes,
    measure_availability,
};

const PARTITIONS: u64 = 16;

fn main() -> ExitCode {
    let millions: u64 = std::env::args().nth(1).and_then(|n| n.parse().ok()).unwrap_or(1);
    let count = millions * 1_000_000;
    let registers = |h: &History| check_registers(h, &RegisterRules::default());
    let all = [
        measure("stream", stream(count), |h| check_stream(h, &StreamRules::default())),
        measure("registers with versions", objects(count, 3, true, true), registers),
        measure("registers without versions", objects(count, 3, false, false), registers),
        measure("registers by search, 3 at a time", objects(count, 3, false, true), registers),
        measure("registers by search, 5 at a time", objects(count, 5, false, true), registers),
        measure("commands", commands(count), |h| check_commands(h, &CommandRules::default())),
        measure("sessions", sessions(count), |h| check_sessions(h, &SessionRules::default())),
        measure("functions", totals(count), |h| check_functions(h, &FunctionRules::default())),
    ];
    let history = stream(count);
    let begin = Instant::now();
    let measured = measure_availability(&history);
    println!("availability: {} operations in {:?}: {measured}", history.len(), begin.elapsed());
    if all.into_iter().all(|good| good) { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Checks a valid history, and the same with one operation spoilt.
fn measure(name: &str, history: History, check: impl Fn(&History) -> Verdict) -> bool {
    let begin = Instant::now();
    let verdict = check(&history);
    println!("{name}: {} operations in {:?}: {verdict}", history.len(), begin.elapsed());
    let middle = history.len() / 2;
    let is_seen =
        |r: &Record| matches!(r.kind, Kind::Read | Kind::Get | Kind::Deliver | Kind::Act | Kind::Total);
    let spoilt = (middle..history.len()).find(|&i| is_seen(&history.records()[i]));
    let mut records = history.records().to_vec();
    if let Some(record) = spoilt.and_then(|at| records.get_mut(at)) {
        // A value that nobody sent, and an old session.
        (record.value, record.process) = (!record.value, record.process.saturating_sub(1));
    }
    let begin = Instant::now();
    let found = check(&History::from_records(records));
    println!("  one operation spoilt, in {:?}: {found}", begin.elapsed());
    verdict.is_valid() && matches!(found, Verdict::Invalid(_))
}

fn op(kind: Kind, process: u64, key: u64, invoke: u64, complete: u64) -> Record {
    Record { key, invoke, complete, ..Record::new(kind, process as u32, (key % PARTITIONS) as u32) }
}

/// Half sends of 1,000 devices, half readings of them.
fn stream(count: u64) -> History {
    let sends = count / 2;
    let send = |i: u64| Record {
        partition: (i % PARTITIONS) as u32,
        value: hash_bytes(&i.to_le_bytes()),
        offset: Some(i / PARTITIONS),
        ..op(Kind::Send, i % PARTITIONS + 100, i % 1000, i * 10, i * 10 + 5_000)
    };
    let read = |sent: Record| Record {
        kind: Kind::Read,
        process: sent.partition,
        invoke: sent.invoke + 6_000,
        complete: sent.complete + 6_000,
        ..sent
    };
    let last = |partition: u64| Record {
        partition: partition as u32,
        offset: Some((sends - partition).div_ceil(PARTITIONS)),
        ..op(Kind::Final, 0, 0, sends * 10 + 100_000, sends * 10 + 100_000)
    };
    let records = (0..sends).flat_map(|i| [send(i), read(send(i))]).chain((0..PARTITIONS).map(last));
    History::from_records(records.collect())
}

/// Changes and readings of 1,000 objects, `open` at a time on each.
fn objects(count: u64, open: u64, versions: bool, conditions: bool) -> History {
    let one = |i: u64| {
        let object = i % 1000;
        let turn = i / 1000;
        // Each takes effect at its turn and lasts as long as it takes to have `open` of them.
        let moment = 1_000 + turn * 100;
        let half = open * 50 - 1;
        let version = turn / 2 + 1;
        let condition = match (conditions, versions) {
            (true, true) => version - 1,
            (true, false) if version > 1 => version - 1,
            _ => 0,
        };
        let kind = match (turn % 2, conditions) {
            (1, _) => Kind::Get,
            (_, true) => Kind::Swap,
            _ => Kind::Write,
        };
        Record {
            value: version,
            offset: versions.then_some(version),
            epoch: if kind == Kind::Swap { condition } else { 0 },
            ..op(kind, turn % open, object, moment - half, moment + half)
        }
    };
    History::from_records((0..count).map(one).collect())
}

/// Each command is sent, delivered and completed.
fn commands(count: u64) -> History {
    let one = |i: u64| {
        let at = 1 + i * 10;
        let value = hash_bytes(&i.to_le_bytes());
        let sent = Record { value, ..op(Kind::Enqueue, 1, i, at, at + 2) };
        let given = Record { value, epoch: i + 1, ..op(Kind::Deliver, 2, i, at + 3, at + 4) };
        [sent, given, Record { epoch: i + 1, ..op(Kind::Complete, 2, i, at + 5, at + 6) }]
    };
    let last = |partition| op(Kind::Drained, 0, partition, count * 10, count * 10);
    History::from_records((0..count / 3).flat_map(one).chain((0..PARTITIONS).map(last)).collect())
}

/// 1,000 devices that connect again after every nine acts.
fn sessions(count: u64) -> History {
    let one = |i: u64| {
        let device = i % 1000;
        let turn = i / 1000;
        let kind = if turn.is_multiple_of(10) { Kind::Connect } else { Kind::Act };
        op(kind, device * 100_000 + turn / 10 + 1, device, 1 + turn * 10, 5 + turn * 10)
    };
    History::from_records((0..count).map(one).collect())
}

/// Nine records, then a reading of their count.
fn totals(count: u64) -> History {
    let one = |i: u64| {
        let device = i % 1000;
        let turn = i / 1000;
        let at = 1 + turn * 10;
        match turn % 10 {
            9 => Record { value: turn / 10 * 9 + 9, ..op(Kind::Total, 2, device, at, at + 5) },
            _ => Record { value: i, ..op(Kind::Send, 1, device, at, at + 5) },
        }
    };
    let end = count * 10;
    let sent = |device: u64| (0..count).skip(device as usize).step_by(1000);
    let sent = |device| sent(device).filter(|i| i / 1000 % 10 != 9).count() as u64;
    let last = (0..PARTITIONS).map(|partition| op(Kind::Processed, 0, partition, end, end));
    let read = (0..1000)
        .map(|device| Record { value: sent(device), ..op(Kind::Total, 2, device, end + 1, end + 2) });
    History::from_records((0..count).map(one).chain(last).chain(read).collect())
}
