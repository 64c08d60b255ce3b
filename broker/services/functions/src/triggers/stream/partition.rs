//! Processes one partition for one function, from the claim until the partition is released or lost.
//!
//! A function that takes many records gets one invocation for each batch. A function that takes single records gets
//! one invocation for each record. These run one at a time, or else concurrently for different devices
//! ([`StreamFunction::is_sequential`]). Their outputs are committed in the order of the records, while later invocations run.
//!
//! If the outputs of an invocation don't fit into an entry, it runs again with fewer records, and so do later
//! invocations (`batch_size.rs`). For a single record, that is a failure. The size is checked before any output is
//! delivered.
//!
//! Not here: the commits (`store`, `checkpoint`), and resent poison records (`resend`).

mod resend;
mod store;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use fleetline_bindings::delivery::{Appender, DeliveryError};
use fleetline_bindings::placement::{self, Outside, Placed};
use fleetline_devices::{Commit, Op};
use fleetline_hub::stream::{HubError, ReadFrom};
use fleetline_types::{MemberId, PartitionId, TimestampMs};
use fleetline_worker::LogLevel;
use futures::future::{join, join_all};
use tokio::sync::mpsc;

use super::batch::{Cursor, Filled, RecordBatch};
use super::batch_size::BatchSize;
use super::checkpoint::Checkpoint;
use super::commit::Owner;
use super::dead_letters::{DeadLetters, Resent};
use super::retries::{Attempted, Job, attempt};
use super::{Stop, StreamFunction, poison_records};
use crate::bindings::external_writes::{self, Write};
use crate::bindings::hub_outputs::{Delay, HubOutputs, Rejected};
use crate::bindings::keyed_state::KeyedState;
use crate::bindings::records::{Origin, StreamRecord};
use crate::config::host_json::Initial;
use crate::config::spec::StreamKind;
use crate::external::ExternalError;
use crate::ids::guid_of;
use crate::triggers::{caller, record_data};

/// How a run ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ended {
    /// It has stopped on request.
    Released,
    /// Another member owns the partition, or the checkpoint has moved unexpectedly. The member claims the partition
    /// again if it is still assigned.
    Fenced,
}

impl From<DeliveryError> for Ended {
    fn from(error: DeliveryError) -> Ended {
        tracing::debug!(%error, "the function's outputs are left for the partition's next owner");
        Ended::Released
    }
}

/// Why an invocation's effects are not committed.
enum GivenUp {
    /// The function can't process its records.
    Poison(String),
    /// They don't fit into one entry, of which they would take this share.
    TooLarge { reason: String, share: f64 },
}

/// See the module's header.
pub(crate) struct Run {
    function: Arc<StreamFunction>,
    partition: PartitionId,
    epoch: u64,
    stop: Stop,
    appender: Appender,
    delay: Delay,
    state: KeyedState,
    /// The records before this offset are processed.
    position: u64,
    checkpoint: Arc<Checkpoint>,
    origin: Origin,
    dead_letters: DeadLetters,
}

/// The outputs of an invocation, before any of them is delivered.
struct Checked {
    commit: Commit,
    /// The share of an entry that the commit takes.
    share: f64,
    outside: Vec<Outside>,
    writes: Vec<Write>,
    state: BTreeMap<String, Option<Bytes>>,
}

/// The result of one record or one batch, which is ready for its commit.
#[derive(Default)]
struct Settled<'a> {
    records: &'a [StreamRecord],
    /// The checkpoint that follows them.
    next: u64,
    /// The share of an entry that it takes.
    share: f64,
    /// The changes for the commit, each with its position among the invocation's outputs.
    own: Vec<(usize, Op)>,
    /// The outputs that must become dead letters before the commit.
    rejected: Vec<Rejected>,
    state: BTreeMap<String, Option<Bytes>>,
    poisoned: u64,
    /// Whether the checkpoint can wait, because a repetition would repeat only the invocation and its messages to browsers.
    may_wait: bool,
}

impl Run {
    /// Takes the partition and processes it.
    pub(crate) async fn run(
        function: Arc<StreamFunction>,
        partition: PartitionId,
        epoch: u64,
        member: MemberId,
        stop: Stop,
    ) -> Ended {
        let hub_name = if function.trigger.hub_name.is_empty() {
            function.core.hub_name()
        } else {
            function.trigger.hub_name.clone()
        };
        let origin = Origin {
            partition: partition.index(),
            group: function.names.plain.as_str().into(),
            hub: hub_name.into(),
            host: function.core.host_name().into(),
        };
        let (dead_letters, resent, resending) = DeadLetters::open(&function, partition, epoch);
        let checkpoint = Arc::new(Checkpoint::new(function.clone(), partition, epoch, stop.clone()));
        let mut run = Run {
            checkpoint: checkpoint.clone(),
            dead_letters,
            stop,
            partition,
            epoch,
            appender: Appender::default(),
            delay: Delay::default(),
            state: KeyedState::default(),
            position: 0,
            origin,
            function,
        };
        match run.take(member).await {
            Ok(()) => tokio::select! {
                biased;
                ended = checkpoint.store_during(run.process(resent)) => ended,
                () = resending => Ended::Fenced,
            },
            Err(ended) => ended,
        }
    }

    fn owner(&self) -> Owner<'_> {
        self.checkpoint.owner()
    }

    fn outputs(&self) -> HubOutputs<'_, impl Fn() -> bool + Send + Sync> {
        let StreamFunction { core, app, spec, .. } = self.function.as_ref();
        let delay = Some(&self.delay);
        HubOutputs { core, app: &app.name, function: &spec.name, must_stop: || self.stop.is_set(), delay }
    }

    /// Claims the partition, and finds out where to go on.
    async fn take(&mut self, member: MemberId) -> Result<(), Ended> {
        let mut retry = self.function.core.retry();
        loop {
            match self.try_take(member).await {
                Ok(true) => return Ok(()),
                Ok(false) | Err(HubError::Fenced { .. }) => return Err(Ended::Fenced),
                Err(error) => {
                    self.function.report_if_permanent(self.partition.0, &error);
                    tracing::debug!(partition = %self.partition, group = self.function.group, %error, "claim failed");
                }
            }
            if !self.stop.sleep(retry.next_delay()).await {
                return Err(Ended::Released);
            }
        }
    }

    /// `false` when the function has left this group, or its version was deleted.
    async fn try_take(&mut self, member: MemberId) -> Result<bool, HubError> {
        let StreamFunction { core, app, spec, group, .. } = self.function.as_ref();
        // A deletion removes the epoch with the checkpoint, so the partition would accept this claim.
        if app.is_deleted().await? {
            return Ok(false);
        }
        let found = core.hub.claim(self.partition, group, member, self.epoch).await?;
        // A deletion that begins after this second check finds the claim.
        if app.is_deleted().await? || self.function.has_left_group(self.partition).await? {
            return Ok(false);
        }
        self.position = match found.next {
            Some(next) => next.0,
            None => {
                let from = match app.host.initial {
                    // `host.json` describes only event hubs, and a queue keeps its messages for its first reader.
                    _ if self.function.trigger.kind == StreamKind::ServiceBus => ReadFrom::Earliest,
                    Initial::Start => ReadFrom::Earliest,
                    Initial::End if self.function.is_stream_new => ReadFrom::Earliest,
                    Initial::End => ReadFrom::Latest,
                    Initial::Time(ms) => ReadFrom::Time(TimestampMs(ms)),
                };
                let copied = self.function.copied_checkpoint(self.partition).await?;
                let first = match copied.or(self.function.inherit(self.partition).await?) {
                    Some(next) => next,
                    None => core.hub.resolve(self.partition, from).await?,
                };
                // Store the start, so that a successor starts here too, and not at the end of that time.
                core.hub.checkpoint(self.partition, group, self.epoch, first).await?;
                if copied.is_some() {
                    self.function.discard_copy(self.partition, group).await;
                }
                first.0
            }
        };
        self.checkpoint.start_at(self.position).await;
        if app.keeps_state() {
            let devices = core.devices.as_ref();
            let state =
                KeyedState::read(devices, &app.name, app.incarnation, &spec.name, self.partition).await;
            self.state =
                state.map_err(|error| HubError::Unavailable(format!("the function's state ({error})")))?;
        }
        Ok(true)
    }

    async fn process(&mut self, mut resent: mpsc::Receiver<Resent>) -> Ended {
        let function = self.function.clone();
        let mut cursor = Cursor::new(self.partition, self.position);
        let mut size = BatchSize::new(function.app.host.event_batch);
        loop {
            let mut stop = self.stop.clone();
            let filling = cursor.fill(&function, size.get(), &mut stop);
            let filled = match self.resend_during(filling, &mut resent).await {
                Ok(filled) => filled,
                Err(ended) => return ended,
            };
            let outcome = match filled {
                Filled::Stopped => return Ended::Released,
                Filled::Skipped(next) => {
                    self.checkpoint.commit(next, Vec::new()).await.map(|_| self.position = next)
                }
                Filled::Batch(batch) if function.trigger.many => {
                    self.many(batch, &mut cursor, &mut size).await
                }
                Filled::Batch(batch) => self.each(batch).await,
            };
            if let Err(ended) = outcome {
                return ended;
            }
        }
    }

    fn id_of(&self, record: &StreamRecord) -> String {
        let app = &self.function.app.name;
        let function = &self.function.spec.name;
        guid_of(&["invocation", app, function, &self.partition.0.to_string(), &record.offset.to_string()])
    }

    /// The invocation for these records, of which there is at least one.
    fn job(&self, records: &[StreamRecord], state: &KeyedState) -> Job {
        let StreamFunction { app, spec, trigger, .. } = self.function.as_ref();
        let first = &records[0];
        self.delay.reach(first.enqueued_ms);
        let is_of_one_sender = records.iter().all(|record| record.view.device == first.view.device);
        Job {
            id: self.id_of(first),
            enqueued_ms: first.enqueued_ms,
            partition: self.partition,
            data: record_data(app, spec, trigger, &self.origin, records),
            device: is_of_one_sender.then(|| first.device()).flatten(),
            state: app.keeps_state().then(|| state.input()),
        }
    }

    async fn check_may_add_dead_letters(&self) -> Result<(), Ended> {
        // The next owner processes these records again, and wouldn't know of this run's dead letters.
        if matches!(self.owner().check_claim().await, Err(HubError::Fenced { .. })) {
            return Err(Ended::Fenced);
        }
        // A claim in a named group outlives its app, and a later app of that name would get these dead letters.
        if !matches!(self.function.app.is_deleted().await, Ok(false)) {
            return Err(Ended::Fenced);
        }
        Ok(())
    }

    /// Makes records dead letters, and returns the changes that append their copies to this partition.
    async fn poison(&self, records: &[StreamRecord], reason: &str) -> Result<Vec<Op>, Ended> {
        self.check_may_add_dead_letters().await?;
        let text =
            format!("{} records from offset {} on are given up: {reason}", records.len(), records[0].offset);
        let function = &self.function;
        function.core.say(&function.app.name, &function.spec.name, LogLevel::Error, text);
        if !self.dead_letters.add(records, reason, &self.stop).await {
            return Err(Ended::Released);
        }
        let mut own = poison_records::emits(
            &function.origin(),
            self.partition,
            records,
            reason,
            function.core.now_ms(),
        );
        if let Some(stream) = &function.trigger.named_stream {
            // Readers of a named stream see every record, so poison records go to the device stream.
            let at = PartitionId(self.partition.index() % function.core.devices.partitions().max(1));
            let change = |op| Outside::Change(at, Box::new(poison_records::of_stream(op, stream)));
            let changes = std::mem::take(&mut own).into_iter().map(change).collect();
            self.deliver(changes).await?;
        }
        Ok(own)
    }

    /// The result of records that the function can't process.
    async fn give_up<'a>(
        &self,
        records: &'a [StreamRecord],
        next: u64,
        reason: &str,
    ) -> Result<Settled<'a>, Ended> {
        let own = self.poison(records, reason).await?.into_iter().enumerate().collect();
        Ok(Settled { records, next, own, poisoned: records.len() as u64, ..Settled::default() })
    }

    /// Delivers the outputs that can't be part of the commit, and returns those that the hub has rejected.
    async fn deliver(&self, outside: Vec<Outside>) -> Result<Vec<Rejected>, Ended> {
        Ok(self.outputs().deliver(&self.appender, outside).await?)
    }

    /// Delivers the outputs for external services, and returns the number of poison records.
    ///
    /// If a service rejects an output, the records are kept as poison, but all other outputs still take effect. The
    /// cause may be just a row that an interrupted attempt has stored with a different timestamp.
    async fn write(&self, writes: &[Write], records: &[StreamRecord]) -> Result<u64, Ended> {
        let Err(reason) = self.try_write(writes).await? else { return Ok(0) };
        let own = self.poison(records, &reason).await?;
        // The commit may have no room for them.
        let changes = own.into_iter().map(|op| Outside::Change(self.partition, Box::new(op))).collect();
        self.deliver(changes).await?;
        Ok(records.len() as u64)
    }

    /// Delivers the outputs for external services. The inner error is the reason why a service has rejected an output.
    async fn try_write(&self, writes: &[Write]) -> Result<Result<(), String>, Ended> {
        let StreamFunction { core, app, spec, stats, .. } = self.function.as_ref();
        match external_writes::deliver(caller(app, spec), writes, &|| self.stop.is_set()).await {
            Ok(()) => Ok(Ok(())),
            Err(ExternalError::Unavailable(_)) => Err(Ended::Released),
            Err(ExternalError::Rejected(reason)) => {
                stats.failed(core.now_ms(), &reason);
                Ok(Err(reason))
            }
        }
    }

    /// All records in one invocation. When their effects don't fit into one entry, they are in the cursor again.
    async fn many(
        &mut self,
        batch: RecordBatch,
        cursor: &mut Cursor,
        size: &mut BatchSize,
    ) -> Result<(), Ended> {
        let RecordBatch { records, next } = batch;
        if records.is_empty() {
            return Ok(());
        }
        let function = self.function.clone();
        let job = self.job(&records, &self.state);
        let outcome = attempt(&function, job, &mut self.stop.clone()).await;
        let mut result = match self.check(outcome, &self.state, next)? {
            Ok(checked) => self.settle(checked, &records).await?,
            Err(GivenUp::TooLarge { reason, share }) if records.len() > 1 => {
                size.too_large(records.len(), share);
                let text = format!("{reason}: the batch runs again with {} records", size.get());
                function.core.say(&function.app.name, &function.spec.name, LogLevel::Warning, text);
                cursor.give_back(records);
                return Ok(());
            }
            Err(GivenUp::Poison(reason) | GivenUp::TooLarge { reason, .. }) => {
                self.give_up(&records, next, &reason).await?
            }
        };
        size.fitted(records.len(), result.share);
        let state = std::mem::take(&mut result.state);
        self.position = self.store(self.position, vec![result]).await?;
        self.state.apply(&state);
        Ok(())
    }

    /// Delivers the outputs that precede the commit.
    async fn settle<'a>(&self, checked: Checked, records: &'a [StreamRecord]) -> Result<Settled<'a>, Ended> {
        let Checked { commit, share, outside, writes, state } = checked;
        let is_for_browsers = |output: &Outside| matches!(output, Outside::Message { .. });
        let has_lasting_outputs = !writes.is_empty() || !outside.iter().all(is_for_browsers);
        if has_lasting_outputs && self.function.trigger.many {
            // The IDs of the outputs come from the batch's first offset, so a repetition must start there too.
            self.checkpoint.flush().await?;
        }
        let may_wait = !has_lasting_outputs && commit.changes.ops.is_empty();
        let poisoned = self.write(&writes, records).await?;
        let first_index = outside.len();
        let rejected = self.deliver(outside).await?;
        let own = (first_index..).zip(commit.changes.ops.into_iter().filter_map(|item| item.op)).collect();
        Ok(Settled { records, next: commit.next, share, own, rejected, state, poisoned, may_wait })
    }

    /// Checks that the outputs of an attempt fit into an entry.
    fn check(
        &self,
        outcome: Attempted,
        state: &KeyedState,
        next: u64,
    ) -> Result<Result<Checked, GivenUp>, Ended> {
        let (placed, writes, changes) = match outcome {
            Attempted::Done { placed, writes, state } => (placed, writes, state),
            Attempted::Poison(reason) => return Ok(Err(GivenUp::Poison(reason))),
            Attempted::Stopped => return Err(Ended::Released),
        };
        let Placed { mut own, outside } = placed;
        match state.operations(&changes) {
            Ok(ops) => own.extend(ops),
            Err(reason) => return Ok(Err(GivenUp::Poison(reason))),
        }
        let commit = self.owner().make(self.position, next, own);
        let share = placement::share(&commit);
        if let Err(error) = placement::check(&commit) {
            return Ok(Err(GivenUp::TooLarge { reason: error.to_string(), share }));
        }
        Ok(Ok(Checked { commit, share, outside, writes, state: changes }))
    }

    /// An invocation for each record. Finished records are committed even if the run has to stop, so that they aren't repeated.
    async fn each(&mut self, batch: RecordBatch) -> Result<(), Ended> {
        let is_sequential = self.function.is_sequential();
        let mut chains: HashMap<&[u8], Vec<usize>> = HashMap::new();
        for (index, record) in batch.records.iter().enumerate() {
            let key: &[u8] = if is_sequential { &[] } else { &record.view.device };
            chains.entry(key).or_default().push(index);
        }
        let (results, finished) = mpsc::channel(batch.records.len().max(1));
        let mut running = Vec::with_capacity(chains.len());
        for indexes in chains.into_values() {
            running.push(self.chain(&batch, indexes, results.clone()));
        }
        drop(results);
        let (states, position) = join(join_all(running), self.store_in_order(finished)).await;
        self.position = position?;
        // A function with state has only one chain.
        for state in states {
            self.state = state?;
        }
        Ok(())
    }

    /// Processes some records of a batch one after another. Each invocation sees the state that the previous invocation left.
    async fn chain<'a>(
        &self,
        batch: &'a RecordBatch,
        indexes: Vec<usize>,
        results: mpsc::Sender<(usize, Settled<'a>)>,
    ) -> Result<KeyedState, Ended> {
        let mut state = self.state.clone();
        for index in indexes {
            let records = &batch.records[index..=index];
            let next = batch.records.get(index + 1).map_or(batch.next, |record| record.offset);
            let outcome = attempt(&self.function, self.job(records, &state), &mut self.stop.clone()).await;
            let result = match self.check(outcome, &state, next)? {
                Ok(checked) => self.settle(checked, records).await?,
                Err(GivenUp::Poison(reason) | GivenUp::TooLarge { reason, .. }) => {
                    self.give_up(records, next, &reason).await?
                }
            };
            state.apply(&result.state);
            // The receiver is gone after a failed commit.
            results.send((index, result)).await.map_err(|_| Ended::Fenced)?;
        }
        Ok(state)
    }
}
