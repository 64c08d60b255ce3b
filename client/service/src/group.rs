//! Consumer groups. Members share a stream's partitions, each partition is read by one member at a time, and reading
//! resumes from checkpoints.
//!
//! [`GroupConsumer`] is the application's handle. One background task (`member`) talks to the group's coordinator,
//! and one task per owned partition (`reader`) claims and reads it. They share `ownership`, which has an `inbox` of batches for
//! each partition. [`GroupMember`] adds a task that stores checkpoints (`checkpoints`). [`SplitMember`] gives the application a stream
//! for each inbox (`split`).
//!
//! ```text
//!              claimed             revoked by the          application calls
//!   claiming ───────────► owned ──── coordinator ──► revoking ─── next() again ──► released
//!       │                   │                                                        (told to the
//!       └───── fenced, expired, left ──────► lost                                    coordinator)
//! ```
//!
//! Delivery is at least once. After a crash or a lost partition, the records after the last checkpoint are read
//! again, possibly by another member. A checkpoint from a replaced owner is refused (fenced), so it cannot move the
//! group back.

mod checkpoints;
mod context;
mod events;
mod handle;
mod inbox;
mod member;
mod options;
mod ownership;
mod reader;
mod split;
mod start;
mod task_failures;

use std::fmt;
use std::sync::Arc;

use fleetline_native::HubError;
use fleetline_native::model::ReadFrom;
use fleetline_types::{MemberId, Offset, PartitionId};
use futures::stream::{self, BoxStream};
use tokio::task::{JoinHandle, JoinSet};

use self::context::Context;
pub use self::events::{GroupError, GroupEvent};
pub use self::handle::GroupHandle;
pub use self::options::{GroupOptions, MemberOptions};
pub use self::split::{PartitionEvent, PartitionStream, SplitMember};
use crate::Client;
use crate::cluster::Cluster;
use crate::error::ClientError;
use crate::scope::Scope;

/// A member of a consumer group whose application stores each checkpoint itself. It keeps its partitions however long the
/// application takes between two events. [`GroupMember`] stores checkpoints in the background, and limits that time.
pub struct GroupConsumer {
    context: Arc<Context>,
    member: JoinHandle<()>,
}

impl GroupConsumer {
    pub(crate) async fn join(
        cluster: Arc<Cluster>,
        scope: Scope,
        group: String,
        options: GroupOptions,
    ) -> Result<GroupConsumer, GroupError> {
        let options = MemberOptions {
            group: options,
            handler_timeout: None,
            require_start: false,
            batch_records_max: usize::MAX,
            ..MemberOptions::default()
        };
        GroupConsumer::start(Context::new(cluster, scope, group, options)).await
    }

    async fn start(context: Context) -> Result<GroupConsumer, GroupError> {
        let context = Arc::new(context);
        let mut member = member::Member::new(context.clone());
        let starts_at_end = context.options.group.start == ReadFrom::Latest;
        member.join().await?;
        let consumer = GroupConsumer { context: context.clone(), member: tokio::spawn(member.run()) };
        if starts_at_end && let Err(error) = start::settle(&context).await {
            // If this fails too, the session expires.
            let _ = consumer.leave().await;
            return Err(error.into());
        }
        context.ownership.start_timing();
        Ok(consumer)
    }

    /// The group's name.
    pub fn group(&self) -> &str {
        &self.context.group
    }

    /// This member's id; a new one when the member had expired and joined again.
    pub fn member(&self) -> MemberId {
        self.context.ownership.state.lock().member
    }

    /// Partitions that this member owns now, in order.
    pub fn owned(&self) -> Vec<PartitionId> {
        let state = self.context.ownership.state.lock();
        state.slots.iter().filter(|(_, slot)| slot.is_owned()).map(|(p, _)| *p).collect()
    }

    /// Waits for what happens next, and releases what was announced as [`GroupEvent::Revoking`]
    /// before.
    ///
    /// Cancel-safe: when dropped, no event is lost.
    ///
    /// # Errors
    /// [`GroupError::Client`] for a permanent failure, such as a revoked certificate, a deleted stream or a refused claim.
    /// The member keeps trying, so a later call continues if the cause is gone. An outage is no error.
    /// [`GroupError::Left`] when the member's task has ended.
    pub async fn next(&mut self) -> Result<GroupEvent, GroupError> {
        self.wait_for(|context| {
            let ownership = &context.ownership;
            let announcement = ownership.next_announcement().map(Ok);
            let failure = || ownership.take_failure().map(|failure| Err(failure.into()));
            announcement
                .or_else(failure)
                .or_else(|| ownership.next_delivery(context.options.batch_records_max).map(Ok))
        })
        .await
    }

    /// Waits until `find` has a result. The application counts as present meanwhile.
    async fn wait_for<T>(
        &mut self,
        find: impl Fn(&Context) -> Option<Result<T, GroupError>>,
    ) -> Result<T, GroupError> {
        loop {
            // Entering again after each wake-up answers `Ownership::check_presence`.
            let _inside = self.context.ownership.enter();
            if let Some(found) = find(&self.context) {
                return found;
            }
            if self.member.is_finished() {
                return Err(GroupError::Left);
            }
            tokio::select! {
                biased;
                () = self.context.ownership.announce.notified() => {}
                _ = &mut self.member => {}
            }
        }
    }

    /// Stores how far the group has read a partition: `next` is the first record not yet processed.
    ///
    /// When dropped before it is done, the checkpoint may be stored or not.
    ///
    /// # Errors
    /// [`GroupError::NotOwned`] and [`GroupError::Fenced`] when the partition belongs to another
    /// member; then [`GroupEvent::Lost`] follows. [`GroupError::Client`] when it can't be stored now.
    pub async fn checkpoint(&self, partition: PartitionId, next: Offset) -> Result<(), GroupError> {
        let partition = self.context.scope.resolve(partition);
        let epoch = self.context.ownership.epoch(partition).ok_or(GroupError::NotOwned(partition))?;
        match self.context.checkpoint(partition, epoch, next).await {
            Err(ClientError::Hub(HubError::Fenced { .. })) => {
                self.context.ownership.lose(partition, epoch);
                Err(GroupError::Fenced(partition))
            }
            stored => Ok(stored?),
        }
    }

    /// Leaves the group, so that its partitions go to others at once. Store checkpoints before.
    ///
    /// When dropped before it is done, the member expires instead.
    ///
    /// # Errors
    /// [`GroupError::Client`] if the coordinator cannot be notified. The member then expires.
    pub async fn leave(self) -> Result<(), GroupError> {
        self.member.abort();
        Ok(self.context.leave().await?)
    }
}

/// Stops all tasks. A drop cannot wait, so the coordinator is not notified and the member expires.
impl Drop for GroupConsumer {
    fn drop(&mut self) {
        self.member.abort();
        self.context.ownership.state.lock().is_closed = true;
        self.context.ownership.lose_all();
    }
}

impl fmt::Debug for GroupConsumer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GroupConsumer")
            .field("group", &self.group())
            .field("member", &self.member())
            .finish_non_exhaustive()
    }
}

/// A member of a consumer group that stores its checkpoints in the background.
///
/// Dropping it stores nothing more, and its session expires. [`GroupMember::leave`] ends it properly.
#[derive(Debug)]
pub struct GroupMember {
    consumer: GroupConsumer,
    /// The task that stores marks. It ends with this set.
    marks: JoinSet<()>,
}

impl GroupMember {
    /// Joins a consumer group on the stream of `client`.
    ///
    /// When dropped before it is done, the member may exist until its session expires.
    ///
    /// # Errors
    /// [`GroupError::Client`] when the group's coordinator can't be reached, or refuses the member. See also
    /// [`MemberOptions::require_start`].
    pub async fn join(
        client: &Client,
        group: &str,
        options: MemberOptions,
    ) -> Result<GroupMember, GroupError> {
        let context = Context::new(client.cluster.clone(), client.scope.clone(), group.to_owned(), options);
        GroupMember::start(context).await
    }

    async fn start(context: Context) -> Result<GroupMember, GroupError> {
        let consumer = GroupConsumer::start(context).await?;
        let mut marks = JoinSet::new();
        marks.spawn(checkpoints::store_periodically(consumer.context.clone()));
        Ok(GroupMember { consumer, marks })
    }

    /// See [`GroupConsumer::member`].
    pub fn member(&self) -> MemberId {
        self.consumer.member()
    }

    /// See [`GroupConsumer::owned`].
    pub fn owned(&self) -> Vec<PartitionId> {
        self.consumer.owned()
    }

    /// See [`GroupConsumer::next`]. A revoked partition is released after its mark has been stored.
    ///
    /// # Errors
    /// Also an outage that exceeds [`MemberOptions::outage_timeout`], and a mark beyond the end of its partition.
    pub async fn next(&mut self) -> Result<GroupEvent, GroupError> {
        self.consumer.next().await
    }

    /// The results of [`GroupMember::next`] as a [`Stream`](futures::Stream). It ends after [`GroupError::Left`].
    ///
    /// Asking for an event releases a revoked partition, so finish each event first: don't use combinators that read ahead.
    /// [`MemberOptions::handler_timeout`] runs while the stream is not polled.
    pub fn events(&mut self) -> BoxStream<'_, Result<GroupEvent, GroupError>> {
        Box::pin(stream::unfold(Some(&mut self.consumer), |consumer| async move {
            let consumer = consumer?;
            let event = consumer.next().await;
            let has_left = matches!(event, Err(GroupError::Left));
            Some((event, if has_left { None } else { Some(consumer) }))
        }))
    }

    /// A handle that marks, pauses and seeks this member's partitions, also from other tasks.
    pub fn handle(&self) -> GroupHandle {
        GroupHandle { context: self.consumer.context.clone() }
    }

    /// Notes that the records of `partition` before `next` are processed. The mark becomes the checkpoint within
    /// [`MemberOptions::checkpoint_interval`]. A slow handler can mark each record, which restarts its timeouts.
    ///
    /// # Errors
    /// [`GroupError::NotOwned`] if the member has lost the partition. The next owner then reads these records again. The member
    /// can go on.
    pub fn mark(&self, partition: PartitionId, next: Offset) -> Result<(), GroupError> {
        self.handle().mark(partition, next)
    }

    /// Stores a checkpoint now, and waits for it.
    ///
    /// # Errors
    /// See [`GroupConsumer::checkpoint`].
    pub async fn checkpoint(&self, partition: PartitionId, next: Offset) -> Result<(), GroupError> {
        self.consumer.checkpoint(partition, next).await
    }

    /// Stores the marks and leaves the group, so that its partitions go to others at once.
    ///
    /// When dropped before it is done, the member expires instead.
    ///
    /// # Errors
    /// [`GroupError::Client`] if a mark can't be stored, so that its records will be read again, or if the coordinator
    /// can't be notified.
    pub async fn leave(mut self) -> Result<(), GroupError> {
        self.marks.abort_all();
        let stored = checkpoints::store_all(&self.consumer.context).await;
        self.consumer.leave().await?;
        Ok(stored?)
    }
}
