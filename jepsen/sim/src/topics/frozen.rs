//! A node freezes for so long that the others publish the wills of its clients, and then resumes.
//!
//! Checked: a connection ends if its will was published, and each will is published exactly once. This runs after the
//! history has been checked, because the history's checkers treat a will of a connected client as a violation.

use std::time::Duration;

use fleetline_session::Door;
use fleetline_types::{NodeId, situation};
use tokio::time::sleep;

use super::RunContext;
use super::cluster::{Balancer, Cluster};
use super::wills::RawConnection;
use crate::memory_faults::MemoryCluster;

const CLIENTS: u64 = 6;
/// Longer than the others wait for a silent node.
const FROZEN: Duration = Duration::from_secs(30);
/// How long a connection may outlive its will once its node has resumed. The node checks every ten seconds.
const GRACE: Duration = Duration::from_secs(20);
/// How long the will of a closed connection may take.
const WILL: Duration = Duration::from_secs(2);

fn topic(number: u64) -> String {
    format!("frozen/{number}")
}

fn wills(cluster: &Cluster, number: u64) -> usize {
    cluster.stored(&topic(number))
}

/// The node answers no calls, its own calls wait, and other nodes lead its partitions.
async fn freeze(cluster: &Cluster, node: u64) {
    for partition in cluster
        .partitions()
        .into_iter()
        .filter(|partition| cluster.hub.leader(*partition) == Some(NodeId(node)))
    {
        cluster.hub.lead(partition, Some(1 + node % cluster.nodes));
    }
    cluster.hub.reach(node, false);
    (1..=cluster.nodes).filter(|other| *other != node).for_each(|other| cluster.hub.link(node, other, false));
    sleep(FROZEN).await;
    cluster.heal();
}

pub(super) async fn check(run_context: &RunContext) -> Result<(), String> {
    let cluster = &run_context.cluster;
    if cluster.nodes < 2 {
        return Ok(());
    }
    let mut clients = Vec::new();
    for number in 0..CLIENTS {
        let mut connection =
            RawConnection::new(Balancer(cluster.clone()).open().await.ok_or("no node is running")?);
        let connected = connection.connect(&format!("frozen{number}"), &topic(number), "offline", 0).await;
        connected.ok_or("liveness: a healthy cluster refuses a client")?;
        clients.push(tokio::spawn(async move { (connection.ping_for(FROZEN + GRACE).await, connection) }));
    }
    freeze(cluster, 1 + run_context.seed % cluster.nodes).await;
    let mut connections = Vec::new();
    for (number, client) in (0..).zip(clients) {
        let (is_connected, connection) = client.await.map_err(|error| error.to_string())?;
        connections.push(connection);
        if !is_connected {
            situation("a connection ends because its node was frozen");
        } else if wills(cluster, number) > 0 {
            return Err(format!("P25: the will of frozen{number} was published, and its connection goes on"));
        }
    }
    drop(connections);
    sleep(WILL).await;
    match (0..CLIENTS).map(|number| (number, wills(cluster, number))).find(|(_, count)| *count != 1) {
        Some((number, count)) => Err(format!("P25: the will of frozen{number} was published {count} times")),
        None => Ok(()),
    }
}
