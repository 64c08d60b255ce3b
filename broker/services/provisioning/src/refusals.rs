//! Logs, counts and remembers why devices couldn't register, and collects these reasons from all nodes.
//!
//! Each node keeps the last refusal of about a thousand registration IDs in memory.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::cluster::{Cluster, ServiceId};
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::devices::refusals::Refusals;
use fleetline_hub::log_limit::LogLimit;
use fleetline_hub::provisioning::Registrant;
use fleetline_iothub::time::format_time;
use fleetline_runtime::Codec;
use fleetline_runtime::rpc::Method;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// How long a node may take to answer.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);
/// The refusals in a response.
pub(crate) const REFUSALS_MAX: usize = 1000;
/// The characters of an ID that are kept. Nothing has validated the ID of a refused device.
const ID_MAX: usize = 128;
/// The characters of a reason that are kept.
const REASON_MAX: usize = 400;

pub(crate) const READ_REFUSALS: Method<(), Vec<Refusal>> =
    Method::new(ServiceId::PROVISIONING, 1, Codec::json(), Codec::json());

#[derive(Serialize, Deserialize)]
pub(crate) struct Refusal {
    registration_id: String,
    at_ms: u64,
    reason: String,
}

/// The recent refusals of a node.
pub(crate) struct RefusalLog {
    cluster: Arc<dyn Cluster>,
    devices: Arc<dyn DeviceHub>,
    recent: Refusals,
}

impl RefusalLog {
    pub(crate) fn new(cluster: &Arc<dyn Cluster>) -> RefusalLog {
        RefusalLog { cluster: cluster.clone(), devices: cluster.devices(), recent: Refusals::default() }
    }

    pub(crate) fn note(&self, device: &Registrant, label: &'static str, reason: &str) {
        static LOG: LogLimit = LogLimit::new();
        metrics::counter!("fleetline_provisioning_refused_total", "reason" => label).increment(1);
        let id: String = device.address.registration_id.chars().take(ID_MAX).collect();
        let reason: String = reason.chars().take(REASON_MAX).collect();
        let (protocol, client) = (device.protocol, device.peer.address.ip());
        if let Some(suppressed) = LOG.allow((&id, label)) {
            tracing::warn!(registration = ?id, %client, protocol, ?reason, suppressed, "a device couldn't register");
        }
        self.recent.remember(&id, format!("{reason} ({protocol}, from {client})"), self.devices.now_ms());
    }

    pub(crate) fn of_this_node(&self) -> Vec<Refusal> {
        let newest = self.recent.newest(REFUSALS_MAX).into_iter();
        newest
            .map(|(registration_id, last)| Refusal {
                registration_id,
                at_ms: last.at_ms,
                reason: last.reason,
            })
            .collect()
    }

    /// The last refusal of each registration ID, newest first, and the nodes that didn't answer.
    pub(crate) async fn of_all_nodes(&self) -> Value {
        let nodes = self.cluster.hub().metadata().nodes.iter().map(|node| node.node).collect();
        let mut all = Vec::new();
        let mut missing = Vec::new();
        for (node, refusals) in READ_REFUSALS.call_each(&*self.cluster, nodes, &(), NODE_TIMEOUT).await {
            match refusals {
                Ok(refusals) => all.extend(refusals),
                Err(_) => missing.push(node.0),
            }
        }
        all.sort_by_key(|refusal| Reverse(refusal.at_ms));
        let mut seen = BTreeSet::new();
        let last = all.iter().filter(|refusal| seen.insert(&refusal.registration_id)).take(REFUSALS_MAX);
        let shown = last.map(|refusal| {
            json!({ "registrationId": refusal.registration_id, "time": format_time(refusal.at_ms), "reason": refusal.reason })
        });
        json!({ "refusals": shown.collect::<Vec<_>>(), "missing": missing })
    }
}
