//! A stopped node's replica of one group, and how a recovery describes it to the operator.

use std::collections::BTreeSet;

use fleetline_raft_group::{
    Blocking, Installation, Remains, SnapshotStore, finish_installation, unapplied_damage,
};
use fleetline_types::{GroupId, NodeId};
use futures::FutureExt;

use crate::error::NodeError;
use crate::storage::stores::ReplicaStores;

/// A replica on a stopped node.
pub struct Replica {
    /// All of it, including the entries after damaged entries.
    pub remains: Remains,
    /// The part before its first damaged entry that isn't applied. Survivors compare their replicas by this part.
    pub(super) intact: Remains,
    /// The number of damaged entries whose changes the state doesn't have.
    pub(super) damaged: u64,
    /// The log lacks entries whose changes the state has.
    is_short: bool,
    installation: Installation,
}

fn snapshots(storage: &ReplicaStores, group: GroupId) -> SnapshotStore {
    let ReplicaStores { log, store, snapshots, .. } = storage;
    SnapshotStore::new(group, snapshots.clone(), log.clone(), store.clone(), Blocking::Inline)
}

impl Replica {
    /// Like [`Replica::inspect`], with a log that has its own writer thread. Blocks.
    pub(super) fn look(storage: &ReplicaStores, group: GroupId) -> Result<Replica, NodeError> {
        let replica = Replica::inspect(storage, group).now_or_never();
        replica.expect("invariant: an inline installation blocks instead of waiting")
    }

    /// Looks at a group. An interrupted snapshot installation is finished first, and entries with a spare copy are
    /// repaired, as a start would do.
    pub async fn inspect(storage: &ReplicaStores, group: GroupId) -> Result<Replica, NodeError> {
        let log = storage.log.as_ref();
        let store = storage.store.as_ref();
        let installation = finish_installation(&snapshots(storage, group), log, store, group).await?;
        let mut remains = Remains::including_damage(log, store, group)?;
        // Reading the entries has detected their damage.
        if remains.forgotten || !log.damaged(group, 1).is_empty() {
            let spares = storage.spares.of_group(group);
            spares.repair(log, group)?;
            if remains.forgotten && remains.last == log.state(group).last {
                spares.restore_end(log, group)?;
            }
            remains = Remains::including_damage(log, store, group)?;
        }
        let damaged = unapplied_damage(log, store, group)?;
        let mut intact = if damaged > 0 { Remains::of(log, store, group)? } else { remains.clone() };
        if installation == Installation::Mixed {
            remains = Remains { last: None, forgotten: true, ..remains };
            intact = remains.clone();
        }
        let is_short = remains.last != log.state(group).last;
        Ok(Replica { remains, intact, damaged, is_short, installation })
    }

    pub(super) fn group(&self) -> GroupId {
        self.remains.group
    }

    /// Whether the replica can't continue without a leader on another node, or a recovery.
    pub fn has_loss(&self) -> bool {
        self.remains.forgotten || self.damaged > 0 || self.is_short
    }

    /// Deletes a damaged snapshot, and the replica too if that snapshot has replaced a part of it.
    pub(super) async fn remove_unusable(&self, storage: &ReplicaStores) -> Result<(), NodeError> {
        let snapshots = snapshots(storage, self.group());
        match self.installation {
            Installation::Finished => {}
            Installation::Damaged => snapshots.discard_pending()?,
            Installation::Mixed => snapshots.start_anew().await?,
        }
        Ok(())
    }

    /// The name of the group in the report.
    pub(super) fn name(&self) -> String {
        self.group().partition().map_or("control group".to_owned(), |id| format!("partition {}", id.0))
    }

    /// Describes the data that is kept and lost if node `this` continues the group.
    pub(super) fn describe(&self, this: NodeId) -> String {
        let Some(last) = self.remains.last else {
            let why = match self.installation {
                Installation::Mixed => "the copy here is a part of a damaged snapshot",
                _ => "no copy here",
            };
            return format!("{why}: starts empty, and all its devices and records are lost");
        };
        let mut text = format!("up to entry {} of term {}", last.index.0, last.term.0);
        if self.remains.forgotten {
            text.push_str("; this disk may have lost the last entries that it acknowledged");
        } else if self.remains.voters != BTreeSet::from([this]) {
            text.push_str("; may lack what the others acknowledged last");
        }
        if self.damaged > 0 {
            text += &format!("; damaged entries, whose records or changes are lost: {}", self.damaged);
        }
        if self.installation == Installation::Damaged {
            text.push_str("; a newer snapshot that this node had received is damaged");
        }
        text
    }
}
