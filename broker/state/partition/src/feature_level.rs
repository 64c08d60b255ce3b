//! A partition's feature level, which determines the rules that its replicas use to apply each entry.
//!
//! Two releases in one cluster must apply an entry identically. Everything that apply depends on (limits, defaults,
//! row formats) therefore belongs to a level, and a partition's level is recorded in its own log. The control group
//! raises the cluster's level once every node supports it. Each partition's leader then proposes
//! `StreamCommand::RaiseLevel`. Apply never reads the control group's state.
//!
//! A new partition starts at level 1, and a partition of an older hub may be below [`LEVEL_MIN`] too. So every proposal first
//! passes [`Partition::reach_floor`]. Reads don't, because they give the same answers before and after a rise.
//!
//! Invariants:
//! 1. No entry except a rise is proposed until the partition is at [`LEVEL_MIN`] or higher.
//! 2. Proposals that wait for that rise keep their order, and later proposals don't overtake them.
//! 3. A partition is never above its cluster. For this, a node proposes nothing while the cluster is below [`LEVEL_MIN`].
//! 4. A full disk doesn't refuse a rise, because the partition could then not even trim.
//!
//! A replica that meets a level that its release does not support stops, and reports that it must be upgraded.
//!
//! Not here: the list of levels and their features (`protocol/types/src/feature_level.rs`).

use bytes::Bytes;
use fleetline_devices::DeviceLimits;
use fleetline_native::HubError;
use fleetline_raft_group::{Command, ProposeError};
use fleetline_streams::{StreamCommand, StreamLimits};
use fleetline_types::{FEATURE_LEVEL, LEVEL_MIN};

use crate::level_guard::Turn;
use crate::partition::{Partition, state_error};

/// The levels that a machine knows.
#[derive(Clone, Copy, Debug)]
pub struct Levels {
    /// The highest one.
    pub newest: u32,
    /// The stream's bounds at a level, given those that the machine was made with.
    pub stream: fn(StreamLimits, u32) -> StreamLimits,
    /// The devices' bounds at a level.
    pub devices: fn(u32) -> DeviceLimits,
}

impl Default for Levels {
    /// Those of this release.
    fn default() -> Levels {
        Levels { newest: FEATURE_LEVEL, stream: StreamLimits::at, devices: DeviceLimits::at }
    }
}

impl Partition {
    /// On the leader: brings the partition to the cluster's feature level, if it is below. Call it before a proposal that needs a
    /// level above [`LEVEL_MIN`]. Does nothing while the cluster is below [`LEVEL_MIN`].
    ///
    /// # Errors
    /// `NotLeader` and `Unavailable`. The call can always be repeated.
    pub async fn follow_level(&self, cluster: u32) -> Result<(), HubError> {
        if cluster < LEVEL_MIN { Ok(()) } else { self.raise_level(cluster).await }
    }

    /// Waits for all earlier proposals in the queue, and until the partition is at [`LEVEL_MIN`].
    pub(crate) async fn reach_floor(&self) -> Result<Turn<'_>, HubError> {
        let turn = self.level.turn().await;
        self.raise_level(LEVEL_MIN).await?;
        Ok(turn)
    }

    async fn raise_level(&self, to: u32) -> Result<(), HubError> {
        if self.level.has_reached(to) {
            return Ok(());
        }
        if self.query().level().map_err(state_error)? < to {
            tracing::debug!(partition = %self.id(), level = to, "raising the feature level");
            let rise = Command { head: StreamCommand::RaiseLevel { to }.encode(), body: Bytes::new() };
            // Any reply will do: apply refuses a rise only if the level is already higher.
            self.parts.group.propose(rise).await.map_err(|error| match error {
                // The caller has proposed nothing of its own, so its outcome is known.
                ProposeError::Unknown { reason, .. } => {
                    HubError::Unavailable(format!("partition {} ({reason})", self.id().0))
                }
                error => self.propose_error(error),
            })?;
        }
        self.level.note_reached(to);
        Ok(())
    }
}
