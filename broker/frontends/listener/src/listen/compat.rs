//! The accept functions of earlier releases, which take fewer arguments, for programs that were written against them.

use std::sync::Arc;

use fleetline_access::peer::MoveRule;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::http::mount::PeerInfo;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

#[doc(hidden)]
pub use super::ConnectionLimits as Places;
use super::{
    ConnectionLimits, HANDSHAKES_MAX, Listening, MQTT_QUIC, Tls, accept_quic_until, accept_with_rsa,
};

/// Accepts connections until the future is dropped, which ends them too. `serve` and `serve_tls` run
/// one connection each.
pub async fn accept<P, T, PF, TF>(listening: Listening, listener: TcpListener, serve: P, serve_tls: T)
where
    P: Fn(TcpStream, PeerInfo) -> PF + Clone + Send + 'static,
    T: Fn(Tls, PeerInfo) -> TF + Clone + Send + 'static,
    PF: Future<Output = ()> + Send + 'static,
    TF: Future<Output = ()> + Send + 'static,
{
    accept_until(listening, listener, std::future::pending(), serve, serve_tls).await;
}

/// As [`accept`], until `closed` resolves. Then it closes the port and returns the connections, which keep running. They include
/// those in the kernel's queue, so that no client is cut off during its handshake.
pub async fn accept_until<P, T, PF, TF>(
    listening: Listening,
    listener: TcpListener,
    closed: impl Future<Output = ()> + Send,
    serve: P,
    serve_tls: T,
) -> JoinSet<()>
where
    P: Fn(TcpStream, PeerInfo) -> PF + Clone + Send + 'static,
    T: Fn(Tls, PeerInfo) -> TF + Clone + Send + 'static,
    PF: Future<Output = ()> + Send + 'static,
    TF: Future<Output = ()> + Send + 'static,
{
    accept_in(ConnectionLimits::unbounded(), listening, listener, closed, serve, serve_tls).await
}

/// As [`accept_until`], with connection limits that are shared with other listeners.
pub async fn accept_in<P, T, PF, TF>(
    limits: Arc<ConnectionLimits>,
    listening: Listening,
    listener: TcpListener,
    closed: impl Future<Output = ()> + Send,
    serve: P,
    serve_tls: T,
) -> JoinSet<()>
where
    P: Fn(TcpStream, PeerInfo) -> PF + Clone + Send + 'static,
    T: Fn(Tls, PeerInfo) -> TF + Clone + Send + 'static,
    PF: Future<Output = ()> + Send + 'static,
    TF: Future<Output = ()> + Send + 'static,
{
    accept_with_rsa(limits, None, listening, listener, closed, serve, serve_tls).await
}

/// Accepts MQTT over QUIC: each connection's first bidirectional stream is one MQTT connection.
pub async fn accept_quic<T, TF>(hub: Arc<dyn DeviceHub>, endpoint: quinn::Endpoint, serve: T)
where
    T: Fn(tokio::io::Join<quinn::RecvStream, quinn::SendStream>, PeerInfo) -> TF + Clone + Send + 'static,
    TF: Future<Output = ()> + Send + 'static,
{
    accept_quic_in(ConnectionLimits::unbounded(), hub, endpoint, serve).await;
}

/// As [`accept_quic`], with connection limits that are shared with other listeners. Only the IP rules restrict moves.
pub async fn accept_quic_in<T, TF>(
    limits: Arc<ConnectionLimits>,
    hub: Arc<dyn DeviceHub>,
    endpoint: quinn::Endpoint,
    serve: T,
) where
    T: Fn(tokio::io::Join<quinn::RecvStream, quinn::SendStream>, PeerInfo) -> TF + Clone + Send + 'static,
    TF: Future<Output = ()> + Send + 'static,
{
    accept_movable_quic(limits, hub, endpoint, move |stream, peer, _| serve(stream, peer)).await;
}

/// As [`accept_quic_in`]. `serve` can restrict the addresses that its connection may move to.
pub async fn accept_movable_quic<T, TF>(
    limits: Arc<ConnectionLimits>,
    hub: Arc<dyn DeviceHub>,
    endpoint: quinn::Endpoint,
    serve: T,
) where
    T: Fn(tokio::io::Join<quinn::RecvStream, quinn::SendStream>, PeerInfo, MoveRule) -> TF
        + Clone
        + Send
        + 'static,
    TF: Future<Output = ()> + Send + 'static,
{
    let listening = Listening { hub, tls: None, name: MQTT_QUIC, handshakes_max: HANDSHAKES_MAX };
    let serve = move |_, (send, receive), peer, moves| serve(tokio::io::join(receive, send), peer, moves);
    accept_quic_until(limits, listening, endpoint, std::future::pending(), serve).await;
}
