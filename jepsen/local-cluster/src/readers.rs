//! The readers during faults: followers of one partition, members of a consumer group, and an observer that asks for
//! checkpoints. All record what they learn in the run's journal.
//!
//! Each run defines how it processes the records that a group has read ([`Processing`]).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use fleetline_checker::Kind;
use fleetline_client::model::ReadFrom;
use fleetline_client::{
    Client, ConsumerOptions, GroupConsumer, GroupEvent, GroupOptions, PartitionId, ReceivedBatch,
    ReceivedRecord,
};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::journal::SharedJournal;

/// How often the looks at `stop` come, at least.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(300);
/// The name of the consumer group.
pub const GROUP: &str = "readers";

/// The processing that a consumer group does.
pub trait Processing: Send + Sync + 'static {
    /// Whether each record of the partition belongs into the journal. Sends have to be there too, then.
    fn journalled(&self, partition: PartitionId) -> bool;
    /// Processes a batch: called before the checkpoint behind it is stored.
    fn process(&self, batch: &ReceivedBatch);
    /// The least time between two checkpoints of a partition.
    fn checkpoint_pause(&self) -> Duration {
        Duration::ZERO
    }
}

/// Reads one partition from its first record on, over all faults.
pub async fn follow(
    client: Client,
    partition: PartitionId,
    journal: SharedJournal,
    stop: watch::Receiver<bool>,
) {
    let process = {
        let mut journal = journal.lock();
        let process = journal.process();
        journal.seek(process, partition, 0);
        process
    };
    let mut consumer = client.consumer(partition, ReadFrom::Earliest, ConsumerOptions::default());
    while !*stop.borrow() {
        // An error doesn't move the position, and neither does giving up waiting.
        if let Ok(Ok(records)) = timeout(STOP_POLL_INTERVAL, consumer.next()).await {
            journal.lock().read(process, partition, &records);
        }
    }
}

/// Asks for the checkpoints of the group again and again.
pub async fn look_on(client: Client, journal: SharedJournal, pause: Duration, stop: watch::Receiver<bool>) {
    let process = journal.lock().process();
    while !*stop.borrow() {
        for partition in (0..client.metadata().partitions).map(PartitionId) {
            let invoke = journal.lock().now();
            if let Ok(found) = client.admin().checkpoint(partition, GROUP).await {
                journal.lock().learnt(Kind::CheckpointRead, process, invoke, partition, GROUP, &found);
            }
        }
        sleep(pause).await;
    }
}

/// A member of the group; a new one whenever it can't go on.
pub async fn member(
    client: Client,
    processing: Arc<dyn Processing>,
    journal: SharedJournal,
    stop: watch::Receiver<bool>,
) {
    while !*stop.borrow() {
        let (process, joined) = {
            let mut journal = journal.lock();
            (journal.process(), journal.now())
        };
        let options = GroupOptions { session_timeout: Duration::from_secs(3), ..Default::default() };
        let Ok(consumer) = client.group(GROUP, options).await else {
            sleep(Duration::from_millis(200)).await;
            continue;
        };
        let client = client.clone();
        let processing = processing.clone();
        let journal = journal.clone();
        let (epochs, stored) = Default::default();
        Member { client, consumer, process, joined, epochs, stored, processing, journal }.run(&stop).await;
    }
}

struct Member {
    client: Client,
    consumer: GroupConsumer,
    process: u32,
    /// Before it asked to join: none of its claims is older.
    joined: u64,
    /// By which epoch it owns what.
    epochs: BTreeMap<PartitionId, u64>,
    /// When the last checkpoint of a partition was asked for.
    stored: BTreeMap<PartitionId, Instant>,
    processing: Arc<dyn Processing>,
    journal: SharedJournal,
}

impl Member {
    async fn run(mut self, stop: &watch::Receiver<bool>) {
        while !*stop.borrow() {
            match timeout(STOP_POLL_INTERVAL, self.consumer.next()).await {
                Ok(Ok(GroupEvent::Assigned { partition, next })) => {
                    self.moves(partition, next.map_or(0, |next| next.0));
                    self.learn_epoch(partition, stop).await;
                }
                Ok(Ok(GroupEvent::Gap { partition, start, .. })) => {
                    self.moves(partition, start.0);
                }
                Ok(Ok(GroupEvent::Batch(batch))) => self.process_batch(&batch).await,
                Ok(Ok(GroupEvent::Lost(partition))) => drop(self.epochs.remove(&partition)),
                Ok(Ok(GroupEvent::Revoking(_))) | Err(_) => {}
                Ok(Err(_)) => return,
            }
        }
    }

    /// Reading goes on at `next`, on purpose.
    fn moves(&self, partition: PartitionId, next: u64) {
        if self.processing.journalled(partition) {
            self.journal.lock().seek(self.process, partition, next);
        }
    }

    /// The client doesn't tell the epoch of a claim, so the partition is asked. When the last claim is
    /// this member's own, it was confirmed, and nobody has stored anything under it: its answer was what
    /// the partition says now. Otherwise another one has it already.
    async fn learn_epoch(&mut self, partition: PartitionId, stop: &watch::Receiver<bool>) {
        self.epochs.remove(&partition);
        while !*stop.borrow() {
            let invoke = self.journal.lock().now();
            let Ok(found) = self.client.admin().checkpoint(partition, GROUP).await else { continue };
            let mut journal = self.journal.lock();
            journal.learnt(Kind::CheckpointRead, self.process, invoke, partition, GROUP, &found);
            if found.member == self.consumer.member() {
                self.epochs.insert(partition, found.epoch);
                journal.learnt(Kind::Claim, self.process, self.joined, partition, GROUP, &found);
            }
            return;
        }
    }

    /// Processes a batch and stores the checkpoint behind it, when it is known by which epoch.
    async fn process_batch(&mut self, batch: &ReceivedBatch) {
        let partition = batch.partition();
        let next = batch.next_offset();
        if self.processing.journalled(partition) {
            // One that can't be read is missing in the journal then, and the checker says so.
            let records: Vec<ReceivedRecord> = batch.records().map_while(Result::ok).collect();
            self.journal.lock().read(self.process, partition, &records);
        }
        self.processing.process(batch);
        let Some(&epoch) = self.epochs.get(&partition) else { return };
        let pause = self.processing.checkpoint_pause();
        if self.stored.get(&partition).is_some_and(|last| last.elapsed() < pause) {
            return;
        }
        self.stored.insert(partition, Instant::now());
        let invoke = self.journal.lock().now();
        // Fenced or without an answer: then the records come again, here or elsewhere.
        let result = self.consumer.checkpoint(partition, next).await;
        self.journal.lock().checkpointed(self.process, invoke, partition, (GROUP, epoch, next.0), &result);
    }
}
