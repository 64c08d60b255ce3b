//! Reports the certificates from `fleetline client create` that expire soon.
//!
//! The cluster's list of credentials has their dates. Each node knows which certificates its own connections use, and forgets
//! that at a restart.
//!
//! Not here: certificates of an external PKI, which may be short-lived and renew themselves.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fleetline_health::{ClientCertificate, Finding};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::pki::credentials::{Credentials, Issued};

/// How long a certificate counts as in use after its last connection. That covers a daily job.
const IN_USE_FOR: Duration = Duration::from_secs(26 * 60 * 60);
/// The most certificates that are reported at a time.
const REPORTED_MAX: usize = 20;

/// The certificates that are in use on this node, by serial number.
#[derive(Default)]
pub(crate) struct CertificateUse(Mutex<BTreeMap<String, Usage>>);

struct Usage {
    /// Each open connection holds a clone.
    connections: Arc<()>,
    last_seen: Instant,
}

impl Usage {
    fn is_connected(&self) -> bool {
        Arc::strong_count(&self.connections) > 1
    }
}

impl CertificateUse {
    /// Notes a new connection, which counts as open until the result is dropped.
    pub(crate) fn connect(&self, serial: String) -> Arc<()> {
        let mut used = self.0.lock();
        let last_seen = Instant::now();
        let usage = used.entry(serial).or_insert_with(|| Usage { connections: Arc::default(), last_seen });
        usage.last_seen = last_seen;
        usage.connections.clone()
    }

    /// The health issues, with the most urgent first. It must be called regularly, because it notes the open connections.
    pub(crate) fn findings(&self, list: &Credentials, now_s: i64) -> Vec<Finding> {
        let mut used = self.0.lock();
        used.retain(|_, usage| {
            if usage.is_connected() {
                usage.last_seen = Instant::now();
            }
            usage.last_seen.elapsed() < IN_USE_FOR
        });
        // Nodes renew their own certificates.
        let of_clients = || list.certificates.iter().filter(|(_, issued)| issued.node.is_none());
        let is_replaced = |old: &Issued| {
            let mut newer = of_clients().filter(|(_, new)| new.name == old.name && new.until > old.until);
            newer.any(|(serial, _)| !list.is_revoked(serial))
        };
        let finding = |(serial, issued): (&String, &Issued)| {
            let left_s = issued.until.saturating_sub(now_s);
            if !ClientCertificate::is_due(left_s) || list.is_revoked(serial) {
                return None;
            }
            let certificate = ClientCertificate {
                name: &issued.name,
                serial,
                left_s,
                is_replaced: is_replaced(issued),
                is_connected: used.get(serial).is_some_and(Usage::is_connected),
                is_in_use: used.contains_key(serial),
            };
            Some((left_s, certificate.finding()?))
        };
        let mut found: Vec<_> = of_clients().filter_map(finding).collect();
        found.sort_by_key(|(left_s, finding)| (finding.state, left_s.unsigned_abs()));
        found.into_iter().take(REPORTED_MAX).map(|(_, finding)| finding).collect()
    }
}

#[cfg(test)]
mod tests {
    use fleetline_health::State;

    use super::*;

    fn issue(list: &mut Credentials, serial: &str, name: &str, node: Option<u64>, days: i64) {
        let issued =
            Issued { name: name.to_owned(), node, from: 0, until: days * 24 * 60 * 60, ..Issued::default() };
        list.certificates.insert(serial.to_owned(), issued);
    }

    #[tokio::test(start_paused = true)]
    async fn the_issue_follows_the_use_and_ends_with_a_replacement_or_a_revocation() {
        let used = CertificateUse::default();
        let states =
            |list: &Credentials| Vec::from_iter(used.findings(list, 0).iter().map(|found| found.state));
        let mut list = Credentials::default();
        issue(&mut list, "a1", "billing", None, 5);
        issue(&mut list, "b1", "administrator", Some(1), 5);
        issue(&mut list, "c1", "reports", None, 700);
        assert_eq!(states(&list), [State::Notice]);

        let connection = used.connect("a1".to_owned());
        tokio::time::advance(IN_USE_FOR * 2).await;
        assert_eq!(states(&list), [State::Degraded]);
        drop(connection);
        assert_eq!(states(&list), [State::Degraded]);
        tokio::time::advance(IN_USE_FOR).await;
        assert_eq!(states(&list), [State::Notice]);

        let connection = used.connect("a1".to_owned());
        issue(&mut list, "a2", "billing", None, 730);
        assert_eq!(states(&list), [State::Notice]);
        drop(connection);
        assert_eq!(states(&list), []);
        list.revoke("a2", 0).unwrap();
        assert_eq!(states(&list), [State::Degraded]);
        list.revoke("a1", 0).unwrap();
        assert_eq!(states(&list), []);
    }
}
