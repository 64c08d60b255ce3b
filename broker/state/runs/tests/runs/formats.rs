//! The stored bytes of entries and rows. Later releases must read them, so these samples never change.

use fleetline_devices::{BulkItem, DeviceReply, Emit, ErrorReply, Op, TwinRow};
use fleetline_runs::RunStatus::{Failed, Running, Waiting};
use fleetline_runs::{CursorMove, Link, RunCommit, RunHead, RunStatus, TriggerState, Turn};
use fleetline_types::Term;
use proptest::prelude::*;

use crate::integration::kit::{Replica, head, id, plan, turn, turns};

const ENTRY: &str = "\
    080110021a070a01671001180222060a01701201502a330a270a0d080111070000000000000018021201771a01702001\
    280330043a016b4201744a01645201781a013022059a01020a002a1d0a140a0d08021107000000000000001802120177\
    200410011a01312801320d080311070000000000000018023a060a017712017342036f6c645009";

const ROWS: [(&str, &str); 14] = [
    ("01", "0805100118022001"),
    ("0277", "0a017710011801200128800130563a0170420173"),
    ("0370", "0a0150"),
    ("0470", "0802"),
    ("05fffffffffffdfffffffffffffff8fffffffd", "0a0d08021107000000000000001802120177200458026001681e7001"),
    (
        "05fffffffffffefffffffffffffff8fffffffd",
        "0a0d080111070000000000000018021201771a01702001280330043a016b4201744a01645201785801682a",
    ),
    ("060000000000010000000000000007000000020000000000000000", "0a0130120a0a020808220220052806"),
    ("060000000000020000000000000007000000020000000000000001", "0a0131"),
    ("070000000000000004000000000001000000000000000700000002", ""),
    ("0877ff01fffffffffffefffffffffffffff8fffffffd", ""),
    ("0877ff04fffffffffffdfffffffffffffff8fffffffd", ""),
    ("0964fffffffffffffefffffffffffffff8fffffffd", ""),
    ("0a77ff000000000000000001000000000002000000000000000700000002", ""),
    ("0b77ff6b", "08011107000000000000001802"),
];

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// A replica, and its next commit, which sets every field.
fn sample() -> (Replica, RunCommit) {
    let mut replica = Replica::claimed();
    replica.commit(turns([turn(0, head(2, Running))]));
    let first = RunHead {
        plan: "p".into(),
        updated_ms: 3,
        due_ms: Some(4),
        key: "k".into(),
        tracking_id: "t".into(),
        device: "d".into(),
        detail: "x".into(),
        ..head(1, Waiting)
    };
    let changes = vec![BulkItem { op: Some(Op::Emit(Emit::default())) }];
    let commit = replica.numbered(RunCommit {
        cursors: vec![CursorMove { group: "g".into(), first: 1, next: 2 }],
        plans: vec![plan("p")],
        drops: vec![id(3)],
        triggers: vec![TriggerState { workflow: "w".into(), state: "s".into() }],
        forget: vec!["old".into()],
        ..turns([Turn { changes, ..turn(0, first) }, Turn { restart: true, ..turn(1, head(2, Failed)) }])
    });
    (replica, commit)
}

#[test]
fn entries_are_pinned() {
    let (_, commit) = sample();
    let (head, body) = commit.encode_entry(9);
    assert_eq!([hex(&head), hex(&body)], ["4501", ENTRY]);
    let read = RunCommit::decode_entry(&head, &body).unwrap();
    assert_eq!(read, RunCommit { now_ms: 9, ..commit });
    assert_eq!(read.encode_entry(10).1, body);
    assert_eq!(hex(&RunCommit::claim(Term(5)).encode_entry(9).1), "48055009");
    assert_eq!((RunStatus::LIVE.map(i32::from), RunStatus::ENDED.map(i32::from)), ([0, 1, 2], [3, 4, 5, 6]));
}

#[test]
fn rows_are_pinned() {
    let (mut replica, commit) = sample();
    replica.changed.replies = vec![DeviceReply {
        error: Some(ErrorReply { code: 8, text: "not stored".into() }),
        twin: Some(TwinRow { version: 5, ..TwinRow::default() }),
        number: 6,
        ..DeviceReply::default()
    }];
    replica.commit(commit);
    let rows: Vec<_> =
        replica.store.rows().iter().map(|(row, value)| (row.kind as u8, hex(&row.key), hex(value))).collect();
    assert_eq!(rows, ROWS.map(|(key, value)| (9, key.to_owned(), value.to_owned())));
}

#[test]
fn links_are_pinned() {
    let (mut replica, _) = sample();
    replica.commit(turns([turn(1, head(2, Failed))]));
    let commit = RunCommit { links: vec![Link { run: id(2), successor: id(3) }], ..RunCommit::default() };
    let successor = "0d08031107000000000000001802";
    assert_eq!(
        hex(&commit.encode_entry(9).1),
        format!("5a1e0a0d0802110700000000000000180212{successor}5009")
    );
    replica.commit(commit);
    let rows: Vec<_> = replica.store.rows().iter().map(|(_, value)| hex(value)).collect();
    assert!(rows[1].ends_with("4801") && rows[2].ends_with(&format!("7a{successor}")), "{rows:?}");
}

#[test]
fn entries_of_later_releases_are_refused() {
    let (kind, body) = sample().1.encode_entry(9);
    let is_newer =
        |kind: &[u8], body: &[u8]| RunCommit::decode_entry(kind, body).unwrap_err().is_newer_format();
    assert!(is_newer(b"\x45\x02", &body));
    assert!(is_newer(&kind, &[&body[..], b"\x60\x01"].concat()));
    assert!(is_newer(&kind, &turns([turn(0, RunHead { status: 7, ..head(1, Running) })]).encode_entry(9).1));
}

proptest! {
    #[test]
    fn altered_entries_leave_consistent_rows(changes in prop::collection::vec((0..ENTRY.len() / 2, any::<u8>()), 1..3)) {
        let (mut replica, commit) = sample();
        let (kind, body) = commit.encode_entry(9);
        let mut body = body.to_vec();
        for (at, byte) in changes {
            body[at] = byte;
        }
        if let Ok(altered) = RunCommit::decode_entry(&kind, &body) {
            // This checks the rows.
            replica.apply(&altered);
        }
    }
}
