//! The health issues of a hub that survives fewer failures than it should.

use fleetline_native::model::Metadata;

use crate::cluster::count;
use crate::{Finding, State};

/// Finds partitions that are placed on fewer nodes than `wanted`: the number that the hub has had, or that its nodes allow.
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
        None if metadata.nodes.len() < wanted => {
            // The factor is odd.
            let factor = metadata.nodes.len().saturating_sub(1) | 1;
            format!(
                "add nodes (`fleetline cluster token`) or start the missing seeds; to accept a lower factor, run \
                 `fleetline cluster replicas {factor} --fewer-replicas`"
            )
        }
        None => "replicas are added once enough nodes answer; `fleetline cluster moves` shows the progress"
            .to_owned(),
    };
    Some(Finding::new("too-few-replicas", State::Degraded, what, todo))
}

/// A new seeded hub has fewer than `majority` nodes, and so takes no writes.
pub fn waiting_for_seeds(majority: usize) -> Finding {
    let what = format!("the new hub takes no writes until {majority} of its seeds have joined");
    let todo = "start the other seeds; their logs say why they can't join";
    Finding::new("waiting-for-seeds", State::Unavailable, what, todo)
}

/// These partitions would lose their majority with `zone`, although the hub has enough other zones.
pub fn zone_majority(zone: &str, partitions: &[u32]) -> Finding {
    let what = format!("{} no majority without zone {zone:?}", count(partitions, "partition", "has", "have"));
    let todo = "start the nodes that are down in the other zones; replicas then move there, and `fleetline cluster moves` shows \
                the progress";
    Finding { subject: format!("zone {zone}"), ..Finding::new("zone-majority", State::Degraded, what, todo) }
}
