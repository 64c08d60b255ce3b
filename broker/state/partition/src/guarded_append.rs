//! Proposes and applies guarded appends: batches that are stored only if a document can be changed.

use fleetline_batch::BatchHeader;
use fleetline_devices::{DeviceReply, GuardedAppend};
use fleetline_native::HubError;
use fleetline_raft_group::{Command, MachineError};
use fleetline_streams::{StreamCommand, StreamState};
use fleetline_types::{PartitionId, TimestampMs, mutant};
use prost::Message;

use crate::document_quota::{Documents, Quota};
use crate::partition::{Partition, log_error};
use crate::time::stamp;
use crate::topics;

/// Applies the entry. The reply is that of the guard's change. If the entry `follows_loss`, its guard may fail only because of
/// the loss, so the batch is kept anyway.
pub(crate) fn apply(
    partition: PartitionId,
    streams: &mut StreamState,
    documents: &mut Documents<'_>,
    mut quota: Option<&mut Quota>,
    command: &Command,
    follows_loss: bool,
) -> Result<DeviceReply, MachineError> {
    let id = documents.id;
    let unknown = |reason: String| MachineError::UnknownEntry { id, reason };
    let append = GuardedAppend::decode_entry(&command.head, &command.body)
        .map_err(|error| unknown(error.to_string()))?;
    let header = BatchHeader::parse(&append.batch).map_err(|error| unknown(error.to_string()))?;
    let reply = topics::change(documents, quota.as_deref_mut(), &append.command())?;
    if reply.error.is_some() && !follows_loss && !mutant("a refused guard appends anyway") {
        return Ok(reply);
    }
    let time = TimestampMs(append.now_ms);
    let stored =
        streams.append_unnumbered(id, &StreamCommand::Append { time }, &header, append.batch.len() as u32);
    if partition.number_of_topics().is_some() {
        topics::retain(documents, quota, &stored, &append.batch)?;
    }
    Ok(reply)
}

/// Checks a guarded append, and returns its entry.
///
/// # Errors
/// `Invalid` for a malformed request.
pub fn guarded_entry(append: GuardedAppend) -> Result<Command, HubError> {
    append.check().map_err(|error| HubError::Invalid(error.to_string()))?;
    let (head, body) = append.into_entry();
    Ok(Command { head, body })
}

impl Partition {
    /// Appends a batch if its guard's change succeeds. The reply has the document's new version, or the refusal.
    ///
    /// # Errors
    /// As an append.
    pub async fn append_guarded(&self, append: GuardedAppend) -> Result<DeviceReply, HubError> {
        self.parts.log.admit(append.batch.len() as u64).map_err(log_error)?;
        let now_ms = stamp(self.parts.clock.as_ref(), self.head().last_enqueued).await.0;
        let entry = guarded_entry(GuardedAppend { now_ms, ..append })?;
        let reply = self.propose_entry(entry).await?;
        DeviceReply::decode(reply.as_ref()).map_err(|error| HubError::Internal(error.to_string()))
    }
}
