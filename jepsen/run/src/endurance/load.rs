//! The clients of one partition in the endurance campaign: a producer, two readers, and a watcher of retention.
//!
//! They tell the partition's [`StreamingChecker`] what they see, and decide nothing themselves.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use fleetline_batch::{BatchBuilder, RecordRef};
use fleetline_checker::streaming::{BODY_BYTES, SendOutcome, StreamingChecker, body, sequence_of};
use fleetline_client::model::ReadFrom;
use fleetline_client::{
    BatchReceipt, Client, Compression, ConsumeError, Consumer, ConsumerOptions, Offset, PartitionId,
    ReceivedBatch, SendError,
};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::load::{device_of, producer};
use crate::timeline::Timeline;

/// The size of a record in a batch: its body, and seven bytes of lengths and empty fields.
pub const RECORD_BYTES: u64 = BODY_BYTES as u64 + 7;
const BATCH_RECORDS_MAX: u64 = 4000;
/// The limit of batches that wait for their outcome.
const RECEIPTS_MAX: usize = 8;
/// A producer that was held up makes up for at most this much time.
const BURST: Duration = Duration::from_millis(200);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const ERROR_PAUSE: Duration = Duration::from_millis(500);

/// One partition under load.
pub struct Load {
    pub partition: PartitionId,
    pub checker: Mutex<StreamingChecker>,
    /// The records per second that the producer offers.
    pub rate: AtomicU64,
    /// Ends the producer.
    pub stop: AtomicBool,
    batch_records: u64,
    client: Client,
    timeline: Arc<Timeline>,
}

impl Load {
    /// The load of a partition that retains `retention_bytes` of log.
    pub fn new(
        client: Client,
        timeline: Arc<Timeline>,
        partition: PartitionId,
        retention_bytes: u64,
        rate: u64,
    ) -> Load {
        // Headers and resent batches count toward the retention size too. They get a quarter of it.
        let window = retention_bytes / 4 * 3 / RECORD_BYTES;
        Load {
            partition,
            checker: Mutex::new(StreamingChecker::new(window)),
            rate: AtomicU64::new(rate),
            stop: AtomicBool::new(false),
            batch_records: (window / 256).min(BATCH_RECORDS_MAX),
            client,
            timeline,
        }
    }

    /// Sends until `stop` is set, and then waits for all outcomes.
    ///
    /// # Errors
    /// When the client refuses its options or a batch.
    pub async fn produce(self: Arc<Self>) -> io::Result<()> {
        let (open, receipts) = mpsc::channel(RECEIPTS_MAX);
        tokio::join!(self.send(open), self.settle(receipts)).0
    }

    async fn send(&self, open: mpsc::Sender<(Instant, BatchReceipt)>) -> io::Result<()> {
        let producer = producer(&self.client).map_err(io::Error::other)?;
        let device = device_of(self.partition, self.client.metadata().partitions, "bulk");
        let mut builder = BatchBuilder::default();
        let begun = Instant::now();
        let mut due = Duration::ZERO;
        while !self.stop.load(Ordering::Relaxed) {
            let admitted = self.checker.lock().send(self.batch_records);
            let Some(sequences) = admitted else {
                sleep(POLL_INTERVAL).await;
                continue;
            };
            self.fill(&mut builder, device.as_bytes(), sequences)?;
            // The producer stamps the batch with its own id and sequence.
            let batch = builder.finish(Default::default(), Compression::None).unwrap_or_default();
            let invoked = Instant::now();
            let receipt = producer.send_batch(self.partition, batch).await.map_err(io::Error::other)?;
            open.send((invoked, receipt)).await.map_err(|error| io::Error::other(error.to_string()))?;
            let interval = self.batch_records as f64 / self.rate.load(Ordering::Relaxed).max(1) as f64;
            due = due.max(begun.elapsed().saturating_sub(BURST)) + Duration::from_secs_f64(interval);
            sleep(due.saturating_sub(begun.elapsed())).await;
        }
        Ok(())
    }

    fn fill(&self, builder: &mut BatchBuilder, device: &[u8], sequences: Range<u64>) -> io::Result<()> {
        let record = RecordRef { device, ..RecordRef::default() };
        for sequence in sequences {
            let body = body(self.partition.0, sequence);
            builder.push(&RecordRef { body: &body, ..record }).map_err(io::Error::other)?;
        }
        Ok(())
    }

    async fn settle(&self, mut receipts: mpsc::Receiver<(Instant, BatchReceipt)>) {
        while let Some((invoked, receipt)) = receipts.recv().await {
            let result = receipt.await;
            let outcome = match &result {
                Ok(at) => SendOutcome::Acknowledged(at.first.0),
                Err(SendError::Failed(_)) => SendOutcome::Failed,
                Err(SendError::Unknown(_)) => SendOutcome::Unknown,
            };
            self.checker.lock().settle(self.batch_records, outcome);
            match result {
                Ok(_) => self.timeline.acked(self.partition.0, self.batch_records, invoked.elapsed()),
                Err(error) => {
                    self.timeline.error(&error.to_string());
                    sleep(ERROR_PAUSE).await;
                }
            }
        }
    }

    /// Reads each record as soon as it is stored. Runs until it is aborted.
    pub async fn read_newest(self: Arc<Self>) {
        let mut consumer = self.consumer();
        loop {
            let batch = self.next_batch(&mut consumer).await;
            let records = self.sequences(&batch);
            self.checker.lock().read(batch.first_offset().0, &records);
        }
    }

    /// Reads each record again shortly before it leaves the checker's window. Runs until it is aborted.
    pub async fn read_oldest(self: Arc<Self>) {
        let mut consumer = self.consumer();
        let mut next = 0;
        loop {
            while self.checker.lock().reread_until() <= next {
                sleep(POLL_INTERVAL).await;
            }
            let batch = self.next_batch(&mut consumer).await;
            self.reread(&batch);
            next = batch.next_offset().0;
        }
    }

    /// Has the checker compare a batch with its first read.
    pub fn reread(&self, batch: &ReceivedBatch) {
        let records = self.sequences(batch);
        self.checker.lock().reread(batch.first_offset().0, &records);
    }

    /// Reports where the partition starts. Runs until it is aborted.
    pub async fn watch_retention(self: Arc<Self>) {
        loop {
            if let Ok(info) = self.client.admin().partition(self.partition).await {
                self.checker.lock().starts_at(info.start.0);
            }
            sleep(Duration::from_millis(250)).await;
        }
    }

    fn consumer(&self) -> Consumer {
        // With more credit, the second read would fetch its records long before they are due.
        let credit_bytes = 8 * self.batch_records * RECORD_BYTES;
        let options = ConsumerOptions { credit_bytes, ..ConsumerOptions::default() };
        self.client.consumer(self.partition, ReadFrom::Offset(Offset(0)), options)
    }

    /// Waits for the next batch. It never skips records, even if a node says that retention has deleted them.
    async fn next_batch(&self, consumer: &mut Consumer) -> ReceivedBatch {
        // Decoding buffered batches must not keep the connection's tasks from running.
        tokio::task::yield_now().await;
        loop {
            match consumer.next_batch().await {
                Ok(batch) => return batch,
                Err(ConsumeError::OffsetGone { start, .. }) => self.checker.lock().starts_at(start.0),
                Err(error) => self.timeline.error(&format!("read: {error}")),
            }
            sleep(ERROR_PAUSE).await;
        }
    }

    fn sequences(&self, batch: &ReceivedBatch) -> Vec<Option<u64>> {
        let mut sequences = Vec::with_capacity(batch.len());
        for record in batch.records() {
            sequences.push(match &record {
                Ok(record) => sequence_of(self.partition.0, &record.body),
                Err(_) => None,
            });
        }
        sequences
    }
}
