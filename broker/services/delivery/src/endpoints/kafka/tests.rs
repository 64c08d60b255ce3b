//! Tests against scripted brokers on loopback. The interop cases use Apache Kafka, with TLS and SCRAM.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use fleetline_batch::RecordRef;
use fleetline_iothub::bag::internal::{KAFKA_KEY, KAFKA_NULL_VALUE, KAFKA_NULLS};
use fleetline_kafka::*;
use fleetline_routes::setting::{Kafka, SaslMechanism};
use fleetline_routes::{Origin, Output};
use fleetline_types::TimestampMs;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::KafkaEndpoint;
use crate::destination::{Batch, Destination, Failure};
use crate::testkit::{batch, context, memory_hub, output};

const TOPIC: &str = "telemetry";
/// Java's producer sends this key to partition 0 of two partitions.
const EVEN: &str = "21";
/// Java's producer sends this key to partition 1 of two partitions.
const ODD: &str = "abc";

/// Two brokers with one topic of two partitions.
#[derive(Default)]
struct Brokers {
    ports: Vec<u16>,
    /// The broker that leads each partition.
    leaders: [i32; 2],
    /// The error with which a partition refuses every batch.
    errors: BTreeMap<i32, ErrorCode>,
    /// Closes the connection instead of answering the next Produce request.
    hangs_up: bool,
    /// The broker that closes the connection after each request.
    stopped: Option<i32>,
    cluster_id: Option<String>,
    logins: usize,
    batches: [Vec<RecordBatch>; 2],
}

impl Brokers {
    fn values(&self, partition: usize) -> Vec<String> {
        let records = self.batches[partition].iter().flat_map(RecordBatch::records);
        records.map(|record| String::from_utf8_lossy(record.value.unwrap()).into_owned()).collect()
    }

    fn answer(&mut self, node: i32, request: Request) -> Option<Response> {
        if self.stopped == Some(node) {
            return None;
        }
        Some(match request {
            Request::ApiVersions(_) => ApiVersionsResponse::supported(ErrorCode::NONE).into(),
            Request::SaslHandshake(request) => {
                let is_plain = request.mechanism == "PLAIN";
                let error_code =
                    if is_plain { ErrorCode::NONE } else { ErrorCode::UNSUPPORTED_SASL_MECHANISM };
                SaslHandshakeResponse { error_code, mechanisms: vec!["PLAIN".into()] }.into()
            }
            Request::SaslAuthenticate(request) => {
                self.logins += 1;
                let is_valid = request.auth_bytes == "\0hub\0secret";
                let error_code =
                    if is_valid { ErrorCode::NONE } else { ErrorCode::SASL_AUTHENTICATION_FAILED };
                SaslAuthenticateResponse { error_code, ..Default::default() }.into()
            }
            Request::Metadata(request) => self.metadata(&request).into(),
            Request::Produce(_) if self.hangs_up => {
                self.hangs_up = false;
                return None;
            }
            Request::Produce(mut request) => {
                assert_eq!(request.acks, -1);
                let data = request.topic_data.remove(0).partition_data;
                let partition_responses = data.into_iter().map(|data| self.append(node, data)).collect();
                let responses = vec![ProduceTopicResponse { name: TOPIC.into(), partition_responses }];
                ProduceResponse { responses, throttle_time_ms: 0 }.into()
            }
            other => panic!("unexpected request {other:?}"),
        })
    }

    fn metadata(&self, request: &MetadataRequest) -> MetadataResponse {
        let broker = |(node_id, port): (i32, &u16)| MetadataBroker {
            node_id,
            host: "127.0.0.1".into(),
            port: i32::from(*port),
            rack: None,
        };
        let partition = |(partition_index, leader_id)| MetadataPartition {
            partition_index,
            leader_id,
            ..Default::default()
        };
        let name = request.topics.as_ref().unwrap()[0].clone();
        let error_code = if name == TOPIC { ErrorCode::NONE } else { ErrorCode::UNKNOWN_TOPIC_OR_PARTITION };
        let partitions = (0..).zip(self.leaders).map(partition).collect();
        MetadataResponse {
            cluster_id: self.cluster_id.clone(),
            brokers: (0..).zip(&self.ports).map(broker).collect(),
            topics: vec![MetadataTopic { error_code, name, partitions, ..Default::default() }],
            ..Default::default()
        }
    }

    fn append(&mut self, node: i32, data: ProducePartition) -> ProducePartitionResponse {
        let index = data.index;
        let records = RecordBatch::decode_produced(data.records.unwrap(), 1 << 20).unwrap();
        let error_code = if self.leaders[index as usize] != node {
            ErrorCode::NOT_LEADER_OR_FOLLOWER
        } else if records.records().any(|record| record.value == Some(b"too large".as_slice())) {
            ErrorCode::MESSAGE_TOO_LARGE
        } else {
            self.errors.get(&index).copied().unwrap_or_default()
        };
        if error_code == ErrorCode::NONE {
            self.batches[index as usize].push(records);
        }
        ProducePartitionResponse { index, error_code, ..Default::default() }
    }
}

async fn serve(brokers: Arc<Mutex<Brokers>>, node: i32, mut socket: TcpStream) {
    let mut buffer = BytesMut::new();
    while socket.read_buf(&mut buffer).await.is_ok_and(|count| count > 0) {
        while let Some(frame) = split_frame(&mut buffer, 1 << 20).unwrap() {
            let (header, request) = decode_request(frame).unwrap();
            let response = brokers.lock().answer(node, request);
            let Some(response) = response else { return };
            socket
                .write_all(&encode_response(header.correlation_id, header.version, &response))
                .await
                .unwrap();
        }
    }
}

/// Starts the brokers. Each leads one partition, and the setting names only the first.
async fn start() -> (Arc<Mutex<Brokers>>, Kafka) {
    let brokers = Arc::new(Mutex::new(Brokers { leaders: [0, 1], ..Brokers::default() }));
    for node in 0..2 {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        brokers.lock().ports.push(listener.local_addr().unwrap().port());
        let brokers = brokers.clone();
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                tokio::spawn(serve(brokers.clone(), node, socket));
            }
        });
    }
    let setting = Kafka {
        brokers: vec![format!("127.0.0.1:{}", brokers.lock().ports[0])],
        topic: TOPIC.into(),
        tls: false,
        username: "hub".into(),
        password: "secret".into(),
        ..Kafka::default()
    };
    (brokers, setting)
}

fn endpoint(setting: &Kafka) -> KafkaEndpoint {
    KafkaEndpoint::new(context(&memory_hub(1, 1), "out"), setting).unwrap()
}

/// Outputs with these keys and bodies, from offset `first` on.
fn outputs(first: u64, messages: &[(&str, &str)]) -> Vec<Output> {
    (first..).zip(messages).map(|(offset, (key, body))| output(offset, key, body)).collect()
}

#[tokio::test]
async fn outputs_become_records_in_the_partitions_of_their_keys() {
    let (brokers, setting) = start().await;
    let mut outputs = outputs(7, &[(ODD, "a"), (EVEN, "b"), (ODD, "c")]);
    outputs[0].enrichments = vec![("site".into(), "north".into()), ("fleetline-id".into(), "forged".into())];
    outputs[2].selected = Some(Bytes::from_static(b"{}"));
    let endpoint = endpoint(&setting);
    assert_eq!(endpoint.deliver(batch(&outputs[..2])).await, Ok(()));
    assert_eq!(endpoint.deliver(batch(&outputs[2..])).await, Ok(()));

    let brokers = brokers.lock();
    assert_eq!(brokers.values(0), ["b"]);
    assert_eq!(brokers.values(1), ["a", "{}"]);
    assert_eq!(brokers.logins, 2, "each broker's connection is used again");
    let record = brokers.batches[1][0].records().next().unwrap();
    assert_eq!((record.key, record.timestamp), (Some(ODD.as_bytes()), outputs[0].message.enqueued.0 as i64));
    let header = |name: &str| -> Vec<&[u8]> {
        record.headers.clone().filter(|header| header.0 == name).filter_map(|header| header.1).collect()
    };
    assert_eq!(header("fleetline-id"), [b"0-7-0"]);
    assert_eq!(header("fleetline-connectionDeviceId"), [ODD.as_bytes()]);
    assert_eq!(header("site"), [b"north"]);
}

#[tokio::test]
async fn a_record_of_a_stream_keeps_its_nulls_its_long_key_and_its_timestamp() {
    let (brokers, setting) = start().await;
    let system: [(u8, &[u8]); 2] = [(KAFKA_KEY, ODD.as_bytes()), (KAFKA_NULLS, &[KAFKA_NULL_VALUE, 0])];
    let properties: [(&[u8], &[u8]); 1] = [(b"none", b"")];
    let mut deletion = output(0, ODD, "");
    let record = RecordRef {
        time: TimestampMs(1000),
        system: &system,
        properties: &properties,
        ..RecordRef::default()
    };
    (deletion.message.origin, deletion.message.record) =
        (Origin::Stream("sites".into()), record.alone().unwrap());
    assert_eq!(endpoint(&setting).deliver(batch(&[deletion])).await, Ok(()));

    let brokers = brokers.lock();
    let record = brokers.batches[1][0].records().next().unwrap();
    assert_eq!((record.key, record.value, record.timestamp), (Some(ODD.as_bytes()), None, 1000));
    assert!(record.headers.clone().any(|header| header == ("none", None)));
}

#[tokio::test]
async fn a_moved_leader_and_a_closed_connection_are_no_failures() {
    let (brokers, setting) = start().await;
    let endpoint = endpoint(&setting);
    assert_eq!(endpoint.prepare().await, Ok(()));
    brokers.lock().leaders = [0, 0];
    assert_eq!(endpoint.deliver(batch(&outputs(0, &[(EVEN, "a"), (ODD, "b")]))).await, Ok(()));
    brokers.lock().hangs_up = true;
    assert_eq!(endpoint.deliver(batch(&outputs(2, &[(EVEN, "c")]))).await, Ok(()));
    let brokers = brokers.lock();
    assert_eq!(brokers.values(0), ["a", "c"]);
    assert_eq!(brokers.values(1), ["b"]);
}

#[tokio::test]
async fn a_failing_partition_causes_no_duplicates_in_the_others() {
    let (brokers, setting) = start().await;
    let endpoint = endpoint(&setting);
    let outputs = outputs(0, &[(EVEN, "a"), (ODD, "b"), (EVEN, "c")]);
    brokers.lock().errors.insert(1, ErrorCode::NOT_ENOUGH_REPLICAS);
    let failure = endpoint.deliver(batch(&outputs[..2])).await.unwrap_err();
    assert_eq!(
        failure,
        Failure::endpoint("Kafka reports NOT_ENOUGH_REPLICAS (19) for partition 1 of telemetry")
    );
    brokers.lock().leaders[1] = -1;
    let failure = endpoint.deliver(batch(&outputs)).await.unwrap_err();
    assert!(failure.reason().contains("LEADER_NOT_AVAILABLE"), "{failure:?}");
    brokers.lock().leaders[1] = 1;
    brokers.lock().errors.clear();
    assert_eq!(endpoint.deliver(batch(&outputs)).await, Ok(()));
    assert!(endpoint.accepted.lock().is_empty());
    let brokers = brokers.lock();
    assert_eq!(brokers.values(0), ["a", "c"]);
    assert_eq!(brokers.values(1), ["b"]);
}

#[tokio::test]
async fn a_refused_message_is_found_by_halving_and_resent_later() {
    let (brokers, setting) = start().await;
    let endpoint = endpoint(&setting);
    let outputs = outputs(0, &[(ODD, "a"), (ODD, "too large"), (ODD, "b"), (EVEN, "c")]);
    let is_refused = |outcome: Result<(), Failure>| matches!(outcome, Err(Failure::Refused { .. }));
    assert!(is_refused(endpoint.deliver(batch(&outputs)).await));
    assert_eq!(endpoint.deliver(batch(&outputs[..1])).await, Ok(()));
    assert!(is_refused(endpoint.deliver(batch(&outputs[1..2])).await));
    // A parked message is older than what the endpoint remembers as accepted.
    let parked = [output(1, EVEN, "parked")];
    assert_eq!(endpoint.deliver(Batch { is_resend: true, ..batch(&parked) }).await, Ok(()));
    assert_eq!(endpoint.deliver(batch(&outputs[2..])).await, Ok(()));
    let brokers = brokers.lock();
    assert_eq!(brokers.values(0), ["c", "parked"]);
    assert_eq!(brokers.values(1), ["a", "b"]);
}

#[tokio::test]
async fn wrong_settings_fail_the_endpoint_with_their_cause() {
    let (_brokers, setting) = start().await;
    let cases = [
        (Kafka { password: "wrong".into(), ..setting.clone() }, "SASL_AUTHENTICATION_FAILED"),
        (Kafka { mechanism: SaslMechanism::ScramSha512, ..setting.clone() }, "the broker offers [PLAIN]"),
        (
            Kafka { topic: "missing".into(), ..setting.clone() },
            "UNKNOWN_TOPIC_OR_PARTITION (3) for the topic missing",
        ),
    ];
    for (setting, cause) in cases {
        let failure = endpoint(&setting).deliver(batch(&outputs(0, &[(ODD, "a")]))).await.unwrap_err();
        assert!(
            matches!(&failure, Failure::Endpoint { reason, .. } if reason.contains(cause)),
            "{failure:?}"
        );
        assert!(!failure.reason().contains(&setting.password));
    }
}

#[tokio::test]
async fn the_next_bootstrap_broker_is_asked_when_the_first_fails() {
    let (_brokers, mut setting) = start().await;
    let broken = TcpListener::bind("127.0.0.1:0").await.unwrap();
    setting.brokers.insert(0, broken.local_addr().unwrap().to_string());
    tokio::spawn(async move { while broken.accept().await.is_ok() {} });
    assert_eq!(endpoint(&setting).prepare().await, Ok(()));
}

#[tokio::test]
async fn known_brokers_of_the_same_cluster_are_asked_when_the_bootstrap_broker_is_down() {
    let (brokers, setting) = start().await;
    brokers.lock().cluster_id = Some("plant".into());
    let endpoint = endpoint(&setting);
    assert_eq!(endpoint.prepare().await, Ok(()));
    brokers.lock().stopped = Some(0);
    brokers.lock().leaders = [1, 1];
    assert_eq!(endpoint.deliver(batch(&outputs(0, &[(EVEN, "a")]))).await, Ok(()));
    assert_eq!(brokers.lock().values(0), ["a"]);

    brokers.lock().cluster_id = Some("office".into());
    assert!(endpoint.prepare().await.is_err());
}
