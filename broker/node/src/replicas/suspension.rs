//! Keeps replicas stopped while their partitions are recovered.
//!
//! Only the task that starts replicas calls this (`recovery/online.rs`), so no replica is started concurrently.

use std::collections::BTreeSet;

use fleetline_types::{GroupId, PartitionId};

use super::LocalReplicas;
use crate::error::NodeError;

impl LocalReplicas {
    /// Stops these replicas, and keeps them from starting.
    pub(crate) async fn suspend(&self, partitions: impl Iterator<Item = PartitionId>) {
        for partition in partitions {
            self.suspended.write().insert(partition);
            let hosted = self.hosted.write().remove(&partition);
            self.driver.stop_group(GroupId::of_partition(partition)).await;
            if let Some(hosted) = hosted {
                hosted.group().ended().await;
            }
        }
    }

    /// Whether a recovery keeps any replica stopped.
    pub(crate) fn has_suspended(&self) -> bool {
        !self.suspended.read().is_empty()
    }

    /// Lets all suspended replicas start again. Those that this node has `taken_over` start now, wherever they are placed.
    pub(crate) async fn resume(&self, taken_over: &BTreeSet<PartitionId>) -> Result<(), NodeError> {
        let resumed = std::mem::take(&mut *self.suspended.write());
        self.unreadable.write().retain(|partition| !resumed.contains(partition));
        for partition in resumed.intersection(taken_over) {
            self.start_if_intact(*partition).await?;
        }
        Ok(())
    }
}
