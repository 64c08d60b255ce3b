//! Finds the address at which a peer answers, and connects to it.
//!
//! Called by `link`, which limits the time. The peer's advertised address comes first, then its fallback from `addresses`,
//! and then the configured address. Each address gets a short head start before the next one is tried beside it, because a
//! stale address often drops packets instead of refusing them. The lookup gets the same head start.
//!
//! Invariant: only one handshake runs at a time. A peer closes the older of two connections on the same lane.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use fleetline_types::NodeId;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::net::{TcpStream, lookup_host};
use tokio::time::{Instant, sleep_until};

use super::Shared;
use super::handshake::{Met, ask, peer_name};
use super::inspect::is_certified_at;
use super::link::tune;
use crate::{Lane, RefusedReason};

/// How long an address is tried alone.
const HEAD_START: Duration = Duration::from_millis(250);

/// Makes the connections of one link.
pub(crate) struct Dialer {
    peer: NodeId,
    lane: Lane,
    /// Where a handshake is running. If it is still set at the next attempt, that handshake timed out.
    handshaking: Mutex<Option<SocketAddr>>,
}

/// The addresses of one attempt. Each is tried once.
#[derive(Default)]
struct Candidates {
    waiting: VecDeque<SocketAddr>,
    tried: Vec<SocketAddr>,
    /// Accepted the previous attempt's connection and then stayed silent. It is tried after all others have failed.
    stalled: Option<SocketAddr>,
}

impl Candidates {
    /// The position of the next address. `is_idle`: no lookup and no other connection is pending.
    fn next(&mut self, is_idle: bool) -> Option<usize> {
        self.waiting.retain(|address| !self.tried.contains(address));
        let other = self.waiting.iter().position(|address| Some(*address) != self.stalled);
        other.or((is_idle && !self.waiting.is_empty()).then_some(0))
    }

    fn take(&mut self, position: usize) -> Option<SocketAddr> {
        let address = self.waiting.remove(position)?;
        self.tried.push(address);
        Some(address)
    }
}

impl Dialer {
    pub(crate) fn new(peer: NodeId, lane: Lane) -> Dialer {
        Dialer { peer, lane, handshaking: Mutex::new(None) }
    }

    /// Connects to the peer, whose configured address is `configured` (`host:port`).
    ///
    /// # Errors
    /// Why each address failed.
    pub(crate) async fn connect(&self, shared: &Shared, configured: &str) -> Result<Met, String> {
        let mut contacts = shared.addresses.watch_contacts();
        let mut candidates = Candidates { stalled: self.handshaking.lock().take(), ..Candidates::default() };
        let mut has_news = true;
        let mut names = Vec::new();
        let mut lookups = FuturesUnordered::new();
        let mut connecting = FuturesUnordered::new();
        let mut next_at = Instant::now() + HEAD_START;
        let mut errors = Vec::new();
        loop {
            if std::mem::take(&mut has_news) {
                let advertised = shared.addresses.advertised(self.peer);
                let preferred = advertised.as_deref().unwrap_or(configured);
                for (name, is_preferred) in [(preferred, true), (configured, false)] {
                    if !names.iter().any(|known| known == name) {
                        let name = name.to_owned();
                        names.push(name.clone());
                        lookups.push(async move { (resolve(&name).await, is_preferred) });
                    }
                }
                candidates.waiting.extend(shared.addresses.fallback(self.peer));
            }
            let is_idle = lookups.is_empty() && connecting.is_empty();
            let next = candidates.next(is_idle);
            if is_idle && next.is_none() {
                break;
            }
            tokio::select! {
                biased;
                Some((found, is_preferred)) = lookups.next() => {
                    match found {
                        Ok(found) if is_preferred => {
                            candidates.waiting = found.into_iter().chain(candidates.waiting).collect();
                        }
                        Ok(found) => candidates.waiting.extend(found),
                        Err(error) => errors.push(error),
                    }
                    if is_preferred {
                        next_at = Instant::now();
                    }
                }
                Some((address, tcp)) = connecting.next() => {
                    match self.handshake(shared, address, tcp).await {
                        Ok(met) => return Ok(met),
                        Err(error) => errors.push(format!("{address}: {error}")),
                    }
                    next_at = Instant::now();
                }
                () = sleep_until(next_at), if next.is_some() => {
                    if let Some(address) = next.and_then(|position| candidates.take(position)) {
                        connecting.push(async move { (address, TcpStream::connect(address).await) });
                    }
                    next_at = Instant::now() + HEAD_START;
                }
                Ok(()) = contacts.changed() => has_news = true,
            }
        }
        if errors.is_empty() {
            errors.push(format!("address {configured:?} resolves to nothing"));
        }
        Err(errors.join("; "))
    }

    async fn handshake(
        &self,
        shared: &Shared,
        address: SocketAddr,
        tcp: std::io::Result<TcpStream>,
    ) -> Result<Met, String> {
        let tcp = tcp.map_err(|error| error.to_string())?;
        tune(&tcp).map_err(|error| format!("socket options: {error}"))?;
        *self.handshaking.lock() = Some(address);
        let met = ask(shared, tcp, self.peer, self.lane).await;
        *self.handshaking.lock() = None;
        if let Err(refusal) = &met
            && refusal.reason == RefusedReason::Version
        {
            // Only an operator can end this, and the link reports only its first failures.
            shared.refusal_log.lock().log(address, refusal.reason, &refusal.text);
        }
        let met = met.map_err(|refusal| format!("{} ({})", refusal.text, refusal.reason.label()))?;
        shared.addresses.note_reached(self.peer, address);
        Ok(met)
    }
}

async fn resolve(address: &str) -> Result<Vec<SocketAddr>, String> {
    let found = lookup_host(address).await;
    found.map(Iterator::collect).map_err(|error| format!("address {address:?} can't be resolved: {error}"))
}

/// Whether `address` leads to `peer`, which this node is connected to. The caller limits the time.
pub(crate) async fn leads_to(shared: &Shared, address: &str, peer: NodeId) -> bool {
    let found = resolve(address).await.unwrap_or_default();
    let reached = shared.addresses.watch_reached().borrow().get(&peer).copied();
    if reached.is_some_and(|reached| found.contains(&reached)) {
        return true;
    }
    // The peer may have several addresses.
    is_certified_at(&shared.client_tls, address, peer_name(peer, &shared.cluster)).await
}
