//! The handshake: TLS, then a hello each way.
//!
//! ```text
//!  requester                                   answerer
//!     │ ── TLS 1.3, both certificates, ALPN ──── │
//!     │ ── hello (versions, node, lane, ...) ──► │  checks certificate, cluster, node, version, disk
//!     │ ◄── hello (version chosen) or refused ── │
//! ```
//!
//! The nodes continue with `start_exchange`, which also carries their addresses.
//!
//! Releases before 0.5.0 are refused. Up to 0.3.0 they offer only another application protocol, and 0.4.0 announces no address.
//!
//! Used by `link` and `accept`, which limit its duration. Invariant: the sender's identity in a hello is used only
//! after it has been checked against the certificate.

use std::{fmt, io};

use bytes::BytesMut;
use fleetline_peer::MessageVersion;
use fleetline_types::NodeId;
use rustls::pki_types::{CertificateDer, ServerName};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio_rustls::{LazyConfigAcceptor, TlsConnector, TlsStream};

use super::addresses::{Announcement, Meeting};
use super::incarnation::Incarnation;
use super::presence::Joined;
use super::refusals::{
    Encounter, foreign_call, is_wrong_certificate, is_wrong_protocol, offers_only_old_protocol,
};
use super::start_exchange::{receive_claim, receive_sightings, send};
use super::{ALPN, Shared};
use crate::Lane;
use crate::frame::{
    Frame, HEADER_BYTES, HELLO_BYTES_MAX, Hello, RefusedReason, hello_frame, refused_frame, take_frame,
};
use crate::starts::{Claim, Sighting};

/// Follows the era in a hello if that era doesn't replace the earlier eras yet.
const NOT_FINAL: char = '?';
/// TLS records that may wait for the socket; more of them a system call.
const TLS_BUFFER_BYTES: usize = 320 * 1024;
/// Bytes that are read from the socket at a time. rustls by itself asks for 4 KiB with each system call.
const SOCKET_READ_BYTES: usize = 64 * 1024;

/// A connection to a peer.
pub(crate) type Stream = TlsStream<BufReader<TcpStream>>;

/// A connection was not made.
#[derive(Debug)]
pub(crate) struct Refusal {
    pub reason: RefusedReason,
    pub text: String,
    /// The other side has refused this node.
    pub by_peer: bool,
}

/// A peer that has shown who it is.
pub(crate) struct Met {
    pub stream: Stream,
    pub peer: NodeId,
    pub lane: Lane,
    pub joined: Joined,
    /// Bytes read beyond the hello.
    pub rest: BytesMut,
    /// The answerer's claim, which [`welcome`] sends. `None` on the requester's side.
    claim: Option<Claim>,
}

/// The requester's side, up to the answerer's hello.
pub(crate) async fn ask(shared: &Shared, tcp: TcpStream, peer: NodeId, lane: Lane) -> Result<Met, Refusal> {
    let name = peer_name(peer, &shared.cluster);
    let name = ServerName::try_from(name.clone())
        .map_err(|_| refusal(RefusedReason::Certificate, format!("{name} is not a valid host name")))?;
    let connector = TlsConnector::from(shared.client_tls.clone());
    let tls = connector.connect(name, buffered(tcp)).await;
    if tls.as_ref().is_err_and(is_wrong_certificate) {
        (shared.on_encounter)(Encounter::WrongCertificate(peer));
    }
    if tls.as_ref().is_err_and(is_wrong_protocol) {
        return Err(too_old(format_args!(
            "the address of node {} leads to another program, or that node",
            peer.0
        )));
    }
    let mut tls = tls.map_err(tls_failed)?;
    tls.get_mut().1.set_buffer_limit(Some(TLS_BUFFER_BYTES));
    let mut stream = TlsStream::Client(tls);
    check_certificate(shared, &stream, peer)?;
    let mut rest = BytesMut::with_capacity(HELLO_BYTES_MAX);
    match ask_over_tls(shared, &mut stream, &mut rest, peer, lane).await {
        Ok(joined) => Ok(Met { stream, peer, lane, joined, rest, claim: None }),
        Err(refusal) if refusal.by_peer => {
            (shared.on_refused)(peer, refusal.reason, &refusal.text);
            Err(refusal)
        }
        Err(refusal) => {
            // Best effort: the peer waits for a claim, and logs why none comes.
            let _ = write(&mut stream, &refused_frame(refusal.reason, &refusal.text)).await;
            Err(refusal)
        }
    }
}

async fn ask_over_tls(
    shared: &Shared,
    stream: &mut Stream,
    rest: &mut BytesMut,
    peer: NodeId,
    lane: Lane,
) -> Result<Joined, Refusal> {
    let versions = (MessageVersion::OLDEST as u32, MessageVersion::NEWEST as u32);
    write(stream, &hello_frame(&own_hello(shared, versions, lane))).await?;
    let hello = read_hello(stream, rest).await?;
    if MessageVersion::negotiate(hello.versions.0, hello.versions.1).is_none() {
        return Err(refusal(RefusedReason::Version, format!("peer chose version {}", hello.versions.0)));
    }
    check_hello(shared, &hello, peer)?;
    if hello.lane != lane {
        return Err(refusal(RefusedReason::Malformed, "peer answers for another lane".into()));
    }
    let starts = &shared.starts;
    let own = starts.claim(shared, peer, receive_sightings(stream, rest).await?).await?;
    let sightings = starts.sightings_of(shared, peer).await?;
    send(stream, &(sightings, own), Some(shared.addresses.announcement())).await?;
    let (claim, announcement) = receive_claim(stream, rest, peer).await?;
    let joined = join_by_claim(shared, &hello, claim).await?;
    learn_addresses(shared, stream, &hello, announcement);
    Ok(joined)
}

/// The answerer's side, up to the requester's hello. [`welcome`] completes it.
pub(crate) async fn meet(shared: &Shared, tcp: TcpStream) -> Result<Met, Refusal> {
    let from = tcp.peer_addr().map_err(tls_failed)?.ip();
    let acceptor = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), buffered(tcp));
    let begun = acceptor.await.map_err(tls_failed)?;
    if let Some(encounter) = foreign_call(&begun.client_hello(), from, &shared.cluster) {
        (shared.on_encounter)(encounter);
    }
    let is_too_old = offers_only_old_protocol(&begun.client_hello());
    let tls = begun.into_stream(shared.server_tls.clone()).await;
    let mut tls = tls.map_err(|error| if is_too_old { too_old("the peer") } else { tls_failed(error) })?;
    tls.get_mut().1.set_buffer_limit(Some(TLS_BUFFER_BYTES));
    let mut stream = TlsStream::Server(tls);
    let mut rest = BytesMut::with_capacity(HELLO_BYTES_MAX);
    match meet_over_tls(shared, &mut stream, &mut rest).await {
        Ok((Hello { node: peer, lane, .. }, joined, claim)) => {
            Ok(Met { stream, peer, lane, joined, rest, claim: Some(claim) })
        }
        Err(refusal) if refusal.by_peer => Err(refusal),
        Err(refusal) => {
            // Best effort: a stranger that doesn't listen is no reason to log more than the refusal.
            let _ = write(&mut stream, &refused_frame(refusal.reason, &refusal.text)).await;
            let _ = stream.shutdown().await;
            Err(refusal)
        }
    }
}

fn buffered(tcp: TcpStream) -> BufReader<TcpStream> {
    BufReader::with_capacity(SOCKET_READ_BYTES, tcp)
}

async fn meet_over_tls(
    shared: &Shared,
    stream: &mut Stream,
    rest: &mut BytesMut,
) -> Result<(Hello, Joined, Claim), Refusal> {
    let peer = certified_node(shared, stream)?;
    let hello = read_hello(stream, rest).await?;
    if MessageVersion::negotiate(hello.versions.0, hello.versions.1).is_none() {
        let (oldest, newest) = hello.versions;
        return Err(refusal(
            RefusedReason::Version,
            format!(
                "peer speaks versions {oldest} to {newest}, this node {} to {}; upgrade one release at a time",
                MessageVersion::OLDEST as u32,
                MessageVersion::NEWEST as u32
            ),
        ));
    }
    check_hello(shared, &hello, peer)?;
    let version = MessageVersion::NEWEST as u32;
    write(stream, &hello_frame(&own_hello(shared, (version, version), hello.lane))).await?;
    send(stream, &shared.starts.sightings_of(shared, peer).await?, None).await?;
    let ((sightings, claim), announcement) =
        receive_claim::<(Vec<Sighting>, Claim)>(stream, rest, peer).await?;
    let own = shared.starts.claim(shared, peer, sightings).await?;
    let joined = join_by_claim(shared, &hello, claim).await?;
    learn_addresses(shared, stream, &hello, announcement);
    Ok((hello, joined, own))
}

/// Records where an admitted peer is, and what it reports of other nodes.
fn learn_addresses(shared: &Shared, stream: &Stream, hello: &Hello, announcement: Announcement) {
    let Ok(mut seen_at) = stream.get_ref().0.get_ref().peer_addr() else { return };
    let (peer, is_inbound) = (hello.node, matches!(stream, TlsStream::Server(_)));
    seen_at.set_ip(seen_at.ip().to_canonical());
    let start = Incarnation::parse(&hello.disk_incarnation).start.map_or(0, |(number, _)| number);
    let accepts_report =
        |node| node != shared.node && !shared.presence.is_up(node) && !(shared.is_removed)(node);
    for node in
        shared.addresses.learn(Meeting { peer, start, seen_at, is_inbound }, announcement, accepts_report)
    {
        shared.on_moved(node);
    }
}

/// Tells the requester that it may ask.
pub(crate) async fn welcome(shared: &Shared, met: &mut Met) -> Result<(), Refusal> {
    let claim = met.claim.take().expect("invariant: only the answerer welcomes, and only once");
    send(&mut met.stream, &claim, Some(shared.addresses.announcement())).await
}

/// The connection is counted first, so that the start of a second process is never remembered.
async fn join_by_claim(shared: &Shared, hello: &Hello, claim: Claim) -> Result<Joined, Refusal> {
    let joined = shared.presence.join(hello.node, hello.lane, &hello.disk_incarnation)?;
    shared.starts.admit(shared, hello.node, claim).await?;
    Ok(joined)
}

/// The DNS name in the certificate of a node.
pub(crate) fn peer_name(node: NodeId, cluster: &str) -> String {
    format!("node-{}.{cluster}.fleetline", node.0)
}

pub(crate) fn refusal(reason: RefusedReason, text: String) -> Refusal {
    Refusal { reason, text, by_peer: false }
}

/// The refusal of a peer whose release this node can't work with.
pub(crate) fn too_old(peer: impl fmt::Display) -> Refusal {
    let text = format!(
        "{peer} runs a release before 0.5.0, which can't be in one cluster with this release: stop all nodes, and \
         start each with the new binary"
    );
    refusal(RefusedReason::Version, text)
}

fn own_hello(shared: &Shared, versions: (u32, u32), lane: Lane) -> Hello {
    let mut cluster = cluster_with_era(&shared.cluster, shared.era);
    if shared.may_call_earlier_era && !(shared.is_era_final)() {
        cluster.push(NOT_FINAL);
    }
    Hello { versions, node: shared.node, lane, cluster, disk_incarnation: shared.disk_incarnation.clone() }
}

/// The node that the peer's certificate names, after the checks that TLS leaves to us.
fn certified_node(shared: &Shared, stream: &Stream) -> Result<NodeId, Refusal> {
    let tls = stream.get_ref().1;
    if tls.alpn_protocol() != Some(ALPN) {
        return Err(refusal(RefusedReason::Tls, "peer doesn't speak fleetline-peer/2".into()));
    }
    let certificate: &CertificateDer<'_> = tls
        .peer_certificates()
        .and_then(|chain| chain.first())
        .ok_or_else(|| refusal(RefusedReason::Certificate, "peer has no certificate".into()))?;
    (shared.identify)(certificate).ok_or_else(|| {
        refusal(
            RefusedReason::Certificate,
            format!("certificate names no node of cluster {}", shared.cluster),
        )
    })
}

fn check_certificate(shared: &Shared, stream: &Stream, peer: NodeId) -> Result<(), Refusal> {
    let found = certified_node(shared, stream)?;
    if found == peer {
        return Ok(());
    }
    Err(refusal(RefusedReason::Node, format!("certificate names node {found}, expected {peer}")))
}

/// A cluster's name with its era. The first era has no number.
fn cluster_with_era(cluster: &str, era: u32) -> String {
    match era {
        0 => cluster.to_owned(),
        era => format!("{cluster}+{era}"),
    }
}

fn check_cluster(shared: &Shared, claimed: &str, peer: NodeId) -> Result<(), Refusal> {
    let (cluster, era) = claimed.split_once('+').unwrap_or((claimed, "0"));
    let (era, is_final) = era.strip_suffix(NOT_FINAL).map_or((era, true), |era| (era, false));
    let era: Option<u32> = era.parse().ok().filter(|_| cluster == shared.cluster);
    let given_up = |node: NodeId| format!("cluster {cluster} was recovered without node {node}");
    match era {
        Some(era) if era == shared.era => Ok(()),
        Some(era) if era < shared.era && !(shared.is_era_final)() => {
            (shared.on_encounter)(Encounter::EarlierEra(peer));
            let text = format!(
                "node {} is starting, or belongs to a restored copy of cluster {cluster}",
                shared.node
            );
            Err(refusal(RefusedReason::Cluster, text))
        }
        Some(era) if era < shared.era => Err(refusal(RefusedReason::GivenUp, given_up(peer))),
        Some(_) if !is_final => Err(refusal(
            RefusedReason::Cluster,
            format!("node {peer} belongs to a restored copy of cluster {cluster}"),
        )),
        Some(_) => {
            // Any certified node of this cluster may report that.
            let text = given_up(shared.node);
            (shared.on_refused)(peer, RefusedReason::GivenUp, &text);
            // Not the peer is given up.
            Err(refusal(RefusedReason::Cluster, text))
        }
        None => {
            let text = format!("peer belongs to cluster {claimed:?}, this node to {:?}", shared.cluster);
            Err(refusal(RefusedReason::Cluster, text))
        }
    }
}

fn check_hello(shared: &Shared, hello: &Hello, peer: NodeId) -> Result<(), Refusal> {
    check_cluster(shared, &hello.cluster, peer)?;
    if hello.node != peer || peer == shared.node {
        let text =
            format!("hello names node {}, certificate {peer}, this node is {}", hello.node, shared.node);
        return Err(refusal(RefusedReason::Node, text));
    }
    if (shared.is_given_up)(peer) {
        let text = format!("cluster {} was recovered without node {peer}", shared.cluster);
        return Err(refusal(RefusedReason::GivenUp, text));
    }
    if (shared.is_removed)(peer) {
        let text = format!("cluster {} has removed node {}", shared.cluster, peer.0);
        return Err(refusal(RefusedReason::Removed, text));
    }
    let disk = &hello.disk_incarnation;
    if !(shared.admit)(peer, disk) {
        let text = format!("node {peer} is not known with disk {disk:?}; replace it before it returns");
        return Err(refusal(RefusedReason::DiskIncarnation, text));
    }
    shared.presence.check_rival(peer, disk)
}

async fn read_hello(stream: &mut Stream, buf: &mut BytesMut) -> Result<Hello, Refusal> {
    match read_frame(stream, buf, HELLO_BYTES_MAX - HEADER_BYTES).await? {
        Frame::Hello(hello) => Ok(hello),
        _ => Err(refusal(RefusedReason::Malformed, "first frame is not a hello".into())),
    }
}

/// The next frame of the handshake. The peer's refusal is an error.
pub(crate) async fn read_frame<S: AsyncRead + Unpin>(
    stream: &mut S,
    buf: &mut BytesMut,
    limit: usize,
) -> Result<Frame, Refusal> {
    loop {
        let frame =
            take_frame(buf, limit).map_err(|error| refusal(RefusedReason::Malformed, error.to_string()))?;
        match frame {
            Some(Frame::Refused { reason, text }) => {
                let text = format!("peer refuses this node: {text}");
                return Err(Refusal { reason, text, by_peer: true });
            }
            Some(frame) => return Ok(frame),
            None => {}
        }
        let count = stream.read_buf(buf).await.map_err(tls_failed)?;
        if count == 0 {
            return Err(refusal(RefusedReason::Malformed, "connection ended before the hello".into()));
        }
    }
}

pub(crate) async fn write<S: AsyncWrite + Unpin>(stream: &mut S, bytes: &[u8]) -> Result<(), Refusal> {
    stream.write_all(bytes).await.map_err(tls_failed)?;
    stream.flush().await.map_err(tls_failed)
}

fn tls_failed(error: io::Error) -> Refusal {
    refusal(RefusedReason::Tls, error.to_string())
}
