//! Named streams on the in-memory hub.

use std::sync::Arc;

use bytes::Bytes;
use fleetline_batch::{BatchBuilder, Compression, Producer, RecordRef};
use fleetline_devices::{Condition, DeviceReply, GuardedAppend, PutDocument, Request};
use fleetline_types::{Offset, partition_of_key};

use super::*;
use crate::memory::{MemoryHub, MemoryOptions};

const DEFAULT: StreamRetention = StreamRetention { time_ms: None, bytes: None, keep_all: false };

fn hub() -> Arc<MemoryHub> {
    let settings = HubSettings { host_name: "Plant.example".to_owned(), ..HubSettings::default() };
    MemoryHub::new(MemoryOptions { nodes: 2, partitions: 2, settings, ..MemoryOptions::default() })
}

fn batch(body: &[u8]) -> Bytes {
    let mut builder = BatchBuilder::default();
    builder.push(&RecordRef { device: b"key", body, ..RecordRef::default() }).unwrap();
    builder.finish(Producer::default(), Compression::None).unwrap()
}

fn append_guarded(
    hub: &MemoryHub,
    partition: PartitionId,
    condition: Condition,
) -> Result<DeviceReply, HubError> {
    let guard = PutDocument { name: "guard".to_owned(), value: Bytes::new(), condition, delete: false };
    let request = Request::GuardedAppend(GuardedAppend { guard, now_ms: 0, batch: batch(b"copy") });
    Ok(hub.answer(partition, request)?.reply.unwrap())
}

#[tokio::test]
async fn a_recreated_stream_starts_empty() {
    let hub = hub();
    let node = hub.node(1);
    let first = create(&*node, "Alarms", 2, DEFAULT).await.unwrap();
    assert!(wait_until_ready(&*node, &first, Duration::from_secs(3600)).await);
    let partition = first.partition(1).unwrap();
    node.append(partition, batch(b"old")).await.unwrap();
    assert_eq!(find(&*hub.node(2), "alarms").await, Ok(Some(first.clone())));
    assert_eq!(hub.records_in(partition).len(), 1);

    assert_eq!(delete(&*node, "ALARMS").await, Ok(first));
    let second = create(&*node, "Alarms", 2, DEFAULT).await.unwrap();
    assert!(matches!(node.append(partition, batch(b"late")).await, Err(HubError::NotFound(_))));
    assert!(matches!(node.read(partition, Offset(0), 1, Duration::ZERO).await, Err(HubError::NotFound(_))));
    assert!(second.partition_ids().all(|partition| hub.records_in(partition).is_empty()));
}

#[tokio::test]
async fn a_node_that_is_behind_loses_no_other_change() {
    let hub = hub();
    let behind = hub.node(2);
    behind.fall_behind();
    create(&*hub.node(1), "first", 1, DEFAULT).await.unwrap();
    assert!(matches!(
        create(&*behind, "first", 1, DEFAULT).await,
        Err(ChangeError::Stream(StreamError::Exists(_)))
    ));

    let interfere = |retention: StreamRetention| {
        if hub.settings().streams().get("concurrent").is_none() {
            hub.create_stream("concurrent", 1);
        }
        StreamRetention { keep_all: true, ..retention }
    };
    change_retention(&*behind, "first", interfere).await.unwrap();
    let streams = behind.streams();
    assert!(streams.get("first").unwrap().retention.keep_all && streams.get("concurrent").is_some());
}

#[tokio::test]
async fn names_of_other_event_hubs_are_reserved() {
    let hub = hub();
    let node = hub.node(1);
    hub.put("topic-streams", r#"{"rooms":["rooms/+"]}"#);
    for name in ["plant", "Rooms"] {
        let refused = create(&*node, name, 1, DEFAULT).await.unwrap_err();
        assert!(matches!(refused, ChangeError::Stream(StreamError::InvalidName(_))), "{name}");
        assert_eq!(check_new(&*node, name, 1, DEFAULT), Err(refused));
    }
    assert_eq!(check_new(&*node, "free", 1, DEFAULT), Ok(()));
    assert!(node.streams().is_empty());
}

#[test]
fn a_routed_hub_shows_the_stream_events_under_its_name() {
    let hub = hub();
    let found = |name: &str| resolve(&hub.settings(), name);
    assert_eq!((found("plant"), found("events")), (Some(Source::Devices), None));
    hub.put(ROUTING.name, r#"{"builtIn":"routed"}"#);
    assert_eq!(found("plant"), None);
    let events = Some(Source::Named(hub.create_stream(BUILT_IN_STREAM, 2)));
    assert_eq!((found("plant"), found("events")), (events.clone(), events));
}

#[tokio::test]
async fn a_consumer_group_shares_the_partitions_of_its_stream() {
    let hub = hub();
    let node = hub.node(1);
    hub.create_stream("other", 1);
    let stream = hub.create_stream("alarms", 3);
    let session = Duration::from_secs(10);
    let of_stream = node.group_join(&stream.group_name("g"), None, "reader", session).await.unwrap();
    assert!(of_stream.owned.iter().map(|(partition, _)| *partition).eq(stream.partition_ids()));
    let of_devices = node.group_join("g", None, "reader", session).await.unwrap();
    assert!(of_devices.owned.iter().map(|(partition, _)| partition.0).eq([0, 1]));
    assert_eq!(hub.streams(partition_of_key(b"g", 2)).consumer_groups().unwrap().len(), 1);

    let wrong = NamedStream { partitions: 4, ..stream.clone() };
    assert_eq!(check_group(&node.streams(), &stream.group_name("g")), Ok(()));
    assert!(check_group(&node.streams(), &wrong.group_name("g")).is_err());
}

#[tokio::test]
async fn a_stream_that_keeps_all_records_refuses_appends_when_it_is_full() {
    let hub = hub();
    let node = hub.node(1);
    let retention = StreamRetention { bytes: Some(1 << 20), keep_all: true, ..DEFAULT };
    let partition = create(&*node, "offsets", 1, retention).await.unwrap().partition(0).unwrap();
    let half = batch(&vec![7; 1 << 19]);
    node.append(partition, half.clone()).await.unwrap();
    node.append(partition, half.clone()).await.unwrap();
    assert!(matches!(node.append(partition, half.clone()).await, Err(HubError::DiskFull(_))));
    assert!(matches!(append_guarded(&hub, partition, Condition::absent()), Err(HubError::DiskFull(_))));
    set_retention(&*node, "offsets", StreamRetention { bytes: Some(2 << 20), ..retention }).await.unwrap();
    node.append(partition, half).await.unwrap();
}

#[test]
fn a_refused_guard_appends_nothing() {
    let hub = hub();
    let partition = hub.create_stream("copies", 1).partition(0).unwrap();
    let append = |condition| append_guarded(&hub, partition, condition).unwrap();
    let first = append(Condition::absent());
    assert!(first.error.is_none() && append(Condition::absent()).error.is_some());
    assert!(append(Condition::tag(first.number)).error.is_none());
    assert!(append(Condition::tag(first.number)).error.is_some());
    assert_eq!(hub.records_in(partition).len(), 2);
}

#[test]
fn a_restored_hub_has_the_streams_and_their_records() {
    let hub = hub();
    let partition = hub.create_stream("alarms", 1).partition(0).unwrap();
    hub.store(partition, batch(b"kept")).unwrap();
    let backup: Vec<_> = hub.partition_ids().into_iter().map(|id| hub.back_up(id)).collect();
    let restored = hub.restore(&backup, &[]).unwrap();
    assert_eq!(restored.settings().streams(), hub.settings().streams());
    assert_eq!(restored.records_in(partition)[0].body, "kept");
}

#[test]
fn a_stream_with_only_a_time_refuses_appends_at_the_size_of_its_hub() {
    let mut streams = StreamCatalog::default();
    streams.add("ledger", 1, StreamRetention { time_ms: Some(RETENTION_MS_MAX), ..DEFAULT }).unwrap();
    let check = |bytes, level| check_room(&streams, PartitionId::of_stream(0, 0), bytes, 1000, level);
    assert!(check(999, 6).is_ok() && check(1000, 5).is_ok());
    assert!(matches!(check(1000, 6), Err(HubError::DiskFull(text)) if text.starts_with("stream-full")));
    assert!(check(1000, 6).unwrap_err().to_string().starts_with("stream-full: "));
}

#[tokio::test]
async fn a_memory_limit_refuses_only_new_streams_that_do_not_fit() {
    let hub = hub();
    let node = hub.node(1);
    let leave_room_for = |partitions| {
        let room = MemoryRoom { partitions, node: fleetline_types::NodeId(2), limit_bytes: 192 << 20 };
        *hub.memory_room.lock() = Some(room);
    };
    leave_room_for(6);
    create(&*node, "first", 4, DEFAULT).await.unwrap();
    let refusal = create(&*node, "second", 3, DEFAULT).await.unwrap_err();
    let expected = "node 2 has a memory limit of 192 MiB, so all streams together can have 6 partitions, and 4 are in use";
    assert!(matches!(&refusal, ChangeError::Stream(StreamError::Limit(text)) if text.starts_with(expected)));
    assert_eq!(check_new(&*node, "second", 3, DEFAULT), Err(refusal));
    create(&*node, "second", 2, DEFAULT).await.unwrap();

    leave_room_for(0);
    let again = create(&*node, "first", 4, DEFAULT).await;
    assert!(matches!(again, Err(ChangeError::Stream(StreamError::Exists(_)))));
    set_retention(&*node, "first", StreamRetention { keep_all: true, ..DEFAULT }).await.unwrap();
    delete(&*node, "second").await.unwrap();
    create(&*node, BUILT_IN_STREAM, 2, DEFAULT).await.unwrap();
}
