//! Divides the file descriptors of the process between clients and storage.
//!
//! Every connection takes a descriptor, and so do log segments, tables of the state store, peers and workers. The soft limit
//! is raised to the maximum, and clients get only what the other users can't need. So a node rejects clients long before its
//! log runs out of descriptors.

use fleetline_env::descriptors;
use fleetline_listener::listen::keep_from_clients;

/// How many descriptors each user may have open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DescriptorLimits {
    /// Sealed segments of the log.
    pub(crate) log: usize,
    /// Tables of the state store.
    pub(crate) state: i32,
    /// Descriptors with lower numbers are for clients.
    pub(crate) clients_below: u64,
}

impl DescriptorLimits {
    /// Raises the limit of the process, and reserves the descriptors that clients may not use.
    pub(crate) fn claim() -> DescriptorLimits {
        let allowed = descriptors::allow_all().unwrap_or_else(|error| {
            tracing::warn!(%error, "the limit of open files can't be raised");
            descriptors::allowed()
        });
        let shares = DescriptorLimits::of(allowed);
        tracing::info!(allowed, clients = shares.clients_below, "open files");
        keep_from_clients(shares.clients_below);
        shares
    }

    /// The number of descriptors that clients may use.
    pub(crate) fn of_clients() -> usize {
        usize::try_from(DescriptorLimits::of(descriptors::allowed()).clients_below).unwrap_or(usize::MAX)
    }

    fn of(allowed: u64) -> DescriptorLimits {
        let log = (allowed / 16).clamp(8, 256);
        let state = (allowed / 8).clamp(20, 512);
        // For peers, workers, uploads, snapshots and short-lived files.
        let others = (allowed / 16).clamp(16, 1024);
        DescriptorLimits {
            log: log as usize,
            state: state as i32,
            clients_below: allowed.saturating_sub(log + state + others),
        }
    }
}

/// Sets the gauges; called before metrics are rendered.
pub(crate) fn record() {
    metrics::gauge!("fleetline_descriptors_max").set(descriptors::allowed() as f64);
    if let Ok(used) = descriptors::used() {
        metrics::gauge!("fleetline_descriptors").set(used as f64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Clients get most of a high limit and half of a low limit. The log always has a reserve.
    #[test]
    fn shares() {
        for (allowed, clients_below) in [(300, 227), (1024, 768), (1 << 20, (1 << 20) - 1792)] {
            assert_eq!(DescriptorLimits::of(allowed).clients_below, clients_below);
        }
        assert_eq!(DescriptorLimits::of(64), DescriptorLimits { log: 8, state: 20, clients_below: 20 });
    }
}
