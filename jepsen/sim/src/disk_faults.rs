//! Disk faults that take several steps: a failed sync and the reboot after it, starts that fail half way, unreadable
//! blocks, and crashes during a snapshot transfer. Also the damage that is done to a single file.
//!
//! Called by `faults.rs`, `one_node.rs` and `catch_up.rs`, which choose the node.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use fleetline_env::Disk;
use fleetline_env::memory::{FaultKind, FaultRule, MemDisk};
use fleetline_types::situation;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::Cluster;
use crate::node::{LOG, SNAPSHOTS, SimNode};
use crate::rng::Rng;

/// The unit in which a disk becomes unreadable.
const BLOCK_BYTES: u64 = 4096;
/// A start must have succeeded or failed after this long.
const START_TIMEOUT: Duration = Duration::from_secs(300);

/// The damage that was done to a file.
pub(crate) struct Damage {
    pub(crate) path: PathBuf,
    /// The file's content before the damage.
    pub(crate) before: Vec<u8>,
    /// The bytes that are changed, unreadable or gone.
    pub(crate) range: Range<u64>,
}

/// A sync fails on one node or on all, and their processes are restarted. The page cache then has data that the disk lacks,
/// until the machines are rebooted or lose their power.
pub(crate) async fn failed_sync(
    cluster: &Cluster,
    rng: &mut Rng,
    node_index: u64,
    downtime: Duration,
) -> Result<(), String> {
    let node_indexes = if rng.below(3) == 0 { 0..cluster.count() } else { node_index..node_index + 1 };
    let file = if rng.below(2) == 0 { LOG } else { ".seg" };
    for node in node_indexes
        .clone()
        .map(|node_index| cluster.node(node_index))
        .filter(|node| node.running().is_some())
    {
        node.failing.set(true);
        node.disk.borrow().inject(FaultRule::once(FaultKind::Sync, file));
    }
    sleep(Duration::from_millis(50) + downtime / 8).await;
    node_indexes.clone().for_each(|node_index| cluster.die(node_index, false, rng.next()));
    for node_index in node_indexes.clone() {
        cluster.node(node_index).failing.set(false);
        cluster.start(node_index).await?;
    }
    if rng.below(4) == 0 {
        return Ok(());
    }
    situation("a machine is rebooted after a failed sync");
    sleep(downtime).await;
    let is_orderly = rng.below(2) == 0;
    for node_index in node_indexes.clone() {
        if is_orderly { cluster.reboot(node_index) } else { cluster.die(node_index, true, rng.next()) }
    }
    for node_index in node_indexes {
        cluster.start(node_index).await?;
    }
    Ok(())
}

/// Starts a stopped node several times, each time with a fault half way, and then without a fault.
pub(crate) async fn failed_starts(cluster: &Cluster, rng: &mut Rng, node_index: u64) -> Result<(), String> {
    use FaultKind::{Open, Read, Remove, Rename, ShortWrite, Sync, SyncDir, Write};
    let node = cluster.node(node_index);
    if cluster.decommissioned.borrow().contains(&node.id) {
        return Ok(());
    }
    node.failing.set(true);
    for _ in 0..=rng.below(3) {
        if rng.below(2) == 0 {
            node.power_off_after(rng.below(24));
        } else {
            let kind =
                [Write, ShortWrite, Sync, Sync, Read, Open, Remove, Rename, SyncDir][rng.below(9) as usize];
            node.disk.borrow().inject(FaultRule::once(kind, "").after(rng.below(5)));
        }
        match timeout(START_TIMEOUT, cluster.start(node_index)).await {
            Ok(Ok(())) => _ = loses_power(node, Duration::from_millis(rng.below(100))).await,
            Ok(Err(_)) => situation("a start fails half way"),
            Err(_) => return Err(format!("liveness: the start of {} hangs after a disk error", node.id)),
        }
        let power = rng.below(2) == 0;
        match node.running() {
            Some(_) => cluster.die(node_index, power, rng.next()),
            None => node.reset(power, rng.next()),
        }
    }
    node.failing.set(false);
    cluster.start(node_index).await
}

/// Waits until the machine has stopped, at most for `limit`. Returns whether it has.
pub(crate) async fn loses_power(node: &SimNode, limit: Duration) -> bool {
    let deadline = Instant::now() + limit;
    while node.has_power() && Instant::now() < deadline {
        sleep(Duration::from_millis(1)).await;
    }
    !node.has_power()
}

/// A node stays away until retention may have passed it, and crashes in some phase of the transfer that follows.
pub(crate) async fn transfer_crash(
    cluster: &Cluster,
    rng: &mut Rng,
    node_index: u64,
    downtime: Duration,
) -> Result<(), String> {
    let node = cluster.node(node_index);
    cluster.die(node_index, false, rng.next());
    sleep(2 * downtime).await;
    cluster.start(node_index).await?;
    node.traps.set(rng);
    loses_power(node, Duration::from_secs(4)).await;
    cluster.die(node_index, rng.below(2) == 0, rng.next());
    cluster.start(node_index).await
}

/// Makes a block of a random file unreadable, while the node runs or while it is down. Calls `note` immediately. Writes
/// to the block fail, so a running node is restarted later.
pub(crate) async fn bad_block(
    cluster: &Cluster,
    rng: &mut Rng,
    node: &SimNode,
    downtime: Duration,
    note: impl FnOnce(&Damage),
) -> Result<(), String> {
    let node_index = node.id.0 - 1;
    node.running().iter().for_each(|running| running.log.write_pending_and_mark());
    if rng.below(2) == 0 {
        cluster.die(node_index, false, rng.next());
    }
    node.failing.set(true);
    let disk = node.disk.borrow().clone();
    if let Some(damage) = make_unreadable(&disk, rng) {
        note(&damage);
    }
    sleep(downtime).await;
    cluster.die(node_index, false, rng.next());
    node.failing.set(false);
    cluster.start(node_index).await
}

/// The files of a folder, without its lock.
pub(crate) fn files(disk: &MemDisk, folder: &str) -> Vec<PathBuf> {
    let names = disk.list(Path::new(folder)).unwrap_or_default();
    names.iter().filter(|name| *name != "LOCK").map(|name| Path::new(folder).join(name)).collect()
}

pub(crate) fn is_segment(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "seg")
}

/// The segments of the log, oldest first.
pub(crate) fn segments(disk: &MemDisk) -> Vec<PathBuf> {
    files(disk, LOG).into_iter().filter(|path| is_segment(path)).collect()
}

/// The kind of a file, for situations.
fn kind_of(path: &Path) -> String {
    match path.extension() {
        _ if path.starts_with(SNAPSHOTS) => "a snapshot".to_owned(),
        Some(extension) if extension == "seg" || extension == "idx" => {
            extension.to_string_lossy().into_owned()
        }
        _ if path.to_string_lossy().contains("vote") => "the votes".to_owned(),
        _ => "the mark".to_owned(),
    }
}

/// Each kind of file is equally likely, except that the newest segment is hit more often.
fn make_unreadable(disk: &MemDisk, rng: &mut Rng) -> Option<Damage> {
    let mut all = [files(disk, LOG), files(disk, SNAPSHOTS)].concat();
    all.retain(|path| disk.contents(path).is_some_and(|bytes| !bytes.is_empty()));
    let mut kinds: Vec<String> = all.iter().map(|path| kind_of(path)).collect();
    kinds.sort_unstable();
    kinds.dedup();
    let kind = kinds.get(rng.below(kinds.len() as u64) as usize)?;
    all.retain(|path| kind_of(path) == *kind);
    let any = all.swap_remove(rng.below(all.len() as u64) as usize);
    let path = segments(disk).pop().filter(|_| rng.below(3) == 0).unwrap_or(any);
    let before = disk.contents(&path)?;
    let at = rng.below(before.len() as u64);
    disk.make_unreadable(&path, at..at + 1).ok()?;
    situation(&format!("a block is unreadable: {}", kind_of(&path)));
    let start = at - at % BLOCK_BYTES;
    Some(Damage { path, before, range: start..start + BLOCK_BYTES })
}

/// Damages one file of the log: flips a bit, zeroes a range, truncates the file, or deletes it. The target is often the
/// last frames of the newest segment, where a loss looks like a write torn by a power cut.
pub(crate) fn damage(disk: &MemDisk, rng: &mut Rng, runs: bool) -> Option<Damage> {
    let files = if runs { segments(disk) } else { files(disk, LOG) };
    let newest = files.iter().rfind(|path| is_segment(path));
    let any = files.get(rng.below(files.len() as u64) as usize);
    let tail = !runs && rng.below(2) == 0;
    let path = newest.filter(|_| tail).or(any)?;
    let before = disk.contents(path).filter(|bytes| !bytes.is_empty())?;
    let len = before.len() as u64;
    let at = if tail { len - 1 - rng.below(len.min(600)) } else { rng.below(len) };
    let end = if tail { len } else { (at + 1 + rng.below(3000)).min(len) };
    let (what, range, done) = match rng.below(if runs { 4 } else { 6 }) {
        0 | 1 => ("a bit flips", at..at + 1, disk.corrupt(path, at, 1 << rng.below(8))),
        2 | 3 => ("a stretch is zero", at..end, disk.zero(path, at..end)),
        4 => ("a file is cut", at..len, disk.truncate(path, at)),
        _ if tail => ("the end of a file is cut", at..len, disk.truncate(path, at)),
        _ => ("a file is gone", 0..len, disk.remove(path).and_then(|()| disk.sync_dir(Path::new(LOG)))),
    };
    situation(&format!("{what}: {}", kind_of(path)));
    debug_assert!(done.is_ok(), "{done:?}");
    Some(Damage { path: path.clone(), before, range })
}
