//! Forwards a connection to another node, for a client that reaches only one address of the cluster.
//!
//! The client names the node in its hello. This node opens one upstream connection for it, with its own certificate, and
//! maps each stream to one upstream stream. Order, deduplication, credit and leader hints therefore work as on a direct
//! connection.
//!
//! Invariants:
//! 1. The upstream connection has a node's permissions. So this node authorizes and audits each stream before it forwards
//!    anything, and opens no upstream connection for a caller without an identity.
//! 2. Only members are contacted, and a connection is forwarded once at most.
//! 3. Nothing is queued outside QUIC's windows, and nothing is retried. Both connections end together.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_native::connection::{CloseCode, ResetCode};
use fleetline_native::forwarding::hello_frame;
use fleetline_native::frame::{Frame, FrameKind, frame_bytes};
use fleetline_native::limits::FRAME_BYTES_MAX;
use fleetline_native::{HubError, ProtocolError, Reply, Request, error_map, proto};
use fleetline_types::NodeId;
use quinn::{Connection, Endpoint, ReadError, RecvStream, SendStream, VarInt};
use tokio::sync::watch;

use crate::stream::{FrameReader, StreamEnd, finish};

/// How often a forwarded connection checks that its node is up. QUIC would notice a dead node only after its idle timeout.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// So many checks in a row must fail, because a busy node may be silent for a moment.
const FAILED_CHECKS_MAX: u32 = 4;
/// The most chunks that are passed on in one step. A chunk is at most one packet.
const CHUNKS_MAX: usize = 32;

/// The other members of the cluster, as this node sees them.
pub trait Members: Send + Sync + 'static {
    /// The address of a member's client port, and a host name in its certificate. `None` if it is down or no member.
    fn locate(&self, node: NodeId) -> Option<(SocketAddr, String)>;
}

/// The resources that a listener needs to forward connections.
pub struct Forwarding {
    /// TLS with this node's certificate. The ALPN name is set here.
    pub tls: Arc<rustls::ClientConfig>,
    /// Where the other nodes are.
    pub members: Arc<dyn Members>,
}

/// Opens upstream connections from the listener's own socket.
pub(crate) struct Forwarder {
    pub endpoint: Endpoint,
    pub config: quinn::ClientConfig,
    pub members: Arc<dyn Members>,
}

/// The connection to the node that a client has asked for.
pub(crate) struct Upstream {
    connection: Connection,
    node: NodeId,
    members: Arc<dyn Members>,
}

impl Forwarder {
    /// Connects to `node`, and returns its answer to the client's hello. The error is the reason for the client.
    pub(crate) async fn connect(
        &self,
        node: NodeId,
        hello: &proto::Hello,
    ) -> Result<(Upstream, proto::HelloAnswer), String> {
        let (address, host) = self.members.locate(node).ok_or("it is down, or not a member")?;
        let connected = async {
            let connecting = self.endpoint.connect_with(self.config.clone(), address, &host);
            let connecting = connecting.map_err(|error| error.to_string())?;
            let connection = connecting.await.map_err(|error| error.to_string())?;
            let upstream = Upstream { connection, node, members: self.members.clone() };
            let frame = exchange(&upstream.connection, hello_frame(hello, None))
                .await
                .map_err(|error| error.to_string())?;
            let answer: proto::HelloAnswer = frame.decode_head().map_err(|error| error.to_string())?;
            if answer.node != node.0 {
                return Err(format!("node {} answers at its address", answer.node));
            }
            // If this node was removed, the client must not take the other node's refusals for its own.
            upstream.call(Request::Metadata).await.map_err(|error| error.to_string())?;
            Ok((upstream, answer))
        };
        tokio::select! {
            connected = connected => connected,
            () = until_down(&*self.members, node) => Err("it is down".to_owned()),
        }
    }
}

async fn until_down(members: &dyn Members, node: NodeId) {
    let mut failed = 0;
    while failed < FAILED_CHECKS_MAX {
        tokio::time::sleep(CHECK_INTERVAL).await;
        failed = if members.locate(node).is_some() { 0 } else { failed + 1 };
    }
}

impl Upstream {
    /// Returns when the other node has closed the connection or is down.
    pub(crate) async fn ended(&self) {
        tokio::select! {
            _ = self.connection.closed() => {}
            () = until_down(&*self.members, self.node) => self.close(),
        }
    }

    pub(crate) fn close(&self) {
        self.connection.close(VarInt::from_u32(CloseCode::Done.code()), b"forwarding has ended");
    }

    /// Makes an authorized call on the other node.
    pub(crate) async fn call(&self, request: Request) -> Result<Reply, HubError> {
        let answer = exchange(&self.connection, frame_bytes(FrameKind::Call, &request.into_wire(), 0)).await;
        answer.and_then(|frame| Ok(read_answer(&frame)?)).unwrap_or_else(|end| {
            Err(HubError::Unknown(format!("node {} did not answer a forwarded call: {end}", self.node.0)))
        })
    }

    /// Connects an authorized append or read stream to the other node, until either side ends it.
    pub(crate) async fn splice(
        &self,
        first: Frame,
        reader: FrameReader,
        mut to_client: SendStream,
        mut draining: watch::Receiver<bool>,
    ) -> Result<(), StreamEnd> {
        let opening = match first.kind {
            FrameKind::AppendOpen => frame_bytes(first.kind, &first.decode_head::<proto::AppendOpen>()?, 0),
            _ => frame_bytes(FrameKind::ReadOpen, &first.decode_head::<proto::ReadOpen>()?, 0),
        };
        let (mut to_node, from_node) = open(&self.connection, opening).await?;
        let (pending, from_client) = reader.into_rest();
        let abandoned = to_client.stopped();
        let requests = async {
            match copy(pending, from_client, &mut to_node).await {
                Ok(()) => finish(&mut to_node).await,
                // The node has stopped reading, and its last frame says why.
                Err(StreamEnd::Write(_)) => {}
                Err(_) => return,
            }
            let _ = abandoned.await;
        };
        // The stream can end at any point: producers resend unacknowledged batches, and readers resume.
        let is_complete = tokio::select! {
            answers = copy(Bytes::new(), from_node, &mut to_client) => answers.is_ok(),
            () = requests => false,
            _ = draining.wait_for(|draining| *draining) => false,
        };
        // A dropped stream would be finished, possibly inside a frame, and that is a protocol error.
        let cancelled = VarInt::from_u32(ResetCode::Cancelled.code());
        let _ = to_node.reset(cancelled);
        if is_complete {
            finish(&mut to_client).await;
        } else {
            let _ = to_client.reset(cancelled);
        }
        Ok(())
    }
}

async fn open(connection: &Connection, first: Bytes) -> Result<(SendStream, RecvStream), StreamEnd> {
    let (mut send, recv) = connection.open_bi().await.map_err(ReadError::ConnectionLost)?;
    send.write_chunk(first).await?;
    Ok((send, recv))
}

pub(crate) async fn exchange(connection: &Connection, request: Bytes) -> Result<Frame, StreamEnd> {
    let (mut send, recv) = open(connection, request).await?;
    let _ = send.finish();
    FrameReader::new(recv, FRAME_BYTES_MAX).expect("an answer").await
}

pub(crate) fn read_answer(frame: &Frame) -> Result<Result<Reply, HubError>, ProtocolError> {
    match frame.kind {
        FrameKind::Answer => Ok(Ok(Reply::from_wire(frame.decode_head()?)?)),
        FrameKind::Error => Ok(Err(error_map::from_wire(frame.decode_head()?))),
        found => Err(ProtocolError::UnexpectedFrame { expected: "an answer", found }),
    }
}

/// Passes on `first`, and then the chunks of `from` until that stream is finished.
async fn copy(first: Bytes, mut from: RecvStream, to: &mut SendStream) -> Result<(), StreamEnd> {
    if !first.is_empty() {
        to.write_chunk(first).await?;
    }
    let mut chunks = vec![Bytes::new(); CHUNKS_MAX];
    while let Some(count) = from.read_chunks(&mut chunks).await? {
        to.write_all_chunks(&mut chunks[..count]).await?;
    }
    Ok(())
}
