//! Health issues that are typical of a restored hub: paused outbound activity, and partitions with too few replicas.

use fleetline_native::model::Metadata;

use crate::cluster::count;
use crate::{Finding, State};

/// The hub was restored at the given time, and the operator hasn't allowed outbound activity yet.
pub fn outbound_paused(restored_at: &str) -> Finding {
    let what = format!(
        "outbound activity is paused since the restore at {restored_at}: MQTT bridges, routes to outside endpoints, \
         timer and stream functions, workflows, and SignalR upstreams don't run"
    );
    let todo = "if this hub replaces the original one, run `fleetline cluster resume`; a trial copy should stay paused";
    Finding::new("outbound-paused", State::Degraded, what, todo)
}

/// Finds partitions that are placed on fewer nodes than `wanted`, the number that the hub's nodes would allow.
pub fn too_few_replicas(metadata: &Metadata, wanted: usize) -> Option<Finding> {
    // A partition without any placement is still being created.
    let short = metadata.leaders.iter().filter(|(_, _, replicas)| (1..wanted).contains(&replicas.len()));
    let short: Vec<u32> = short.map(|(partition, _, _)| partition.0).collect();
    if short.is_empty() {
        return None;
    }
    let what = format!("{} fewer than {wanted} replicas", count(&short, "partition", "has", "have"));
    let todo = match metadata.nodes.iter().find(|info| info.draining) {
        Some(info) => format!(
            "node {0} is draining: add a node (`fleetline cluster token`), or run `fleetline cluster undrain {0}`",
            info.node.0
        ),
        None => "replicas are added once enough nodes answer; `fleetline cluster moves` shows the progress"
            .to_owned(),
    };
    Some(Finding::new("too-few-replicas", State::Degraded, what, todo))
}
