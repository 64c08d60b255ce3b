//! The partitions that routes can read, and the consumer group under which an endpoint reads them.

use fleetline_hub::cluster::Cluster;
use fleetline_routes::Origin;
use fleetline_routes::setting::{Routing, Source};
use fleetline_topics::partitioning::PARTITIONS_SETTING;
use fleetline_types::PartitionId;

/// The start of the consumer groups of all endpoints.
pub(crate) const GROUP_PREFIX: &str = "$route/";

/// The consumer group of an endpoint. A checkpoint never moves back, so a replay needs a new group.
pub(crate) fn group_name(endpoint: &str, generation: u64) -> String {
    format!("{GROUP_PREFIX}{endpoint}/{generation}")
}

/// All partitions of the hub, in order.
pub(crate) fn all(cluster: &dyn Cluster) -> Vec<(PartitionId, Origin)> {
    let devices = cluster.devices();
    let topics = cluster.setting(PARTITIONS_SETTING).value;
    let topics: u32 = std::str::from_utf8(&topics).ok().and_then(|text| text.parse().ok()).unwrap_or(0);
    let mut all = Vec::new();
    all.extend((0..devices.partitions()).map(|number| (PartitionId(number), Origin::Devices)));
    all.extend((0..topics).map(|number| (PartitionId::of_topics(number), Origin::Topics)));
    for stream in devices.settings().streams().iter() {
        let origin = Origin::Stream(stream.name.to_ascii_lowercase().into());
        all.extend(stream.partition_ids().map(|partition| (partition, origin.clone())));
    }
    all
}

/// Whether an endpoint has a checkpoint in the partitions of this origin.
///
/// An endpoint follows devices and topics even while none of its routes reads them. A route that is added or enabled later then
/// applies from that moment on, instead of delivering everything since the endpoint was created.
pub(crate) fn is_followed(routing: &Routing, endpoint: &str, origin: &Origin) -> bool {
    let Origin::Stream(stream) = origin else { return true };
    routing.routes.iter().any(|route| {
        route.source == Source::Stream
            && route.stream.eq_ignore_ascii_case(stream)
            && route.endpoint_names.iter().any(|name| name == endpoint)
    })
}
