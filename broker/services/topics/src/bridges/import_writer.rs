//! Stores the batches that a bridge imports, unless a later connection of that bridge has already stored one.
//!
//! A node that was paused still has old messages in its socket. The remote broker has sent them to the node's successor too, so
//! storing them again would put them after newer messages. Each partition has a document that names the connection of the last
//! import, and a batch is appended only together with a compare-and-set of that document.
//!
//! Invariant: a batch is stored at most once, and never after a batch of a later connection.

use std::collections::HashMap;

use bytes::Bytes;
use fleetline_batch::{Compression, Producer};
use fleetline_devices::{Condition, GuardedAppend, Request};
use fleetline_hub::devices::hub::{DeviceHub, answered};
use fleetline_hub::stream::HubError;
use fleetline_runtime::{Codec, Table};
use fleetline_types::PartitionId;
use futures::future::join_all;
use prost::Message;

use super::context::BridgeError;
use super::inbound::Batches;
use crate::batch_writer::APPEND_RETRY;
use crate::error::hub_error;

/// The prefix of these documents. The bridge's name follows.
pub(crate) const LAST_IMPORT: &str = "mqtt/bridge-import/";
const LAST_IMPORTS: Table<ImportRow> = Table::new(LAST_IMPORT, Codec::protobuf()).ignoring_undecodable();

/// The last batch that a bridge has stored in a partition.
#[derive(Clone, Copy, PartialEq, Message)]
struct ImportRow {
    #[prost(uint64, tag = "1")]
    connection: u64,
    /// Counts the appends of that connection.
    #[prost(uint64, tag = "2")]
    round: u64,
}

/// Appends the imports of one connection.
pub(super) struct ImportWriter<'a> {
    name: &'a str,
    last: ImportRow,
    /// The version of the document in each partition that this connection has written to.
    versions: HashMap<PartitionId, u64>,
}

impl<'a> ImportWriter<'a> {
    pub(super) fn new(name: &'a str, connection: u64) -> ImportWriter<'a> {
        let last = ImportRow { connection, round: 0 };
        ImportWriter { name, last, versions: HashMap::new() }
    }

    /// Stores the batches, and retries while their partitions are unavailable.
    pub(super) async fn append(
        &mut self,
        devices: &dyn DeviceHub,
        batches: Batches,
    ) -> Result<(), BridgeError> {
        self.last.round += 1;
        let row = self.last;
        let mut appends = Vec::new();
        for (partition, mut builder) in batches {
            if let Some(batch) = builder.finish(Producer::default(), Compression::None) {
                let append = Append { devices, partition, name: self.name, row, batch };
                appends.push(append.run(self.versions.remove(&partition)));
            }
        }
        for stored in join_all(appends).await {
            let (partition, version) = stored?;
            self.versions.insert(partition, version);
        }
        Ok(())
    }
}

/// One batch for one partition.
struct Append<'a> {
    devices: &'a dyn DeviceHub,
    partition: PartitionId,
    name: &'a str,
    row: ImportRow,
    batch: Bytes,
}

impl Append<'_> {
    /// Returns the document's new version. `known` is its current version, if that is known.
    async fn run(self, mut known: Option<u64>) -> Result<(PartitionId, u64), BridgeError> {
        let mut retry = APPEND_RETRY;
        loop {
            match self.attempt(known.take()).await {
                Ok(Some(version)) => return Ok((self.partition, version)),
                Ok(None) => return Err(BridgeError::Replaced),
                Err(error) if error.is_retryable() => retry.wait().await,
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Returns `None` if a later connection has written the document.
    async fn attempt(&self, mut known: Option<u64>) -> Result<Option<u64>, HubError> {
        let mut refused = None;
        loop {
            if let Some(version) = known {
                let condition = Condition::at_version(version);
                let guard = LAST_IMPORTS.operation(self.name, condition, Some(&self.row));
                let append = GuardedAppend { guard, now_ms: 0, batch: self.batch.clone() };
                let answer = self.devices.ask(self.partition, Request::GuardedAppend(append)).await?;
                let reply = answered(answer).map_err(hub_error)?.reply.unwrap_or_default();
                let Some(refusal) = reply.error else { return Ok(Some(reply.number)) };
                refused = Some(refusal.text);
            }
            let stored =
                LAST_IMPORTS.get(self.devices, self.partition, self.name).await.map_err(hub_error)?;
            match stored.value {
                // The answer to an earlier attempt was lost.
                Some(row) if row == self.row => return Ok(Some(stored.version)),
                Some(row) if row.connection > self.row.connection => return Ok(None),
                _ if known == Some(stored.version) => {
                    return Err(HubError::Invalid(refused.unwrap_or_default()));
                }
                _ => known = Some(stored.version),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use fleetline_hub::memory::{Fate, MemoryHub, MemoryOptions};
    use fleetline_topics::message::{self, Outgoing};
    use fleetline_types::TimestampMs;

    use super::super::tests::sample;
    use super::*;

    fn batches(payload: &str) -> Batches {
        let message = Outgoing { topic: "valve", qos: 1, payload: payload.as_bytes(), ..Outgoing::default() };
        let mut builder = message::builder();
        builder.push(&message.record(TimestampMs(1))).unwrap();
        Batches::from([(PartitionId::of_topics(0), builder)])
    }

    #[tokio::test(start_paused = true)]
    async fn a_batch_is_stored_once_and_never_after_those_of_a_later_connection() {
        let hub = MemoryHub::new(MemoryOptions { topics: 1, ..MemoryOptions::default() });
        let node = hub.node(1);
        let [mut unused, mut paused, mut successor] =
            [1, 2, 3].map(|connection| ImportWriter::new("cloud", connection));
        paused.append(&*node, batches("new")).await.unwrap();
        successor.append(&*node, batches("open")).await.unwrap();
        hub.asks.next(Fate::unheard());
        successor.append(&*node, batches("closed")).await.unwrap();
        for old in [&mut paused, &mut unused] {
            assert!(matches!(old.append(&*node, batches("open")).await, Err(BridgeError::Replaced)));
        }
        let stored = hub.records_in(PartitionId::of_topics(0)).into_iter().map(|record| record.body);
        assert_eq!(stored.collect::<Vec<_>>(), ["new", "open", "closed"]);
    }

    #[test]
    fn the_stored_form_is_pinned() {
        assert_eq!(ImportRow { connection: 7, round: 2 }.encode_to_vec(), sample(LAST_IMPORT));
    }
}
