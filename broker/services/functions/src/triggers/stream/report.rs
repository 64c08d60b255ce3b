//! Tells operators why a function doesn't get its records: in the function's log, its status, and the hub's health.
//!
//! A trigger has parts that fail independently: its stream, its consumer group, and each partition.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::ops::Range;

use fleetline_hub::stream::HubError;
use fleetline_runtime::losses;
use fleetline_runtime::readers::{ReaderId, ReaderKind};
use fleetline_types::cause::Cause;
use fleetline_types::{Offset, PartitionId};
use fleetline_worker::LogLevel;
use tokio::time::Instant;

use super::StreamFunction;

/// The part of a trigger that finds its named stream.
pub(super) const STREAM: &str = "stream";
/// The part of a trigger that talks to the group's coordinator.
pub(super) const GROUP: &str = "group";

impl StreamFunction {
    /// Reports that a part can't continue. Call this after every failed attempt; only the first call is logged.
    pub(super) fn report_stall(&self, part: impl Display, reason: &str) {
        if self.core.outages.stalled(&self.app.name, &self.spec.name, part, reason) {
            self.report_error(reason);
        }
    }

    /// Reports an error that retries won't cure. Missing leaders, overload and disk faults have their own health issues.
    pub(super) fn report_if_permanent(&self, part: impl Display, error: &HubError) {
        let is_group_limit =
            matches!(error, HubError::Busy { reason, .. } if Cause::GroupLimit.is_in(reason));
        if is_group_limit || matches!(error, HubError::Invalid(_) | HubError::Internal(_)) {
            self.report_stall(part, &format!("the trigger can't read: {error}"));
        }
    }

    pub(super) fn report_progress(&self, part: impl Display) {
        self.core.outages.resumed(&self.app.name, &self.spec.name, part);
    }

    /// Stores the loss of records that the function will never get. Its checkpoint must not pass them before that.
    /// The `finished` records ran ahead, and are no loss.
    pub(super) async fn report_gap(
        &self,
        partition: PartitionId,
        missed: Range<Offset>,
        finished: &BTreeSet<u64>,
    ) -> Result<(), HubError> {
        let records =
            missed.end.0 - missed.start.0 - finished.range(missed.start.0..missed.end.0).count() as u64;
        losses::record_except(&*self.core.cluster, &self.reader_id(), partition, missed, finished).await?;
        if records > 0 {
            self.report_error(&format!(
                "{records} records of partition {} were deleted or lost before the function processed them",
                partition.index()
            ));
        }
        Ok(())
    }

    /// Keeps processed records out of the stored loss, because they may have been deleted since `read_at`.
    pub(super) async fn report_processed(
        &self,
        partition: PartitionId,
        offsets: Range<u64>,
        read_at: Instant,
    ) {
        let processed = Offset(offsets.start)..Offset(offsets.end);
        losses::withdraw(&*self.core.cluster, || self.reader_id(), partition, processed, read_at).await;
    }

    fn reader_id(&self) -> ReaderId {
        ReaderId::new(ReaderKind::Function, &self.origin())
    }

    fn report_error(&self, reason: &str) {
        self.stats.note_error(self.core.now_ms(), reason);
        self.core.say(&self.app.name, &self.spec.name, LogLevel::Error, reason);
    }
}
