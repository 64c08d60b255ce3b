//! Whether anybody has used a new hub. The answer comes from the stored state, so refused clients don't count.

use fleetline_cluster::ControlState;
use fleetline_settings::SETTINGS;
use fleetline_settings::definitions::policies::POLICIES;
use fleetline_state::{KeyKind, StateStore};
use fleetline_types::GroupId;

use crate::backup::after_restore::is_app;
use crate::pki::credentials::Credentials;

/// The rows that only clients create: devices, records and consumer groups.
const CLIENT_ROWS: [KeyKind; 3] = [KeyKind::Device, KeyKind::StreamIndex, KeyKind::ConsumerGroup];

/// Whether the hub has anything that a first start doesn't create. Blocks.
pub(super) fn is_used(state: &ControlState, store: &dyn StateStore) -> bool {
    let has_client_rows = |group: GroupId| {
        CLIENT_ROWS.iter().any(|kind| store.scan(group, *kind, b"", 1).is_ok_and(|rows| !rows.is_empty()))
    };
    // The partitions of MQTT topics are created for the first MQTT user or client.
    state.partitions().any(|partition| partition.0 >= state.settings.partitions)
        || has_changed_settings(state)
        || Credentials::of(state)
            .is_ok_and(|list| list.certificates.values().any(|issued| issued.node.is_none()))
        || state.partitions().map(GroupId::of_partition).any(has_client_rows)
}

fn has_changed_settings(state: &ControlState) -> bool {
    let is_changed = SETTINGS.iter().any(|setting| {
        let is_written_at_start = setting.initial_value().is_some()
            || [POLICIES.name, fleetline_realtime::SETTING].contains(&setting.name);
        state.hub_version(setting.name) > u64::from(is_written_at_start)
    });
    is_changed || state.hub.keys().any(|name| is_app(name) || name == "provisioning-groups")
}
