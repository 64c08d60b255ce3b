//! Ends the connections of a node that is cut off from the cluster, so that their clients can move to another node (P36).
//!
//! The node runs this for devices, and the MQTT broker for its clients. It sends nothing while the node holds its settings
//! lease. A lost lease only raises suspicion, because a partition can have a majority when the control group has none. So
//! connections end only if their own partition doesn't answer either.
//!
//! Not here: sessions that ended during a shorter silence. The node learns of those when it is back.

use std::collections::BTreeSet;
use std::time::Duration;

use fleetline_devices::Request;
use fleetline_types::PartitionId;
use futures::future::join_all;
use tokio::time::{sleep, timeout};

use super::connections::{Connections, Link};
use super::hub::{DeviceHub, LeaseState};

/// How long a node without a settings lease keeps the connections that it can't serve.
pub const CUT_OFF_AFTER: Duration = Duration::from_secs(10);
/// How often the lease is checked, and a failed request is repeated.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Ends connections whenever this node is cut off from their partition, until it is cancelled. `partition_of` returns the
/// partition that stores a connection's session, or `None` for a connection that the caller isn't responsible for.
pub async fn end_when_cut_off(
    hub: &dyn DeviceHub,
    connections: &Connections,
    partitions: Vec<PartitionId>,
    partition_of: impl Fn(&Link) -> Option<PartitionId>,
) {
    let is_lost = || hub.settings_lease() == LeaseState::Lost;
    loop {
        sleep(CHECK_INTERVAL).await;
        if connections.is_empty() || !is_lost() {
            continue;
        }
        let probes: Vec<_> = partitions.iter().map(|partition| if_silent(hub, *partition)).collect();
        let silent: BTreeSet<PartitionId> = join_all(probes).await.into_iter().flatten().collect();
        if silent.is_empty() || !is_lost() {
            continue;
        }
        let mut links = connections.matching(|_| true);
        links.retain(|link| {
            let is_open = link.epoch() != 0 && !link.is_over();
            is_open && partition_of(link).is_some_and(|partition| silent.contains(&partition))
        });
        if !links.is_empty() {
            tracing::warn!(
                count = links.len(),
                "closing connections, because this node can't reach their partitions"
            );
        }
        links.iter().for_each(|link| link.end_up_to(link.epoch()));
    }
}

/// Returns the partition, unless a leader with a majority answers in time.
async fn if_silent(hub: &dyn DeviceHub, partition: PartitionId) -> Option<PartitionId> {
    let answered = async {
        while hub.ask(partition, Request::Head(true)).await.is_err() {
            sleep(CHECK_INTERVAL).await;
        }
    };
    timeout(CUT_OFF_AFTER, answered).await.is_err().then_some(partition)
}

#[cfg(test)]
#[cfg(feature = "testkit")]
mod tests {
    use fleetline_devices::DeviceKey;

    use super::*;
    use crate::memory::{MemoryHub, MemoryOptions};

    #[tokio::test(start_paused = true)]
    async fn only_a_long_loss_of_both_lease_and_partition_ends_connections() {
        for (lease, is_reached, secs, is_ended) in [
            (LeaseState::Lost, false, 12, true),
            (LeaseState::Lost, false, 5, false),
            (LeaseState::Lost, true, 120, false),
            (LeaseState::Expired, false, 120, false),
        ] {
            let hub = MemoryHub::new(MemoryOptions::default());
            let node = hub.node(1);
            let connections = Connections::new(7);
            let device = connections.register_session(DeviceKey::device("d"));
            device.link.opened(1);
            let outage = async {
                node.set_lease(lease);
                hub.reach(1, is_reached);
                sleep(Duration::from_secs(secs)).await;
                hub.reach(1, true);
                node.set_lease(LeaseState::Held);
                sleep(2 * CUT_OFF_AFTER).await;
            };
            let partition = PartitionId(0);
            tokio::select! {
                () = end_when_cut_off(&*node, &connections, vec![partition], |_| Some(partition)) => {}
                () = outage => {}
            }
            assert_eq!(device.link.is_over(), is_ended, "{lease:?}, {is_reached}, {secs} s");
        }
    }
}
