//! Tells operators why a function doesn't get its records: in the function's log, its status, and the hub's health.
//!
//! A trigger has parts that fail independently: its stream, its consumer group, and each partition.

use std::fmt::Display;
use std::ops::Range;

use fleetline_hub::stream::HubError;
use fleetline_runtime::losses;
use fleetline_runtime::readers::{ReaderId, ReaderKind};
use fleetline_types::cause::Cause;
use fleetline_types::{Offset, PartitionId};
use fleetline_worker::LogLevel;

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
    pub(super) async fn report_gap(
        &self,
        partition: PartitionId,
        missed: Range<Offset>,
    ) -> Result<(), HubError> {
        let records = missed.end.0 - missed.start.0;
        let reader = ReaderId::new(ReaderKind::Function, &self.origin());
        losses::record(&*self.core.cluster, &reader, partition, missed).await?;
        self.report_error(&format!(
            "{records} records of partition {} were deleted or lost before the function processed them",
            partition.index()
        ));
        Ok(())
    }

    fn report_error(&self, reason: &str) {
        self.stats.note_error(self.core.now_ms(), reason);
        self.core.say(&self.app.name, &self.spec.name, LogLevel::Error, reason);
    }
}
