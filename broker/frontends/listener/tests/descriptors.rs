//! Clients leave descriptors to the log. In a process of its own: the limit is that of the process.
#![allow(clippy::unwrap_used)]

use std::future::pending;

use fleetline_access::networks::Networks;
use fleetline_gateway::listen::{ConnectionLimits, Listening, accept, bind, keep_from_clients};
use fleetline_hub::memory::{MemoryHub, MemoryOptions};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// A client whose socket takes what is kept for the log is refused at once; others are served, before and after.
#[tokio::test]
async fn clients_leave_some_to_the_log() {
    let listener = bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = listener.local_addr().unwrap();
    let hub = MemoryHub::new(MemoryOptions::default()).node(1);
    let listening = Listening { hub, tls: None, name: "test", handshakes_max: 1 };
    let greet = |mut socket: TcpStream, _| async move { socket.write_all(b"hello").await.unwrap() };
    let limits = ConnectionLimits::new(1000, 1000, Networks::default());
    let accepting =
        tokio::spawn(accept(limits, None, listening, listener, pending(), greet, |_, _| async {}));
    for (kept_from, greeting) in [(u64::MAX, "hello"), (3, ""), (100_000, "hello")] {
        keep_from_clients(kept_from);
        let mut found = String::new();
        let mut client = TcpStream::connect(address).await.unwrap();
        client.read_to_string(&mut found).await.unwrap();
        assert_eq!(found, greeting, "kept from {kept_from}");
    }
    accepting.abort();
}
