//! Commands and rows of the control state.

use fleetline_state::memory::MemState;
use proptest::prelude::*;

use super::*;
use crate::command::tests::{add, bootstrap};

struct Control {
    state: ControlState,
    store: MemState,
}

impl Control {
    fn new() -> Control {
        Control { state: ControlState::default(), store: MemState::new() }
    }

    /// Applies, and checks that the rows give the same state.
    fn apply(&mut self, command: &ControlCommand) -> ControlReply {
        let mut batch = StateBatch::default();
        let reply = self.state.apply(command, &mut batch);
        self.store.write(batch).unwrap();
        assert_eq!(ControlState::load(&self.store).unwrap(), self.state);
        reply
    }
}

fn place(partition: u32, nodes: &[u64], expected_epoch: u64) -> ControlCommand {
    let replicas = nodes.iter().copied().map(NodeId).collect();
    ControlCommand::SetPlacement { partition: PartitionId(partition), replicas, expected_epoch }
}

/// A cluster is made once; nodes keep their id by disk and never get a used one.
#[test]
fn members() {
    let mut c = Control::new();
    assert_eq!(c.apply(&bootstrap(4, 3)), ControlReply::Done);
    assert!(matches!(c.apply(&bootstrap(4, 3)), ControlReply::Refused(_)));
    assert_eq!(c.apply(&add("a")), ControlReply::Node(NodeId(1)));
    assert_eq!(c.apply(&add("b")), ControlReply::Node(NodeId(2)));
    assert_eq!(c.apply(&add("a")), ControlReply::Node(NodeId(1)));
    let remove = |node, force| ControlCommand::RemoveNode { node: NodeId(node), force };
    assert_eq!(c.apply(&remove(2, false)), ControlReply::Done);
    assert_eq!(c.apply(&add("b")), ControlReply::Node(NodeId(3)));
    assert!(matches!(c.apply(&remove(2, true)), ControlReply::Refused(ControlError::NotFound(_))));
}

fn reached(partition: u32, epoch: u64) -> ControlCommand {
    ControlCommand::PlacementReached { partition: PartitionId(partition), epoch }
}

fn remove(node: u64, force: bool) -> ControlCommand {
    ControlCommand::RemoveNode { node: NodeId(node), force }
}

/// From level 4 on, the first voters outlast the removal of one of them, until the group exists.
#[test]
fn first_voters_are_kept_until_the_group_exists() {
    let mut c = Control::new();
    c.apply(&bootstrap(2, 3));
    for disk in ["a", "b", "c"] {
        let mut command = add(disk);
        if let ControlCommand::AddNode { feature_level, .. } = &mut command {
            *feature_level = 4;
        }
        c.apply(&command);
    }
    c.apply(&place(0, &[1, 2, 3], 0));
    c.apply(&ControlCommand::RaiseFeatureLevel { to: 4 });
    c.apply(&place(1, &[3, 1, 2], 0));
    assert_eq!(c.apply(&remove(3, true)), ControlReply::Done);
    assert_eq!(c.state.first_voters, BTreeMap::from([(PartitionId(1), [1, 2, 3].map(NodeId).into())]));

    let key = b"first-voters/\0\0\0\0\0\0\0\x01";
    let row = c.store.get(GroupId::CONTROL, KeyKind::Setting, key).unwrap().unwrap();
    assert_eq!(row[..], [1, 3, 1, 2, 3]);
    assert_eq!(crate::after_restore::renew(KeyKind::Setting, key, &row, NodeId(1)).unwrap(), None);

    c.apply(&reached(1, 2));
    assert_eq!(c.apply(&place(1, &[2, 1], 2)), ControlReply::Done);
    assert!(c.state.first_voters.is_empty());
}

fn four_nodes() -> Control {
    let mut c = Control::new();
    c.apply(&bootstrap(4, 3));
    for disk in ["a", "b", "c", "d"] {
        c.apply(&add(disk));
    }
    c
}

fn refusal(reply: ControlReply) -> String {
    match reply {
        ControlReply::Refused(error) => error.to_string(),
        other => panic!("was not refused: {other:?}"),
    }
}

/// Placements change only against the epoch that was seen; a node with replicas goes only by force
/// or by replacement.
#[test]
fn placements() {
    let mut c = four_nodes();
    assert_eq!(c.apply(&place(0, &[1, 2, 3], 0)), ControlReply::Done);
    let stale = c.apply(&place(0, &[1], 0));
    assert_eq!(stale, ControlReply::Refused(ControlError::Stale { current: 1, expected: 0 }));
    for bad in [place(9, &[1], 0), place(1, &[1, 1], 0), place(1, &[], 0), place(1, &[7], 0)] {
        refusal(c.apply(&bad));
    }
    assert!(refusal(c.apply(&place(0, &[1, 2, 4], 1))).contains("being created"));
    c.apply(&reached(0, 1));
    assert!(refusal(c.apply(&remove(2, false))).contains("drain it first"));
    c.apply(&ControlCommand::ReplaceNode { old: NodeId(2), new: NodeId(4) });
    assert_eq!(c.state.placements[&PartitionId(0)].replicas, [NodeId(1), NodeId(4), NodeId(3)]);
    c.apply(&remove(3, true));
    assert_eq!(c.state.placements[&PartitionId(0)].replicas, [NodeId(1), NodeId(4)]);
    assert_eq!(c.state.placements[&PartitionId(0)].epoch, 3);
}

/// A node that was emptied on paper holds the data until the partition's leader says that others do:
/// it can't be removed before. Another order of the same nodes is no motion.
#[test]
fn leaving_nodes_hold() {
    let mut c = four_nodes();
    c.apply(&place(0, &[1], 0));
    c.apply(&reached(0, 1));
    c.apply(&place(0, &[2, 3, 4], 1));
    assert!(refusal(c.apply(&remove(1, false))).contains("still holds"));
    assert_eq!(refusal(c.apply(&reached(0, 1))), "placement has epoch 2, the command expects 1");
    assert!(c.state.placements[&PartitionId(0)].in_motion());
    c.apply(&reached(0, 2));
    c.apply(&place(0, &[3, 2, 4], 2));
    assert!(!c.state.placements[&PartitionId(0)].in_motion());
    assert_eq!(c.apply(&remove(1, false)), ControlReply::Done);
}

/// Nobody takes the only copy of a partition away, not even by force; an unfinished move goes back.
#[test]
fn the_only_copy_stays() {
    let mut c = four_nodes();
    c.apply(&place(0, &[1], 0));
    c.apply(&reached(0, 1));
    assert!(refusal(c.apply(&remove(1, true))).contains("the only replica of partition 0"));
    let replace = ControlCommand::ReplaceNode { old: NodeId(1), new: NodeId(2) };
    assert!(refusal(c.apply(&replace)).contains("the only replica"));
    c.apply(&place(0, &[2], 1));
    assert_eq!(c.apply(&remove(2, true)), ControlReply::Done);
    assert_eq!(c.state.placements[&PartitionId(0)].replicas, [NodeId(1)]);
}

/// A lost node is replaced only by one that is there and stays.
#[test]
fn replacements() {
    let mut c = four_nodes();
    let replace = |old, new| ControlCommand::ReplaceNode { old: NodeId(old), new: NodeId(new) };
    for (old, new) in [(1, 1), (1, 9), (9, 1)] {
        refusal(c.apply(&replace(old, new)));
    }
    c.apply(&ControlCommand::SetDraining { node: NodeId(2), draining: true });
    assert!(refusal(c.apply(&replace(1, 2))).contains("drained"));
    assert_eq!(c.apply(&replace(1, 3)), ControlReply::Done);
    assert!(!c.state.nodes.contains_key(&NodeId(1)));
}

/// Placement rows of the first form are read: what they place counts as reached.
#[test]
fn first_form_of_placement_rows() {
    let found = decode_placement(&[1, 7, 2, 3, 4]).unwrap();
    let replicas = vec![NodeId(3), NodeId(4)];
    assert_eq!(found, Placement { replicas, leaving: vec![], epoch: 7, reached: 7 });
    assert!(decode_placement(&[3, 7, 2, 3, 4]).is_err());
}

/// The feature level rises only when every node knows it, and keeps older nodes out.
#[test]
fn feature_level() {
    let mut c = Control::new();
    c.apply(&bootstrap(1, 1));
    c.apply(&add("a"));
    assert!(matches!(c.apply(&ControlCommand::RaiseFeatureLevel { to: 2 }), ControlReply::Refused(_)));
    let ControlCommand::AddNode { disk_id, client_address, peer_address, zone, .. } = add("a") else {
        unreachable!()
    };
    let newer = ControlCommand::AddNode { disk_id, client_address, peer_address, zone, feature_level: 2 };
    c.apply(&newer);
    assert_eq!(c.apply(&ControlCommand::RaiseFeatureLevel { to: 2 }), ControlReply::Done);
    assert!(matches!(c.apply(&add("old")), ControlReply::Refused(_)));
}

/// Replicas of two releases compute with these: one that changes goes by the feature level in the settings.
#[test]
fn level_1_is_pinned() {
    let bounds = (PARTITIONS_MAX, TOKENS_MAX, NODES_MAX, crate::HUB_SETTING_BYTES_MAX);
    assert_eq!(bounds, (4096, 100, 1024, 49_152));
    let Settings { feature_level, retention_ms, retention_bytes, .. } = Settings::default();
    assert_eq!((feature_level, retention_ms, retention_bytes), (1, 86_400_000, 10_737_418_240));
}

/// Rows are read whole: a field of a later release is refused, in each kind.
#[test]
fn nothing_is_dropped_from_rows() {
    let mut c = four_nodes();
    c.apply(&place(0, &[1], 0));
    c.apply(&ControlCommand::PutHubSetting { name: "a".into(), value: Bytes::new(), expected_version: 0 });
    let secret_hash = Bytes::from_static(b"h");
    let now = TimestampMs(1);
    c.apply(&ControlCommand::CreateToken { id: "t".into(), secret_hash, expires: TimestampMs(9), now });
    let mut kinds = BTreeSet::new();
    for (row, value) in c.store.rows() {
        let longer = |value: Bytes| {
            let mut batch = StateBatch::default();
            batch.put(row.group, row.kind, row.key.clone(), value);
            c.store.write(batch).unwrap();
        };
        longer([&value[..], &[0]].concat().into());
        assert!(ControlState::load(&c.store).is_err(), "{row:?}");
        longer(value);
        kinds.insert(row.kind);
    }
    assert_eq!(ControlState::load(&c.store).unwrap(), c.state);
    assert_eq!(kinds.len(), 4);
}

/// Expired tokens are forgotten, and the number of valid tokens is limited.
#[test]
fn tokens() {
    let mut c = Control::new();
    let token = |n: u64, now| ControlCommand::CreateToken {
        id: format!("t{n}"),
        secret_hash: Bytes::from_static(b"h"),
        expires: TimestampMs(100),
        now: TimestampMs(now),
    };
    for n in 0..TOKENS_MAX as u64 {
        assert_eq!(c.apply(&token(n, 1)), ControlReply::Done);
    }
    assert!(matches!(c.apply(&token(1000, 1)), ControlReply::Refused(_)));
    assert_eq!(c.apply(&token(1001, 101)), ControlReply::Done);
    assert_eq!(c.state.tokens.len(), 1);
}

fn any_command() -> impl Strategy<Value = ControlCommand> {
    let node = || 1u64..7;
    prop_oneof![
        4 => (0u8..8).prop_map(|disk| add(&format!("d{disk}"))),
        1 => (node(), any::<bool>()).prop_map(|(node, draining)| {
            ControlCommand::SetDraining { node: NodeId(node), draining }
        }),
        1 => (node(), any::<bool>()).prop_map(|(node, force)| remove(node, force)),
        1 => (node(), node()).prop_map(|(old, new)| {
            ControlCommand::ReplaceNode { old: NodeId(old), new: NodeId(new) }
        }),
        6 => (0u32..3, prop::collection::vec(node(), 0..4), 0u64..6)
            .prop_map(|(partition, nodes, epoch)| place(partition, &nodes, epoch)),
        4 => (0u32..3, 0u64..6).prop_map(|(partition, epoch)| reached(partition, epoch)),
        1 => (1u32..3).prop_map(|to| ControlCommand::RaiseFeatureLevel { to }),
        1 => (0u64..9, 0u64..9).prop_map(|(time_ms, bytes)| ControlCommand::SetRetention { time_ms, bytes }),
        1 => (0u64..5, 0u64..20, 0u64..20).prop_map(|(id, expires, now)| ControlCommand::CreateToken {
            id: format!("t{id}"),
            secret_hash: Bytes::from_static(b"h"),
            expires: TimestampMs(expires),
            now: TimestampMs(now),
        }),
    ]
}

proptest! {
    /// For any commands: the rows give the same state at every point, two replicas agree (one of
    /// them reloaded along the way), ids are never reused, and the invariants of placements hold.
    #[test]
    fn replicas_agree(commands in prop::collection::vec((any_command(), any::<bool>()), 1..60)) {
        let (mut one, mut other) = (Control::new(), Control::new());
        one.apply(&bootstrap(3, 3));
        other.apply(&bootstrap(3, 3));
        let mut disks: BTreeMap<NodeId, String> = BTreeMap::new();
        for (command, reload) in commands {
            if reload {
                other.state = ControlState::load(&other.store).unwrap();
            }
            let decoded = ControlCommand::decode(&command.encode()).unwrap();
            prop_assert_eq!(one.apply(&command), other.apply(&decoded));
            prop_assert_eq!(&one.state, &other.state);
            for (id, member) in &one.state.nodes {
                let disk = disks.entry(*id).or_insert_with(|| member.disk_id.clone());
                prop_assert_eq!(&*disk, &member.disk_id);
            }
            for placement in one.state.placements.values() {
                prop_assert!(!placement.replicas.is_empty());
                prop_assert!(placement.reached <= placement.epoch);
                let mut all = placement.replicas.iter().chain(&placement.leaving);
                prop_assert!(placement.leaving.iter().all(|node| !placement.replicas.contains(node)));
                prop_assert!(all.all(|node| one.state.nodes.contains_key(node)));
            }
        }
    }
}
