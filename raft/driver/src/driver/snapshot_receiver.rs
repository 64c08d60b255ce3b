//! The follower's side of a snapshot transfer: reserves space, stages the bytes, and has them installed.
//!
//! `snapshot_transfer` calls it for each message of the leader. A transfer that gets no more bytes is closed, which ends
//! its reservation, and later its file is deleted.
//!
//! Not here: who gets space first (`storage/snapshot`).

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use fleetline_peer::pb;
use fleetline_raft_group::{NetworkSnapshot, SnapshotHandle, Vote, raft_meta};
use fleetline_snapshot::{Reservation, SnapshotError, SnapshotMeta, Staging};
use fleetline_types::{LogIndex, situation};
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::{Driver, GroupEntry};
use crate::messages;

/// The refusal of a follower that is still installing a snapshot. The leader goes on holding its log.
pub(super) const INSTALLING: &str = "a snapshot is being installed";
/// A transfer that gets no bytes for this long gives up its reservation. It can still resume.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// After this long without bytes, its file is deleted.
const ABANDONED_AFTER: Duration = Duration::from_secs(1800);
/// The interval between two checks of these limits, and between two warnings that a snapshot doesn't fit.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// How long freeing the obsolete log may take.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(60);

/// The state of a group's incoming transfer.
#[derive(Default)]
pub(crate) struct Receiving {
    incoming: Mutex<Incoming>,
    is_installing: AtomicBool,
}

#[derive(Default)]
struct Incoming {
    open: Option<(Staging, Reservation)>,
    /// An offered snapshot that the replica has already. Its bytes are dropped.
    unneeded: Option<SnapshotMeta>,
    /// When the staging file was last used. A task watches the file while this is set.
    used: Option<Instant>,
    warned: Option<Instant>,
}

impl Incoming {
    fn take(&mut self, snapshot_id: &str) -> Result<(Staging, Reservation), String> {
        let open = self.open.take_if(|(staging, _)| staging.meta().id == snapshot_id);
        open.ok_or_else(|| format!("the transfer of snapshot {snapshot_id} was not started"))
    }

    fn note_use(&mut self, entry: &Arc<GroupEntry>) {
        if self.used.replace(Instant::now()).is_none() {
            tokio::spawn(watch(Arc::downgrade(entry)));
        }
    }
}

/// A follower's response to an offered snapshot.
#[derive(Debug)]
pub(super) enum Accepted {
    /// It needs the bytes from this offset on.
    From(u64),
    /// It needs none of them.
    Unneeded,
}

/// Has a staging file from before the start deleted, unless its transfer resumes.
pub(super) async fn watch_leftover(entry: &Arc<GroupEntry>) {
    if entry.group.snapshots().dir().staged_bytes(entry.group.id()) > 0 {
        entry.receiving.incoming.lock().await.note_use(entry);
    }
}

async fn watch(entry: Weak<GroupEntry>) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Some(entry) = entry.upgrade() else { return };
        let mut incoming = entry.receiving.incoming.lock().await;
        let idle = incoming.used.map_or(Duration::MAX, |used| used.elapsed());
        if idle >= IDLE_TIMEOUT {
            incoming.open = None;
        }
        if idle >= ABANDONED_AFTER {
            incoming.used = None;
            return discard_staged(&entry).await;
        }
    }
}

async fn discard_staged(entry: &GroupEntry) {
    let snapshots = entry.group.snapshots();
    let dir = snapshots.dir().clone();
    let group = entry.group.id();
    if let Err(error) = snapshots.blocking().run(move || dir.discard_staged(group)).await {
        tracing::warn!(%group, %error, "could not delete an abandoned snapshot");
    }
}

pub(super) async fn begin(
    driver: &Driver,
    entry: &Arc<GroupEntry>,
    head: &pb::SnapshotBegin,
    meta: SnapshotMeta,
) -> Result<Accepted, String> {
    if head.snapshot_id != meta.id {
        return Err(format!("snapshot {} is announced as {}", meta.id, head.snapshot_id));
    }
    if entry.receiving.is_installing.load(Ordering::Relaxed) {
        return Err(INSTALLING.to_owned());
    }
    let mut incoming = entry.receiving.incoming.lock().await;
    if let Some(reason) = entry.group.why_stopped() {
        return Err(format!("the replica has stopped: {reason}"));
    }
    // The answer to an installation was lost, or a start has completed it. A second copy might not fit.
    let applied = *entry.group.applied().borrow();
    if applied.is_some_and(|applied| applied.index >= meta.last.index) {
        situation("a replica is offered a snapshot that it has");
        incoming.unneeded = Some(meta);
        return Ok(Accepted::Unneeded);
    }
    incoming.unneeded = None;
    let snapshots = entry.group.snapshots().clone();
    let earlier = incoming.open.take();
    let first = meta.first_retained;
    let total_bytes = head.total_bytes;
    let now = Instant::now().into_std();
    let blocking = snapshots.blocking();
    let open = move || -> Result<_, SnapshotError> {
        let (staging, _keeps_its_turn) = earlier.unzip();
        // Resuming from the file would read all of it again.
        let staging = staging.filter(|staging| *staging.meta() == meta);
        let reservation = snapshots.dir().reserve(meta.group, total_bytes, now)?;
        Ok((staging.map_or_else(|| snapshots.begin(&meta), Ok)?, reservation))
    };
    match blocking.run(open).await {
        Ok((staging, reservation)) => {
            let resume_at = staging.offset();
            if resume_at > 0 {
                situation("a broken transfer of a snapshot goes on");
            }
            incoming.open = Some((staging, reservation));
            incoming.note_use(entry);
            Ok(Accepted::From(resume_at))
        }
        Err(error) => {
            warn_of_shortage(driver, entry, &mut incoming);
            Err(refusal(driver, entry, first, error).await)
        }
    }
}

fn warn_of_shortage(driver: &Driver, entry: &GroupEntry, incoming: &mut Incoming) {
    let group = entry.group.id();
    if incoming.warned.is_none_or(|warned| warned.elapsed() >= CHECK_INTERVAL)
        && let Some(shortage) = driver.space_shortages().iter().find(|shortage| shortage.group == group)
    {
        incoming.warned = Some(Instant::now());
        tracing::error!(
            %group,
            missing_bytes = shortage.missing_bytes,
            "the replica can't catch up, because its snapshot doesn't fit on this disk; add space or lower the retention"
        );
    }
}

pub(super) async fn chunk(
    driver: &Driver,
    entry: &Arc<GroupEntry>,
    head: pb::SnapshotChunk,
    bytes: Bytes,
) -> Result<u64, String> {
    let mut incoming = entry.receiving.incoming.lock().await;
    let end = head.offset.saturating_add(bytes.len() as u64);
    if incoming.unneeded.as_ref().is_some_and(|meta| meta.id == head.snapshot_id) {
        return Ok(end);
    }
    let (mut staging, reservation) = incoming.take(&head.snapshot_id)?;
    let blocking = entry.group.snapshots().blocking();
    let (staging, written) = blocking
        .run(move || {
            // A chunk that was written but not answered comes again: it is there already.
            let written = if end > staging.offset() { staging.write(head.offset, &bytes) } else { Ok(()) };
            (staging, written)
        })
        .await;
    let received = staging.offset();
    let first = staging.meta().first_retained;
    if matches!(written, Ok(()) | Err(SnapshotError::WrongOffset { .. })) {
        incoming.open = Some((staging, reservation));
        incoming.note_use(entry);
    }
    match written {
        Ok(()) => Ok(received),
        Err(error) => Err(refusal(driver, entry, first, error).await),
    }
}

/// Builds the refusal for a leader that will retry. If the disk is full, this also frees space: entries that the
/// leader no longer has were trimmed by the group, and this replica only keeps them because it has not received the
/// trim.
async fn refusal(
    driver: &Driver,
    entry: &GroupEntry,
    first_retained: LogIndex,
    error: SnapshotError,
) -> String {
    if matches!(error, SnapshotError::DiskFull { .. }) {
        situation("a full disk has no room for a snapshot");
        let group = &entry.group;
        let applied = group.applied().borrow().map(|id| id.index);
        let free = async {
            if group.flushed() < applied {
                driver.flush_state().await?;
            }
            group.release(first_retained, RELEASE_TIMEOUT).await
        };
        if let Err(error) = free.await {
            tracing::warn!(group = %group.id(), %error, "could not free space for a snapshot");
        }
    }
    error.to_string()
}

pub(super) async fn finish(
    driver: &Driver,
    entry: &GroupEntry,
    snapshot_id: &str,
    vote: Vote,
) -> Result<pb::Vote, String> {
    // Held to the end: another leader's transfer must not replace the file that is being installed.
    let mut incoming = entry.receiving.incoming.lock().await;
    if let Some(meta) = incoming.unneeded.take_if(|meta| meta.id == snapshot_id) {
        incoming.open = None;
        discard_staged(entry).await;
        return offer(entry, vote, &meta, SnapshotHandle::Own).await;
    }
    let (staging, _reservation) = incoming.take(snapshot_id)?;
    entry.receiving.is_installing.store(true, Ordering::Relaxed);
    let installed = install(driver, entry, staging, vote).await;
    entry.receiving.is_installing.store(false, Ordering::Relaxed);
    installed
}

async fn install(
    driver: &Driver,
    entry: &GroupEntry,
    staging: Staging,
    vote: Vote,
) -> Result<pb::Vote, String> {
    let first = staging.meta().first_retained;
    let snapshots = entry.group.snapshots();
    let meta = match snapshots.blocking().run(move || staging.finish()).await {
        Ok(meta) => meta,
        Err(error) => return Err(refusal(driver, entry, first, error).await),
    };
    let vote = offer(entry, vote, &meta, SnapshotHandle::Received).await?;
    // Consensus doesn't install what it has anyway, nor what comes from a leader of the past. Left where
    // it is, the file would be installed at the next start, over a state that is further by then.
    snapshots.discard_pending().map_err(|error| error.to_string())?;
    Ok(vote)
}

/// Hands a snapshot to consensus, and returns the replica's vote.
async fn offer(
    entry: &GroupEntry,
    vote: Vote,
    meta: &SnapshotMeta,
    snapshot: SnapshotHandle,
) -> Result<pb::Vote, String> {
    let meta = raft_meta(meta).map_err(|error| error.to_string())?;
    let answer = entry.group.raft().install_full_snapshot(vote, NetworkSnapshot { meta, snapshot }).await;
    Ok(messages::vote_to_pb(&answer.map_err(|error| error.to_string())?.vote))
}
