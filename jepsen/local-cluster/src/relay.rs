//! The network path between one client and a node, like a mobile network with a NAT. It counts and delays bytes. Over UDP, it
//! also loses packets and changes the address that the node sees.

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

/// More than an Ethernet frame holds.
const PACKET_BYTES_MAX: usize = 2048;
const TO_NODE: usize = 0;
const FROM_NODE: usize = 1;

/// The bytes of each direction.
type Counters = Arc<[AtomicU64; 2]>;

/// A loopback port that leads to a node until it is dropped.
#[derive(Debug)]
pub struct Relay {
    address: SocketAddr,
    bytes: Counters,
    /// Gives a UDP relay its next socket towards the node.
    sockets: Option<mpsc::UnboundedSender<UdpSocket>>,
    _task: JoinSet<()>,
}

impl Relay {
    /// Relays datagrams, which reach the node from `source`. `is_lost` is asked for each datagram of either direction.
    ///
    /// # Errors
    /// When a socket can't be bound.
    pub async fn udp(
        node: SocketAddr,
        source: IpAddr,
        round_trip: Duration,
        mut is_lost: impl FnMut() -> bool + Send + 'static,
    ) -> io::Result<Relay> {
        let inner = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let mut outer = UdpSocket::bind((source, 0)).await?;
        let address = inner.local_addr()?;
        let bytes = Counters::default();
        let counters = bytes.clone();
        let (sockets, mut next_sockets) = mpsc::unbounded_channel();
        let mut task = JoinSet::new();
        task.spawn(async move {
            let (mut up, mut down) = ([0; PACKET_BYTES_MAX], [0; PACKET_BYTES_MAX]);
            let mut client = None;
            let mut queue: VecDeque<(Instant, usize, Vec<u8>)> = VecDeque::new();
            loop {
                let due = queue.front().map(|(due, ..)| *due);
                let (direction, packet) = tokio::select! {
                    biased;
                    Some(socket) = next_sockets.recv() => {
                        outer = socket;
                        continue;
                    }
                    () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                        // A failed send is one more lost packet.
                        match (queue.pop_front(), client) {
                            (Some((_, TO_NODE, packet)), _) => drop(outer.send_to(&packet, node).await),
                            (Some((_, _, packet)), Some(client)) => drop(inner.send_to(&packet, client).await),
                            _ => {}
                        }
                        continue;
                    }
                    Ok((length, from)) = inner.recv_from(&mut up) => {
                        client = Some(from);
                        (TO_NODE, &up[..length])
                    }
                    Ok((length, _)) = outer.recv_from(&mut down) => (FROM_NODE, &down[..length]),
                    else => return,
                };
                counters[direction].fetch_add(packet.len() as u64, Ordering::Relaxed);
                if !is_lost() {
                    queue.push_back((Instant::now() + round_trip / 2, direction, packet.to_vec()));
                }
            }
        });
        Ok(Relay { address, bytes, sockets: Some(sockets), _task: task })
    }

    /// Relays TCP connections. Each first waits for one round trip, which stands for TCP's handshake.
    ///
    /// # Errors
    /// When no port is free.
    pub async fn tcp(node: SocketAddr, round_trip: Duration) -> io::Result<Relay> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = listener.local_addr()?;
        let bytes = Counters::default();
        let counters = bytes.clone();
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                // After an error, the client sees its connection end.
                connections.spawn(relay_connection(client, node, round_trip, counters.clone()));
            }
        });
        Ok(Relay { address, bytes, sockets: None, _task: task })
    }

    /// Where the client connects.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The bytes that the client and the node have sent since the last call, without IP, TCP or UDP headers.
    pub fn take_bytes(&self) -> [u64; 2] {
        [TO_NODE, FROM_NODE].map(|direction| self.bytes[direction].swap(0, Ordering::Relaxed))
    }

    /// Sends from a new port of `source` from now on. Datagrams to the old address are lost.
    ///
    /// # Errors
    /// When the socket can't be bound, or the relay is for TCP.
    pub async fn change_address(&self, source: IpAddr) -> io::Result<()> {
        let sockets = self.sockets.as_ref().ok_or(io::ErrorKind::Unsupported)?;
        sockets.send(UdpSocket::bind((source, 0)).await?).map_err(io::Error::other)
    }
}

async fn relay_connection(
    mut client: TcpStream,
    node: SocketAddr,
    round_trip: Duration,
    counters: Counters,
) -> io::Result<()> {
    sleep(round_trip).await;
    let mut node = TcpStream::connect(node).await?;
    client.set_nodelay(true)?;
    node.set_nodelay(true)?;
    let (from_client, to_client) = client.split();
    let (from_node, to_node) = node.split();
    let up = forward(from_client, to_node, round_trip / 2, &counters[TO_NODE]);
    let down = forward(from_node, to_client, round_trip / 2, &counters[FROM_NODE]);
    tokio::try_join!(up, down).map(drop)
}

/// Copies one direction. It keeps reading while earlier bytes wait, so that delays don't add up.
async fn forward(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    delay: Duration,
    counter: &AtomicU64,
) -> io::Result<()> {
    let (queue, mut queued) = mpsc::unbounded_channel();
    let read = async move {
        let mut buffer = [0; PACKET_BYTES_MAX];
        while let Ok(length @ 1..) = from.read(&mut buffer).await {
            counter.fetch_add(length as u64, Ordering::Relaxed);
            drop(queue.send((Instant::now() + delay, buffer[..length].to_vec())));
        }
        Ok(())
    };
    let write = async move {
        while let Some((due, bytes)) = queued.recv().await {
            sleep_until(due).await;
            to.write_all(&bytes).await?;
        }
        to.shutdown().await
    };
    tokio::try_join!(read, write).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROUND_TRIP: Duration = Duration::from_millis(20);

    async fn receive(socket: &UdpSocket) -> (String, SocketAddr) {
        let mut buffer = [0; 16];
        let (length, from) = socket.recv_from(&mut buffer).await.unwrap();
        (String::from_utf8_lossy(&buffer[..length]).into_owned(), from)
    }

    #[tokio::test]
    async fn datagrams_are_lost_in_both_directions_and_follow_an_address_change() {
        let [first, second] = [1, 2].map(|host| IpAddr::from([127, 0, 0, host]));
        let node = UdpSocket::bind((first, 0)).await.unwrap();
        let client = UdpSocket::bind((first, 0)).await.unwrap();
        let mut is_odd = false;
        let lose_every_other = move || {
            is_odd = !is_odd;
            is_odd
        };
        let relay =
            Relay::udp(node.local_addr().unwrap(), first, ROUND_TRIP, lose_every_other).await.unwrap();
        for source in [first, second] {
            relay.change_address(source).await.unwrap();
            let begun = Instant::now();
            for text in ["lost", "up"] {
                client.send_to(text.as_bytes(), relay.address()).await.unwrap();
            }
            let (text, from) = receive(&node).await;
            assert_eq!((text.as_str(), from.ip()), ("up", source));
            for text in ["lost", "down"] {
                node.send_to(text.as_bytes(), from).await.unwrap();
            }
            assert_eq!(receive(&client).await.0, "down");
            assert!(begun.elapsed() >= ROUND_TRIP);
            assert_eq!(relay.take_bytes(), [6, 8]);
        }
    }

    #[tokio::test]
    async fn the_first_answer_over_tcp_takes_two_round_trips() {
        let node = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let relay = Relay::tcp(node.local_addr().unwrap(), ROUND_TRIP).await.unwrap();
        let begun = Instant::now();
        let mut client = TcpStream::connect(relay.address()).await.unwrap();
        client.write_all(b"up").await.unwrap();
        let (mut accepted, _) = node.accept().await.unwrap();
        accepted.read_exact(&mut [0; 2]).await.unwrap();
        accepted.write_all(b"down").await.unwrap();
        drop(accepted);
        let mut answer = String::new();
        client.read_to_string(&mut answer).await.unwrap();
        assert_eq!((answer.as_str(), relay.take_bytes()), ("down", [2, 4]));
        assert!(begun.elapsed() >= 2 * ROUND_TRIP);
    }
}
