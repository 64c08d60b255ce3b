//! The driver's limit of open calls against the TCP transport's limit of unanswered requests, which the in-memory network lacks.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use fleetline_log::memory::MemLog;
use fleetline_pki::{Authority, Role};
use fleetline_raft_driver::{CallError, Driver, DriverOptions, PeerService};
use fleetline_raft_group::GroupConfig;
use fleetline_raft_transport::starts::StartHistory;
use fleetline_raft_transport::tcp::{Identify, Listen, TcpOptions, TcpTransport};
use fleetline_raft_transport::{Lane, PeerAddress, PeerTransport};
use fleetline_state::memory::MemState;
use fleetline_types::{GroupId, NodeId};
use futures::future::select_all;

/// Only ends a test that hangs.
const TIMEOUT: Duration = Duration::from_secs(600);

/// Keeps every call open, like a forwarded append that waits for replication.
struct NeverAnswers;

#[async_trait]
impl PeerService for NeverAnswers {
    async fn on_call(&self, _: NodeId, _: GroupId, _: u32, _: Bytes) -> Result<Bytes, String> {
        std::future::pending().await
    }
}

/// Returns the driver, its address and the size of its largest frame.
async fn start(authority: &Authority, node: NodeId, peer: NodeId) -> (Arc<Driver>, PeerAddress, usize) {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = PeerAddress { address: listener.local_addr().unwrap().to_string() };
    let tls = authority.issue(&Role::Node(node), &[]).unwrap();
    let (server, client) = (tls.peer_server().unwrap(), tls.peer_client().unwrap());
    let identify: Identify = Arc::new(move |_| Some(peer));
    let mut history = StartHistory::default();
    history.begin("disk", node.0);
    let incarnation = history.incarnation().to_string();
    let mut tcp = TcpOptions::new(
        node,
        authority.cluster(),
        incarnation,
        Listen::Bound(listener),
        server,
        client,
        identify,
    );
    tcp.connect_timeout = TIMEOUT;
    tcp.handshake_timeout = TIMEOUT;
    let frame_bytes = tcp.frame_bytes_max;
    let options = DriverOptions {
        node,
        config: GroupConfig::default(),
        log: Arc::new(MemLog::new()),
        store: Arc::new(MemState::new()),
    };
    let connect = async move |handler| {
        TcpTransport::start(tcp, handler, Arc::new(parking_lot::Mutex::new(history)))
            .map(|transport| transport as Arc<dyn PeerTransport>)
    };
    (Driver::start(options, connect).await.unwrap(), address, frame_bytes)
}

/// Otherwise two nodes that forward appends to each other would deadlock, because neither would read the other's replication.
#[tokio::test]
async fn the_largest_frame_is_read_behind_open_calls() {
    let authority = Authority::create("0123456789abcdef").unwrap();
    let (one, ..) = start(&authority, NodeId(1), NodeId(2)).await;
    let (two, address, frame_bytes) = start(&authority, NodeId(2), NodeId(1)).await;
    one.transport().set_peer(NodeId(2), address);
    two.set_service(Arc::new(NeverAnswers));
    let frame = Bytes::from(vec![0; frame_bytes]);
    for lane in Lane::ALL {
        // The head of operation 0 is empty.
        let call =
            |bytes: usize| one.call(NodeId(2), lane, GroupId::CONTROL, 0, frame.slice(..bytes), TIMEOUT);
        let first = select_all((0..80).map(|_| Box::pin(call(1 << 20)))).await.0;
        assert!(first.as_ref().is_err_and(CallError::is_busy), "{lane:?}: {first:?}");
        // A refusal shows that the frame has reached the driver.
        let largest = call(frame_bytes).await;
        assert!(largest.as_ref().is_err_and(CallError::is_busy), "{lane:?}: {largest:?}");
    }
}
