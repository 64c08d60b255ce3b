//! `fleetline recover` on a stopped node that continues alone, with crashes in between.
//!
//! It runs the product's [`TakeOver`] on the simulated disk and clock.
//!
//! Not here: the control group, spare copies, several survivors, and `fleetline cluster recover`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use fleetline_log::NodeLog;
use fleetline_node::NodeError;
use fleetline_node::steps::{Journal, Replica, ReplicaStores, TakeOver};
use fleetline_raft_group::{SpareEntries, unapplied_damage};
use fleetline_types::{FEATURE_LEVEL, GroupId, LogId, PartitionId, situation};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::cluster::Cluster;
use crate::node::{Running, SimNode, Stores, text};
use crate::rng::Rng;
use crate::state::SimState;

/// The last entry that a recovery has kept of each partition.
pub(crate) type Kept = BTreeMap<PartitionId, Option<LogId>>;

/// The files of a recovery's journal, by name.
type Files = Mutex<BTreeMap<String, Vec<u8>>>;

/// Each change of a file is durable at once, unless the machine has lost its power.
struct SimJournal<'a> {
    files: &'a Files,
    power: &'a SimState,
}

fn malformed(error: serde_json::Error) -> NodeError {
    NodeError::Stopped(error.to_string())
}

impl Journal for SimJournal<'_> {
    fn path(&self, name: &str) -> PathBuf {
        name.into()
    }

    fn read<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, NodeError> {
        self.files.lock().get(name).map(|bytes| serde_json::from_slice(bytes)).transpose().map_err(malformed)
    }

    fn write(&self, name: &str, value: &impl Serialize) -> Result<(), NodeError> {
        self.power.use_power()?;
        self.files.lock().insert(name.to_owned(), serde_json::to_vec(value).map_err(malformed)?);
        Ok(())
    }

    fn remove(&self, name: &str) -> Result<(), NodeError> {
        self.power.use_power()?;
        self.files.lock().remove(name);
        Ok(())
    }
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
    let files = Files::default();
    let mut crashes = rng.below(3);
    loop {
        if crashes > 0 {
            crashes -= 1;
            node.power_off_after(rng.below(30 + 20 * u64::from(cluster.options.partitions)));
        }
        let result = match node.open(cluster) {
            Ok(stores) => {
                let result = attempt(cluster, node, &stores, &files).await;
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

/// One process of `fleetline recover`.
async fn attempt(cluster: &Cluster, node: &SimNode, stores: &Stores, files: &Files) -> Result<Kept, String> {
    let spares = SpareEntries::new(Arc::new(node.disk.borrow().clone()), "spares".into(), None);
    let storage = ReplicaStores {
        log: stores.log.clone(),
        store: stores.store.clone(),
        snapshots: stores.snapshots.clone(),
        spares: Arc::new(spares),
    };
    let mut replicas = Vec::new();
    for group in cluster.partitions().map(GroupId::of_partition) {
        replicas.push(Replica::inspect(&storage, group).await.map_err(text)?);
    }
    if node.is_alone.get() && files.lock().is_empty() && !replicas.iter().any(Replica::has_loss) {
        return Err("the node has asked for it, but there is nothing to recover".to_owned());
    }
    // The operator has accepted the loss, so earlier votes and entries no longer count.
    stores.log.begin_era();
    node.history.borrow_mut().forget_peers();
    let take_over = TakeOver {
        node: node.id,
        storage: &storage,
        journal: &SimJournal { files, power: &stores.store },
        clock: &cluster.clock(node.id.0 - 1),
        partitions: cluster.options.partitions,
        cluster_level: FEATURE_LEVEL,
        others_continue: false,
    };
    take_over.run_alone(&replicas).await.map_err(text)?;
    Ok(cluster.partitions().zip(replicas.iter().map(|replica| replica.remains.last)).collect())
}
