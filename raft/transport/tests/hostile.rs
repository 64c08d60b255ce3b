//! Unknown and broken peers that connect to the real transport. Frames are built by hand from the drawing in
//! `frame.rs`, so a change of the layout shows here.

use std::sync::Arc;
use std::time::Duration;

use fleetline_raft_transport::tcp::TcpTransport;
use fleetline_raft_transport::{Lane, PeerAddress, PeerTransport, RefusedReason, TransportError};
use fleetline_types::NodeId;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::client::TlsStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::integration::common::{Authority, CLUSTER, ECHO, Heard, Recorder, message};

const TRANSPORT: u8 = 0x80;

/// A frame: kind, flags, head; group and id are zero.
fn frame(kind: u8, flags: u8, head: &[u8], body_len: u32) -> Vec<u8> {
    let mut bytes = (18 + head.len() as u32 + body_len).to_le_bytes().to_vec();
    bytes.extend([kind, flags]);
    bytes.extend([0; 12]);
    bytes.extend((head.len() as u32).to_le_bytes());
    bytes.extend(head);
    bytes
}

fn hello(versions: (u32, u32), node: u64, lane: u8, cluster: &str, disk: &str) -> Vec<u8> {
    let mut head = versions.0.to_le_bytes().to_vec();
    head.extend(versions.1.to_le_bytes());
    head.extend(node.to_le_bytes());
    head.push(lane);
    for text in [cluster, disk] {
        head.extend((text.len() as u16).to_le_bytes());
        head.extend(text.as_bytes());
    }
    frame(1, TRANSPORT, &head, 0)
}

/// The message with a claim. Only release 0.4.0 announces no address with it.
fn claim(head: &str, announces: bool) -> Vec<u8> {
    let body = if announces { r#"{"advertised":"n2","listen":"127.0.0.1:1","others":{}}"# } else { "" };
    [frame(0, 0, head.as_bytes(), body.len() as u32), body.into()].concat()
}

/// Reads one frame, and returns its kind, its flags, and its head with its body.
async fn read_frame(stream: &mut (impl AsyncReadExt + Unpin)) -> (u8, u8, String) {
    let mut bytes = vec![0; stream.read_u32_le().await.unwrap() as usize];
    stream.read_exact(&mut bytes).await.unwrap();
    (bytes[0], bytes[1], String::from_utf8_lossy(&bytes[18..]).into_owned())
}

/// Runs the handshake of node 2, and returns the answer to its claim.
async fn introduce(
    tls: &mut TlsStream<TcpStream>,
    lane: u8,
    disk: &str,
    announces: bool,
) -> (u8, u8, String) {
    tls.write_all(&hello((1, 1), 2, lane, CLUSTER, disk)).await.unwrap();
    let (kind, flags, _) = read_frame(tls).await;
    assert_eq!((kind, flags), (1, TRANSPORT), "a hello");
    let (_, _, sightings) = read_frame(tls).await;
    let head = format!(r#"[[],{{"incarnation":"{disk}","follows":{sightings},"others":{{}}}}]"#);
    tls.write_all(&claim(&head, announces)).await.unwrap();
    read_frame(tls).await
}

async fn join(tls: &mut TlsStream<TcpStream>, lane: u8, disk: &str) {
    let (_, flags, answer) = introduce(tls, lane, disk, true).await;
    assert_eq!(flags, 0, "{answer}");
}

struct Door {
    authority: Authority,
    transport: Arc<TcpTransport>,
    recorder: Arc<Recorder>,
}

impl Door {
    fn new() -> Door {
        Self::with(|_| {})
    }

    fn with(change: impl FnOnce(&mut fleetline_raft_transport::tcp::TcpOptions)) -> Door {
        let authority = Authority::new();
        let (transport, recorder) = authority.start(1, change);
        Door { authority, transport, recorder }
    }

    async fn tcp(&self) -> TcpStream {
        TcpStream::connect(self.transport.local_addr()).await.unwrap()
    }

    async fn tls(&self, config: Arc<ClientConfig>, alpn: &[u8]) -> std::io::Result<TlsStream<TcpStream>> {
        let mut config = (*config).clone();
        config.alpn_protocols = vec![alpn.to_vec()];
        let name = ServerName::try_from(format!("node-1.{CLUSTER}.fleetline")).unwrap();
        TlsConnector::from(Arc::new(config)).connect(name, self.tcp().await).await
    }

    /// A TLS connection with a good certificate of node 2.
    async fn node_2(&self) -> TlsStream<TcpStream> {
        let leaf = self.authority.node(2);
        self.tls(self.authority.client(Some(&leaf)), b"fleetline-peer/2").await.unwrap()
    }

    /// Sends `bytes` as node 2 and reads until the other side ends the connection.
    async fn answer_to(&self, bytes: &[u8]) -> Vec<u8> {
        let mut tls = self.node_2().await;
        tls.write_all(bytes).await.unwrap();
        read_to_end(&mut tls).await
    }

    /// Waits until this many connections were refused for this reason.
    async fn refused(&self, reason: RefusedReason, count: u64) {
        while self.transport.refused(reason) < count {
            tokio::task::yield_now().await;
        }
        assert_eq!(self.transport.refused(reason), count);
    }

    /// A good peer still gets in and gets its answer.
    async fn still_works(&self) {
        let (peer, _) = self.authority.start(3, |_| {});
        peer.set_peer(NodeId(1), PeerAddress { address: self.transport.local_addr().to_string() });
        let sent = peer.send(NodeId(1), Lane::Control, message(ECHO, 42, &[])).await.unwrap();
        assert_eq!(sent.await.unwrap().group.0, 42);
    }
}

/// Reads all bytes until the connection ends, cleanly or with a reset.
async fn read_to_end<S: AsyncReadExt + Unpin>(stream: &mut S) -> Vec<u8> {
    let mut all = Vec::new();
    let mut buf = [0; 4096];
    while let Ok(count) = stream.read(&mut buf).await {
        if count == 0 {
            break;
        }
        all.extend_from_slice(&buf[..count]);
    }
    all
}

/// Strangers with no certificate, one of another authority or no TLS at all don't get in.
#[tokio::test]
async fn strangers() {
    let door = Door::new();
    let foreign = Authority::new();
    let leaf = foreign.node(2);
    // TLS 1.3 lets the client finish first; the refusal comes with the first read.
    let foreign_client = foreign.client_that_trusts(&leaf, &door.authority);
    for config in [foreign_client, door.authority.client(None)] {
        if let Ok(mut tls) = door.tls(config, b"fleetline-peer/2").await {
            assert_eq!(read_to_end(&mut tls).await, b"");
        }
    }
    door.refused(RefusedReason::Tls, 2).await;
    let leaf = door.authority.node(2);
    door.tls(door.authority.client(Some(&leaf)), b"h2").await.unwrap_err();
    door.refused(RefusedReason::Tls, 3).await;
    let mut tcp = door.tcp().await;
    tcp.write_all(b"GET / HTTP/1.1\r\nHost: hub\r\n\r\n").await.unwrap();
    read_to_end(&mut tcp).await;
    door.refused(RefusedReason::Tls, 4).await;
    assert!(door.recorder.heard().is_empty());
    door.still_works().await;
}

/// A certificate of the CA that names no node is refused, and is told why.
#[tokio::test]
async fn a_client_is_no_node() {
    let door = Door::new();
    let leaf = door.authority.leaf("admin.plant.fleetline");
    let mut tls = door.tls(door.authority.client(Some(&leaf)), b"fleetline-peer/2").await.unwrap();
    // The hello may meet a closed connection already.
    let _ = tls.write_all(&hello((1, 1), 2, 0, CLUSTER, "d")).await;
    let answer = read_to_end(&mut tls).await;
    assert!(String::from_utf8_lossy(&answer).contains("names no node"), "{answer:?}");
    door.refused(RefusedReason::Certificate, 1).await;
    door.still_works().await;
}

/// Hellos that don't fit are refused with a reason that the peer can read and that is counted.
#[tokio::test]
async fn hellos_that_do_not_fit() {
    let door = Door::with(|options| options.admit = Arc::new(|_, disk| disk != "lost"));
    let table = [
        (hello((1, 1), 2, 0, "other", "d"), RefusedReason::Cluster, "cluster"),
        (hello((1, 1), 3, 0, CLUSTER, "d"), RefusedReason::Node, "hello names node"),
        (hello((1, 1), 1, 0, CLUSTER, "d"), RefusedReason::Node, "hello names node"),
        (hello((900, 901), 2, 0, CLUSTER, "d"), RefusedReason::Version, "900 to 901"),
        (hello((0, 0), 2, 0, CLUSTER, "d"), RefusedReason::Version, "versions"),
        (hello((1, 1), 2, 0, CLUSTER, "lost"), RefusedReason::DiskIncarnation, "lost"),
        (hello((1, 1), 2, 9, CLUSTER, "d"), RefusedReason::Malformed, "lane 9"),
        (frame(1, TRANSPORT, &[1, 2, 3], 0), RefusedReason::Malformed, "is truncated"),
        (frame(1, 0, b"request first", 0), RefusedReason::Malformed, "not a hello"),
        (frame(1, 0x11, b"", 0), RefusedReason::Malformed, "flags"),
        (frame(1, TRANSPORT, b"", 5000), RefusedReason::Malformed, "over the limit"),
        (vec![0xff; 64], RefusedReason::Malformed, "over the limit"),
        (vec![0; 64], RefusedReason::Malformed, "shorter"),
    ];
    let mut counts = std::collections::BTreeMap::new();
    for (bytes, reason, text) in table {
        let answer = door.answer_to(&bytes).await;
        assert_eq!(answer.get(4..6), Some(&[2, TRANSPORT][..]), "{reason:?}: not a refusal");
        let answer = String::from_utf8_lossy(&answer[22..]).into_owned();
        assert!(answer.contains(text), "{answer:?} doesn't say {text:?}");
        let count = counts.entry(reason).or_insert(0);
        *count += 1;
        door.refused(reason, *count).await;
    }
    assert!(door.recorder.heard().is_empty());
    door.still_works().await;
}

#[tokio::test]
async fn a_caller_before_release_0_5_0_is_refused() {
    let door = Door::new();
    let leaf = door.authority.node(2);
    door.tls(door.authority.client(Some(&leaf)), b"fleetline-peer/1").await.unwrap_err();
    door.refused(RefusedReason::Version, 1).await;

    let (kind, flags, text) = introduce(&mut door.node_2().await, 0, "d/1/a", false).await;
    assert_eq!((kind, flags), (2, TRANSPORT), "a refusal");
    assert!(text.contains("node 2 runs a release before 0.5.0") && text.contains("stop all nodes"), "{text}");
    door.refused(RefusedReason::Version, 2).await;
    assert!(door.recorder.heard().is_empty());
    join(&mut door.node_2().await, 0, "d/2/b").await;
}

#[tokio::test]
async fn a_called_node_before_release_0_5_0_is_refused() {
    for protocol in ["fleetline-peer/1", "fleetline-peer/2"] {
        let door = Door::new();
        let mut config = door.authority.server(&door.authority.node(2));
        Arc::make_mut(&mut config).alpn_protocols = vec![protocol.into()];
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        door.transport
            .set_peer(NodeId(2), PeerAddress { address: listener.local_addr().unwrap().to_string() });
        let old_node = async {
            let tcp = listener.accept().await.unwrap().0;
            let Ok(mut tls) = TlsAcceptor::from(config).accept(tcp).await else { return };
            let welcome = claim(r#"{"incarnation":"d/1/a","follows":[],"others":{}}"#, false);
            let frames = [hello((1, 1), 2, 0, CLUSTER, "d/1/a"), frame(0, 0, b"[]", 0), welcome];
            tls.write_all(&frames.concat()).await.unwrap();
            read_to_end(&mut tls).await;
        };
        let (sent, ()) =
            tokio::join!(door.transport.send(NodeId(2), Lane::Control, message(ECHO, 1, &[])), old_node);
        let error = sent.unwrap_err().to_string();
        assert!(error.contains("runs a release before 0.5.0"), "{protocol}: {error}");
        assert!(door.recorder.heard().is_empty());
    }
}

/// A removed node is refused with the reason, also when it was connected before.
#[tokio::test]
async fn a_removed_node() {
    let removed = Arc::new(std::sync::atomic::AtomicBool::new(false));
    let asked = removed.clone();
    let door = Door::with(|options| {
        options.is_removed =
            Arc::new(move |node| node.0 == 2 && asked.load(std::sync::atomic::Ordering::Relaxed));
    });
    door.still_works().await;
    removed.store(true, std::sync::atomic::Ordering::Relaxed);
    let answer = door.answer_to(&hello((1, 1), 2, 0, CLUSTER, "d")).await;
    assert!(String::from_utf8_lossy(&answer).contains("has removed node 2"), "{answer:?}");
    door.refused(RefusedReason::Removed, 1).await;
}

/// A restored copy that is only being tried must not make the nodes of the live cluster stop for good.
#[tokio::test]
async fn a_node_of_an_earlier_era() {
    for (is_final, reason) in [(false, RefusedReason::Cluster), (true, RefusedReason::GivenUp)] {
        let door = Door::with(|options| {
            options.era = 1;
            options.is_era_final = Arc::new(move || is_final);
        });
        let answer = door.answer_to(&hello((1, 1), 2, 0, CLUSTER, "d")).await;
        assert_eq!(String::from_utf8_lossy(&answer).contains("recovered without"), is_final, "{answer:?}");
        door.refused(reason, 1).await;
    }
}

/// After a good hello, bytes that break the protocol end the connection, and only that: an oversize
/// frame before a byte of it is taken, garbage, an answer nobody asked for, a second hello.
#[tokio::test]
async fn broken_frames() {
    let door = Door::new();
    let good = hello((1, 1), 2, 0, CLUSTER, "d");
    let oversize = frame(1, 0, b"", (16 << 20) + 1);
    let mut lying_head = frame(1, 0, b"", 0);
    lying_head[18..22].copy_from_slice(&9u32.to_le_bytes());
    for bytes in [oversize, vec![0xff; 100], lying_head, frame(1, 1, b"answer", 0), good] {
        let mut tls = door.node_2().await;
        join(&mut tls, 0, "d").await;
        // It may be closed before all is written.
        let _ = tls.write_all(&bytes).await;
        read_to_end(&mut tls).await;
        let downs = |heard: &[Heard]| heard.iter().filter(|heard| **heard == Heard::Down(2)).count();
        let ups = |heard: &[Heard]| heard.iter().filter(|heard| **heard == Heard::Up(2)).count();
        door.recorder.until(|heard| downs(heard) == ups(heard) && ups(heard) > 0).await;
    }
    assert!(door.recorder.heard().iter().all(|heard| !matches!(heard, Heard::Request { .. })));
    door.still_works().await;
}

/// Half a hello, and a connection that says nothing at all, are ended when their time is over.
#[tokio::test]
async fn half_a_hello_held_open() {
    let door = Door::with(|options| options.handshake_timeout = Duration::from_millis(300));
    let mut silent = door.tcp().await;
    let mut half = door.node_2().await;
    half.write_all(&hello((1, 1), 2, 0, CLUSTER, "d")[..30]).await.unwrap();
    read_to_end(&mut half).await;
    read_to_end(&mut silent).await;
    door.refused(RefusedReason::Slow, 2).await;
    assert!(door.recorder.heard().is_empty());
}

/// More strangers than the limit are closed at once; when they are gone, peers get in again.
#[tokio::test]
async fn many_connections() {
    let door = Door::new();
    let mut strangers = Vec::new();
    for _ in 0..256 {
        strangers.push(door.tcp().await);
    }
    for number in 1..=20 {
        assert_eq!(read_to_end(&mut door.tcp().await).await, b"");
        door.refused(RefusedReason::TooMany, number).await;
    }
    drop(strangers);
    door.refused(RefusedReason::Tls, 256).await;
    door.still_works().await;
}

/// While a node is connected, a second one with its certificate and another disk is refused.
#[tokio::test]
async fn two_disks_with_one_name() {
    let door = Door::new();
    let mut first = door.node_2().await;
    join(&mut first, 0, "first").await;
    let answer = door.answer_to(&hello((1, 1), 2, 2, CLUSTER, "second")).await;
    assert!(String::from_utf8_lossy(&answer).contains("\"first\""));
    door.refused(RefusedReason::DiskIncarnation, 1).await;
    drop(first);
    door.recorder.until_heard(Heard::Down(2)).await;
    let mut second = door.node_2().await;
    join(&mut second, 2, "second").await;
}

/// A requester that calls the wrong node, or a cluster of another name, learns why it can't.
#[tokio::test]
async fn calling_the_wrong_one() {
    let door = Door::new();
    let at_door = PeerAddress { address: door.transport.local_addr().to_string() };
    let reason = |sent: Result<_, TransportError>| match sent {
        Err(TransportError::Unreachable { reason, .. }) => reason,
        other => panic!("{other:?}"),
    };
    let (caller, _) = door.authority.start(2, |_| {});
    caller.set_peer(NodeId(9), at_door.clone());
    let sent = caller.send(NodeId(9), Lane::Control, message(ECHO, 1, &[])).await.map(drop);
    assert!(reason(sent).contains("tls"), "the certificate is not node 9's");
    let (old, _) = door.authority.start(4, |options| options.cluster = CLUSTER.to_owned());
    old.set_peer(NodeId(1), PeerAddress { address: "127.0.0.1:1".into() });
    let sent = old.send(NodeId(1), Lane::Control, message(ECHO, 1, &[])).await.map(drop);
    assert!(reason(sent).contains("127.0.0.1:1"));
    // A new address ends the back-off: the very next send works.
    old.set_peer(NodeId(1), at_door);
    let sent = old.send(NodeId(1), Lane::Control, message(ECHO, 7, &[])).await.unwrap();
    assert_eq!(sent.await.unwrap().group.0, 7);
    // Without one, sends fail at once and say when the next attempt is.
    old.set_peer(NodeId(8), PeerAddress { address: "127.0.0.1:1".into() });
    for text in ["127.0.0.1:1", "next attempt"] {
        let sent = old.send(NodeId(8), Lane::Control, message(ECHO, 1, &[])).await.map(drop);
        assert!(reason(sent).contains(text));
    }
}
