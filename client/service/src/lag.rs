//! Counts the records between two offsets, for the lag of a consumer.

use std::ops::Range;

use fleetline_native::{Reply, Request};
use fleetline_types::{Gaps, Offset, PartitionId};

use crate::admin::Admin;
use crate::cluster::{Target, expect_reply};
use crate::error::ClientError;
use crate::request_retry::Repeat;

/// Counts records. A restore or a recovery leaves a large gap in the offsets, so their difference can be far too high.
/// Cheap to clone.
///
/// Timeouts and cancellation work as for [`Admin`].
#[derive(Clone)]
pub struct RecordCounter {
    admin: Admin,
}

impl RecordCounter {
    /// Shares the connections and the stream of `admin`.
    pub fn new(admin: &Admin) -> RecordCounter {
        RecordCounter { admin: admin.clone() }
    }

    /// The number of offsets in a range that are not in such a gap.
    ///
    /// # Errors
    /// [`ClientError`] when the partition's leader doesn't answer.
    pub async fn count(&self, partition: PartitionId, offsets: Range<Offset>) -> Result<u64, ClientError> {
        if offsets.is_empty() || offsets.end < Gaps::LOWEST_END {
            return Ok(Gaps::default().count(offsets));
        }
        let partition = self.admin.scope.resolve(partition);
        let request = Request::Gaps(partition);
        let reply = self.admin.cluster.call(Target::Leader(partition), Repeat::Safe, request).await?;
        Ok(expect_reply!(Reply::Gaps, reply)?.count(offsets))
    }
}
