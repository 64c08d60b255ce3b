//! Stores where a consumer group starts, for clients that don't do that themselves.
//!
//! A member of release 0.3.0 stores no checkpoint before its first record, so the next owner of a quiet partition would
//! start at the end again. Its claim doesn't say where it starts, but it opens a read stream on the same connection right
//! afterwards. `call` reports claims that found no checkpoint, and `read` reports where streams begin.
//!
//! Read streams don't name their group. If several begin shortly after a claim, the lowest offset is stored, which repeats
//! records instead of skipping them.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use fleetline_hub::stream::Hub;
use fleetline_types::{Offset, PartitionId};

/// How long after a claim its read stream is expected, in addition to some round trips.
const READ_WAIT: Duration = Duration::from_secs(1);
/// The lowest offset before any read stream has begun.
const NO_READ: u64 = u64::MAX;

/// The recent claims of one connection that found no checkpoint.
#[derive(Default)]
pub(crate) struct GroupStarts {
    /// The partition of each claim, and the lowest offset at which a stream has begun since.
    claims: Mutex<Vec<(PartitionId, Weak<AtomicU64>)>>,
}

/// A claim, as far as a checkpoint needs it.
pub(crate) struct Claim {
    pub partition: PartitionId,
    pub group: String,
    pub epoch: u64,
}

impl GroupStarts {
    /// Stores the start a moment later, even if the connection has ended by then.
    pub(crate) fn on_first_claim(&self, hub: Arc<dyn Hub>, claim: Claim, round_trip: Duration) {
        let Claim { partition, group, epoch } = claim;
        let lowest = Arc::new(AtomicU64::new(NO_READ));
        let mut claims = self.claims.lock().unwrap_or_else(PoisonError::into_inner);
        claims.retain(|(_, lowest)| lowest.strong_count() > 0);
        claims.push((partition, Arc::downgrade(&lowest)));
        tokio::spawn(async move {
            tokio::time::sleep(READ_WAIT + 4 * round_trip).await;
            let start = lowest.load(Ordering::Relaxed);
            if start != NO_READ
                && let Err(error) = hub.checkpoint(partition, &group, epoch, Offset(start)).await
            {
                tracing::debug!(group, %partition, %error, "the start of a consumer group was not stored");
            }
        });
    }

    pub(crate) fn on_read(&self, partition: PartitionId, start: Offset) {
        let claims = self.claims.lock().unwrap_or_else(PoisonError::into_inner);
        let of_partition = claims.iter().filter(|(claimed, _)| *claimed == partition);
        for lowest in of_partition.filter_map(|(_, lowest)| lowest.upgrade()) {
            lowest.fetch_min(start.0, Ordering::Relaxed);
        }
    }
}
