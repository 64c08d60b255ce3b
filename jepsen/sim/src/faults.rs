//! Injects faults, one at a time, while clients are active.
//!
//! Only a minority of the disks has files corrupted, emptied or replaced by an older copy. That minority stays the same
//! throughout a run. So an intact copy of every committed entry remains, and all guarantees apply. Other faults may hit
//! any node, or all nodes. Stalls of the state stores overlap with these faults (`faults/state_stalls.rs`).

mod state_stalls;

use std::path::{Path, PathBuf};
use std::time::Duration;

use fleetline_env::Disk;
use fleetline_env::memory::MemDisk;
use fleetline_log::NodeLog;
use fleetline_raft_transport::memory::LinkFaults;
use fleetline_streams::Head;
use fleetline_types::{GroupId, LogIndex, NodeId, PartitionId, situation};
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::{Cluster, usual_links};
use crate::fault_record::Done;
use crate::node::{LOG, RESERVE_BYTES, SNAPSHOTS, SimNode};
use crate::node::{clocks, copies};
use crate::options::Fault;
use crate::rng::Rng;
use crate::state::SimState;
use crate::{disk_faults, operator};

/// The longest downtime of a node.
const DOWNTIME_MS: u64 = 4000;
/// The longest interval between two machines that an operator powers on.
const POWER_ON_INTERVAL_MS: u64 = 3000;
/// How long a leader may take to hand over.
const HAND_OVER: Duration = Duration::from_secs(1);
/// Retention must free space on full disks within this time.
const FREE_SPACE_TIMEOUT: Duration = Duration::from_secs(60);
/// The partitions that a frozen node led must have new leaders within this time.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(20);
/// Every partition must respond within this time on a slow network.
const SLOW_NETWORK_TIMEOUT: Duration = Duration::from_secs(30);
/// More than the size of one batch.
const SMALL_BYTES: u64 = 1000;

/// Injects faults and stalls until the safety phase ends. Returns the number of faults.
pub(crate) async fn run(cluster: &Cluster) -> Result<u64, String> {
    let end = Instant::now() + Duration::from_secs(cluster.options.seconds);
    let faults = run_with(cluster, async |rng: &mut Rng, aim: (Fault, u64), downtime: Duration| {
        inject(cluster, rng, aim, downtime).await
    });
    let stalls = async {
        state_stalls::run(cluster, end).await;
        Ok::<(), String>(())
    };
    // Boxed, because this future is large.
    let (done, ()) = tokio::try_join!(Box::pin(faults), stalls)?;
    Ok(done)
}

/// Like [`run`] without stalls, but `inject_fault` injects each fault. It receives the index of the target node and a
/// downtime.
///
/// Each fault has a number and its own random stream. So omitting one fault leaves the others unchanged, as far as the
/// cluster's state allows.
pub(crate) async fn run_with(
    cluster: &Cluster,
    inject_fault: impl AsyncFn(&mut Rng, (Fault, u64), Duration) -> Result<(), String>,
) -> Result<u64, String> {
    let options = &cluster.options;
    let end = Instant::now() + Duration::from_secs(options.seconds);
    let mut done = 0;
    for number in 0.. {
        if Instant::now() >= end {
            break;
        }
        if options.fault_every_ms == 0 || options.faults.is_empty() {
            sleep(Duration::from_secs(1)).await;
            continue;
        }
        let mut rng = cluster.rng(2 + (number << 32));
        let pause = Duration::from_millis(options.fault_every_ms / 2 + rng.below(options.fault_every_ms));
        let fault = options.faults[rng.below(options.faults.len() as u64) as usize];
        // An immediate restart is a separate case, because no election happens in between.
        let downtime = Duration::from_millis(if rng.below(4) == 0 { 0 } else { rng.below(DOWNTIME_MS) });
        if options.only.as_ref().is_some_and(|only| !only.contains(&number)) {
            sleep(pause + downtime).await;
            continue;
        }
        let crashes = matches!(fault, Fault::Kill | Fault::PowerCut);
        let node_index = tokio::select! {
            biased;
            node = cluster.watch.vulnerable_node(), if crashes => {
                situation("a node dies at a bad moment");
                sleep(Duration::from_millis(rng.below(300))).await;
                node.0 - 1
            }
            () = sleep(pause) => target(cluster, &mut rng),
        };
        cluster.watch.record_fault(Done {
            number,
            fault,
            node: NodeId(node_index + 1),
            at: cluster.begun.elapsed(),
        });
        inject_fault(&mut rng, (fault, node_index), downtime).await?;
        done += 1;
    }
    Ok(done)
}

/// The target node, which is a leader in half of all cases.
fn target(cluster: &Cluster, rng: &mut Rng) -> u64 {
    let partition = PartitionId(rng.below(u64::from(cluster.options.partitions)) as u32);
    let node_index = rng.below(cluster.count());
    let any = rng.below(2) == 0;
    cluster.leader(partition).filter(|_| !any).unwrap_or(node_index)
}

pub(crate) async fn inject(
    cluster: &Cluster,
    rng: &mut Rng,
    (fault, node_index): (Fault, u64),
    downtime: Duration,
) -> Result<(), String> {
    let leads = cluster.partitions().any(|partition| cluster.leader(partition) == Some(node_index));
    situation(&format!("{fault:?} hits {}", if leads { "a leader" } else { "a follower" }));
    cluster.note((format!("{fault:?}"), node_index));
    match fault {
        Fault::Kill | Fault::PowerCut => {
            cluster.die(node_index, fault == Fault::PowerCut, rng.next());
            sleep(downtime).await;
            cluster.start(node_index).await
        }
        Fault::AllPowerCut => {
            // Sometimes one machine is lost permanently.
            if cluster.options.operator && rng.below(2) == 0 {
                operator::lose_machine(cluster, node_index);
            }
            (0..cluster.count()).for_each(|node_index| cluster.die(node_index, true, rng.next()));
            sleep(downtime).await;
            for node_index in 0..cluster.count() {
                // The operator powers the machines on one by one, and has time to remove nodes that are still down.
                if cluster.options.operator {
                    sleep(Duration::from_millis(rng.below(POWER_ON_INTERVAL_MS))).await;
                }
                cluster.start(node_index).await?;
            }
            Ok(())
        }
        Fault::Isolate => {
            cluster.network.isolate(NodeId(node_index + 1));
            sleep(downtime).await;
            cluster.network.heal_all();
            Ok(())
        }
        Fault::OneWay => {
            for other in (0..cluster.count()).filter(|other| *other != node_index && rng.below(2) == 0) {
                cluster.network.cut(NodeId(node_index + 1), NodeId(other + 1));
            }
            sleep(downtime).await;
            cluster.network.heal_all();
            Ok(())
        }
        Fault::Rot => rot(cluster, rng, downtime).await,
        Fault::Emptied => emptied(cluster, rng, downtime).await,
        Fault::OldCopy => {
            let node = damaged_node(cluster, rng);
            copies::start_from_old_copy(cluster, rng, node, downtime).await
        }
        Fault::BadBlock => {
            let node = damaged_node(cluster, rng);
            disk_faults::bad_block(cluster, rng, node, downtime, |_| {}).await
        }
        Fault::FailedStart => {
            cluster.die(node_index, rng.below(2) == 0, rng.next());
            sleep(downtime).await;
            disk_faults::failed_starts(cluster, rng, node_index).await
        }
        Fault::TransferCrash => disk_faults::transfer_crash(cluster, rng, node_index, downtime).await,
        Fault::ClockStep => {
            if clocks::may_step(cluster) {
                // Always the same clock, so that most clocks are right.
                clocks::step(cluster.node(cluster.options.seed), rng);
            }
            Ok(())
        }
        Fault::Unreadable => {
            let node = damaged_node(cluster, rng);
            let partition = PartitionId(rng.below(u64::from(cluster.options.partitions)) as u32);
            node.running().iter().for_each(|running| running.store.damage(GroupId::of_partition(partition)));
            Ok(())
        }
        Fault::SlowNetwork => slow_network(cluster, rng, downtime).await,
        Fault::Freeze => freeze(cluster, rng, node_index).await,
        Fault::SyncError => disk_faults::failed_sync(cluster, rng, node_index, downtime).await,
        Fault::DiskFull if cluster.options.retention_bytes > 0 && rng.below(2) == 0 => {
            all_disks_full(cluster, rng).await
        }
        Fault::DiskFull => {
            fill(cluster, rng, node_index)?;
            sleep(downtime).await;
            cluster.node(node_index).disk.borrow().set_capacity(None);
            Ok(())
        }
        Fault::HandOver => {
            for partition in cluster.partitions() {
                let Some(leader) = cluster.leader(partition) else { continue };
                let Some(replica) = cluster.replica(leader, partition) else { continue };
                let others = replica.group().status().voters.into_iter().filter(|node| node.0 != leader + 1);
                let others: Vec<NodeId> = others.collect();
                if let Some(successor) = others.get(rng.below(others.len() as u64) as usize) {
                    // The transfer may fail, for example if the successor lags.
                    let _asked_or_not = timeout(HAND_OVER, replica.group().transfer_leader(*successor)).await;
                }
            }
            Ok(())
        }
    }
}

/// Chooses a node from the minority whose disks may lose data, and marks its disk as damaged.
fn damaged_node<'a>(cluster: &'a Cluster, rng: &mut Rng) -> &'a SimNode {
    let options = &cluster.options;
    // Replica moves may shrink a partition to three voters.
    let count = if options.moves { 1 } else { (options.voters - 1) / 2 };
    let node = cluster.node((options.seed + rng.below(count)) % options.nodes);
    node.disk_damaged.set(true);
    node
}

/// Freezes a process for seconds or minutes. The other nodes must continue without it.
async fn freeze(cluster: &Cluster, rng: &mut Rng, node_index: u64) -> Result<(), String> {
    let is_long = rng.below(8) == 0;
    let lasts = Duration::from_millis(if is_long { 20_000 + rng.below(100_000) } else { rng.below(8000) });
    let end = Instant::now() + lasts;
    let can_spare = cluster.can_spare(node_index);
    cluster.freeze(node_index);
    if is_long && can_spare {
        situation("a node is frozen for long");
        let deadline = Instant::now() + FAILOVER_TIMEOUT;
        while let Some(partition) = cluster.partitions().find(|of| cluster.leader(*of).is_none()) {
            if Instant::now() >= deadline {
                let node = node_index + 1;
                let seconds = FAILOVER_TIMEOUT.as_secs();
                return Err(format!(
                    "liveness: node {node} is frozen for {seconds} s, and {partition} has no leader"
                ));
            }
            sleep(Duration::from_millis(100)).await;
        }
    }
    sleep(end.saturating_duration_since(Instant::now())).await;
    cluster.thaw(node_index);
    Ok(())
}

/// All links are slow for a while. Each partition that could confirm a read before has to confirm one on the slow links too.
async fn slow_network(cluster: &Cluster, rng: &mut Rng, downtime: Duration) -> Result<(), String> {
    let confirms = async |partition| {
        let leader = cluster.leader(partition).and_then(|node_index| cluster.replica(node_index, partition));
        let Some(leader) = leader else { return false };
        timeout(SLOW_NETWORK_TIMEOUT, leader.group().read_barrier()).await.is_ok_and(|read| read.is_ok())
    };
    let mut served = Vec::new();
    for partition in cluster.partitions() {
        if confirms(partition).await {
            served.push(partition);
        }
    }
    let delay_min = Duration::from_millis([65, 150, 300, 600][rng.below(4) as usize]);
    let delay_max = delay_min + Duration::from_millis(50);
    cluster.network.set_all_faults(LinkFaults { delay_min, delay_max, ..LinkFaults::default() });
    sleep(downtime).await;
    let deadline = Instant::now() + SLOW_NETWORK_TIMEOUT;
    for partition in served {
        while !confirms(partition).await {
            if Instant::now() >= deadline {
                return Err(format!(
                    "liveness: {partition} confirms no read with {delay_min:?} on each link"
                ));
            }
            sleep(Duration::from_millis(100)).await;
        }
    }
    cluster.network.set_all_faults(usual_links(&cluster.options));
    Ok(())
}

/// Restarts a node with empty directories, as after a missing mount or an accidental cleanup.
async fn emptied(cluster: &Cluster, rng: &mut Rng, downtime: Duration) -> Result<(), String> {
    let node = damaged_node(cluster, rng);
    let node_index = node.id.0 - 1;
    cluster.die(node_index, false, rng.next());
    let (log, state) = [(true, false), (false, true), (true, true)][rng.below(3) as usize];
    // Until the log is initialized, the node can't distinguish an emptied directory from a new directory.
    if log && node.log_initialized.get() {
        remove_files(&node.disk.borrow(), LOG)?;
    }
    if state {
        remove_files(&node.disk.borrow(), SNAPSHOTS)?;
        *node.state.borrow_mut() = SimState::default();
    }
    sleep(downtime).await;
    cluster.start(node_index).await
}

fn remove_files(disk: &MemDisk, folder: &str) -> Result<(), String> {
    let folder = Path::new(folder);
    let names = disk.list(folder).unwrap_or_default();
    let removed = names.iter().try_for_each(|name| disk.remove(&folder.join(name)));
    removed.and_then(|()| disk.sync_dir(folder)).map_err(|error| error.to_string())
}

/// Corrupts files on one disk, while its node runs or while it is down.
async fn rot(cluster: &Cluster, rng: &mut Rng, downtime: Duration) -> Result<(), String> {
    let node = damaged_node(cluster, rng);
    let node_index = node.id.0 - 1;
    if rng.below(2) == 0 {
        let disk = node.disk.borrow().clone();
        for _ in 0..=rng.below(3) {
            disk_faults::damage(&disk, rng, true);
        }
        return Ok(());
    }
    let earlier = newest_segment(node);
    sleep(Duration::from_millis(rng.below(300))).await;
    let later = newest_segment(node);
    // The mark of a sync is written with the next one. Data lost before that can't be distinguished from a torn write.
    node.running().iter().for_each(|running| running.log.write_pending_and_mark());
    cluster.die(node_index, false, rng.next());
    sleep(downtime).await;
    let disk = node.disk.borrow().clone();
    match earlier.zip(later).filter(|_| rng.below(3) == 0) {
        Some(((path, len), (newest, now))) if path == newest && len < now => {
            situation("a disk loses writes that it had synced");
            disk.truncate(&path, len).map_err(|error| error.to_string())?;
        }
        _ => drop(disk_faults::damage(&disk, rng, false)),
    }
    cluster.start(node_index).await?;
    // Sometimes the leader dies now, so that the damaged replica is asked for its vote before it has caught up.
    let leader = cluster.leader(PartitionId(0)).filter(|leader| *leader != node_index && rng.below(2) == 0);
    if let Some(leader) = leader {
        cluster.die(leader, false, rng.next());
        sleep(downtime).await;
        cluster.start(leader).await?;
    }
    Ok(())
}

/// The path and length of the newest segment of a node's log.
pub(crate) fn newest_segment(node: &SimNode) -> Option<(PathBuf, u64)> {
    let disk = node.disk.borrow();
    let path = disk_faults::segments(&disk).pop()?;
    let len = disk.contents(&path)?.len() as u64;
    Some((path, len))
}

/// Limits a disk's free space to little more than its reserve.
fn fill(cluster: &Cluster, rng: &mut Rng, node_index: u64) -> Result<(), String> {
    cluster.node(node_index).leave_free(RESERVE_BYTES + rng.below(8000))
}

/// Fills all disks, and lowers the retention limit. Retention must free space, although a trim needs new log entries.
async fn all_disks_full(cluster: &Cluster, rng: &mut Rng) -> Result<(), String> {
    situation("all disks are full");
    for node_index in 0..cluster.count() {
        fill(cluster, rng, node_index)?;
    }
    let before: Vec<_> = replica_states(cluster).filter(|(.., head, _)| head.bytes > SMALL_BYTES).collect();
    cluster.minimal_retention.set(true);
    let deadline = Instant::now() + FREE_SPACE_TIMEOUT;
    for (node_index, partition, then, first) in before {
        while replica_states(cluster).any(|(at, of, head, begins)| {
            (at, of) == (node_index, partition) && (head.start <= then.start || begins <= first)
        }) {
            if Instant::now() > deadline {
                let node = node_index + 1;
                let replica = cluster.replica(node_index, partition);
                let status_now = replica
                    .map(|replica| (replica.head(), replica.group().flushed(), replica.group().status()));
                return Err(format!(
                    "liveness: on full disks node {node} frees no space in {partition}: {status_now:?}"
                ));
            }
            sleep(Duration::from_millis(100)).await;
        }
    }
    cluster.minimal_retention.set(false);
    cluster.nodes.iter().for_each(|node| node.disk.borrow().set_capacity(None));
    Ok(())
}

/// For each replica: the node index, the partition, the head of the stream, and the first retained log index.
fn replica_states(cluster: &Cluster) -> impl Iterator<Item = (u64, PartitionId, Head, LogIndex)> {
    let all =
        (0..cluster.count()).flat_map(|node_index| cluster.partitions().map(move |of| (node_index, of)));
    all.filter_map(|(node_index, partition)| {
        let running = cluster.node(node_index).running()?;
        let head = running.partition(partition)?.head();
        let begins = running.log.state(GroupId::of_partition(partition)).first_retained;
        Some((node_index, partition, head, begins))
    })
}
