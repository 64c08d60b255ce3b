//! Tells a partition's next leader which outputs after the checkpoint are finished.
//!
//! Lanes advance at different speeds, so the checkpoint alone would make that leader repeat the calls of the faster lanes. The
//! document is written only when a follower pauses. It applies only to the checkpoint that it names.

use std::collections::BTreeSet;

use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::stream::HubError;
use fleetline_routes::Position;
use fleetline_runtime::documents::hub_error;
use fleetline_runtime::{Codec, Table};
use fleetline_types::{Offset, PartitionId};
use serde::{Deserialize, Serialize};

/// The latest handover of each endpoint, by its name.
pub(crate) const HANDOVERS: Table<Handover> = Table::new("route/handover/", Codec::json());
/// The most outputs that fit into a document. Further outputs are delivered again.
const FINISHED_MAX: usize = 2000;

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Handover {
    generation: u64,
    checkpoint: u64,
    /// The distance from the checkpoint, the fingerprint and the index of each finished output.
    finished: Vec<(u32, u32, u32)>,
}

/// The place of one endpoint's handover in one partition.
pub(crate) struct HandoverStore<'a> {
    pub(crate) devices: &'a dyn DeviceHub,
    pub(crate) partition: PartitionId,
    pub(crate) endpoint: &'a str,
    pub(crate) generation: u64,
}

impl HandoverStore<'_> {
    /// Stores the finished outputs from `checkpoint` on, if there are any.
    pub(crate) async fn save(
        &self,
        checkpoint: Offset,
        finished: BTreeSet<Position>,
    ) -> Result<(), HubError> {
        let relative = |position: &Position| {
            Some((u32::try_from(position.offset - checkpoint.0).ok()?, position.fingerprint, position.index))
        };
        let finished: Vec<_> =
            finished.range(Position::at(checkpoint.0)..).take(FINISHED_MAX).filter_map(relative).collect();
        if finished.is_empty() {
            return Ok(());
        }
        let handover = Handover { generation: self.generation, checkpoint: checkpoint.0, finished };
        HANDOVERS.upsert(self.devices, self.partition, self.endpoint, &handover).await.map_err(hub_error)
    }

    /// The outputs from `checkpoint` on that an earlier leader has finished.
    pub(crate) async fn load(&self, checkpoint: Offset) -> Result<Vec<Position>, HubError> {
        let stored =
            HANDOVERS.get(self.devices, self.partition, self.endpoint).await.map_err(hub_error)?.value;
        let current =
            stored.filter(|stored| (stored.generation, stored.checkpoint) == (self.generation, checkpoint.0));
        let absolute = |(distance, fingerprint, index)| Position {
            offset: checkpoint.0 + u64::from(distance),
            fingerprint,
            index,
        };
        Ok(current.into_iter().flat_map(|handover| handover.finished).map(absolute).collect())
    }
}
