//! Answers about the end of a partition, on any replica.
//!
//! A follower learns of a commit after the client has its acknowledgement, and a deposed leader may not learn of it for a
//! long time. So a replica first catches up with what a majority has confirmed. `hub` calls this for the partition's
//! properties, for the list of its consumer groups, and for the starting position of a reader.
//!
//! Invariant: an answer covers every record that was acknowledged before the question. Without a majority there is no
//! answer.
//!
//! Not here: what one replica has at the moment (`Request::LocalPartitions`, the metrics).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::stream::{HubError, ReadFrom};
use fleetline_partition::Partition;
use fleetline_raft_driver::Driver;
use fleetline_types::Offset;
use tokio::time::timeout;

/// How long a follower tries to catch up before it sends the caller to the leader.
const FOLLOWER_TIMEOUT: Duration = Duration::from_secs(2);

/// Waits until this replica has applied everything that was acknowledged before the call.
///
/// # Errors
/// `NotLeader` from a follower that can't catch up soon; `Unavailable` without a leader or a majority.
pub(crate) async fn catch_up(driver: &Arc<Driver>, partition: &Partition) -> Result<(), HubError> {
    let (leader, not_leader) = match partition.read_barrier().await {
        Err(error @ HubError::NotLeader { leader: Some(leader), .. }) => (leader, error),
        done => return done,
    };
    let group = partition.group();
    // The leader sends commits to a follower without delay only while the follower has readers.
    group.note_reader();
    let caught_up = async {
        let confirmed = driver.confirm(group.id(), &BTreeSet::from([leader]), FOLLOWER_TIMEOUT).await.ok()?;
        let mut applied = group.applied();
        applied.wait_for(|applied| *applied >= Some(confirmed.last)).await.ok().map(drop)
    };
    timeout(FOLLOWER_TIMEOUT, caught_up).await.ok().flatten().ok_or(not_leader)
}

/// Turns a starting position into an offset. A position among the records that this replica has needs no majority.
///
/// # Errors
/// Those of [`catch_up`] and of [`Partition::resolve`].
pub(crate) async fn resolve(
    driver: &Arc<Driver>,
    partition: &Partition,
    from: ReadFrom,
) -> Result<Offset, HubError> {
    let end = partition.head().next;
    let depends_on_end = match from {
        ReadFrom::Earliest => false,
        ReadFrom::Latest => true,
        ReadFrom::Offset(offset) => offset > end,
        ReadFrom::Time(_) => partition.resolve(from)? >= end,
    };
    if depends_on_end {
        catch_up(driver, partition).await?;
    }
    partition.resolve(from)
}
