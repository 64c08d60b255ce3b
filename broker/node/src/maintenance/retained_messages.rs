//! Maintains the retained MQTT messages of the partitions that this node leads: copies the hub's limits into their logs, and
//! removes expired messages. Also reports their metrics and their health issue.
//!
//! `broker/state/partition` counts the messages and enforces the limits. Outdated limits may be lower than those of the hub, so
//! a partition keeps its limits until the settings lease confirms others.

use std::sync::Arc;
use std::time::Duration;

use fleetline_health::{Finding, retained_limit};
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::periodic;
use fleetline_settings::definitions::mqtt::MQTT;
use fleetline_topics::quota::RetainedLimits;
use fleetline_types::NodeId;
use futures::future::join_all;
use tokio::time::{timeout, timeout_at};

use crate::control_group::Control;
use crate::replicas::LocalReplicas;

/// How often partitions are checked while the settings don't change.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How long a partition without a majority may delay the others.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);

/// The limits that a partition should have, given its `current` limits.
async fn next_limits(devices: &dyn DeviceHub, current: RetainedLimits) -> RetainedLimits {
    let Some(settings) = devices.try_leased_settings().await else { return current };
    let mqtt = settings.get(&MQTT);
    RetainedLimits { messages: mqtt.max_retained_messages, bytes: mqtt.max_retained_bytes }
}

/// Runs until the node stops.
pub(crate) async fn run(control: Control, cluster: Arc<dyn Cluster>, hosting: Arc<LocalReplicas>) {
    let devices = &cluster.devices();
    let mut control = control.watch();
    loop {
        control.mark_unchanged();
        let led = hosting
            .all()
            .into_iter()
            .filter(|partition| partition.id().number_of_topics().is_some() && partition.group().is_leader());
        let steps = led.map(|partition| async move {
            let step = match partition.retained_usage() {
                Ok(Some(usage)) => {
                    let limits = next_limits(&**devices, usage.limits).await;
                    timeout(PROPOSAL_TIMEOUT, partition.keep_retained(limits)).await.unwrap_or(Ok(false))
                }
                Ok(None) => Ok(false),
                Err(error) => Err(error),
            };
            step.unwrap_or_else(|error| {
                tracing::debug!(partition = %partition.id(), %error, "retained messages can't be maintained now");
                false
            })
        });
        let has_worked = join_all(steps).await.contains(&true);
        let due = periodic::tick(CHECK_INTERVAL).deadline();
        if !has_worked && matches!(timeout_at(due, control.changed()).await, Ok(Err(_))) {
            return;
        }
    }
}

/// The health issues of the partitions that this node leads. Also sets the gauges of all local replicas.
pub(crate) fn findings(hosting: &LocalReplicas, node: NodeId) -> Vec<Finding> {
    let mut found = Vec::new();
    for partition in hosting.all() {
        let Ok(Some(usage)) = partition.retained_usage() else { continue };
        let label = [("partition", partition.id().0.to_string())];
        metrics::gauge!("fleetline_topics_retained_stored", &label).set(usage.messages as f64);
        metrics::gauge!("fleetline_topics_retained_stored_bytes", &label).set(usage.bytes as f64);
        if partition.group().is_leader() {
            let messages = (usage.messages, usage.limits.messages);
            let bytes = (usage.bytes, usage.limits.bytes);
            found.extend(retained_limit(node, partition.id(), messages, bytes));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use fleetline_hub::devices::hub::LeaseState;
    use fleetline_hub::memory::{MemoryHub, MemoryOptions};

    use super::*;

    #[tokio::test]
    async fn only_confirmed_limits_replace_those_of_a_partition() {
        let hub = MemoryHub::new(MemoryOptions::default());
        hub.put(MQTT.name, r#"{"maxRetainedMessages":1}"#);
        let node = hub.node(1);
        node.fall_behind();
        hub.put(MQTT.name, r#"{"maxRetainedMessages":3}"#);
        let current = RetainedLimits { messages: 2, bytes: 100 };
        node.set_lease(LeaseState::Lost);
        assert_eq!(next_limits(&*node, current).await, current);
        node.set_lease(LeaseState::Expired);
        assert_eq!(next_limits(&*node, current).await.messages, 3);
    }
}
