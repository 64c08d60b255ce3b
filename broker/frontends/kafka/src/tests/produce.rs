//! Producers: what is stored, in which order, and how often.

use std::time::Duration;

use fleetline_batch::limits::{PROPERTIES_MAX, RECORDS_MAX};
use fleetline_batch::{BatchBuilder, Producer, RecordRef};
use fleetline_hub::memory::Fate;
use fleetline_hub::stream::HubError;
use fleetline_kafka::{Compression, InitProducerIdRequest, InitProducerIdResponse};
use fleetline_types::ProducerId;
use tokio::time::sleep;

use super::*;
use crate::produce::PRODUCER_ID_BIT;

const FIRST: PartitionId = PartitionId(0);

fn encoded(records: &[Fetched], compression: Compression) -> Bytes {
    let mut writer = BatchWriter::new();
    for record in records {
        let headers = record.headers.iter().map(|(name, value)| (name.as_str(), value.as_deref()));
        let (key, value) = (record.key.as_deref(), record.value.as_deref());
        assert!(writer.push(record.offset, record.timestamp, key, value, headers));
    }
    writer.finish_compressed(compression).unwrap()
}

/// Records with everything that a stored record has no field for.
fn unusual_records() -> Vec<Fetched> {
    let headers =
        vec![("a".to_owned(), Some(vec![0xff])), ("a".to_owned(), None), (String::new(), Some(Vec::new()))];
    vec![
        Fetched { offset: 0, timestamp: 5000, value: Some(b"plain".to_vec()), ..Fetched::default() },
        Fetched { offset: 1, timestamp: 4000, key: Some(Vec::new()), value: None, headers },
        Fetched {
            offset: 2,
            timestamp: 0,
            key: Some(vec![7; 70_000]),
            value: Some(Vec::new()),
            headers: Vec::new(),
        },
        Fetched { offset: 3, timestamp: 6000, key: Some(vec![0xff; 512]), ..Fetched::default() },
    ]
}

#[tokio::test(start_paused = true)]
async fn records_come_back_as_they_were_sent() {
    let world = World::new();
    let mut client = world.client("service").await;
    for compression in
        [Compression::None, Compression::Gzip, Compression::Snappy, Compression::Lz4, Compression::Zstd]
    {
        let topic = format!("{compression:?}");
        world.stream(&topic).await;
        let response = client.produce(&topic, encoded(&unusual_records(), compression)).await;
        assert_eq!((response.error_code, response.base_offset), (ErrorCode::NONE, 0));
        assert!(fetched(&client.fetch(&topic, 0).await) == unusual_records(), "{topic}");
    }
}

/// Later releases must read these bytes.
#[tokio::test(start_paused = true)]
async fn the_stored_system_properties_are_pinned() {
    let world = World::new();
    let partition = world.stream("alarms").await;
    world.client("service").await.produce("alarms", encoded(&unusual_records(), Compression::None)).await;
    let records = world.hub.records_in(partition);
    let system: Vec<Vec<(u8, &[u8])>> =
        records.iter().map(|record| record.system_slices().collect()).collect();
    assert!(system[0].is_empty());
    assert_eq!(system[1], [(30, &[3_u8, 1][..])]);
    assert!(system[2] == [(29, &[7_u8; 65_536][..]), (29, &[7_u8; 4464][..])]);
    assert_eq!(system[3], [(30, &[2_u8][..])]);
    let key_lengths: Vec<usize> = records.iter().map(|record| record.device.len()).collect();
    assert_eq!(key_lengths, [0, 0, 0, 512]);
}

#[tokio::test(start_paused = true)]
async fn a_producer_cannot_claim_to_be_a_device() {
    let world = World::new();
    let mut client = world.client("service").await;
    let headers =
        vec![("IoTHub-Connection-Device-Id".to_owned(), Some(b"d".to_vec())), ("own".to_owned(), None)];
    let record = Fetched { key: Some(b"d".to_vec()), headers, ..Fetched::default() };
    client.produce(HUB, encoded(&[record], Compression::None)).await;
    assert_eq!(fetched(&client.fetch(HUB, 0).await)[0].headers, [("own".to_owned(), None)]);
}

#[tokio::test(start_paused = true)]
async fn a_bad_request_stores_nothing() {
    let world = World::new();
    world.hub.put("topic-streams", r#"{"machines":["site/#"]}"#);
    let mut client = world.client("service").await;
    let good = || produce_request(HUB, batch("a", None));
    let large = Fetched { headers: vec![("h".to_owned(), None); PROPERTIES_MAX + 1], ..Fetched::default() };
    let mut elsewhere = good();
    elsewhere.topic_data[0].partition_data[0].index = 2;
    for (version, request, code) in [
        (2, good(), ErrorCode::UNSUPPORTED_VERSION),
        (8, ProduceRequest { acks: 2, ..good() }, ErrorCode::INVALID_REQUIRED_ACKS),
        (8, ProduceRequest { transactional_id: Some("t".into()), ..good() }, ErrorCode::INVALID_REQUEST),
        (8, elsewhere, ErrorCode::UNKNOWN_TOPIC_OR_PARTITION),
        (8, produce_request("missing", batch("a", None)), ErrorCode::UNKNOWN_TOPIC_OR_PARTITION),
        (8, produce_request("machines", batch("a", None)), ErrorCode::POLICY_VIOLATION),
        (8, produce_request(HUB, Bytes::from_static(b"no batch")), ErrorCode::INVALID_RECORD),
        (8, produce_request(HUB, encoded(&[large], Compression::None)), ErrorCode::MESSAGE_TOO_LARGE),
        (
            6,
            produce_request(HUB, encoded(&[Fetched::default()], Compression::Zstd)),
            ErrorCode::UNSUPPORTED_COMPRESSION_TYPE,
        ),
    ] {
        let header = client.send_as(version, request).await;
        assert_eq!(client.produced(&header).await.error_code, code);
    }
    assert!(world.bodies(FIRST).is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_batch_with_too_many_records_is_refused_with_the_limit() {
    let world = World::new();
    let mut client = world.client("service").await;
    let records: Vec<Fetched> =
        (0..=i64::from(RECORDS_MAX)).map(|offset| Fetched { offset, ..Fetched::default() }).collect();
    let response = client.produce(HUB, encoded(&records, Compression::None)).await;
    assert_eq!(response.error_code, ErrorCode::MESSAGE_TOO_LARGE);
    let text = response.error_message.unwrap();
    assert!(text.contains("at most 131072 records"), "{text}");
    assert!(world.bodies(FIRST).is_empty());
}

#[tokio::test(start_paused = true)]
async fn producers_get_different_ids_and_no_transactions() {
    let world = World::new();
    let mut client = world.client("service").await;
    let first: InitProducerIdResponse = client.call(InitProducerIdRequest::default()).await;
    let second: InitProducerIdResponse = client.call(InitProducerIdRequest::default()).await;
    assert!(first.producer_id > 0 && second.producer_id > 0 && first.producer_id != second.producer_id);
    let request = InitProducerIdRequest { transactional_id: Some("t".into()), ..Default::default() };
    let refused: InitProducerIdResponse = client.call(request).await;
    assert_eq!((refused.error_code, refused.producer_id), (ErrorCode::INVALID_REQUEST, -1));
}

#[tokio::test(start_paused = true)]
async fn a_batch_whose_response_was_lost_is_stored_once() {
    let world = World::new();
    let mut client = world.client("service").await;
    client.produce(HUB, batch("a", Some((0, 0)))).await;
    world.hub.appends.next(Fate::unheard());
    assert_eq!(client.produce(HUB, batch("b", Some((0, 1)))).await.error_code, ErrorCode::REQUEST_TIMED_OUT);
    let again = world.client("service").await.produce(HUB, batch("b", Some((0, 1)))).await;
    assert_eq!((again.error_code, again.base_offset), (ErrorCode::NONE, 1));
    assert_eq!(world.bodies(FIRST), ["a", "b"]);
}

#[tokio::test(start_paused = true)]
async fn batches_keep_their_order_when_the_first_is_slow() {
    for is_idempotent in [true, false] {
        let world = World::new();
        let mut client = world.client("service").await;
        let slow = world.hub.appends.hold(Fate::done());
        let mut headers = Vec::new();
        for (sequence, value) in (0..).zip(["a", "b", "c"]) {
            headers.push(
                client.send(produce_request(HUB, batch(value, is_idempotent.then_some((0, sequence))))).await,
            );
        }
        // The paused clock moves on only when the connection has nothing left to do.
        sleep(Duration::from_secs(1)).await;
        drop(slow);
        for (offset, header) in (0..).zip(&headers) {
            let response = client.produced(header).await;
            assert_eq!((response.error_code, response.base_offset), (ErrorCode::NONE, offset));
        }
        assert_eq!(world.bodies(FIRST), ["a", "b", "c"]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_batch_after_a_failed_batch_may_be_repeated() {
    let world = World::new();
    let mut client = world.client("service").await;
    world.hub.appends.next(Fate::refused(HubError::Unavailable("partition 0".to_owned())));
    let mut codes = Vec::new();
    for (value, sequence) in [("a", 0), ("b", 1), ("a", 0), ("b", 1)] {
        codes.push(client.produce(HUB, batch(value, Some((0, sequence)))).await.error_code.0);
    }
    assert_eq!(codes, [6, 19, 0, 0]);
    assert_eq!(world.bodies(FIRST), ["a", "b"]);
}

#[tokio::test(start_paused = true)]
async fn wrong_sequences_and_epochs_have_their_own_errors() {
    let world = World::new();
    let mut client = world.client("service").await;
    for sequence in 0..20 {
        client.produce(HUB, batch("a", Some((1, sequence)))).await;
    }
    for (sequence, code) in [
        ((1, 0), ErrorCode::DUPLICATE_SEQUENCE_NUMBER),
        ((1, 21), ErrorCode::OUT_OF_ORDER_SEQUENCE_NUMBER),
        ((0, 20), ErrorCode::INVALID_PRODUCER_EPOCH),
        ((2, 0), ErrorCode::NONE),
    ] {
        assert_eq!(client.produce(HUB, batch("b", Some(sequence))).await.error_code, code);
    }
    assert_eq!(world.bodies(FIRST).len(), 21);
}

#[tokio::test(start_paused = true)]
async fn a_forgotten_producer_continues_without_an_error() {
    let world = World::new();
    let mut client = world.client("service").await;
    let mut send = async |steps: &[(&str, i32)]| {
        let mut codes = Vec::new();
        for (value, sequence) in steps {
            codes.push(client.produce(HUB, batch(value, Some((0, *sequence)))).await.error_code.0);
        }
        codes
    };
    assert_eq!(send(&[("a", 0), ("b", 1)]).await, [0, 0]);
    world.hub.forget_producers();
    assert_eq!(send(&[("f", 5), ("g", 6), ("f", 5)]).await, [0, 0, 0]);
    // A batch that the partition never got is no duplicate.
    assert_eq!(send(&[("e", 4)]).await, [45]);
    let mut other = world.client("service").await;
    assert_eq!(other.produce(HUB, batch("h", Some((0, 7)))).await.error_code, ErrorCode::NONE);
    assert_eq!(other.produce(HUB, batch("i", Some((1, 0)))).await.error_code, ErrorCode::NONE);
    assert_eq!(world.bodies(FIRST), ["a", "b", "f", "g", "h", "i"]);
}

#[tokio::test(start_paused = true)]
async fn an_unknown_producer_waits_for_its_slow_or_failed_batch() {
    let unavailable = || Fate::refused(HubError::Unavailable("partition 0".to_owned()));
    for (first, fails) in [(0, false), (0, true), (5, false), (5, true)] {
        let world = World::new();
        let mut client = world.client("service").await;
        let slow = world.hub.appends.hold(if fails { unavailable() } else { Fate::done() });
        let batches = || (first..).zip(["a", "b", "c"]).map(|(at, value)| batch(value, Some((0, at))));
        let mut headers = Vec::new();
        for batch in batches() {
            headers.push(client.send(produce_request(HUB, batch)).await);
        }
        sleep(Duration::from_secs(1)).await;
        assert!(world.bodies(FIRST).is_empty());
        drop(slow);
        let mut codes = Vec::new();
        for header in &headers {
            codes.push(client.produced(header).await.error_code.0);
        }
        assert_eq!(codes, if fails { [6, 19, 19] } else { [0, 0, 0] }, "{first}");
        for batch in batches() {
            assert_eq!(client.produce(HUB, batch).await.error_code, ErrorCode::NONE);
        }
        assert_eq!(world.bodies(FIRST), ["a", "b", "c"]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_batch_does_not_overtake_a_batch_that_came_before_its_topic() {
    let world = World::new();
    let mut client = world.client("service").await;
    // KafkaJS gives the sequence number of a refused batch to its next batch.
    for (topic, sequences, expected) in [("java", [6, 5, 6], [19, 0, 0]), ("js", [5, 6, 6], [0, 0, 0])] {
        let refused = client.produce(topic, batch("5", Some((0, 5)))).await;
        assert_eq!(refused.error_code, ErrorCode::UNKNOWN_TOPIC_OR_PARTITION);
        let partition = world.stream(topic).await;
        let mut codes = Vec::new();
        for sequence in sequences {
            let batch = batch(&sequence.to_string(), Some((0, sequence)));
            codes.push(client.produce(topic, batch).await.error_code.0);
        }
        assert_eq!(codes, expected, "{topic}");
        assert_eq!(world.bodies(partition), ["5", "6"]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_named_stream_keeps_stamps_and_long_headers() {
    let world = World::new();
    world.stream("copy").await;
    let header =
        |name: &str, bytes: usize| (name.to_owned(), Some((0..bytes).map(|at| (at % 251) as u8).collect()));
    let headers =
        vec![header("iothub-connection-device-id", 2), header("a", 65_536), header("trace", 140_000)];
    let records = [Fetched { headers, ..Fetched::default() }];
    let mut client = world.client("service").await;
    client.produce("copy", encoded(&records, Compression::None)).await;
    assert!(fetched(&client.fetch("copy", 0).await) == records);
}

#[tokio::test(start_paused = true)]
async fn topic_configs_limit_batches_and_choose_their_timestamps() {
    let world = World::new();
    let node = world.hub.node(1);
    let limits = [("max.message.bytes", "1000"), ("message.timestamp.after.max.ms", "5000")];
    for (name, configs) in
        [("limited", &limits[..]), ("stamped", &[("message.timestamp.type", "LogAppendTime")][..])]
    {
        let configs = configs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        named_streams::create_configured(node.as_ref(), name, 1, StreamRetention::default(), &configs)
            .await
            .unwrap();
    }
    let now = world.hub.now_ms() as i64;
    let mut client = world.client("service").await;
    for (timestamp, bytes, code) in [
        (now + 5000, 900, ErrorCode::NONE),
        (now, 1000, ErrorCode::MESSAGE_TOO_LARGE),
        (now + 60_000, 1, ErrorCode::INVALID_TIMESTAMP),
        (-2, 1, ErrorCode::INVALID_TIMESTAMP),
    ] {
        let record = Fetched { timestamp, value: Some(vec![0; bytes]), ..Fetched::default() };
        assert_eq!(client.produce("limited", encoded(&[record], Compression::None)).await.error_code, code);
    }
    let stored = client.produce("stamped", batch("a", None)).await.log_append_time_ms;
    assert!(stored >= now);
    assert_eq!(fetched(&client.fetch("stamped", 0).await)[0].timestamp, stored);
}

/// Storing two billion records would take too long, so the producer starts at a high sequence number.
#[tokio::test(start_paused = true)]
async fn a_sequence_that_has_wrapped_is_sent_again_with_its_stored_number() {
    let world = World::new();
    let mut client = world.client("service").await;
    let first_sequence = ((1 << 31) + 2) | Producer::RESUME;
    let producer = Producer { id: ProducerId(7 | PRODUCER_ID_BIT), epoch: 0, first_sequence };
    let mut builder = BatchBuilder::default();
    builder.push(&RecordRef { body: b"a", ..RecordRef::default() }).unwrap();
    world.hub.store(FIRST, builder.finish(producer, fleetline_batch::Compression::None).unwrap()).unwrap();
    for (sequence, code) in [(4, ErrorCode::OUT_OF_ORDER_SEQUENCE_NUMBER), (3, ErrorCode::NONE)] {
        assert_eq!(client.produce(HUB, batch("b", Some((0, sequence)))).await.error_code, code);
    }
    assert_eq!(world.bodies(FIRST), ["a", "b"]);
}

#[tokio::test(start_paused = true)]
async fn a_kafka_producer_does_not_fence_another_producer_with_its_id() {
    let world = World::new();
    let mut builder = BatchBuilder::default();
    builder.push(&RecordRef { body: b"native", ..RecordRef::default() }).unwrap();
    let producer = Producer { id: ProducerId(7), epoch: 0, first_sequence: 0 };
    let native = builder.finish(producer, fleetline_batch::Compression::None).unwrap();
    world.client("service").await.produce(HUB, batch("kafka", Some((5, 0)))).await;
    world.hub.store(FIRST, native).unwrap();
    assert_eq!(world.bodies(FIRST), ["kafka", "native"]);
}

#[tokio::test(start_paused = true)]
async fn batches_without_acks_are_stored_after_the_client_has_left() {
    let world = World::new();
    let mut client = world.client("service").await;
    let slow = world.hub.appends.hold(Fate::done());
    for value in ["a", "b"] {
        client.send(ProduceRequest { acks: 0, ..produce_request(HUB, batch(value, None)) }).await;
    }
    client.io.shutdown().await.unwrap();
    sleep(Duration::from_secs(1)).await;
    drop(slow);
    assert_eq!(client.frame().await, None);
    assert_eq!(world.bodies(FIRST), ["a", "b"]);
}

#[tokio::test(start_paused = true)]
async fn an_error_without_acks_closes_the_connection() {
    let world = World::new();
    let mut client = world.client("service").await;
    client.send(ProduceRequest { acks: 0, ..produce_request("missing", batch("a", None)) }).await;
    client.send(fetch_request(HUB, &[0])).await;
    assert_eq!(client.frame().await, None);
}

#[tokio::test(start_paused = true)]
async fn a_stopping_node_acknowledges_the_batches_in_flight() {
    let world = World::new();
    let mut client = world.client("service").await;
    let slow = world.hub.appends.hold(Fate::done());
    let header = client.send(produce_request(HUB, batch("a", None))).await;
    sleep(Duration::from_secs(1)).await;
    world.connections.closing().end(Duration::ZERO);
    sleep(Duration::from_secs(1)).await;
    drop(slow);
    assert_eq!(client.produced(&header).await.error_code, ErrorCode::NONE);
    client.io.write_all(&encode_request(&header, &fetch_request(HUB, &[0]).into())).await.ok();
    assert_eq!(client.frame().await, None);
}
