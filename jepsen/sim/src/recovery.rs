//! `fleetline recover` on a stopped node that continues alone, with crashes in between.
//!
//! The steps on each group are the product's. Their order and the journal follow `broker/node/src/recovery.rs`.
//!
//! Not here: the control group, documents, and several survivors.

use std::collections::BTreeMap;
use std::sync::Arc;

use fleetline_env::Clock;
use fleetline_log::NodeLog;
use fleetline_partition::{Replayed, Salvage, renew_numbers};
use fleetline_raft_group::{
    Blocking, Installation, Remains, SnapshotStore, finish_installation, unapplied_damage,
};
use fleetline_state::StateStore;
use fleetline_streams::after_restore::Shift;
use fleetline_types::{GroupId, LogId, Offset, PartitionId, Term, situation};
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::node::{Running, SimNode, Stores, text};
use crate::rng::Rng;

/// The last entry that a recovery has kept of each partition.
pub(crate) type Kept = BTreeMap<PartitionId, Option<LogId>>;

/// The decisions of a recovery. It is durable, and exists until the recovery has finished.
#[derive(Default)]
struct Journal {
    damaged_at: BTreeMap<PartitionId, Offset>,
    shifts: BTreeMap<PartitionId, Shift>,
}

/// Whether the health of a node without peers asks for a recovery (`broker/node/src/health/lost_data.rs`).
pub(crate) fn is_needed(cluster: &Cluster, running: &Running) -> bool {
    let log = running.log.as_ref();
    cluster.partitions().map(GroupId::of_partition).any(|group| {
        let is_damaged = || unapplied_damage(log, running.store.as_ref(), group).is_ok_and(|count| count > 0);
        log.state(group).amnesia || (running.driver.group(group).is_none() && is_damaged())
    })
}

/// Recovers the stopped node at `node_index`. Some attempts crash, and are repeated.
pub(crate) async fn run(cluster: &Cluster, rng: &mut Rng, node_index: u64) -> Result<Kept, String> {
    let node = cluster.node(node_index);
    cluster.note(("recover", node_index));
    let mut journal = None;
    let mut crashes = rng.below(3);
    loop {
        if crashes > 0 {
            crashes -= 1;
            node.power_off_after(rng.below(20 + 20 * u64::from(cluster.options.partitions)));
        }
        let result = match node.open(cluster) {
            Ok(stores) => {
                let mut attempt = Attempt { cluster, node, stores: &stores, journal: &mut journal };
                let result = attempt.run().await;
                stores.pump.abort();
                stores.log.end();
                result
            }
            Err(error) => Err(error),
        };
        let has_crashed = !node.has_power();
        node.reset(rng.below(2) == 0, rng.next());
        match result {
            Ok(kept) => {
                node.is_alone.set(true);
                return Ok(kept);
            }
            Err(_) if has_crashed => situation("a recovery crashes, and is repeated"),
            Err(error) => return Err(format!("P17: the recovery of {} fails: {error}", node.id)),
        }
    }
}

/// A stopped node's data of one group.
struct Replica {
    partition: PartitionId,
    snapshots: SnapshotStore,
    installation: Installation,
    remains: Remains,
    has_loss: bool,
}

/// One process of `fleetline recover`.
struct Attempt<'a> {
    cluster: &'a Cluster,
    node: &'a SimNode,
    stores: &'a Stores,
    journal: &'a mut Option<Journal>,
}

impl Attempt<'_> {
    async fn run(&mut self) -> Result<Kept, String> {
        let mut replicas = Vec::new();
        for partition in self.cluster.partitions() {
            replicas.push(self.inspect(partition).await?);
        }
        let has_loss = replicas.iter().any(|replica| replica.has_loss);
        if self.node.is_alone.get() && self.journal.is_none() && !has_loss {
            return Err("the node has asked for it, but there is nothing to recover".to_owned());
        }
        self.write_journal()?;
        // The operator has accepted the loss, so earlier votes and entries no longer count.
        self.stores.log.begin_era();
        self.node.history.borrow_mut().forget_peers();
        let now_ms = self.cluster.clock(self.node.id.0 - 1).wall().0;
        for Replica { snapshots, installation, remains, .. } in &replicas {
            match installation {
                Installation::Finished => {}
                Installation::Damaged => snapshots.discard_pending().map_err(text)?,
                Installation::Mixed => snapshots.start_anew().await.map_err(text)?,
            }
            let remains = Remains { voted: remains.voted.max(Term(now_ms)), ..remains.clone() };
            remains.take_over(self.stores.log.as_ref(), self.node.id).await.map_err(text)?;
        }
        self.renumber(now_ms).await?;
        Ok(replicas.iter().map(|replica| (replica.partition, replica.remains.last)).collect())
    }

    async fn inspect(&self, partition: PartitionId) -> Result<Replica, String> {
        let Stores { log, store, snapshots, .. } = self.stores;
        let group = GroupId::of_partition(partition);
        let snapshots =
            SnapshotStore::new(group, snapshots.clone(), log.clone(), store.clone(), Blocking::Inline);
        let (log, store) = (log.as_ref(), store.as_ref());
        let installation = finish_installation(&snapshots, log, store, group).await.map_err(text)?;
        let mut remains = Remains::including_damage(log, store, group).map_err(text)?;
        if installation == Installation::Mixed {
            remains = Remains { last: None, forgotten: true, ..remains };
        }
        let has_loss = remains.forgotten
            || unapplied_damage(log, store, group).map_err(text)? > 0
            || remains.last != log.state(group).last;
        Ok(Replica { partition, snapshots, installation, remains, has_loss })
    }

    /// Returns the journal for one durable change, unless the machine has lost its power.
    fn write_journal(&mut self) -> Result<&mut Journal, String> {
        self.stores.store.use_power().map_err(text)?;
        Ok(self.journal.get_or_insert_default())
    }

    async fn renumber(&mut self, now_ms: u64) -> Result<(), String> {
        let Stores { log, store, snapshots, .. } = self.stores;
        let mut applied = Vec::new();
        for partition in self.cluster.partitions() {
            let last = log.state(GroupId::of_partition(partition)).last;
            let partitions = self.cluster.options.partitions;
            let rows: Arc<dyn StateStore> = store.clone();
            let salvage = Salvage {
                log: log.as_ref(),
                store: rows,
                partition,
                partitions,
                last,
                spares: Default::default(),
                cluster_level: 1,
            };
            let known = self.journal.as_ref().and_then(|journal| journal.damaged_at.get(&partition).copied());
            let replayed = known.map_or_else(|| salvage.apply_intact(), |at| Ok(Replayed::UpToDamage(at)));
            let retained = match replayed.map_err(text)? {
                Replayed::Completely(retained) => retained,
                Replayed::StateLost => return Err(format!("the state of {partition} is lost")),
                Replayed::UpToDamage(at) => {
                    store.flush().map_err(text)?;
                    self.write_journal()?.damaged_at.insert(partition, at);
                    salvage.apply_after_loss(at).map_err(text)?
                }
            };
            applied
                .extend(last.map(|last| (partition, last, Shift::at(retained.start, retained.end, now_ms))));
        }
        let journal = self.write_journal()?;
        for (partition, _, shift) in &mut applied {
            *shift = *journal.shifts.entry(*partition).or_insert(*shift);
        }
        for (partition, _, shift) in &applied {
            renew_numbers(store.as_ref(), *partition, *shift, now_ms).map_err(text)?;
        }
        store.flush().map_err(text)?;
        for (partition, last, shift) in applied {
            let group = GroupId::of_partition(partition);
            snapshots.remove_group(group).map_err(text)?;
            let (done, purged) = tokio::sync::oneshot::channel();
            log.purge(group, last, Box::new(move |result| drop(done.send(result)))).map_err(text)?;
            purged.await.map_err(text)?.map_err(text)?;
            if shift.follows_clock(now_ms) {
                sleep(shift.time_to_pass(now_ms)).await;
            }
        }
        self.write_journal()?;
        *self.journal = None;
        Ok(())
    }
}
