//! The producer, which batches and pipelines records. Each record is stored once, in order per partition.
//!
//! There is no linger timer. While a partition has a free in-flight slot, queued records are sent immediately. While
//! all slots are taken, records accumulate in the next batch. A single record therefore has low latency, and a high
//! rate produces large batches.
//!
//! [`Producer`] is the entry point. `queue` holds the waiting records, `batch_sender` runs one task per partition,
//! `outcome` completes the receipts, and `batch_format` encodes the batches.

mod batch_sender;
mod outcome;
mod queue;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_types::cause::Cause;
use fleetline_types::{PartitionId, ProducerId};

use crate::batch_format;
pub use crate::batch_format::Compression;
use crate::cluster::Cluster;
use crate::error::{ClientError, SendError};
use crate::options::{OptionsError, bounded};
use crate::record::Record;
use crate::scope::Scope;
use batch_sender::Pipeline;
pub use outcome::{BatchReceipt, Position, Positions, SendReceipt};
use queue::Queue;

/// The number of a producer's batches that a partition can deduplicate. With more in flight, a batch could be stored
/// twice.
const BATCHES_IN_FLIGHT_MAX: usize = 8;

/// How a producer behaves.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_structs, reason = "applications build or destructure it")]
pub struct ProducerOptions {
    /// Bytes of a batch at which it closes. Default 64 KiB. Larger batches cost less per byte and take longer. A larger
    /// record is sent in its own batch. No batch exceeds the limit that the nodes announce, which is 1 MiB.
    pub batch_bytes: usize,
    /// The batches in flight per partition, 1 to 8. Default 4. After a batch of several records, a partial batch is
    /// sent only once it has 32 KiB.
    pub batches_in_flight: usize,
    /// Bytes of records that may wait or be in flight, over all partitions. Default 64 MiB. Each
    /// partition has an equal share, at least two batches, so that one without a leader does not
    /// stop the others. A record that is larger than the share waits until it is alone in its partition's buffer.
    pub buffer_bytes: usize,
    /// How long a record may take from being accepted to its outcome. Default 30 s.
    pub delivery_timeout: Duration,
    /// How batches are compressed. Default: not.
    pub compression: Compression,
}

impl Default for ProducerOptions {
    fn default() -> ProducerOptions {
        ProducerOptions {
            batch_bytes: 64 * 1024,
            batches_in_flight: 4,
            buffer_bytes: 64 * 1024 * 1024,
            delivery_timeout: Duration::from_secs(30),
            compression: Compression::None,
        }
    }
}

impl ProducerOptions {
    fn check(&self) -> Result<(), OptionsError> {
        let invalid = |text: String| Err(OptionsError::Invalid(text));
        if !(1..=BATCHES_IN_FLIGHT_MAX).contains(&self.batches_in_flight) {
            return invalid(format!("batches_in_flight {} is not in 1 to 8", self.batches_in_flight));
        }
        if !(1024..=batch_format::BATCH_BYTES_MAX).contains(&self.batch_bytes) {
            let max = batch_format::BATCH_BYTES_MAX;
            return invalid(format!("batch_bytes {} is not in 1024 to {max}", self.batch_bytes));
        }
        Ok(())
    }
}

/// Sends records. Cheap to clone; clones share everything.
///
/// When the last clone is dropped, what was accepted is still sent, as long as the runtime lives.
/// Call [`Producer::flush`] before it ends.
///
/// ```no_run
/// use fleetline_client::{Producer, Record, SendError};
///
/// async fn store(producer: &Producer, reading: &str) -> Result<(), SendError> {
///     loop {
///         match producer.send_wait(Record::new("thermostat-7", reading)).await {
///             Err(error) if error.kind().is_transient() => eprintln!("trying again: {error}"),
///             result => return result.map(drop),
///         }
///     }
/// }
/// ```
#[derive(Clone)]
pub struct Producer {
    inner: Arc<Inner>,
}

impl fmt::Debug for Producer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Producer")
            .field("id", &self.id())
            .field("options", &self.inner.options)
            .finish_non_exhaustive()
    }
}

struct Inner {
    cluster: Arc<Cluster>,
    scope: Scope,
    options: Arc<ProducerOptions>,
    producer: ProducerId,
    /// One per partition, by index.
    queues: Vec<Arc<Queue>>,
    /// Room of each queue, in bytes.
    room: usize,
    /// The largest batch that the nodes accept.
    batch_bytes_max: usize,
}

impl Producer {
    pub(crate) fn new(
        cluster: Arc<Cluster>,
        scope: Scope,
        mut options: ProducerOptions,
    ) -> Result<Producer, ClientError> {
        options.check()?;
        options.delivery_timeout = bounded(options.delivery_timeout);
        let batch_bytes_max = cluster.batch_bytes_max();
        options.batch_bytes = options.batch_bytes.min(batch_bytes_max);
        let partitions = scope.partitions(&cluster);
        let room = (options.buffer_bytes / partitions.len().max(1))
            .max(2 * options.batch_bytes)
            .min(u32::MAX as usize);
        let options = Arc::new(options);
        let queue = |p| Queue::new(p, room, options.clone());
        let queues = partitions.into_iter().map(|p| Arc::new(queue(p))).collect();
        // Zero means "not idempotent".
        let producer = ProducerId(rand::random::<u64>().max(1));
        let inner = Inner { cluster, scope, options, producer, queues, room, batch_bytes_max };
        Ok(Producer { inner: Arc::new(inner) })
    }

    /// The id by which partitions recognise this producer's batches.
    pub fn id(&self) -> ProducerId {
        self.inner.producer
    }

    /// The partition that the records of a device, or with this key, go to.
    pub fn partition_of(&self, device: &str) -> PartitionId {
        self.inner.scope.partition_of(device, self.inner.queues.len() as u32)
    }

    /// Waits for buffer space and queues a record. The receipt resolves to the record's position.
    ///
    /// Records of one device that are sent one after the other are stored in that order.
    ///
    /// Cancel-safe: when dropped, the record was not accepted.
    ///
    /// # Errors
    /// [`SendError::Failed`] when the record can't be sent at all (too large, malformed).
    pub async fn send(&self, record: Record<'_>) -> Result<SendReceipt, SendError> {
        self.check(&record).map_err(SendError::Failed)?;
        self.send_checked(record).await
    }

    /// Finds every reason why a record can never be sent.
    fn check(&self, record: &Record<'_>) -> Result<(), String> {
        batch_format::check(record).map_err(|reason| Cause::TooLarge.attach(reason))?;
        if !batch_format::fits(batch_format::room_of(record), self.inner.batch_bytes_max) {
            // It may still fit, for example after compression.
            self.build_alone(record)?;
        }
        Ok(())
    }

    fn build_alone(&self, record: &Record<'_>) -> Result<Bytes, String> {
        batch_format::build_alone(record, self.inner.options.compression, self.inner.batch_bytes_max)
            .map_err(|reason| Cause::TooLarge.attach(reason))
    }

    /// Queues a record that has passed [`Producer::check`].
    async fn send_checked(&self, record: Record<'_>) -> Result<SendReceipt, SendError> {
        let queue = self.queue(self.partition_of(record.device))?;
        let bytes = batch_format::room_of(&record);
        let room = self.take_room(queue, bytes).await;
        if batch_format::fits(bytes, self.inner.options.batch_bytes) {
            return queue.push(&record, room);
        }
        let batch = self.build_alone(&record).inspect_err(|_| queue.room.add_permits(room));
        let BatchReceipt { outcome, partition, .. } =
            queue.push_built(batch.map_err(SendError::Failed)?, 1, room);
        Ok(SendReceipt { outcome, partition, index: 0, slot: None })
    }

    /// Sends a record and waits until it is stored.
    ///
    /// When dropped, the record may be stored or not.
    ///
    /// # Errors
    /// [`SendError`] says whether it may be stored.
    pub async fn send_wait(&self, record: Record<'_>) -> Result<Position, SendError> {
        self.send(record).await?.await
    }

    /// Queues many records, with one receipt for each run of records that share a batch. Use this for millions of
    /// records per second. All records are checked before the first is queued, so `records` must be finite.
    ///
    /// When dropped, the records so far were accepted and their receipts are gone.
    ///
    /// # Errors
    /// [`SendError::Failed`] with the index of the first record that can't be sent. No record was accepted then.
    pub async fn send_many<'r>(
        &self,
        records: impl IntoIterator<Item = Record<'r>>,
    ) -> Result<Vec<BatchReceipt>, SendError> {
        let records: Vec<Record<'r>> = records.into_iter().collect();
        for (index, record) in records.iter().enumerate() {
            self.check(record).map_err(|reason| {
                SendError::Failed(format!(
                    "no record was sent, because of the record at index {index}: {reason}"
                ))
            })?;
        }
        let mut receipts: Vec<BatchReceipt> = Vec::new();
        // Per partition, one behind the place of its last receipt.
        let mut last = vec![0usize; self.inner.queues.len()];
        for record in records {
            let SendReceipt { outcome, partition, index, .. } = self.send_checked(record).await?;
            let at = &mut last[partition.index() as usize];
            match at.checked_sub(1).map(|at| &mut receipts[at]) {
                Some(run) if Arc::ptr_eq(&run.outcome, &outcome) && run.index + run.count == index => {
                    run.count += 1;
                }
                _ => {
                    receipts.push(BatchReceipt { outcome, partition, index, count: 1, slot: None });
                    *at = receipts.len();
                }
            }
        }
        Ok(receipts)
    }

    /// Accepts a batch that the caller has built. Its producer, epoch and sequence are replaced by
    /// this producer's, so it is stored once like any other.
    ///
    /// Cancel-safe: when dropped, the batch was not accepted.
    ///
    /// # Errors
    /// [`SendError::Failed`] when it is no batch, too large, or the partition does not exist.
    pub async fn send_batch(&self, partition: PartitionId, batch: Bytes) -> Result<BatchReceipt, SendError> {
        let queue = self.queue(self.inner.scope.resolve(partition))?;
        let count = batch_format::count_of(&batch).map_err(SendError::Failed)?;
        let (bytes, max) = (batch.len(), self.inner.batch_bytes_max);
        if bytes > max {
            let reason = format!("batch of {bytes} bytes is over the limit of {max}");
            return Err(SendError::Failed(Cause::TooLarge.attach(reason)));
        }
        let room = self.take_room(queue, bytes).await;
        Ok(queue.push_built(batch, count, room))
    }

    /// Waits until everything that was accepted before has its outcome.
    ///
    /// Cancel-safe: dropping it changes nothing.
    pub async fn flush(&self) {
        for queue in &self.inner.queues {
            queue.flush().await;
        }
    }

    /// The queue of a partition, with its pipeline running.
    fn queue(&self, partition: PartitionId) -> Result<&Arc<Queue>, SendError> {
        let inner = &self.inner;
        let queue = inner
            .queues
            .get(partition.index() as usize)
            .filter(|queue| queue.partition == partition)
            .ok_or_else(|| {
                SendError::Failed(Cause::NotFound.attach(format!("{partition} does not exist")))
            })?;
        if queue.start() {
            let cluster = inner.cluster.clone();
            let options = inner.options.clone();
            tokio::spawn(Pipeline::new(cluster, queue.clone(), options, inner.producer).run());
        }
        Ok(queue)
    }

    /// Waits until `bytes` are free in the queue, or the whole queue if it is smaller. Returns the room that it has taken.
    async fn take_room(&self, queue: &Queue, bytes: usize) -> usize {
        let room = bytes.min(self.inner.room);
        let permit = queue.room.acquire_many(room as u32).await;
        permit.expect("the semaphore is never closed").forget();
        room
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        for queue in &self.queues {
            queue.close();
        }
    }
}
