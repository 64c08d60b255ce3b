//! Consumers: hidden records, waiting, limits and offsets.

use std::sync::atomic::Ordering;
use std::time::Duration;

use fleetline_batch::{BatchBuilder, Compression, Producer, RecordRef};
use fleetline_devices::{DeviceCommand, Emit, EventRow, Op, endpoints};
use fleetline_hub::alarm_events::{AlarmChange, sample};
use fleetline_hub::devices::outbox::events_batch;
use fleetline_hub::devices::record_origin::{EVENT_HUB_PROPERTY, TOPICS_SOURCE};
use fleetline_hub::memory::PartitionBackup;
use fleetline_hub::stream::HubError;
use fleetline_iothub::bag::SystemProperty;
use fleetline_kafka::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsResponse, ListOffsetsTopic};
use fleetline_types::Offset;
use fleetline_types::utc::format_time;
use tokio::time::{Instant, sleep};

use super::*;

const FIRST: PartitionId = PartitionId(0);

fn store(world: &World, partition: PartitionId, record: &RecordRef<'_>) {
    let mut builder = BatchBuilder::default();
    builder.push(record).unwrap();
    world.hub.store(partition, builder.finish(Producer::default(), Compression::None).unwrap()).unwrap();
}

fn store_telemetry(world: &World, partition: PartitionId, body: &[u8]) {
    let system: [(u8, &[u8]); 2] =
        [(SystemProperty::MessageId.number(), b"m1"), (SystemProperty::ConnectionAuthMethod.number(), b"s")];
    let properties: [(&[u8], &[u8]); 1] = [(b"level", b"high")];
    let record = RecordRef {
        device: b"d1",
        endpoints: endpoints::TELEMETRY,
        system: &system,
        properties: &properties,
        body,
        ..RecordRef::default()
    };
    store(world, partition, &record);
}

/// Stores one of the hub's own events, which consumers don't get.
fn store_event(world: &World) {
    let event = EventRow { endpoints: endpoints::EVENTS, ..EventRow::default() };
    let emit = DeviceCommand::new(Op::Emit(Emit { event }));
    world.hub.answer(FIRST, fleetline_devices::Request::Change(emit)).unwrap();
    let (first, events) = world.hub.devices(FIRST).outbox(1).unwrap();
    world.hub.store(FIRST, events_batch(first, &events).unwrap()).unwrap();
}

/// Stores a copy of an MQTT message for the topic "machines".
fn store_copy(world: &World) {
    let system = [(SystemProperty::MessageSource.number(), TOPICS_SOURCE.as_bytes())];
    let properties = [(EVENT_HUB_PROPERTY.as_bytes(), b"machines".as_slice())];
    let copy =
        RecordRef { device: b"site/1", system: &system, properties: &properties, ..RecordRef::default() };
    store(world, FIRST, &copy);
}

/// Deletes records of the first partition, as a node's retention does.
async fn trim(world: &World, start: u64, first_kept: u64) {
    crate::before_trim(world.hub.node(1).as_ref(), FIRST, Offset(start)..Offset(first_kept)).await;
    world.hub.trim(FIRST.0, first_kept);
}

fn offsets(response: &FetchPartitionResponse) -> Vec<i64> {
    fetched(response).iter().map(|record| record.offset).collect()
}

async fn list_offset(client: &mut TestClient, topic: &str, timestamp: i64) -> i64 {
    let partitions = vec![ListOffsetsPartition { timestamp, ..ListOffsetsPartition::default() }];
    let topics = vec![ListOffsetsTopic { name: topic.to_owned(), partitions }];
    let response: ListOffsetsResponse =
        client.call(ListOffsetsRequest { topics, ..ListOffsetsRequest::default() }).await;
    assert_eq!(response.topics[0].partitions[0].error_code, ErrorCode::NONE);
    response.topics[0].partitions[0].offset
}

#[tokio::test(start_paused = true)]
async fn a_device_message_has_its_stamps_as_headers() {
    let world = World::new();
    store_telemetry(&world, FIRST, b"21.5");
    let now = world.hub.now_ms();
    let mut client = world.client("service").await;
    let header = |record: &Fetched, name: &str| {
        record.headers.iter().find(|(found, _)| found == name).and_then(|(_, value)| value.clone()).unwrap()
    };
    let record = fetched(&client.fetch(HUB, 0).await).remove(0);
    assert_eq!((record.key.as_deref(), record.timestamp), (Some(b"d1".as_slice()), now as i64));
    assert_eq!(header(&record, "level"), b"high");
    assert_eq!(header(&record, "message-id"), b"m1");
    assert_eq!(header(&record, "iothub-connection-device-id"), b"d1");
    assert_eq!(header(&record, "iothub-message-source"), b"Telemetry");
    assert_eq!(header(&record, "iothub-enqueuedtime"), format_time(now).into_bytes());
    assert!(header(&record, "iothub-connection-auth-method").starts_with(br#"{"scope":"device""#));

    world.hub.put("event-hubs", r#"{"amqpHeaders":true}"#);
    let record = fetched(&client.fetch(HUB, 0).await).remove(0);
    assert_eq!(header(&record, "level"), b"\xa1\x04high");
    assert_eq!(header(&record, "message-id"), b"m1");
    assert_eq!(header(&record, "iothub-connection-device-id"), b"\xa1\x02d1");
    assert_eq!(header(&record, "iothub-enqueuedtime"), [[0x83_u8].as_slice(), &now.to_be_bytes()].concat());
}

#[tokio::test(start_paused = true)]
async fn the_end_follows_the_last_record_that_consumers_get() {
    let world = World::new();
    let mut client = world.client("service").await;
    store_event(&world);
    assert_eq!(list_offset(&mut client, HUB, -1).await, 0);
    store_telemetry(&world, FIRST, b"a");
    store_event(&world);
    store_telemetry(&world, FIRST, b"b");
    store_event(&world);
    let response = client.fetch(HUB, 0).await;
    assert_eq!((offsets(&response), response.high_watermark), (vec![1, 3], 4));
    assert_eq!(list_offset(&mut client, HUB, -1).await, 4);
    assert_eq!(list_offset(&mut client, HUB, -2).await, 0);
    assert_eq!(offsets(&client.fetch(HUB, 2).await), [3]);
    let response = client.fetch(HUB, 4).await;
    assert_eq!((response.records, response.high_watermark), (Some(Bytes::new()), 4));
}

#[tokio::test(start_paused = true)]
async fn consumers_do_not_get_alarm_events() {
    let world = World::new();
    world.hub.store_records(FIRST, &AlarmChange::ALL.map(|change| sample(change, "d1").into_emit().event));
    store_telemetry(&world, FIRST, b"a");
    let mut client = world.client("service").await;
    assert_eq!(offsets(&client.fetch(HUB, 0).await), [3]);
}

#[tokio::test(start_paused = true)]
async fn a_long_run_of_hidden_records_is_read_once() {
    let world = World::new();
    world.hub.put("topic-streams", r#"{"machines":["site/#"]}"#);
    for _ in 0..12 {
        store_telemetry(&world, FIRST, &vec![0; 900_000]);
    }
    store_copy(&world);
    let mut client = world.client("service").await;
    let mut responses = Vec::new();
    for _ in 0..3 {
        let response = client.fetch("machines", 0).await;
        responses.push((offsets(&response), response.high_watermark));
    }
    assert_eq!(responses, [(vec![], 13), (vec![], 13), (vec![12], 13)]);
    assert!(world.hub.counts.bytes_read.load(Ordering::SeqCst) < 13 * 900_000);
}

#[tokio::test(start_paused = true)]
async fn a_fetch_waits_for_a_record_of_any_partition() {
    let world = World::new();
    let mut client = world.client("service").await;
    let request = FetchRequest { max_wait_ms: 10_000, ..fetch_request(HUB, &[0, 0]) };
    let started = Instant::now();
    let empty: FetchResponse = client.call(request.clone()).await;
    assert_eq!(started.elapsed().as_secs(), 10);
    assert!(empty.responses[0].partitions.iter().all(|partition| offsets(partition).is_empty()));

    let header = client.send(request).await;
    sleep(Duration::from_secs(1)).await;
    store_event(&world);
    sleep(Duration::from_secs(1)).await;
    store_telemetry(&world, PartitionId(1), b"a");
    let response: FetchResponse = client.receive(&header).await;
    assert_eq!(started.elapsed().as_secs(), 12);
    let found: Vec<Vec<i64>> = response.responses[0].partitions.iter().map(offsets).collect();
    assert_eq!(found, [vec![], vec![0]]);
}

#[tokio::test(start_paused = true)]
async fn a_record_over_the_limits_is_sent_alone() {
    let world = World::new();
    for partition in [0, 0, 1] {
        store_telemetry(&world, PartitionId(partition), &[0; 1000]);
    }
    let mut client = world.client("service").await;
    let response: FetchResponse =
        client.call(FetchRequest { max_bytes: 10, ..fetch_request(HUB, &[0, 0]) }).await;
    let found: Vec<Vec<i64>> = response.responses[0].partitions.iter().map(offsets).collect();
    assert_eq!(found, [vec![0], vec![]]);
    assert!(response.responses[0].partitions.iter().map(|partition| partition.high_watermark).eq([2, 1]));
}

#[tokio::test(start_paused = true)]
async fn a_response_is_filled_up_to_its_limit_and_no_further() {
    let world = World::new();
    let mut client = world.client("service").await;
    let mut writer = BatchWriter::new();
    for offset in 0..9 {
        assert!(writer.push(offset, 1000, None, Some([0; 1000].as_slice()), std::iter::empty()));
    }
    let packed = writer.finish_compressed(fleetline_kafka::Compression::Gzip).unwrap();
    for index in [0, 0, 1] {
        let mut request = produce_request(HUB, packed.clone());
        request.topic_data[0].partition_data[0].index = index;
        let header = client.send(request).await;
        assert_eq!(client.produced(&header).await.error_code, ErrorCode::NONE);
    }
    for (max_bytes, counts) in [(10_500, [10, 0]), (20_500, [18, 2])] {
        let response: FetchResponse =
            client.call(FetchRequest { max_bytes, ..fetch_request(HUB, &[0, 0]) }).await;
        let partitions = &response.responses[0].partitions;
        assert!(partitions.iter().map(|partition| offsets(partition).len()).eq(counts), "{max_bytes}");
        let bytes: usize = partitions.iter().map(|partition| partition.records.as_ref().unwrap().len()).sum();
        assert!(bytes <= max_bytes as usize, "{bytes}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_search_in_a_named_stream_uses_the_timestamps_of_its_records() {
    let world = World::new();
    let partition = world.stream("history").await;
    let future = world.hub.now_ms() + 86_400_000;
    for time in [1000, 3000, 2000, future, 4000] {
        store(
            &world,
            partition,
            &RecordRef { time: fleetline_types::TimestampMs(time), ..RecordRef::default() },
        );
    }
    let mut client = world.client("service").await;
    let future = future as i64;
    // The repeated time is answered from the remembered position.
    for (time, offset) in [(0, 0), (2000, 1), (2000, 1), (3001, 3), (future, 3), (future + 1, -1)] {
        assert_eq!(list_offset(&mut client, "history", time).await, offset, "{time}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_offset_is_out_of_range_only_if_the_leader_says_so() {
    let world = World::new();
    let named = world.stream("alarms").await;
    for _ in 0..3 {
        store_telemetry(&world, FIRST, b"a");
        store_telemetry(&world, named, b"a");
    }
    world.hub.trim(named.0, 1);
    let mut client = world.client("service").await;
    for (topic, offset) in [(HUB, -1), (HUB, 4), ("alarms", -1), ("alarms", 0), ("alarms", 4)] {
        let response = client.fetch(topic, offset).await;
        assert_eq!(response.error_code, ErrorCode::OFFSET_OUT_OF_RANGE, "{topic} {offset}");
    }
    let lagging = HubError::OffsetBeyondEnd { asked: Offset(2), end: Offset(1) };
    *world.hub.reads.failing.lock() = Some(lagging);
    assert!(offsets(&client.fetch(HUB, 2).await).is_empty());
}

/// After `OFFSET_OUT_OF_RANGE`, a consumer with the default settings would skip the message "b".
#[tokio::test(start_paused = true)]
async fn a_consumer_continues_after_retention_has_deleted_hidden_records() {
    let world = World::new();
    store_telemetry(&world, FIRST, b"a");
    store_event(&world);
    store_event(&world);
    let position = world.client("service").await.fetch(HUB, 0).await.high_watermark;
    assert_eq!(position, 1);
    trim(&world, 0, 2).await;
    assert!(offsets(&world.client("service").await.fetch(HUB, position).await).is_empty());
    store_telemetry(&world, FIRST, b"b");
    let response = world.client("service").await.fetch(HUB, position).await;
    assert_eq!((offsets(&response), response.log_start_offset), (vec![3], 2));
}

#[tokio::test(start_paused = true)]
async fn only_a_consumer_that_has_lost_records_of_its_topic_is_out_of_range() {
    let world = World::new();
    world.hub.put("topic-streams", r#"{"machines":["site/#"]}"#);
    store_copy(&world);
    store_event(&world);
    store_telemetry(&world, FIRST, b"a");
    store_event(&world);
    store_event(&world);
    store_copy(&world);
    trim(&world, 0, 2).await;
    trim(&world, 2, 4).await;
    trim(&world, 4, 5).await;
    for _ in 0..2 {
        let mut client = world.client("service").await;
        for (topic, last_deleted) in [(HUB, 2), ("machines", 0)] {
            assert_eq!(client.fetch(topic, last_deleted).await.error_code, ErrorCode::OFFSET_OUT_OF_RANGE);
            assert_eq!(offsets(&client.fetch(topic, last_deleted + 1).await), [5], "{topic}");
        }
        // Nothing changes if a leader prepares a trim and then fails.
        crate::before_trim(world.hub.node(1).as_ref(), FIRST, Offset(5)..Offset(6)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_is_cut_off_sends_its_consumers_away() {
    let world = World::new();
    let mut client = world.client("service").await;
    world.hub.lose(2);
    assert_eq!(client.fetch(HUB, 0).await.error_code, ErrorCode::NONE);
    world.hub.lose(3);
    assert_eq!(client.fetch(HUB, 0).await.error_code, ErrorCode::NOT_LEADER_OR_FOLLOWER);
}

#[tokio::test(start_paused = true)]
async fn a_search_by_time_finds_the_first_record_that_consumers_get() {
    let world = World::new();
    let start = world.hub.now_ms() as i64;
    store_telemetry(&world, FIRST, b"a");
    world.hub.advance(1000);
    store_event(&world);
    store_telemetry(&world, FIRST, b"b");
    world.hub.advance(1000);
    store_event(&world);
    let mut client = world.client("service").await;
    for (time, offset) in [(0, 0), (start + 1, 2), (start + 1001, -1), (start + 9000, -1)] {
        assert_eq!(list_offset(&mut client, HUB, time).await, offset, "{time}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_largest_timestamp_is_that_of_a_record_that_consumers_get() {
    let world = World::new();
    let partition = world.stream("history").await;
    let mut client = world.client("service").await;
    for topic in [HUB, "history"] {
        assert_eq!(list_offset(&mut client, topic, -3).await, -1, "{topic}");
    }
    store_telemetry(&world, FIRST, b"a");
    world.hub.advance(1000);
    store_telemetry(&world, FIRST, b"b");
    world.hub.advance(1000);
    store_event(&world);
    assert_eq!(list_offset(&mut client, HUB, -3).await, 1);

    for (time, offset) in [(1000, 0), (5000, 1), (5000, 1), (2000, 1), (3000, 1)] {
        store(
            &world,
            partition,
            &RecordRef { time: fleetline_types::TimestampMs(time), ..RecordRef::default() },
        );
        assert_eq!(list_offset(&mut client, "history", -3).await, offset, "{time}");
    }
    world.hub.trim(partition.0, 3);
    assert_eq!(list_offset(&mut client, "history", -3).await, 4);
}

/// After `OFFSET_OUT_OF_RANGE`, a consumer would read the partition again or skip to its end.
#[tokio::test(start_paused = true)]
async fn a_consumer_continues_after_lost_records() {
    let world = World::new();
    let named = world.stream("alarms").await;
    for (topic, partition) in [(HUB, FIRST), ("alarms", named)] {
        (0..5).for_each(|_| store_telemetry(&world, partition, b"a"));
        for lost in [1..2, 2..3, 4..5] {
            world.hub.lose_records(partition.0, lost);
        }
        let mut client = world.client("service").await;
        for (position, expected) in [(0, vec![0, 3]), (1, vec![3]), (2, vec![3]), (4, vec![])] {
            let response = client.fetch(topic, position).await;
            assert_eq!((response.error_code, response.log_start_offset), (ErrorCode::NONE, 0), "{topic}");
            assert_eq!(offsets(&response), expected, "{topic} {position}");
        }
        // The consumer can reach the reported end.
        assert_eq!(client.fetch(topic, 4).await.high_watermark, 4, "{topic}");
        assert_eq!(list_offset(&mut client, topic, -1).await, 4, "{topic}");
        store_telemetry(&world, partition, b"b");
        assert_eq!(offsets(&client.fetch(topic, 4).await), [5], "{topic}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_search_by_time_continues_after_lost_records() {
    let world = World::new();
    let start = world.hub.now_ms() as i64;
    for _ in 0..4 {
        store_telemetry(&world, FIRST, b"a");
        world.hub.advance(1000);
    }
    world.hub.lose_records(0, 1..2);
    world.hub.lose_records(0, 3..4);
    let mut client = world.client("service").await;
    for (time, offset) in [(0, 0), (start + 500, 2), (start + 2500, -1)] {
        assert_eq!(list_offset(&mut client, HUB, time).await, offset, "{time}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_end_of_a_quiet_topic_stays_while_other_records_arrive() {
    let world = World::new();
    world.hub.put("topic-streams", r#"{"machines":["site/#"]}"#);
    store_copy(&world);
    let mut client = world.client("service").await;
    assert_eq!(list_offset(&mut client, "machines", -1).await, 1);
    for _ in 0..100 {
        store_telemetry(&world, FIRST, &vec![0; 200_000]);
    }
    assert_eq!(list_offset(&mut client, "machines", -1).await, 1);

    // A new connection reads the hidden records only up to the limit of one request.
    let mut client = world.client("service").await;
    assert_eq!(client.fetch("machines", 1).await.high_watermark, 1);
    let read = world.hub.counts.bytes_read.load(Ordering::SeqCst);
    assert_eq!(client.fetch("machines", 1).await.high_watermark, 1);
    assert_eq!(world.hub.counts.bytes_read.load(Ordering::SeqCst), read);
}

#[tokio::test(start_paused = true)]
async fn a_search_by_time_never_passes_the_end_of_a_quiet_topic() {
    let world = World::new();
    world.hub.put("topic-streams", r#"{"machines":["site/#"],"silent":["other/#"]}"#);
    store_copy(&world);
    world.hub.advance(1000);
    let later = world.hub.now_ms() as i64;
    for _ in 0..40 {
        store_telemetry(&world, FIRST, &vec![0; 200_000]);
    }
    let mut client = world.client("service").await;
    assert_eq!(list_offset(&mut client, "machines", later).await, -1);
    assert_eq!(list_offset(&mut client, "silent", 0).await, -1);
    store_copy(&world);
    assert!((1..=41).contains(&list_offset(&mut client, "machines", later).await));
}

async fn start_and_end(client: &mut TestClient, topic: &str) -> (i64, i64) {
    (list_offset(client, topic, -2).await, list_offset(client, topic, -1).await)
}

/// Spark fails if its position is before the start, or if it can't reach the end.
#[tokio::test(start_paused = true)]
async fn the_start_and_the_end_do_not_pass_a_consumer_that_has_every_record() {
    let world = World::new();
    store_telemetry(&world, FIRST, b"a");
    (0..4).for_each(|_| store_event(&world));
    let mut client = world.client("service").await;
    for (start, first_kept) in [(0, 2), (2, 4)] {
        trim(&world, start, first_kept).await;
        assert_eq!(start_and_end(&mut client, HUB).await, (1, 1));
        let response = client.fetch(HUB, 1).await;
        assert_eq!((offsets(&response), response.high_watermark), (vec![], 1));
    }
    store_telemetry(&world, FIRST, b"b");
    assert_eq!(start_and_end(&mut client, HUB).await, (1, 6));
    assert_eq!(offsets(&client.fetch(HUB, 1).await), [5]);
}

#[tokio::test(start_paused = true)]
async fn a_consumer_reaches_the_end_after_a_trim_without_a_search() {
    let world = World::new();
    store_telemetry(&world, FIRST, b"a");
    (0..3).for_each(|_| store_event(&world));
    world.hub.trim(FIRST.0, 3);
    let mut client = world.client("service").await;
    // No loss is certain, so the start doesn't pass the consumer.
    assert_eq!(start_and_end(&mut client, HUB).await, (0, 3));
    assert_moved(client.fetch(HUB, 1).await, 3);
    assert!(offsets(&client.fetch(HUB, 3).await).is_empty());
}

/// Checks that an empty batch moves the consumer to the reported `end`.
fn assert_moved(response: fleetline_kafka::FetchPartitionResponse, end: i64) {
    assert_eq!((response.error_code, response.high_watermark), (ErrorCode::NONE, end));
    let batches = RecordBatch::decode_all(response.records.unwrap(), 0).unwrap();
    assert!(batches.iter().map(|batch| (batch.count(), batch.next_offset())).eq([(0, end)]));
}

fn restored(original: &World, backup: &[PartitionBackup]) -> World {
    let hub = original.hub.restore(backup, crate::DOCUMENTS).unwrap();
    (1..=3).for_each(|node| hub.start(node));
    hub.partition_ids().into_iter().for_each(|partition| hub.lead(partition, Some(1)));
    let front = front_of(&hub, &original.connections, 1, Some(9093), false);
    World { hub, front, connections: original.connections.clone() }
}

/// After `OFFSET_OUT_OF_RANGE`, a consumer with the default settings would skip to the end.
#[tokio::test(start_paused = true)]
async fn a_position_from_before_a_renumbering_leads_to_the_oldest_record() {
    let mut world = World::new();
    let named = world.stream("alarms").await;
    (0..4).for_each(|_| store_telemetry(&world, named, b"a"));
    let mut position = 2;
    for retained in [4, 3] {
        world.hub.advance(1000);
        world = restored(&world, &[world.hub.back_up(named).renumbered()]);
        let mut client = world.client("service").await;
        let (start, end) = start_and_end(&mut client, "alarms").await;
        assert!(start > position && end - start == retained);
        assert!(offsets(&client.fetch("alarms", position).await).into_iter().eq(start..end));

        // Only a position of the current numbering has certainly lost a record.
        let deleted = Offset(start as u64)..Offset(start as u64 + 1);
        crate::before_trim(world.hub.node(1).as_ref(), named, deleted.clone()).await;
        world.hub.trim(named.0, deleted.end.0);
        assert_eq!(client.fetch("alarms", start).await.error_code, ErrorCode::OFFSET_OUT_OF_RANGE);
        assert!(offsets(&client.fetch("alarms", position).await).into_iter().eq(start + 1..end));
        position = start + 1;
    }
}

#[tokio::test(start_paused = true)]
async fn a_position_from_before_a_renumbering_reaches_the_end_of_an_empty_stream() {
    let original = World::new();
    let named = original.stream("alarms").await;
    let world = restored(&original, &[original.hub.back_up(named).renumbered()]);
    let mut client = world.client("service").await;
    let (start, end) = start_and_end(&mut client, "alarms").await;
    assert!(start > 2 && end == start);
    assert_moved(client.fetch("alarms", 2).await, end);
}

#[tokio::test(start_paused = true)]
async fn a_stream_that_is_created_after_a_restore_has_new_offsets() {
    let world = World::new();
    let mut catalog = named_streams::StreamCatalog::default();
    catalog.begin_origin(world.hub.now_ms());
    world.hub.put(named_streams::CATALOG_SETTING, catalog.encode());
    let named = world.stream("alarms").await;
    let mut client = world.client("service").await;
    let (first, end) = start_and_end(&mut client, "alarms").await;
    assert!(first > 1 << 39 && end == first);
    // This position is from a lost stream with the same name.
    assert_moved(client.fetch("alarms", 1).await, first);
    assert!(offsets(&client.fetch("alarms", first).await).is_empty());
    (0..2).for_each(|_| store_telemetry(&world, named, b"a"));
    assert_eq!(start_and_end(&mut client, "alarms").await, (first, first + 2));
    for position in [1, 500, first] {
        assert_eq!(offsets(&client.fetch("alarms", position).await), [first, first + 1]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_consumer_keeps_its_own_position_through_a_restore() {
    let original = World::new();
    let topics = [(HUB, FIRST), ("alarms", original.stream("alarms").await)];
    for (_, partition) in topics {
        (0..3).for_each(|_| store_telemetry(&original, partition, b"a"));
    }
    let world = restored(&original, &topics.map(|(_, partition)| original.hub.back_up(partition)));
    let mut client = world.client("service").await;
    for (topic, partition) in topics {
        assert_eq!(start_and_end(&mut client, topic).await, (0, 3));
        assert_eq!(offsets(&client.fetch(topic, 1).await), [1, 2]);
        // This consumer has read records that are lost.
        assert!(offsets(&client.fetch(topic, 7).await).is_empty());

        store_telemetry(&world, partition, b"b");
        let new = world.hub.streams(partition).head().unwrap().next.0 as i64 - 1;
        assert!(new > 1 << 40);
        assert_eq!(start_and_end(&mut client, topic).await, (0, new + 1));
        for position in [3, 7] {
            assert_eq!(offsets(&client.fetch(topic, position).await), [new], "{topic}");
        }
        crate::before_trim(world.hub.node(1).as_ref(), partition, Offset(0)..Offset(3)).await;
        world.hub.trim(partition.0, new as u64);
        assert_eq!(start_and_end(&mut client, topic).await, (3, new + 1));
    }
}

#[tokio::test(start_paused = true)]
async fn a_read_only_consumer_gets_copied_events_without_secrets() {
    let whole = r#"{"registryCredentials":{"acr":{"password":"hunter2"}}}"#;
    let hidden = r#"{"registryCredentials":{"acr":{}}}"#;
    let message = RecordRef {
        device: b"a",
        endpoints: endpoints::TELEMETRY,
        body: whole.as_bytes(),
        ..RecordRef::default()
    };
    let copy = RecordRef { endpoints: endpoints::TELEMETRY | endpoints::EVENTS, ..message };
    let world = World::new();
    let partition = world.stream("twins").await;
    store(&world, partition, &copy);
    store(&world, partition, &message);
    let mut policies = serde_json::to_value(&world.hub.settings().policies).unwrap();
    policies["viewer"] = policies["service"].clone();
    policies["viewer"]["actions"] = serde_json::json!(["events/read"]);
    policies["pager"] = policies["viewer"].clone();
    policies["pager"]["streams"] = serde_json::json!(["twins"]);
    policies["mirror"] = policies["viewer"].clone();
    policies["mirror"]["actions"] = serde_json::json!(["events/read", "twins/read"]);
    world.hub.put("policies", policies.to_string());
    for (policy, event) in [("viewer", hidden), ("service", whole), ("pager", whole), ("mirror", whole)] {
        let records = fetched(&world.client(policy).await.fetch("twins", 0).await);
        let bodies: Vec<String> =
            records.into_iter().map(|record| String::from_utf8(record.value.unwrap()).unwrap()).collect();
        assert_eq!(bodies, [event, whole], "{policy}");
    }
}
