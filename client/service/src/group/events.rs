//! The events and errors that a group's member reports to the application.

use fleetline_types::{Offset, PartitionId};
use thiserror::Error;

use crate::consumer::ReceivedBatch;
use crate::error::ClientError;

/// An event that a group member receives.
#[derive(Debug)]
#[allow(clippy::exhaustive_enums, reason = "applications match all its variants")]
pub enum GroupEvent {
    /// The member owns the partition from now on; reading begins at `next` (`None`: no checkpoint
    /// yet, so where the options say).
    Assigned {
        /// The partition.
        partition: PartitionId,
        /// The checkpoint.
        next: Option<Offset>,
    },
    /// Records of an owned partition, in order.
    Batch(ReceivedBatch),
    /// Records were removed by retention or lost to disk damage before the group read them. Reading continues at `start`.
    Gap {
        /// The partition.
        partition: PartitionId,
        /// The first record that is gone. It is 0 if the group's start in the partition can't be determined.
        asked: Offset,
        /// The offset at which reading continues.
        start: Offset,
    },
    /// The partition is wanted elsewhere. Finish what was given of it and store a checkpoint, then
    /// call `next`: that releases it. No more batches of it will come.
    Revoking(PartitionId),
    /// The partition is no longer owned: the session expired, another member was given it, or the application held it
    /// for too long.
    /// Checkpoints for it are refused from now on.
    Lost(PartitionId),
}

/// Why a member cannot continue, or why a checkpoint was not stored.
#[derive(Debug, Error)]
#[allow(clippy::exhaustive_enums, reason = "applications match all its variants")]
pub enum GroupError {
    /// The member does not own the partition.
    #[error("{0} is not owned by this member")]
    NotOwned(PartitionId),
    /// Another member was given the partition; the checkpoint was not stored.
    #[error("{0} was given to another member")]
    Fenced(PartitionId),
    /// Talking to the cluster failed.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The member's task has ended.
    #[error("the member has left the group")]
    Left,
}
