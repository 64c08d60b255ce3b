//! A node's support for clients up to release 0.3.0, seen by a bare QUIC connection with their settings.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_client::model::{ReadFrom, Report};
use fleetline_client::{MemberId, NodeId, Offset, PartitionId};
use fleetline_hub::stream::Hub;
use fleetline_native::connection::ALPN;
use fleetline_native::frame::{FrameDecoder, FrameKind};
use fleetline_native::{Reply, Request, proto, stream_catalog};
use quinn::crypto::rustls::QuicClientConfig;
use quinn::{Connection, Endpoint, RecvStream, SendStream, TransportConfig};
use tokio::time::{sleep, timeout};

use crate::integration::backlog::{NEVER, RECORD_BYTES};
use crate::integration::fake::FakeNode;
use crate::integration::members::until_stored;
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

#[tokio::test]
async fn the_node_stores_where_a_member_starts() {
    let nodes = Nodes::start(1, 1);
    nodes.store.fill(P0, 3, 1);
    let client = nodes.client().await;
    let (connection, credit) = connect(&nodes).await;
    // The node waits only a moment for the read stream, so a slow machine needs another claim.
    let member = async {
        for epoch in 1..=u64::MAX {
            let claim = Request::Claim { partition: P0, group: "readers".into(), member: MemberId(1), epoch };
            call(&connection, claim).await;
            let _reader = read(&connection, ReadFrom::Latest, credit).await;
            sleep(Duration::from_secs(10)).await;
        }
    };
    tokio::select! {
        () = member => {}
        () = until_stored(&client, Offset(3)) => {}
    }
}

#[tokio::test]
async fn the_catalog_of_streams_has_no_origins() {
    let nodes = Nodes::in_front_of(restored(1));
    let (connection, _) = connect(&nodes).await;
    let Reply::Report(report) = call(&connection, Request::Report(Report::Streams)).await else {
        panic!("the reply is not a report")
    };
    let catalog = stream_catalog::from_report(&report).unwrap();
    assert!(catalog.get("weather").is_some() && !catalog.has_origins());
}

/// A current client's forwarded connection for small reads has the safeguards too, and must still check the identity of streams.
#[tokio::test]
async fn a_current_client_with_safeguards_gets_the_origins() {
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

#[tokio::test]
async fn the_list_of_groups_has_no_start_markers() {
    let nodes = Nodes::start(1, 1);
    let node = FakeNode { node: NodeId(1), store: nodes.store.clone() };
    for group in ["readers", "$start/readers"] {
        Hub::claim(&node, P0, group, MemberId(1), 1).await.unwrap();
    }
    let (connection, _) = connect(&nodes).await;
    let reply = call(&connection, Request::GroupList(P0)).await;
    assert!(matches!(&reply, Reply::GroupNames(names) if *names == ["readers"]), "{reply:?}");
}
