//! One address for clients of MQTT that know no other: each new connection goes to the next node that takes it.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use fleetline_session::Door;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

/// How long a node may take to let somebody in.
const CONNECT_WITHIN: Duration = Duration::from_secs(1);

/// Where they connect: to the relay.
#[derive(Clone, Copy)]
pub struct Relay(SocketAddr);

impl Door for Relay {
    type Io = TcpStream;

    async fn open(self) -> Option<TcpStream> {
        TcpStream::connect(self.0).await.ok()
    }
}

/// Starts one that leads to the next node that takes a connection, each time.
///
/// # Errors
/// When no port is free.
pub async fn relay(nodes: Vec<SocketAddr>) -> std::io::Result<Relay> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let from = listener.local_addr()?;
    tokio::spawn(async move {
        let mut turn = 0;
        while let Ok((mut client, _)) = listener.accept().await {
            turn += 1;
            let nodes = nodes.clone();
            tokio::spawn(async move {
                for node in nodes.iter().cycle().skip(turn % nodes.len()).take(nodes.len()) {
                    if let Ok(Ok(mut node)) = timeout(CONNECT_WITHIN, TcpStream::connect(node)).await {
                        // Whichever side ends, the other one sees it.
                        drop(copy_bidirectional(&mut client, &mut node).await);
                        return;
                    }
                }
            });
        }
    });
    Ok(Relay(from))
}
