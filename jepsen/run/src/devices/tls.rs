//! A way through TLS for clients that don't speak it: a port of this machine that leads to a node's, with the hub's
//! name and authority checked as devices do it.
//!
//! Not here: ways that go on although one side has ended. Both ends close together.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use fleetline_cli::Hub;
use tokio::io::{AsyncRead, AsyncWrite, copy, split};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;

/// How long a handshake may take.
pub(super) const GREETED_WITHIN: Duration = Duration::from_secs(5);

/// Leads to a port of a node that speaks TLS. Gives where it begins.
pub(super) async fn tunnel(hub: &Hub, to: SocketAddr) -> io::Result<SocketAddr> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let from = listener.local_addr()?;
    let name = ServerName::try_from(hub.name.clone()).map_err(io::Error::other)?;
    let tls = TlsConnector::from(hub.tls.clone());
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let tls = tls.clone();
            let name = name.clone();
            tokio::spawn(async move {
                let greet = async { tls.connect(name, TcpStream::connect(to).await?).await };
                // The waiting client sees its connection end.
                let Ok(Ok(node)) = timeout(GREETED_WITHIN, greet).await else { return };
                copy_both(client, node).await;
            });
        }
    });
    Ok(from)
}

/// Copies both directions until either ends.
pub(super) async fn copy_both(client: TcpStream, node: impl AsyncRead + AsyncWrite) {
    let (mut from_client, mut to_client) = split(client);
    let (mut from_node, mut to_node) = split(node);
    tokio::select! {
        _ = copy(&mut from_client, &mut to_node) => {}
        _ = copy(&mut from_node, &mut to_client) => {}
    }
}
