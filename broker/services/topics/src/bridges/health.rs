//! The health issues of a node's bridges.

use std::time::Duration;

use fleetline_runtime::health::{Description, Finding, Outages};

/// A bridge that loses its session again and again does so at least this often, because both sides wait at most 30 seconds.
const TAKEOVERS_FORGOTTEN_AFTER: Duration = Duration::from_secs(90);

/// The outages of each kind, by the bridge's name.
pub(crate) struct BridgeOutages {
    /// A bridge ends this outage itself, also when it is removed.
    pub(super) down: Outages,
    pub(super) taken_over: Outages,
    /// A bridge ends this outage itself, too.
    pub(super) refused_filter: Outages,
}

impl Default for BridgeOutages {
    fn default() -> BridgeOutages {
        let down = Outages::new("bridge-down", |bridge, reason| {
            Description::new(
                format!("the MQTT bridge {bridge} is down: {reason}"),
                "repair the remote broker or the network, or correct the setting mqtt-bridges",
            )
        });
        let taken_over = Outages::new("bridge-taken-over", |bridge, reason| {
            Description::new(
                format!(
                    "another client seems to use the client ID of the MQTT bridge {bridge}, and takes its messages: {reason}"
                ),
                "give the bridge a clientId of its own in the setting mqtt-bridges",
            )
        });
        let refused_filter = Outages::new("bridge-filter-refused", |bridge, reason| {
            Description::new(
                format!("the MQTT bridge {bridge} doesn't import all its topics: {reason}"),
                "allow the subscription at the remote broker, or remove the filter from the setting mqtt-bridges",
            )
        });
        BridgeOutages {
            down: down.until_success(),
            taken_over: taken_over.reported_at_once().forgotten_after(TAKEOVERS_FORGOTTEN_AFTER),
            refused_filter: refused_filter.reported_at_once().until_success(),
        }
    }
}

impl BridgeOutages {
    pub(crate) fn issues(&self) -> Vec<Finding> {
        self.all().into_iter().flat_map(Outages::issues).collect()
    }

    /// Ends the outages of a bridge that has stopped on this node.
    pub(super) fn forget(&self, name: &str) {
        self.all().into_iter().for_each(|outages| outages.succeeded(name));
    }

    fn all(&self) -> [&Outages; 3] {
        [&self.down, &self.taken_over, &self.refused_filter]
    }
}
