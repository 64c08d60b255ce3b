//! The recent signs of another hub.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use fleetline_raft_transport::RefusedReason;
use fleetline_raft_transport::tcp::{Encounter, TcpOptions};
use fleetline_types::NodeId;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// How long a sighting counts. Running nodes repeat their calls at least every 3 seconds.
const LIFETIME: Duration = Duration::from_secs(7);
/// The most unauthenticated callers that are remembered.
const FOREIGN_CALLS_MAX: usize = 8;

/// A sign of another hub.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Sighting {
    /// An unauthenticated caller has asked for a node of this other cluster.
    ForeignCall(String, IpAddr),
    /// A certified node of an earlier era has called.
    FormerNodeCalls(NodeId),
    /// A node of this cluster answers at an address from the backup.
    FormerNodeAt(NodeId, String),
    /// The answer to a call of this member had a wrong certificate.
    WrongCertificate(NodeId),
    /// Another hub answers for this member.
    OtherHub(NodeId, OtherHub),
}

/// The hub that answers at a member's address.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum OtherHub {
    RestoredCopy,
    Cluster(String),
}

/// The sightings, with the time at which each was last made.
#[derive(Debug, Default)]
pub(crate) struct Evidence {
    sightings: Mutex<BTreeMap<Sighting, Instant>>,
    added: Notify,
}

impl Sighting {
    fn is_foreign_call(&self) -> bool {
        matches!(self, Sighting::ForeignCall(..))
    }
}

impl Evidence {
    /// Collects the failed handshakes of a transport. Call it after `on_refused` is set.
    pub(crate) fn collect(self: &Arc<Self>, options: &mut TcpOptions) {
        let evidence = self.clone();
        options.on_encounter = Arc::new(move |encounter| {
            evidence.note(match encounter {
                Encounter::ForeignCall { from, cluster } => Sighting::ForeignCall(cluster, from),
                Encounter::EarlierEra(node) => Sighting::FormerNodeCalls(node),
                Encounter::WrongCertificate(node) => Sighting::WrongCertificate(node),
            });
        });
        let (evidence, on_refused) = (self.clone(), options.on_refused.clone());
        options.on_refused = Arc::new(move |peer, reason, text| {
            // The peer has a certificate of this cluster, so it is in another era.
            if reason == RefusedReason::Cluster {
                evidence.note(Sighting::OtherHub(peer, OtherHub::RestoredCopy));
            }
            on_refused(peer, reason, text);
        });
    }

    pub(super) fn note(&self, sighting: Sighting) {
        let mut sightings = self.sightings.lock();
        sightings.retain(|_, at| at.elapsed() < LIFETIME);
        let calls = || sightings.iter().filter(|(other, _)| other.is_foreign_call());
        let is_full = sighting.is_foreign_call() && calls().count() >= FOREIGN_CALLS_MAX;
        if is_full && let Some(oldest) = calls().min_by_key(|(_, at)| **at).map(|(call, _)| call.clone()) {
            sightings.remove(&oldest);
        }
        // A flood of callers causes no flood of verdicts.
        if sightings.insert(sighting, Instant::now()).is_none() && !is_full {
            self.added.notify_one();
        }
    }

    /// The sightings that still count.
    pub(super) fn recent(&self) -> Vec<Sighting> {
        let sightings = self.sightings.lock();
        sightings
            .iter()
            .filter(|(_, at)| at.elapsed() < LIFETIME)
            .map(|(sighting, _)| sighting.clone())
            .collect()
    }

    /// Waits for a new sighting. Only one task may wait.
    pub(super) async fn changed(&self) {
        self.added.notified().await;
    }

    /// Waits until another cluster has called.
    pub(super) async fn first_foreign_call(&self) {
        while !self.recent().iter().any(Sighting::is_foreign_call) {
            self.changed().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn strangers_displace_no_other_evidence_and_all_evidence_expires() {
        let evidence = Evidence::default();
        evidence.note(Sighting::FormerNodeCalls(NodeId(2)));
        tokio::time::advance(LIFETIME / 2).await;
        (0..100).for_each(|number| {
            evidence.note(Sighting::ForeignCall(format!("c{number}"), [10, 0, 0, 1].into()))
        });
        assert_eq!(evidence.recent().len(), FOREIGN_CALLS_MAX + 1);
        assert!(evidence.recent().contains(&Sighting::FormerNodeCalls(NodeId(2))));
        tokio::time::advance(LIFETIME).await;
        assert!(evidence.recent().is_empty());
    }
}
