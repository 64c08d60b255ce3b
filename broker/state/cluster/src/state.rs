//! The control group's state, its rows and its commands.
//!
//! The state is small by design: the nodes, one placement per partition and a few settings. Readers therefore get a
//! complete copy in an `Arc` after each round, and share nothing with apply.

mod endpoint_rules;
mod first_voters;
mod hub_settings;
mod leader_settings;
mod move_rate;
mod partitions;
mod replication_factor;
mod streams;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use fleetline_codec::{DecodeError, Reader, Writer};
use fleetline_state::{KeyKind, StateBatch, StateError, StateStore};
use fleetline_types::{GroupId, NodeId, PartitionId, TimestampMs};

use crate::command::{ControlCommand, LARGE_SETTING_BYTES_MAX, NODES_MAX, node, pem, text};
use crate::reply::{ControlError, ControlReply};

pub(crate) use endpoint_rules::{ROUTING_SETTING, lenient_routing};
pub(crate) use first_voters::FIRST_VOTERS_PREFIX;
pub use partitions::TOPIC_PARTITIONS_MAX;

/// Partitions that a hub may have.
const PARTITIONS_MAX: u32 = 4096;
/// Join tokens that may be valid at a time.
const TOKENS_MAX: usize = 100;
/// Rows of a kind that are read.
const ROWS_MAX: usize = 1 << 16;
/// The key prefix of hub settings among the setting rows.
pub(crate) const HUB_PREFIX: &[u8] = b"hub/";

/// A node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// Random id of its data directory.
    pub disk_id: String,
    /// `host:port` of the node's native protocol listener.
    pub client_address: String,
    /// `host:port` for other nodes.
    pub peer_address: String,
    /// Failure zone, or empty.
    pub zone: String,
    /// The highest feature level that it knows.
    pub feature_level: u32,
    /// It shall be empty.
    pub draining: bool,
}

/// The nodes that should hold a partition's replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Placement {
    /// The nodes; the first is the preferred leader.
    pub replicas: Vec<NodeId>,
    /// Nodes of earlier epochs that may still hold the only copies; empty once this one is reached.
    /// Invariant: none of them is in `replicas`.
    pub leaving: Vec<NodeId>,
    /// One more with every change.
    pub epoch: u64,
    /// The last epoch whose nodes the group was seen to consist of; 0 before it was made.
    /// Invariant: at most `epoch`.
    pub reached: u64,
}

impl Placement {
    /// Whether the group may not yet consist of the nodes that it shall.
    pub fn in_motion(&self) -> bool {
        self.reached < self.epoch
    }

    /// Whether the partition's Raft group is known to exist. Until then only the removal of a node changes the
    /// placement, because its nodes create the group.
    pub fn is_made(&self) -> bool {
        self.reached > 0
    }

    /// Whether `replicas` are the nodes of this placement, ignoring the preferred leader.
    pub fn same_nodes(&self, replicas: &[NodeId]) -> bool {
        let set = |nodes: &[NodeId]| nodes.iter().copied().collect::<BTreeSet<_>>();
        set(&self.replicas) == set(replicas)
    }

    /// Whether a node holds, or may still hold, a replica that counts.
    pub fn holds(&self, node: NodeId) -> bool {
        self.replicas.contains(&node) || self.leaving.contains(&node)
    }

    /// This placement with other nodes.
    fn with(&self, replicas: Vec<NodeId>) -> Placement {
        let epoch = self.epoch + 1;
        // Another order of the same nodes moves nothing.
        let still = self.is_made() && !self.in_motion() && self.same_nodes(&replicas);
        let reached = if still { epoch } else { self.reached };
        let all: BTreeSet<NodeId> = self.replicas.iter().chain(&self.leaving).copied().collect();
        let leaving = all.into_iter().filter(|node| !replicas.contains(node)).collect();
        Placement { replicas, leaving, epoch, reached }
    }
}

/// A join token.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Token {
    /// Hash of its secret.
    pub secret_hash: Bytes,
    /// When it ends.
    pub expires: TimestampMs,
}

/// Cluster-wide settings.
#[derive(Clone, PartialEq, Eq)]
pub struct Settings {
    /// The cluster's id; empty before it was made.
    pub cluster: String,
    /// How many partitions the hub has.
    pub partitions: u32,
    /// How many replicas a partition should have.
    pub replicas: u32,
    /// The certificate of the cluster CA.
    pub authority_pem: String,
    /// The private key of the cluster CA. Empty when certificates are issued externally. It is replicated so that any
    /// control leader can admit a node. Anyone who can read a node's data directory can therefore sign certificates.
    pub authority_key_pem: String,
    /// The next node id.
    pub next_node: u64,
    /// The cluster's current feature level.
    pub feature_level: u32,
    /// How long streams are kept, in milliseconds, unless the hub setting `retention` is stored.
    pub retention_ms: u64,
    /// How much of each partition's stream is kept, in bytes, unless that setting is stored.
    pub retention_bytes: u64,
}

fleetline_types::debug_without_secrets!(Settings {
    cluster,
    partitions,
    replicas,
    next_node,
    feature_level,
    retention_ms,
    retention_bytes
});

impl Default for Settings {
    fn default() -> Self {
        Settings {
            cluster: String::new(),
            partitions: 0,
            replicas: 0,
            authority_pem: String::new(),
            authority_key_pem: String::new(),
            next_node: 1,
            feature_level: 1,
            retention_ms: 24 * 60 * 60 * 1000,
            retention_bytes: 10 << 30,
        }
    }
}

/// The state of the control group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ControlState {
    /// Settings.
    pub settings: Settings,
    /// Nodes.
    pub nodes: BTreeMap<NodeId, Member>,
    /// Placements.
    pub placements: BTreeMap<PartitionId, Placement>,
    /// The voters with which the groups of new partitions start, until those groups exist.
    pub first_voters: BTreeMap<PartitionId, BTreeSet<NodeId>>,
    /// Valid join tokens by id.
    pub tokens: BTreeMap<String, Token>,
    /// Settings of the hub by name.
    pub hub: BTreeMap<String, HubSetting>,
}

/// A setting of the hub.
#[derive(Clone, PartialEq, Eq)]
pub struct HubSetting {
    /// Grows by one with each change, from 1 on; kept when a setting is removed.
    pub version: u64,
    /// The opaque value. Empty when the setting was removed.
    pub value: Bytes,
}

fleetline_types::debug_without_secrets!(HubSetting { version });

type Applied = Result<ControlReply, ControlError>;

fn refused(text: impl Into<String>) -> ControlError {
    ControlError::Refused(text.into())
}

impl ControlState {
    /// Reads the state from its rows.
    ///
    /// # Errors
    /// When a row can't be read.
    pub fn load(store: &dyn StateStore) -> Result<ControlState, StateError> {
        let mut state = ControlState::default();
        let rows = |kind| store.scan(GroupId::CONTROL, kind, b"", ROWS_MAX);
        let bad = |kind: KeyKind| {
            move |error: DecodeError| StateError::Malformed { kind: kind as u8, reason: error.to_string() }
        };
        if let Some(row) = store.get(GroupId::CONTROL, KeyKind::Setting, b"settings")? {
            state.settings = decode_settings(&row).map_err(bad(KeyKind::Setting))?;
        }
        for (key, row) in rows(KeyKind::Node)? {
            let id = key_u64(&key).map(NodeId).map_err(bad(KeyKind::Node))?;
            state.nodes.insert(id, decode_member(&row).map_err(bad(KeyKind::Node))?);
        }
        for (key, row) in rows(KeyKind::Placement)? {
            let id = key_u64(&key).map_err(bad(KeyKind::Placement))? as u32;
            let placement = decode_placement(&row).map_err(bad(KeyKind::Placement))?;
            state.placements.insert(PartitionId(id), placement);
        }
        for (key, row) in rows(KeyKind::JoinToken)? {
            let id = String::from_utf8_lossy(&key).into_owned();
            state.tokens.insert(id, decode_token(&row).map_err(bad(KeyKind::JoinToken))?);
        }
        for (key, row) in rows(KeyKind::Setting)? {
            first_voters::load_row(&mut state.first_voters, &key, &row).map_err(bad(KeyKind::Setting))?;
            if let Some(name) = key.strip_prefix(HUB_PREFIX) {
                let name = String::from_utf8_lossy(name).into_owned();
                state.hub.insert(name, decode_hub_setting(&row).map_err(bad(KeyKind::Setting))?);
            }
        }
        Ok(state)
    }

    /// Applies one command; changed rows go to `out`.
    pub fn apply(&mut self, command: &ControlCommand, out: &mut StateBatch) -> ControlReply {
        let (next_node, level, rows) = (self.settings.next_node, self.settings.feature_level, out.ops.len());
        let applied = match command {
            ControlCommand::Bootstrap { cluster, partitions, replicas, authority_pem, authority_key_pem } => {
                let settings = Settings {
                    cluster: cluster.clone(),
                    partitions: *partitions,
                    replicas: *replicas,
                    authority_pem: authority_pem.clone(),
                    authority_key_pem: authority_key_pem.clone(),
                    ..Settings::default()
                };
                self.bootstrap(settings, out)
            }
            ControlCommand::AddNode { disk_id, client_address, peer_address, zone, feature_level } => {
                let member = Member {
                    disk_id: disk_id.clone(),
                    client_address: client_address.clone(),
                    peer_address: peer_address.clone(),
                    zone: zone.clone(),
                    feature_level: *feature_level,
                    draining: false,
                };
                self.add_node(member, out)
            }
            ControlCommand::SetDraining { node, draining } => self.member(*node).map(|mut member| {
                member.draining = *draining;
                self.put_node(*node, member, out);
                ControlReply::Done
            }),
            ControlCommand::Drain { node, fewer_replicas } => self.drain(*node, *fewer_replicas, out),
            ControlCommand::RemoveNode { node, force } => self.remove_node(*node, *force, out),
            ControlCommand::ReplaceNode { old, new } => self.replace_node(*old, *new, out),
            ControlCommand::SetPlacement { partition, replicas, expected_epoch } => {
                self.set_placement(*partition, replicas, *expected_epoch, out)
            }
            ControlCommand::PlacementReached { partition, epoch } => {
                self.placement_reached(*partition, *epoch, out)
            }
            ControlCommand::CreateToken { id, secret_hash, expires, now } => {
                let token = Token { secret_hash: secret_hash.clone(), expires: *expires };
                self.create_token(id, token, *now, out)
            }
            ControlCommand::RaiseFeatureLevel { to } => {
                self.raise_feature_level(*to, endpoint_rules::routing_after_rise(self, *to), out)
            }
            ControlCommand::RaiseWithoutRouting { to } => self.raise_feature_level(*to, None, out),
            ControlCommand::SetRetention { time_ms, bytes } => self.set_retention(*time_ms, *bytes, out),
            ControlCommand::SetReplicas { replicas } => self.set_replicas(*replicas, out),
            ControlCommand::PutHubSetting { name, value, expected_version } => {
                self.put_hub_setting(name, value, *expected_version, out)
            }
        };
        debug_assert!(
            applied.is_ok() || out.ops.len() == rows,
            "invariant: a refused command changes no row"
        );
        // A bootstrap resets the settings, even if other commands came before it.
        debug_assert!(
            matches!(command, ControlCommand::Bootstrap { .. })
                || (self.settings.next_node >= next_node && self.settings.feature_level >= level),
            "invariant: node ids and the feature level never go back"
        );
        applied.unwrap_or_else(ControlReply::Refused)
    }

    fn bootstrap(&mut self, settings: Settings, out: &mut StateBatch) -> Applied {
        if !self.settings.cluster.is_empty() {
            return Err(refused(format!("cluster {} exists already", self.settings.cluster)));
        }
        if settings.partitions == 0 || settings.partitions > PARTITIONS_MAX {
            let text = format!("a hub has 1 to {PARTITIONS_MAX} partitions, not {}", settings.partitions);
            return Err(refused(text));
        }
        if !matches!(settings.replicas, 1 | 3 | 5) || settings.cluster.is_empty() {
            return Err(refused(format!("a partition has 1, 3 or 5 replicas, not {}", settings.replicas)));
        }
        self.settings = settings;
        self.put_settings(out);
        Ok(ControlReply::Done)
    }

    fn add_node(&mut self, member: Member, out: &mut StateBatch) -> Applied {
        let level = self.settings.feature_level;
        if member.feature_level < level {
            let text = format!(
                "the node supports feature level {}, but the cluster is at {level}: upgrade it",
                member.feature_level
            );
            return Err(refused(text));
        }
        let known = self.nodes.iter().find(|(_, m)| m.disk_id == member.disk_id);
        if let Some((id, before)) = known.map(|(id, before)| (*id, before.clone())) {
            self.put_node(id, Member { draining: before.draining, ..member }, out);
            return Ok(ControlReply::Node(id));
        }
        if self.nodes.len() >= NODES_MAX {
            return Err(refused(format!("a cluster has at most {NODES_MAX} nodes")));
        }
        let id = NodeId(self.settings.next_node);
        self.settings.next_node += 1;
        self.put_settings(out);
        self.put_node(id, member, out);
        Ok(ControlReply::Node(id))
    }

    fn remove_node(&mut self, id: NodeId, force: bool, out: &mut StateBatch) -> Applied {
        self.member(id)?;
        let held = self.placements.values().filter(|placement| placement.holds(id)).count();
        if held > 0 && !force {
            let text = format!(
                "node {} still holds replicas of {held} partitions: drain it first and wait until it is empty, or \
                 force the removal of a lost node",
                id.0
            );
            return Err(refused(text));
        }
        if self.nodes.len() == 1 {
            return Err(refused("the last node can't be removed"));
        }
        self.check_other_copies(id)?;
        self.forget_node(id, None, out);
        Ok(ControlReply::Done)
    }

    fn replace_node(&mut self, old: NodeId, new: NodeId, out: &mut StateBatch) -> Applied {
        self.member(old)?;
        if self.member(new)?.draining {
            return Err(refused(format!("node {} is being drained and takes no replicas", new.0)));
        }
        if old == new {
            return Err(refused("a node can't replace itself"));
        }
        self.check_other_copies(old)?;
        self.forget_node(old, Some(new), out);
        Ok(ControlReply::Done)
    }

    /// Without this node every partition still has a copy of its records somewhere.
    fn check_other_copies(&self, id: NodeId) -> Result<(), ControlError> {
        let only = self.placements.iter().find(|(_, placement)| {
            let mut all = placement.replicas.iter().chain(&placement.leaving);
            placement.holds(id) && all.all(|node| *node == id)
        });
        match only {
            None => Ok(()),
            Some((partition, _)) => Err(refused(format!(
                "node {} holds the only replica of partition {}: restart it, because no other node has those records",
                id.0, partition.0
            ))),
        }
    }

    /// Removes a node from the members and from all placements. `successor` receives its replicas.
    fn forget_node(&mut self, id: NodeId, successor: Option<NodeId>, out: &mut StateBatch) {
        let held = self.placements.iter().filter(|(_, placement)| placement.holds(id));
        let held: Vec<(PartitionId, Placement)> =
            held.map(|(id, placement)| (*id, placement.clone())).collect();
        for (partition, before) in held {
            let mut replicas = before.replicas.clone();
            match (replicas.iter().position(|node| *node == id), successor) {
                (Some(at), Some(successor)) if !replicas.contains(&successor) => replicas[at] = successor,
                (Some(at), _) => drop(replicas.remove(at)),
                (None, _) => {}
            }
            if replicas.is_empty() {
                // The remaining replicas of the previous epoch have the records, so the placement reverts to them.
                replicas = before.leaving.iter().copied().filter(|node| *node != id).collect();
            }
            let mut placement = before.with(replicas);
            placement.leaving.retain(|node| *node != id);
            debug_assert!(!placement.holds(id), "invariant: a removed node holds no replica");
            debug_assert!(
                !placement.replicas.is_empty(),
                "invariant: the only copy of a partition is never removed"
            );
            self.put_placement(partition, placement, out);
        }
        self.nodes.remove(&id);
        out.delete(GroupId::CONTROL, KeyKind::Node, id.0.to_be_bytes().to_vec());
    }

    fn set_placement(
        &mut self,
        partition: PartitionId,
        replicas: &[NodeId],
        expected: u64,
        out: &mut StateBatch,
    ) -> Applied {
        if !self.has_partition(partition) {
            return Err(ControlError::NotFound(format!("partition {}", partition.0)));
        }
        let before = self.placements.get(&partition).cloned().unwrap_or_default();
        if before.epoch != expected {
            return Err(ControlError::Stale { current: before.epoch, expected });
        }
        if before.epoch > 0 && !before.is_made() {
            return Err(refused(format!("partition {} is still being created, try again", partition.0)));
        }
        let distinct: BTreeSet<NodeId> = replicas.iter().copied().collect();
        if replicas.is_empty() || distinct.len() != replicas.len() {
            return Err(refused("a placement needs at least one node, and must not name a node twice"));
        }
        for node in replicas {
            self.member(*node)?;
        }
        if before.epoch == 0 {
            self.record_first_voters(partition, distinct, out);
        }
        self.put_placement(partition, before.with(replicas.to_vec()), out);
        Ok(ControlReply::Done)
    }

    fn placement_reached(&mut self, partition: PartitionId, epoch: u64, out: &mut StateBatch) -> Applied {
        let before = self.placements.get(&partition).cloned();
        let before = before.ok_or_else(|| ControlError::NotFound(format!("partition {}", partition.0)))?;
        if before.epoch != epoch {
            return Err(ControlError::Stale { current: before.epoch, expected: epoch });
        }
        self.forget_first_voters(partition, out);
        let placement = Placement { reached: epoch, leaving: Vec::new(), ..before };
        self.put_placement(partition, placement, out);
        Ok(ControlReply::Done)
    }

    fn create_token(&mut self, id: &str, token: Token, now: TimestampMs, out: &mut StateBatch) -> Applied {
        let ended: Vec<String> =
            self.tokens.iter().filter(|(_, t)| t.expires < now).map(|(id, _)| id.clone()).collect();
        for id in ended {
            self.tokens.remove(&id);
            out.delete(GroupId::CONTROL, KeyKind::JoinToken, id.into_bytes());
        }
        if self.tokens.len() >= TOKENS_MAX {
            return Err(refused(format!("the limit of {TOKENS_MAX} valid join tokens is reached")));
        }
        out.put(GroupId::CONTROL, KeyKind::JoinToken, id.as_bytes().to_vec(), encode_token(&token));
        self.tokens.insert(id.to_owned(), token);
        Ok(ControlReply::Done)
    }

    /// `routing` is the new value of that setting, if it changes with the level.
    fn raise_feature_level(&mut self, to: u32, routing: Option<Bytes>, out: &mut StateBatch) -> Applied {
        if to < self.settings.feature_level {
            return Err(refused(format!(
                "the feature level is {} and cannot be lowered",
                self.settings.feature_level
            )));
        }
        if let Some((id, _)) = self.nodes.iter().find(|(_, member)| member.feature_level < to) {
            return Err(refused(format!(
                "node {} doesn't support feature level {to}: upgrade it first",
                id.0
            )));
        }
        if let Some(routing) = routing {
            self.put_hub_setting(ROUTING_SETTING, &routing, self.hub_version(ROUTING_SETTING), out)?;
        }
        self.settings.feature_level = to;
        self.put_settings(out);
        Ok(ControlReply::Done)
    }

    fn set_retention(&mut self, time_ms: u64, bytes: u64, out: &mut StateBatch) -> Applied {
        if time_ms < 1000 || bytes < 1 << 20 {
            let text = format!(
                "a retention of {time_ms} ms and {bytes} bytes is too small: keep at least 1 s and 1 MiB"
            );
            return Err(refused(text));
        }
        (self.settings.retention_ms, self.settings.retention_bytes) = (time_ms, bytes);
        self.put_settings(out);
        Ok(ControlReply::Done)
    }

    fn member(&self, id: NodeId) -> Result<Member, ControlError> {
        self.nodes.get(&id).cloned().ok_or_else(|| ControlError::NotFound(format!("node {}", id.0)))
    }

    fn put_settings(&self, out: &mut StateBatch) {
        out.put(GroupId::CONTROL, KeyKind::Setting, b"settings".to_vec(), encode_settings(&self.settings));
    }

    fn put_node(&mut self, id: NodeId, member: Member, out: &mut StateBatch) {
        out.put(GroupId::CONTROL, KeyKind::Node, id.0.to_be_bytes().to_vec(), encode_member(&member));
        self.nodes.insert(id, member);
    }

    fn put_placement(&mut self, id: PartitionId, placement: Placement, out: &mut StateBatch) {
        debug_assert!(placement.reached <= placement.epoch, "invariant: a placement reaches no future epoch");
        debug_assert!(
            placement.leaving.iter().all(|node| !placement.replicas.contains(node)),
            "invariant: no node both stays and leaves"
        );
        debug_assert!(
            self.placements.get(&id).is_none_or(|old| old.epoch < placement.epoch
                || (old.epoch == placement.epoch && old.replicas == placement.replicas)),
            "invariant: other replicas get a higher epoch"
        );
        let key = u64::from(id.0).to_be_bytes().to_vec();
        out.put(GroupId::CONTROL, KeyKind::Placement, key, encode_placement(&placement));
        self.placements.insert(id, placement);
    }
}

pub(crate) fn key_u64(key: &[u8]) -> Result<u64, DecodeError> {
    let mut r = Reader::new(key);
    let value = r.u64_be("row key")?;
    r.finish("row key")?;
    Ok(value)
}

/// A reader for the fields of a row that has only version 1.
fn open_row<'a>(row: &'a [u8], what: &'static str) -> Result<Reader<'a>, DecodeError> {
    let mut r = Reader::new(row);
    r.version(what, what, 1)?;
    Ok(r)
}

pub(crate) fn encode_settings(settings: &Settings) -> Bytes {
    let mut out = vec![1];
    let mut w = Writer::new(&mut out);
    w.text(&settings.cluster).varint(u64::from(settings.partitions)).varint(u64::from(settings.replicas));
    w.text(&settings.authority_pem).text(&settings.authority_key_pem).varint(settings.next_node);
    w.varint(u64::from(settings.feature_level))
        .varint(settings.retention_ms)
        .varint(settings.retention_bytes);
    out.into()
}

fn decode_settings(row: &[u8]) -> Result<Settings, DecodeError> {
    let mut r = open_row(row, "settings row")?;
    let settings = Settings {
        cluster: text(&mut r)?,
        partitions: r.varint_u32("partitions")?,
        replicas: r.varint_u32("replicas")?,
        authority_pem: pem(&mut r)?,
        authority_key_pem: pem(&mut r)?,
        next_node: r.varint("next node")?,
        feature_level: r.varint_u32("feature level")?,
        retention_ms: r.varint("retention")?,
        retention_bytes: r.varint("retention bytes")?,
    };
    r.finish("settings row")?;
    Ok(settings)
}

pub(crate) fn encode_hub_setting(setting: &HubSetting) -> Bytes {
    let mut out = vec![1];
    Writer::new(&mut out).varint(setting.version).prefixed(&setting.value);
    out.into()
}

fn decode_hub_setting(row: &[u8]) -> Result<HubSetting, DecodeError> {
    let mut r = open_row(row, "hub setting row")?;
    let setting = HubSetting {
        version: r.varint("version")?,
        value: Bytes::copy_from_slice(r.prefixed("hub setting", LARGE_SETTING_BYTES_MAX)?),
    };
    r.finish("hub setting row")?;
    Ok(setting)
}

pub(crate) fn encode_member(member: &Member) -> Bytes {
    let mut out = vec![1];
    let mut w = Writer::new(&mut out);
    w.text(&member.disk_id).text(&member.client_address).text(&member.peer_address).text(&member.zone);
    w.varint(u64::from(member.feature_level)).flag(member.draining);
    out.into()
}

pub(crate) fn decode_member(row: &[u8]) -> Result<Member, DecodeError> {
    let mut r = open_row(row, "node row")?;
    let member = Member {
        disk_id: text(&mut r)?,
        client_address: text(&mut r)?,
        peer_address: text(&mut r)?,
        zone: text(&mut r)?,
        feature_level: r.varint_u32("feature level")?,
        draining: r.flag("draining")?,
    };
    r.finish("node row")?;
    Ok(member)
}

pub(crate) fn encode_placement(placement: &Placement) -> Bytes {
    let mut out = vec![2];
    let mut w = Writer::new(&mut out);
    w.varint(placement.epoch).varint(placement.reached);
    for nodes in [&placement.replicas, &placement.leaving] {
        w.varint(nodes.len() as u64);
        for node in nodes {
            w.varint(node.0);
        }
    }
    out.into()
}

/// Version 1 had neither `reached` nor `leaving`. Its placements count as reached.
pub(crate) fn decode_placement(row: &[u8]) -> Result<Placement, DecodeError> {
    let mut r = Reader::new(row);
    let version = r.u8("placement row")?;
    let epoch = r.varint("epoch")?;
    let placement = match version {
        1 => Placement { replicas: nodes(&mut r, "replicas")?, leaving: Vec::new(), epoch, reached: epoch },
        2 => {
            let reached = r.varint("reached epoch")?;
            let replicas = nodes(&mut r, "replicas")?;
            let leaving = nodes(&mut r, "leaving nodes")?;
            Placement { replicas, leaving, epoch, reached }
        }
        found => return Err(DecodeError::unknown_version("placement row", found, 2)),
    };
    r.finish("placement row")?;
    Ok(placement)
}

fn nodes(r: &mut Reader<'_>, what: &'static str) -> Result<Vec<NodeId>, DecodeError> {
    let count = r.count(what, NODES_MAX, 1)?;
    (0..count).map(|_| node(r)).collect()
}

fn encode_token(token: &Token) -> Bytes {
    let mut out = vec![1];
    Writer::new(&mut out).prefixed(&token.secret_hash).varint(token.expires.0);
    out.into()
}

fn decode_token(row: &[u8]) -> Result<Token, DecodeError> {
    let mut r = open_row(row, "token row")?;
    let secret_hash = Bytes::copy_from_slice(r.prefixed("secret hash", 1024)?);
    let token = Token { secret_hash, expires: TimestampMs(r.varint("expires")?) };
    r.finish("token row")?;
    Ok(token)
}

#[cfg(test)]
mod tests;
