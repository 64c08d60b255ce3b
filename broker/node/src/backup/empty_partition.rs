//! Creates a partition of which a partial backup has no copy.
//!
//! The hub could create it too, but it would start at offset 0 and issue the offsets of the lost records again.

use fleetline_partition::PartitionMachine;
use fleetline_raft_group::{Remains, Replay};
use fleetline_streams::StreamLimits;
use fleetline_types::{GroupId, NodeId, PartitionId};

use crate::error::NodeError;
use crate::storage::stores::Storage;

/// Leaves the partition as if it had been restored from a copy without records. `partitions` is the hub's number of device
/// partitions.
pub(super) async fn create(
    storage: &Storage,
    partition: PartitionId,
    partitions: u32,
    node: NodeId,
) -> Result<(), NodeError> {
    let (log, store, group) = (storage.log.as_ref(), &storage.store, GroupId::of_partition(partition));
    Remains::of(log, store.as_ref(), group)?.take_over(log, node).await?;
    let stopped = || NodeError::Stopped("the log has stopped".to_owned());
    let last = log.state(group).last.ok_or_else(stopped)?;
    let machine = PartitionMachine::new(partition, partitions, StreamLimits::default(), store.clone()).0;
    Replay::begin(group, Box::new(machine), store.clone())?.apply_intact(log, Some(last))?;
    store.flush()?;
    // New replicas must get a snapshot, because no entry describes the rows that the restore writes.
    let (done, purged) = tokio::sync::oneshot::channel();
    log.purge(group, last, Box::new(move |result| drop(done.send(result))))?;
    Ok(purged.await.map_err(|_| stopped())??)
}
