//! Rewrites the control group's rows after a restore from a backup, so that the cluster continues with a single node.
//!
//! The other nodes are removed so that the restored node never contacts them. They may still be running, for example
//! during a test restore. Join tokens are revoked, and a drain of the node is cancelled. `broker/node` calls this
//! module once for each row.

use bytes::Bytes;
use fleetline_codec::DecodeError;
use fleetline_state::KeyKind;
use fleetline_types::{NodeId, PartitionId};

use crate::ControlState;
use crate::state::{
    FIRST_VOTERS_PREFIX, HUB_PREFIX, HubSetting, Member, Placement, decode_member, decode_placement,
    encode_hub_setting, encode_member, encode_placement, encode_settings, key_u64,
};
use crate::{retention_size, upgrade_delay};

/// The settings that only control access.
const OF_RIGHTS: [&str; 14] = [
    "access",
    "app-sign-in",
    "authorities",
    "authority",
    "credentials",
    "issuers",
    "linked-hubs",
    "mqtt-anonymous",
    "mqtt-auth-service",
    "mqtt-groups",
    "policies",
    "provisioning",
    "provisioning-groups",
    "sign-in",
];

/// Whether [`take_rights`] takes all of this setting from the later state.
pub fn controls_access(setting: &str) -> bool {
    OF_RIGHTS.contains(&setting)
}

/// Takes the access settings and the CA from a later state, so that revoked keys and certificates stay revoked. Returns the
/// rows that replace the stored rows.
pub fn take_rights(state: &mut ControlState, later: &ControlState) -> Vec<(Vec<u8>, Bytes)> {
    state.settings.authority_pem.clone_from(&later.settings.authority_pem);
    state.settings.authority_key_pem.clone_from(&later.settings.authority_key_pem);
    let mut rows = vec![settings_row(state)];
    for (name, setting) in later.hub.iter().filter(|(name, _)| controls_access(name)) {
        rows.push(([HUB_PREFIX, name.as_bytes()].concat(), encode_hub_setting(setting)));
        state.hub.insert(name.clone(), setting.clone());
    }
    rows
}

fn settings_row(state: &ControlState) -> (Vec<u8>, Bytes) {
    (b"settings".to_vec(), encode_settings(&state.settings))
}

/// Sets a hub setting to a new value in `state`. Returns the row that replaces the stored row.
pub fn replace_setting(state: &mut ControlState, name: &str, value: Bytes) -> (Vec<u8>, Bytes) {
    let setting = HubSetting { version: state.hub.get(name).map_or(0, |old| old.version) + 1, value };
    let row = ([HUB_PREFIX, name.as_bytes()].concat(), encode_hub_setting(&setting));
    state.hub.insert(name.to_owned(), setting);
    row
}

/// Raises the version of every hub setting by `step`, and keeps the values. Each setting of `required` that doesn't exist gets a
/// tombstone with that version. Returns the rows that replace the stored rows.
pub fn raise_versions(state: &mut ControlState, step: u64, required: &[&str]) -> Vec<(Vec<u8>, Bytes)> {
    for name in required {
        state.hub.entry((*name).to_owned()).or_insert(HubSetting { version: 0, value: Bytes::new() });
    }
    let mut rows = Vec::new();
    for (name, setting) in &mut state.hub {
        setting.version += step;
        rows.push(([HUB_PREFIX, name.as_bytes()].concat(), encode_hub_setting(setting)));
    }
    rows
}

/// The partition that a row places, if it is a placement.
pub fn placed_partition(kind: KeyKind, key: &[u8]) -> Option<PartitionId> {
    let id = key_u64(key).ok().filter(|_| kind == KeyKind::Placement)?;
    u32::try_from(id).ok().map(PartitionId)
}

/// Whether a hub setting describes the nodes of the original hub: which of them may or must lead, their space, and since when
/// they support the next feature level. A restored hub has other nodes.
fn describes_nodes(name: &[u8]) -> bool {
    [
        ControlState::MAINTENANCE_SETTING,
        ControlState::PINNED_LEADERS_SETTING,
        retention_size::SETTING,
        upgrade_delay::SETTING,
    ]
    .map(str::as_bytes)
    .contains(&name)
}

/// Returns the row to keep after a restore, or `None` to delete it. Rows of other kinds are unchanged.
///
/// # Errors
/// When the row can't be read.
pub fn renew(kind: KeyKind, key: &[u8], row: &Bytes, node: NodeId) -> Result<Option<Bytes>, DecodeError> {
    Ok(match kind {
        KeyKind::Node if key_u64(key)? == node.0 => {
            // The node announces its addresses and its zone when it starts.
            Some(encode_member(&Member { draining: false, zone: String::new(), ..decode_member(row)? }))
        }
        KeyKind::Node => None,
        KeyKind::Placement => {
            let epoch = decode_placement(row)?.epoch + 1;
            Some(encode_placement(&Placement {
                replicas: vec![node],
                leaving: Vec::new(),
                epoch,
                reached: epoch,
            }))
        }
        KeyKind::JoinToken => None,
        KeyKind::Setting if key.starts_with(FIRST_VOTERS_PREFIX) => None,
        KeyKind::Setting if key.strip_prefix(HUB_PREFIX).is_some_and(describes_nodes) => None,
        _ => Some(row.clone()),
    })
}

#[cfg(test)]
mod tests {
    use fleetline_state::memory::MemState;
    use fleetline_state::{StateBatch, StateStore};
    use fleetline_types::{GroupId, TimestampMs};

    use super::*;
    use crate::{ControlCommand, ControlState};

    /// Keys and authorities that were replaced since stay away; other settings are those of the backup.
    #[test]
    fn rights_are_the_latest() {
        let put = |state: &mut ControlState, out: &mut StateBatch, name: &str, value: &'static str| {
            let expected_version = state.hub.get(name).map_or(0, |setting| setting.version);
            let value = Bytes::from_static(value.as_bytes());
            state.apply(
                &ControlCommand::PutHubSetting { name: name.to_owned(), value, expected_version },
                out,
            );
        };
        let mut state = ControlState::default();
        let mut out = StateBatch::default();
        state.settings.authority_pem = "old".to_owned();
        put(&mut state, &mut out, "policies", "stolen key");
        put(&mut state, &mut out, "realtime", "then");
        let mut later = state.clone();
        later.settings.authority_pem = "new".to_owned();
        for (name, value) in [("policies", "new key"), ("credentials", "revoked"), ("realtime", "now")] {
            put(&mut later, &mut StateBatch::default(), name, value);
        }
        for (key, row) in take_rights(&mut state, &later) {
            out.put(GroupId::CONTROL, KeyKind::Setting, key, row);
        }
        let store = MemState::new();
        store.write(out).unwrap();
        let back = ControlState::load(&store).unwrap();
        assert_eq!((back.settings.authority_pem.as_str(), &back.hub), ("new", &state.hub));
        let values: Vec<&[u8]> = back.hub.values().map(|setting| &setting.value[..]).collect();
        assert_eq!(values, [&b"revoked"[..], b"new key", b"then"]);
    }

    #[test]
    fn a_restore_restarts_the_upgrade_delay() {
        let mut state = ControlState::default();
        for (name, is_kept) in [(upgrade_delay::SETTING, false), ("routing", true)] {
            let (key, row) = replace_setting(&mut state, name, "6 1000".into());
            assert_eq!(renew(KeyKind::Setting, &key, &row, NodeId(1)).unwrap().is_some(), is_kept);
        }
    }

    /// One of two nodes is left, with all partitions. It no longer drains.
    #[test]
    fn one_goes_on() {
        let mut state = ControlState::default();
        let mut out = StateBatch::default();
        let bootstrap = ControlCommand::Bootstrap {
            cluster: "c".to_owned(),
            partitions: 1,
            replicas: 3,
            authority_pem: String::new(),
            authority_key_pem: String::new(),
        };
        state.apply(&bootstrap, &mut out);
        for disk in ["a", "b"] {
            let add = ControlCommand::AddNode {
                disk_id: disk.to_owned(),
                client_address: format!("{disk}:1"),
                peer_address: format!("{disk}:2"),
                zone: String::new(),
                feature_level: 1,
            };
            state.apply(&add, &mut out);
        }
        let partition = PartitionId(0);
        let replicas = vec![NodeId(1), NodeId(2)];
        state.apply(&ControlCommand::SetPlacement { partition, replicas, expected_epoch: 0 }, &mut out);
        let token = ControlCommand::CreateToken {
            id: "t".to_owned(),
            secret_hash: Bytes::from_static(b"h"),
            expires: TimestampMs(9),
            now: TimestampMs(1),
        };
        state.apply(&token, &mut out);
        state.apply(&ControlCommand::SetDraining { node: NodeId(2), draining: true }, &mut out);
        let before = MemState::new();
        let after = MemState::new();
        before.write(out).unwrap();
        let mut out = StateBatch::default();
        for kind in KeyKind::ALL {
            for (key, row) in before.scan(GroupId::CONTROL, kind, b"", 100).unwrap() {
                if let Some(row) = renew(kind, &key, &row, NodeId(2)).unwrap() {
                    out.put(GroupId::CONTROL, kind, key, row);
                }
            }
        }
        after.write(out).unwrap();
        let state = ControlState::load(&after).unwrap();
        assert_eq!(state.nodes.keys().copied().collect::<Vec<_>>(), [NodeId(2)]);
        assert_eq!(
            (state.placements[&partition].replicas.as_slice(), state.placements[&partition].in_motion()),
            (&[NodeId(2)][..], false)
        );
        assert!(!state.nodes[&NodeId(2)].draining);
        assert!(state.tokens.is_empty() && state.settings.cluster == "c");
    }
}
