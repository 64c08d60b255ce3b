//! [`SplitMember`]: a member of a consumer group that has a stream for each assigned partition.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{self, Poll};

use fleetline_types::{MemberId, Offset, PartitionId};
use futures::stream::Stream;

use super::context::Context;
use super::ownership::Phase;
use super::{GroupError, GroupEvent, GroupMember, MemberOptions};
use crate::Client;
use crate::consumer::ReceivedBatch;

/// A member of a consumer group that handles its partitions concurrently. It returns a [`PartitionStream`] for each assigned
/// partition. A revoked partition goes to its next owner only after that stream is dropped.
///
/// A task may take any time while it owns its partition. After a revocation, it may work for
/// [`MemberOptions::handler_timeout`] without a mark that advances. `revoke_timeout` doesn't apply.
///
/// ```no_run
/// use fleetline_client::{Client, GroupError, MemberOptions, PartitionEvent, SplitMember, StreamExt};
///
/// async fn count(client: &Client) -> Result<(), GroupError> {
///     let mut member = SplitMember::join(client, "billing", MemberOptions::default()).await?;
///     loop {
///         let mut partition = member.next().await?;
///         tokio::spawn(async move {
///             while let Some(event) = partition.next().await {
///                 if let PartitionEvent::Batch(batch) = &event {
///                     println!("{} records", batch.len());
///                 }
///                 partition.mark(event.next_offset())?;
///             }
///             Ok::<(), GroupError>(())
///         });
///     }
/// }
/// ```
#[derive(Debug)]
pub struct SplitMember(GroupMember);

impl SplitMember {
    /// Joins a consumer group on the stream of `client`. The group's other members can be of any type.
    ///
    /// # Errors
    /// See [`GroupMember::join`].
    pub async fn join(
        client: &Client,
        group: &str,
        options: MemberOptions,
    ) -> Result<SplitMember, GroupError> {
        let context = Context::new(client.cluster.clone(), client.scope.clone(), group.to_owned(), options);
        GroupMember::start(Context { is_split: true, ..context }).await.map(SplitMember)
    }

    /// See [`GroupMember::member`].
    pub fn member(&self) -> MemberId {
        self.0.member()
    }

    /// See [`GroupMember::owned`].
    pub fn owned(&self) -> Vec<PartitionId> {
        self.0.owned()
    }

    /// Waits for the next assigned partition. Keep calling it, or the member exceeds [`MemberOptions::handler_timeout`].
    ///
    /// Cancel-safe: when dropped, no partition is lost.
    ///
    /// # Errors
    /// Those of [`GroupMember::next`], for all partitions. The streams continue when the cause is gone.
    pub async fn next(&mut self) -> Result<PartitionStream, GroupError> {
        let consumer = &mut self.0.consumer;
        let assignment = consumer.wait_for(|context| {
            let assignment = context.ownership.state.lock().next_assignment();
            assignment.map(Ok).or_else(|| context.ownership.take_failure().map(|failure| Err(failure.into())))
        });
        let (partition, ownership, checkpoint) = assignment.await?;
        Ok(PartitionStream { context: consumer.context.clone(), partition, ownership, checkpoint })
    }

    /// Ends all streams, and waits until their tasks have dropped them. Then it stores the marks and leaves the group. No partition
    /// moves before that. Drop the streams that the calling task holds first.
    ///
    /// # Errors
    /// See [`GroupMember::leave`].
    pub async fn leave(mut self) -> Result<(), GroupError> {
        let consumer = &mut self.0.consumer;
        {
            let ownership = &consumer.context.ownership;
            let mut state = ownership.state.lock();
            state.is_closed = true;
            state.slots.values_mut().for_each(|slot| ownership.revoke(slot));
        }
        let is_held =
            |context: &Context| context.ownership.state.lock().slots.values().any(|slot| slot.is_owned());
        consumer.wait_for(|context| (!is_held(context)).then_some(Ok(()))).await?;
        self.0.leave().await
    }
}

/// An item of a [`PartitionStream`].
#[derive(Debug)]
#[non_exhaustive]
pub enum PartitionEvent {
    /// The next records.
    Batch(ReceivedBatch),
    /// See [`GroupEvent::Gap`].
    Gap {
        /// The first record that is gone.
        asked: Offset,
        /// The offset at which reading continues.
        start: Offset,
    },
}

impl PartitionEvent {
    /// The offset to mark after this event is processed.
    pub fn next_offset(&self) -> Offset {
        match self {
            PartitionEvent::Batch(batch) => batch.next_offset(),
            PartitionEvent::Gap { start, .. } => *start,
        }
    }
}

/// The events of one assigned partition. It is paused while you don't poll it, and ends when the partition is revoked or lost.
///
/// Dropping it stores the mark and releases the partition. If the partition is still assigned, for example because its task has
/// panicked, [`SplitMember::next`] soon returns a new stream that starts at the mark.
pub struct PartitionStream {
    context: Arc<Context>,
    partition: PartitionId,
    /// The number of its slot.
    ownership: u64,
    checkpoint: Option<Offset>,
}

impl PartitionStream {
    /// The partition.
    pub fn partition(&self) -> PartitionId {
        self.partition
    }

    /// The group's checkpoint at which the stream starts. `None` if it starts where the options say.
    pub fn checkpoint(&self) -> Option<Offset> {
        self.checkpoint
    }

    /// See [`GroupMember::mark`]. It also works after a revocation has ended the stream.
    ///
    /// # Errors
    /// [`GroupError::NotOwned`] if the partition was lost.
    pub fn mark(&self, next: Offset) -> Result<(), GroupError> {
        self.context.ownership.mark(self.partition, Some(self.ownership), next)
    }

    /// Makes the next batch start at `next`. See [`GroupHandle::seek`](crate::GroupHandle::seek).
    ///
    /// # Errors
    /// [`GroupError::NotOwned`] if the partition was lost.
    pub fn seek(&mut self, next: Offset) -> Result<(), GroupError> {
        self.context.ownership.state.lock().owned(self.partition, Some(self.ownership))?.inbox.seek(next);
        Ok(())
    }
}

impl Stream for PartitionStream {
    type Item = PartitionEvent;

    fn poll_next(self: Pin<&mut Self>, task: &mut task::Context<'_>) -> Poll<Option<PartitionEvent>> {
        let mut state = self.context.ownership.state.lock();
        let slot = state.owned(self.partition, Some(self.ownership)).ok();
        let Some(slot) = slot.filter(|slot| matches!(slot.phase, Phase::Owned { .. })) else {
            return Poll::Ready(None);
        };
        match slot.inbox.pop(self.context.options.batch_records_max) {
            Some(GroupEvent::Batch(batch)) => Poll::Ready(Some(PartitionEvent::Batch(batch))),
            Some(GroupEvent::Gap { asked, start, .. }) => {
                Poll::Ready(Some(PartitionEvent::Gap { asked, start }))
            }
            _ => {
                slot.inbox.waker = Some(task.waker().clone());
                Poll::Pending
            }
        }
    }
}

impl Drop for PartitionStream {
    fn drop(&mut self) {
        let ownership = &self.context.ownership;
        if let Ok(slot) = ownership.state.lock().owned(self.partition, Some(self.ownership)) {
            let is_revoked = matches!(slot.phase, Phase::Revoking { .. });
            ownership.revoke(slot);
            slot.phase = Phase::Released;
            // A partition that is still assigned waits for the next regular heartbeat, so a task that fails at once causes no tight loop.
            if is_revoked {
                ownership.on_released(slot);
            }
        }
        ownership.announce.notify_one();
    }
}

impl fmt::Debug for PartitionStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PartitionStream").field("partition", &self.partition).finish_non_exhaustive()
    }
}
