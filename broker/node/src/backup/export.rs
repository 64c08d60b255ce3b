//! Streams the replicas of this node to a backup client.
//!
//! The client requests a replica's data chunk by chunk, and the source stays open between requests. Each export starts after
//! a read barrier, so it contains everything that was acknowledged before. An open export holds its entries
//! against retention. A backup can also ask for a hold that outlasts the export (`log_holds`).
//!
//! `storage/snapshot` defines the format, and `broker/backup` stores the data.

use std::sync::{Arc, Weak};
use std::time::Duration;

use fleetline_backup::{HOLD_ID_PREFIX, group_name};
use fleetline_hub::stream::HubError;
use fleetline_native::model::{ArchivePiece, ArchiveRequest};
use fleetline_raft_driver::Driver;
use fleetline_raft_group::{Group, LogHold, ProposeError};
use fleetline_snapshot::{SnapshotError, SnapshotSource};
use fleetline_types::streams::StreamCatalog;
use fleetline_types::{GroupId, LogIndex};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::backup::log_holds::BackupHolds;

/// The size of a chunk. It must fit into the header of a response.
const CHUNK_BYTES: usize = 768 << 10;
/// The maximum number of open exports. The least recently used export is closed to make room.
const EXPORTS_MAX: usize = 64;
/// An export is closed when its client has sent no request for this long. A client may pause for minutes, to keep to its
/// rate or to upload a part.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1800);
/// The interval between two checks whether an export is idle.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// How long the read barrier may take.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(10);

/// How long other nodes may take to supply a damaged entry.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(5);

/// An export in progress.
struct Export {
    group: GroupId,
    id: String,
    source: Arc<Mutex<SnapshotSource>>,
    asked: Instant,
    _held: LogHold,
}

/// The open exports of this node.
#[derive(Default)]
pub(crate) struct Exports {
    open: Arc<Mutex<Vec<Export>>>,
    holds: BackupHolds,
}

/// Closes an export once its client has given up, so that it no longer holds the log and its view.
async fn close_when_idle(open: Weak<Mutex<Vec<Export>>>, source: Weak<Mutex<SnapshotSource>>) {
    while source.strong_count() > 0 {
        tokio::time::sleep(IDLE_CHECK_INTERVAL).await;
        let Some(open) = open.upgrade() else { return };
        open.lock().retain(|open| open.asked.elapsed() < IDLE_TIMEOUT);
    }
}

/// `name` is the name of the exported group.
fn failed(error: SnapshotError, name: &str) -> HubError {
    match error {
        SnapshotError::Gone { index, .. } => HubError::Unavailable(format!(
            "{name} (entry {index} was deleted meanwhile. Retention overtakes a backup only if the node's disk is \
             nearly full: free some space there, or make the backup faster)"
        )),
        error if error.is_retryable() => HubError::Unavailable(format!("{name} ({error})")),
        error => HubError::Internal(error.to_string()),
    }
}

/// Repairs a damaged entry from other replicas. Returns `false` if no log has it any more.
async fn repaired(group: &Group, name: &str, index: LogIndex) -> Result<bool, HubError> {
    let repaired = tokio::time::timeout(REPAIR_TIMEOUT, group.is_whole(index)).await;
    let unavailable =
        |reason: String| HubError::Unavailable(format!("{name} (entry {index} is damaged here: {reason})"));
    match repaired {
        Ok(whole) => whole.map_err(|error| unavailable(error.to_string())),
        Err(_) => Err(unavailable("not all nodes with a replica answer".to_owned())),
    }
}

impl Exports {
    /// Returns the next chunk. A request that changes a backup's holds gets an empty chunk.
    ///
    /// # Errors
    /// `NotFound` if this node has no replica, or no export with this id. `Unavailable` if another node may be able to
    /// answer.
    pub(crate) async fn piece(
        &self,
        driver: &Driver,
        streams: &StreamCatalog,
        request: ArchiveRequest,
    ) -> Result<ArchivePiece, HubError> {
        if request.id.starts_with(HOLD_ID_PREFIX) {
            self.change_holds(driver, &request);
            return Ok(ArchivePiece::default());
        }
        let name = &group_name(request.group, streams.iter());
        let missing = || HubError::NotFound(format!("a replica of {name}"));
        let group = driver.group(request.group).ok_or_else(missing)?;
        // Before the rows are taken. A nearly full disk can free entries meanwhile that hold records of those rows, and the
        // backup must keep its earlier pieces with these entries.
        let kept_from = driver.log().state(request.group).first_retained;
        let source = if request.id.is_empty() {
            self.begin(&group, name, &request).await?
        } else {
            self.find(&request).ok_or_else(|| HubError::NotFound(format!("backup {}", request.id)))?
        };
        let offset = request.offset;
        let (meta, piece) = loop {
            let source = source.clone();
            let again = source.clone();
            let read = move || -> Result<_, SnapshotError> {
                let mut source = source.lock();
                let piece = source.stream_chunk(offset, CHUNK_BYTES)?;
                Ok((source.meta().clone(), piece))
            };
            let read = tokio::task::spawn_blocking(read).await;
            match read.map_err(|error| HubError::Internal(error.to_string()))? {
                Err(SnapshotError::Unavailable { index, .. }) => {
                    if !repaired(&group, name, index).await? {
                        let group = request.group;
                        tracing::error!(%group, %index, "no replica has this log entry any more, so the backup omits it");
                        again.lock().pass_over(index);
                    }
                }
                read => break read.map_err(|error| failed(error, name))?,
            }
        };
        if piece.last {
            self.open.lock().retain(|open| (open.group, &open.id) != (meta.group, &meta.id));
        }
        Ok(ArchivePiece {
            id: meta.id,
            last: meta.last,
            first: meta.first_retained,
            kept_from: kept_from.min(LogIndex(meta.last.index.0 + 1)),
            bytes: piece.bytes,
            is_last: piece.last,
        })
    }

    fn change_holds(&self, driver: &Driver, request: &ArchiveRequest) {
        let Some(last) = request.after else { return self.holds.release(&request.id) };
        // The entry itself stays too, because the next export compares its term.
        let hold = driver.group(request.group).map(|group| group.snapshots().holds().hold(last.index));
        self.holds.renew(&request.id, hold.map(|hold| (request.group, hold)));
    }

    async fn begin(
        &self,
        group: &Group,
        name: &str,
        request: &ArchiveRequest,
    ) -> Result<Arc<Mutex<SnapshotSource>>, HubError> {
        let barrier = tokio::time::timeout(BARRIER_TIMEOUT, group.read_barrier()).await;
        match barrier {
            Ok(Ok(())) => {}
            Ok(Err(ProposeError::NotLeader { .. })) | Err(_) => {
                return Err(HubError::Unavailable(name.to_owned()));
            }
            Ok(Err(error)) => return Err(HubError::Unavailable(format!("{name} ({error})"))),
        }
        let holds = group.snapshots().holds();
        let _all_held = holds.hold(LogIndex(0));
        let source = group.snapshots().archive(request.after).await.map_err(|error| failed(error, name))?;
        let held = holds.hold(source.meta().first_retained);
        let id = source.meta().id.clone();
        let source = Arc::new(Mutex::new(source));
        let asked = Instant::now();
        let mut open = self.open.lock();
        if open.len() >= EXPORTS_MAX
            && let Some(oldest) = open.iter().enumerate().min_by_key(|(_, open)| open.asked).map(|(at, _)| at)
        {
            open.remove(oldest);
        }
        // Concurrent backups that are at the same position get the same bytes.
        open.retain(|open| (open.group, &open.id) != (request.group, &id));
        open.push(Export { group: request.group, id, source: source.clone(), asked, _held: held });
        tokio::spawn(close_when_idle(Arc::downgrade(&self.open), Arc::downgrade(&source)));
        Ok(source)
    }

    fn find(&self, request: &ArchiveRequest) -> Option<Arc<Mutex<SnapshotSource>>> {
        let mut open = self.open.lock();
        let found = open.iter_mut().find(|open| (open.group, &open.id) == (request.group, &request.id))?;
        found.asked = Instant::now();
        Some(found.source.clone())
    }
}
