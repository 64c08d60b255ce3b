//! The limits of a stream that is compacted, or that was: when its log is due, and when it refuses an append.

use std::time::Duration;

use bytes::Bytes;
use fleetline_batch::BatchReader;
use fleetline_native::HubError;
use fleetline_streams::Head;
use fleetline_types::streams::{Compaction, NamedStream, StreamCatalog};

use super::survivors::is_tombstone;
use crate::retention_policy::RetentionPolicy;

/// The most bytes of the newest batches that compaction by size leaves in the log. Consumers that keep up get every update.
const NEWEST_BYTES: u64 = 8 << 20;

/// What a [`Compactor`](crate::Compactor) does with a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CompactionPolicy {
    /// `None` if the stream is no longer compacted. The records that are rows already stay until retention deletes them.
    pub compaction: Option<Compaction>,
    /// The stream's limits.
    pub retention: RetentionPolicy,
    /// Whether the stream deletes nothing for its age or size.
    pub keeps_all: bool,
    /// Whether the stream refuses appends at its size limit, and deletes nothing for its size.
    pub refuses_when_full: bool,
}

impl CompactionPolicy {
    /// The policy of a named stream, given the retention and the feature level of its hub.
    pub fn new(
        streams: &StreamCatalog,
        stream: &NamedStream,
        hub: RetentionPolicy,
        level: u32,
    ) -> CompactionPolicy {
        let (own, compaction) = (stream.retention, streams.compaction_of(stream.number));
        let time = own.time_ms.map_or(hub.time, Duration::from_millis);
        let retention = RetentionPolicy { time, bytes: own.bytes.unwrap_or(hub.bytes) };
        CompactionPolicy {
            compaction,
            retention,
            keeps_all: own.keep_all,
            refuses_when_full: own.refuses_when_full(level),
        }
    }

    /// The limits at which the log's records are deleted. `None` if they never are.
    pub fn trimming(&self) -> Option<RetentionPolicy> {
        let bytes = if self.refuses_when_full { u64::MAX } else { self.retention.bytes };
        (!self.keeps_all).then_some(RetentionPolicy { bytes, ..self.retention })
    }

    /// The bytes of the newest batches that stay in the log. They shrink as the rows approach the size limit.
    pub(super) fn newest_bytes(&self, head: &Head) -> u64 {
        NEWEST_BYTES.min(self.retention.bytes.saturating_sub(head.compacted.bytes) / 4)
    }

    /// Whether the log has grown so much that compaction should not wait.
    pub fn is_urgent(&self, head: &Head) -> bool {
        self.compaction.is_some() && head.bytes > 2 * self.newest_bytes(head)
    }

    /// The size up to which a full stream takes tombstones, and up to which rows are added. A record takes more space as a row
    /// than in a batch, so compaction can grow a stream.
    pub(super) fn hard_limit(&self) -> u64 {
        self.retention.bytes.saturating_mul(2)
    }

    /// Whether compaction may take every record of the log.
    pub(super) fn has_no_lag(&self) -> bool {
        self.compaction.is_some_and(|compaction| compaction.min_lag_ms == 0)
    }

    /// Decides whether a compacted stream takes a batch.
    ///
    /// # Errors
    /// `Invalid` if a record can't be decoded, because compaction could not keep it. `Busy` while compaction must make room
    /// first, and `DiskFull` if it can't.
    pub fn admit(&self, stream: &str, head: &Head, batch: &Bytes) -> Result<(), HubError> {
        BatchReader::new(batch.clone())
            .and_then(|mut records| records.try_for_each(|record| record.map(drop)))
            .map_err(|error| HubError::Invalid(error.to_string()))?;
        let limit = self.retention.bytes;
        let busy = || HubError::Busy {
            reason: format!("the stream {stream:?} is at its retention size, and is being compacted"),
            retry_after_ms: 100,
        };
        if !self.refuses_when_full {
            return if self.has_no_lag() && head.bytes >= limit { Err(busy()) } else { Ok(()) };
        }
        let bytes = head.stored_bytes();
        if bytes < limit || (bytes < self.hard_limit() && has_only_tombstones(batch)) {
            return Ok(());
        }
        if self.has_no_lag() && head.compacted.bytes < limit {
            return Err(busy());
        }
        Err(HubError::DiskFull(format!(
            "stream-full: a partition of the compacted stream {stream:?} has reached the limit of {limit} bytes: raise the stream's \
             retention size, or delete keys"
        )))
    }
}

fn has_only_tombstones(batch: &Bytes) -> bool {
    BatchReader::new(batch.clone())
        .is_ok_and(|mut records| records.all(|record| record.is_ok_and(|record| is_tombstone(&record))))
}
