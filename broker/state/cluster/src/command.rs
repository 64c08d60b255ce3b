//! Commands of the control group, and their stored form.
//!
//! ```text
//! version u8 = 1 | kind u8 | fields in order (integers as varints, text length-prefixed)
//! ```
//!
//! Kinds are never reused. A version or kind that this release doesn't know stops the replica. In the log, a time
//! may precede the command (`entry_time`).

use bytes::Bytes;
use fleetline_codec::{DecodeError, Reader, Writer};
use fleetline_types::{NodeId, PartitionId, TimestampMs};

/// Bytes of a name or address.
const TEXT_BYTES_MAX: usize = 1024;
/// Bytes of a certificate or key.
const PEM_BYTES_MAX: usize = 16 << 10;
/// Bytes of a hub setting; it is part of a log entry's head.
pub const HUB_SETTING_BYTES_MAX: usize = 48 << 10;
/// Bytes of a hub setting that travels beside the entry's head.
pub const LARGE_SETTING_BYTES_MAX: usize = 1 << 20;
/// The kind of command that has it.
const LARGE_SETTING: u8 = 12;
/// Nodes in one list.
pub(crate) const NODES_MAX: usize = 1024;

/// A command.
#[derive(Clone, PartialEq, Eq)]
pub enum ControlCommand {
    /// Makes the cluster; only the first one counts.
    Bootstrap {
        /// The cluster's id.
        cluster: String,
        /// How many partitions the hub has.
        partitions: u32,
        /// How many replicas a partition should have.
        replicas: u32,
        /// The certificate of the cluster CA.
        authority_pem: String,
        /// The private key of the cluster CA. Empty when certificates are issued externally.
        authority_key_pem: String,
    },
    /// Takes a node in, or renews what is known of it. The disk id makes it the same node again.
    AddNode {
        /// Random id of its data directory.
        disk_id: String,
        /// `host:port` of the node's native protocol listener.
        client_address: String,
        /// `host:port` for other nodes.
        peer_address: String,
        /// Failure zone, or empty.
        zone: String,
        /// The highest feature level that it knows.
        feature_level: u32,
    },
    /// Begins or ends to empty a node.
    SetDraining {
        /// Which.
        node: NodeId,
        /// Whether it shall be empty.
        draining: bool,
    },
    /// Begins to empty a node, unless that would cost copies without the operator's consent.
    Drain {
        /// The node to empty.
        node: NodeId,
        /// The operator accepts that copies are deleted.
        fewer_replicas: bool,
    },
    /// Forgets a node.
    RemoveNode {
        /// Which.
        node: NodeId,
        /// Although it still holds replicas.
        force: bool,
    },
    /// Gives all replicas of a lost node to another one, and forgets it.
    ReplaceNode {
        /// The lost one.
        old: NodeId,
        /// The replacement node.
        new: NodeId,
    },
    /// Sets the nodes that should hold a partition's replicas.
    SetPlacement {
        /// Which partition.
        partition: PartitionId,
        /// The nodes; the first is the preferred leader.
        replicas: Vec<NodeId>,
        /// The placement's epoch that this was computed from.
        expected_epoch: u64,
    },
    /// The partition's group has the members that its placement asks for: nodes that left hold nothing
    /// that counts any more. Proposed by the partition's leader.
    PlacementReached {
        /// Which partition.
        partition: PartitionId,
        /// The placement's epoch that is reached.
        epoch: u64,
    },
    /// Lets nodes join by a secret.
    CreateToken {
        /// Public id of the token.
        id: String,
        /// Hash of its secret.
        secret_hash: Bytes,
        /// When it ends.
        expires: TimestampMs,
        /// Now, to forget those that have ended.
        now: TimestampMs,
    },
    /// Switches on what all nodes know.
    RaiseFeatureLevel {
        /// To this level.
        to: u32,
    },
    /// Raises the feature level, but leaves the setting `routing` as it is. [`ControlCommand::RaiseFeatureLevel`] is refused
    /// if the hub's settings have no room for the options that it adds to old endpoints.
    RaiseWithoutRouting {
        /// The new level.
        to: u32,
    },
    /// Sets how long and how much of each partition's stream is kept.
    SetRetention {
        /// Milliseconds.
        time_ms: u64,
        /// Bytes per partition.
        bytes: u64,
    },
    /// Sets the replication factor.
    SetReplicas {
        /// 1, 3 or 5.
        replicas: u32,
    },
    /// Stores a named hub setting, such as policies or IP rules. The control group does not interpret the value.
    PutHubSetting {
        /// Which.
        name: String,
        /// The value; empty removes it.
        value: Bytes,
        /// The version that the new value was computed from, or 0 if the setting must not exist yet.
        expected_version: u64,
    },
}

fleetline_types::debug_without_secrets!(enum ControlCommand {
    Bootstrap { cluster, partitions, replicas },
    AddNode { disk_id, client_address, peer_address, zone, feature_level },
    SetDraining { node, draining },
    Drain { node, fewer_replicas },
    RemoveNode { node, force },
    ReplaceNode { old, new },
    SetPlacement { partition, replicas, expected_epoch },
    PlacementReached { partition, epoch },
    CreateToken { id, expires, now },
    RaiseFeatureLevel { to },
    RaiseWithoutRouting { to },
    SetRetention { time_ms, bytes },
    SetReplicas { replicas },
    PutHubSetting { name, expected_version },
});

impl ControlCommand {
    /// The stored form.
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(64);
        let mut w = Writer::new(&mut out);
        w.u8(1);
        match self {
            ControlCommand::Bootstrap { cluster, partitions, replicas, authority_pem, authority_key_pem } => {
                w.u8(1).text(cluster).varint(u64::from(*partitions)).varint(u64::from(*replicas));
                w.text(authority_pem).text(authority_key_pem);
            }
            ControlCommand::AddNode { disk_id, client_address, peer_address, zone, feature_level } => {
                w.u8(2).text(disk_id).text(client_address).text(peer_address).text(zone);
                w.varint(u64::from(*feature_level));
            }
            ControlCommand::SetDraining { node, draining } => {
                w.u8(3).varint(node.0).flag(*draining);
            }
            ControlCommand::Drain { node, fewer_replicas } => {
                w.u8(14).varint(node.0).flag(*fewer_replicas);
            }
            ControlCommand::RemoveNode { node, force } => {
                w.u8(4).varint(node.0).flag(*force);
            }
            ControlCommand::ReplaceNode { old, new } => {
                w.u8(5).varint(old.0).varint(new.0);
            }
            ControlCommand::SetPlacement { partition, replicas, expected_epoch } => {
                w.u8(6).varint(u64::from(partition.0)).varint(*expected_epoch).varint(replicas.len() as u64);
                for node in replicas {
                    w.varint(node.0);
                }
            }
            ControlCommand::CreateToken { id, secret_hash, expires, now } => {
                w.u8(7).text(id).prefixed(secret_hash).varint(expires.0).varint(now.0);
            }
            ControlCommand::RaiseFeatureLevel { to } => {
                w.u8(8).varint(u64::from(*to));
            }
            ControlCommand::RaiseWithoutRouting { to } => {
                w.u8(15).varint(u64::from(*to));
            }
            ControlCommand::PlacementReached { partition, epoch } => {
                w.u8(10).varint(u64::from(partition.0)).varint(*epoch);
            }
            ControlCommand::SetRetention { time_ms, bytes } => {
                w.u8(9).varint(*time_ms).varint(*bytes);
            }
            ControlCommand::SetReplicas { replicas } => {
                w.u8(13).varint(u64::from(*replicas));
            }
            ControlCommand::PutHubSetting { name, value, expected_version } => {
                w.u8(11).text(name).prefixed(value).varint(*expected_version);
            }
        }
        out.into()
    }

    /// Head and body of its entry. A hub setting that is too large for a head is the body.
    pub fn encode_entry(&self) -> (Bytes, Bytes) {
        match self {
            ControlCommand::PutHubSetting { name, value, expected_version }
                if value.len() > HUB_SETTING_BYTES_MAX =>
            {
                let mut out = vec![1, LARGE_SETTING];
                Writer::new(&mut out).text(name).varint(*expected_version);
                (out.into(), value.clone())
            }
            other => (other.encode(), Bytes::new()),
        }
    }

    /// Reads an entry.
    ///
    /// # Errors
    /// As [`ControlCommand::decode`].
    pub fn decode_entry(head: &[u8], body: &Bytes) -> Result<ControlCommand, DecodeError> {
        let (_, head) = crate::entry_time::split(head)?;
        let [1, LARGE_SETTING, rest @ ..] = head else { return ControlCommand::decode(head) };
        let mut r = Reader::new(rest);
        let name = text(&mut r)?;
        let expected_version = r.varint("expected version")?;
        r.finish("control command")?;
        Ok(ControlCommand::PutHubSetting { name, value: body.clone(), expected_version })
    }

    /// Reads the stored form.
    ///
    /// # Errors
    /// For a version or kind that this release doesn't know, and for bytes of another form.
    pub fn decode(bytes: &[u8]) -> Result<ControlCommand, DecodeError> {
        let mut r = Reader::new(bytes);
        r.version("command version", "control command", 1)?;
        let command = match r.u8("command kind")? {
            1 => ControlCommand::Bootstrap {
                cluster: text(&mut r)?,
                partitions: r.varint_u32("partitions")?,
                replicas: r.varint_u32("replicas")?,
                authority_pem: r.text("authority", PEM_BYTES_MAX)?.to_owned(),
                authority_key_pem: r.text("authority key", PEM_BYTES_MAX)?.to_owned(),
            },
            2 => ControlCommand::AddNode {
                disk_id: text(&mut r)?,
                client_address: text(&mut r)?,
                peer_address: text(&mut r)?,
                zone: text(&mut r)?,
                feature_level: r.varint_u32("feature level")?,
            },
            3 => ControlCommand::SetDraining { node: node(&mut r)?, draining: r.flag("draining")? },
            4 => ControlCommand::RemoveNode { node: node(&mut r)?, force: r.flag("force")? },
            5 => ControlCommand::ReplaceNode { old: node(&mut r)?, new: node(&mut r)? },
            6 => {
                let partition = PartitionId(r.varint_u32("partition")?);
                let expected_epoch = r.varint("epoch")?;
                let count = r.count("replicas", NODES_MAX, 1)?;
                let replicas = (0..count).map(|_| node(&mut r)).collect::<Result<_, _>>()?;
                ControlCommand::SetPlacement { partition, replicas, expected_epoch }
            }
            7 => ControlCommand::CreateToken {
                id: text(&mut r)?,
                secret_hash: Bytes::copy_from_slice(r.prefixed("secret hash", TEXT_BYTES_MAX)?),
                expires: TimestampMs(r.varint("expires")?),
                now: TimestampMs(r.varint("now")?),
            },
            8 => ControlCommand::RaiseFeatureLevel { to: r.varint_u32("feature level")? },
            9 => ControlCommand::SetRetention { time_ms: r.varint("time")?, bytes: r.varint("bytes")? },
            10 => ControlCommand::PlacementReached {
                partition: PartitionId(r.varint_u32("partition")?),
                epoch: r.varint("epoch")?,
            },
            11 => ControlCommand::PutHubSetting {
                name: text(&mut r)?,
                value: Bytes::copy_from_slice(r.prefixed("hub setting", HUB_SETTING_BYTES_MAX)?),
                expected_version: r.varint("expected version")?,
            },
            13 => ControlCommand::SetReplicas { replicas: r.varint_u32("replicas")? },
            14 => ControlCommand::Drain { node: node(&mut r)?, fewer_replicas: r.flag("fewer replicas")? },
            15 => ControlCommand::RaiseWithoutRouting { to: r.varint_u32("feature level")? },
            kind => return Err(DecodeError::UnknownKind { what: "control command", found: u32::from(kind) }),
        };
        r.finish("control command")?;
        Ok(command)
    }
}

pub(crate) fn text(r: &mut Reader<'_>) -> Result<String, DecodeError> {
    Ok(r.text("text", TEXT_BYTES_MAX)?.to_owned())
}

pub(crate) fn pem(r: &mut Reader<'_>) -> Result<String, DecodeError> {
    Ok(r.text("certificate", PEM_BYTES_MAX)?.to_owned())
}

pub(crate) fn node(r: &mut Reader<'_>) -> Result<NodeId, DecodeError> {
    Ok(NodeId(r.varint("node")?))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn add(disk: &str) -> ControlCommand {
        ControlCommand::AddNode {
            disk_id: disk.into(),
            client_address: format!("{disk}:4433"),
            peer_address: format!("{disk}:4434"),
            zone: String::new(),
            feature_level: 1,
        }
    }

    pub(crate) fn bootstrap(partitions: u32, replicas: u32) -> ControlCommand {
        ControlCommand::Bootstrap {
            cluster: "c".into(),
            partitions,
            replicas,
            authority_pem: "cert".into(),
            authority_key_pem: "key".into(),
        }
    }

    /// A setting that is too large for a head comes back, too.
    #[test]
    fn large_settings() {
        let put = |bytes| ControlCommand::PutHubSetting {
            name: "a".into(),
            value: vec![7; bytes].into(),
            expected_version: 300,
        };
        for (bytes, is_beside) in [(HUB_SETTING_BYTES_MAX, false), (HUB_SETTING_BYTES_MAX + 1, true)] {
            let (head, body) = put(bytes).encode_entry();
            assert_eq!(!body.is_empty(), is_beside);
            assert_eq!(ControlCommand::decode_entry(&head, &body).unwrap(), put(bytes));
            assert!(ControlCommand::decode_entry(&head[..head.len() - 1], &body).is_err());
        }
    }

    /// Every command comes back as it went; a later version, an unknown kind or a field more is refused.
    #[test]
    fn round_trip() {
        let commands = [
            bootstrap(16, 3),
            add("a"),
            ControlCommand::SetDraining { node: NodeId(1), draining: true },
            ControlCommand::RemoveNode { node: NodeId(1), force: false },
            ControlCommand::ReplaceNode { old: NodeId(1), new: NodeId(4) },
            ControlCommand::SetPlacement {
                partition: PartitionId(3),
                replicas: vec![NodeId(1), NodeId(2)],
                expected_epoch: 9,
            },
            ControlCommand::CreateToken {
                id: "id".into(),
                secret_hash: Bytes::from_static(b"hash"),
                expires: TimestampMs(10),
                now: TimestampMs(5),
            },
            ControlCommand::PlacementReached { partition: PartitionId(3), epoch: 10 },
            ControlCommand::RaiseFeatureLevel { to: 2 },
            ControlCommand::RaiseWithoutRouting { to: 5 },
            ControlCommand::SetReplicas { replicas: 5 },
            ControlCommand::Drain { node: NodeId(1), fewer_replicas: true },
            ControlCommand::SetRetention { time_ms: 1000, bytes: 1 << 40 },
            ControlCommand::PutHubSetting {
                name: "policies".into(),
                value: Bytes::from_static(b"{}"),
                expected_version: 3,
            },
        ];
        for command in commands {
            let bytes = command.encode();
            assert_eq!(ControlCommand::decode(&bytes).unwrap(), command);
            for (at, value) in [(0, 2), (1, 99)] {
                let mut other = bytes.to_vec();
                other[at] = value;
                assert!(ControlCommand::decode(&other).is_err());
            }
            for len in 0..bytes.len() {
                assert!(ControlCommand::decode(&bytes[..len]).is_err());
            }
            assert!(ControlCommand::decode(&[&bytes[..], &[0]].concat()).is_err(), "a field more");
        }
    }
}
