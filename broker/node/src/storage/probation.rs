//! `probation.json`, which exists while a new or restored hub may be a mistake beside a cluster that still runs.
//!
//! `bootstrap` and `restore` write the file. `two_hubs` deletes it when a new hub is first used, or a restored hub is resumed.
//! Earlier releases ignore it.

use std::collections::BTreeMap;

use fleetline_cluster::ControlState;
use fleetline_types::NodeId;
use serde::{Deserialize, Serialize};

use crate::error::NodeError;
use crate::storage::data_dir::DataDir;
use crate::storage::files::remove_if_present;

const FILE: &str = "probation.json";

/// How the hub in this directory began.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Probation {
    /// It was created in an empty directory.
    Founded,
    /// The same, and another cluster has called it before its first use. Later changes don't count as use.
    Called,
    /// It was restored from a backup.
    Restored(FormerNodes),
}

/// The nodes of the hub that a backup was made of.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FormerNodes {
    /// The era that the restore has begun.
    pub(crate) era: u32,
    /// The peer address of each member.
    pub(crate) addresses: BTreeMap<u64, String>,
    /// Nodes from this id on have joined after the backup.
    next_node: u64,
    /// The restore had several parts. Their nodes call each other at addresses where former nodes may still run.
    #[serde(default)]
    pub(crate) has_parts: bool,
}

impl FormerNodes {
    pub(crate) fn of(state: &ControlState, era: u32) -> FormerNodes {
        let addresses = state.nodes.iter().map(|(node, member)| (node.0, member.peer_address.clone()));
        FormerNodes {
            era,
            addresses: addresses.collect(),
            next_node: state.settings.next_node,
            has_parts: false,
        }
    }

    /// Whether `node` may be a member of that hub. A node that was removed before the backup still has a certificate.
    pub(crate) fn may_include(&self, node: NodeId) -> bool {
        node.0 >= self.next_node || self.addresses.contains_key(&node.0)
    }
}

impl Probation {
    /// Reads the file. `None` if the hub is established.
    pub(crate) fn read(data: &DataDir) -> Result<Option<Probation>, NodeError> {
        data.read_json(FILE)
    }

    /// Writes the file, or deletes it for `None`. Blocks.
    pub(crate) fn store(data: &DataDir, probation: Option<&Probation>) -> Result<(), NodeError> {
        let path = data.path(FILE);
        match probation {
            Some(probation) => data.write_json(FILE, probation),
            None => remove_if_present(&path).map_err(|error| NodeError::data(&path, error)),
        }
    }
}
