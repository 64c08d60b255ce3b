//! Directed runs in which retention has overtaken a replica or a backup. [`CatchUp`] lists them.
//!
//! Each ends with the check of all records on all remaining nodes (`ledger.rs`), or on the restored node (`restore.rs`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use fleetline_log::NodeLog;
use fleetline_snapshot::{SnapshotDir, SnapshotOptions};
use fleetline_types::{GroupId, LogIndex, situation};
use tokio::time::{Instant, sleep};

use crate::cluster::Cluster;
use crate::ledger::{self, LedgerClients};
use crate::node::{RESERVE_BYTES, SNAPSHOTS, SimNode, text};
use crate::options::{CatchUp, LARGE_CATCH_UP_LOG, Options};
use crate::report::Report;
use crate::rng::Rng;
use crate::stream::REQUEST_TIMEOUT;
use crate::watch::Watch;
use crate::{disk_faults, recovery, restore};

/// The limit for each step. The slowest transfer takes less than a minute.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) async fn run(options: &Options, watch: &Arc<Watch>, scenario: CatchUp) -> Result<Report, String> {
    let (cluster, clients) = ledger::start_hub(options, watch).await?;
    let mut rng = cluster.rng(97);
    let run = Run { cluster: &cluster, clients: &clients, node_index: 1 + rng.below(2) };
    sleep(Duration::from_millis(3000 + rng.below(3000))).await;
    match scenario {
        CatchUp::SlowTransfer => run.slow_transfer(&mut rng).await?,
        CatchUp::SlowBackup => run.slow_backup(&mut rng).await?,
        CatchUp::SmallDisk => run.small_disk(&mut rng).await?,
        CatchUp::Interrupted | CatchUp::FailedSync | CatchUp::FullDisk => run.interrupted(&mut rng).await?,
        CatchUp::LostMajority => run.lost_majority(&mut rng).await?,
        CatchUp::Restored => {
            run.restored(&mut rng).await?;
            return Ok(LedgerClients::report(&clients, &cluster, 1));
        }
    }
    ledger::finish(&cluster, &clients).await?;
    Ok(LedgerClients::report(&clients, &cluster, 1))
}

/// Waits until `is_done` returns true. `what` describes the failure for the timeout error.
async fn wait_until(what: &str, mut is_done: impl FnMut() -> bool) -> Result<(), String> {
    let deadline = Instant::now() + STEP_TIMEOUT;
    while !is_done() {
        if Instant::now() > deadline {
            return Err(format!("liveness: {what} within {STEP_TIMEOUT:?}"));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Makes one block of a received snapshot unreadable before its installation. Returns whether there was such a
/// snapshot.
fn damage_received(node: &SimNode, rng: &mut Rng) -> bool {
    let disk = node.disk.borrow();
    let files = disk_faults::files(&disk, SNAPSHOTS);
    let Some(path) = files.iter().find(|path| path.extension().is_some_and(|kind| kind == "install")) else {
        return false;
    };
    node.disk_damaged.set(true);
    let at = rng.below(disk.contents(path).map_or(0, |bytes| bytes.len() as u64));
    disk.make_unreadable(path, at..at + 1).is_ok()
}

struct Run<'a> {
    cluster: &'a Cluster,
    clients: &'a [LedgerClients],
    /// The node that falls behind.
    node_index: u64,
}

impl Run<'_> {
    fn node(&self) -> &SimNode {
        self.cluster.node(self.node_index)
    }

    /// The last applied entry of each partition, on the node that `node_index` selects.
    fn applied(&self, node_index: impl Fn(&LedgerClients) -> Option<u64>) -> Vec<Option<LogIndex>> {
        let applied = |clients: &LedgerClients| {
            let replica = self.cluster.replica(node_index(clients)?, clients.partition)?;
            replica.group().applied().borrow().map(|id| id.index)
        };
        self.clients.iter().map(applied).collect()
    }

    /// Stops the node until all other nodes have purged their logs past the end of its log. Returns its last applied
    /// entries.
    async fn fall_behind(&self, rng: &mut Rng) -> Result<Vec<Option<LogIndex>>, String> {
        let applied = self.applied(|_| Some(self.node_index));
        let log = self.node().running().ok_or("a node doesn't run")?.log.clone();
        let groups = self.cluster.partitions().map(GroupId::of_partition);
        let ends: Vec<_> = groups.map(|group| (group, log.state(group).last.map(|id| id.index))).collect();
        self.cluster.die(self.node_index, rng.below(2) == 0, rng.next());
        wait_until("retention doesn't pass a stopped node", || {
            self.cluster.nodes.iter().filter_map(SimNode::running).all(|other| {
                ends.iter().all(|(group, end)| other.log.state(*group).purged.map(|id| id.index) > *end)
            })
        })
        .await?;
        Ok(applied)
    }

    /// Waits until this many of the node's replicas have applied the entries that their leaders had applied at the
    /// previous poll.
    async fn catches_up(&self, replicas: usize) -> Result<(), String> {
        let mut wanted = Vec::new();
        wait_until("a replica that fits on its disk doesn't catch up", || {
            let earlier =
                std::mem::replace(&mut wanted, self.applied(|clients| Some(clients.leader().ok()?.0)));
            let pairs = self.applied(|_| Some(self.node_index)).into_iter().zip(earlier);
            pairs.filter(|(has, wanted)| wanted.is_some() && has >= wanted).count() >= replicas
        })
        .await
    }

    async fn slow_transfer(&self, rng: &mut Rng) -> Result<(), String> {
        self.fall_behind(rng).await?;
        // After its transfer, the node needs the log that was written meanwhile. So its peers restart with a higher limit.
        self.cluster.catch_up_log_bytes.set(LARGE_CATCH_UP_LOG);
        for other in (0..self.cluster.count()).filter(|other| *other != self.node_index) {
            self.cluster.shut_down(other);
            self.cluster.start(other).await?;
        }
        self.cluster.start(self.node_index).await?;
        self.catches_up(self.clients.len()).await
    }

    async fn slow_backup(&self, rng: &mut Rng) -> Result<(), String> {
        let clients = &self.clients[0];
        let copied = restore::copy(self.cluster, rng, clients.partition).await;
        copied.map_err(|error| format!("liveness: a slow backup fails: {error}"))?;

        // The next backup stalls, and the disks have room for only some seconds of writes.
        self.cluster
            .nodes
            .iter()
            .try_for_each(|node| node.leave_free(2 * RESERVE_BYTES + rng.below(30_000)))?;
        let replicas = (0..self.cluster.count())
            .filter_map(|node_index| self.cluster.replica(node_index, clients.partition));
        let _holds: Vec<_> =
            replicas.map(|replica| replica.group().snapshots().holds().hold(LogIndex(0))).collect();
        for _ in 0..6 {
            let before = clients.ledger.borrow().acknowledged_count();
            sleep(REQUEST_TIMEOUT).await;
            if clients.ledger.borrow().acknowledged_count() == before {
                return Err("liveness: a stalled backup stops the writes".to_owned());
            }
        }
        Ok(())
    }

    async fn small_disk(&self, rng: &mut Rng) -> Result<(), String> {
        self.fall_behind(rng).await?;
        // From now on only the transfers take space.
        self.cluster.stop.set(true);
        sleep(REQUEST_TIMEOUT).await;
        let mut sizes = Vec::new();
        for clients in self.clients {
            let source = clients.leader()?.1.group().snapshots().archive(None).await;
            sizes.push(source.map_err(text)?.estimate_bytes());
        }
        // A small snapshot needs twice its size while it is installed.
        let largest = sizes.iter().copied().max().unwrap_or_default();
        self.node().leave_free(RESERVE_BYTES + largest * 9 / 4)?;
        self.cluster.start(self.node_index).await?;
        self.catches_up(1).await?;
        self.node().leave_free(RESERVE_BYTES + sizes.iter().sum::<u64>() * 3 / 2)?;
        self.catches_up(self.clients.len()).await?;
        self.node().disk.borrow().set_capacity(None);
        match self.cluster.watch.refused_transfer() {
            Some(reason) => Err(format!("liveness: a transfer is accepted, and refused later: {reason}")),
            None => Ok(()),
        }
    }

    /// Lets the node fall behind, and crashes it in a random phase of the transfer. Returns its last applied entries.
    async fn crash_in_transfer(&self, rng: &mut Rng) -> Result<Vec<Option<LogIndex>>, String> {
        let before = self.fall_behind(rng).await?;
        self.cluster.start(self.node_index).await?;
        let scenario = self.cluster.options.catch_up;
        let sync_fails = scenario == Some(CatchUp::FailedSync);
        if sync_fails || scenario == Some(CatchUp::FullDisk) {
            self.node().traps.set_for_installation(rng, sync_fails);
        } else {
            self.node().traps.set(rng);
        }
        if !disk_faults::loses_power(self.node(), STEP_TIMEOUT).await {
            return Err("liveness: a replica that retention has passed gets no snapshot".to_owned());
        }
        let applied = self.applied(|_| Some(self.node_index));
        self.cluster.die(self.node_index, sync_fails || rng.below(3) > 0, rng.next());
        Ok(before.into_iter().zip(applied).map(|(before, now)| before.max(now)).collect())
    }

    async fn interrupted(&self, rng: &mut Rng) -> Result<(), String> {
        self.crash_in_transfer(rng).await?;
        if self.cluster.options.catch_up == Some(CatchUp::FullDisk) {
            // No room for the snapshot's entries, or room only for an installation in steps.
            let free_bytes =
                if rng.below(2) == 0 { RESERVE_BYTES / 6 } else { RESERVE_BYTES + rng.below(10_000) };
            self.node().leave_free(free_bytes)?;
        }
        if rng.below(3) == 0 {
            disk_faults::failed_starts(self.cluster, rng, self.node_index).await?;
        } else {
            self.cluster.start(self.node_index).await?;
        }
        sleep(Duration::from_secs(2)).await;
        self.node().disk.borrow().set_capacity(None);
        self.catches_up(self.clients.len()).await
    }

    /// Makes a backup when the node has fallen behind and starts again, so that it overlaps with the node's transfer.
    async fn back_up_during_transfer(&self) -> Result<restore::Backup, String> {
        let (clients, mut rng) = (&self.clients[0], self.cluster.rng(98));
        wait_until("the node doesn't stop", || self.node().running().is_none()).await?;
        while self.node().running().is_none() {
            sleep(Duration::from_millis(1)).await;
        }
        sleep(Duration::from_millis(rng.below(1500))).await;
        let deadline = Instant::now() + STEP_TIMEOUT;
        loop {
            let known = clients.acknowledged();
            match restore::copy(self.cluster, &mut rng, clients.partition).await {
                Ok(bytes) => return Ok(restore::Backup { bytes, known }),
                Err(error) if Instant::now() > deadline => {
                    return Err(format!("liveness: a backup fails during a transfer: {error}"));
                }
                Err(_) => sleep(POLL_INTERVAL).await,
            }
        }
    }

    async fn restored(&self, rng: &mut Rng) -> Result<(), String> {
        let (_, backup) = tokio::try_join!(self.crash_in_transfer(rng), self.back_up_during_transfer())?;
        self.cluster.stop.set(true);
        let partition = self.clients[0].partition;
        let last = backup.known.keys().next_back().cloned().ok_or("no record was acknowledged")?;
        let newest = [(partition, backup.bytes.clone())].into();
        let restored = restore::restore_and_check(self.cluster, [(partition, backup)].into(), newest).await?;
        if restored.contains_key(&last) {
            Ok(())
        } else {
            Err(format!("P1: the last record before the backup isn't restored: {last}"))
        }
    }

    async fn lost_majority(&self, rng: &mut Rng) -> Result<(), String> {
        let applied = self.crash_in_transfer(rng).await?;
        let survivor = self.node();
        for other in self.cluster.nodes.iter().filter(|node| node.id != survivor.id) {
            self.cluster.decommissioned.borrow_mut().insert(other.id);
            self.cluster.die(other.id.0 - 1, true, rng.next());
        }
        self.cluster
            .placement
            .borrow_mut()
            .values_mut()
            .for_each(|nodes| *nodes = BTreeSet::from([survivor.id]));
        let durable = Arc::new(survivor.disk.borrow().crash_all_lost());
        let snapshots = SnapshotDir::open(durable, SnapshotOptions::new(SNAPSHOTS)).map_err(text)?;
        let is_damaged = rng.below(5) == 0 && damage_received(survivor, rng);
        if rng.below(3) == 0 {
            // Too little for a second copy of the snapshot.
            survivor.leave_free(RESERVE_BYTES + 20_000)?;
        }
        let kept = recovery::run(self.cluster, rng, self.node_index).await?;
        survivor.disk.borrow().set_capacity(None);
        for (clients, applied) in self.clients.iter().zip(applied) {
            let received = snapshots.pending(GroupId::of_partition(clients.partition)).map_err(text)?;
            if received.is_some() {
                situation("a recovery finds a snapshot that is being installed");
            }
            // An installation replaces the node's data, so a damaged snapshot may lose all records.
            let had = applied.max(received.map(|meta| meta.last.index)).filter(|_| !is_damaged);
            clients.ledger.borrow_mut().lose_others(had, kept[&clients.partition].map(|id| id.index));
            clients.may_lose.set(true);
            clients.retains.set(false);
        }
        self.cluster.start(self.node_index).await?;
        sleep(REQUEST_TIMEOUT).await;
        Ok(())
    }
}
