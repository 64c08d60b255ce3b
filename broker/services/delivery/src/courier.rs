//! [`Courier`], which takes the outputs of one owner in one partition, and keeps that owner's position.
//!
//! The owner's loop reads the log from [`Courier::next`], passes the outputs to [`Courier::deliver`], and then calls
//! [`Courier::wait`]. Each step parks the outputs of waiting senders, hands the other outputs to the scheduler, and moves to the
//! first output that is neither delivered nor parked.
//!
//! Not here: reading the log, storing the position, and all decisions about calls, retries and pauses (`scheduler`).

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::memory_pool::Reservation;
use fleetline_hub::stream::HubError;
use fleetline_routes::{Output, Position};
use fleetline_runtime::losses;
use fleetline_runtime::open_calls::CallGate;
use fleetline_types::{Offset, PartitionId, Term, mutant};
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::failure::Failure;
use crate::limit::Attempt;
use crate::outbox::Outbox;
use crate::outlet::Outlet;
use crate::outputs::Outputs;
use crate::owner::Owner;
use crate::owner_name::reader_id;
use crate::parked::owner_access::ParkedMessages;
use crate::parked::{Parking, Sorted, sender_of};
use crate::route_matching::SELECTION_OUTPUTS_MAX;
use crate::scheduler::Scheduler;
use crate::scheduler::dispatch::{Dispatch, Source};
use crate::scheduler::lane::Lane;
use crate::scheduler::main_stream::MainStream;

/// The fewest outputs that a step selects, if the page has them.
const SELECTION_OUTPUTS_MIN: usize = 256;
/// The most outputs in a batch of [`Courier::deliver_apart`]. All outputs of a failed batch become documents.
const APART_OUTPUTS_MAX: usize = 200;

/// The event that an owner waits for after a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// The next step can follow at once.
    Nothing,
    /// A pause.
    Time(Duration),
    /// Memory for this many bytes. After a failure, also the partition's turn to try the destination.
    Pass(usize),
    /// Room in the budget of dead letters.
    Room,
}

/// What [`Courier::wait`] has obtained for the next step. Other partitions may be waiting for it, so don't keep it for long.
#[derive(Default)]
pub struct Turn {
    may_retry: bool,
    memory: Option<Reservation>,
}

/// Delivers the outputs of one owner in one partition.
pub struct Courier {
    outbox: Arc<Outbox>,
    term: Term,
    needs_fencing: bool,
    pub(crate) parking: Arc<Parking>,
    pub(crate) scheduler: Arc<Scheduler>,
    stream: MainStream,
    wakeups: watch::Receiver<()>,
    next: Offset,
    /// The last output of each record with several outputs, from `next` on, as far as steps have seen them.
    last_outputs: BTreeSet<Position>,
    /// Follows the destination's speed, so that a step doesn't evaluate much more than it can deliver.
    outputs_max: usize,
    /// Whether something was delivered since the owner has reset this.
    pub(crate) has_delivered: bool,
}

impl Courier {
    /// The status lists the partition until this is dropped. `term` must rise whenever another node takes the owner's work over.
    pub fn new(outbox: Arc<Outbox>, owner: Arc<dyn Owner>, partition: PartitionId, term: Term) -> Courier {
        Courier::of_endpoint(outbox, owner, partition, term, 0, CallGate::default())
    }

    /// Like [`Courier::new`], for one generation of an endpoint. No batch is started while `calls` is paused.
    pub(crate) fn of_endpoint(
        outbox: Arc<Outbox>,
        owner: Arc<dyn Owner>,
        partition: PartitionId,
        term: Term,
        generation: u64,
        calls: CallGate,
    ) -> Courier {
        let progress = outbox.progress.add_partition(partition, term);
        let parking = Parking::new(outbox.cluster.clone(), progress, generation, calls);
        let (needs_fencing, scheduler) = (owner.needs_fencing(), Scheduler::new(owner, parking.clone()));
        Courier {
            wakeups: outbox.wakeups.subscribe(),
            stream: MainStream::new(scheduler.clone(), term),
            outbox,
            term,
            needs_fencing,
            parking,
            scheduler,
            next: Offset(0),
            last_outputs: BTreeSet::new(),
            outputs_max: SELECTION_OUTPUTS_MAX,
            has_delivered: false,
        }
    }

    /// Sends the waiting messages and the resent dead letters. It never returns, and must run beside the owner's loop.
    pub fn resending(&self) -> BoxFuture<'static, ()> {
        self.scheduler.clone().run(self.outbox.wakeups.subscribe()).boxed()
    }

    /// Reads what was parked earlier. Call this before the first delivery.
    ///
    /// # Errors
    /// When the partition doesn't answer.
    pub async fn load(&self) -> Result<(), HubError> {
        self.parking.load().await
    }

    /// A view of the partition's waiting messages and dead letters, for another task.
    pub fn parked(&self) -> ParkedMessages {
        ParkedMessages(self.parking.clone())
    }

    /// The first record that is neither delivered nor parked.
    pub fn next(&self) -> Offset {
        self.next
    }

    /// Continues at this record.
    pub fn move_to(&mut self, next: Offset) {
        self.next = next;
        self.parking.progress.advanced(next);
        self.scheduler
            .slow_calls
            .prune(|offset, sender| offset >= next.0 || self.parking.index.lock().has_any(sender));
        let mut finished = self.scheduler.finished.lock();
        *finished = finished.split_off(&Position::at(next.0));
        self.last_outputs = self.last_outputs.split_off(&Position::at(next.0));
    }

    /// Stores the loss of records that were deleted before the owner read them. A record is no loss if its last output is
    /// delivered or parked, which a faster lane or a witness can have done. So this waits for the running calls of these records.
    ///
    /// # Errors
    /// When the loss can't be stored. The owner must not pass the records then.
    pub async fn record_loss(&mut self, missed: Range<Offset>) -> Result<(), HubError> {
        if missed.is_empty() {
            return Ok(());
        }
        self.end_search();
        let outputs = Position::at(missed.start.0)..Position::at(missed.end.0);
        let mut finished = self.scheduler.slow_calls.finish(outputs.clone()).await;
        finished.extend(self.scheduler.finished.lock().range(outputs));
        // A record's only output has no fingerprint.
        finished.retain(|output| output.fingerprint == 0 || self.last_outputs.contains(output));
        let finished: BTreeSet<u64> = finished.iter().map(|output| output.offset).collect();
        let (reader, partition) = (reader_id(self.parking.name()), self.parking.progress.partition);
        losses::record_except(&*self.outbox.cluster, &reader, partition, missed, &finished).await
    }

    /// Reports a failure of the owner's own loop. The next delivery ends it.
    pub fn report(&self, failure: &Failure) {
        self.parking.progress.failed(failure);
    }

    /// No output is failing any more.
    pub(crate) fn recovered(&mut self) {
        self.stream.recovered();
    }

    /// Cancels the search for a witness, so that no further output is finished.
    pub(crate) fn end_search(&mut self) {
        self.stream.end_search();
    }

    /// The outputs from [`Courier::next`] on are delivered again.
    pub(crate) fn forget_finished(&mut self) {
        self.end_search();
        self.scheduler.finished.lock().clear();
    }

    /// The outputs from [`Courier::next`] on that are delivered or parked.
    pub(crate) fn finished(&self) -> BTreeSet<Position> {
        self.scheduler.finished.lock().clone()
    }

    /// These outputs aren't delivered again.
    pub(crate) fn add_finished(&self, positions: impl IntoIterator<Item = Position>) {
        self.scheduler.finished.lock().extend(positions);
    }

    /// How many outputs the next step can use.
    pub(crate) fn wanted_outputs(&self) -> usize {
        self.outputs_max + self.scheduler.finished.lock().len()
    }

    /// Waits before the next step. An operator or a witness can end the wait early.
    pub async fn wait(&mut self, wait: Wait) -> Turn {
        let parked = self.parked();
        let end = async {
            match wait {
                Wait::Pass(bytes) => {
                    let may_retry = self.stream.pause(&self.outbox).await;
                    return Turn { may_retry, memory: Some(self.outbox.memory.reserve(bytes).await) };
                }
                Wait::Time(time) => sleep(time).await,
                Wait::Room => parked.wait_for_room().await,
                // Reading and delivering don't have to suspend the task.
                Wait::Nothing => tokio::task::yield_now().await,
            }
            Turn::default()
        };
        tokio::select! {
            biased;
            _ = self.wakeups.changed(), if wait != Wait::Nothing => self.stream.end_pause(),
            turn = end => return turn,
        }
        Turn::default()
    }

    /// Does one step with the outputs of the records from [`Courier::next`] on.
    ///
    /// # Errors
    /// When an output can't be parked. [`Courier::next`] may have moved even then.
    pub async fn deliver(
        &mut self,
        outlet: &Outlet,
        mut work: Outputs,
        turn: Turn,
    ) -> Result<Wait, HubError> {
        if !self.stream.is_stopped() && self.scheduler.is_current(outlet) {
            // An earlier wake-up must not end the pause after a later failure.
            self.wakeups.mark_unchanged();
        }
        self.fence(outlet).await?;
        self.remove_finished(&mut work.outputs);
        self.stream.try_to_continue(outlet, &work.outputs).await;
        let Some(first) = work.outputs.first() else {
            self.move_to(work.next);
            self.recovered();
            return Ok(Wait::Nothing);
        };
        self.move_to(first.message.offset);
        if self.parking.progress.wants_skip() {
            let stuck = work
                .outputs
                .iter()
                .find(|output| Some(Position::before(output)) == self.stream.first_stuck());
            return self.skip(stuck.unwrap_or(first)).await.map(|()| Wait::Nothing);
        }
        let memory = turn.memory.or_else(|| self.outbox.memory.try_reserve(work.bytes));
        if memory.is_none() || (self.stream.must_pause() && !turn.may_retry) {
            return Ok(Wait::Pass(work.bytes));
        }
        let (first, read_at) = (self.next, Instant::now());
        let wait = self.step(outlet, work).await;
        let (reader, partition) = (|| reader_id(self.parking.name()), self.parking.progress.partition);
        losses::withdraw(&*self.outbox.cluster, reader, partition, first..self.next, read_at).await;
        wait
    }

    /// Delivers outputs that the owner's position doesn't wait for, such as retained messages. No log keeps them for another
    /// step, so those that fail wait in their senders' queues. An output that is parked already is left out.
    ///
    /// # Errors
    /// When an output can't be parked. Repeat the call then.
    pub async fn deliver_apart(&mut self, outlet: &Outlet, outputs: &[Output]) -> Result<(), HubError> {
        self.fence(outlet).await?;
        let new = outputs.iter().filter(|output| !self.parking.has_stored(output)).cloned();
        let (deliver, mut aside): (Vec<Output>, Vec<Output>) = new.partition(|output| {
            outlet.inspect(output).is_ok() && !self.parking.index.lock().has_held(&sender_of(output))
        });
        let (dispatch, mut lane) =
            (Dispatch::new(&self.scheduler, outlet, Source::Apart), Lane::new(deliver));
        while !lane.rest().is_empty() {
            let count = outlet.batch_len(lane.rest()).min(APART_OUTPUTS_MAX);
            if dispatch.call(&lane, count, outlet.admit(Attempt::First).await).await.is_err() {
                aside.extend_from_slice(&lane.rest()[..count]);
            }
            lane.delivered(count);
        }
        self.parking.enqueue(&aside, |output| outlet.inspect(output)).await
    }

    /// Fences earlier couriers, if senders can wait apart and an earlier courier could do harm by holding one.
    async fn fence(&self, outlet: &Outlet) -> Result<(), HubError> {
        if !outlet.limits.is_ordered && (outlet.limits.stores_positions || self.needs_fencing) {
            self.parking.claim(self.term).await?;
        }
        Ok(())
    }

    fn remove_finished(&mut self, outputs: &mut Vec<Output>) {
        let delivered = self.scheduler.slow_calls.take_delivered(outputs);
        self.parking.delivered(&delivered);
        self.has_delivered |= !delivered.is_empty();
        let mut finished = self.scheduler.finished.lock();
        finished.extend(delivered.iter().map(Position::before));
        if !finished.is_empty() {
            outputs.retain(|output| !finished.contains(&Position::before(output)));
        }
    }

    /// Parks the outputs that need it, and delivers the others.
    async fn step(&mut self, outlet: &Outlet, work: Outputs) -> Result<Wait, HubError> {
        let mut sorted = self.parking.sort(work.outputs, |output| outlet.screen(output));
        let mut lanes = Lane::spread(std::mem::take(&mut sorted.deliver), outlet.limits.lanes);
        let (stored, ends) = if outlet.limits.lanes > 1 && !self.stream.is_stopped() {
            // A destination with lanes has no position that could pass an output before it is parked.
            tokio::join!(biased; self.parking.store(&mut sorted), self.stream.send(outlet, &mut lanes))
        } else {
            self.parking.store(&mut sorted).await?;
            // Their queues can deliver them during a retry, and the search must not repeat them.
            self.add_finished(sorted.aside.iter().map(Position::before));
            (Ok(()), self.stream.send(outlet, &mut lanes).await)
        };
        let Sorted { aside, blocked, .. } = sorted;
        let without_room = blocked.first().filter(|_| lanes.is_empty()).cloned();
        let mut aside = Lane::new(aside);
        aside.finished = if stored.is_ok() { aside.outputs.len() } else { 0 };
        lanes.extend([aside, Lane::new(blocked)]);
        let is_complete = self.settle(&lanes, work.next);
        stored?;
        let ends = lanes.iter().zip(ends).collect();
        Ok(if !self.stream.review(outlet, self.next, ends, without_room).await? {
            self.parking.progress.report.lock().is_blocked = true;
            Wait::Room
        } else if self.stream.is_stopped() {
            Wait::Pass(work.bytes)
        } else if is_complete && work.lag == 0 && !outlet.limits.linger.is_zero() {
            Wait::Time(outlet.limits.linger)
        } else {
            Wait::Nothing
        })
    }

    /// Moves to the first unfinished output, and returns whether all outputs are finished.
    fn settle(&mut self, lanes: &[Lane], end: Offset) -> bool {
        let pending = lanes.iter().filter_map(|lane| lane.rest().first());
        let first_pending = pending.map(|output| output.message.offset).min();
        let next = first_pending
            .filter(|_| !mutant("a route's checkpoint passes an undelivered message"))
            .unwrap_or(end);
        let finished = lanes.iter().flat_map(|lane| &lane.outputs[..lane.finished]);
        self.add_finished(finished.map(Position::before).filter(|position| position.offset >= next.0));
        self.move_to(next);
        if first_pending.is_some() {
            let outputs = lanes.iter().flat_map(|lane| lane.outputs.iter());
            let last = outputs.filter(|output| output.is_last && output.fingerprint != 0);
            self.last_outputs.extend(last.map(Position::before));
        }
        let count: usize = lanes.iter().map(|lane| lane.finished).sum();
        self.has_delivered |= count > 0;
        let wanted = if first_pending.is_some() { count } else { self.outputs_max };
        self.outputs_max = (wanted * 2).clamp(SELECTION_OUTPUTS_MIN, SELECTION_OUTPUTS_MAX);
        first_pending.is_none()
    }

    /// Makes an output a dead letter, because an operator has asked for that.
    async fn skip(&mut self, output: &Output) -> Result<(), HubError> {
        let outage = self.parking.progress.report.lock().outage.clone().unwrap_or_default();
        let reason = format!("skipped by an operator after this error: {}", outage.reason);
        self.parking.park_all(std::slice::from_ref(output), &reason).await?;
        self.add_finished([Position::before(output)]);
        self.has_delivered = true;
        self.recovered();
        Ok(())
    }
}
