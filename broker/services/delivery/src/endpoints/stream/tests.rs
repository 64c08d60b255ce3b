//! Copies into a named stream, on the in-memory hub.

use std::sync::Arc;

use bytes::Bytes;
use fleetline_batch::RecordView;
use fleetline_hub::devices::record_origin::sender;
use fleetline_hub::memory::{Fate, MemoryHub};
use fleetline_routes::{Message, Template};
use serde_json::json;

use super::*;
use crate::testkit::{World, batch, context, memory_hub, output, send, until};

/// A hub with the stream `copies`, and its only partition.
fn hub() -> (Arc<MemoryHub>, PartitionId) {
    let hub = memory_hub(1, 1);
    let partition = hub.create_stream("copies", 1).partition(0).unwrap();
    (hub, partition)
}

fn destination(context: Context) -> StreamDestination {
    StreamDestination::new(context, &StreamTarget { stream: "copies".to_owned(), kafka_partitioner: false })
}

fn bodies(hub: &MemoryHub, partition: PartitionId) -> Vec<Bytes> {
    hub.records_in(partition).into_iter().map(|record| record.body).collect()
}

fn system_value(record: &RecordView, wanted: SystemProperty) -> Option<&[u8]> {
    record.system_slices().find(|(number, _)| *number == wanted.number()).map(|(_, value)| value)
}

fn with_record(offset: u64, origin: Origin, record: RecordView) -> Output {
    Output::new(Message { origin, record, ..output(offset, "d", "").message })
}

#[tokio::test(start_paused = true)]
async fn lost_answers_and_late_requests_store_nothing_twice() {
    let (hub, partition) = hub();
    let destination = destination(context(&hub, "e"));
    let second_element = Output { index: 1, ..output(0, "d", "b") };
    let first_element = Output { is_last: false, ..output(0, "d", "a") };
    let outputs = [first_element, second_element, output(1, "d", "c"), output(5, "d", "d")];
    hub.asks.next(Fate::unheard());
    assert!(destination.deliver(batch(&outputs[..1])).await.is_err());
    hub.asks.next(Fate::stray());
    assert!(destination.deliver(batch(&outputs[..3])).await.is_err());
    destination.deliver(batch(&outputs)).await.unwrap();
    assert!(hub.asks.deliver_stray(0));
    destination.deliver(batch(&outputs)).await.unwrap();
    assert_eq!(bodies(&hub, partition), ["a", "b", "c", "d"]);
}

#[tokio::test(start_paused = true)]
async fn the_kafka_partitioner_places_each_key_like_a_java_producer() {
    let hub = memory_hub(1, 1);
    let stream = hub.create_stream("copies", 2);
    let setting = StreamTarget { stream: "copies".to_owned(), kafka_partitioner: true };
    let destination = StreamDestination::new(context(&hub, "e"), &setting);
    // Java's hash is odd for "abc", and even for "21".
    let outputs = [output(0, "abc", "a"), output(1, "21", "b"), output(2, "abc", "c")];
    hub.asks.next(Fate::unheard());
    assert!(destination.deliver(batch(&outputs)).await.is_err());
    destination.deliver(batch(&outputs)).await.unwrap();
    assert_eq!(bodies(&hub, stream.partition(0).unwrap()), ["b"]);
    assert_eq!(bodies(&hub, stream.partition(1).unwrap()), ["a", "c"]);
}

#[tokio::test(start_paused = true)]
async fn a_resend_and_a_replay_are_stored_again() {
    let (hub, partition) = hub();
    let outputs = [output(0, "d", "a"), output(1, "d", "b")];
    let first = destination(context(&hub, "e"));
    first.deliver(batch(&outputs)).await.unwrap();
    first.deliver(Batch { is_resend: true, ..batch(&outputs[..1]) }).await.unwrap();
    first.deliver(batch(&outputs)).await.unwrap();
    assert_eq!(bodies(&hub, partition), ["a", "b", "a"]);

    let endpoint = json!({ "kind": "stream", "stream": "copies", "generation": 2 });
    hub.put("routing", json!({ "endpoints": { "e": endpoint } }).to_string());
    let replayed = destination(Context { generation: 2, ..context(&hub, "e") });
    replayed.deliver(batch(&outputs[1..])).await.unwrap();
    assert!(first.deliver(batch(&outputs)).await.is_err(), "the old generation must not move the position");
    assert_eq!(bodies(&hub, partition), ["a", "b", "a", "b"]);
}

#[tokio::test(start_paused = true)]
async fn outputs_beyond_one_batch_are_stored_in_order() {
    let (hub, partition) = hub();
    let large = |offset: u64| output(offset, "d", &offset.to_string().repeat(600_000));
    let outputs = [large(0), large(1), large(2)];
    let destination = destination(context(&hub, "e"));
    hub.asks.next(Fate::done());
    hub.asks.next(Fate::lost());
    assert!(destination.deliver(batch(&outputs)).await.is_err());
    destination.deliver(batch(&outputs)).await.unwrap();
    assert!(bodies(&hub, partition).iter().map(|body| body[0]).eq(*b"012"));
}

#[tokio::test(start_paused = true)]
async fn a_refused_output_keeps_the_whole_batch_from_being_stored() {
    let (hub, partition) = hub();
    let enrichments = vec![("huge".to_owned(), "x".repeat(100_000))];
    let outputs = [output(0, "d", "a"), Output { enrichments, ..output(1, "d", "b") }, output(2, "d", "c")];
    let refused = destination(context(&hub, "e")).deliver(batch(&outputs)).await;
    assert!(matches!(refused, Err(Failure::Refused { index: Some(1), .. })), "{refused:?}");
    assert!(bodies(&hub, partition).is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_copy_keeps_its_sender_and_a_topic_names_no_sender() {
    let (hub, partition) = hub();
    let record =
        |system: &[(u8, &[u8])]| RecordRef { device: b"d", system, ..RecordRef::default() }.alone().unwrap();
    let stamped = record(&[
        (SystemProperty::ConnectionAuthMethod.number(), b"s".as_slice()),
        (SystemProperty::ContentType.number(), b"text/plain".as_slice()),
    ]);
    let selected =
        Output { selected: Some(Bytes::from_static(b"{}")), ..with_record(0, Origin::Devices, stamped) };
    let published =
        with_record(1, Origin::Topics, record(&[(property::CONTENT_TYPE, b"text/csv".as_slice())]));
    destination(context(&hub, "e")).deliver(batch(&[selected, published])).await.unwrap();
    let copies = hub.records_in(partition);
    assert_eq!((sender(&copies[0]), sender(&copies[1])), (Some(Bytes::from_static(b"d")), None));
    assert_eq!(system_value(&copies[0], SystemProperty::ContentType), Some(b"application/json".as_slice()));
    assert_eq!(system_value(&copies[1], SystemProperty::ContentType), Some(b"text/csv".as_slice()));
}

#[tokio::test(start_paused = true)]
async fn routes_read_the_topic_and_the_client_of_a_copy() {
    let (hub, partition) = hub();
    let destination = destination(context(&hub, "e"));
    let system = [(property::CLIENT, b"meter".as_slice())];
    let record = RecordRef { device: b"site/b", system: &system, ..RecordRef::default() }.alone().unwrap();
    destination.deliver(batch(&[with_record(0, Origin::Topics, record)])).await.unwrap();
    let copy = with_record(0, Origin::Stream("copies".into()), hub.records_in(partition).remove(0));
    let render = |template: &str| Template::parse(template).unwrap().render(&copy).ok();
    assert_eq!(render("${$topic[1]}").as_deref(), Some("b"));
    let all = render("${$topic} ${$clientId} ${$qos} ${$retain}");
    assert_eq!(all.as_deref(), Some("site/b meter 0 false"));
}

#[tokio::test(start_paused = true)]
async fn a_loop_ends_after_three_copies() {
    let (hub, partition) = hub();
    let destination = destination(context(&hub, "e"));
    destination.deliver(batch(&[output(0, "d", "a")])).await.unwrap();
    for offset in 1..6 {
        let newest =
            with_record(offset, Origin::Stream("copies".into()), hub.records_in(partition).pop().unwrap());
        let outcome = destination.deliver(batch(&[newest])).await;
        assert_eq!(
            matches!(outcome, Err(Failure::Refused { index: Some(0), .. })),
            offset >= 3,
            "{outcome:?}"
        );
    }
    assert_eq!(bodies(&hub, partition), ["a"; 3]);
}

#[tokio::test(start_paused = true)]
async fn only_the_stream_of_the_built_in_endpoint_is_created() {
    let hub = memory_hub(1, 2);
    let missing = destination(context(&hub, "e")).prepare().await.unwrap_err();
    assert!(missing.reason().contains("fleetline stream create copies"), "{missing:?}");
    let events = StreamDestination::new(
        context(&hub, "events"),
        &StreamTarget { stream: "events".to_owned(), kafka_partitioner: false },
    );
    assert!(events.prepare().await.is_err());
    hub.put("routing", r#"{"builtIn":"routed"}"#);
    events.prepare().await.unwrap();
    events.prepare().await.unwrap();
    let settings = hub.settings();
    assert!(
        settings.streams().iter().map(|stream| (stream.name.as_str(), stream.partitions)).eq([("events", 2)])
    );
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_continues_without_duplicates() {
    let world = World::new(2, 1);
    let partition = world.hub.create_stream("copies", 1).partition(0).unwrap();
    world.configure(json!({
        "routes": [{ "name": "all", "source": "DeviceMessages", "endpointNames": ["e"] }],
        "endpoints": { "e": { "kind": "stream", "stream": "copies" } },
    }));
    send(&world.hub, "d", "before");
    until(async || !bodies(&world.hub, partition).is_empty()).await;
    world.fail_over(1, 2);
    world.hub.lead(partition, Some(2));
    send(&world.hub, "d", "after");
    until(async || bodies(&world.hub, partition).last().is_some_and(|body| body == "after")).await;
    assert_eq!(bodies(&world.hub, partition), ["before", "after"]);
}
