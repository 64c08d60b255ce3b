//! [`GroupHandle`]: controls a member's partitions while another part of the application waits for its events.

use std::fmt;
use std::sync::Arc;

use fleetline_types::{Offset, PartitionId};

use super::context::Context;
use super::events::GroupError;
use super::inbox::Inbox;

/// Marks, pauses and seeks the partitions of a [`GroupMember`](crate::GroupMember). It is cheap to clone.
///
/// A pause or a seek lasts as long as the member owns the partition. The next owner starts at the checkpoint.
///
/// ```no_run
/// use fleetline_client::{GroupError, GroupEvent, GroupMember, TryStreamExt};
///
/// async fn count(member: &mut GroupMember) -> Result<(), GroupError> {
///     let handle = member.handle();
///     let mut events = member.events();
///     while let Some(event) = events.try_next().await? {
///         if let GroupEvent::Batch(batch) = event {
///             println!("{} records", batch.len());
///             if let Err(error) = handle.mark(batch.partition(), batch.next_offset()) {
///                 eprintln!("the batch will be repeated: {error}");
///             }
///         }
///     }
///     Ok(())
/// }
/// ```
#[derive(Clone)]
pub struct GroupHandle {
    pub(super) context: Arc<Context>,
}

impl GroupHandle {
    /// See [`GroupMember::mark`](crate::GroupMember::mark).
    ///
    /// # Errors
    /// [`GroupError::NotOwned`].
    pub fn mark(&self, partition: PartitionId, next: Offset) -> Result<(), GroupError> {
        self.context.ownership.mark(self.context.scope.resolve(partition), None, next)
    }

    /// Stops the batches of a partition at once, and keeps the partition and the batches that were read ahead. Go on waiting for events, or the member exceeds
    /// its [`handler_timeout`](crate::MemberOptions::handler_timeout).
    ///
    /// # Errors
    /// [`GroupError::NotOwned`].
    pub fn pause(&self, partition: PartitionId) -> Result<(), GroupError> {
        self.change(partition, |inbox| inbox.set_paused(true))
    }

    /// Continues a paused partition after the last batch that the application has received.
    ///
    /// # Errors
    /// [`GroupError::NotOwned`].
    pub fn resume(&self, partition: PartitionId) -> Result<(), GroupError> {
        self.change(partition, |inbox| inbox.set_paused(false))
    }

    /// Makes the partition's next batch start at `next`. A paused partition stays paused.
    /// [`Admin::resolve`](crate::Admin::resolve) returns the offset of a time.
    ///
    /// The checkpoint moves only with marks, and never backward. So a crash during a replay ends the replay.
    ///
    /// # Errors
    /// [`GroupError::NotOwned`].
    pub fn seek(&self, partition: PartitionId, next: Offset) -> Result<(), GroupError> {
        self.change(partition, |inbox| inbox.seek(next))
    }

    fn change(&self, partition: PartitionId, change: impl FnOnce(&mut Inbox)) -> Result<(), GroupError> {
        let ownership = &self.context.ownership;
        change(&mut ownership.state.lock().owned(self.context.scope.resolve(partition), None)?.inbox);
        ownership.announce.notify_one();
        Ok(())
    }
}

impl fmt::Debug for GroupHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GroupHandle").field("group", &self.context.group).finish_non_exhaustive()
    }
}
