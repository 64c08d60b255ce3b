//! Processes one partition for one function, from the claim until the partition is released or lost.
//!
//! A function that takes many records gets one invocation for each batch. A function that takes single records gets
//! one invocation for each record, one at a time.
//!
//! If the outputs of an invocation don't fit into an entry, it runs again with fewer records, and so do later
//! invocations (`batch_size.rs`). For a single record, that is a failure. The size is checked before any output is
//! delivered.
//!
//! Not here: the order of invocations (`batches`), outages (`waiting`, `ahead`), the commits (`store`,
//! `checkpoint`), resent dead letters (`resend`), and a full budget of dead letters (`deferred`).

mod ahead;
mod batches;
mod deferred;
mod resend;
mod store;
mod waiting;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_bindings::delivery::{Appender, DeliveryError};
use fleetline_bindings::placement::{self, Outside, Placed};
use fleetline_devices::Op;
use fleetline_hub::stream::HubError;
use fleetline_types::{MemberId, PartitionId};
use fleetline_worker::LogLevel;
use futures::future::BoxFuture;
use tokio::sync::mpsc;

use self::ahead::Ahead;
use self::deferred::{Deferred, Schedule};
use super::batch::{Cursor, Filled};
use super::batch_size::BatchSize;
use super::checkpoint::Checkpoint;
use super::commit::Owner;
use super::dead_letters::{DeadLetters, Resent};
use super::retries::{Attempted, Cause, Done, Job, Tries, attempt};
use super::suspects::Suspects;
use super::{Stop, StreamFunction};
use crate::bindings::external_writes::{self, Write};
use crate::bindings::hub_outputs::{Delay, HubOutputs, Rejected};
use crate::bindings::keyed_state::KeyedState;
use crate::bindings::records::{Origin, StreamRecord};
use crate::external::ExternalError;
use crate::ids::guid_of;
use crate::triggers::{caller, record_data};

/// How long a stopping run waits for a command that it is sending.
const FINISH_TIMEOUT: Duration = Duration::from_secs(1);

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

/// Why an invocation has no outputs to commit.
struct Failure {
    cause: Cause,
    reason: String,
    /// The share of an entry that its outputs would take, if they don't fit. Otherwise 0.
    share: f64,
}

/// See the module's header.
pub(crate) struct Run {
    function: Arc<StreamFunction>,
    partition: PartitionId,
    epoch: u64,
    stop: Stop,
    appender: Appender,
    delay: Delay,
    checkpoint: Arc<Checkpoint>,
    origin: Origin,
    dead_letters: DeadLetters,
    deferred: Deferred,
}

/// The part of a run that changes with its records.
struct Progress {
    /// The records before this offset are processed, or are in a backlog.
    position: u64,
    state: KeyedState,
    resent: mpsc::Receiver<Resent>,
    size: BatchSize,
    ahead: Ahead,
    suspects: Suspects,
    schedule: Schedule,
    /// Each invocation gets the records of only one sender, to find the cause of rejected outputs at a full budget.
    separates_senders: bool,
}

/// The outputs of an invocation, before any of them is delivered.
#[derive(Default)]
struct Checked {
    /// The changes for the commit.
    own: Vec<Op>,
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
    /// The changes for the commit, each with its position among the invocation's outputs.
    own: Vec<(usize, Op)>,
    /// The outputs that must become dead letters before the commit.
    rejected: Vec<Rejected>,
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
        let (dead_letters, resent, resending) = DeadLetters::open(&function, partition, epoch, stop.clone());
        let checkpoint = Arc::new(Checkpoint::new(function.clone(), partition, epoch, stop.clone()));
        let mut progress = Progress {
            position: 0,
            state: KeyedState::default(),
            resent,
            size: BatchSize::new(function.app.host.event_batch),
            ahead: Ahead::default(),
            suspects: Suspects::default(),
            schedule: Schedule::new(),
            separates_senders: false,
        };
        let run = Run {
            checkpoint: checkpoint.clone(),
            dead_letters,
            deferred: Deferred::default(),
            stop,
            partition,
            epoch,
            appender: Appender::default(),
            delay: Delay::default(),
            origin,
            function,
        };
        match run.take(member, &mut progress).await {
            Ok(()) => tokio::select! {
                biased;
                ended = checkpoint.store_during(Box::pin(run.process(progress))) => ended,
                () = resending => Ended::Fenced,
                () = run.report_waiting_senders() => Ended::Fenced,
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
    async fn take(&self, member: MemberId, progress: &mut Progress) -> Result<(), Ended> {
        let mut retry = self.function.core.retry();
        loop {
            match self.try_take(member, progress).await {
                Ok(true) => return self.start_backlogs(progress.position).await,
                Ok(false) | Err(HubError::Fenced { .. }) => return Err(Ended::Fenced),
                Err(error) => {
                    self.function.report_if_permanent(self.partition.0, &error);
                    tracing::debug!(partition = %self.partition, group = self.function.group, %error, "claim failed");
                }
            }
            if !self.stop.clone().sleep(retry.next_delay()).await {
                return Err(Ended::Released);
            }
        }
    }

    /// `false` when the function has left this group, or its version was deleted.
    async fn try_take(&self, member: MemberId, progress: &mut Progress) -> Result<bool, HubError> {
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
        progress.position = match found.next {
            Some(next) => next.0,
            None => {
                let copied = self.function.copied_checkpoint(self.partition).await?;
                let first = match copied.or(self.function.inherit(self.partition).await?) {
                    Some(next) => next,
                    None => self.function.start().resolve(&*core.cluster, self.partition).await?,
                };
                // Store the start, so that a successor starts here too, and not at the end of that time.
                core.hub.checkpoint(self.partition, group, self.epoch, first).await?;
                if copied.is_some() {
                    self.function.discard_copy(self.partition, group).await;
                }
                first.0
            }
        };
        self.checkpoint.start_at(progress.position).await;
        self.load_backlogs().await?;
        if app.keeps_state() {
            let devices = core.devices.as_ref();
            let state =
                KeyedState::read(devices, &app.name, app.incarnation, &spec.name, self.partition).await;
            progress.state =
                state.map_err(|error| HubError::Unavailable(format!("the function's state ({error})")))?;
        }
        self.dead_letters.overflow.load(progress.position).await?;
        progress.ahead = self.load_ahead().await?;
        Ok(true)
    }

    async fn process(&self, mut progress: Progress) -> Ended {
        let mut cursor = Cursor::new(self.partition, progress.position);
        let ended = loop {
            if let Err(ended) = self.process_next(&mut cursor, &mut progress).await {
                break ended;
            }
        };
        if ended == Ended::Released {
            Box::pin(self.store_ahead(progress.ahead)).await;
            drop(tokio::time::timeout(FINISH_TIMEOUT, self.dead_letters.overflow.finish()).await);
        }
        ended
    }

    async fn process_next(&self, cursor: &mut Cursor, progress: &mut Progress) -> Result<(), Ended> {
        let mut stop = self.stop.clone();
        let finished = progress.ahead.finished();
        let filling = cursor.fill(&self.function, progress.size.get(), &finished, &mut stop);
        match self.catch_up_during(filling, progress).await? {
            Filled::Stopped => Err(Ended::Released),
            Filled::Skipped(next) => {
                self.checkpoint.commit(next, Vec::new()).await.map(|_| progress.position = next)
            }
            Filled::Batch(batch) => Box::pin(self.process_batch(batch, progress)).await,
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

    async fn check_is_owner(&self) -> Result<(), Ended> {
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

    /// Makes a failed record a dead letter. At a full budget, this stops its sender instead, and returns false. If that is impossible
    /// too, it waits.
    async fn give_up(
        &self,
        record: &StreamRecord,
        reason: &str,
        progress: &mut Progress,
    ) -> Result<bool, Ended> {
        let function = &self.function;
        let mut report = function.core.outages.waits(&function.app.name, &function.spec.name);
        loop {
            self.check_is_owner().await?;
            if self.dead_letters.add_failed(record, reason, &self.stop).await.ok_or(Ended::Released)? {
                self.log_dead_letters(std::slice::from_ref(record), reason);
                return Ok(true);
            }
            if self.stop_at(record).await? {
                return Ok(false);
            }
            report.failed(self.dead_letters.describe_full_budget());
            self.wait_for_room(progress).await?;
        }
    }

    fn log_dead_letters(&self, records: &[StreamRecord], reason: &str) {
        let text = format!(
            "{} records from offset {} on are dead letters: {reason}",
            records.len(),
            records[0].offset
        );
        let function = &self.function;
        function.core.say(&function.app.name, &function.spec.name, LogLevel::Error, text);
    }

    /// Delivers the outputs that can't be part of the commit, and returns those that the hub has rejected.
    async fn deliver(&self, outside: Vec<Outside>) -> Result<Vec<Rejected>, Ended> {
        Ok(self.outputs().deliver(&self.appender, outside).await?)
    }

    /// Delivers the output with this index, unless it is a command that must wait behind earlier commands.
    async fn deliver_in_order(
        &self,
        records: &[StreamRecord],
        index: usize,
        output: Outside,
    ) -> Result<Option<Rejected>, Ended> {
        let overflow = &self.dead_letters.overflow;
        let rejected = if let Outside::Change(_, op) = &output
            && let Op::SendCommand(send) = &**op
            && overflow.holds(&send.key)
        {
            Some(self.outputs().reject(index, Some((**op).clone()), Rejected::full_queue_reason(&send.key)))
        } else {
            self.deliver(vec![output]).await?.pop().map(|rejected| Rejected { index, ..rejected })
        };
        Ok(rejected.inspect(|rejected| overflow.add(records[0].offset, rejected)))
    }

    /// Delivers the outputs for external services, and returns the number of dead letters.
    ///
    /// If a service rejects an output, the records become dead letters, but all other outputs still take effect. The
    /// cause may be just a row that an interrupted attempt has stored with a different timestamp.
    async fn write(&self, writes: &[Write], records: &[StreamRecord]) -> Result<u64, Ended> {
        let Err(reason) = self.try_write(writes).await? else { return Ok(0) };
        self.check_is_owner().await?;
        if !self.dead_letters.add_invocation(records, &reason, &self.stop).await {
            return Err(Ended::Released);
        }
        self.log_dead_letters(records, &reason);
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

    /// Runs the function for these records, and checks that its outputs fit into an entry. The future is large, and would overflow the
    /// stack as a part of its many callers.
    fn invoke<'a>(
        &'a self,
        records: &'a [StreamRecord],
        state: &'a KeyedState,
        tries: &'a mut Tries,
    ) -> BoxFuture<'a, Result<Result<Checked, Failure>, Ended>> {
        Box::pin(self.invoke_and_check(records, state, tries))
    }

    async fn invoke_and_check(
        &self,
        records: &[StreamRecord],
        state: &KeyedState,
        tries: &mut Tries,
    ) -> Result<Result<Checked, Failure>, Ended> {
        let StreamFunction { core, stats, .. } = self.function.as_ref();
        let (job, has_failed) = (self.job(records, state), tries.has_failed);
        let Done { placed, writes, state: changes, started } =
            match attempt(&self.function, &job, tries, &mut self.stop.clone()).await {
                Attempted::Done(done) => done,
                Attempted::Failed(cause, reason) => {
                    if !has_failed {
                        self.function.recent.failed();
                    }
                    return Ok(Err(Failure { cause, reason, share: 0.0 }));
                }
                Attempted::Stopped => return Err(Ended::Released),
            };
        let unfit = |reason: String, share| {
            if records.len() == 1 {
                stats.failed(core.now_ms(), &reason);
            }
            Failure { cause: Cause::Outputs, reason, share }
        };
        let Placed { mut own, outside } = placed;
        match state.operations(&changes) {
            Ok(ops) => own.extend(ops),
            Err(reason) => return Ok(Err(unfit(reason, 0.0))),
        }
        let commit = self.owner().make(records[0].offset, records[records.len() - 1].offset + 1, own);
        let share = placement::share(&commit);
        if let Err(error) = placement::check(&commit) {
            return Ok(Err(unfit(error.to_string(), share)));
        }
        // The entry of a deferred record also changes its backlog.
        if !placement::fits(commit.changes.ops.len() + 1, 0)
            && self.deferred.backlogs().of(&self.function.sender_of(&records[0])).is_some()
        {
            let reason = "the outputs of a waiting sender have one change more than an entry can take";
            return Ok(Err(unfit(reason.to_owned(), share)));
        }
        self.function.recent.succeeded(started, tries.has_failed);
        let own = commit.changes.ops.into_iter().filter_map(|item| item.op).collect();
        Ok(Ok(Checked { own, share, outside, writes, state: changes }))
    }

    /// Delivers the outputs that precede the commit. `next` is the checkpoint after the records.
    async fn settle<'a>(
        &self,
        checked: Checked,
        records: &'a [StreamRecord],
        next: u64,
    ) -> Result<Settled<'a>, Ended> {
        let Checked { own, outside, writes, .. } = checked;
        let is_for_browsers = |output: &Outside| matches!(output, Outside::Message { .. });
        let has_lasting_outputs = !writes.is_empty() || !outside.iter().all(is_for_browsers);
        if has_lasting_outputs && self.function.trigger.many {
            // The IDs of the outputs come from the batch's first offset, so a repetition must start there too.
            self.checkpoint.flush().await?;
        }
        let may_wait = !has_lasting_outputs && own.is_empty();
        let poisoned = self.write(&writes, records).await?;
        let own = (outside.len()..).zip(own).collect();
        let mut rejected = Vec::new();
        for (index, output) in outside.into_iter().enumerate() {
            rejected.extend(self.deliver_in_order(records, index, output).await?);
        }
        Ok(Settled { records, next, own, rejected, poisoned, may_wait })
    }
}
