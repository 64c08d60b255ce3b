//! Faults while clients act, one after the other.
//!
//! The atlas: files rot, are emptied, or are those of an older copy, on the disks of a minority only, the same all
//! through a run. So at least one good copy of every committed entry remains, and the cluster owes us everything.
//! Everything else may hit any node, or all.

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

/// The longest absence of a node.
const AWAY_MS: u64 = 4000;
/// The longest time between two machines that an operator switches on.
const SWITCHED_ON_MS: u64 = 3000;
/// How long a leader may take to hand over.
const HAND_OVER: Duration = Duration::from_secs(1);
/// In so long retention has to make room on full disks.
const FREE_SPACE_TIMEOUT: Duration = Duration::from_secs(60);
/// In so long somebody else leads what a frozen node has led.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(20);
/// In so long every partition has to answer on a slow network.
const SLOW_NETWORK_TIMEOUT: Duration = Duration::from_secs(30);
/// More than one batch has.
const SMALL_BYTES: u64 = 1000;

/// Does faults until the time is over; gives how many.
pub(crate) async fn run(cluster: &Cluster) -> Result<u64, String> {
    run_with(cluster, async |rng: &mut Rng, aim: (Fault, u64), away: Duration| {
        one(cluster, rng, aim, away).await
    })
    .await
}

/// Like [`run`]. `strike` does each fault, and gets the place of a node and a time for its absence.
///
/// Each has a number and draws of its own: without one of them the others stay what they are, as far as the
/// cluster lets them.
pub(crate) async fn run_with(
    cluster: &Cluster,
    strike: impl AsyncFn(&mut Rng, (Fault, u64), Duration) -> Result<(), String>,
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
        // A process that is back at once is a case of its own: nobody has been elected meanwhile.
        let away = Duration::from_millis(if rng.below(4) == 0 { 0 } else { rng.below(AWAY_MS) });
        if options.only.as_ref().is_some_and(|only| !only.contains(&number)) {
            sleep(pause + away).await;
            continue;
        }
        let crashes = matches!(fault, Fault::Kill | Fault::PowerCut);
        let place = tokio::select! {
            biased;
            node = cluster.watch.weak(), if crashes => {
                situation("a node dies at a bad moment");
                sleep(Duration::from_millis(rng.below(300))).await;
                node.0 - 1
            }
            () = sleep(pause) => target(cluster, &mut rng),
        };
        cluster.watch.does(Done { number, fault, node: NodeId(place + 1), at: cluster.begun.elapsed() });
        strike(&mut rng, (fault, place), away).await?;
        done += 1;
    }
    Ok(done)
}

/// The target node, which is a leader in half of all cases.
fn target(cluster: &Cluster, rng: &mut Rng) -> u64 {
    let partition = PartitionId(rng.below(u64::from(cluster.options.partitions)) as u32);
    let place = rng.below(cluster.count());
    let any = rng.below(2) == 0;
    cluster.leader(partition).filter(|_| !any).unwrap_or(place)
}

pub(crate) async fn one(
    cluster: &Cluster,
    rng: &mut Rng,
    (fault, place): (Fault, u64),
    away: Duration,
) -> Result<(), String> {
    let leads = cluster.partitions().any(|partition| cluster.leader(partition) == Some(place));
    situation(&format!("{fault:?} hits {}", if leads { "a leader" } else { "a follower" }));
    cluster.note((format!("{fault:?}"), place));
    match fault {
        Fault::Kill | Fault::PowerCut => {
            cluster.die(place, fault == Fault::PowerCut, rng.next());
            sleep(away).await;
            cluster.start(place).await
        }
        Fault::AllPowerCut => {
            // Not each machine comes back.
            if cluster.options.operator && rng.below(2) == 0 {
                operator::burn(cluster, place);
            }
            (0..cluster.count()).for_each(|place| cluster.die(place, true, rng.next()));
            sleep(away).await;
            for place in 0..cluster.count() {
                // Somebody switches them on one after the other, and has time to give up those that are still dark.
                if cluster.options.operator {
                    sleep(Duration::from_millis(rng.below(SWITCHED_ON_MS))).await;
                }
                cluster.start(place).await?;
            }
            Ok(())
        }
        Fault::Isolate => {
            cluster.network.isolate(NodeId(place + 1));
            sleep(away).await;
            cluster.network.heal_all();
            Ok(())
        }
        Fault::OneWay => {
            for other in (0..cluster.count()).filter(|other| *other != place && rng.below(2) == 0) {
                cluster.network.cut(NodeId(place + 1), NodeId(other + 1));
            }
            sleep(away).await;
            cluster.network.heal_all();
            Ok(())
        }
        Fault::Rot => rot(cluster, rng, away).await,
        Fault::Emptied => emptied(cluster, rng, away).await,
        Fault::OldCopy => {
            let node = damaged_node(cluster, rng);
            copies::put_back(cluster, rng, node, away).await
        }
        Fault::BadBlock => {
            let node = damaged_node(cluster, rng);
            disk_faults::bad_block(cluster, rng, node, away, |_| {}).await
        }
        Fault::FailedStart => {
            cluster.die(place, rng.below(2) == 0, rng.next());
            sleep(away).await;
            disk_faults::failed_starts(cluster, rng, place).await
        }
        Fault::TransferCrash => disk_faults::transfer_crash(cluster, rng, place, away).await,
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
        Fault::SlowNetwork => slow_network(cluster, rng, away).await,
        Fault::Freeze => freeze(cluster, rng, place).await,
        Fault::SyncError => disk_faults::failed_sync(cluster, rng, place, away).await,
        Fault::DiskFull if cluster.options.retention_bytes > 0 && rng.below(2) == 0 => {
            all_disks_full(cluster, rng).await
        }
        Fault::DiskFull => {
            fill(cluster, rng, place)?;
            sleep(away).await;
            cluster.node(place).disk.borrow().set_capacity(None);
            Ok(())
        }
        Fault::HandOver => {
            for partition in cluster.partitions() {
                let Some(leader) = cluster.leader(partition) else { continue };
                let Some(replica) = cluster.replica(leader, partition) else { continue };
                let others = replica.group().status().voters.into_iter().filter(|node| node.0 != leader + 1);
                let others: Vec<NodeId> = others.collect();
                if let Some(successor) = others.get(rng.below(others.len() as u64) as usize) {
                    // One that isn't up to it stays what it is.
                    let _asked_or_not = timeout(HAND_OVER, replica.group().transfer_leader(*successor)).await;
                }
            }
            Ok(())
        }
    }
}

/// One of the nodes whose disks may lose something.
fn damaged_node<'a>(cluster: &'a Cluster, rng: &mut Rng) -> &'a SimNode {
    let options = &cluster.options;
    // Replicas that move may shrink a partition to three.
    let count = if options.moves { 1 } else { (options.voters - 1) / 2 };
    let node = cluster.node((options.seed + rng.below(count)) % options.nodes);
    node.rotten.set(true);
    node
}

/// A process stands still for seconds, or for minutes: the others go on without it.
async fn freeze(cluster: &Cluster, rng: &mut Rng, place: u64) -> Result<(), String> {
    let is_long = rng.below(8) == 0;
    let lasts = Duration::from_millis(if is_long { 20_000 + rng.below(100_000) } else { rng.below(8000) });
    let end = Instant::now() + lasts;
    let can_spare = cluster.can_spare(place);
    cluster.freeze(place);
    if is_long && can_spare {
        situation("a node is frozen for long");
        let deadline = Instant::now() + FAILOVER_TIMEOUT;
        while let Some(partition) = cluster.partitions().find(|of| cluster.leader(*of).is_none()) {
            if Instant::now() >= deadline {
                let node = place + 1;
                let seconds = FAILOVER_TIMEOUT.as_secs();
                return Err(format!(
                    "liveness: node {node} is frozen for {seconds} s, and nobody leads {partition}"
                ));
            }
            sleep(Duration::from_millis(100)).await;
        }
    }
    sleep(end.saturating_duration_since(Instant::now())).await;
    cluster.thaw(place);
    Ok(())
}

/// All links are slow for a while. Each partition that could confirm a read before has to confirm one on the slow links too.
async fn slow_network(cluster: &Cluster, rng: &mut Rng, away: Duration) -> Result<(), String> {
    let confirms = async |partition| {
        let leader = cluster.leader(partition).and_then(|place| cluster.replica(place, partition));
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
    sleep(away).await;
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

/// A node comes back with empty folders: a disk that wasn't mounted, or somebody who has cleaned up.
async fn emptied(cluster: &Cluster, rng: &mut Rng, away: Duration) -> Result<(), String> {
    let node = damaged_node(cluster, rng);
    let place = node.id.0 - 1;
    cluster.die(place, false, rng.next());
    let (log, state) = [(true, false), (false, true), (true, true)][rng.below(3) as usize];
    // Before its log was begun, an empty folder is what it had.
    if log && node.begun.get() {
        remove_files(&node.disk.borrow(), LOG)?;
    }
    if state {
        remove_files(&node.disk.borrow(), SNAPSHOTS)?;
        *node.state.borrow_mut() = SimState::default();
    }
    sleep(away).await;
    cluster.start(place).await
}

fn remove_files(disk: &MemDisk, folder: &str) -> Result<(), String> {
    let folder = Path::new(folder);
    let names = disk.list(folder).unwrap_or_default();
    let removed = names.iter().try_for_each(|name| disk.remove(&folder.join(name)));
    removed.and_then(|()| disk.sync_dir(folder)).map_err(|error| error.to_string())
}

/// Files of one disk rot: under its running node, or while it is down.
async fn rot(cluster: &Cluster, rng: &mut Rng, away: Duration) -> Result<(), String> {
    let node = damaged_node(cluster, rng);
    let place = node.id.0 - 1;
    if rng.below(2) == 0 {
        let disk = node.disk.borrow().clone();
        for _ in 0..=rng.below(3) {
            disk_faults::damage(&disk, rng, true);
        }
        return Ok(());
    }
    let earlier = ends(node);
    sleep(Duration::from_millis(rng.below(300))).await;
    let later = ends(node);
    // The mark of a sync is written with the next one. Data lost before that can't be distinguished from a torn write.
    node.running().iter().for_each(|running| running.log.rest());
    cluster.die(place, false, rng.next());
    sleep(away).await;
    let disk = node.disk.borrow().clone();
    match earlier.zip(later).filter(|_| rng.below(3) == 0) {
        Some(((path, len), (newest, now))) if path == newest && len < now => {
            situation("a disk loses writes that it had synced");
            disk.truncate(&path, len).map_err(|error| error.to_string())?;
        }
        _ => drop(disk_faults::damage(&disk, rng, false)),
    }
    cluster.start(place).await?;
    // In some cases its leader dies now: it is asked for its vote before anybody has refilled it.
    let leader = cluster.leader(PartitionId(0)).filter(|leader| *leader != place && rng.below(2) == 0);
    if let Some(leader) = leader {
        cluster.die(leader, false, rng.next());
        sleep(away).await;
        cluster.start(leader).await?;
    }
    Ok(())
}

/// The newest segment of a node's log, and how long it is.
pub(crate) fn ends(node: &SimNode) -> Option<(PathBuf, u64)> {
    let disk = node.disk.borrow();
    let path = disk_faults::segments(&disk).pop()?;
    let len = disk.contents(&path)?.len() as u64;
    Some((path, len))
}

/// From now on a disk has its reserve left and little more.
fn fill(cluster: &Cluster, rng: &mut Rng, place: u64) -> Result<(), String> {
    cluster.node(place).leave_free(RESERVE_BYTES + rng.below(8000))
}

/// All disks are full, and somebody lowers what is kept: that has to make room, though it takes entries of the
/// log to do it.
async fn all_disks_full(cluster: &Cluster, rng: &mut Rng) -> Result<(), String> {
    situation("all disks are full");
    for place in 0..cluster.count() {
        fill(cluster, rng, place)?;
    }
    let before: Vec<_> = places(cluster).filter(|(.., head, _)| head.bytes > SMALL_BYTES).collect();
    cluster.squeezed.set(true);
    let deadline = Instant::now() + FREE_SPACE_TIMEOUT;
    for (place, partition, then, first) in before {
        while places(cluster).any(|(at, of, head, begins)| {
            (at, of) == (place, partition) && (head.start <= then.start || begins <= first)
        }) {
            if Instant::now() > deadline {
                let node = place + 1;
                let replica = cluster.replica(place, partition);
                let is = replica
                    .map(|replica| (replica.head(), replica.group().flushed(), replica.group().status()));
                return Err(format!(
                    "liveness: on full disks node {node} makes no room in {partition}: {is:?}"
                ));
            }
            sleep(Duration::from_millis(100)).await;
        }
    }
    cluster.squeezed.set(false);
    cluster.nodes.iter().for_each(|node| node.disk.borrow().set_capacity(None));
    Ok(())
}

/// All replicas: where, of which partition, the ends of its stream, and where its log begins.
fn places(cluster: &Cluster) -> impl Iterator<Item = (u64, PartitionId, Head, LogIndex)> {
    let all = (0..cluster.count()).flat_map(|place| cluster.partitions().map(move |of| (place, of)));
    all.filter_map(|(place, partition)| {
        let running = cluster.node(place).running()?;
        let head = running.partition(partition)?.head();
        let begins = running.log.state(GroupId::of_partition(partition)).first_retained;
        Some((place, partition, head, begins))
    })
}
