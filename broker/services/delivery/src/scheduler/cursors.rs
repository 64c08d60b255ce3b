//! Serves the cursors of waiting senders.
//!
//! A round reads a range of the log once, and splits it by sender. Senders that share a round end at the same record, and
//! therefore share the next round too.

use std::collections::BTreeMap;

use fleetline_hub::stream::HubError;
use fleetline_routes::{Output, Position};
use fleetline_types::Offset;
use futures::StreamExt;
use futures::stream::FuturesUnordered;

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

/// The outputs of some cursors in one range of the log.
pub(super) struct Round {
    parts: Vec<(Cursor, Vec<Output>)>,
    /// The first record that wasn't read.
    pub(super) next: u64,
}

impl Round {
    pub(super) fn senders(&self) -> Vec<String> {
        self.parts.iter().map(|(cursor, _)| cursor.sender.clone()).collect()
    }
}

impl Scheduler {
    /// Reads from the first of these cursors on. The round has those that start in what was read.
    pub(super) async fn read(&self, cursors: Vec<Cursor>) -> Round {
        let from = cursors[0].start.offset;
        let mut round =
            Round { parts: cursors.into_iter().map(|cursor| (cursor, Vec::new())).collect(), next: from };
        pause_after(self.fill(&mut round).await).await;
        round.parts.retain(|(cursor, _)| cursor.start.offset < round.next);
        round
    }

    async fn fill(&self, round: &mut Round) -> Result<(), HubError> {
        let outlet = self.owner.outlet();
        let wanted = outlet.map_or(0, |outlet| outlet.limits.batch_outputs).max(OUTPUTS_MIN);
        let cursors: Vec<Cursor> = round.parts.iter().map(|(cursor, _)| cursor.clone()).collect();
        let places: BTreeMap<&str, usize> =
            cursors.iter().enumerate().map(|(at, cursor)| (cursor.sender.as_str(), at)).collect();
        let started =
            |before: u64| &cursors[..cursors.partition_point(|cursor| cursor.start.offset < before)];
        let senders = |before: Offset| -> Vec<String> {
            started(before.0).iter().map(|cursor| cursor.sender.clone()).collect()
        };
        let (mut most, mut bytes) = (0, 0);
        while most < wanted
            && bytes < READ_BYTES
            && started(round.next + 1).iter().any(|cursor| cursor.end > round.next)
        {
            let page = self.owner.backlog_from(Offset(round.next), &senders).await?;
            if page.next.0 <= round.next {
                return Err(HubError::Unavailable(format!("the record {}", round.next)));
            }
            round.next = page.next.0;
            let mut kept_bytes = 0;
            for output in page.outputs {
                let Some(at) = places.get(&*sender_of(&output)).copied() else { continue };
                let (cursor, outputs) = &mut round.parts[at];
                let id = self.parking.id(Position::before(&output));
                if id >= cursor.start && id.offset < cursor.end {
                    kept_bytes += size_of::<Output>() + output.size();
                    outputs.push(output);
                    most = most.max(outputs.len());
                }
            }
            bytes += page.bytes.max(kept_bytes);
        }
        Ok(())
    }

    /// A round that `is_alone` has one sender, and no other round waits for it.
    pub(super) async fn serve_round(&self, round: Round, is_alone: bool) {
        let _open = self.parking.calls.open().await;
        let mut running = FuturesUnordered::new();
        for (cursor, outputs) in round.parts {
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
        let mut records: Vec<u64> = outputs.iter().map(|output| output.message.offset.0).collect();
        records.dedup();
        let (mut lane, end) = (Lane::new(outputs), next.min(cursor.end));
        let outcome = if cursor.needs_copies {
            let copied = self.parking.copy(lane.rest(), None).await;
            copied.map(|count| lane.finished = count)
        } else {
            self.send_cursor(&mut lane, end, is_alone).await
        };
        let until = lane.rest().first().map_or(ParkedId { offset: end, index: 0, ..cursor.start }, id);
        let messages = records.partition_point(|offset| *offset < until.offset) as u64;
        while let error @ Err(_) = self.parking.move_cursor(&cursor, until, messages).await {
            pause_after(error).await;
        }
        pause_after(outcome).await;
    }

    /// An output that fails becomes a dead letter, or the first message of its sender's queue.
    async fn send_cursor(&self, lane: &mut Lane, end: u64, is_alone: bool) -> Result<(), HubError> {
        let parking = &*self.parking;
        let Some(outlet) = self.owner.outlet().filter(|_| !parking.progress.endpoint.gate.is_failing())
        else {
            return Ok(());
        };
        self.save_checkpoint(&outlet, end).await?;
        let dispatch = Dispatch { is_urgent: !is_alone, ..Dispatch::new(&outlet, parking, Source::Waiting) };
        while let Err(stop) = dispatch.send(lane).await {
            let output = &lane.rest()[0];
            if outlet.inspect(output).is_ok() {
                parking.hold(&sender_of(output), Position::before(output), None);
            }
            if let Failure::Refused { reason, .. } = &stop.failure
                && parking.park(output, reason).await?
            {
                lane.pass();
                continue;
            }
            if stop.running == 0 {
                parking.progress.endpoint.resend_failed(&stop.failure);
            }
            parking.copy(&lane.rest()[..1], Some(stop.failure)).await?;
            lane.pass();
            break;
        }
        Ok(())
    }
}
