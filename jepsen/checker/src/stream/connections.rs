//! Devices that connect: what the log holds of each connection.
//!
//! Such a device learns that a record is stored, but not where. When its connection ends, it sends in its next
//! one what wasn't acknowledged, which may then be stored twice. Nothing more is allowed:
//!
//! ```text
//!   sent        connection 1:  1 2 3 4 5        connection 2:  3 4 5 6
//!   acknowledged               1 2                             3 4 5 6
//!   in the log                 1 2 3 4                         3 4 5 6      the first so many of each, in order
//! ```
//! The log is read once, with every place that it can have come to by then: (connection, how many of its
//! records). There are several only while two connections begin with the same record.
//!
//! Invariant: a connection is a process with a `connect` of its own, and is left for good once the log holds a
//! record of a later one.

use std::collections::BTreeSet;

use super::slots::Slots;
use crate::history::{Kind, Record};
use crate::verdict::{Found, ViolationKind};

/// The records that one connection sent, in order.
struct Connection<'a> {
    sends: &'a [u32],
    /// So many at the least are stored: the acknowledged ones and those before them.
    stored_min: usize,
}

/// How far the log has come: so many records of this connection, and none of later ones.
type Place = (usize, usize);

/// Checks what the log, read to its end, holds of each device whose processes are in `connected`.
pub(super) fn check(
    records: &[Record],
    ops: &[u32],
    slots: &Slots,
    connected: &BTreeSet<u32>,
    found: &mut Found,
) {
    let record = |i: u32| &records[i as usize];
    let sent = |i: &u32| {
        let r = record(*i);
        r.kind == Kind::Send && r.may_have_happened() && connected.contains(&r.process)
    };
    let mut sends: Vec<u32> = ops.iter().copied().filter(sent).collect();
    sends.sort_by_key(|&i| (record(i).key, record(i).process));
    let mut stored: Vec<(u64, u32)> = slots.all().iter().map(|slot| (slot.key, slot.witness())).collect();
    stored.sort_by_key(|(key, _)| *key); // stable: in offset order within a device
    for device in sends.chunk_by(|&a, &b| record(a).key == record(b).key) {
        let key = record(device[0]).key;
        let mut connections: Vec<Connection<'_>> = device
            .chunk_by(|&a, &b| record(a).process == record(b).process)
            .map(|sends| {
                let stored_min = sends.iter().rposition(|&i| record(i).is_ok()).map_or(0, |last| last + 1);
                Connection { sends, stored_min }
            })
            .collect();
        connections.sort_by_key(|connection| connection.sends[0]);
        let from = stored.partition_point(|(other, _)| *other < key);
        let to = stored.partition_point(|(other, _)| *other <= key);
        check_device(records, &connections, &stored[from..to], found);
    }
}

/// Reads the log of one device from its beginning to its end.
fn check_device(
    records: &[Record],
    connections: &[Connection<'_>],
    stored: &[(u64, u32)],
    found: &mut Found,
) {
    let mut places: Vec<Place> = vec![(0, 0)];
    let mut before = None;
    for (_, witness) in stored {
        let next = records[*witness as usize];
        places = step(records, connections, &places, next.value);
        if places.is_empty() {
            let message = "a device's record stands where none of its connections can have put it".to_owned();
            let ops = before.into_iter().chain([next]).collect();
            return found.add(ViolationKind::Reordered, ops, message);
        }
        before = Some(next);
    }
    let behind = |place: &Place| first_missing(connections, *place);
    if let Some(missing) = places.iter().map(behind).min().flatten() {
        let message = "an acknowledged record is missing where its connection's stand".to_owned();
        found.add(ViolationKind::Lost, vec![records[missing as usize]], message);
    }
}

/// Where the log can be after one more record.
fn step(records: &[Record], connections: &[Connection<'_>], places: &[Place], value: u64) -> Vec<Place> {
    let mut next: Vec<Place> = Vec::new();
    for &(mut at, mut count) in places {
        while let Some(connection) = connections.get(at) {
            let fits = connection.sends.get(count).is_some_and(|&i| records[i as usize].value == value);
            if fits && !next.contains(&(at, count + 1)) {
                next.push((at, count + 1));
            }
            if count < connection.stored_min {
                break;
            }
            (at, count) = (at + 1, 0);
        }
    }
    next
}

/// The first record that has to be stored and isn't, when the log ends at this place.
fn first_missing(connections: &[Connection<'_>], (at, count): Place) -> Option<u32> {
    let counts = std::iter::once(count).chain(std::iter::repeat(0));
    let mut missing = connections[at..].iter().zip(counts).filter(|(c, count)| *count < c.stored_min);
    missing.next().map(|(connection, count)| connection.sends[count])
}
