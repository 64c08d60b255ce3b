//! A backup at a random moment, the loss of all nodes, and a restore.
//!
//! ```text
//! original hub  clients and faults ── backup ── clients and faults ── checks, a newer backup ── all disks are lost
//! restored hub  one node, restored with the product's steps ── accepts records
//! ```
//!
//! Checked: records that were acknowledged before the backup began keep their offsets. No offset is assigned twice.
//! An identity that is disabled in the newer backup stays disabled.
//!
//! Not here: the storage and encryption of backups (`broker/backup`), the control group, and backups in several pieces.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::IoSlice;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use fleetline_devices::{DeviceKey, DeviceRow};
use fleetline_env::memory::{ManualClock, MemDisk};
use fleetline_env::real::RealClock;
use fleetline_env::{Clock, Disk, OpenMode};
use fleetline_log::{LogOptions, SegLog, WriterMode};
use fleetline_node::steps::{NewerAccess, Restored, copy_rows};
use fleetline_snapshot::{Chunk, SnapshotError, SnapshotReader};
use fleetline_state::KeyKind;
use fleetline_types::{GroupId, NodeId, Offset, PartitionId, TimestampMs, situation};
use prost::Message;
use tokio::time::{Instant, sleep, timeout};

use crate::account::is_workload_device;
use crate::cluster::Cluster;
use crate::loss::stop_all;
use crate::node::{LOG, RESERVE_BYTES, text};
use crate::options::Options;
use crate::rng::Rng;
use crate::state::SimState;
use crate::stream::{REQUEST_TIMEOUT, StreamClients, records};
use crate::watch::Watch;
use crate::world::plant;

/// The delay between two attempts to read a partition.
const READ_RETRY_DELAY: Duration = Duration::from_millis(200);
/// Bytes that are read at a time.
const PIECE_BYTES: usize = 1000;
/// The restored hub must accept a record within this time.
const FIRST_APPEND_TIMEOUT: Duration = Duration::from_secs(60);
/// The directory that holds a backup during the restore.
const FOLDER: &str = "/restore";
const FILE: &str = "/restore/backup";

/// The backup of a partition.
pub(crate) struct Backup {
    pub(crate) bytes: Vec<u8>,
    /// The records that were acknowledged before the backup began, and their offsets.
    pub(crate) known: BTreeMap<String, u64>,
}

/// The completed backups, by partition.
pub(crate) type Backups = Rc<RefCell<BTreeMap<PartitionId, Backup>>>;

/// Starts a backup at a random moment, and retries until it succeeds or the clients stop.
pub(crate) async fn back_up(cluster: Rc<Cluster>, streams: Vec<StreamClients>, backups: Backups) {
    let mut rng = cluster.rng(70);
    sleep(Duration::from_millis(rng.below(cluster.options.seconds * 1000))).await;
    for stream in streams {
        while !cluster.stop.get() {
            let known = stream.account.borrow().all_acknowledged();
            if let Ok(bytes) = copy(&cluster, &mut rng, stream.partition).await {
                situation("a backup is made while clients and faults go on");
                backups.borrow_mut().insert(stream.partition, Backup { bytes, known });
                break;
            }
            sleep(READ_RETRY_DELAY).await;
        }
    }
}

/// Reads the leader's replica after a read barrier, at the run's transfer rate.
pub(crate) async fn copy(
    cluster: &Cluster,
    rng: &mut Rng,
    partition: PartitionId,
) -> Result<Vec<u8>, String> {
    let node_index = cluster.leader(partition).unwrap_or_else(|| rng.below(cluster.count()));
    let hosted = cluster.replica(node_index, partition).ok_or("a node has no replica")?;
    // A request to a node that dies meanwhile is never answered.
    let barrier =
        timeout(REQUEST_TIMEOUT, hosted.read_barrier()).await.map_err(|_| "no answer".to_owned())?;
    barrier.map_err(|error| error.to_string())?;
    let snapshots = hosted.group().snapshots();
    let mut source = snapshots.archive(None).await.map_err(|error| error.to_string())?;
    let _held = snapshots.holds().hold(source.meta().first_retained);
    let mut bytes = Vec::new();
    loop {
        let piece = match source.stream_chunk(bytes.len() as u64, PIECE_BYTES) {
            Err(SnapshotError::Unavailable { index, .. }) => {
                situation("a backup comes to a damaged entry");
                let whole = timeout(REQUEST_TIMEOUT, hosted.group().is_whole(index)).await;
                let whole = whole.map_err(|_| "peers don't give a damaged entry".to_owned())?;
                if !whole.map_err(|error| error.to_string())? {
                    source.pass_over(index);
                }
                continue;
            }
            piece => piece.map_err(|error| error.to_string())?,
        };
        bytes.extend_from_slice(&piece.bytes);
        if piece.last {
            return Ok(bytes);
        }
        if let Some(pause_ms) = (1000 * piece.bytes.len() as u64).checked_div(cluster.transfer_rate()) {
            sleep(Duration::from_millis(pause_ms)).await;
        }
    }
}

/// Makes a newer backup, loses the original hub, and checks the restored hub.
pub(crate) async fn run(
    cluster: &Cluster,
    streams: &[StreamClients],
    backups: Backups,
) -> Result<(), String> {
    let backups = backups.take();
    if backups.len() < streams.len() {
        // The safety phase ended before the backup was complete.
        return Ok(());
    }
    let mut newest = BTreeMap::new();
    let mut rng = cluster.rng(73);
    for stream in streams {
        let deadline = Instant::now() + FIRST_APPEND_TIMEOUT;
        let copied = loop {
            match copy(cluster, &mut rng, stream.partition).await {
                Ok(copied) => break copied,
                Err(error) if Instant::now() > deadline => {
                    return Err(format!("liveness: a calm cluster can't be backed up: {error}"));
                }
                Err(_) => sleep(READ_RETRY_DELAY).await,
            }
        };
        newest.insert(stream.partition, copied);
    }
    restore_and_check(cluster, backups, newest).await.map(drop)
}

/// Loses all nodes, restores the `backups` with the permissions of the `newest` backups, and checks the new hub.
/// Returns the offsets of its records by their bodies.
pub(crate) async fn restore_and_check(
    cluster: &Cluster,
    backups: BTreeMap<PartitionId, Backup>,
    mut newest: BTreeMap<PartitionId, Vec<u8>>,
) -> Result<BTreeMap<String, u64>, String> {
    let end_of = |partition| {
        let replicas = (0..cluster.count()).filter_map(|node_index| cluster.replica(node_index, partition));
        replicas.map(|replica| replica.head().next).max().unwrap_or_default()
    };
    let ends: BTreeMap<PartitionId, Offset> = backups.keys().map(|id| (*id, end_of(*id))).collect();
    stop_all(cluster, &mut cluster.rng(71));
    let options = Options {
        nodes: 1,
        voters: 1,
        faults: Vec::new(),
        moves: false,
        operator: false,
        clocks_ms: 0,
        jumps: false,
        catch_up: None,
        ..cluster.options.clone()
    };
    let disk = MemDisk::default();
    let state = SimState::default();
    let bytes: BTreeMap<PartitionId, (Vec<u8>, Vec<u8>)> = backups
        .iter()
        .filter_map(|(partition, backup)| {
            Some((*partition, (backup.bytes.clone(), newest.remove(partition)?)))
        })
        .collect();
    // The restore runs like a separate process: its log has its own threads, and virtual time doesn't advance.
    let restoring = {
        let disk = disk.clone();
        let state = state.clone();
        let (mutant, now) = (cluster.options.mutant, cluster.clock(0).wall());
        std::thread::spawn(move || {
            plant(mutant);
            restore_node(&disk, &state, now, bytes)
        })
    };
    let disabled = restoring.join().map_err(|_| "the restore panics".to_owned())??;
    let restored_cluster = Cluster::new(options, Arc::new(Watch::default()));
    *restored_cluster.node(0).disk.borrow_mut() = disk;
    *restored_cluster.node(0).state.borrow_mut() = state;
    restored_cluster.node(0).log_initialized.set(true);
    restored_cluster.start(0).await?;
    let mut restored = BTreeMap::new();
    for (partition, backup) in backups {
        let (known, end) = (&backup.known, ends[&partition]);
        restored.extend(check_restored_partition(&restored_cluster, cluster, partition, known, end).await?);
    }
    situation("a hub lives again from its backup");
    for (partition, device) in disabled {
        let hosted = restored_cluster.replica(0, partition).ok_or("a restored node doesn't run")?;
        let found =
            hosted.devices().device(&DeviceKey::device(&device)).map_err(|error| error.to_string())?;
        if found.is_some_and(|row| !row.spec.disabled) {
            return Err(format!("P11: {device} was disabled, and is enabled again after a restore"));
        }
        situation("a restored hub keeps out who had lost its rights");
    }
    restored_cluster.watch.violation().map_or(Ok(restored), Err)
}

/// Devices that may not connect, by partition.
type Disabled = Vec<(PartitionId, String)>;

/// Restores the backups onto an empty node at the time `now`. Returns the devices that are disabled in the newest backup.
fn restore_node(
    disk: &MemDisk,
    state: &SimState,
    now: TimestampMs,
    backups: BTreeMap<PartitionId, (Vec<u8>, Vec<u8>)>,
) -> Result<Disabled, String> {
    let mut options = LogOptions::new(Path::new(LOG));
    (options.segment_bytes, options.cache_bytes) = (8 << 10, 16 << 10);
    (options.reserve_bytes, options.writer) = (RESERVE_BYTES, WriterMode::Thread);
    let (log, _) = SegLog::open(Arc::new(disk.clone()), Arc::new(RealClock::new()), options).map_err(text)?;
    disk.create_dir_all(Path::new(FOLDER)).map_err(text)?;
    let restored = Restored::new(Arc::new(ManualClock::new(now)), false, now.0);
    let mut disabled = Vec::new();
    for (partition, (bytes, newest)) in backups {
        let mut newer = NewerAccess::default();
        let mut last = open(disk, &newest)?;
        while let Chunk::Rows(rows) = last.next_chunk().map_err(text)? {
            for (kind, key, row) in rows {
                newer.note(kind, &key, &row).map_err(text)?;
                let is_device = kind == KeyKind::Device && !key.contains(&0);
                if is_device && DeviceRow::decode(row).is_ok_and(|row| row.spec.disabled) {
                    disabled.push((partition, String::from_utf8_lossy(&key).into_owned()));
                }
            }
        }
        let copied = fleetline_snapshot::restore(
            vec![open(disk, &bytes)?],
            None,
            log.as_ref(),
            state,
            &mut |rows, out| {
                copy_rows(GroupId::of_partition(partition), rows, out);
                Ok(())
            },
        );
        let last_entry = copied.map_err(text)?.last.index.0;
        restored.partition(state, partition, Some(newer), last_entry).map_err(text)?;
    }
    disk.remove(Path::new(FILE)).map_err(text)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    let shifts = restored.shifts();
    runtime
        .map_err(text)?
        .block_on(restored.finish(log.as_ref(), state, NodeId(1), &shifts))
        .map_err(text)?;
    Ok(disabled)
}

fn open(disk: &MemDisk, bytes: &[u8]) -> Result<SnapshotReader, String> {
    let path = Path::new(FILE);
    // An open reader keeps its handle to the removed file.
    drop(disk.remove(path));
    let file = disk.open(path, OpenMode::CreateNew).map_err(|error| error.to_string())?;
    file.write_at(0, &[IoSlice::new(bytes)]).map_err(|error| error.to_string())?;
    SnapshotReader::verified(path, &file).map_err(|error| error.to_string())
}

/// Checks that a restored partition has the acknowledged records, and accepts new records. The lost hub has issued the
/// offsets before `lost_end`.
async fn check_restored_partition(
    restored_cluster: &Rc<Cluster>,
    original: &Cluster,
    partition: PartitionId,
    known: &BTreeMap<String, u64>,
    lost_end: Offset,
) -> Result<BTreeMap<String, u64>, String> {
    let clients = StreamClients::new(restored_cluster, partition);
    let new = clients
        .append_probe(960, FIRST_APPEND_TIMEOUT)
        .await
        .ok_or("liveness: a restored partition accepts no record")?;
    let hosted = restored_cluster.replica(0, partition).ok_or("a restored node doesn't run")?;
    let start = hosted.head().start.0;
    let mut restored_offsets: BTreeMap<String, u64> = BTreeMap::new();
    let mut from = start;
    while from < hosted.head().next.0 {
        let reply =
            hosted.read(Offset(from), 64 << 10, Duration::ZERO).await.map_err(|error| error.to_string())?;
        let next = reply.next.0;
        let found = records(reply, from)?;
        restored_offsets.extend(
            found
                .into_iter()
                .filter(|one| !is_workload_device(&one.device))
                .map(|one| (one.body, one.offset)),
        );
        from = next;
    }
    if new < lost_end.0 {
        return Err(format!(
            "P3: after a restore offset {new} is assigned, although the lost hub had reached {lost_end}"
        ));
    }
    // Retention may have deleted the oldest records before the backup.
    let mut in_order: Vec<(&u64, &String)> = known.iter().map(|(body, offset)| (offset, body)).collect();
    in_order.sort_unstable();
    let first =
        in_order.iter().position(|(_, body)| restored_offsets.contains_key(*body)).unwrap_or(in_order.len());
    for (offset, body) in &in_order[first..] {
        let Some(now) = restored_offsets.get(*body) else {
            return Err(format!(
                "P1: {body} was acknowledged at {offset} before the backup, and isn't restored"
            ));
        };
        if now != *offset {
            return Err(format!("P46: {body} was acknowledged at {offset}, and is restored at {now}"));
        }
    }
    if first == in_order.len() && original.options.retention_bytes == 0 && !in_order.is_empty() {
        return Err("P1: a restored partition has no record from before the backup".to_owned());
    }
    Ok(restored_offsets)
}
