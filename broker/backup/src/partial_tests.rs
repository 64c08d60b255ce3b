//! Tests of backups that skip unavailable partitions.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use fleetline_native::model::{ArchivePiece, ArchiveRequest, Metadata, NodeInfo};
use fleetline_types::{GroupId, LogId, LogIndex};
use object_store::ObjectStoreExt;
use object_store::memory::InMemory;

use crate::{
    ArchiveError, Backup, Catalog, CreateOptions, Nodes, Refusal, RestoreOptions, RestoreSource, Store,
    create, list, prune, verify,
};

/// The group of partition 1.
const LOST: GroupId = GroupId(2);

/// A hub of two partitions, whose groups end at the entry `last`.
struct Hub {
    last: u64,
    unavailable: Option<GroupId>,
}

impl Nodes for Hub {
    async fn metadata(&self) -> Result<Metadata, Refusal> {
        Ok(crate::model_tests::metadata("c", 2, 0))
    }

    async fn time_ms(&self) -> Result<Option<u64>, Refusal> {
        Ok(Some(self.last))
    }

    async fn part(&self, _node: &NodeInfo, request: ArchiveRequest) -> Result<ArchivePiece, Refusal> {
        if Some(request.group) == self.unavailable {
            return Err(Refusal::Silent("no quorum".to_owned()));
        }
        let first = request.after.map_or(LogIndex(0), |after| after.index.next());
        let (last, bytes) = (LogId::new(1, self.last), Bytes::from_static(b"rows"));
        Ok(ArchivePiece { id: "x".to_owned(), last, first, kept_from: LogIndex(0), bytes, is_last: true })
    }
}

const SKIP: CreateOptions = CreateOptions {
    full: false,
    check: crate::Check::Content,
    unlimited_parts: true,
    skip_unavailable: true,
};

async fn back_up(
    store: &Store,
    time: u64,
    unavailable: Option<GroupId>,
    options: CreateOptions,
) -> Result<Backup, ArchiveError> {
    Ok(create(&Hub { last: time, unavailable }, store, None, time, options, drop).await?.backup)
}

async fn times_after_prune(store: &Store) -> Vec<u64> {
    prune(store, u64::MAX, u64::MAX, crate::Check::default(), drop).await.unwrap();
    let backups = list(store).await.unwrap();
    for backup in &backups {
        verify(store, backup).await.unwrap();
    }
    backups.iter().map(|backup| backup.made_ms).collect()
}

#[tokio::test(start_paused = true)]
async fn only_partitions_are_skipped_and_only_on_request() {
    let store: Store = Arc::new(InMemory::new());
    let error = back_up(&store, 10, Some(LOST), CreateOptions::default()).await.unwrap_err().to_string();
    assert!(error.contains("partition 1 is unavailable") && error.contains("--skip-unavailable"), "{error}");
    assert!(back_up(&store, 10, Some(GroupId::CONTROL), SKIP).await.is_err());
    assert!(list(&store).await.unwrap().is_empty());
    assert!(!back_up(&store, 10, None, SKIP).await.unwrap().is_partial());
}

#[tokio::test(start_paused = true)]
async fn the_last_copy_stands_in_and_the_last_complete_backup_stays() {
    let store: Store = Arc::new(InMemory::new());
    let complete = back_up(&store, 10, None, SKIP).await.unwrap();
    for (time, full) in [(20, false), (30, true)] {
        let partial = back_up(&store, time, Some(LOST), CreateOptions { full, ..SKIP }).await.unwrap();
        assert_eq!((partial.time_of(LOST), partial.time_of(GroupId(1))), (10, time));
        assert_eq!(partial.groups[&LOST.0], complete.groups[&LOST.0]);
        assert!(partial.second_round().is_some());
    }
    assert_eq!(times_after_prune(&store).await, [10, 30]);
    let next = back_up(&store, 40, None, SKIP).await.unwrap();
    assert_eq!(next.groups[&LOST.0].pieces.len(), 2, "it builds on the copy that stood in");
    assert_eq!(times_after_prune(&store).await, [40]);
}

#[tokio::test(start_paused = true)]
async fn a_partition_without_an_intact_copy_is_named_at_a_restore() {
    let store: Store = Arc::new(InMemory::new());
    let complete = back_up(&store, 10, None, SKIP).await.unwrap();
    let with_copy = back_up(&store, 20, Some(LOST), SKIP).await.unwrap();
    store.delete(&complete.groups[&LOST.0].pieces[0].object.as_str().into()).await.unwrap();
    let without = back_up(&store, 30, Some(LOST), SKIP).await.unwrap();
    assert!(without.lacks(LOST) && without.follows(&with_copy) && !without.replaces(&with_copy));
    let (catalog, options) = (Catalog::read(&store).await.unwrap(), RestoreOptions::default());
    let source = RestoreSource::choose(&store, &catalog, None, &options, PathBuf::new(), u32::MAX).unwrap();
    let error = source.refuse_missing_partitions().unwrap_err().to_string();
    assert!(
        error.contains("no copy of partition 1") && error.contains("--at 1970-01-01T00:00:00.010"),
        "{error}"
    );
}
