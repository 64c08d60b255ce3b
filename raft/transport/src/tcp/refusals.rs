//! Reports failed handshakes: to the log, and to the node if another hub may be involved.
//!
//! Called by `accept`, `dial` and `handshake`. The node draws the conclusions.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use fleetline_types::NodeId;
use rustls::AlertDescription;
use rustls::server::ClientHello;
use tokio::time::Instant;
use tracing::warn;

use super::ALPN;
use crate::RefusedReason;

/// The application protocols of all releases begin with this.
const ALPN_PREFIX: &[u8] = b"fleetline-peer/";
/// Each address and reason is logged once in this period.
const LOG_PERIOD: Duration = Duration::from_secs(60);
/// The most lines in a period.
const LOG_LINES_MAX: usize = 20;

/// A failed handshake that points to another hub.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Encounter {
    /// A caller has asked for a node of another cluster. Nothing is authenticated, so anybody can cause this.
    ForeignCall {
        /// The caller's address.
        from: IpAddr,
        /// The cluster that the caller has named. It is one label of a DNS name.
        cluster: String,
    },
    /// This node has refused a certified node of an earlier era, and hasn't told it to stop.
    EarlierEra(NodeId),
    /// This node has dialed a peer, and the answer didn't have the peer's certificate.
    WrongCertificate(NodeId),
}

/// Receives each [`Encounter`]. Must not block.
pub type OnEncounter = Arc<dyn Fn(Encounter) + Send + Sync>;

/// The encounter, if `hello` asks for the peer protocol and for a node of a cluster other than `own_cluster`.
pub(super) fn foreign_call(hello: &ClientHello<'_>, from: IpAddr, own_cluster: &str) -> Option<Encounter> {
    hello.alpn()?.find(|protocol| protocol.starts_with(ALPN_PREFIX))?;
    let name = hello.server_name()?.strip_prefix("node-")?.strip_suffix(".fleetline")?;
    let (node, cluster) = name.split_once('.')?;
    let is_foreign = node.parse::<u64>().is_ok() && !cluster.contains('.') && cluster != own_cluster;
    is_foreign.then(|| Encounter::ForeignCall { from: from.to_canonical(), cluster: cluster.to_owned() })
}

/// Whether TLS has failed because this node rejects the other side's certificate.
pub(super) fn is_wrong_certificate(error: &io::Error) -> bool {
    matches!(tls_cause(error), Some(rustls::Error::InvalidCertificate(_)))
}

/// Whether TLS has failed because the other side doesn't know this node's application protocol.
pub(super) fn is_wrong_protocol(error: &io::Error) -> bool {
    matches!(tls_cause(error), Some(rustls::Error::AlertReceived(AlertDescription::NoApplicationProtocol)))
}

fn tls_cause(error: &io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}

/// Whether `hello` offers a peer protocol, but only one that is older than this node's.
pub(super) fn offers_only_old_protocol(hello: &ClientHello<'_>) -> bool {
    let offered = hello.alpn().into_iter().flatten().filter(|protocol| protocol.starts_with(ALPN_PREFIX));
    offered.max().is_some_and(|newest| newest < ALPN)
}

/// The rate-limited log of refused connections.
#[derive(Debug, Default)]
pub(super) struct RefusalLog {
    /// The lines of the last period.
    recent: Vec<(Instant, IpAddr, RefusedReason)>,
    suppressed: u64,
}

impl RefusalLog {
    pub(super) fn log(&mut self, from: SocketAddr, reason: RefusedReason, text: &str) {
        if let Some(suppressed) = self.allow(from.ip(), reason, Instant::now()) {
            warn!(%from, reason = reason.label(), text, suppressed, "peer connection refused");
        }
    }

    /// If a line is due, returns how many lines were left out before it.
    fn allow(&mut self, from: IpAddr, reason: RefusedReason, now: Instant) -> Option<u64> {
        self.recent.retain(|(at, ..)| now - *at < LOG_PERIOD);
        if self.recent.len() >= LOG_LINES_MAX
            || self.recent.iter().any(|line| (line.1, line.2) == (from, reason))
        {
            self.suppressed += 1;
            return None;
        }
        self.recent.push((now, from, reason));
        Some(std::mem::take(&mut self.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_address_and_reason_is_logged_once_per_period() {
        let (mut log, start) = (RefusalLog::default(), Instant::now());
        let mut allow = |host: u8, reason, now| log.allow(IpAddr::from([10, 0, 0, host]), reason, now);
        assert_eq!(allow(1, RefusedReason::Tls, start), Some(0));
        assert!((0..200).all(|_| allow(1, RefusedReason::Tls, start).is_none()));
        assert_eq!(allow(1, RefusedReason::Cluster, start), Some(200));
        let others = (2..=101).filter(|host| allow(*host, RefusedReason::Tls, start).is_some());
        assert_eq!(others.count(), LOG_LINES_MAX - 2);
        assert_eq!(allow(1, RefusedReason::Tls, start + LOG_PERIOD), Some(82));
    }
}
