//! One attempt to deliver the outputs that a follower has selected.
//!
//! The outputs are spread over lanes by their keys. Each lane sends its batches in order, and splits a failed batch until one
//! output has failed alone. That ends the attempt, unless the output becomes a dead letter. So does a time limit, which lets the
//! follower save its checkpoint and give its memory to other followers.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fleetline_hub::stream::HubError;
use fleetline_routes::{Output, Position};
use fleetline_types::Term;
use futures::future::join_all;
use tokio::time::Instant;

use crate::destination::Batch;
use crate::failure::{Failure, Unfit};
use crate::gate::Gate;
use crate::outlet::Outlet;
use crate::owner_name::needs_level;
use crate::parked::{Parking, WhenFull, sender_of};

/// After this time, no further batch is started.
const ATTEMPT_TIME: Duration = Duration::from_secs(1);

/// Why a lane has ended at its first unfinished output.
#[derive(derive_more::From)]
pub(crate) enum Stop {
    /// The output has failed alone.
    Failed(Failure),
    /// The output was refused, and its sender's quota is full.
    Full,
    /// The same, but its sender is held from this output on, so the next step puts it into the sender's queue.
    Held,
    /// The output couldn't be parked.
    #[from]
    Hub(HubError),
}

/// Outputs that are delivered in order.
#[derive(Default)]
pub(crate) struct Lane {
    pub(crate) outputs: Vec<Output>,
    /// How many of the first outputs have been delivered or parked.
    pub(crate) finished: usize,
    pub(crate) stop: Option<Stop>,
}

impl Lane {
    pub(crate) fn new(outputs: Vec<Output>) -> Lane {
        Lane { outputs, ..Lane::default() }
    }

    /// Spreads outputs over at most `count` lanes. The first output is in the first lane.
    pub(crate) fn split(outputs: Vec<Output>, count: usize) -> Vec<Lane> {
        if count <= 1 {
            return vec![Lane::new(outputs)];
        }
        let mut lanes: Vec<Lane> = std::iter::repeat_with(Lane::default).take(count).collect();
        for output in outputs {
            let mut hasher = DefaultHasher::new();
            output.message.key().hash(&mut hasher);
            lanes[(hasher.finish() % count as u64) as usize].outputs.push(output);
        }
        lanes.retain(|lane| !lane.outputs.is_empty());
        lanes.sort_by_key(|lane| lane.outputs[0].message.offset);
        lanes
    }
}

/// The size of a lane's next batch.
struct Window {
    limit: usize,
    /// While a failed batch is being split: the index in the lane at which that batch ends. Otherwise 0.
    failed_end: usize,
}

/// The state that the lanes of one attempt share.
pub(crate) struct Attempt<'a> {
    term: Term,
    outlet: &'a Outlet,
    gate: &'a Gate,
    parking: &'a Parking,
    /// Whether a sender can wait apart from the others.
    isolates: bool,
    call_timeout: Option<Duration>,
    deadline: Instant,
    is_ending: AtomicBool,
}

impl<'a> Attempt<'a> {
    pub(crate) fn new(
        term: Term,
        outlet: &'a Outlet,
        gate: &'a Gate,
        parking: &'a Parking,
        isolates: bool,
        call_timeout: Option<Duration>,
    ) -> Self {
        let deadline = Instant::now() + ATTEMPT_TIME;
        Attempt {
            term,
            outlet,
            gate,
            parking,
            isolates,
            call_timeout,
            deadline,
            is_ending: AtomicBool::new(false),
        }
    }

    /// Delivers all lanes concurrently.
    pub(crate) async fn deliver(&self, lanes: &mut [Lane]) {
        let mut running = Vec::with_capacity(lanes.len());
        for lane in lanes {
            running.push(self.deliver_lane(lane));
        }
        join_all(running).await;
    }

    async fn deliver_lane(&self, lane: &mut Lane) {
        let mut window = Window { limit: usize::MAX, failed_end: 0 };
        while lane.finished < lane.outputs.len() {
            let _permit = self.outlet.admit().await;
            // The time limit doesn't interrupt the splitting of a batch, which would then start again.
            let is_late =
                lane.finished > 0 && lane.finished >= window.failed_end && Instant::now() >= self.deadline;
            if is_late || self.is_ending.load(Ordering::Relaxed) {
                break;
            }
            if let Err(stop) = self.deliver_batch(lane, &mut window).await {
                lane.stop = Some(stop);
                self.is_ending.store(true, Ordering::Relaxed);
            }
        }
    }

    async fn deliver_batch(&self, lane: &mut Lane, window: &mut Window) -> Result<(), Stop> {
        let rest = &lane.outputs[lane.finished..];
        let count = self.outlet.batch_len(&rest[..rest.len().min(window.limit)]);
        let batch = Batch::new(self.parking.progress.partition, &rest[..count]);
        match self.send(Batch { term: self.term, ..batch }, lane.finished < window.failed_end).await {
            Ok(()) => {
                self.gate.open();
                lane.finished += count;
                window.limit = match window.failed_end.saturating_sub(lane.finished) {
                    0 => window.limit.saturating_mul(2),
                    suspects => suspects.div_ceil(2),
                };
            }
            Err(Failure::Refused { reason, .. }) if count == 1 => {
                self.refused(&rest[0], &reason).await?;
                lane.finished += 1;
                window.failed_end = 0;
            }
            // Only a suspect output can be overtaken and set aside.
            Err(Failure::Suspect(reason)) if count == 1 && !self.parking.may_park() => {
                return Err(Stop::Failed(needs_level(&reason)));
            }
            Err(failure) if count == 1 => return Err(Stop::Failed(failure)),
            Err(failure) => {
                window.failed_end = lane.finished + count;
                let guess = self.first_known(&rest[..count]).unwrap_or(count / 2).max(1);
                window.limit = match failure {
                    Failure::Refused { index, .. } => {
                        index.filter(|index| *index < count).unwrap_or(guess).max(1)
                    }
                    // In an outage, the first output fails alone too.
                    _ if lane.finished == 0 => 1,
                    _ => guess,
                };
            }
        }
        Ok(())
    }

    /// The first output of a sender that has parked messages, and is therefore the likely cause of a failure. A new leader
    /// knows those senders from their documents. A wrong guess at most doubles the calls, because halving follows each guess.
    fn first_known(&self, outputs: &[Output]) -> Option<usize> {
        if !self.isolates {
            return None;
        }
        let index = self.parking.index.lock();
        outputs.iter().position(|output| index.has_any(&sender_of(output)))
    }

    /// A destination that stores positions locks the partition's position during a call, even after the call was cancelled.
    /// No sender can be held until then. So a retry gets the full time only after a rehearsal, which takes no lock, has ended.
    async fn send(&self, batch: Batch<'_>, is_splitting: bool) -> Result<(), Failure> {
        let outlet = self.outlet;
        let Some(usual) = outlet.call_timeout().filter(|_| self.isolates && outlet.limits.stores_positions)
        else {
            return outlet.deliver(Batch { call_timeout: self.call_timeout, ..batch }).await;
        };
        let limit = if is_splitting { outlet.split_timeout() } else { usual };
        let started = Instant::now();
        let outcome = outlet.deliver(Batch { call_timeout: Some(limit), ..batch }).await;
        if outcome.is_ok() || self.call_timeout.is_some() || started.elapsed() < limit {
            return outcome;
        }
        match outlet.destination.rehearse(batch).await {
            // The rehearsal of an output that is stored already can be refused.
            Ok(()) | Err(Failure::Refused { .. }) => outlet.deliver(batch).await,
            Err(failure) => Err(failure),
        }
    }

    /// If only a call finds out that a sender's messages are refused, its next messages are sent apart. They would otherwise
    /// spoil the batches of all senders.
    async fn refused(&self, output: &Output, reason: &str) -> Result<(), Stop> {
        let inspection = self.outlet.inspect(output);
        if inspection == Err(Unfit::Empty) {
            self.parking.progress.endpoint.skipped();
            return Ok(());
        }
        if !self.parking.may_park() {
            return Err(Stop::Failed(needs_level(reason)));
        }
        let is_parked = self.parking.park(output, reason, WhenFull::Stop).await?;
        let (partition, position) = (self.parking.progress.partition, Position::before(output));
        let is_held = self.isolates
            && inspection.is_ok()
            && self.outlet.destination.release(partition, self.term, position).await.is_ok();
        if is_held {
            self.parking.hold(&sender_of(output), position);
            self.is_ending.store(true, Ordering::Relaxed);
        }
        if is_parked { Ok(()) } else { Err(if is_held { Stop::Held } else { Stop::Full }) }
    }
}
