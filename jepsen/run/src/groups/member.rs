//! An instance of a service in the group workload. It records every event, and joins again after an error.
//!
//! Invariant: an event is in the history before it is marked as processed.

use std::time::Duration;

use fleetline_checker::groups::GroupStep;
use fleetline_client::{
    Client, ClientError, GroupError, GroupEvent, GroupMember, HubError, MemberOptions, ReceivedBatch,
};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::log::Log;

const GROUP: &str = "service";
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The time that a slow handler takes for each batch.
const SLOW_BATCH: Duration = Duration::from_millis(200);
/// The time that a slow handler takes for its first batch: more than the session timeout, so that unread records pile
/// up while heartbeats are due.
const SLOW_FIRST_BATCH: Duration = Duration::from_secs(12);

/// How long a member takes to handle its records.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Handler {
    Fast,
    Slow,
}

/// How a member ends.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    /// It leaves the group.
    Leave,
    /// It disappears, and its session expires.
    Crash,
}

/// A running instance. It crashes when it is dropped.
pub struct Member {
    exit: watch::Sender<Option<Exit>>,
    task: JoinHandle<()>,
}

impl Member {
    /// Starts an instance on the stream of `client`.
    pub fn start(client: Client, options: MemberOptions, handler: Handler, log: Log) -> Member {
        let (exit, exit_receiver) = watch::channel(None);
        let instance = Instance { client, options, handler, log, exit: exit_receiver, batches: 0 };
        Member { exit, task: tokio::spawn(instance.run()) }
    }

    /// Ends it, and waits until it has ended.
    pub async fn stop(self, exit: Exit) {
        self.exit.send_replace(Some(exit));
        self.ended().await;
    }

    /// Waits until it has ended. It ends by itself when it is told that its stream doesn't exist.
    pub async fn ended(mut self) {
        if let Err(error) = (&mut self.task).await
            && error.is_panic()
        {
            std::panic::resume_unwind(error.into_panic());
        }
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.task.abort();
    }
}

struct Instance {
    client: Client,
    options: MemberOptions,
    handler: Handler,
    log: Log,
    exit: watch::Receiver<Option<Exit>>,
    batches: u64,
}

impl Instance {
    async fn run(mut self) {
        while self.exit.borrow().is_none() {
            let member = self.log.new_member();
            let joined = GroupMember::join(&self.client, GROUP, self.options.clone()).await;
            let has_joined = joined.is_ok();
            let ended = match joined {
                Ok(consumer) => self.consume(member, consumer).await,
                Err(error) => Err(error),
            };
            let is_missing =
                matches!(ended, Err(GroupError::Client(ClientError::Hub(HubError::NotFound(_)))));
            // A node that doesn't know the new stream yet may refuse the join.
            let is_notified = is_missing && has_joined;
            self.log.record(if is_notified {
                GroupStep::NotFound { member }
            } else {
                GroupStep::Ended { member }
            });
            if ended.is_ok() || (is_missing && self.log.is_deleting()) {
                return;
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Consumes until the instance is to end.
    async fn consume(&mut self, member: u32, mut consumer: GroupMember) -> Result<(), GroupError> {
        loop {
            let event = tokio::select! {
                event = consumer.next() => event?,
                _ = self.exit.changed() => break,
            };
            match event {
                GroupEvent::Assigned { partition, next } => {
                    let (partition, next) = (partition.index(), next.map(|next| next.0));
                    self.log.record(GroupStep::Assigned { member, partition, next });
                }
                GroupEvent::Revoking(partition) | GroupEvent::Lost(partition) => {
                    self.log.record(GroupStep::Unassigned { member, partition: partition.index() });
                }
                GroupEvent::Gap { partition, asked, start } => {
                    let offsets = asked.0..start.0;
                    self.log.record(GroupStep::Gap { member, partition: partition.index(), offsets });
                    let _ = consumer.mark(partition, start);
                }
                GroupEvent::Batch(batch) => {
                    self.handle(member, &batch).await;
                    let _ = consumer.mark(batch.partition(), batch.next_offset());
                }
            }
        }
        if *self.exit.borrow() == Some(Exit::Leave) {
            // If the coordinator doesn't hear of it, the session expires.
            drop(consumer.leave().await);
        }
        Ok(())
    }

    async fn handle(&mut self, member: u32, batch: &ReceivedBatch) {
        let partition = batch.partition().index();
        for (offset, record) in (batch.first_offset().0..).zip(batch.records()) {
            // No record is sent with the ID 0, so the checker reports an unreadable record.
            let id = record.ok().and_then(|record| record.body.first_chunk::<8>().copied());
            let id = id.map_or(0, u64::from_le_bytes);
            self.log.record(GroupStep::Delivered { member, partition, offset, id });
        }
        self.batches += 1;
        if self.handler == Handler::Slow {
            sleep(if self.batches == 1 { SLOW_FIRST_BATCH } else { SLOW_BATCH }).await;
        }
    }
}
