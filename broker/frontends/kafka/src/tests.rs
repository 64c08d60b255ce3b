//! Tests of whole connections against the in-memory hub, and the client that they use.

mod admin;
mod compaction;
mod fetch;
mod group_status;
mod login;
mod memory;
mod metadata;
mod produce;
mod stuck_replica;

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use fleetline_access::peer::PeerInfo;
use fleetline_access::policy::default_policies;
use fleetline_hub::devices::connections::Connections;
use fleetline_hub::memory::{MemoryHub, MemoryOptions};
use fleetline_hub::named_streams::{self, StreamRetention};
use fleetline_hub::settings::HubSettings;
use fleetline_kafka::{
    ApiKey, BatchProducer, BatchWriter, ErrorCode, FetchPartition, FetchPartitionResponse, FetchRequest,
    FetchResponse, FetchTopic, PlainCredentials, ProducePartition, ProducePartitionResponse, ProduceRequest,
    ProduceResponse, ProduceTopic, RecordBatch, Request, RequestHeader, Response, SaslAuthenticateRequest,
    SaslAuthenticateResponse, SaslHandshakeRequest, SaslHandshakeResponse, decode_response, encode_request,
    split_frame,
};
use fleetline_types::PartitionId;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

use crate::{Advertised, KafkaFront, KafkaParts, Listener, serve};

const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
/// The topic of the device stream.
const HUB: &str = "hub";

/// A hub with two partitions and three nodes, and the front end of the first node.
struct World {
    hub: Arc<MemoryHub>,
    connections: Arc<Connections>,
    front: Arc<KafkaFront>,
}

impl World {
    fn new() -> World {
        let settings = HubSettings {
            host_name: "hub.example".to_owned(),
            host_names: vec!["hub.example".to_owned()],
            policies: default_policies(|| KEY.to_owned()),
            ..HubSettings::default()
        };
        let hub =
            MemoryHub::new(MemoryOptions { partitions: 2, nodes: 3, settings, ..MemoryOptions::default() });
        let connections = Connections::new(1);
        let front = front_of(&hub, &connections, 1, Some(9093), false);
        World { hub, connections, front }
    }

    /// Creates a named stream with one partition, and returns that partition.
    async fn stream(&self, name: &str) -> PartitionId {
        let node = self.hub.node(1);
        let stream = named_streams::create(node.as_ref(), name, 1, StreamRetention::default()).await.unwrap();
        stream.partition(0).unwrap()
    }

    async fn client(&self, policy: &str) -> TestClient {
        TestClient::logged_in(&self.front, &connection_string(policy)).await
    }

    /// Adds a policy that is restricted to the stream of the same name.
    fn restrict(&self, name: &str) {
        let mut policies = serde_json::to_value(&self.hub.settings().policies).unwrap();
        policies[name] = policies["service"].clone();
        policies[name]["streams"] = serde_json::json!([name]);
        self.hub.put("policies", policies.to_string());
    }

    fn bodies(&self, partition: PartitionId) -> Vec<Bytes> {
        self.hub.records_in(partition).into_iter().map(|record| record.body).collect()
    }
}

fn front_of(
    hub: &Arc<MemoryHub>,
    connections: &Arc<Connections>,
    node: u64,
    tls_port: Option<u16>,
    single_address: bool,
) -> Arc<KafkaFront> {
    let host = if single_address { String::new() } else { format!("node-{node}") };
    KafkaFront::new(KafkaParts {
        cluster: hub.node(node),
        hub: hub.node(node),
        connections: connections.clone(),
        advertised: Advertised { host, tls_port, plain_port: None },
        single_address,
    })
}

fn connection_string(policy: &str) -> String {
    format!("Endpoint=sb://hub.example/;SharedAccessKeyName={policy};SharedAccessKey={KEY}")
}

struct TestClient {
    io: DuplexStream,
    buffer: BytesMut,
    sent: i32,
}

impl TestClient {
    fn connect(front: &Arc<KafkaFront>) -> TestClient {
        let (io, theirs) = tokio::io::duplex(1 << 20);
        let peer = PeerInfo {
            address: "10.1.2.3:40000".parse().unwrap(),
            certificate: None,
            chained: Arc::new(|_| false),
        };
        tokio::spawn(serve(front.clone(), Listener::Tls, theirs, peer));
        TestClient { io, buffer: BytesMut::new(), sent: 0 }
    }

    async fn logged_in(front: &Arc<KafkaFront>, password: &str) -> TestClient {
        let mut client = TestClient::connect(front);
        assert_eq!(client.log_in("$ConnectionString", password).await.error_message, None);
        client
    }

    async fn log_in(&mut self, user: &str, password: &str) -> SaslAuthenticateResponse {
        let handshake: SaslHandshakeResponse =
            self.call(SaslHandshakeRequest { mechanism: "PLAIN".into() }).await;
        assert_eq!(handshake.error_code, ErrorCode::NONE);
        let auth_bytes = PlainCredentials { user: user.into(), password: password.into() }.encode();
        self.call(SaslAuthenticateRequest { auth_bytes }).await
    }

    async fn send_as(&mut self, version: i16, request: impl Into<Request>) -> RequestHeader {
        let request: Request = request.into();
        self.sent += 1;
        let header =
            RequestHeader { api_key: request.api_key(), version, correlation_id: self.sent, client_id: None };
        self.io.write_all(&encode_request(&header, &request)).await.unwrap();
        header
    }

    /// Sends a request in its highest version.
    async fn send(&mut self, request: impl Into<Request>) -> RequestHeader {
        let request: Request = request.into();
        self.send_as(request.api_key().max_version(), request).await
    }

    /// The next frame, or `None` if the hub has closed the connection.
    async fn frame(&mut self) -> Option<Bytes> {
        loop {
            if let Some(frame) = split_frame(&mut self.buffer, 64 << 20).unwrap() {
                return Some(frame);
            }
            if self.io.read_buf(&mut self.buffer).await.unwrap() == 0 {
                return None;
            }
        }
    }

    async fn receive<R: TryFrom<Response, Error = ApiKey>>(&mut self, header: &RequestHeader) -> R {
        let frame = self.frame().await.expect("the connection is open");
        let (correlation_id, response) = decode_response(frame, header.api_key, header.version).unwrap();
        assert_eq!(correlation_id, header.correlation_id);
        R::try_from(response).unwrap()
    }

    async fn call<R: TryFrom<Response, Error = ApiKey>>(&mut self, request: impl Into<Request>) -> R {
        let header = self.send(request).await;
        self.receive(&header).await
    }

    async fn produced(&mut self, header: &RequestHeader) -> ProducePartitionResponse {
        let mut response: ProduceResponse = self.receive(header).await;
        response.responses.remove(0).partition_responses.remove(0)
    }

    /// Sends a batch to a topic's first partition.
    async fn produce(&mut self, topic: &str, batch: Bytes) -> ProducePartitionResponse {
        let header = self.send(produce_request(topic, batch)).await;
        self.produced(&header).await
    }

    /// Reads a topic's first partition without waiting.
    async fn fetch(&mut self, topic: &str, offset: i64) -> FetchPartitionResponse {
        let mut response: FetchResponse = self.call(fetch_request(topic, &[offset])).await;
        response.responses.remove(0).partitions.remove(0)
    }
}

fn produce_request(topic: &str, batch: Bytes) -> ProduceRequest {
    let partition_data = vec![ProducePartition { index: 0, records: Some(batch) }];
    let topic_data = vec![ProduceTopic { name: topic.to_owned(), partition_data }];
    ProduceRequest { acks: -1, topic_data, ..ProduceRequest::default() }
}

/// A request with one offset for each partition.
fn fetch_request(topic: &str, offsets: &[i64]) -> FetchRequest {
    let partitions = (0..).zip(offsets).map(|(partition, offset)| FetchPartition {
        partition,
        fetch_offset: *offset,
        partition_max_bytes: 1 << 20,
        ..FetchPartition::default()
    });
    let topics = vec![FetchTopic { topic: topic.to_owned(), partitions: partitions.collect() }];
    FetchRequest { min_bytes: 1, topics, ..FetchRequest::default() }
}

/// A batch with one record. `sequence` is the epoch and the sequence number of an idempotent producer.
fn batch(value: &str, sequence: Option<(i16, i32)>) -> Bytes {
    let mut writer = BatchWriter::new();
    assert!(writer.push(0, 1000, None, Some(value.as_bytes()), std::iter::empty()));
    if let Some((epoch, base_sequence)) = sequence {
        writer.set_producer(BatchProducer { id: 7, epoch, base_sequence });
    }
    writer.finish()
}

/// A record that owns its bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Fetched {
    offset: i64,
    timestamp: i64,
    key: Option<Vec<u8>>,
    value: Option<Vec<u8>>,
    headers: Vec<(String, Option<Vec<u8>>)>,
}

fn fetched(response: &FetchPartitionResponse) -> Vec<Fetched> {
    assert_eq!(response.error_code, ErrorCode::NONE);
    let batches = RecordBatch::decode_all(response.records.clone().unwrap(), 64 << 20).unwrap();
    let mut all = Vec::new();
    for batch in &batches {
        assert!(batch.count() > 0, "clients stall on an empty batch");
        all.extend(batch.records().map(|record| Fetched {
            offset: record.offset,
            timestamp: record.timestamp,
            key: record.key.map(<[u8]>::to_vec),
            value: record.value.map(<[u8]>::to_vec),
            headers:
                record.headers.map(|(name, value)| (name.to_owned(), value.map(<[u8]>::to_vec))).collect(),
        }));
    }
    all
}
