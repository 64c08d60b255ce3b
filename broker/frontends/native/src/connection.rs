//! One connection: handshake, hello, then its streams.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use fleetline_native::connection::{CloseCode, VERSION_MAX, VERSION_MIN, negotiate};
use fleetline_native::forwarding::wanted_node;
use fleetline_native::frame::{FrameKind, frame_bytes};
use fleetline_native::limits::ANONYMOUS_FRAME_BYTES_MAX;
use fleetline_native::{ProtocolError, proto};
use quinn::{Connection, ConnectionError, Incoming, RecvStream, SendStream, VarInt};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::context::{StreamContext, expiry, identify, track};
use super::stream::{FrameReader, StreamEnd, error_frame, finish_with};
use super::{FEATURES, Handshaking, Shared, append, call, read};
use crate::access::{Access, Caller, check_produce, check_read};
use crate::connection_metrics::Held;
use crate::forward::Upstream;
use crate::unread_limit::{UnreadBudget, announced_credit};

/// How long the last answers of a node that has gone may take to reach a forwarded client.
const LAST_ANSWERS_TIMEOUT: Duration = Duration::from_millis(500);

/// The streams that a known caller may open at first. QUIC reserves memory for each stream that it grants, so the grant is
/// doubled only when half of it is in use.
const STREAMS_AT_FIRST: u32 = 512;
/// How often a certificate's expiry is compared with the clock, which may have been set forward.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(20);
/// How often a connection's address is checked, because quinn doesn't report moves.
const ADDRESS_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The QUIC error codes that carry TLS alerts (RFC 9000, section 20.1).
const TLS_ALERTS: std::ops::Range<u64> = 0x100..0x200;

/// Serves one connection until it ends or the node shuts down.
pub(super) async fn serve(incoming: Incoming, shared: Arc<Shared>, handshaking: Handshaking) {
    let _open = Held::one(&shared.meters.connections);
    let remote = incoming.remote_address();
    let connecting = match incoming.accept() {
        Ok(connecting) => connecting,
        Err(error) => {
            tracing::debug!(%error, "connection was not accepted");
            return;
        }
    };
    let deadline = tokio::time::Instant::now() + shared.limits.hello_timeout;
    let connection = match tokio::time::timeout_at(deadline, connecting).await {
        Ok(Ok(connection)) => connection,
        Ok(Err(error)) if is_tls_alert(&error) => return log_refusal(&shared, remote, &error.to_string()),
        Ok(Err(error)) => {
            tracing::debug!(%error, "handshake failed");
            return;
        }
        Err(_) => {
            shared.meters.hello_timeouts.increment(1);
            return;
        }
    };
    // Subscribe before the caller is authenticated, so that no change in between is missed.
    let changes = shared.authorizer.changes();
    let address = connection.remote_address().ip();
    let caller = identify(&connection, address, &shared);
    if let Some(reason) = caller.refusal() {
        log_refusal(&shared, remote, &format!("the certificate is not accepted: {reason}"));
    }
    let greeted = tokio::time::timeout_at(deadline, hello(&connection, &shared, &caller)).await;
    let (upstream, unread) = match greeted {
        Ok(Ok(greeted)) => greeted,
        Ok(Err(refused)) => {
            refused.close(&connection, &shared);
            return;
        }
        Err(_) => {
            shared.meters.hello_timeouts.increment(1);
            close(&connection, CloseCode::HelloTimeout, "hello did not come in time");
            return;
        }
    };
    drop(handshaking);
    let _forwarded = upstream.as_ref().map(|_| Held::one(&shared.meters.forwarded));
    let _tracked = (caller.access > Access::Anonymous).then(|| track(&connection, &shared));
    if caller.access > Access::Anonymous {
        connection.set_receive_window(VarInt::from_u32(shared.limits.connection_window));
    }
    let peer = (address, connection.stable_id());
    let context = StreamContext { shared, connection: connection.clone(), caller, peer, upstream, unread };
    serve_streams(&connection, Arc::new(context), changes).await;
}

/// Whether a handshake failed because one side rejected the other side's certificate or TLS settings.
fn is_tls_alert(error: &ConnectionError) -> bool {
    match error {
        ConnectionError::TransportError(error) => TLS_ALERTS.contains(&u64::from(error.code)),
        ConnectionError::ConnectionClosed(close) => TLS_ALERTS.contains(&u64::from(close.error_code)),
        _ => false,
    }
}

fn log_refusal(shared: &Shared, remote: SocketAddr, reason: &str) {
    // The reason is left out of the subject, because it may contain the current time.
    if let Some(suppressed) = shared.refusals.allow(remote.ip()) {
        tracing::warn!(%remote, ?reason, suppressed, "a native connection was refused");
    }
}

/// Returns when the caller's certificate has expired. TLS checks that only during the handshake.
async fn expired(context: &StreamContext) {
    let Some(expiry) = expiry(&context.connection, &context.shared) else {
        return std::future::pending().await;
    };
    while let Ok(left) = expiry.duration_since(SystemTime::now()) {
        tokio::time::sleep(left.min(EXPIRY_CHECK_INTERVAL)).await;
    }
}

/// Lets a known caller open more streams, if half of the `granted` streams are `open`. Returns the new grant.
fn grant_streams(context: &StreamContext, granted: u32, open: usize) -> u32 {
    if context.caller.access == Access::Anonymous || open < granted as usize / 2 {
        return granted;
    }
    let more = (granted * 2).max(STREAMS_AT_FIRST).min(context.shared.limits.streams_per_connection);
    if more > granted {
        context.connection.set_max_concurrent_bi_streams(VarInt::from_u32(more));
    }
    more
}

/// Returns when the caller's identity or permissions have changed, with the settings or with a move to another address.
async fn changed(
    connection: &Connection,
    context: &StreamContext,
    mut changes: Option<watch::Receiver<u64>>,
) {
    let mut checked = context.peer.0;
    loop {
        let next_change = async { changes.as_mut()?.changed().await.ok() };
        let has_new_settings = tokio::select! {
            Some(()) = next_change => true,
            () = tokio::time::sleep(ADDRESS_CHECK_INTERVAL) => false,
        };
        let address = connection.remote_address().ip();
        if (has_new_settings || address != checked)
            && identify(connection, address, &context.shared) != context.caller
        {
            return;
        }
        checked = address;
    }
}

/// Why a connection is closed at hello.
#[derive(derive_more::From)]
enum Refused {
    /// No common version, another cluster, or a node that can't be reached.
    Close(CloseCode, String),
    /// The stream ended or broke the protocol.
    #[from(forward)]
    Stream(StreamEnd),
}

impl Refused {
    fn close(self, connection: &Connection, shared: &Shared) {
        match self {
            Refused::Close(code, reason) => close(connection, code, &reason),
            Refused::Stream(end) => close_if_broken(connection, shared, &end),
        }
    }
}

/// Takes and answers hello on the connection's first stream. Connects to the node that it asks for, if that is another node.
async fn hello(
    connection: &Connection,
    shared: &Shared,
    caller: &Caller,
) -> Result<(Option<Upstream>, Option<UnreadBudget>), Refused> {
    let lost = |error| StreamEnd::Read(quinn::ReadError::ConnectionLost(error));
    let (mut send, recv) = connection.accept_bi().await.map_err(lost)?;
    let mut reader = FrameReader::new(recv, ANONYMOUS_FRAME_BYTES_MAX);
    let frame = reader.expect("hello").await?;
    if frame.kind != FrameKind::Hello {
        let expected = "hello";
        let found = frame.kind;
        return Err(StreamEnd::from(ProtocolError::UnexpectedFrame { expected, found }).into());
    }
    let hello: proto::Hello = frame.decode_head()?;
    let metadata = shared.hub.metadata();
    if !hello.cluster.is_empty() && hello.cluster != metadata.cluster {
        let reason = format!("this is cluster {}, not {}", metadata.cluster, hello.cluster);
        return Err(Refused::Close(CloseCode::WrongCluster, reason));
    }
    let client = (hello.min_version, hello.max_version);
    let Some(version) = negotiate(client, (VERSION_MIN, VERSION_MAX)) else {
        let reason = format!("this node speaks versions {VERSION_MIN} to {VERSION_MAX}");
        return Err(Refused::Close(CloseCode::Version, reason));
    };
    tracing::debug!(client = %hello.client_name, version, remote = %connection.remote_address(), "hello");
    let limits = &shared.limits;
    let unread = (!hello.bounds_unread).then(|| UnreadBudget::new(connection.clone()));
    let credit_max = if hello.bounds_unread { u64::MAX } else { announced_credit(metadata.leaders.len()) };
    let answer = proto::HelloAnswer {
        version,
        cluster: metadata.cluster,
        node: metadata.node.0,
        features: FEATURES.iter().map(|f| (*f).to_owned()).collect(),
        limits: Some(proto::Limits {
            batch_bytes_max: limits.batch_bytes_max as u64,
            append_window_batches: limits.append_window_batches as u32,
            append_window_bytes: limits.append_window_bytes as u64,
            read_credit_bytes_max: limits.read_credit_bytes_max.min(credit_max),
            streams_max: limits.streams_per_connection,
        }),
    };
    let other = wanted_node(&frame).filter(|node| *node != metadata.node);
    let (upstream, answer) = match other.zip(shared.forwarder.as_ref()) {
        None => (None, answer),
        // All nodes answer such a caller alike, so this node can tell it that it has no access.
        Some((node, _)) if caller.access == Access::Anonymous => {
            (None, proto::HelloAnswer { node: node.0, ..answer })
        }
        Some((node, forwarder)) => {
            let (upstream, answer) = forwarder.connect(node, &hello).await.map_err(|reason| {
                let reason = format!("node {} can't forward to node {}: {reason}", metadata.node.0, node.0);
                Refused::Close(CloseCode::Internal, reason)
            })?;
            (Some(upstream), answer)
        }
    };
    let mut bytes = frame_bytes(FrameKind::HelloAnswer, &answer, 0);
    send.write_all_chunks(std::slice::from_mut(&mut bytes)).await?;
    let _ = send.finish();
    Ok((upstream, unread))
}

/// Returns when a forwarded connection has lost its node.
async fn upstream_ended(context: &StreamContext) {
    match &context.upstream {
        Some(upstream) => upstream.ended().await,
        None => std::future::pending().await,
    }
}

/// Accepts streams until the connection ends; at shutdown, waits for those that are open.
async fn serve_streams(
    connection: &Connection,
    context: Arc<StreamContext>,
    changes: Option<watch::Receiver<u64>>,
) {
    let mut changed = std::pin::pin!(changed(connection, &context, changes));
    let mut upstream_ended = std::pin::pin!(upstream_ended(&context));
    let mut expired = std::pin::pin!(expired(&context));
    let mut streams: JoinSet<Result<(), StreamEnd>> = JoinSet::new();
    let mut granted = grant_streams(&context, 0, 0);
    let mut draining = context.shared.draining.clone();
    let drained = loop {
        tokio::select! {
            stream = connection.accept_bi() => match stream {
                Ok((send, recv)) => {
                    streams.spawn(serve_stream(send, recv, context.clone()));
                    granted = grant_streams(&context, granted, streams.len());
                }
                Err(error) => {
                    tracing::debug!(%error, remote = %connection.remote_address(), "connection ended");
                    break false;
                }
            },
            Some(ended) = streams.join_next(), if !streams.is_empty() => {
                stream_ended(connection, &context.shared, ended);
            }
            () = &mut changed => {
                close(connection, CloseCode::AccessChanged, "the caller's permissions have changed");
                break false;
            }
            () = &mut expired => {
                let reason = format!("the client's certificate has expired ({})", context.caller.name);
                log_refusal(&context.shared, connection.remote_address(), &reason);
                close(connection, CloseCode::AccessChanged, &reason);
                break false;
            }
            () = &mut upstream_ended => {
                let answered = async { while streams.join_next().await.is_some() {} };
                let _ = tokio::time::timeout(LAST_ANSWERS_TIMEOUT, answered).await;
                close(connection, CloseCode::ShuttingDown, "the forwarded connection has ended");
                break false;
            }
            _ = async { draining.wait_for(|draining| *draining).await.is_ok() } => break true,
        }
    };
    if !drained {
        context.upstream.iter().for_each(Upstream::close);
        return;
    }
    while let Some(ended) = streams.join_next().await {
        stream_ended(connection, &context.shared, ended);
    }
    close(connection, CloseCode::ShuttingDown, "node is shutting down");
}

/// A stream that broke the protocol takes its connection with it; so does a bug of ours.
fn stream_ended(
    connection: &Connection,
    shared: &Shared,
    ended: Result<Result<(), StreamEnd>, tokio::task::JoinError>,
) {
    match ended {
        Ok(Ok(())) => {}
        // A client that drops a stream, for example after a refused batch, finishes it wherever its last write ended.
        Ok(Err(StreamEnd::Protocol(error @ ProtocolError::UnexpectedEnd { .. }))) => {
            tracing::debug!(%error, remote = %connection.remote_address(), "a stream was abandoned");
        }
        Ok(Err(end)) => close_if_broken(connection, shared, &end),
        Err(error) => {
            tracing::error!(%error, "a stream's task failed");
            close(connection, CloseCode::Internal, "internal error");
        }
    }
}

fn close_if_broken(connection: &Connection, shared: &Shared, end: &StreamEnd) {
    tracing::debug!(%end, remote = %connection.remote_address(), "stream ended");
    if let StreamEnd::Protocol(error) = end {
        shared.meters.protocol_errors.increment(1);
        close(connection, CloseCode::Protocol, &error.to_string());
    }
}

fn close(connection: &Connection, code: CloseCode, reason: &str) {
    connection.close(VarInt::from_u32(code.code()), reason.as_bytes());
}

/// Serves one stream by the kind of its first frame.
async fn serve_stream(
    mut send: SendStream,
    recv: RecvStream,
    context: Arc<StreamContext>,
) -> Result<(), StreamEnd> {
    let _open = Held::one(&context.shared.meters.streams);
    let frame_bytes_max = match context.caller.access {
        Access::Anonymous => ANONYMOUS_FRAME_BYTES_MAX,
        _ => context.shared.limits.frame_bytes_max(),
    };
    let mut reader = FrameReader::new(recv, frame_bytes_max);
    let first = reader.expect("the first frame of a stream").await?;
    let kind = first.kind;
    let allowed = match kind {
        FrameKind::AppendOpen => check_produce(&context.caller),
        FrameKind::ReadOpen => check_read(&context.caller),
        _ => Ok(()),
    };
    if let Err(error) = allowed {
        context.shared.meters.forbidden.increment(1);
        return finish_with(&mut send, error_frame(&error)).await;
    }
    if kind != FrameKind::Call
        && let Err(error) = context.confirm().await
    {
        return finish_with(&mut send, error_frame(&error)).await;
    }
    if let (Some(upstream), FrameKind::AppendOpen | FrameKind::ReadOpen) = (&context.upstream, kind) {
        return upstream.splice(first, reader, send, context.shared.draining.clone()).await;
    }
    match kind {
        FrameKind::Call => call::run(&context, first, send).await,
        FrameKind::AppendOpen => append::run(&context, first, reader, send).await,
        FrameKind::ReadOpen => read::run(&context, first, reader, send).await,
        found => {
            let expected = "a call, append open or read open";
            Err(ProtocolError::UnexpectedFrame { expected, found }.into())
        }
    }
}
