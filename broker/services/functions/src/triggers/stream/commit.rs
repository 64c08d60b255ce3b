//! Commits a checkpoint with its changes, and establishes the outcome.
//!
//! The log rejects a commit for records that this owner has already checkpointed. So reading the checkpoint settles an
//! unknown outcome. If the checkpoint is after the batch, the commit was applied. Otherwise the same commit is sent
//! again: the first copy to arrive is applied, and the other is rejected.

use fleetline_devices::{Bulk, BulkItem, Commit, DeviceReply, ErrorReply, Op, Request};
use fleetline_hub::devices::hub::answered;
use fleetline_hub::stream::HubError;
use fleetline_runtime::documents::hub_error;
use fleetline_runtime::retry::is_transient;
use fleetline_types::PartitionId;

use super::{Stop, StreamFunction};
use crate::bindings::keyed_state::require_current_versions;

/// The outcome of a commit.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Committed {
    /// It is applied, except for the changes at these positions. They are unknown if the answer was lost.
    Done(Vec<(usize, ErrorReply)>),
    /// Another member owns the partition. This commit has changed nothing, and never will.
    Fenced,
    /// It was given up because the run has to stop; the checkpoint says whether it was applied.
    Stopped,
    /// Another commit of this owner has moved the checkpoint into or past the batch.
    Moved(u64),
    /// It exceeds a limit, and can't be applied.
    Refused(String),
}

/// The owner of a partition's claim.
#[derive(Clone, Copy)]
pub(crate) struct Owner<'a> {
    pub(crate) function: &'a StreamFunction,
    pub(crate) partition: PartitionId,
    pub(crate) epoch: u64,
}

impl Owner<'_> {
    /// A commit for the records from `first` to before `next`.
    pub(crate) fn make(&self, first: u64, next: u64, ops: Vec<Op>) -> Commit {
        let ops = ops.into_iter().map(|op| BulkItem { op: Some(op) }).collect();
        let group = self.function.group.clone();
        Commit { group, epoch: self.epoch, first, next, changes: Bulk { ops }, ..Commit::default() }
    }

    /// Sends a commit until its outcome is known.
    pub(crate) async fn commit(&self, commit: &Commit, stop: &mut Stop) -> Committed {
        let devices = &self.function.core.devices;
        let mut retry = self.function.core.retry();
        let mut maybe_applied = false;
        loop {
            let answer = devices.ask(self.partition, Request::Commit(commit.clone())).await;
            let error = match answer.map(answered) {
                Ok(Ok(answer)) => return Committed::Done(errors(answer.committed.unwrap_or_default())),
                Ok(Err(refused)) => return Committed::Refused(refused.to_string()),
                Err(error) => error,
            };
            match error {
                // Without a claim there is no owner.
                HubError::Fenced { .. } | HubError::NotFound(_) => return Committed::Fenced,
                HubError::OutOfSequence { expected, .. } => {
                    return if maybe_applied && expected == commit.next {
                        Committed::Done(Vec::new())
                    } else {
                        Committed::Moved(expected)
                    };
                }
                error if !error.is_definite() => {
                    maybe_applied = true;
                    if let Some(committed) = self.outcome(commit, stop).await {
                        return committed;
                    }
                }
                error if is_transient(&error) => {}
                error => return Committed::Refused(error.to_string()),
            }
            if !stop.sleep(retry.next_delay()).await {
                return Committed::Stopped;
            }
        }
    }

    /// Applies the changes of a resent record, which has no checkpoint to move. They take effect at least once. After an error, the
    /// cached state may be wrong.
    ///
    /// A later owner has cached the state. So a late write must not replace a newer value, and it counts only if it has come first.
    pub(crate) async fn apply_without_checkpoint(&self, mut changes: Bulk) -> Result<(), HubError> {
        if changes.ops.is_empty() {
            return Ok(());
        }
        let devices = &*self.function.core.devices;
        require_current_versions(devices, self.partition, &mut changes).await.map_err(hub_error)?;
        self.check_claim().await?;
        let reply = devices.change(self.partition, Op::Bulk(changes)).await.map_err(hub_error)?;
        self.check_claim().await?;
        errors(reply).into_iter().next().map_or(Ok(()), |(_, error)| Err(HubError::Invalid(error.text)))
    }

    /// Fails if another run has claimed the partition.
    pub(super) async fn check_claim(&self) -> Result<(), HubError> {
        let group = &self.function.group;
        let current = self.function.core.hub.checkpoint_read(self.partition, group).await?.epoch;
        if current == self.epoch {
            Ok(())
        } else {
            Err(HubError::Fenced { what: format!("the consumer group {group}"), current, given: self.epoch })
        }
    }

    /// Reads the checkpoint until there is an answer. `None` means that the commit was not applied.
    async fn outcome(&self, commit: &Commit, stop: &mut Stop) -> Option<Committed> {
        let mut retry = self.function.core.retry();
        loop {
            match self.function.core.hub.checkpoint_read(self.partition, &self.function.group).await {
                Ok(found) if found.epoch != self.epoch => return Some(Committed::Fenced),
                Ok(found) => {
                    let is_applied = found.next.is_some_and(|next| next.0 >= commit.next);
                    return is_applied.then_some(Committed::Done(Vec::new()));
                }
                Err(error) => {
                    tracing::debug!(%error, partition = %self.partition, "outcome of a commit is unknown")
                }
            }
            if !stop.sleep(retry.next_delay()).await {
                return Some(Committed::Stopped);
            }
        }
    }
}

/// The changes of a bulk that were rejected individually, by their position. They don't block the other changes.
pub(super) fn errors(reply: DeviceReply) -> Vec<(usize, ErrorReply)> {
    reply.replies.into_iter().enumerate().filter_map(|(at, reply)| Some((at, reply.error?))).collect()
}
