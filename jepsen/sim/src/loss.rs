//! Unrecoverable losses at the end of some runs (P18). Either an entry loses its last intact copy, or a majority loses
//! the tail of its logs, including its votes.
//!
//! At that point, the replicas have converged and passed the usual checks. After the loss, the partition may stop or
//! refuse reads, if its errors name the loss. It must not continue with a different history. Readers must not skip lost
//! records without an error. Unaffected partitions must keep serving.
//!
//! Not here: damage that a cluster must repair (`faults.rs`).

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use fleetline_env::Disk;
use fleetline_env::memory::MemDisk;
use fleetline_log::NodeLog;
use fleetline_native::HubError;
use fleetline_types::{GroupId, NodeId, Offset, PartitionId, situation};
use tokio::time::{Instant, sleep};

use crate::account::{Stored, is_workload_device};
use crate::cluster::Cluster;
use crate::node::LOG;
use crate::rng::Rng;
use crate::stream::StreamClients;

/// How long a client tries to append to the damaged partition.
const PROBE_DURATION: Duration = Duration::from_secs(20);
/// A replica must detect and report within this time that no peer can repair it.
const LOSS_REPORT_TIMEOUT: Duration = Duration::from_secs(120);

/// Causes a permanent loss, and checks the cluster's reaction.
pub(crate) async fn run(cluster: &Cluster, streams: &[StreamClients]) -> Result<(), String> {
    let mut rng = cluster.rng(12);
    let stream = &streams[rng.below(streams.len() as u64) as usize];
    let others = streams.iter().filter(|other| other.partition != stream.partition);
    match rng.below(3) {
        0 => lose_log_tails(cluster, &mut rng, stream).await,
        _ => lose_entry(cluster, &mut rng, stream, others).await,
    }
}

fn members(cluster: &Cluster, partition: PartitionId) -> BTreeSet<NodeId> {
    cluster.placement.borrow()[&partition].clone()
}

/// A majority loses the tail of its logs: acknowledged entries, and possibly votes.
async fn lose_log_tails(cluster: &Cluster, rng: &mut Rng, stream: &StreamClients) -> Result<(), String> {
    situation("a majority loses the end of its logs");
    let members = members(cluster, stream.partition);
    let all_records = stream.read_when_caught_up(members.first().map_or(0, |node| node.0 - 1)).await?;
    stop_all(cluster, rng);
    for node in members.iter().take(members.len() / 2 + 1) {
        let node = cluster.node(node.0 - 1);
        node.disk_damaged.set(true);
        let (path, len) = crate::faults::newest_segment(node).ok_or("a log has no segment")?;
        let lost = 1 + rng.below(len.min(500));
        let cut = node.disk.borrow().truncate(&path, len - lost);
        cut.map_err(|error| error.to_string())?;
    }
    start_all(cluster).await?;
    if let Some(offset) = stream.append_probe(950, PROBE_DURATION).await {
        return Err(format!(
            "P18: a majority has lost the tail of its logs, and accepts a record at {offset}"
        ));
    }
    for node in members {
        check_readable(stream, node, &all_records, &(0..0)).await?;
    }
    Ok(())
}

/// Corrupts all copies of an entry.
async fn lose_entry(
    cluster: &Cluster,
    rng: &mut Rng,
    stream: &StreamClients,
    others: impl Iterator<Item = &StreamClients> + Clone,
) -> Result<(), String> {
    let members = members(cluster, stream.partition);
    // The restart opens a new segment in each log, so that no vote is next to the entry that will be corrupted.
    stop_all(cluster, rng);
    start_all(cluster).await?;
    stream.check_accepts_record(2).await?;
    wait_until_durable(cluster, &members, stream.partition).await?;
    let first = members.first().map_or(0, |node| node.0 - 1);
    let all_records = stream.read_when_caught_up(first).await?;
    let (lost, body) = choose_record(cluster, rng, stream, first, &all_records).await?;
    cluster.note(("lost", lost.start, lost.end));
    // Damage to a log's last frame looks like a lost tail, which rightly stops the other partitions too.
    for other in others.clone() {
        other.check_accepts_record(4).await?;
        wait_until_durable(cluster, &self::members(cluster, other.partition), other.partition).await?;
    }
    stop_all(cluster, rng);
    for node in &members {
        let node = cluster.node(node.0 - 1);
        node.disk_damaged.set(true);
        if corrupt_copies(&node.disk.borrow(), body.as_bytes(), rng) == 0 {
            return Err(format!("{} has no copy of {body}", node.id));
        }
    }
    start_all(cluster).await?;
    for other in others {
        other
            .check_accepts_record(3)
            .await
            .map_err(|error| format!("P18: {} lost an entry: {error}", stream.partition))?;
    }
    if let Some(offset) = stream.append_probe(950, PROBE_DURATION).await {
        situation("a partition takes records although an old one is lost");
        if offset < all_records.len() as u64 {
            let end = all_records.len();
            return Err(format!(
                "P18: {lost:?} are lost, and a new record is at {offset}, the end was {end}"
            ));
        }
    }
    for node in members {
        check_readable(stream, node, &all_records, &lost).await?;
    }
    Ok(())
}

pub(crate) fn stop_all(cluster: &Cluster, rng: &mut Rng) {
    let running = cluster.nodes.iter().filter_map(|node| node.running());
    // Synced data must be marked as synced, because this is not a torn write.
    running.for_each(|running| running.log.write_pending_and_mark());
    (0..cluster.count()).for_each(|node_index| cluster.die(node_index, true, rng.next()));
}

async fn start_all(cluster: &Cluster) -> Result<(), String> {
    for node_index in 0..cluster.count() {
        cluster.start(node_index).await?;
    }
    Ok(())
}

/// Waits until all members have synced the newest entry that any member has now.
async fn wait_until_durable(
    cluster: &Cluster,
    members: &BTreeSet<NodeId>,
    of: PartitionId,
) -> Result<(), String> {
    let log = |node: &NodeId| Some(cluster.node(node.0 - 1).running()?.log.state(GroupId::of_partition(of)));
    let last = members.iter().filter_map(log).filter_map(|state| state.last).map(|last| last.index).max();
    let deadline = Instant::now() + LOSS_REPORT_TIMEOUT;
    while let Some(node) = members.iter().find(|node| log(node).is_none_or(|state| state.durable < last)) {
        if Instant::now() > deadline {
            return Err(format!(
                "liveness: the disk of {node} doesn't catch up with the other replicas of {of}"
            ));
        }
        sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

/// Chooses a producer's record that the logs still hold, often a recent record. Returns the offsets of all records in
/// its entry, and its body.
async fn choose_record(
    cluster: &Cluster,
    rng: &mut Rng,
    stream: &StreamClients,
    node_index: u64,
    all_records: &[Stored],
) -> Result<(Range<u64>, String), String> {
    let replicas =
        (0..cluster.count()).filter_map(|node_index| cluster.replica(node_index, stream.partition));
    let start = replicas.map(|replica| replica.head().start.0).max().unwrap_or(0) as usize;
    let candidates: Vec<&Stored> =
        all_records[start..].iter().filter(|record| !is_workload_device(&record.device)).collect();
    let last = if rng.below(2) == 0 { candidates.len() } else { candidates.len().min(5) };
    let record = candidates
        .get(candidates.len() - 1 - rng.below(last as u64) as usize)
        .ok_or("there is no record to damage")?;
    let replica = cluster.replica(node_index, stream.partition).ok_or("a node doesn't run")?;
    let read = replica.read(Offset(record.offset), 1, Duration::ZERO).await;
    let reply = read.map_err(|error| error.to_string())?;
    let base = reply.batches.first().map_or(record.offset, |batch| batch.base_offset.0);
    Ok((base..reply.next.0, record.body.clone()))
}

/// Flips a bit in each copy of these bytes. Returns the number of copies.
fn corrupt_copies(disk: &MemDisk, bytes: &[u8], rng: &mut Rng) -> usize {
    let names = disk.list(Path::new(LOG)).unwrap_or_default();
    let mut found = 0;
    for path in names.iter().filter(|name| name.ends_with(".seg")).map(|name| Path::new(LOG).join(name)) {
        let contents = disk.contents(&path).unwrap_or_default();
        let copies = contents.windows(bytes.len()).zip(0..).filter(|(window, _)| *window == bytes);
        for at in copies.map(|(_, at)| at) {
            let at = at + rng.below(bytes.len() as u64);
            found += usize::from(disk.corrupt(&path, at, 1 << rng.below(8)).is_ok());
        }
    }
    found
}

/// Checks that readers on a node get the original records or an error, and that losses are reported to them.
async fn check_readable(
    stream: &StreamClients,
    node: NodeId,
    all_records: &[Stored],
    lost: &Range<u64>,
) -> Result<(), String> {
    let deadline = Instant::now() + LOSS_REPORT_TIMEOUT;
    let running = stream.cluster.node(node.0 - 1).running().ok_or("a node doesn't run")?;
    let replica = loop {
        if let Some(replica) = running.partition(stream.partition) {
            break replica;
        }
        if let Some(why) = running.refused(stream.partition) {
            situation("a replica doesn't start without an entry that is lost");
            return check_mentions(&why, "damaged").map_err(|error| format!("{error} (on {node})"));
        }
        if Instant::now() > deadline {
            return Err(format!("P18: no error explains why {} isn't running on {node}", stream.partition));
        }
        sleep(Duration::from_millis(500)).await;
    };
    let mut next = replica.head().start.0;
    while next < replica.head().next.0.min(all_records.len() as u64) {
        let inside = lost.contains(&next);
        match replica.read(Offset(next), 2 << 10, Duration::from_secs(1)).await {
            Ok(reply) if reply.next.0 == next && !inside => {
                return Err(format!("P18: {node} returns neither records nor an error at {next}"));
            }
            Ok(reply) if reply.next.0 == next => {
                return Err(format!("P18: {node} doesn't say that {lost:?} are lost"));
            }
            Ok(reply) => {
                let next_offset = reply.next.0;
                let records = crate::stream::records(reply, next)?;
                let expected = &all_records[next as usize..all_records.len().min(next_offset as usize)];
                if !records.iter().zip(expected).all(|(one, other)| one == other)
                    || records.len() < expected.len()
                {
                    return Err(format!("P18: at {next} {node} gives {records:?}, there was {expected:?}"));
                }
                next = next_offset;
            }
            Err(HubError::OffsetGone { start, .. }) => {
                if !inside || start.0 != lost.end {
                    return Err(format!(
                        "P18: {lost:?} are lost, and {node} leads a reader from {next} to {start}"
                    ));
                }
                situation("a reader is told that records are lost");
                next = lost.end;
            }
            Err(error) => {
                let text = error.to_string();
                if !inside {
                    return Ok(());
                }
                situation("a reader is told that records are lost");
                check_mentions(&text, &lost.start.to_string())
                    .map_err(|error| format!("{error} (on {node})"))?;
                next = lost.end;
            }
        }
    }
    Ok(())
}

/// Checks that the error `text` mentions `what`.
fn check_mentions(text: &str, what: &str) -> Result<(), String> {
    if text.contains(what) {
        Ok(())
    } else {
        Err(format!("P18: an error doesn't mention the loss ({what}): {text}"))
    }
}
