//! A partition's feature level, which determines the rules that its replicas use to apply each entry.
//!
//! Two releases in one cluster must apply an entry identically. Everything that apply depends on (limits, defaults,
//! row formats) therefore belongs to a level, and a partition's level is recorded in its own log. The control group
//! raises the cluster's level once every node supports it. Each partition's leader then proposes
//! `StreamCommand::RaiseLevel`. Apply never reads the control group's state.
//!
//! A replica that meets a level that its release does not support stops, and reports that it must be upgraded.
//!
//! Not here: the list of levels and their features (`protocol/types/src/feature_level.rs`).

use fleetline_devices::DeviceLimits;
use fleetline_native::HubError;
use fleetline_streams::{StreamCommand, StreamLimits};
use fleetline_types::FEATURE_LEVEL;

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
    /// On the leader: brings the partition to the cluster's feature level, if it is below.
    ///
    /// # Errors
    /// Those of a proposal.
    pub async fn follow_level(&self, cluster: u32) -> Result<(), HubError> {
        // A new partition begins at level 1, so there is nothing to read as long as the cluster is there.
        if cluster <= 1 || self.query().level().map_err(state_error)? >= cluster {
            return Ok(());
        }
        tracing::debug!(partition = %self.id(), level = cluster, "raising the feature level");
        self.command(&StreamCommand::RaiseLevel { to: cluster }).await.map(drop)
    }
}
