//! Creates, sends and installs the snapshots of one group.
//!
//! A snapshot is the group's rows as of an applied entry, and the retained part of its log up to there. Both are read while
//! they are sent. See `storage/snapshot` for the bytes.
//!
//! For openraft, the applied state itself is this node's snapshot. Neither a purge nor a transfer writes a file at the sender,
//! so both work on a full disk. The view of the last transfer stays open for a while, so that the transfer can resume.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use fleetline_codec::{DecodeError, Reader};
use fleetline_log::{LogError, NodeLog};
use fleetline_snapshot::{SnapshotDir, SnapshotError, SnapshotSource, Staging};
use fleetline_state::{KeyKind, StateBatch, StateStore};
use fleetline_types::{GroupId, LogId, LogIndex, NodeId, mutant, situation};
use openraft::storage::RaftSnapshotBuilder;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::blocking::Blocking;
use crate::clock::real_now;
use crate::convert::{log_id_to_raft, membership_from_bytes, membership_to_bytes};
use crate::error::GroupError;
use crate::log_holds::LogHolds;
use crate::log_store::{io_error, written};
use crate::spare_entries::SpareEntries;
use crate::state_machine::{decode_applied, read_applied, read_id, write_id};
use crate::types::{NetworkSnapshot, SnapshotHandle, SnapshotMeta, StoredMembership, TypeConfig};

/// How long a running replica waits for the space to continue an installation, before it stops.
const INSTALL_SPACE_TIMEOUT: Duration = Duration::from_secs(120);
/// The interval between two looks at the free space meanwhile.
const INSTALL_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a view stays open although no replica accepts its snapshot. It keeps replaced rows on disk.
const UNUSED_VIEW_TIMEOUT: Duration = Duration::from_secs(300);

/// The snapshot of the last transfer.
#[derive(Debug)]
struct Kept {
    source: SnapshotSource,
    until: Instant,
}

/// The snapshots of one group on this node.
#[derive(Debug)]
pub struct SnapshotStore {
    group: GroupId,
    dir: SnapshotDir,
    log: Arc<dyn NodeLog>,
    store: Arc<dyn StateStore>,
    blocking: Blocking,
    kept: Mutex<Option<Kept>>,
    holds: LogHolds,
    is_installing: AtomicBool,
    spares: Option<Arc<SpareEntries>>,
}

fn failed(error: SnapshotError) -> GroupError {
    match error {
        SnapshotError::DiskFull { free_bytes, reserve_bytes } => {
            LogError::DiskFull { free_bytes, reserve_bytes }.into()
        }
        error => GroupError::Snapshot(error.to_string()),
    }
}

impl GroupError {
    /// Whether the replica can't start only because the disk has no room to install its snapshot. It can be started
    /// again when there is more space.
    pub fn waits_for_space(&self) -> bool {
        matches!(self, GroupError::Log(LogError::DiskFull { .. }))
    }
}

impl SnapshotStore {
    /// The snapshots of `group` in `dir`.
    pub fn new(
        group: GroupId,
        dir: SnapshotDir,
        log: Arc<dyn NodeLog>,
        store: Arc<dyn StateStore>,
        blocking: Blocking,
    ) -> SnapshotStore {
        let (kept, holds, is_installing) = Default::default();
        SnapshotStore { group, dir, log, store, blocking, kept, holds, is_installing, spares: None }
    }

    /// Limits the log that the leader keeps beyond the retention for an absent or slow follower. The default is 1 GiB.
    pub fn with_catch_up_log(self, bytes: u64) -> SnapshotStore {
        self.holds.limit_followers(bytes);
        self
    }

    /// Makes the group keep spare copies of its changes while it has only one voter.
    pub fn with_spares(self, spares: Arc<SpareEntries>) -> SnapshotStore {
        SnapshotStore { spares: Some(spares), ..self }
    }

    pub(crate) fn spares(&self) -> Option<&Arc<SpareEntries>> {
        self.spares.as_ref()
    }

    /// The node's snapshot directory.
    pub fn dir(&self) -> &SnapshotDir {
        &self.dir
    }

    /// The holds on the group's log. A reader of a source must hold its entries.
    pub fn holds(&self) -> &LogHolds {
        &self.holds
    }

    /// Whether the disk stays clear of its reserve, even if the log grows by twice `growth` until retention runs again.
    pub(crate) fn has_room_to_hold(&self, growth: u64) -> bool {
        let reserve = self.dir.reserve_bytes();
        let wanted = reserve.saturating_add(reserve.max(growth.saturating_mul(2)));
        mutant("a hold on the log fills the disk") || self.dir.free_bytes().is_ok_and(|free| free >= wanted)
    }

    /// See [`StateStore::stored_bytes`].
    pub(crate) async fn rows_bytes(&self) -> Option<u64> {
        let (store, group) = (self.store.clone(), self.group);
        self.blocking.run(move || store.stored_bytes(group)).await
    }

    /// Notes that `node` has installed the snapshot that ends at `last`. The log stays held while it catches up from
    /// there. The view is closed unless another transfer needs it.
    pub async fn transfer_ended(&self, node: NodeId, last: LogIndex) {
        let missing_bytes = self.log.bytes_in(self.group, last.next()..LogIndex(u64::MAX));
        self.holds.transfer_ended(node, last.next(), missing_bytes);
        if !self.holds.has_transfers() {
            self.kept.lock().take();
        }
    }

    /// Closes the kept view if retention has made it useless, or no transfer has used it.
    pub(crate) fn discard_stale(&self) {
        let is_needed = |kept: &Kept| kept.until > real_now() || self.holds.has_transfers();
        self.kept.lock().take_if(|kept| !is_needed(kept) || !self.can_send(kept.source.meta()));
    }

    /// Whether the log has all entries of a snapshot, and continues where the snapshot ends.
    fn can_send(&self, meta: &fleetline_snapshot::SnapshotMeta) -> bool {
        let log = self.log.state(self.group);
        // A snapshot that was received since may have moved the purge point beyond the one made here.
        let leaves_hole = log.purged.is_some_and(|purged| meta.last.index < purged.index);
        meta.first_retained >= log.first_retained && !leaves_hole
    }

    /// The snapshot of the last transfer, if it can still be sent.
    fn kept(&self) -> Option<SnapshotSource> {
        let source = self.kept.lock().as_ref().map(|kept| kept.source.fork());
        source.filter(|source| self.can_send(source.meta()))
    }

    /// Whether a received snapshot is being installed. Its entries count as damaged until that is done.
    pub fn is_installing(&self) -> bool {
        self.is_installing.load(Ordering::Relaxed)
    }

    /// How calls run that wait for the disk.
    pub fn blocking(&self) -> Blocking {
        self.blocking
    }

    /// The bytes of a snapshot that covers at least `covered`. Reuses the snapshot of the last transfer if possible, so that
    /// an interrupted transfer can resume.
    ///
    /// # Errors
    /// Those of the log and the state store.
    pub async fn source(&self, covered: Option<LogId>) -> Result<SnapshotSource, SnapshotError> {
        if let Some(source) = self.kept().filter(|source| Some(source.meta().last) >= covered) {
            situation("a kept snapshot is sent again");
            return Ok(source);
        }
        let source = self.archive(None).await?;
        *self.kept.lock() = Some(Kept { source: source.fork(), until: real_now() + UNUSED_VIEW_TIMEOUT });
        Ok(source)
    }

    /// The bytes of the state as it is now, with the entries behind `after`, or with all that are kept where the log
    /// doesn't have that one. Replicas that are being filled notice nothing.
    ///
    /// # Errors
    /// As [`SnapshotStore::source`].
    pub async fn archive(&self, after: Option<LogId>) -> Result<SnapshotSource, SnapshotError> {
        let _held = self.holds.hold(LogIndex(0));
        let (group, wanted) = (self.group, self.holds.wanted());
        let (log, store) = (self.log.clone(), self.store.clone());
        self.blocking.run(move || open(group, log, store.as_ref(), wanted, after)).await
    }

    /// Begins or resumes to receive a snapshot.
    ///
    /// # Errors
    /// When the disk fails, or `meta` is of another group.
    pub fn begin(&self, meta: &fleetline_snapshot::SnapshotMeta) -> Result<Staging, SnapshotError> {
        if meta.group != self.group {
            return Err(SnapshotError::Unexpected {
                path: String::new(),
                expected: format!("a snapshot of group {}", self.group),
                found: format!("one of group {}", meta.group),
            });
        }
        self.dir.begin(meta)
    }

    /// Installs a snapshot that was complete when the node last stopped. A snapshot that is older than the state is
    /// discarded, because it would roll the state back. Its installation cannot have started: an installation removes
    /// the applied row first, and nothing is applied until it ends.
    ///
    /// Returns a description of the damage if the snapshot is damaged. The rows and the log may then be a mixture of
    /// old and new data.
    ///
    /// # Errors
    /// One that [`GroupError::waits_for_space`] if the disk is too full; those of the disk, the log and the state store.
    pub(crate) async fn redo_install(&self) -> Result<Option<String>, GroupError> {
        let group = self.group;
        if !self.dir.pending_installs().map_err(failed)?.contains(&group) {
            return Ok(None);
        }
        situation("a start finds a snapshot that is to be installed");
        let (applied, _) = read_applied(self.store.as_ref(), group)?;
        let dir = self.dir.clone();
        let log = self.log.clone();
        let store = self.store.clone();
        let redo = move || {
            dir.check_install_room(group)?;
            let Some(meta) = dir.pending(group)? else { return Ok(()) };
            if applied.is_some_and(|applied| applied.index > meta.last.index) {
                return dir.discard_pending(group);
            }
            install(&dir, group, log.as_ref(), store.as_ref())
        };
        match self.blocking.run(redo).await {
            Ok(()) => Ok(None),
            Err(damage @ SnapshotError::Damaged { .. }) => Ok(Some(damage.to_string())),
            Err(error) => Err(failed(error)),
        }
    }

    /// Forgets a received snapshot that consensus did not want. Does nothing when there is none.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn discard_pending(&self) -> Result<(), GroupError> {
        self.dir.discard_pending(self.group).map_err(failed)
    }

    /// Deletes the rows and snapshots of a group that was removed from this node's log. Durable when
    /// this returns; doing it again changes nothing.
    ///
    /// # Errors
    /// When the log doesn't say that it was removed, and when the disk fails.
    pub async fn forget(&self) -> Result<(), GroupError> {
        if !self.log.state(self.group).removed {
            return Err(GroupError::Snapshot(format!("group {} was not removed from this node", self.group)));
        }
        self.kept.lock().take();
        let dir = self.dir.clone();
        let group = self.group;
        let store = self.store.clone();
        let forget = move || {
            let mut batch = StateBatch::default();
            batch.delete_group(group);
            store.write(batch)?;
            store.flush()?;
            dir.remove_group(group).map_err(failed)
        };
        self.blocking.run(forget).await
    }

    /// Has the replica forget its log and its state. It isn't running, and doesn't vote until a leader has refilled it.
    ///
    /// # Errors
    /// When the disk fails.
    pub async fn start_anew(&self) -> Result<(), GroupError> {
        written(|done| self.log.remove_group(self.group, done)).await?;
        self.forget().await
    }

    /// Makes all of the state durable.
    pub(crate) async fn flush_state(&self) -> Result<(), GroupError> {
        let store = self.store.clone();
        Ok(self.blocking.run(move || store.flush()).await?)
    }

    /// Replaces rows and log by the received snapshot. Waits a while for space, which the log frees in the background.
    pub(crate) async fn install(&self) -> Result<(), GroupError> {
        self.is_installing.store(true, Ordering::Relaxed);
        let mut given_up = None;
        loop {
            let dir = self.dir.clone();
            let group = self.group;
            let log = self.log.clone();
            let store = self.store.clone();
            let attempt = move || {
                dir.check_install_room(group)?;
                install(&dir, group, log.as_ref(), store.as_ref())
            };
            let result = self.blocking.run(attempt).await;
            let now = real_now();
            let is_full = matches!(result, Err(SnapshotError::DiskFull { .. }));
            if !is_full || now >= *given_up.get_or_insert(now + INSTALL_SPACE_TIMEOUT) {
                self.is_installing.store(false, Ordering::Relaxed);
                return result.map_err(failed);
            }
            tokio::time::sleep(INSTALL_RETRY_INTERVAL).await;
        }
    }

    /// The snapshot that a replica would be sent now: that of the last transfer if it is usable, and otherwise the applied
    /// state.
    pub(crate) fn current(
        &self,
        applied: Option<LogId>,
        membership: &StoredMembership,
    ) -> Option<NetworkSnapshot> {
        let state = own(applied?, membership.clone());
        let kept = self.kept().filter(|source| Some(source.meta().last) <= applied);
        let kept = kept.and_then(|source| raft_meta(source.meta()).ok());
        Some(kept.map_or(state, |meta| NetworkSnapshot { meta, snapshot: SnapshotHandle::Own }))
    }
}

fn install(
    dir: &SnapshotDir,
    group: GroupId,
    log: &dyn NodeLog,
    store: &dyn StateStore,
) -> Result<(), SnapshotError> {
    let installed = dir.install(group, log, store).inspect_err(|error| {
        if matches!(error, SnapshotError::DiskFull { .. }) {
            tracing::error!(%group, %error, "the disk has no room to finish installing a snapshot; free some space");
        }
    })?;
    tracing::info!(%group, last = %installed.last, "snapshot installed");
    Ok(())
}

fn own(applied: LogId, membership: StoredMembership) -> NetworkSnapshot {
    let meta = SnapshotMeta { last_log_id: Some(log_id_to_raft(applied)), last_membership: membership };
    NetworkSnapshot { meta, snapshot: SnapshotHandle::Own }
}

/// Opens a snapshot: the state as it is now, and how far that goes, from one view of the store. Entries up to
/// `after` are left out, if the log has that one. Otherwise those before `wanted` are, which the log has only because they are held.
fn open(
    group: GroupId,
    log: Arc<dyn NodeLog>,
    store: &dyn StateStore,
    wanted: LogIndex,
    after: Option<LogId>,
) -> Result<SnapshotSource, SnapshotError> {
    let mut view = store.snapshot(group)?;
    // The applied row is the first of a group.
    let applied_row = view.next_rows(1)?;
    let applied = match applied_row.first() {
        Some((KeyKind::Applied, _, row)) => decode_applied(row)?,
        _ => (None, StoredMembership::default()),
    };
    let (Some(last), membership) = applied else {
        return Err(SnapshotError::Missing {
            path: format!("of group {group}, which has applied nothing yet"),
        });
    };
    let late = u64::from(mutant("the rows of a snapshot are later than it says"));
    let last = log.log_id(group, LogIndex(last.index.0.saturating_sub(late))).unwrap_or(last);
    let known = after.filter(|after| log.log_id(group, after.index) == Some(*after));
    let first = known.map_or(wanted, |after| after.index.next());
    let first_retained = log.state(group).first_retained.max(first).min(last.index.next());
    let meta = fleetline_snapshot::SnapshotMeta {
        group,
        id: format!("{group}-{}-{}-{first_retained}", last.term, last.index),
        last,
        first_retained,
        membership: membership_to_meta(&membership),
    };
    view.seek(None)?;
    tracing::debug!(%group, %last, "snapshot made");
    SnapshotSource::of_view(meta, view, log)
}

/// openraft's form of what a snapshot covers.
///
/// # Errors
/// When its membership is of a later version.
pub fn raft_meta(meta: &fleetline_snapshot::SnapshotMeta) -> Result<SnapshotMeta, GroupError> {
    let membership = membership_from_meta(&meta.membership)
        .map_err(|error| GroupError::Snapshot(format!("membership of snapshot {}: {error}", meta.id)))?;
    Ok(SnapshotMeta { last_log_id: Some(log_id_to_raft(meta.last)), last_membership: membership })
}

fn membership_to_meta(membership: &StoredMembership) -> Bytes {
    let mut out = Vec::new();
    write_id(&mut out, membership.log_id().as_ref().map(crate::convert::log_id_from_raft));
    out.extend_from_slice(&membership_to_bytes(membership.membership()));
    out.into()
}

fn membership_from_meta(bytes: &[u8]) -> Result<StoredMembership, DecodeError> {
    let mut reader = Reader::new(bytes);
    let set_at = read_id(&mut reader)?;
    Ok(StoredMembership::new(set_at.map(log_id_to_raft), membership_from_bytes(reader.rest())?))
}

/// openraft's way to make a snapshot. Ours is there already: the state as it was applied.
pub struct AppliedState {
    pub(crate) group: GroupId,
    pub(crate) applied: Option<LogId>,
    pub(crate) membership: StoredMembership,
}

impl RaftSnapshotBuilder<TypeConfig> for AppliedState {
    type SnapshotData = SnapshotHandle;

    async fn build_snapshot(&mut self) -> Result<NetworkSnapshot, io::Error> {
        let applied =
            self.applied.ok_or_else(|| io_error(format!("group {} has applied nothing yet", self.group)))?;
        Ok(own(applied, self.membership.clone()))
    }
}
