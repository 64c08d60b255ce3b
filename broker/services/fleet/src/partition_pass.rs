//! A pass goes through one partition in key order, and changes each selected device exactly once.
//!
//! Its position is a document in the same partition. A *step* is one guarded bulk: first the new position, on the condition of
//! the document's version, and then the changes. So a step is applied together with its position or not at all, whichever node
//! proposes it. After any error, a pass reads its position again.
//!
//! Invariant: once [`stop`] has returned, no further step is applied, not even a step that is in flight.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use fleetline_devices::{Condition, DeviceReply, GuardedBulk, Op, Request};
use fleetline_hub::devices::hub::{AskError, answered};
use fleetline_hub::log_limit::LogLimit;
use fleetline_hub::stream::HubError;
use fleetline_iothub::errors::ErrorCode;
use fleetline_runtime::retry::Retry;
use fleetline_runtime::{Codec, Table};
use fleetline_types::PartitionId;
use tokio::time::{Instant, sleep_until};

use crate::fleet::Fleet;

/// The position of each pass in a partition, by the pass's number.
pub(crate) const POSITIONS: Table<Position> = Table::new("fleet/pass/", Codec::protobuf());

/// The changes of one step, beside its guard.
pub(crate) const STEP_OPS_MAX: usize = fleetline_devices::level_limits::BULK_MAX - 1;
/// The first step is small, and doesn't wait for other partitions. So a pass over a few devices ends in all partitions at once.
const FIRST_STEP_DEVICES: usize = 16;
/// The devices of a later step without a rate. A replica applies a step without yielding its thread, so telemetry waits for it.
const PACED_STEP_DEVICES: usize = 64;
/// The size of a step, unless its first device alone needs more.
const STEP_BYTES_MAX: usize = 1 << 20;
/// Each changed twin is also an event. A pass pauses while more events than this wait for the stream.
const OUTBOX_EVENTS_MAX: u64 = 20_000;
/// The time that a step with a rate should cover.
const STEP_SECS: f64 = 0.5;
/// The longest delay that a rate causes.
const DELAY_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// The delays after errors, and during a pause.
pub(crate) const RETRY: Retry = Retry::backoff(Duration::from_millis(100), Duration::from_secs(2));

/// Identifies a pass, and says how it runs.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct PassSpec {
    pub(crate) number: u64,
    /// A higher revision starts again at the first key. A lower revision ends at once.
    pub(crate) revision: u64,
    /// Devices per second in the whole hub. Without a rate, the pass is [paced](Fleet::paced).
    pub(crate) rate: Option<f64>,
    /// Whether apply records each device's outcome as a result of the job with this number.
    pub(crate) records_results: bool,
}

impl PassSpec {
    /// A pass without a rate and without results.
    pub(crate) fn new(number: u64, revision: u64) -> PassSpec {
        PassSpec { number, revision, rate: None, records_results: false }
    }
}

/// How far a pass has come in one partition.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct Position {
    #[prost(uint64, tag = "1")]
    pub(crate) revision: u64,
    /// Where the next step begins.
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) next: Bytes,
    #[prost(bool, tag = "3")]
    pub(crate) done: bool,
    #[prost(bool, tag = "4")]
    pub(crate) stopped: bool,
    /// The devices that got changes.
    #[prost(uint64, tag = "5")]
    pub(crate) devices: u64,
}

/// How a pass has ended in a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    Done,
    /// It was stopped, or a higher revision has replaced it.
    Stopped,
}

/// The changes of one device. They stay in one log entry.
pub(crate) struct Item {
    /// The position at which [`Steps::next`] returns this item first.
    pub(crate) position: Bytes,
    pub(crate) ops: Vec<Op>,
}

/// The next devices of a pass.
pub(crate) struct Step {
    pub(crate) items: Vec<Item>,
    /// The position after the items; `None` at the end.
    pub(crate) next: Option<Bytes>,
}

/// The source of a pass's changes.
#[async_trait]
pub(crate) trait Steps: Send {
    /// Waits until the next step is worth trying. Other passes take their turns meanwhile.
    async fn ready(&mut self) {}

    /// At most `limit` devices from a position on, which is empty at first. The pass may use only some of them, and asks for
    /// the others again.
    async fn next(&mut self, from: &Bytes, limit: usize) -> Result<Step, AskError>;

    /// Reports the changes of an applied step with their replies. It isn't called if the answer was lost.
    async fn applied(&mut self, _ops: &[Op], _replies: &[DeviceReply]) {}
}

/// Proposes a guarded bulk. Returns one reply for each operation, or `None` if the guard's condition didn't hold.
pub(crate) async fn commit_guarded(
    fleet: &Fleet,
    partition: PartitionId,
    bulk: GuardedBulk,
) -> Result<Option<Vec<DeviceReply>>, AskError> {
    match fleet.devices.change(partition, Op::GuardedBulk(bulk)).await {
        Ok(reply) => Ok(Some(reply.replies)),
        Err(AskError::Refused(refusal)) if refusal.code == ErrorCode::PreconditionFailed.number() => Ok(None),
        Err(error) => Err(error),
    }
}

/// A pass's position as it was read. It allows one step.
pub(crate) struct Guard {
    partition: PartitionId,
    spec: PassSpec,
    version: u64,
    position: Position,
}

impl Guard {
    /// Reads the position. Returns `None` if the pass was stopped or replaced.
    pub(crate) async fn read(
        fleet: &Fleet,
        partition: PartitionId,
        spec: PassSpec,
    ) -> Result<Option<Guard>, AskError> {
        let stored = POSITIONS.get(&*fleet.devices, partition, &spec.number.to_string()).await?;
        let position = stored.value.filter(|position| position.revision >= spec.revision);
        let position = position.unwrap_or(Position { revision: spec.revision, ..Position::default() });
        let is_current = position.revision == spec.revision && !position.stopped;
        Ok(is_current.then_some(Guard { partition, spec, version: stored.version, position }))
    }

    /// Stores the position and the changes. Returns the replies to the changes, or `None` if another step or a stop came first.
    pub(crate) async fn commit(
        self,
        fleet: &Fleet,
        ops: &[Op],
    ) -> Result<Option<Vec<DeviceReply>>, AskError> {
        let key = self.spec.number.to_string();
        let guard = POSITIONS.operation(&key, Condition::at_version(self.version), Some(&self.position));
        let job = if self.spec.records_results { self.spec.number } else { 0 };
        let bulk = GuardedBulk::new(Op::PutDocument(guard), ops.iter().cloned()).for_job(job);
        let replies = commit_guarded(fleet, self.partition, bulk).await?;
        Ok(replies.map(|replies| replies.into_iter().skip(1).collect()))
    }
}

/// One partition's share of a rate. Devices are spread evenly over the partitions, so all shares are equal.
pub(crate) struct Pace {
    /// Devices per second in this partition.
    share: f64,
    due: Instant,
}

impl Pace {
    /// The partitions start one after another, so that their first devices keep to the rate, too.
    pub(crate) fn new(fleet: &Fleet, partition: PartitionId, rate: Option<f64>) -> Pace {
        let rate = rate.unwrap_or(f64::INFINITY);
        let share = rate / f64::from(fleet.devices.partitions());
        let pace = Pace { share, due: Instant::now() };
        let stagger = pace.time_for(pace.limit()) * partition.0 / fleet.devices.partitions();
        Pace { due: pace.due + stagger, ..pace }
    }

    fn time_for(&self, devices: usize) -> Duration {
        Duration::try_from_secs_f64(devices as f64 / self.share).map_or(DELAY_MAX, |time| time.min(DELAY_MAX))
    }

    /// The devices of one step.
    pub(crate) fn limit(&self) -> usize {
        ((self.share * STEP_SECS) as usize).clamp(1, STEP_OPS_MAX)
    }

    /// Waits until the next step is allowed.
    pub(crate) async fn wait(&self) {
        if !self.is_due() {
            sleep_until(self.due).await;
        }
    }

    fn is_due(&self) -> bool {
        self.due <= Instant::now()
    }

    /// Accounts for a step that is proposed now.
    pub(crate) fn spend(&mut self, devices: usize) {
        if devices > 0 {
            self.due = Instant::now() + self.time_for(devices);
        }
    }
}

/// Runs a pass from its stored position to its end. It retries after every error, for example while the disk is full.
pub(crate) async fn run_steps(
    fleet: &Arc<Fleet>,
    partition: PartitionId,
    spec: PassSpec,
    steps: &mut impl Steps,
) -> End {
    let mut pace = Pace::new(fleet, partition, spec.rate);
    let mut retry = RETRY;
    let mut is_first = true;
    loop {
        steps.ready().await;
        let limit = match spec.rate {
            _ if is_first => pace.limit().min(FIRST_STEP_DEVICES),
            Some(_) => pace.limit(),
            None => PACED_STEP_DEVICES,
        };
        let attempt = step(fleet, partition, spec, steps, &mut pace, limit);
        let outcome =
            if is_first || spec.rate.is_some() { attempt.await } else { fleet.paced(attempt).await };
        is_first = false;
        match outcome {
            Ok(Some(end)) => return end,
            Ok(None) => {
                retry.reset();
                pace.wait().await;
            }
            Err(error) => {
                log_retry("a pass over the devices", partition, &error);
                retry.wait().await;
            }
        }
    }
}

/// Logs an error of background work that will be retried.
pub(crate) fn log_retry(work: &'static str, partition: PartitionId, error: &AskError) {
    static LOG: LogLimit = LogLimit::new();
    if matches!(error, AskError::Hub(error) if error.is_retryable()) {
        tracing::debug!(%partition, %error, "{work} is delayed");
    } else if let Some(suppressed) = LOG.allow(work) {
        tracing::warn!(%partition, %error, suppressed, "{work} has failed, and will be retried");
    }
}

/// Tries one step. Returns the end of the pass if it has been reached.
async fn step(
    fleet: &Fleet,
    partition: PartitionId,
    spec: PassSpec,
    steps: &mut impl Steps,
    pace: &mut Pace,
    limit: usize,
) -> Result<Option<End>, AskError> {
    let Some(mut guard) = Guard::read(fleet, partition, spec).await? else { return Ok(Some(End::Stopped)) };
    if guard.position.done {
        return Ok(Some(End::Done));
    }
    require_room_in_outbox(fleet, partition).await?;
    let step = steps.next(&guard.position.next, limit).await?;
    let before = guard.position.devices;
    let ops = take_ops(step, &mut guard.position);
    // Only a step with changes waits for its turn, and then selects its devices again.
    if !ops.is_empty() && !pace.is_due() {
        return Ok(None);
    }
    let devices = guard.position.devices - before;
    let is_done = guard.position.done;
    pace.spend(devices as usize);
    let Some(replies) = guard.commit(fleet, &ops).await? else { return Ok(None) };
    metrics::counter!("fleetline_fleet_devices_total").increment(devices);
    steps.applied(&ops, &replies).await;
    Ok(is_done.then_some(End::Done))
}

pub(crate) async fn require_room_in_outbox(fleet: &Fleet, partition: PartitionId) -> Result<(), AskError> {
    let head = answered(fleet.devices.ask(partition, Request::Head(true)).await?)?.head.unwrap_or_default();
    let events = head.outbox_next.saturating_sub(head.outbox_done);
    if events > OUTBOX_EVENTS_MAX {
        let reason = format!("{events} events wait for the stream");
        return Err(HubError::Busy { reason, retry_after_ms: 100 }.into());
    }
    Ok(())
}

/// Takes the changes of as many items as fit into one entry, and moves the position past these items.
fn take_ops(step: Step, position: &mut Position) -> Vec<Op> {
    let mut ops = Vec::new();
    let mut bytes = 0;
    for item in step.items.into_iter().filter(|item| !item.ops.is_empty()) {
        bytes += item.ops.iter().map(Op::encoded_len).sum::<usize>();
        if !ops.is_empty() && (ops.len() + item.ops.len() > STEP_OPS_MAX || bytes > STEP_BYTES_MAX) {
            position.next = item.position;
            return ops;
        }
        ops.extend(item.ops);
        position.devices += 1;
    }
    position.done = step.next.is_none();
    position.next = step.next.unwrap_or_default();
    ops
}

/// The position of a pass in each partition. It is the default where the pass hasn't begun.
pub(crate) async fn positions(fleet: &Fleet, number: u64) -> Result<Vec<Position>, AskError> {
    let key = number.to_string();
    let stored = fleet.in_all_partitions(|partition| POSITIONS.get(&*fleet.devices, partition, &key)).await?;
    Ok(stored.into_iter().map(|stored| stored.value.unwrap_or_default()).collect())
}

/// Whether this revision of a pass is done in all partitions.
pub(crate) async fn is_done(fleet: &Fleet, number: u64, revision: u64) -> Result<bool, AskError> {
    Ok(positions(fleet, number).await?.iter().all(|position| position.done && position.revision == revision))
}

/// Stops this and all lower revisions of a pass in all partitions.
pub(crate) async fn stop(fleet: &Fleet, number: u64, revision: u64) -> Result<(), AskError> {
    // A partition without a leader must not keep the other partitions from stopping.
    let outcomes = fleet
        .in_all_partitions(|partition| async move { Ok(stop_in(fleet, partition, number, revision).await) });
    outcomes.await?.into_iter().collect()
}

async fn stop_in(fleet: &Fleet, partition: PartitionId, number: u64, revision: u64) -> Result<(), AskError> {
    while let Some(mut guard) = Guard::read(fleet, partition, PassSpec::new(number, revision)).await? {
        guard.position.stopped = true;
        if guard.commit(fleet, &[]).await?.is_some() {
            break;
        }
    }
    Ok(())
}

/// Makes a pass start again in one partition, the next time that it runs.
pub(crate) async fn restart(fleet: &Fleet, partition: PartitionId, number: u64) -> Result<(), AskError> {
    POSITIONS.delete(&*fleet.devices, partition, &number.to_string()).await
}

/// Deletes the positions of a pass. A node that still runs the pass would then start it again.
pub(crate) async fn remove(fleet: &Fleet, number: u64) -> Result<(), AskError> {
    fleet.in_all_partitions(|partition| restart(fleet, partition, number)).await.map(drop)
}

#[cfg(test)]
mod tests;
