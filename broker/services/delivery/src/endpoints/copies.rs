//! Appends copies of outputs to the hub's own partitions, exactly once. The endpoint kinds `stream` and `topic` share this.
//!
//! Each destination partition has a [`Position`] for each endpoint and source partition. A guarded append stores a batch and
//! moves that position in one entry. Outputs before the position are left out, so the follower's checkpoint can lag.
//!
//! Invariants:
//! 1. All batches are built before the first batch is stored. So nothing is stored after an output that is refused.
//! 2. A message is copied at most [`HOPS_MAX`] times in a row, which ends loops between routes.

use std::collections::BTreeMap;

use bytes::Bytes;
use fleetline_batch::{BatchBuilder, Compression, Producer, PushError, RecordView};
use fleetline_devices::after_restore::documents::Offsets;
use fleetline_devices::{Condition, GuardedAppend, Request};
use fleetline_hub::devices::hub::answered;
use fleetline_hub::log_limit::LogLimit;
use fleetline_iothub::bag::internal::HOPS;
use fleetline_routes::Output;
use fleetline_routes::setting::ROUTING;
use fleetline_runtime::documents::Versioned;
use fleetline_runtime::{Codec, Table};
use fleetline_types::{PartitionId, mutant};
use futures::future::{join_all, try_join_all};
use serde::{Deserialize, Serialize};

use crate::destination::{Batch, Context, Failure};

/// How often routes may copy a message from one stream or topic to the next.
const HOPS_MAX: u8 = 3;

const CODEC: Codec<Position> = Codec::json();
/// By endpoint and source partition, in the destination partition.
pub(crate) const POSITIONS: Table<Position> = Table::new("route/from/", CODEC);

/// The first output of a source partition that a destination partition hasn't got.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Position {
    generation: u64,
    /// See [`Copies::mapping`].
    mapping: u32,
    /// The source partition.
    partition: u32,
    offset: u64,
    index: u32,
}

/// Moves a position with the records of its source partition, after a restore or a recovery.
pub(crate) fn move_position(stored: &Bytes, _: PartitionId, offsets: &dyn Offsets) -> Option<Bytes> {
    if mutant("a restored position keeps its old offset") {
        return Some(stored.clone());
    }
    let old = CODEC.decode(stored.clone()).ok()?;
    let offset = offsets.position(old.partition, old.offset);
    // If the record is gone, the offset belongs to another record now.
    let index = if offsets.record(old.partition, old.offset) == Some(offset) { old.index } else { 0 };
    Some(CODEC.encode(&Position { offset, index, ..old }))
}

/// Adds the copy of the output at this position of the batch. The last argument is the value of its property [`HOPS`].
pub(super) type PushCopy<'a> =
    dyn Fn(&mut BatchBuilder, usize, &[u8]) -> Result<(), PushError> + Send + Sync + 'a;

/// The copies of one batch.
pub(super) struct Copies<'a> {
    pub(super) context: &'a Context,
    pub(super) batch: Batch<'a>,
    /// Identifies how outputs are assigned to partitions. A position that was stored under another assignment can be ahead of
    /// outputs that its partition never got, so it is ignored.
    pub(super) mapping: u32,
    pub(super) push: &'a PushCopy<'a>,
}

/// What remains to be stored in one partition.
struct Pending {
    partition: PartitionId,
    /// The version of the position's document.
    version: u64,
    /// Each batch, with the position after it.
    batches: Vec<(Bytes, Position)>,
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

    fn key(&self) -> String {
        format!("{}/{}", self.context.name, self.batch.partition.0)
    }

    fn after(&self, output: &Output) -> Position {
        Position {
            generation: self.context.generation,
            mapping: self.mapping,
            partition: self.batch.partition.0,
            offset: output.message.offset.0,
            index: output.index + 1,
        }
    }

    /// The version of a partition's position, and the offset and index of the first output that the partition needs.
    async fn load(&self, partition: PartitionId) -> Result<(u64, (u64, u32)), Failure> {
        if self.batch.is_resend {
            return Ok((0, (0, 0)));
        }
        let devices = self.context.cluster.devices();
        // An outdated position has an outdated version, so the guard refuses the append.
        let Versioned { version, value } =
            POSITIONS.get_unconfirmed(&*devices, partition, &self.key()).await?;
        let next = match value {
            Some(stored)
                if stored.generation != self.context.generation
                    && !mutant("a position of an earlier generation is believed") =>
            {
                self.check_generation().await?;
                (0, 0)
            }
            Some(stored) if stored.mapping == self.mapping => (stored.offset, stored.index),
            _ => (0, 0),
        };
        Ok((version, next))
    }

    /// A node that has missed a replay must not overwrite the position of the new generation.
    async fn check_generation(&self) -> Result<(), Failure> {
        let Context { cluster, name, generation, .. } = self.context;
        cluster.refresh_settings().await?;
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
        let (version, next) = self.load(partition).await?;
        let mut batches = Vec::new();
        let mut builder = BatchBuilder::default().with_large_records();
        let mut reached = None;
        for &at in outputs {
            let output = &self.batch.outputs[at];
            if (output.message.offset.0, output.index) < next {
                continue;
            }
            let hops = hops_of(&output.message.record);
            if hops >= HOPS_MAX {
                self.note_loop(output);
                continue;
            }
            let mut pushed = (self.push)(&mut builder, at, &[hops + 1]);
            if pushed == Err(PushError::Full) {
                batches.extend(builder.finish(Producer::default(), Compression::None).zip(reached));
                pushed = (self.push)(&mut builder, at, &[hops + 1]);
            }
            pushed.map_err(|error| Failure::refused_at(at, error))?;
            reached = Some(self.after(output));
        }
        batches.extend(builder.finish(Producer::default(), Compression::None).zip(reached));
        Ok(Pending { partition, version, batches })
    }

    fn note_loop(&self, output: &Output) {
        static LOG: LogLimit = LogLimit::new();
        let endpoint = &*self.context.name;
        metrics::counter!("fleetline_routing_loops_total", "endpoint" => endpoint.to_owned()).increment(1);
        if let Some(suppressed) = LOG.allow(endpoint) {
            let route = &*output.route;
            tracing::warn!(
                endpoint,
                route,
                suppressed,
                "dropped a message that routes have already copied three times"
            );
        }
    }

    async fn append(&self, pending: Pending) -> Result<(), Failure> {
        let Pending { partition, mut version, batches } = pending;
        let devices = self.context.cluster.devices();
        for (batch, position) in batches {
            if self.batch.is_resend {
                devices.append(partition, batch).await?;
                continue;
            }
            let condition = if version == 0 { Condition::absent() } else { Condition::tag(version) };
            let guard = POSITIONS.operation(&self.key(), condition, Some(&position));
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

#[cfg(test)]
mod tests {
    use super::*;

    /// The records 10 to 19 move to 1010.
    struct Moved;

    impl Offsets for Moved {
        fn position(&self, _: u32, offset: u64) -> u64 {
            offset.clamp(10, 20) + 1000
        }

        fn record(&self, _: u32, offset: u64) -> Option<u64> {
            (10..20).contains(&offset).then_some(offset + 1000)
        }
    }

    /// A destination can be newer than its restored source. The source's next records must not be taken for duplicates.
    #[test]
    fn a_position_moves_with_its_source() {
        let moved = |offset| {
            let stored =
                CODEC.encode(&Position { generation: 1, mapping: 0, partition: 0, offset, index: 2 });
            let moved = CODEC.decode(move_position(&stored, PartitionId(0), &Moved).unwrap()).unwrap();
            (moved.offset, moved.index)
        };
        assert_eq!([moved(5), moved(15), moved(20), moved(30)], [(1010, 0), (1015, 2), (1020, 0), (1020, 0)]);
    }
}
