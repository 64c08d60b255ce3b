//! Closing a port refuses new clients, and keeps the existing connections.

use std::io::ErrorKind;

use fleetline_access::networks::Networks;
use fleetline_gateway::listen::{ConnectionLimits, Listening, accept, bind};
use fleetline_hub::memory::{MemoryHub, MemoryOptions};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::oneshot;

/// Connections that were made before go on, also those that nobody had accepted yet.
#[tokio::test]
async fn who_has_connected_is_served() {
    let listener = bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = listener.local_addr().unwrap();
    let hub = MemoryHub::new(MemoryOptions::default()).node(1);
    let listening = Listening { hub, tls: None, name: "test", handshakes_max: 1 };
    let echo = |mut socket: TcpStream, _| async move {
        let mut word = [0; 5];
        socket.read_exact(&mut word).await.unwrap();
        socket.write_all(&word).await.unwrap();
    };
    let mut clients = Vec::new();
    // More than tokio's budget for one poll.
    for _ in 0..140 {
        clients.push(TcpStream::connect(address).await.unwrap());
    }
    // Closed before it has accepted a connection.
    let (close, closed) = oneshot::channel::<()>();
    close.send(()).unwrap();
    let closed = async { closed.await.unwrap() };
    let limits = ConnectionLimits::new(1000, 1000, Networks::default());
    let mut connections = accept(limits, None, listening, listener, closed, echo, |_, _| async {}).await;
    assert_eq!(TcpStream::connect(address).await.unwrap_err().kind(), ErrorKind::ConnectionRefused);
    for mut client in clients {
        client.write_all(b"hello").await.unwrap();
        let mut answer = String::new();
        client.read_to_string(&mut answer).await.unwrap();
        assert_eq!(answer, "hello");
    }
    while let Some(ended) = connections.join_next().await {
        ended.unwrap();
    }
}
