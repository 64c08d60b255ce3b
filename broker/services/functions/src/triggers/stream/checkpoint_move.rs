//! Moves the checkpoints of a disabled function.
//!
//! A checkpoint moves back by being deleted and stored again. A failure between those steps must not make the function start as a
//! new one, because `fromEnd` would skip its backlog. So each checkpoint is first copied to a group that has no members.
//!
//! A move ends the backlogs of waiting senders. Their records run again if the new checkpoint precedes them.
//!
//! Invariant: a copy counts only in a partition without a checkpoint, and is deleted only in a partition that has one.
//!
//! Not here: waiting until the function has stopped (`http/checkpoints.rs`).

use fleetline_devices::{Commit, Request};
use fleetline_hub::devices::hub::answered;
use fleetline_hub::named_streams::Source;
use fleetline_hub::stream::HubError;
use fleetline_runtime::consumer_groups::{ChangeError, ConsumerGroups};
use fleetline_runtime::discards::{Amount, Discards, backlog, measure};
use fleetline_runtime::documents::hub_error;
use fleetline_runtime::readers::Reader;
use fleetline_types::{Offset, PartitionId};
use serde_json::Value as Json;

use super::StreamFunction;
use super::backlogs::BACKLOGS;
use super::consumer_group::NO_MEMBER;

/// The epoch of a copy's claim.
const COPY_EPOCH: u64 = 1;

impl StreamFunction {
    /// The unprocessed records that [`StreamFunction::move_checkpoints`] would skip. The move itself refuses an invalid request.
    pub(crate) async fn discards_of_move(&self, request: &[u8]) -> Discards {
        let Ok((partitions, target)) = self.consumer_groups().read_reset(request) else {
            return Discards::default();
        };
        let mut groups = self.groups();
        groups.push(self.group_of_copies());
        let reader = Reader { groups, ..Reader::new(self.origin(), self.start()) };
        let find = |_| std::future::ready(Ok(Some(reader.clone())));
        let mut amount = backlog(&*self.core.hub, partitions.clone(), target, find).await;
        let key = self.backlogs_key();
        let key = key.as_str();
        let deferred = move |partition| async move {
            let stored = BACKLOGS.get(&*self.core.devices, partition, key).await.map_err(hub_error)?;
            let Some(backlogs) = stored.value else { return Ok(Amount::default()) };
            let waiting = match self.core.hub.resolve(partition, target).await {
                Err(HubError::OffsetGone { .. } | HubError::OffsetBeyondEnd { .. }) => 0,
                offset => backlogs.records_before(offset?.0),
            };
            Ok(Amount { waiting, ..Amount::default() })
        };
        amount += measure(partitions, deferred).await;
        Discards::of(format_args!("the function {}", self.origin()), &amount)
    }

    fn consumer_groups(&self) -> ConsumerGroups {
        let source = self.stream.clone().map_or(Source::Devices, Source::Named);
        ConsumerGroups::new(self.core.hub.clone(), self.core.devices.clone(), source)
    }

    /// Moves the checkpoints of the group in which the function will continue. `request` is that of [`ConsumerGroups::reset`].
    pub(crate) async fn move_checkpoints(&self, request: &[u8]) -> Result<Json, ChangeError> {
        if let Some(name) = self.missing_stream() {
            return Err(HubError::NotFound(format!("the stream {name:?}")).into());
        }
        let mut group = &self.group;
        for partition in self.partitions() {
            if self.has_left_group(partition).await? {
                group = &self.names.private;
                break;
            }
        }
        let groups = self.consumer_groups();
        groups.check_unused(group).await?;
        for partition in self.partitions() {
            self.copy_checkpoint(partition, group).await?;
        }
        let outcome = groups.reset_own(group, request).await;
        // After any other outcome, the deletion of a checkpoint may still take effect.
        if matches!(outcome, Ok(_) | Err(ChangeError::Hub(HubError::Invalid(_) | HubError::NotFound(_)))) {
            for partition in self.partitions() {
                self.discard_copy(partition, group).await;
            }
        }
        let moved = outcome?;
        for partition in groups.read_reset(request)?.0 {
            BACKLOGS.delete(&*self.core.devices, partition, &self.backlogs_key()).await.map_err(hub_error)?;
        }
        Ok(moved)
    }

    /// The checkpoint that the partition had before an interrupted move.
    pub(super) async fn copied_checkpoint(&self, partition: PartitionId) -> Result<Option<Offset>, HubError> {
        Ok(self.core.hub.checkpoint_read(partition, &self.group_of_copies()).await?.next)
    }

    /// Deletes the copy if `group` has a checkpoint. A copy that stays behind is harmless.
    pub(super) async fn discard_copy(&self, partition: PartitionId, group: &str) {
        if let Err(error) = self.delete_copy(partition, group).await {
            tracing::debug!(%partition, %error, "the copy of a function's checkpoint couldn't be deleted");
        }
    }

    /// The name starts like the function's private groups, so it is deleted with them.
    fn group_of_copies(&self) -> String {
        format!("{}/copy", self.names.private)
    }

    async fn copy_checkpoint(&self, partition: PartitionId, group: &str) -> Result<(), HubError> {
        let Some(next) = self.delete_copy(partition, group).await? else { return Ok(()) };
        let (hub, copies) = (&self.core.hub, self.group_of_copies());
        hub.claim(partition, &copies, NO_MEMBER, COPY_EPOCH).await?;
        hub.checkpoint(partition, &copies, COPY_EPOCH, next).await
    }

    /// Deletes the copy if `group` has a checkpoint, and returns that checkpoint.
    async fn delete_copy(&self, partition: PartitionId, group: &str) -> Result<Option<Offset>, HubError> {
        let (hub, copies) = (&self.core.hub, self.group_of_copies());
        let next = hub.checkpoint_read(partition, group).await?.next;
        if next.is_some() && hub.checkpoint_read(partition, &copies).await?.epoch == COPY_EPOCH {
            let commit = Request::Commit(Commit::forget(&copies, COPY_EPOCH));
            answered(self.core.devices.ask(partition, commit).await?).map_err(hub_error)?;
        }
        Ok(next)
    }
}
