//! Encryption at rest for the log, the state store and snapshots of a node that has a data key.

use std::collections::BTreeSet;
use std::sync::Arc;

use fleetline_cluster::TOPIC_PARTITIONS_MAX;
use fleetline_devices::GuardedAppend;
use fleetline_env::Disk;
use fleetline_log::{LogEntry, NodeLog};
use fleetline_seal::{SealedDisk, SealedLog, SealedState, is_wrong_secret, reseal};
use fleetline_state::rocks::RocksState;
use fleetline_state::{StateError, StateStore};
use fleetline_streams::StreamCommand;
use fleetline_types::{GroupId, PartitionId};

use crate::error::NodeError;
use crate::storage::data_dir::DataDir;
use crate::storage::data_key::WHOLE;
use crate::storage::files::write_atomically;

/// Record batches contain no credentials, and make up nearly all of the log.
pub(super) fn is_batch(group: GroupId, entry: &LogEntry) -> bool {
    let command = || StreamCommand::decode(&entry.payload.head);
    let is_append = || matches!(command(), Ok(StreamCommand::Append { .. }));
    group != GroupId::CONTROL && (GuardedAppend::is_head(&entry.payload.head) || is_append())
}

/// The log, the state store, and the disk for snapshots.
pub(crate) type Stores = (Arc<dyn NodeLog>, Arc<dyn StateStore>, Arc<dyn Disk>);

/// Wraps the stores in encryption if the directory has a data key. Existing state and snapshots are encrypted first.
///
/// # Errors
/// If the stores were encrypted with another secret, and the errors of the state store.
pub(crate) fn encrypt_stores(
    data: &DataDir,
    partitions: u32,
    log: Arc<dyn NodeLog>,
    rows: Arc<RocksState>,
    disk: Arc<dyn Disk>,
) -> Result<Stores, NodeError> {
    let Some(sealer) = data.sealer() else { return Ok((log, rows, disk)) };
    if is_wrong_secret(sealer, log.as_ref(), &*rows) {
        let text = "it is not the secret that this directory was encrypted with; put back the original files data-key and \
             data-key.copy";
        return Err(NodeError::data(&data.path("data-key"), text));
    }
    let state = SealedState::new(rows.clone(), sealer.clone());
    let disk = SealedDisk::new(disk, sealer.clone());
    if !data.path(WHOLE).exists()
        && seal_stored(data, stored_groups(partitions, log.as_ref()), &rows, &state, &disk)?
    {
        write_atomically(&data.path(WHOLE), b"", 0o600)?;
    }
    let log = SealedLog::new(log, sealer.clone(), is_batch);
    Ok((Arc::new(log), Arc::new(state), Arc::new(disk)))
}

/// All groups that may have rows on this node.
fn stored_groups(partitions: u32, log: &dyn NodeLog) -> BTreeSet<GroupId> {
    let topics = (0..TOPIC_PARTITIONS_MAX).map(PartitionId::of_topics);
    let fixed = (0..partitions).map(PartitionId).chain(topics).map(GroupId::of_partition);
    fixed.chain([GroupId::CONTROL]).chain(log.groups()).collect()
}

/// Returns `false` if some data is left for the next start.
fn seal_stored(
    data: &DataDir,
    groups: BTreeSet<GroupId>,
    rows: &RocksState,
    state: &SealedState,
    disk: &SealedDisk,
) -> Result<bool, NodeError> {
    let mut left = None;
    for group in groups {
        match reseal(rows, state, group) {
            // The replica will be rebuilt.
            Err(StateError::Damaged(reason)) if group != GroupId::CONTROL => left = Some(reason),
            sealed => sealed?,
        }
    }
    state.flush()?;
    // Until the compaction, the unencrypted rows are still in the store's files.
    if let Err(error) = rows.compact() {
        left = Some(error.to_string());
    }
    // This replaces the unencrypted tables in the spare copy too.
    if let Err(error) = state.flush() {
        left = Some(error.to_string());
    }
    if let Err(error) = disk.seal_folder(&data.path("snapshots")) {
        left = Some(error.to_string());
    }
    for entry in std::fs::read_dir(data.path("")).into_iter().flatten().flatten() {
        if entry.file_name().to_string_lossy().starts_with("state.damaged-") {
            tracing::warn!(path = %entry.path().display(), "this damaged state store may contain unencrypted keys; delete it");
        }
    }
    if let Some(reason) = &left {
        tracing::warn!(reason, "some secrets are still unencrypted; the next start tries again");
    }
    Ok(left.is_none())
}
