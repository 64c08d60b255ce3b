//! Data from a later release: an unknown field in each kind of stored form. A protobuf decoder drops such a field. A
//! replica must stop instead, and report that it needs an upgrade.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use fleetline_devices::*;
use fleetline_state::memory::MemState;
use fleetline_state::{KeyKind, StateBatch, StateError, StateStore};
use fleetline_types::{GroupId, LogId};
use proptest::prelude::*;
use prost::encoding::{DecodeContext, decode_key, decode_varint, encode_key, encode_varint, skip_field};

use crate::integration::fleet_steps::fleet_step;
use crate::integration::kit::*;
use crate::integration::steps::{resolve, step};

/// Field 99, an empty message.
const UNKNOWN: [u8; 3] = [0x9a, 0x06, 0x00];

/// Adds an unknown field to a message, or to the nested message at `path`.
fn with_field(message: &[u8], path: &[u32]) -> Vec<u8> {
    let Some((next, rest)) = path.split_first() else {
        return [message, &UNKNOWN].concat();
    };
    let mut left = message;
    while left.has_remaining() {
        let mut out = message[..message.len() - left.len()].to_vec();
        let (tag, kind) = decode_key(&mut left).unwrap();
        if tag != *next {
            skip_field(kind, tag, &mut left, DecodeContext::default()).unwrap();
            continue;
        }
        let len = decode_varint(&mut left).unwrap() as usize;
        let inner = with_field(&left[..len], rest);
        encode_key(tag, kind, &mut out);
        encode_varint(inner.len() as u64, &mut out);
        return [out, inner, left[len..].to_vec()].concat();
    }
    panic!("no field {next} in {message:?}");
}

fn assert_asks_for_upgrade(error: &dyn std::fmt::Display) {
    assert!(error.to_string().contains("upgrade this node"), "{error}");
}

fn refused(op: &Op, path: &[u32]) {
    let (head, body) = DeviceCommand { now_ms: START, op: Some(op.clone()) }.encode_entry();
    assert!(DeviceCommand::decode_entry(&head, &body).is_ok());
    assert_asks_for_upgrade(&DeviceCommand::decode_entry(&head, &with_field(&body, path)).unwrap_err());
}

/// Covers nested messages too.
#[test]
fn unknown_fields_in_commands_are_refused() {
    let d = || DeviceKey::device("d");
    let command = CommandRow {
        system: vec![SystemPropertyRow { id: 1, value: "a".into() }],
        properties: vec![Property { name: "b".into(), value: "c".into() }],
        ..command("x")
    };
    let will = Some(WillRow { bag: "a=b".into(), body: Bytes::new() });
    let opening = Op::OpenSession(OpenSession { key: d(), will, ..OpenSession::default() });
    let add = vec![SubscriptionRow { filter: "f".into(), qos: 1 }];
    let subscribing = Op::Subscribe(Subscribe { key: d(), add, ..Subscribe::default() });
    let bulk = Op::Bulk(Bulk { ops: vec![BulkItem { op: Some(send(&d(), command.clone())) }] });
    let table: [(Op, &[&[u32]]); 5] = [
        (put(d(), Condition::absent()), &[&[1, 1], &[1, 2], &[1, 2, 3], &[1, 3]]),
        (send(&d(), command), &[&[8, 2], &[8, 2, 2], &[8, 2, 3]]),
        (opening, &[&[5, 3], &[5, 5]]),
        (subscribing, &[&[7, 3]]),
        (bulk, &[&[15], &[15, 1], &[15, 1, 8], &[15, 1, 8, 2, 3]]),
    ];
    for (op, paths) in table {
        paths.iter().for_each(|path| refused(&op, path));
    }
}

/// Covers a commit and its changes.
#[test]
fn unknown_fields_in_commits_are_refused() {
    let put = PutDocument { name: "a/b".into(), ..PutDocument::default() };
    let changes = Bulk { ops: vec![BulkItem { op: Some(Op::PutDocument(put)) }] };
    let commit = Commit { group: "g".into(), epoch: 1, next: 4, changes, ..Commit::default() };
    for commit in [commit, Commit::forget("g", 1)] {
        let (head, body) = commit.encode_entry();
        assert_eq!(Commit::decode_entry(&head, &body), Ok(commit.clone()));
        assert_asks_for_upgrade(&Commit::decode_entry(&head, &with_field(&body, &[])).unwrap_err());
        assert_asks_for_upgrade(&Commit::decode_entry(&head, &with_field(&body, &[5])).unwrap_err());
        if !commit.forget {
            assert_asks_for_upgrade(
                &Commit::decode_entry(&head, &with_field(&body, &[5, 1, 18, 3])).unwrap_err(),
            );
        }
    }
}

proptest! {
    /// The unknown field is inside the operation, or next to it.
    #[test]
    fn unknown_fields_in_random_commands_are_refused(steps in prop::collection::vec(prop_oneof![step(), fleet_step()], 1..20)) {
        let mut hub = Hub::with(&["d0", "d1"]);
        for step in steps {
            let op = resolve(&mut hub, &step);
            let (_, body) = DeviceCommand::new(op.clone()).encode_entry();
            let (number, _) = decode_key(&mut &body[..]).unwrap();
            refused(&op, &[number]);
            refused(&op, &[]);
            hub.apply(op);
        }
    }
}

/// A hub with a row of each kind.
fn populated_hub() -> Hub {
    let mut hub = Hub::for_fleet(&["d", "e"]);
    hub.ok(Op::NoteResult(NoteResult::new(1, DeviceKey::device("d"), None, 1)));
    let d = DeviceKey::device("d");
    let e = DeviceKey::device("e");
    hub.ok(disable(e.clone(), true));
    hub.open(&d, place(1, 1));
    let auth_version = hub.auth(&d);
    hub.ok(send(&d, command("a")));
    hub.ok(lock(&d, auth_version, "t"));
    hub.ok(settle(&d, auth_version, "t", Settle::Complete));
    hub.ok(send(&d, command("b")));
    let upload = UploadRow { correlation_id: "u".into(), expires_ms: u64::MAX, ..UploadRow::default() };
    hub.ok(Op::BeginUpload(BeginUpload { key: d, auth_version, upload }));
    hub.ok(Op::PutDocument(PutDocument {
        name: "a/b".into(),
        condition: Condition::upsert(),
        ..PutDocument::default()
    }));
    hub
}

/// Reads one row of a kind, by a command where one does it.
fn read(store: &MemState, kind: KeyKind) -> Result<(), StateError> {
    let d = DeviceKey::device("d");
    let mut state = DeviceState::load(Arc::new(store.clone()), PARTITION)?;
    let query = DeviceQuery::new(store, PARTITION);
    let op = match kind {
        KeyKind::FenceLog => return query.fences(1, 9).map(drop),
        KeyKind::Index => return query.indexes().map(drop),
        KeyKind::JobResult => return query.job_result(1, &d).map(drop),
        KeyKind::Count => return query.counts(Counted::Job, &[]).map(drop),
        KeyKind::Outbox => return query.outbox(9).map(drop),
        KeyKind::Fence => {
            let mut batch = fleetline_batch::BatchBuilder::default();
            batch.push(&fleetline_batch::RecordRef { device: b"e", ..Default::default() }).unwrap();
            let batch = batch.finish(Default::default(), fleetline_batch::Compression::None).unwrap();
            return state.batch_passes(1, &batch).map(drop);
        }
        KeyKind::Twin => desired(&d, "{}", Condition::any()),
        KeyKind::Session => reported(&d, 1, "{}", 0),
        KeyKind::Feedback => Op::LockFeedback(LockFeedback { token: "t".into(), lock_ms: 1 }),
        KeyKind::Upload => {
            let auth_version = query.device(&d)?.unwrap().auth_version;
            let upload = UploadRow { correlation_id: "v".into(), ..UploadRow::default() };
            Op::BeginUpload(BeginUpload { key: d, auth_version, upload })
        }
        KeyKind::Document => {
            let condition = Condition::upsert();
            Op::PutDocument(PutDocument { name: "a/b".into(), condition, ..PutDocument::default() })
        }
        _ => send(&d, command("c")),
    };
    let command = DeviceCommand { now_ms: START + 1, op: Some(op) };
    state.apply(LogId::new(1, 99), &command, &mut StateBatch::default()).map(drop)
}

/// Rows are decoded strictly too, because a snapshot may contain rows of a later release.
#[test]
fn unknown_fields_in_rows_are_refused() {
    let store = populated_hub().store;
    let mut kinds = BTreeSet::new();
    for (row, value) in store.rows() {
        let put = |value: Vec<u8>| {
            let mut batch = StateBatch::default();
            batch.put(GroupId::of_partition(PARTITION), row.kind, row.key.clone(), value);
            store.write(batch).unwrap();
        };
        if row.key.starts_with(b"e") && row.kind != KeyKind::Fence {
            continue;
        }
        read(&store, row.kind).unwrap();
        put(with_field(&value, &[]));
        assert_asks_for_upgrade(&read(&store, row.kind).unwrap_err());
        put(value.to_vec());
        kinds.insert(row.kind);
    }
    let own = KeyKind::ALL.into_iter().filter(|kind| (KeyKind::Device..=KeyKind::Count).contains(kind));
    assert_eq!(kinds, own.collect());
}

/// A section of a twin has its own stored format.
#[test]
fn unknown_formats_in_twins_are_refused() {
    let hub = Hub::with(&["d"]);
    let d = DeviceKey::device("d");
    let mut twin = hub.query().twin(&d).unwrap().unwrap();
    let mut section = twin.desired.to_vec();
    section[0] += 1;
    twin.desired = section.into();
    let mut batch = StateBatch::default();
    let row = prost::Message::encode_to_vec(&twin);
    batch.put(GroupId::of_partition(PARTITION), KeyKind::Twin, d.row_key(), row);
    hub.store.write(batch).unwrap();
    assert_asks_for_upgrade(&read(&hub.store, KeyKind::Twin).unwrap_err());
}
