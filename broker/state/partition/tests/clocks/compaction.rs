//! Compaction, and the deletion of records up to an offset.

use bytes::Bytes;
use fleetline_batch::BatchReader;
use fleetline_iothub::bag::internal::{KAFKA_KEY, KAFKA_NULL_VALUE, KAFKA_NULLS};
use fleetline_native::HubError;
use fleetline_native::model::ReadFrom;
use fleetline_partition::{CompactionPolicy, Compactor, no_hold};
use fleetline_state::KeyKind;
use fleetline_streams::after_restore::{MovingRecords, move_stream};
use fleetline_streams::{STEP_RECORDS_MAX, StreamQuery};
use fleetline_types::streams::Compaction;

use super::*;

const HOUR: Duration = Duration::from_secs(60 * 60);
const LIMIT: u64 = 1 << 20;
/// Compacts every record at once.
const EAGER: Compaction = Compaction { tombstone_ms: DAY.as_millis() as u64, min_lag_ms: 0, max_lag_ms: 0 };
const COMPACT: CompactionPolicy = CompactionPolicy {
    compaction: Some(EAGER),
    retention: RetentionPolicy { time: DAY, bytes: LIMIT },
    keeps_all: true,
    refuses_when_full: true,
};

/// A record is `key=value`, or a key alone for a tombstone. A key that starts with `long` is stored like a long Kafka key.
fn batch(records: &[impl AsRef<str>]) -> Bytes {
    let mut builder = BatchBuilder::default();
    for record in records.iter().map(AsRef::as_ref) {
        let (key, value) = record.split_once('=').map_or((record, None), |(key, value)| (key, Some(value)));
        let mut system: Vec<(u8, &[u8])> = Vec::new();
        if value.is_none() {
            system.push((KAFKA_NULLS, &[KAFKA_NULL_VALUE]));
        }
        let mut device = key.as_bytes();
        if key.starts_with("long") {
            system.push((KAFKA_KEY, std::mem::take(&mut device)));
        }
        let body = value.unwrap_or_default().as_bytes();
        builder.push(&RecordRef { device, system: &system, body, ..RecordRef::default() }).unwrap();
    }
    builder.finish(Producer::default(), Compression::None).unwrap()
}

async fn start() -> (World, Compactor) {
    let world = World::new().await;
    let compactor = Compactor::new(world.partition().clone());
    (world, compactor)
}

async fn put(world: &World, records: &[impl AsRef<str>]) -> Appended {
    world.partition().append(batch(records)).await.unwrap()
}

async fn settle(compactor: &Compactor, policy: CompactionPolicy) {
    while compactor.run(policy, || async { true }, no_hold()).await.unwrap() {}
}

/// Each record as its offset, its `device` and its body. The reader gets to the end of the stream.
async fn records(world: &World) -> Vec<String> {
    let head = world.partition().head();
    let mut next = head.start.0;
    let mut found = Vec::new();
    while next < head.next.0 {
        for stored in world.partition().read(Offset(next), 1000, Duration::ZERO).await.unwrap().batches {
            for (offset, record) in (stored.base_offset.0..).zip(BatchReader::new(stored.batch).unwrap()) {
                let record = record.unwrap();
                if offset >= next {
                    found.push(format!(
                        "{offset} {}={}",
                        record.device.escape_ascii(),
                        record.body.escape_ascii()
                    ));
                    next = offset + 1;
                }
            }
        }
    }
    found
}

#[tokio::test(start_paused = true)]
async fn the_latest_record_of_each_key_keeps_its_offset_and_time() {
    let (mut world, compactor) = start().await;
    put(&world, &["a=1", "=x", "b=1", "long1=1", "a=2"]).await;
    assert!(!compactor.run(COMPACT, || async { false }, no_hold()).await.unwrap());
    assert_eq!(records(&world).await.len(), 5, "the policy was not confirmed");
    let stale =
        StreamQuery::new(world.store.as_ref(), P).trim_point_with_log(Offset(5), 0, LogIndex(u64::MAX));
    settle(&compactor, COMPACT).await;
    assert!(world.partition().trim_to(stale.unwrap().unwrap()).await.is_err());
    world.clock.advance(MINUTE);
    let second = put(&world, &["=y", "long2=2", "long1=3", "b=2"]).await;
    settle(&compactor, COMPACT).await;
    put(&world, &["a=3"]).await;

    drop(compactor);
    world.retain(COMPACT.retention).await;
    world.restart().await;
    assert_eq!(records(&world).await, ["1 =x", "4 a=2", "5 =y", "6 =2", "7 =3", "8 b=2", "9 a=3"]);
    assert_eq!(world.partition().resolve(ReadFrom::Earliest), Ok(Offset(0)));
    assert_eq!(world.partition().resolve(ReadFrom::Time(second.enqueued)), Ok(Offset(5)));
}

#[tokio::test(start_paused = true)]
async fn a_step_can_end_inside_a_batch() {
    let (world, compactor) = start().await;
    let all: Vec<_> = (0..STEP_RECORDS_MAX + 2).map(|key| format!("{key}=v")).collect();
    put(&world, &all).await;
    let before = records(&world).await;
    assert!(compactor.run(COMPACT, || async { true }, no_hold()).await.unwrap());
    assert_eq!(world.partition().head().log_start(), Offset(STEP_RECORDS_MAX as u64));
    assert_eq!(records(&world).await, before);
    settle(&compactor, COMPACT).await;
    assert_eq!(world.partition().head().bytes, 0);
    assert_eq!(records(&world).await, before);
}

#[tokio::test(start_paused = true)]
async fn the_size_follows_the_keys_and_not_the_updates() {
    let (world, compactor) = start().await;
    let policy = CompactionPolicy { compaction: Some(Compaction::default()), ..COMPACT };
    let update: Vec<_> = (0..10).map(|key| format!("{key}={}", "v".repeat(10_000))).collect();
    for round in 0..40 {
        assert_eq!(policy.admit("s", &world.partition().head(), &batch(&update)), Ok(()));
        put(&world, &update).await;
        settle(&compactor, policy).await;
        if round == 2 {
            assert_eq!(records(&world).await.len(), 30, "the newest updates stay");
        }
    }
    assert!(world.retain(policy.retention).await < 1000);
    let rows = world.store.scan(GroupId::of_partition(P), KeyKind::CompactedRecord, b"", 100).unwrap();
    assert_eq!(rows.len(), 2 * 10 + 1);
}

#[tokio::test(start_paused = true)]
async fn a_full_stream_takes_tombstones() {
    let (world, compactor) = start().await;
    for key in 0..12 {
        put(&world, &[format!("{key}={}", "v".repeat(100_000))]).await;
    }
    let admit = |records: &[&str]| COMPACT.admit("s", &world.partition().head(), &batch(records));
    assert!(matches!(admit(&["0=v"]), Err(HubError::Busy { .. })));
    settle(&compactor, COMPACT).await;
    assert!(matches!(admit(&["0", "1=v"]), Err(HubError::DiskFull(_))));
    assert_eq!(admit(&["0", "1"]), Ok(()));
    put(&world, &["0", "1"]).await;
    settle(&compactor, COMPACT).await;
    assert_eq!(admit(&["0=v"]), Ok(()));
}

#[tokio::test(start_paused = true)]
async fn a_tombstone_stays_for_its_time_whatever_the_wall_clock_does() {
    let (mut world, compactor) = start().await;
    put(&world, &["a=1", "b=1"]).await;
    settle(&compactor, COMPACT).await;
    put(&world, &["a", "c=1", "b"]).await;
    // Its time begins when it replaces the value.
    world.clock.advance(2 * DAY);
    settle(&compactor, COMPACT).await;
    world.jump(10 * DAY);
    world.clock.advance(23 * HOUR);
    settle(&compactor, COMPACT).await;

    drop(compactor);
    world.restart().await;
    let compactor = Compactor::new(world.partition().clone());
    settle(&compactor, COMPACT).await;
    assert_eq!(records(&world).await, ["2 a=", "3 c=1", "4 b="]);
    world.clock.advance(HOUR);
    settle(&compactor, COMPACT).await;
    assert_eq!(records(&world).await, ["3 c=1", "4 b="], "the last record stays");

    let last_step = world.partition().head().compacted.entry;
    world.clock.advance(DAY);
    settle(&compactor, COMPACT).await;
    assert_eq!(world.partition().head().compacted.entry, last_step, "an idle stream writes nothing");
}

#[tokio::test(start_paused = true)]
async fn records_are_not_compacted_before_the_minimum_lag() {
    let (world, compactor) = start().await;
    let min_lag_ms = HOUR.as_millis() as u64;
    let policy = CompactionPolicy { compaction: Some(Compaction { min_lag_ms, ..EAGER }), ..COMPACT };
    put(&world, &["a=1", "a=2"]).await;
    settle(&compactor, policy).await;
    assert_eq!(records(&world).await, ["0 a=1", "1 a=2"]);
    world.clock.advance(2 * HOUR);
    put(&world, &["a=3"]).await;
    settle(&compactor, policy).await;
    assert_eq!(records(&world).await, ["1 a=2", "2 a=3"]);
}

#[tokio::test(start_paused = true)]
async fn retention_deletes_rows_also_after_compaction_is_turned_off() {
    let (world, compactor) = start().await;
    let both = CompactionPolicy { keeps_all: false, refuses_when_full: false, ..COMPACT };
    put(&world, &["a=1", "b=1"]).await;
    settle(&compactor, both).await;
    world.clock.advance(13 * HOUR);
    put(&world, &["a=2", "c=1"]).await;
    settle(&compactor, both).await;
    world.clock.advance(12 * HOUR);
    settle(&compactor, both).await;
    assert_eq!(records(&world).await, ["2 a=2", "3 c=1"]);
    assert_eq!(world.partition().head().start, Offset(2));

    put(&world, &["c=2", "c=3"]).await;
    let bytes = world.partition().head().stored_bytes() - 1;
    let smaller = RetentionPolicy { bytes, ..both.retention };
    settle(&compactor, CompactionPolicy { compaction: None, retention: smaller, ..both }).await;
    assert_eq!(records(&world).await, ["3 c=1", "4 c=2", "5 c=3"]);
}

#[tokio::test(start_paused = true)]
async fn records_are_deleted_up_to_any_offset() {
    let (world, compactor) = start().await;
    let partition = world.partition();
    put(&world, &["a=1", "b=1", "c=1"]).await;
    assert_eq!(partition.delete_records(Some(Offset(1))).await, Ok(Offset(1)));
    assert_eq!(partition.delete_records(Some(Offset(0))).await, Ok(Offset(1)));
    assert!(matches!(partition.delete_records(Some(Offset(4))).await, Err(HubError::OffsetBeyondEnd { .. })));
    settle(&compactor, COMPACT).await;
    put(&world, &["d=1", "e=1"]).await;
    assert_eq!(partition.delete_records(Some(Offset(2))).await, Ok(Offset(2)));
    assert_eq!(records(&world).await, ["2 c=1", "3 d=1", "4 e=1"]);
    assert!(matches!(partition.read(Offset(1), 1, Duration::ZERO).await, Err(HubError::OffsetGone { .. })));
    assert_eq!(partition.delete_records(Some(Offset(4))).await, Ok(Offset(4)));
    assert_eq!(records(&world).await, ["4 e=1"]);
    assert_eq!(partition.delete_records(None).await, Ok(Offset(5)));
    settle(&compactor, COMPACT).await;
    assert_eq!(partition.head().stored_bytes(), 0);
    assert_eq!(
        world.store.scan(GroupId::of_partition(P), KeyKind::CompactedRecord, b"", 9).unwrap().len(),
        1
    );
}

#[tokio::test(start_paused = true)]
async fn compacted_records_keep_their_offsets_in_a_recovery() {
    let (mut world, compactor) = start().await;
    put(&world, &["a=1", "b=1", "a=2"]).await;
    settle(&compactor, COMPACT).await;
    put(&world, &["b=2"]).await;
    drop(compactor);
    // The stored state showed no record as committed.
    let shift = MovingRecords::find(world.store.as_ref(), P, Offset(0)).unwrap().shift(START);
    move_stream(world.store.as_ref(), P, shift, |_| true).unwrap();
    world.restart().await;
    let moved = format!("{} b=2", shift.to.0);
    assert_eq!(records(&world).await, ["1 b=1", "2 a=2", moved.as_str()]);

    settle(&Compactor::new(world.partition().clone()), COMPACT).await;
    assert_eq!(records(&world).await, ["2 a=2", moved.as_str()]);
    assert_eq!(world.partition().delete_records(Some(Offset(9))).await, Ok(Offset(3)));
    assert_eq!(records(&world).await, [moved.as_str()]);
}

#[test]
fn a_batch_with_a_record_that_cannot_be_decoded_is_refused() {
    use fleetline_codec::{checksum, checksum_append};

    let mut bytes = batch(&["a=1"]).to_vec();
    // The record's index in the table of keys. It follows that table and the record's length.
    bytes[fleetline_batch::HEADER_BYTES + 4] = 9;
    let crc = checksum_append(checksum(&bytes[..4]), &bytes[8..]);
    bytes[4..8].copy_from_slice(&crc.to_le_bytes());
    assert!(fleetline_batch::BatchHeader::verify(&bytes).is_ok());
    let admitted = COMPACT.admit("s", &fleetline_streams::Head::default(), &Bytes::from(bytes));
    assert!(matches!(admitted, Err(HubError::Invalid(_))));
}

#[tokio::test(start_paused = true)]
async fn held_rows_and_tombstones_do_not_expire() {
    for (keeps_all, released) in [(true, 2), (false, 0)] {
        let (world, compactor) = start().await;
        let policy = CompactionPolicy { keeps_all, ..COMPACT };
        put(&world, &["a=1", "b", "c=1"]).await;
        settle(&compactor, policy).await;
        world.clock.advance(2 * DAY);
        while compactor.run(policy, || async { true }, async { Offset(0) }).await.unwrap() {}
        assert_eq!(records(&world).await.len(), 3);
        settle(&compactor, policy).await;
        assert_eq!(records(&world).await.len(), released);
    }
}
