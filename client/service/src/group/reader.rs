//! One partition's task: claims the partition, makes sure that it has a checkpoint, and reads it.
//!
//! Invariant: the group's start is stored before the application hears of the partition. Otherwise the next owner would
//! resolve the start again, and skip what has arrived or was deleted in between.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use fleetline_native::model::ReadFrom;
use fleetline_native::{HubError, Reply, Request};
use fleetline_types::{MemberId, Offset, PartitionId};
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, timeout};

use super::context::Context;
use super::events::GroupEvent;
use super::inbox::Cursor;
use super::ownership::Phase;
use super::task_failures::Trouble;
use crate::cluster::expect_reply;
use crate::consumer::{ConsumeError, Consumer};
use crate::error::ClientError;

/// How long a claim counts against the limit, so that partitions without a leader don't hold up the others.
const CLAIM_TURN: Duration = Duration::from_secs(2);

pub(super) struct Reader {
    pub context: Arc<Context>,
    pub partition: PartitionId,
    pub epoch: u64,
    /// The number of its slot.
    pub ownership: u64,
    pub member: MemberId,
}

impl Reader {
    pub(super) async fn run(self) {
        let Some(mut cursor) = self.claim().await else { return };
        loop {
            let Cursor { next, seeks, .. } = *cursor.borrow_and_update();
            let pauses = cursor.clone();
            let has_sought = async { cursor.wait_for(|cursor| cursor.seeks != seeks).await.is_ok() };
            let goes_on = tokio::select! {
                biased;
                has_sought = has_sought => has_sought,
                () = self.read(next, seeks, pauses) => false,
            };
            if !goes_on {
                return;
            }
        }
    }

    /// Claims the partition and returns its cursor. `None` if the slot has moved on meanwhile.
    async fn claim(&self) -> Option<watch::Receiver<Cursor>> {
        let ownership = &self.context.ownership;
        let mut backoff = self.context.cluster.backoff();
        let mut trouble = Trouble::default();
        let mut start = None;
        let mut was_fenced = false;
        let (next, from) = loop {
            let began = Instant::now();
            let error = match self.try_claim_in_turn(&mut start).await {
                Ok(claimed) => break claimed,
                Err(error) => error,
            };
            if !was_fenced && matches!(error, ClientError::Hub(HubError::Fenced { .. })) {
                // Normally another member owns the partition by now, and the next assignment ends this task.
                was_fenced = true;
                ownership.poke.notify_one();
            }
            tracing::warn!(group = self.context.group, partition = %self.partition, %error, "claim failed");
            trouble.on_error(&self.context, began.elapsed(), error);
            sleep(backoff.next()).await;
        };
        let mut state = ownership.state.lock();
        let slot = state.slots.get_mut(&self.partition)?;
        if slot.ownership != self.ownership || slot.phase != Phase::Claiming {
            return None;
        }
        slot.phase = Phase::Owned { next, announced: false };
        ownership.announce.notify_one();
        Some(slot.inbox.start_at(from))
    }

    async fn try_claim_in_turn(
        &self,
        start: &mut Option<Offset>,
    ) -> Result<(Option<Offset>, Offset), ClientError> {
        let turn = self.context.claims.acquire().await;
        let mut attempt = pin!(self.try_claim(start));
        if let Ok(result) = timeout(CLAIM_TURN, attempt.as_mut()).await {
            return result;
        }
        drop(turn);
        attempt.await
    }

    /// Returns the checkpoint that the claim found, and the position to read from. `start` keeps the resolved start for
    /// the next attempt.
    async fn try_claim(&self, start: &mut Option<Offset>) -> Result<(Option<Offset>, Offset), ClientError> {
        let Reader { context, partition, epoch, member, .. } = self;
        let (partition, epoch, member) = (*partition, *epoch, *member);
        let claim = Request::Claim { partition, group: context.group.clone(), member, epoch };
        let found = expect_reply!(Reply::Checkpoint, context.call(partition, claim).await?)?;
        if let Some(next) = found.next {
            return Ok((Some(next), next));
        }
        let wanted = super::start::position(context, partition, found.high_watermark).await?;
        let from = match (*start, wanted) {
            (Some(resolved), _) => resolved,
            // A checkpoint can't be beyond the end, and every owner finds this position again.
            (None, ReadFrom::Offset(offset)) if offset > found.high_watermark => return Ok((None, offset)),
            (None, ReadFrom::Offset(offset)) => offset,
            (None, from) => expect_reply!(
                Reply::Offset,
                context.call(partition, Request::Resolve { partition, from }).await?
            )?,
        };
        *start = Some(from);
        context.checkpoint(partition, epoch, from).await?;
        Ok((None, from))
    }

    async fn read(&self, from: Offset, seeks: u64, mut cursor: watch::Receiver<Cursor>) {
        let (context, partition) = (&self.context, self.partition);
        let options = context.options.group.consumer.clone();
        let mut consumer = Consumer::new(context.cluster.clone(), partition, ReadFrom::Offset(from), options);
        // A stream that isn't polled would keep its turn from the other partitions.
        if !context.is_split {
            consumer = consumer.taking_turns(context.turns.clone());
        }
        // With this, a partition can deliver although other partitions have used up `read_ahead`.
        let own_room = Arc::new(Semaphore::new(1));
        let mut backoff = context.cluster.backoff();
        let mut trouble = Trouble::default();
        loop {
            let event = match consumer.next_batch().await {
                Ok(batch) => GroupEvent::Batch(batch),
                Err(ConsumeError::OffsetGone { asked, start, .. }) => {
                    consumer.seek(ReadFrom::Offset(start));
                    GroupEvent::Gap { partition, asked, start }
                }
                Err(error) => {
                    self.on_read_error(&mut trouble, error);
                    sleep(backoff.next()).await;
                    continue;
                }
            };
            backoff.reset();
            trouble = Trouble::default();
            let room = context
                .read_ahead
                .clone()
                .try_acquire_owned()
                .or_else(|_| own_room.clone().try_acquire_owned());
            context.ownership.offer(
                partition,
                self.ownership,
                seeks,
                event,
                room.expect("the own room was free"),
            );
            let mut taken = pin!(own_room.acquire());
            tokio::select! {
                biased;
                _ = taken.as_mut() => {}
                // A paused partition keeps its batches, and lets the other partitions have its turn.
                () = async { drop(cursor.wait_for(|cursor| cursor.is_paused).await) } => {
                    consumer.end_turn();
                    drop(taken.await);
                }
            }
        }
    }

    fn on_read_error(&self, trouble: &mut Trouble, error: ConsumeError) {
        let context = &self.context;
        tracing::warn!(group = context.group, partition = %self.partition, %error, "reading failed");
        match error {
            // The consumer has already tried the other replicas.
            ConsumeError::Hub(error) => context.ownership.fail(error.into()),
            ConsumeError::Unavailable { .. } => {
                let error = ClientError::Unreachable { what: "reading", reason: error.to_string() };
                trouble.on_error(context, context.options.group.consumer.unreachable_timeout, error);
            }
            _ => trouble.on_error(context, Duration::ZERO, HubError::Damaged(error.to_string()).into()),
        }
    }
}
