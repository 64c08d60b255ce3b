//! The voters with which a new partition's group starts, from its first placement until the group exists.
//!
//! Any majority of them can create the group (`broker/node`), provided that all use the same voters. The placement can't tell
//! them, because the removal of a node changes it. They are recorded from feature level 4 on: earlier releases create some
//! groups with other voters than those of the placement.

use std::collections::{BTreeMap, BTreeSet};

use fleetline_codec::{DecodeError, Writer};
use fleetline_state::{KeyKind, StateBatch};
use fleetline_types::{Feature, GroupId, NodeId, PartitionId};

use super::{ControlState, key_u64, nodes, open_row};

/// The key prefix among the setting rows. The partition follows.
pub(crate) const FIRST_VOTERS_PREFIX: &[u8] = b"first-voters/";

fn key(partition: PartitionId) -> Vec<u8> {
    [FIRST_VOTERS_PREFIX, &u64::from(partition.0).to_be_bytes()[..]].concat()
}

/// Adds a setting row to `all`, if it holds first voters.
pub(super) fn load_row(
    all: &mut BTreeMap<PartitionId, BTreeSet<NodeId>>,
    key: &[u8],
    row: &[u8],
) -> Result<(), DecodeError> {
    let Some(partition) = key.strip_prefix(FIRST_VOTERS_PREFIX) else { return Ok(()) };
    let mut r = open_row(row, "first voters row")?;
    let voters = nodes(&mut r, "first voters")?;
    r.finish("first voters row")?;
    all.insert(PartitionId(key_u64(partition)? as u32), voters.into_iter().collect());
    Ok(())
}

impl ControlState {
    pub(super) fn record_first_voters(
        &mut self,
        partition: PartitionId,
        voters: BTreeSet<NodeId>,
        out: &mut StateBatch,
    ) {
        if !Feature::FirstVoters.is_enabled_at(self.settings.feature_level) || voters.len() < 2 {
            return;
        }
        let mut row = vec![1];
        let mut w = Writer::new(&mut row);
        w.varint(voters.len() as u64);
        for node in &voters {
            w.varint(node.0);
        }
        out.put(GroupId::CONTROL, KeyKind::Setting, key(partition), row);
        self.first_voters.insert(partition, voters);
    }

    /// Forgets the first voters of a partition that has been created or deleted.
    pub(super) fn forget_first_voters(&mut self, partition: PartitionId, out: &mut StateBatch) {
        if self.first_voters.remove(&partition).is_some() {
            out.delete(GroupId::CONTROL, KeyKind::Setting, key(partition));
        }
    }
}
