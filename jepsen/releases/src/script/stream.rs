//! The stream: batches of all sorts, consumer groups, commits of a function, and the trim that ends the script.

use bytes::Bytes;
use fleetline_batch::{BatchBuilder, Compression, Producer, RecordRef};
use fleetline_devices::{
    Bulk, BulkItem, Commit, Condition, DeviceKey, DeviceQuery, DeviceReply, GuardedAppend, OUTBOX_PRODUCER,
    Op, PatchTwin, PutDocument,
};
use fleetline_native::model::StoredBatch;
use fleetline_partition::Survivors;
use fleetline_streams::{Assignment, StreamCommand, StreamQuery, StreamReply};
use fleetline_types::{FEATURE_LEVEL, GroupId, MemberId, Offset, PartitionId, ProducerId, TimestampMs};
use prost::Message;

use super::{MAIN, START, Script};

fn batch(devices: &[&str], producer: Producer, fence: u32, compression: Compression) -> Bytes {
    let mut builder = BatchBuilder::default();
    builder.set_fence(fence);
    for (at, device) in devices.iter().enumerate() {
        let record = RecordRef {
            device: device.as_bytes(),
            time: TimestampMs(START + at as u64),
            endpoints: 1,
            system: &[(1, b"id")],
            properties: &[(b"unit", b"celsius")],
            body: &[7; 60],
        };
        builder.push(&record).unwrap();
    }
    builder.finish(producer, compression).unwrap()
}

fn producer(id: u64, epoch: u32, first_sequence: u64) -> Producer {
    Producer { id: ProducerId(id), epoch, first_sequence }
}

impl Script<'_> {
    async fn append(&mut self, partition: PartitionId, batch: Bytes) -> StreamReply {
        self.now += 7;
        let time = TimestampMs(self.now);
        self.stream(partition, StreamCommand::Append { time }, batch).await
    }

    async fn plain(&mut self, command: StreamCommand) -> StreamReply {
        self.stream(MAIN, command, Bytes::new()).await
    }

    async fn join(&mut self, group: &str, member: Option<MemberId>) -> Assignment {
        let command = StreamCommand::GroupJoin {
            group: group.to_owned(),
            member,
            client_name: "reader".to_owned(),
            session_timeout_ms: 10_000,
        };
        match self.plain(command).await {
            StreamReply::Assigned(assignment) => assignment,
            other => panic!("{other:?}"),
        }
    }
}

fn refused(reply: &StreamReply) -> bool {
    matches!(reply, StreamReply::Refused(_))
}

async fn batches(script: &mut Script<'_>) {
    let plain = || batch(&["d0", "x", "d0"], Producer::default(), 0, Compression::None);
    let lz4 = || batch(&["x"; 40], producer(5, 1, 0), 0, Compression::Lz4);
    assert!(!refused(&script.append(MAIN, plain()).await));
    assert!(!refused(&script.append(PartitionId(1), plain()).await));
    assert!(!refused(&script.append(MAIN, lz4()).await));
    assert!(matches!(script.append(MAIN, lz4()).await, StreamReply::Appended { duplicate: true, .. }));
    for number in 0..20 {
        let next = batch(&["x", "y"], producer(6, 1, number * 2), 0, Compression::None);
        assert!(!refused(&script.append(MAIN, next).await));
    }
    let gap = batch(&["x"], producer(6, 1, 99), 0, Compression::None);
    let old = batch(&["x"], producer(6, 0, 40), 0, Compression::None);
    let anew = batch(&["x"], producer(6, 2, 0), 0, Compression::None);
    assert!(refused(&script.append(MAIN, gap).await));
    assert!(refused(&script.append(MAIN, old).await));
    assert!(!refused(&script.append(MAIN, anew).await));
    // A gateway that knows of no fence: it may speak of devices that none has named.
    let fenced = batch(&["d0"], Producer::default(), 1, Compression::None);
    let passes = batch(&["never-fenced"], Producer::default(), 1, Compression::None);
    assert!(refused(&script.append(MAIN, fenced).await));
    assert!(!refused(&script.append(MAIN, passes).await));
    // Some of the hub's own events become records; others wait.
    let events = |first| batch(&["d0"; 9], producer(OUTBOX_PRODUCER, 0, first), 0, Compression::None);
    assert!(!refused(&script.append(MAIN, events(0)).await));
    assert!(refused(&script.append(MAIN, events(0)).await));
    assert!(!refused(&script.append(MAIN, events(9)).await));
    // A clock that is behind: times in the stream never go back.
    script.now -= 5_000;
    assert!(!refused(&script.append(MAIN, plain()).await));
    script.now += 5_000;
}

async fn readers(script: &mut Script<'_>) {
    let group = || "readers".to_owned();
    let first = script.join("readers", None).await;
    let second = script.join("readers", None).await;
    let first = script.join("readers", Some(first.member)).await;
    assert_eq!((first.owned.len(), first.revoking.len(), second.owned.len()), (1, 1, 0));
    let released = first.revoking.clone();
    let release = StreamCommand::GroupRelease { group: group(), member: first.member, released };
    assert!(!refused(&script.plain(release).await));
    let third = script.join("readers", None).await;
    let gone = StreamCommand::GroupRemove { group: group(), members: vec![third.member] };
    assert_eq!(script.plain(gone).await, StreamReply::Done);
    script.join("others", None).await;

    let claim = |epoch| StreamCommand::Claim { group: "readers".to_owned(), member: MemberId(epoch), epoch };
    let checkpoint =
        |epoch, next| StreamCommand::Checkpoint { group: "readers".to_owned(), epoch, next: Offset(next) };
    for (command, good) in [
        (claim(5), true),
        (checkpoint(5, 10), true),
        (checkpoint(5, 7), true),
        (checkpoint(5, 1 << 40), false),
        (claim(9), true),
        (claim(5), false),
        (checkpoint(5, 20), false),
        (checkpoint(9, 20), true),
    ] {
        assert_eq!(!refused(&script.plain(command.clone()).await), good, "{command:?}");
    }
}

async fn function(script: &mut Script<'_>) {
    for group in ["function", "left"] {
        let claim = StreamCommand::Claim { group: group.to_owned(), member: MemberId(1), epoch: 1 };
        assert!(!refused(&script.plain(claim).await));
    }
    let document = PutDocument {
        name: "state/count".to_owned(),
        value: Bytes::from_static(b"4"),
        condition: Condition::upsert(),
        delete: false,
    };
    let patch = |device: &str| PatchTwin {
        key: DeviceKey::device(device),
        tags: Bytes::from_static(b"{\"seen\":true}"),
        condition: Condition::any(),
        ..PatchTwin::default()
    };
    let ops = [Op::PutDocument(document), Op::PatchTwin(patch("d0")), Op::PatchTwin(patch("nobody"))];
    let commit = |first, next| Commit {
        group: "function".to_owned(),
        epoch: 1,
        first,
        next,
        changes: Bulk { ops: ops.iter().map(|op| BulkItem { op: Some(op.clone()) }).collect() },
        ..Commit::default()
    };
    for (first, next, good) in [(0, 4, true), (0, 4, false), (4, 9, true), (11, 12, false)] {
        let reply = script.commit(commit(first, next)).await;
        assert_eq!(reply.changes.is_some(), good, "{first}..{next}");
    }
    let reply = script.commit(Commit::forget("left", 1)).await;
    assert_eq!(StreamReply::decode(&reply.stream).unwrap(), StreamReply::Done);
}

/// The second append repeats the first, so its guard refuses it.
async fn guarded_appends(script: &mut Script<'_>) {
    let value = Bytes::from_static(b"1");
    let guard =
        PutDocument { name: "guard".to_owned(), value, condition: Condition::absent(), delete: false };
    let batch = batch(&["x"], Producer::default(), 0, Compression::None);
    for is_stored in [true, false] {
        script.now += 7;
        let (head, body) =
            GuardedAppend { guard: guard.clone(), now_ms: script.now, batch: batch.clone() }.into_entry();
        let reply = script.node.propose(GroupId::of_partition(MAIN), head, body).await;
        assert_eq!(DeviceReply::decode(reply).unwrap().error.is_none(), is_stored);
    }
}

/// The only batch of the second partition has the keys d0, x and d0, so its first record is deleted.
async fn compaction(script: &mut Script<'_>) {
    let partition = PartitionId(1);
    let raise = StreamCommand::RaiseLevel { to: FEATURE_LEVEL };
    assert_eq!(script.stream(partition, raise, Bytes::new()).await, StreamReply::Done);
    let store = script.node.storage.store.clone();
    let query = StreamQuery::new(store.as_ref(), partition);
    let place = query.locate(Offset(0)).unwrap()[0];
    let batch = batch(&["d0", "x", "d0"], Producer::default(), 0, Compression::None);
    let mut survivors = Survivors::new(query.head().unwrap());
    survivors.take(StoredBatch { base_offset: place.base_offset, enqueued: place.time, batch }).unwrap();
    let (step, changes) = survivors.finish(query).unwrap();
    for is_applied in [true, false] {
        let reply = script.stream(partition, StreamCommand::Compact(step), changes.encode()).await;
        assert_eq!(!refused(&reply), is_applied);
    }
}

pub(super) async fn run(script: &mut Script<'_>) {
    batches(script).await;
    readers(script).await;
    function(script).await;
    let store = script.node.storage.store.clone();
    let (_, waiting) = DeviceQuery::new(store.as_ref(), MAIN).outbox(1).unwrap();
    assert_eq!(waiting.len(), 1, "events that wait are a kind of row");
    assert_eq!(script.plain(StreamCommand::RaiseLevel { to: FEATURE_LEVEL }).await, StreamReply::Done);
    assert_eq!(script.plain(StreamCommand::Mark).await, StreamReply::Done);
    super::devices::of_level_2(script).await;
    super::devices::redelivery(script).await;
    super::devices::moves(script).await;
    super::control::of_level_3(script).await;
    super::fleet::run(script).await;
    guarded_appends(script).await;
    super::runs::run(script).await;
    super::control::of_level_4(script).await;
    super::control::of_current_level(script).await;
    super::devices::identities_of_level_4(script).await;
    super::devices::edge_gateway(script).await;
    super::devices::activity(script).await;
    super::devices::watched_twin(script).await;
    compaction(script).await;
    assert_eq!(script.plain(StreamCommand::StartAt { first: Offset(1 << 40) }).await, StreamReply::Done);
    // Last, so that the log is whole.
    let point = StreamQuery::new(store.as_ref(), MAIN).trim_point(TimestampMs(0), 4_000).unwrap().unwrap();
    let trim = StreamCommand::Trim {
        expected_start: point.expected_start,
        first_kept: point.first_kept,
        first_kept_entry: point.first_kept_entry,
        freed_bytes: point.freed_bytes,
    };
    assert_eq!(script.plain(trim.clone()).await, StreamReply::Done);
    assert!(refused(&script.plain(trim).await));
}
