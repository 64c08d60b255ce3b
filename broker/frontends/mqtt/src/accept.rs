//! Accepts a connection: reads its CONNECT, and hands it to `device`, `broker_client` or `provisioning`.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use fleetline_access::peer::MoveRule;
use fleetline_hub::http::mount::PeerInfo;
use fleetline_hub::memory_pool::input::{BufferedInput, InputShare};
use fleetline_hub::socket_io::{Stream, Wire};
use fleetline_topics_service::Topics;
use futures::future::BoxFuture;

use crate::broker_client::{authentication, connect, event_loop};
use crate::close_reason::refused;
use crate::context::MqttContext;
use crate::device::connection::DeviceConnection;
use crate::device::login;
use crate::first_packet;
use crate::limits::MqttLimits;
use crate::provisioning::Registration;
use crate::refusal_log::{Event, Subject, explain};

/// Counts a connection as long as it lives.
struct Counted(Arc<MqttContext>);

impl Counted {
    /// `None` if the node has reached its limit of connections.
    fn new(context: &Arc<MqttContext>, peer: &PeerInfo) -> Option<Counted> {
        let counted = Counted(context.clone());
        if context.count.fetch_add(1, Ordering::Relaxed) < context.limits.connections_max {
            return Some(counted);
        }
        refused("connections_max");
        context.report(
            Subject::unknown(peer.address),
            Event::ConnectRefused,
            "",
            &explain("connections_max"),
        );
        None
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.count.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Runs one connection to its end.
///
/// The future is small, because the memory for opening a session is freed before the connection is idle.
pub fn serve<IO: Stream>(
    context: Arc<MqttContext>,
    io: IO,
    peer: PeerInfo,
) -> impl Future<Output = ()> + Send + 'static {
    serve_stream(context, io, peer, Transport::default())
}

/// Like [`serve`], for a stream that turns each write into TLS records. The last packet of a batch gets its own record, because
/// some MQTT clients otherwise leave the batch unread.
pub fn serve_tls<IO: Stream>(
    context: Arc<MqttContext>,
    io: IO,
    peer: PeerInfo,
) -> impl Future<Output = ()> + Send + 'static {
    serve_stream(context, io, peer, Transport { is_tls: true, ..Transport::default() })
}

/// Like [`serve`], for a stream whose client can move to another address. Sets `moves` if the login depends on the address.
pub fn serve_movable<IO: Stream>(
    context: Arc<MqttContext>,
    io: IO,
    peer: PeerInfo,
    moves: MoveRule,
) -> impl Future<Output = ()> + Send + 'static {
    serve_stream(context, io, peer, Transport { moves: Some(moves), ..Transport::default() })
}

/// What the front end must know about a stream.
#[derive(Default)]
pub(crate) struct Transport {
    /// Each write becomes TLS records.
    pub(crate) is_tls: bool,
    /// Set if the client can move to another address.
    pub(crate) moves: Option<MoveRule>,
    /// Set if the stream merges several streams. It has the size of their incomplete packets.
    pub(crate) merged: Option<BufferedInput>,
}

pub(crate) fn serve_stream<IO: Stream>(
    context: Arc<MqttContext>,
    io: IO,
    peer: PeerInfo,
    transport: Transport,
) -> impl Future<Output = ()> + Send + 'static {
    // The arguments move into this boxed future, so they don't enlarge the future below.
    let opening: BoxFuture<'static, Option<(Counted, Accepted<IO>)>> = Box::pin(async move {
        let counted = Counted::new(&context, &peer)?;
        Some((counted, open(&context, io, peer, transport).await?))
    });
    async move {
        let opened = opening.await;
        let Some((_counted, open)) = opened else { return };
        match open {
            Accepted::Device(mut connection) => {
                let close = poll_fn(|cx| connection.poll(cx)).await;
                let ending: BoxFuture<'_, ()> = Box::pin(connection.end(close));
                ending.await;
            }
            Accepted::Client(running) => running.await,
        }
    }
}

/// A connection with an open session.
enum Accepted<IO> {
    Device(Box<DeviceConnection<IO>>),
    /// The future that serves an MQTT client or a registration until its connection ends.
    Client(BoxFuture<'static, ()>),
}

/// Reads CONNECT and opens the session.
async fn open<IO: Stream>(
    context: &Arc<MqttContext>,
    mut io: IO,
    peer: PeerInfo,
    transport: Transport,
) -> Option<Accepted<IO>> {
    let Transport { is_tls, moves, merged } = transport;
    let stranger = Subject::unknown(peer.address);
    let read = in_time(context, first_packet::read_connect(context, &mut io, stranger)).await;
    if read.is_none() {
        refused("connect_timeout");
        context.report(stranger, Event::ConnectRefused, "", &explain("connect_timeout"));
    }
    let mut read = read??;
    if let Some(registration) = Registration::of(context, &peer, &read) {
        return Some(Accepted::Client(Box::pin(registration.serve(io, read.rest))));
    }
    let Subject { client, login, .. } = read.subject(peer.address);
    let serves_clients = |topics: &Arc<Topics>| {
        topics.opened().is_some() || authentication::accepts_strangers(context, topics)
    };
    if context.topics.get().is_some_and(|topics| !serves_clients(topics))
        && read.client_packet.is_some()
        && !login.contains('/')
    {
        // A node that has just started may not know of the hub's first client yet.
        if let Err(error) = context.gateway.hub.leased_settings().await {
            refused("unavailable");
            context.report(read.subject(peer.address), Event::ConnectRefused, "", &error);
            return None;
        }
    }
    if read.client_packet.is_some() && !authentication::is_client_name(context, client, login).await {
        read.client_packet = None;
    }
    let topics = context.topics.get().filter(|topics| serves_clients(topics));
    if topics.is_none() && read.client_packet.is_some() {
        let reason = "this is not a device's login, and the hub has no MQTT clients yet (`fleetline mqtt client create`)";
        context.report(read.subject(peer.address), Event::ConnectRefused, "", &reason);
    }
    if let (Some(topics), Some(packet)) = (topics, read.client_packet.take()) {
        let mut input = read.rest;
        let mut connection = connect::open(context, topics, &mut io, &peer, &packet, &mut input).await?;
        if let Some(moves) = moves {
            authentication::restrict_moves(&connection, &moves);
        }
        if merged.is_some() {
            connection.assign_no_aliases();
        }
        let share = InputShare::including(context.gateway.hub.memory_pool(), merged);
        return Some(Accepted::Client(Box::pin(event_loop::serve(connection, io, share, input, is_tls))));
    }
    let opened = login::open(context, &mut io, &peer, read).await?;
    let wire = Wire::with_share(InputShare::including(context.gateway.hub.memory_pool(), merged), io);
    Some(Accepted::Device(Box::new(DeviceConnection::new(context.clone(), wire, peer.address, opened))))
}

/// The result of `reading` a CONNECT; `None` if it took too long.
async fn in_time<T>(context: &MqttContext, reading: impl Future<Output = T>) -> Option<T> {
    let MqttLimits { connect_timeout, connect_grace, .. } = context.limits;
    tokio::pin!(reading);
    if let Ok(read) = tokio::time::timeout(connect_grace, &mut reading).await {
        return Some(read);
    }
    let _permit = context.late_connects.try_acquire().ok()?;
    tokio::time::timeout(connect_timeout.saturating_sub(connect_grace), reading).await.ok()
}
