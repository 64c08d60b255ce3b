//! The pause of outbound activity after a restore.
//!
//! A restored hub may be a trial copy that runs beside the live hub. It must not take that hub's messages from other
//! brokers or repeat its calls. `fleetline restore` sets [`PAUSED_SETTING`], and `fleetline cluster resume` clears it.
//!
//! [`Cluster::address_rule`] carries the pause, so no connection or request gets out, whatever a service does. A service asks
//! [`is_paused`] or [`allowed`] only to hold back other work, such as timers, users' code or its own timeouts.

use std::sync::Arc;

use fleetline_outbound::{AddressRule, Pause};

use crate::cluster::Cluster;

/// The hub setting that pauses outbound activity while it isn't empty. It holds the time of the restore, in UTC.
pub const PAUSED_SETTING: &str = "outbound-paused";

/// Whether outbound activity is paused, as far as this node knows.
pub fn is_paused(cluster: &dyn Cluster) -> bool {
    !cluster.setting(PAUSED_SETTING).value.is_empty()
}

/// Returns as soon as outbound activity is allowed.
pub async fn allowed(cluster: &dyn Cluster) {
    let mut changes = cluster.changes();
    while is_paused(cluster) {
        if changes.changed().await.is_err() {
            // The node is stopping.
            std::future::pending::<()>().await;
        }
    }
}

/// `rule` with the pause of this cluster, for implementations of [`Cluster::address_rule`].
pub fn pausing(rule: &AddressRule, cluster: Arc<dyn Cluster>) -> Arc<AddressRule> {
    let changes = cluster.changes();
    Arc::new(rule.with_pause(Pause::new(changes, move || is_paused(&*cluster))))
}
