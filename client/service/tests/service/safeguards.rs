//! How a node treats a connection that doesn't limit its unread batches itself, such as a forwarded connection for small reads.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_client::PartitionId;
use fleetline_client::model::{ReadFrom, Report};
use fleetline_native::connection::ALPN;
use fleetline_native::frame::{FrameDecoder, FrameKind};
use fleetline_native::{Reply, Request, proto, stream_catalog};
use quinn::crypto::rustls::QuicClientConfig;
use quinn::{Connection, Endpoint, RecvStream, SendStream, TransportConfig};
use tokio::time::{sleep, timeout};

use crate::integration::backlog::{NEVER, RECORD_BYTES};
use crate::integration::named_streams::restored;
use crate::integration::nodes::Nodes;
use crate::integration::wire::{self, frame, greet, greet_with, next};

const P0: PartitionId = PartitionId(0);

/// Returns the connection, and the credit that a reader gets on it.
async fn connect(nodes: &Nodes) -> (Connection, u64) {
    let mut transport = TransportConfig::default();
    transport.receive_window((16u32 << 20).into()).stream_receive_window((2u32 << 20).into());
    transport.keep_alive_interval(Some(Duration::from_millis(50)));
    let crypto = QuicClientConfig::try_from(nodes.authority.client_tls(true, ALPN)).unwrap();
    let mut config = quinn::ClientConfig::new(Arc::new(crypto));
    config.transport_config(Arc::new(transport));
    let endpoint = Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    let connection =
        endpoint.connect_with(config, nodes.nodes[0].address, "localhost").unwrap().await.unwrap();
    let credit = greet(&connection).await.limits.unwrap().read_credit_bytes_max;
    (connection, credit)
}

async fn read(connection: &Connection, from: ReadFrom, credit_bytes: u64) -> (SendStream, RecvStream) {
    let (mut send, recv) = connection.open_bi().await.unwrap();
    let open = proto::ReadOpen { partition: 0, from: Some(from.into()), credit_bytes };
    send.write_all(&frame(FrameKind::ReadOpen, &open, &[])).await.unwrap();
    (send, recv)
}

async fn call(connection: &Connection, request: Request) -> Reply {
    let (mut send, mut recv) = connection.open_bi().await.unwrap();
    send.write_all(&frame(FrameKind::Call, &request.into_wire(), &[])).await.unwrap();
    let (mut decoder, mut pending) = (FrameDecoder::new(1 << 20), Bytes::new());
    let answer =
        timeout(NEVER, next(&mut recv, &mut decoder, &mut pending)).await.expect("no answer arrives");
    assert_eq!(answer.kind, FrameKind::Answer);
    Reply::from_wire(answer.decode_head().unwrap()).unwrap()
}

/// The credit of the paused readers is more than the connection's window.
#[tokio::test]
async fn unread_batches_leave_room_for_answers() {
    const READERS: u64 = 40;
    let nodes = Nodes::start(1, 1);
    nodes.store.fill(P0, 20, RECORD_BYTES);
    let (connection, credit) = connect(&nodes).await;
    let mut paused = Vec::new();
    for _ in 0..READERS {
        paused.push(read(&connection, ReadFrom::Earliest, credit).await);
    }
    while nodes.store.bytes_read() < READERS * credit {
        sleep(Duration::from_millis(20)).await;
    }
    // A reader that holds room while others wait is reset.
    let resets = paused.iter_mut().map(|(_, recv)| Box::pin(recv.received_reset()));
    let (reset, ..) = timeout(NEVER, futures::future::select_all(resets)).await.expect("no reader is reset");
    assert!(reset.unwrap().is_some());
    call(&connection, Request::Metadata).await;
}

/// The client needs the origins to check the identity of streams.
#[tokio::test]
async fn a_client_with_safeguards_gets_the_origins() {
    let nodes = Nodes::in_front_of(restored(1));
    let (_endpoint, connection) = wire::connect(&nodes, true).await;
    let hello =
        proto::Hello { min_version: 1, max_version: 1, reads_new_replies: true, ..Default::default() };
    greet_with(&connection, &frame(FrameKind::Hello, &hello, &[])).await;
    let Reply::Report(report) = call(&connection, Request::Report(Report::Streams)).await else {
        panic!("the reply is not a report")
    };
    assert!(stream_catalog::from_report(&report).unwrap().has_origins());
}
