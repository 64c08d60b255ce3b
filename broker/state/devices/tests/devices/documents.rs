//! Documents of services, events that services emit, and the stored form of commits.

use bytes::Bytes;
use fleetline_devices::level_limits::{DOCUMENT_BYTES_MAX, DOCUMENT_NAME_MAX, MESSAGE_MAX, PROPERTIES_MAX};
use fleetline_devices::*;
use fleetline_iothub::errors::ErrorCode;

use crate::integration::kit::*;

fn put(name: &str, value: &'static [u8], condition: Condition) -> Op {
    let name = name.to_owned();
    let value = Bytes::from_static(value);
    Op::PutDocument(PutDocument { name, value, condition, delete: false })
}

fn delete(name: &str, condition: Condition) -> Op {
    Op::PutDocument(PutDocument { name: name.to_owned(), value: Bytes::new(), condition, delete: true })
}

/// Documents have the same conditions as identities. A version is never reused, even after a deletion.
#[test]
fn document_writes_check_their_conditions() {
    let mut hub = Hub::new();
    hub.refused(put("a/x", b"1", Condition::any()), ErrorCode::PreconditionFailed);
    let first = hub.ok(put("a/x", b"1", Condition::absent())).number;
    hub.refused(put("a/x", b"2", Condition::absent()), ErrorCode::PreconditionFailed);
    let second = hub.ok(put("a/x", b"2", Condition::tag(first))).number;
    assert!(second > first);
    hub.refused(put("a/x", b"3", Condition::tag(first)), ErrorCode::PreconditionFailed);
    hub.refused(delete("a/x", Condition::tag(first)), ErrorCode::PreconditionFailed);
    hub.ok(delete("a/x", Condition::tag(second)));
    hub.refused(delete("a/x", Condition::any()), ErrorCode::PreconditionFailed);
    hub.ok(delete("a/x", Condition::upsert()));
    assert!(hub.ok(put("a/x", b"4", Condition::upsert())).number > second);
    let found = hub.query().document("a/x").unwrap().unwrap();
    assert_eq!((found.value, found.changed_ms), (Bytes::from_static(b"4"), START));
}

/// Documents are listed in the order of their names.
#[test]
fn documents_are_listed_by_prefix() {
    let mut hub = Hub::new();
    for name in ["b/1", "a/2", "a/1", "a/3", "ab"] {
        hub.ok(put(name, b"v", Condition::absent()));
    }
    let names = |prefix: &str, from: &str, limit| {
        let found = hub.query().documents(prefix, from, limit).unwrap();
        found.into_iter().map(|(name, _)| name).collect::<Vec<_>>()
    };
    assert_eq!(names("a/", "", 10), ["a/1", "a/2", "a/3"]);
    assert_eq!(names("a/", "a/2", 1), ["a/2"]);
    assert_eq!(names("a/", "a/4", 10), [] as [&str; 0]);
    assert_eq!(names("", "", 2), ["a/1", "a/2"]);
}

/// An oversized change has no effect.
#[test]
fn oversized_changes_are_refused() {
    let mut hub = Hub::new();
    hub.refused(put("", b"", Condition::upsert()), ErrorCode::ArgumentInvalid);
    hub.refused(
        put(&"n".repeat(DOCUMENT_NAME_MAX + 1), b"", Condition::upsert()),
        ErrorCode::ArgumentInvalid,
    );
    let value = Bytes::from(vec![0; DOCUMENT_BYTES_MAX + 1]);
    let large = PutDocument { name: "n".into(), value, condition: Condition::upsert(), delete: false };
    hub.refused(Op::PutDocument(large), ErrorCode::MessageTooLarge);
    let event = |body: usize, properties: usize| {
        let property = Property { name: "n".into(), value: "v".into() };
        let event = EventRow {
            body: vec![0; body].into(),
            properties: vec![property; properties],
            ..EventRow::default()
        };
        Op::Emit(Emit { event })
    };
    hub.refused(event(MESSAGE_MAX + 1, 0), ErrorCode::MessageTooLarge);
    hub.refused(event(0, PROPERTIES_MAX + 1), ErrorCode::MessageTooLarge);
    hub.ok(event(MESSAGE_MAX, 0));
    assert_eq!(hub.events().len(), 1);
}

/// An event without a time has that of its entry.
#[test]
fn emitted_events_reach_the_outbox() {
    let mut hub = Hub::new();
    let event = |time_ms| EventRow { device: "d".into(), time_ms, ..EventRow::default() };
    hub.ok(Op::Emit(Emit { event: event(0) }));
    hub.ok(Op::Emit(Emit { event: event(7) }));
    assert_eq!(hub.events().iter().map(|event| event.time_ms).collect::<Vec<_>>(), [START, 7]);
}

/// A commit survives encoding and decoding. Another version, another kind and a change of a later release are refused.
#[test]
fn stored_form_of_commits() {
    let changes = Bulk { ops: vec![BulkItem { op: Some(put("a/x", b"1", Condition::upsert())) }] };
    let commit =
        Commit { group: "g".into(), epoch: 3, first: 5, next: 9, changes, now_ms: START, forget: false };
    let (head, body) = commit.encode_entry();
    assert!(Commit::is_head(&head) && !DeviceCommand::is_head(&head));
    assert_eq!(Commit::decode_entry(&head, &body).unwrap(), commit);
    assert!(Commit::decode_entry(&[head[0], 3], &body).unwrap_err().is_newer_format());
    // Earlier releases don't know the version of one that removes its checkpoint.
    assert!(Commit::decode_entry(&[head[0], 2], &body).is_err());
    let last = Commit::forget("g", 3);
    let end = Commit::forget("g", 3).encode_entry();
    assert_eq!((end.0[1], Commit::decode_entry(&end.0, &end.1).unwrap()), (2, last.clone()));
    assert!(last.check().is_ok() && Commit { next: 9, ..last }.check().is_err());
    assert!(Commit::decode_entry(&[0x40, 1], &body).is_err());
    assert!(Commit::decode_entry(&head, &body[..body.len() - 1]).is_err());
    let later = Commit { changes: Bulk { ops: vec![BulkItem { op: None }] }, ..commit.clone() };
    let (head, body) = later.encode_entry();
    assert!(Commit::decode_entry(&head, &body).unwrap_err().is_newer_format());
    assert!(Commit { next: 4, ..commit }.check().is_err());
}

#[test]
fn dead_letters_take_no_room_from_other_documents() {
    let mut hub = Hub::new();
    hub.state.set_limits(DeviceLimits { documents_max: 2, ..hub.state.limits() });
    let letter = |number: u32| format!("route/parked/db/{number}");
    hub.state.set_level(5);
    hub.ok(put(&letter(0), b"1", Condition::upsert()));
    hub.state.set_level(6);
    for number in 1..5 {
        hub.ok(put(&letter(number), b"1", Condition::upsert()));
    }
    let is_stored =
        |hub: &mut Hub, name: &str| hub.apply(put(name, b"1", Condition::upsert())).error.is_none();
    assert_eq!(["a/1", "a/2"].map(|name| is_stored(&mut hub, name)), [true, false], "the old letter counts");
    for number in 0..5 {
        hub.ok(delete(&letter(number), Condition::upsert()));
    }
    assert_eq!(["a/2", "a/3"].map(|name| is_stored(&mut hub, name)), [true, false]);
}

#[test]
fn only_a_dead_letter_can_be_large_and_only_from_level_6() {
    let command = |name: &str, bytes: usize| {
        let (name, value) = (name.to_owned(), vec![0; bytes].into());
        let put = PutDocument { name, value, condition: Condition::upsert(), delete: false };
        DeviceCommand::new(Op::PutDocument(put))
    };
    let large = command("route/parked/db/0", level_limits::UNDELIVERED_BYTES_MAX);
    assert!(large.check().is_ok());
    assert_eq!((large.level(), command("route/parked/db/0", DOCUMENT_BYTES_MAX).level()), (6, 1));
    assert!(command("route/parked/db/0", level_limits::UNDELIVERED_BYTES_MAX + 1).check().is_err());
    assert!(command("route/backlog/db/0", DOCUMENT_BYTES_MAX + 1).check().is_err());
}
