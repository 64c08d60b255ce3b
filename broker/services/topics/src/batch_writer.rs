//! An idempotent producer, with which `topic-streams` appends to partitions.
//!
//! Invariant: a batch that is sent again because its answer was lost is stored once.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use fleetline_batch::{BatchBuilder, Compression, Producer};
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::stream::HubError;
use fleetline_runtime::retry::Retry;
use fleetline_types::{PartitionId, ProducerId};
use futures::future::join_all;

/// The delays between attempts.
pub(crate) const APPEND_RETRY: Retry = Retry::backoff(Duration::from_millis(100), Duration::from_secs(2));

/// Appends batches to partitions, in order within each partition.
#[derive(Default)]
pub(crate) struct BatchWriter {
    producers: HashMap<PartitionId, Producer>,
}

impl BatchWriter {
    /// Stores the batches, and retries while their partitions are unavailable.
    pub(crate) async fn append(
        &mut self,
        devices: &dyn DeviceHub,
        batches: BTreeMap<PartitionId, BatchBuilder>,
    ) -> Result<(), HubError> {
        let sent = batches.into_iter().filter(|(_, builder)| builder.count() > 0).map(|(to, mut builder)| {
            let count = u64::from(builder.count());
            // After a failure the sequence number is unknown, so the next batch gets a new producer.
            let producer = self.producers.remove(&to).unwrap_or_else(|| new_producer(devices));
            async move {
                let mut producer = producer;
                let mut batch = builder.finish(producer, Compression::None).unwrap_or_default();
                let mut retry = APPEND_RETRY;
                loop {
                    match devices.append(to, batch.clone()).await {
                        Ok(_) => break,
                        // The partition forgets producers that were idle for long.
                        Err(HubError::OutOfSequence { .. }) if producer.first_sequence > 0 => {
                            producer = new_producer(devices);
                            batch = fleetline_batch::restamp(&batch, producer)
                                .map_err(|error| HubError::Internal(error.to_string()))?;
                        }
                        Err(error) if error.is_retryable() => retry.wait().await,
                        Err(error) => return Err(error),
                    }
                }
                producer.first_sequence += count;
                Ok::<_, HubError>((to, producer))
            }
        });
        let stored: Vec<_> = join_all(sent).await;
        for one in stored {
            let (to, producer) = one?;
            self.producers.insert(to, producer);
        }
        Ok(())
    }
}

fn new_producer(devices: &dyn DeviceHub) -> Producer {
    let mut id = [0; 8];
    devices.random(&mut id);
    // 0 and the highest IDs are reserved.
    Producer { id: ProducerId((u64::from_le_bytes(id) >> 1).max(1)), epoch: 1, first_sequence: 0 }
}
