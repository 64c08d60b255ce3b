//! The migration of MQTT bridges.

use super::Rewrite;

/// Below feature level 4, a bridge without `clientId` connects as `fleetline-NAME`. Today it would get a random suffix, and lose
/// its session at the remote broker.
///
/// A hub at level 4 or higher needs no step: the document of each bridge has its default ID, which may be either of the two.
pub(super) const CLIENT_ID: Rewrite = Rewrite {
    below_level: 4,
    new_value: |name, bridge| {
        let given = &bridge["clientId"];
        (given.is_null() || given == "").then(|| former_id(name).into())
    },
    is_deliberate: |_, _| false,
    edit: |name| {
        format!("set it to {}, so that the bridge keeps its session at the remote broker", former_id(name))
    },
};

fn former_id(bridge: &str) -> String {
    format!("fleetline-{bridge}")
}
