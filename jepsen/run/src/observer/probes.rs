//! The observer's tasks that only look: a device for each node and partition, `cluster health`, and a census of the replicas.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use fleetline_checker::operations::{Census, HealthReport, Probe, Replica};
use fleetline_client::PartitionId;
use fleetline_local_cluster::NodeAddresses;
use futures::future::join_all;
use serde_json::Value;
use tokio::time::sleep;

use super::Shared;
use super::requests::{is_ready, page};

const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const HEALTH_INTERVAL: Duration = Duration::from_secs(3);
const CENSUS_INTERVAL: Duration = Duration::from_secs(1);
const DEVICE_KEY: &str = "dGhlIGtleSBvZiB0aGUgb2JzZXJ2ZXIncyBkZXZpY2Vz";

/// Has a device log in at one node and send a message, again and again while the node is a member.
pub(super) async fn send_telemetry(shared: Arc<Shared>, number: usize, partition: PartitionId) {
    let id = shared.device_id(partition, &format!("probe{number}"));
    for turn in number.. {
        let create = async { shared.create_device(shared.ready_member(turn).await?, &id, DEVICE_KEY).await };
        if create.await.is_ok() {
            break;
        }
        sleep(PROBE_INTERVAL).await;
    }
    let topic = format!("devices/{id}/messages/events/");
    while let Some(node) = shared.members().remove(&number) {
        let was_ready = is_ready(node).await;
        let from = shared.now();
        let send = async { shared.log_in_device(node, &id, DEVICE_KEY).await?.publish(&topic).await };
        let error = send.await.err().map(|error| error.to_string());
        let was_ready = was_ready && (error.is_none() || is_ready(node).await);
        let probe = Probe { node: number, partition: partition.0, from, to: shared.now(), was_ready, error };
        shared.observed.lock().probes.push(probe);
        sleep(PROBE_INTERVAL).await;
    }
}

/// Runs `cluster health` again and again.
pub(super) async fn read_health(shared: Arc<Shared>) {
    loop {
        let from = shared.now();
        let output = shared.fleetline(&["cluster", "health", "--json"]).await;
        let issues = output.ok().and_then(|output| health_issues(&output.stdout));
        shared.observed.lock().health.push(HealthReport { from, to: shared.now(), issues });
        sleep(HEALTH_INTERVAL).await;
    }
}

/// The issues in the output of `cluster health --json`, except those that no repair can end.
pub fn health_issues(output: &[u8]) -> Option<Vec<(String, String)>> {
    let report: Value = serde_json::from_slice(output).ok()?;
    let issues = report["findings"].as_array()?.iter().map(|entry| {
        let text = |field: &str| entry["finding"][field].as_str().unwrap_or_default().to_owned();
        (text("id"), text("what"))
    });
    // This issue describes the machine.
    Some(issues.filter(|(id, _)| id != "memory-tight").collect())
}

/// Asks all nodes for their replicas, again and again.
pub(super) async fn count_replicas(shared: Arc<Shared>) {
    let mut cluster = None;
    loop {
        let at = shared.now();
        let statuses = join_all(shared.members().into_values().map(ready_status)).await;
        let mut nodes = BTreeMap::new();
        for status in statuses.iter().flatten() {
            // A node without its disk can found another cluster, whose node IDs mean nothing here.
            if *cluster.get_or_insert_with(|| status["cluster"].clone()) == status["cluster"] {
                nodes.extend(replicas_of(status));
            }
        }
        let census = Census { at, wanted: shared.wanted_copies.load(Ordering::Relaxed), nodes };
        shared.observed.lock().censuses.push(census);
        sleep(CENSUS_INTERVAL).await;
    }
}

/// A node's status, if the node is ready.
async fn ready_status(node: NodeAddresses) -> Option<Value> {
    page(node, "/readyz").await?;
    serde_json::from_str(&page(node, "/status").await?).ok()
}

/// A node's ID and its replicas.
fn replicas_of(status: &Value) -> Option<(u64, BTreeMap<u32, Replica>)> {
    let replica = |info: &Value| {
        let lists = ["voters", "learners"].into_iter().filter_map(|field| info[field].as_array());
        let members = lists.flatten().filter_map(Value::as_u64).collect();
        let led_term = info["leader"].as_u64().and(info["term"].as_u64());
        // The group workload deletes named streams, and their copies with them.
        let partition = PartitionId(info["partition"].as_u64()? as u32);
        partition.stream_number().is_none().then_some((partition.0, Replica { members, led_term }))
    };
    Some((status["node"].as_u64()?, status["partitions"].as_array()?.iter().filter_map(replica).collect()))
}
