//! Delivers the outputs that can't be part of a commit: in order, and at least once each.
//!
//! Delivery waits for a partition without a leader. An output that the hub rejects, for example for an unknown device,
//! is logged, counted and dropped, as in a commit. SignalR outputs are retried only a few times: they are best effort,
//! and a busy SignalR hub must not block a partition. A removal from a group takes access away, so delivery waits for it.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use fleetline_batch::{BatchBuilder, Compression, Producer, RecordRef};
use fleetline_devices::EventRow;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::stream::{Hub, HubError};
use fleetline_runtime::documents::hub_error;
use fleetline_runtime::retry::Retry;
use fleetline_types::{PartitionId, ProducerId, TimestampMs};
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::mqtt_api::TopicsOut;
use crate::placement::Outside;
use crate::signalr_api::{GroupAction, RealtimeError, RealtimeOut};

/// The delays between attempts.
const RETRY: Retry = Retry::backoff(Duration::from_millis(100), Duration::from_secs(2));
/// The attempts to send to a busy SignalR hub.
const REALTIME_TRIES: u32 = 5;
/// The size of a batch: its bodies, their properties and the framing.
const BATCH_BYTES: usize = 1 << 20;

/// The epoch of all producers. A producer ID is never reused.
const EPOCH: u32 = 1;

/// An idempotent producer for one sequential caller: a partition's processor from claim to release, or one direct
/// invocation at a time. A batch that is resent after a lost answer has the same sequence number, and is stored once.
/// A repeated invocation uses a new producer, so its records are never discarded as duplicates.
#[derive(Default)]
pub struct Appender {
    /// The producer of each partition, with its next sequence number.
    producers: Mutex<HashMap<PartitionId, Producer>>,
}

/// Why not all outputs were delivered.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DeliveryError {
    /// The caller has to stop.
    #[error("stopped while the hub did not answer: {0}")]
    Stopped(String),
}

/// Outputs for [`OutputSender::send`].
#[derive(Clone, Debug)]
pub struct RemoteOutputs(pub(crate) Vec<Outside>);

impl RemoteOutputs {
    /// Whether there is nothing to deliver.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Why an output wasn't delivered.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OutputError {
    /// The hub rejected an output. The other outputs were delivered.
    #[error("{0}")]
    Refused(String),
    /// The hub didn't answer in time, so the outcome is unknown.
    #[error("{0}")]
    Unavailable(String),
}

/// The destinations of outputs on one node.
pub struct OutputSender {
    hub: Arc<dyn Hub>,
    devices: Arc<dyn DeviceHub>,
    realtime: Arc<dyn RealtimeOut>,
    topics: OnceLock<Arc<dyn TopicsOut>>,
    /// Idle appenders for [`OutputSender::send`]. The pool grows to the peak concurrency.
    appenders: parking_lot::Mutex<Vec<Appender>>,
}

impl OutputSender {
    /// A sender that refuses MQTT messages until [`OutputSender::publish_to`] is called.
    pub fn new(cluster: &dyn Cluster, realtime: Arc<dyn RealtimeOut>) -> OutputSender {
        OutputSender {
            hub: cluster.hub(),
            devices: cluster.devices(),
            realtime,
            topics: OnceLock::new(),
            appenders: parking_lot::Mutex::default(),
        }
    }

    /// Sets where MQTT messages are published. Only the first call has an effect.
    pub fn publish_to(&self, topics: Arc<dyn TopicsOut>) {
        drop(self.topics.set(topics));
    }

    /// Delivers outputs in order, at least once each. Waits up to `timeout` for a partition without a leader.
    ///
    /// # Errors
    /// When the hub rejects an output or doesn't answer.
    pub async fn send(&self, outputs: RemoteOutputs, timeout: Duration) -> Result<(), OutputError> {
        let started = Instant::now();
        let refusal = OnceLock::new();
        let appender = self.appenders.lock().pop().unwrap_or_default();
        let delivery = Delivery {
            sender: self,
            on_refused: &|reason| drop(refusal.set(reason.to_owned())),
            appender: &appender,
            must_stop: &|| started.elapsed() >= timeout,
        };
        let delivered = delivery.all(outputs.0).await;
        self.appenders.lock().push(appender);
        delivered.map_err(|error| OutputError::Unavailable(error.to_string()))?;
        refusal.into_inner().map_or(Ok(()), |reason| Err(OutputError::Refused(reason)))
    }
}

/// Delivers outputs outside a commit.
pub struct Delivery<'a> {
    /// The destinations.
    pub sender: &'a OutputSender,
    /// Gets the reason for each output that the hub rejects.
    pub on_refused: &'a (dyn Fn(&str) + Send + Sync),
    /// The producer of the records.
    pub appender: &'a Appender,
    /// Checked between attempts.
    pub must_stop: &'a (dyn Fn() -> bool + Send + Sync),
}

impl Delivery<'_> {
    /// Delivers the outputs in order.
    pub async fn all(&self, effects: Vec<Outside>) -> Result<(), DeliveryError> {
        for effect in effects {
            match effect {
                Outside::Change(partition, op) => {
                    let ask = || async {
                        self.sender
                            .devices
                            .change(partition, (*op).clone())
                            .await
                            .map(drop)
                            .map_err(hub_error)
                    };
                    if let Err(error) = self.until_answered(ask).await? {
                        self.refused(&error.to_string());
                    }
                }
                Outside::Append(partition, row) => {
                    self.append(partition, std::slice::from_ref(row.as_ref())).await?
                }
                Outside::Batch { partition, rows, .. } => self.append(partition, &rows).await?,
                Outside::Message { hub, destination, target, arguments } => {
                    self.realtime(|| {
                        self.sender.realtime.send(&hub, destination.clone(), &target, arguments.clone())
                    })
                    .await;
                }
                Outside::Publish(once, message) => {
                    let ask = || async {
                        match self.sender.topics.get() {
                            Some(topics) => topics.publish(&once, &message).await,
                            None => {
                                Err(HubError::Invalid("MQTT topics aren't available on this node".to_owned()))
                            }
                        }
                    };
                    if let Err(error) = self.until_answered(ask).await? {
                        self.refused(&error.to_string());
                    }
                }
                Outside::Group { hub, action: action @ GroupAction::Add(..) } => {
                    self.realtime(|| self.sender.realtime.group(&hub, action.clone())).await;
                }
                Outside::Group { hub, action } => {
                    let ask = || async {
                        self.sender.realtime.group(&hub, action.clone()).await.map_err(|error| match error {
                            RealtimeError::Busy(reason) => {
                                HubError::Unavailable(format!("the SignalR hub ({reason})"))
                            }
                            RealtimeError::Refused(reason) => HubError::Invalid(reason),
                        })
                    };
                    if let Err(error) = self.until_answered(ask).await? {
                        self.refused(&error.to_string());
                    }
                }
            }
        }
        Ok(())
    }

    async fn append(&self, partition: PartitionId, rows: &[EventRow]) -> Result<(), DeliveryError> {
        // The lock is held during the append, because a producer's batches must be sequential.
        let mut producers = self.appender.producers.lock().await;
        // Remove the producer meanwhile. After a cancellation the record may be stored, and the next record would
        // count as its duplicate.
        let mut producer = producers.remove(&partition).unwrap_or_else(|| self.new_producer());
        loop {
            let Some(batch) = batch_of(rows, producer) else {
                self.refused("the record is too large for a batch");
                break;
            };
            let ask = || async { self.sender.hub.append(partition, batch.clone()).await.map(drop) };
            match self.until_answered(ask).await? {
                Ok(()) => producer.first_sequence += rows.len() as u64,
                // The partition forgets producers that have been idle for long.
                Err(HubError::OutOfSequence { .. }) if producer.first_sequence > 0 => {
                    producer = self.new_producer();
                    continue;
                }
                Err(error) => self.refused(&error.to_string()),
            }
            break;
        }
        producers.insert(partition, producer);
        Ok(())
    }

    fn new_producer(&self) -> Producer {
        let mut random = [0; 8];
        self.sender.devices.random(&mut random);
        // 0 and the highest number are reserved.
        let id = u64::from_le_bytes(random).clamp(1, u64::MAX - 1);
        Producer { id: ProducerId(id), epoch: EPOCH, first_sequence: 0 }
    }

    /// Repeats a request until it succeeds or fails permanently.
    async fn until_answered<F, Fut>(&self, mut ask: F) -> Result<Result<(), HubError>, DeliveryError>
    where
        F: FnMut() -> Fut,
        Fut: Future<Output = Result<(), HubError>>,
    {
        let mut retry = RETRY.idempotent();
        loop {
            match ask().await {
                Err(error) if retry.may_repeat(&error) => {
                    if (self.must_stop)() {
                        return Err(DeliveryError::Stopped(error.to_string()));
                    }
                    retry.wait().await;
                }
                answer => return Ok(answer),
            }
        }
    }

    async fn realtime<F, Fut>(&self, mut ask: F)
    where
        F: FnMut() -> Fut,
        Fut: Future<Output = Result<(), RealtimeError>>,
    {
        let mut retry = RETRY;
        for attempt in 1..=REALTIME_TRIES {
            match ask().await {
                Ok(()) => return,
                Err(RealtimeError::Busy(_)) if attempt < REALTIME_TRIES && !(self.must_stop)() => {
                    retry.wait().await;
                }
                Err(error) => return self.refused(&error.to_string()),
            }
        }
    }

    fn refused(&self, reason: &str) {
        (self.on_refused)(reason);
    }
}

fn batch_of(rows: &[EventRow], producer: Producer) -> Option<bytes::Bytes> {
    let mut builder = BatchBuilder::new(BATCH_BYTES);
    rows.iter().try_for_each(|row| push(&mut builder, row))?;
    builder.finish(producer, Compression::None)
}

fn push(builder: &mut BatchBuilder, row: &EventRow) -> Option<()> {
    let system: Vec<(u8, &[u8])> = row
        .system
        .iter()
        .filter_map(|property| Some((u8::try_from(property.id).ok()?, property.value.as_bytes())))
        .collect();
    let properties: Vec<(&[u8], &[u8])> =
        row.properties.iter().map(|property| (property.name.as_bytes(), property.value.as_bytes())).collect();
    let record = RecordRef {
        device: row.device.as_bytes(),
        time: TimestampMs(row.time_ms),
        endpoints: row.endpoints,
        system: &system,
        properties: &properties,
        body: &row.body,
    };
    builder.push(&record).ok()
}
