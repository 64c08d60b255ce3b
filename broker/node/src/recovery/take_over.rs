//! The steps of `fleetline recover` on the replicas of a stopped node. The simulation runs them too.
//!
//! ```text
//! begin the journal ──► each group: take it over, or give way to a better replica ──► renumber ──► remove the journal
//! ```
//!
//! Not here: the checks, the era and the node's identity (`recovery.rs`).

use std::collections::BTreeSet;

use fleetline_env::Clock;
use fleetline_raft_group::Remains;
use fleetline_types::{GroupId, NodeId, Term};

use super::journal::Journal;
use super::renumber::{self, Renumbering};
use super::replica::Replica;
use super::survey::Plan;
use super::{refused, replay};
use crate::error::NodeError;
use crate::storage::stores::ReplicaStores;

/// More entries than the control group writes between two flushes of its state.
const LOST_CONTROL_ENTRIES_MAX: u64 = 100_000;

/// Makes a stopped node the only member of its groups. It can be repeated after a crash.
pub struct TakeOver<'a, J> {
    /// The node.
    pub node: NodeId,
    /// Its stores.
    pub storage: &'a ReplicaStores,
    /// Its data directory.
    pub journal: &'a J,
    /// Its machine's clock, from which the new terms, offsets and versions are derived.
    pub clock: &'a dyn Clock,
    /// The number of device partitions.
    pub partitions: u32,
    /// The feature level in the control state.
    pub cluster_level: u32,
    /// The other nodes are running, and continue the other groups.
    pub others_continue: bool,
}

impl<J: Journal> TakeOver<'_, J> {
    /// Takes over all groups of the only survivor.
    pub async fn run_alone(&self, groups: &[Replica]) -> Result<(), NodeError> {
        self.run(groups, &groups.iter().map(Replica::group).collect(), None).await
    }

    /// Takes over the `groups` that no `plan` gives to another survivor. `known` has all groups that the node knows.
    pub(super) async fn run(
        &self,
        groups: &[Replica],
        known: &BTreeSet<GroupId>,
        plan: Option<&Plan>,
    ) -> Result<(), NodeError> {
        let TakeOver { node: this, storage, journal, clock, others_continue, .. } = *self;
        let (log, now_ms) = (storage.log.as_ref(), clock.wall().0);
        let agreed = plan.map(Plan::shifts).unwrap_or_default();
        let numbers = Renumbering::begin(journal, clock, storage, agreed, others_continue)?;
        let mut taken_over = Vec::new();
        let mut given_up = Vec::new();
        let mut decided = BTreeSet::new();
        for replica in groups {
            replica.remove_unusable(storage).await?;
            let is_control = replica.group() == GroupId::CONTROL;
            let best = plan.and_then(|plan| plan.best_replica(replica.group()));
            let mut remains = replica.remains.clone();
            if replica.has_loss() && best.is_none_or(|best| best.node == this.0) {
                let spares = storage.spares.of_group(remains.group);
                remains = remains.restore_end(log, storage.store.as_ref(), &spares, this).await?;
            }
            let group =
                &if is_control && others_continue { outrun_learners(storage, &remains)? } else { remains };
            if best.is_some_and(|best| best.node != this.0) {
                group.give_way(log).await?;
                given_up.extend(group.last.and(group.group.partition()));
                continue;
            }
            // Backups recognise a log by its entry ids, so two recoveries from copies of one directory must not use the same
            // term.
            let voted = best.map_or(group.voted, |best| best.voted.max(group.voted)).max(Term(now_ms));
            Remains { voted, ..group.clone() }.take_over(log, this).await?;
            taken_over.extend(group.group.partition());
            decided.insert(group.group);
            if is_control && (replica.damaged > 0 || others_continue) {
                skip_damaged_control_entries(storage).await?;
            }
        }
        // Otherwise survivors that have no entry of a new partition could create it a second time, from its first placement.
        for group in plan.iter().flat_map(|plan| plan.taken_over_elsewhere(this)) {
            if log.state(group).last.is_none() {
                let (done, removed) = tokio::sync::oneshot::channel();
                log.remove_group(group, Box::new(move |result| drop(done.send(result))))?;
                removed.await.map_err(|_| refused("the log has stopped".to_owned()))??;
            }
        }
        if decided.contains(&GroupId::CONTROL) && log.doubts_unknown() {
            // The control state here is now the whole truth, so partitions that are created later were never in this log.
            let doubtful: Vec<GroupId> = known.difference(&decided).copied().collect();
            let (done, trusted) = tokio::sync::oneshot::channel();
            log.trust_unknown_groups(&doubtful, Box::new(move |result| drop(done.send(result))))?;
            trusted.await.map_err(|_| refused("the log has stopped".to_owned()))??;
        }
        numbers.renew(self.partitions, self.cluster_level, &taken_over, &given_up).await
    }
}

/// Moves the control group past all indexes that it may have lost. Its learners may have applied the lost entries, and they
/// accept a snapshot only if it is ahead of them. Likewise, running partitions follow only higher versions of a setting.
fn outrun_learners(storage: &ReplicaStores, control: &Remains) -> Result<Remains, NodeError> {
    let ReplicaStores { log, store, .. } = storage;
    if replay::apply_control(log.as_ref(), store.clone(), control.last)? {
        replay::skip_control_entries(store.clone(), LOST_CONTROL_ENTRIES_MAX)?;
        store.flush()?;
    }
    Ok(Remains::including_damage(log.as_ref(), store.as_ref(), GroupId::CONTROL)?)
}

/// Applies the control group's log and deletes it, so that Raft never reads its damaged entries.
async fn skip_damaged_control_entries(storage: &ReplicaStores) -> Result<(), NodeError> {
    let log = storage.log.as_ref();
    let Some(last) = log.state(GroupId::CONTROL).last else { return Ok(()) };
    if replay::apply_control(log, storage.store.clone(), Some(last))? {
        storage.store.flush()?;
        renumber::purge(log, GroupId::CONTROL, last).await?;
        log.retain_from(GroupId::CONTROL, last.index.next())?;
    }
    Ok(())
}
