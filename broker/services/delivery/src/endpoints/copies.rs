//! Appends copies of outputs to the hub's own partitions, exactly once. The endpoint kinds `stream` and `topic` share this.
//!
//! Each destination partition has a position for each endpoint and source partition. A guarded append stores a batch and
//! moves that position in one entry. Outputs that are already [`Copied`] are left out, so the follower's checkpoint can lag.
//! A sender that is held has positions of its own.
//!
//! Invariants:
//! 1. All batches are built before the first batch is stored. So nothing is stored after an output that is refused.
//! 2. A message is copied at most [`HOPS_MAX`] times in a row, which ends loops between routes. The next copy is refused.

use std::collections::BTreeMap;

use bytes::Bytes;
use fleetline_batch::{BatchBuilder, Compression, Producer, PushError, RecordView};
use fleetline_devices::{Condition, GuardedAppend, Request};
use fleetline_hub::devices::hub::answered;
use fleetline_hub::grid::guid_of;
use fleetline_iothub::bag::internal::HOPS;
use fleetline_routes::Position;
use fleetline_routes::setting::ROUTING;
use fleetline_runtime::documents::Versioned;
use fleetline_types::{PartitionId, mutant};
use futures::future::{join_all, try_join_all};

use super::copied::{Copied, POSITIONS, StoredPosition};
use crate::destination::{Batch, Context, Failure, Limits};
use crate::parked::sender_of;

/// How often routes may copy a message from one stream or topic to the next.
const HOPS_MAX: u8 = 3;

/// Failures that a message causes are found without a call. Any other failure is the hub's, so a sender is held only while its
/// dead letters have no room.
pub(super) fn limits() -> Limits {
    Limits { is_ordered: true, stores_positions: true, ..Limits::default() }
}

/// Adds the copy of the output at this position of the batch. The last argument is the value of its property [`HOPS`].
pub(super) type PushCopy<'a> =
    dyn Fn(&mut BatchBuilder, usize, &[u8]) -> Result<(), PushError> + Send + Sync + 'a;

/// The copies of one batch.
pub(super) struct Copies<'a> {
    pub(super) context: &'a Context,
    pub(super) batch: Batch<'a>,
    pub(super) push: &'a PushCopy<'a>,
}

/// The records that remain to be stored in one partition.
struct Pending {
    partition: PartitionId,
    /// The version of the position's document.
    version: u64,
    /// Each batch, with the position after it.
    batches: Vec<(Bytes, StoredPosition)>,
}

fn hops_of(record: &RecordView) -> u8 {
    let stored = record.system_slices().find(|(number, _)| *number == HOPS);
    stored.and_then(|(_, value)| value.first().copied()).unwrap_or(0)
}

impl Copies<'_> {
    /// Stores the copies. `targets` has the ascending positions in the batch of each partition's outputs.
    pub(super) async fn store(&self, targets: BTreeMap<PartitionId, Vec<usize>>) -> Result<(), Failure> {
        let prepared = targets.iter().map(|(partition, outputs)| self.prepare(*partition, outputs));
        let pending = try_join_all(prepared).await?;
        join_all(pending.into_iter().map(|pending| self.append(pending))).await.into_iter().collect()
    }

    /// A resent dead letter is out of order, so no position applies to it.
    fn has_position(&self) -> bool {
        self.batch.is_held || !self.batch.is_resend
    }

    fn key(&self) -> String {
        let key = format!("{}/{}", self.context.name, self.batch.partition.0);
        match self.batch.outputs.first().filter(|_| self.batch.is_held) {
            Some(output) => format!("{key}/{}", guid_of(&[&*sender_of(output)])),
            None => key,
        }
    }

    /// The version of a partition's position, and the outputs that the partition doesn't need.
    async fn load(&self, partition: PartitionId) -> Result<(u64, Copied), Failure> {
        if !self.has_position() {
            return Ok((0, Copied::default()));
        }
        let devices = self.context.cluster.devices();
        // An outdated position has an outdated version, so the guard refuses the append.
        let Versioned { version, value } =
            POSITIONS.get_unconfirmed(&*devices, partition, &self.key()).await?;
        let copied = match value {
            Some(stored)
                if stored.generation != self.context.generation
                    && !mutant("a position of an earlier generation is believed") =>
            {
                self.check_generation().await?;
                Copied::default()
            }
            Some(stored) => Copied::from(&stored),
            None => Copied::default(),
        };
        Ok((version, copied))
    }

    /// A node that has missed a replay must not overwrite the position of the new generation.
    async fn check_generation(&self) -> Result<(), Failure> {
        let Context { cluster, name, generation, .. } = self.context;
        cluster.latest_settings().await?;
        let routing = ROUTING.decode(&cluster.setting(ROUTING.name).value).map_err(Failure::endpoint)?;
        match routing.endpoints.get(&**name) {
            Some(current) if current.generation != *generation => {
                Err(Failure::endpoint("the endpoint has been replayed or created again"))
            }
            _ => Ok(()),
        }
    }

    /// Builds the batches with the outputs that a partition doesn't have yet.
    async fn prepare(&self, partition: PartitionId, outputs: &[usize]) -> Result<Pending, Failure> {
        let (version, mut copied) = self.load(partition).await?;
        copied.advance(Position::before(&self.batch.outputs[0]));
        let is_spread = outputs.len() < self.batch.outputs.len();
        let finish = |builder: &mut BatchBuilder, copied: &Copied| {
            let batch = builder.finish(Producer::default(), Compression::None)?;
            Some((batch, copied.to_stored(self.context.generation, self.batch.partition)))
        };
        let mut batches = Vec::new();
        let mut builder = BatchBuilder::default().with_large_records();
        if partition.number_of_topics().is_some() {
            builder = builder.with_long_keys();
        }
        for &at in outputs {
            let output = &self.batch.outputs[at];
            if copied.contains(output) {
                continue;
            }
            let hops = hops_of(&output.message.record);
            if hops >= HOPS_MAX {
                let endpoint = self.context.name.to_string();
                metrics::counter!("fleetline_routing_loops_total", "endpoint" => endpoint).increment(1);
                let reason = format!(
                    "routes have already copied this message {HOPS_MAX} times, which is the limit: look for a loop"
                );
                return Err(Failure::refused_at(at, reason));
            }
            let mut pushed = (self.push)(&mut builder, at, &[hops + 1]);
            if pushed == Err(PushError::Full) {
                batches.extend(finish(&mut builder, &copied));
                pushed = (self.push)(&mut builder, at, &[hops + 1]);
            }
            pushed.map_err(|error| Failure::refused_at(at, error))?;
            if is_spread {
                copied.list(output);
            } else {
                copied.advance(Position::after(output));
            }
        }
        batches.extend(finish(&mut builder, &copied));
        Ok(Pending { partition, version, batches })
    }

    async fn append(&self, pending: Pending) -> Result<(), Failure> {
        let Pending { partition, mut version, batches } = pending;
        let devices = self.context.cluster.devices();
        for (batch, position) in batches {
            if !self.has_position() {
                devices.append(partition, batch).await?;
                continue;
            }
            let guard = POSITIONS.operation(&self.key(), Condition::at_version(version), Some(&position));
            let request = Request::GuardedAppend(GuardedAppend { guard, now_ms: 0, batch });
            let reply = answered(devices.ask(partition, request).await?)?.reply.unwrap_or_default();
            if let Some(refusal) = reply.error {
                let text = format!("partition {} didn't take the messages: {}", partition.0, refusal.text);
                return Err(Failure::endpoint(text));
            }
            version = reply.number;
        }
        Ok(())
    }
}
