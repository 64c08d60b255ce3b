//! Serves the cursors of waiting senders, and reports the messages that the retention size has deleted from them.
//!
//! A round reads a range of the log once, and splits it by sender. Senders that share a round end at the same record, and
//! therefore share the next round too.

use std::collections::BTreeMap;
use std::time::Duration;

use fleetline_hub::stream::HubError;
use fleetline_routes::{Output, Position};
use fleetline_types::Offset;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, sleep};

use super::dispatch::{Dispatch, Source};
use super::lane::Lane;
use super::{Scheduler, pause_after};
use crate::failure::Failure;
use crate::parked::{Cursor, ParkedId, sender_of};

/// A round reads until one sender has a full batch and at least this many outputs, or until it has read this many bytes.
const OUTPUTS_MIN: usize = 256;
const READ_BYTES: usize = 4 << 20;
/// The most senders of one round that are sent at once.
const SENDERS_MAX: usize = 12;
/// How often the losses of stalled cursors are counted. If that takes long, the pause is this many times as long as the counting.
const STALLED_INTERVAL: Duration = Duration::from_secs(10);
const STALLED_FACTOR: u32 = 100;

/// The outputs of some cursors in one range of the log.
pub(super) struct Round {
    by_sender: BTreeMap<String, (Cursor, Vec<Output>)>,
    /// The first record that wasn't read.
    pub(super) next: u64,
    /// The most outputs of one sender, and the bytes that were read.
    longest: usize,
    bytes: usize,
}

impl Round {
    fn new(cursors: Vec<Cursor>) -> Round {
        let next = cursors.iter().map(|cursor| cursor.start.offset).min().unwrap_or(0);
        let by_sender =
            cursors.into_iter().map(|cursor| (cursor.sender.clone(), (cursor, Vec::new()))).collect();
        Round { by_sender, next, longest: 0, bytes: 0 }
    }

    pub(super) fn senders(&self) -> Vec<String> {
        self.by_sender.keys().cloned().collect()
    }

    /// Whether a cursor includes the next record.
    fn continues(&self) -> bool {
        self.by_sender.values().any(|(cursor, _)| (cursor.start.offset..cursor.end).contains(&self.next))
    }
}

/// The number of records that have these outputs.
fn count_records(outputs: &[Output]) -> u64 {
    outputs.chunk_by(|a, b| a.message.offset == b.message.offset).count() as u64
}

impl Scheduler {
    /// Reads from the first of these cursors on. The round has those that start in what was read.
    pub(super) async fn read(&self, cursors: Vec<Cursor>) -> Round {
        let wanted = self.owner.outlet().map_or(0, |outlet| outlet.limits.batch_outputs).max(OUTPUTS_MIN);
        let (mut round, mut outcome) = (Round::new(cursors), Ok(()));
        while outcome.is_ok() && round.longest < wanted && round.bytes < READ_BYTES && round.continues() {
            outcome = self.read_page(&mut round).await;
        }
        pause_after(outcome).await;
        round.by_sender.retain(|_, (cursor, _)| cursor.start.offset < round.next);
        round
    }

    async fn read_page(&self, round: &mut Round) -> Result<(), HubError> {
        let by_sender = &round.by_sender;
        let senders = |before: Offset| -> Vec<String> {
            let started = by_sender.values().filter(|(cursor, _)| cursor.start.offset < before.0);
            started.map(|(cursor, _)| cursor.sender.clone()).collect()
        };
        let page = self.owner.backlog_from(Offset(round.next), &senders).await?;
        if page.next.0 <= round.next {
            return Err(HubError::Unavailable(format!("the record {}", round.next)));
        }
        let mut kept_bytes = 0;
        for output in page.outputs {
            let Some((cursor, outputs)) = round.by_sender.get_mut(&*sender_of(&output)) else { continue };
            let id = self.parking.id(Position::before(&output));
            if id >= cursor.start && id.offset < cursor.end {
                kept_bytes += size_of::<Output>() + output.size();
                outputs.push(output);
                round.longest = round.longest.max(outputs.len());
            }
        }
        (round.next, round.bytes) = (page.next.0, round.bytes + page.bytes.max(kept_bytes));
        Ok(())
    }

    /// A round that `is_alone` has one sender, and no other round waits for it.
    pub(super) async fn serve_round(&self, round: Round, is_alone: bool) {
        let _open = self.parking.calls.open().await;
        let mut running = FuturesUnordered::new();
        for (cursor, outputs) in round.by_sender.into_values() {
            running.push(self.serve_cursor(cursor, outputs, round.next, is_alone));
            if running.len() == SENDERS_MAX {
                running.next().await;
            }
        }
        while running.next().await.is_some() {}
        while let error @ Err(_) = self.parking.save_backlogs().await {
            pause_after(error).await;
        }
    }

    /// Sends or copies the outputs of a cursor before the record `next`, and moves the cursor past those that are finished.
    /// A document with the ID of an output doesn't stand for it, because a replay with other routes renumbers the outputs.
    async fn serve_cursor(&self, cursor: Cursor, outputs: Vec<Output>, next: u64, is_alone: bool) {
        let id = |output: &Output| self.parking.id(Position::before(output));
        let (mut lane, end) = (Lane::new(outputs), next.min(cursor.end));
        let outcome = if cursor.needs_copies {
            let copied = self.parking.copy(lane.rest(), None).await;
            copied.map(|count| lane.finished = count)
        } else {
            self.send_cursor(&mut lane, end, is_alone).await
        };
        let until = lane.rest().first().map_or(ParkedId { offset: end, index: 0, ..cursor.start }, id);
        let messages = count_records(&lane.outputs) - count_records(lane.rest());
        while let error @ Err(_) = self.parking.move_cursor(&cursor, until, messages).await {
            pause_after(error).await;
        }
        pause_after(outcome).await;
    }

    /// An output that fails becomes a dead letter, or the first message of its sender's queue.
    async fn send_cursor(&self, lane: &mut Lane, end: u64, is_alone: bool) -> Result<(), HubError> {
        let (parking, endpoint) = (&*self.parking, &self.parking.progress.endpoint);
        let Some(outlet) = self.owner.outlet().filter(|_| !endpoint.limit.is_failing()) else {
            return Ok(());
        };
        self.save_checkpoint(&outlet, end).await?;
        let dispatch = Dispatch { is_urgent: !is_alone, ..Dispatch::new(self, &outlet, Source::Waiting) };
        while let Err(failed) = dispatch.send(lane).await {
            let output = &lane.rest()[0];
            if outlet.inspect(output).is_ok() {
                parking.hold(&sender_of(output), Position::before(output), None);
            }
            if let Failure::Refused { reason, .. } = &failed.failure
                && parking.park(output, reason).await?
            {
                lane.pass();
                continue;
            }
            if !failed.is_running {
                endpoint.resend_failed(&failed.failure);
            }
            parking.copy(&lane.rest()[..1], Some(failed.failure)).await?;
            lane.pass();
            break;
        }
        Ok(())
    }

    /// Never returns. A cursor that moves finds its losses by itself, but a stalled cursor could hide them while its sender fails.
    pub(super) async fn watch_stalled(&self) {
        let (mut pause, mut counted_until) = (STALLED_INTERVAL, Offset(0));
        loop {
            sleep(pause).await;
            let started = Instant::now();
            let outcome = self.count_stalled_losses(&mut counted_until).await;
            pause =
                STALLED_INTERVAL.max(started.elapsed() * if outcome.is_ok() { STALLED_FACTOR } else { 1 });
            pause_after(outcome).await;
        }
    }

    async fn count_stalled_losses(&self, counted_until: &mut Offset) -> Result<(), HubError> {
        let (parking, partition) = (&*self.parking, self.parking.progress.partition);
        let mut stalled = parking.index.lock().stalled(partition);
        if stalled.is_empty() {
            return Ok(());
        }
        let log_start = parking.cluster.hub().partition_info(partition).await?.start;
        stalled.retain(|cursor| cursor.start.offset < log_start.0 && log_start > *counted_until);
        let Some(end) = stalled.iter().map(|cursor| cursor.end).max() else { return Ok(()) };
        let mut round = Round::new(stalled);
        while round.next < end {
            self.read_page(&mut round).await?;
            for (cursor, outputs) in round.by_sender.values_mut() {
                cursor.messages = cursor.messages.saturating_sub(count_records(&std::mem::take(outputs)));
            }
            tokio::task::yield_now().await;
        }
        for (cursor, _) in round.by_sender.into_values() {
            parking.record_stalled_loss(&cursor, log_start, cursor.messages).await?;
        }
        parking.save_backlogs().await.map(|()| *counted_until = log_start)
    }
}
