//! Sends the backlogs of busy senders straight from the log, in full batches.
//!
//! A queue writes and deletes a document for each message, so it can't keep up with a gateway. A round reads a range of the log
//! once, splits it by sender, and sends the part of every direct backlog that starts in that range. Senders that share a round
//! end at the same record, and therefore share the next round too. After a failure, a sender's backlog goes through its queue
//! again, which has the schedule of retries.
//!
//! Invariant: a sender's queue is empty when it joins a round, and is neither refilled nor sent until that round ends.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::stream::HubError;
use fleetline_routes::{Output, Position};
use fleetline_types::Offset;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use crate::failure::{Failure, Unfit};
use crate::outlet::{Outlet, ParkedTimeout};
use crate::owner::{Owner, SavedCheckpoint};
use crate::parked::{Parking, Sendable, WhenFull, sender_of};

/// A round reads until one sender has a full batch and at least this many outputs, or until it has read this many bytes.
const OUTPUTS_MIN: usize = 256;
const READ_BYTES: usize = 4 << 20;
/// The most senders of one round that are sent at once.
const SENDERS_MAX: usize = 12;
/// After this time, a sender starts no further record in its round.
const SENDER_TIME: Duration = Duration::from_secs(1);
/// The shortest time between two searches that find no backlog to send.
const SCAN_INTERVAL: Duration = Duration::from_millis(10);
/// How often a paused owner is asked again, and the pause after an error of the hub.
const PAUSE: Duration = Duration::from_secs(1);

/// Never returns. Three rounds can overlap, so that a slow sender doesn't stop the senders in other ranges of the log.
pub(crate) async fn run(owner: &dyn Owner, parking: &Parking, saved: &SavedCheckpoint) {
    let rounds = Rounds { owner, parking, saved, number: Mutex::new(0) };
    tokio::join!(biased; rounds.run(), rounds.run(), rounds.run());
}

struct Rounds<'a> {
    owner: &'a dyn Owner,
    parking: &'a Parking,
    saved: &'a SavedCheckpoint,
    /// The number of the latest round. A round holds the lock until it has its senders, so that two rounds don't read one range.
    number: Mutex<u64>,
}

impl Rounds<'_> {
    async fn run(&self) {
        loop {
            if let Err(error) = self.round().await {
                tracing::debug!(%error, "sending backlogs failed, and will be retried");
                sleep(PAUSE).await;
            }
            tokio::task::yield_now().await;
        }
    }

    async fn round(&self) -> Result<(), HubError> {
        let mut number = self.number.lock().await;
        let (outlet, passed, mut backlogs) = self.wait_for_backlogs().await;
        *number += 1;
        let from = first_record(&backlogs, *number);
        backlogs.retain(|backlog| backlog.start.offset >= from);
        let (found, next) = self.read(&outlet, &backlogs, from).await?;
        let mut parts = Vec::new();
        for (backlog, outputs) in backlogs.into_iter().zip(found) {
            parts.extend(Part::claim(self.parking, backlog, outputs, next, *number));
        }
        drop(number);
        if outlet.limits.stores_positions {
            self.saved.cover(self.owner, next, passed).await?;
        }
        // The senders of a round wait for each other's calls.
        let timeout = if parts.len() > 1 { ParkedTimeout::Usual } else { ParkedTimeout::FullIfFree };
        let mut sending = FuturesUnordered::new();
        for part in &parts {
            sending.push(part.run(&outlet, timeout));
            if sending.len() == SENDERS_MAX {
                sending.next().await;
            }
        }
        while sending.next().await.is_some() {}
        self.parking.save_backlogs().await
    }

    /// The outlet, the first record that must not be sent, and at least one backlog.
    async fn wait_for_backlogs(&self) -> (Arc<Outlet>, u64, Vec<Sendable>) {
        let parking = self.parking;
        loop {
            if parking.index.lock().has_backlogs() {
                let Some(Ok(outlet)) = self.owner.outlet() else {
                    sleep(PAUSE).await;
                    continue;
                };
                let passed = if outlet.limits.stores_positions { parking.passed() } else { u64::MAX };
                let backlogs = parking.index.lock().sendable_backlogs(parking.progress.partition, passed);
                if !backlogs.is_empty() {
                    return (outlet, passed, backlogs);
                }
            }
            parking.sendable.notified().await;
            sleep(SCAN_INTERVAL).await;
        }
    }

    /// The outputs of each backlog, and the first record that wasn't read.
    async fn read(
        &self,
        outlet: &Outlet,
        backlogs: &[Sendable],
        from: u64,
    ) -> Result<(Vec<Vec<Output>>, u64), HubError> {
        let wanted = outlet.limits.batch_outputs.max(OUTPUTS_MIN);
        let end = backlogs.iter().map(|backlog| backlog.end).max().unwrap_or(from);
        let places: BTreeMap<&str, usize> =
            backlogs.iter().enumerate().map(|(at, backlog)| (backlog.sender.as_str(), at)).collect();
        let senders = |before: Offset| -> Vec<String> {
            let started = backlogs.iter().filter(|backlog| backlog.start.offset < before.0);
            started.map(|backlog| backlog.sender.clone()).collect()
        };
        let mut found: Vec<Vec<Output>> = vec![Vec::new(); backlogs.len()];
        let (mut next, mut most, mut bytes) = (from, 0, 0);
        while next < end && most < wanted && bytes < READ_BYTES {
            let page = self.owner.backlog_from(Offset(next), &senders).await?;
            if page.next.0 <= next {
                break;
            }
            next = page.next.0.min(end);
            let mut kept_bytes = 0;
            for output in page.outputs {
                let Some(at) = places.get(&*sender_of(&output)).copied() else { continue };
                if (backlogs[at].start.offset..backlogs[at].end).contains(&output.message.offset.0) {
                    kept_bytes += size_of::<Output>() + output.size();
                    found[at].push(output);
                    most = most.max(found[at].len());
                }
            }
            bytes += page.bytes.max(kept_bytes);
        }
        if next == from {
            return Err(HubError::Unavailable(format!("the record {next}")));
        }
        Ok((found, next))
    }
}

/// Where a round starts. Every other round serves the backlog that is furthest behind, which thereby catches up with the
/// others. The rounds between them serve the backlog that has waited longest.
fn first_record(backlogs: &[Sendable], number: u64) -> u64 {
    let rank = |backlog: &Sendable| {
        (if number.is_multiple_of(2) { backlog.latest_round } else { 0 }, backlog.start.offset)
    };
    backlogs.iter().map(rank).min().map_or(0, |(_, offset)| offset)
}

/// One sender's part of a round. The sender is in that round until this is dropped.
struct Part<'a> {
    parking: &'a Parking,
    backlog: Sendable,
    /// The first record after the part.
    until: u64,
    /// The offsets of the sender's records, and their outputs that have no document.
    records: Vec<u64>,
    outputs: Vec<Output>,
}

impl Drop for Part<'_> {
    fn drop(&mut self) {
        self.parking.end_sending(&self.backlog.sender);
    }
}

impl<'a> Part<'a> {
    /// `None` if the backlog doesn't start before the record `next`, or has changed during the read.
    fn claim(
        parking: &'a Parking,
        backlog: Sendable,
        mut outputs: Vec<Output>,
        next: u64,
        round: u64,
    ) -> Option<Part<'a>> {
        let mut index = parking.index.lock();
        if backlog.start.offset >= next || !index.start_sending(&backlog, round) {
            return None;
        }
        let records = index.keep_unsent(backlog.start, &mut outputs);
        Some(Part { parking, until: next.min(backlog.end), backlog, records, outputs })
    }

    async fn run(&self, outlet: &Outlet, timeout: ParkedTimeout) {
        let (finished, has_failed) = self.send(outlet, timeout).await;
        let until = self.outputs.get(finished).map_or(self.until, |output| output.message.offset.0);
        let messages = self.records.partition_point(|offset| *offset < until) as u64;
        self.parking.shorten_backlog(&self.backlog.sender, self.backlog.start, until, messages, has_failed);
    }

    /// Returns how many outputs are delivered or parked, and whether the next output has failed.
    async fn send(&self, outlet: &Outlet, timeout: ParkedTimeout) -> (usize, bool) {
        let (outputs, partition) = (&self.outputs[..], self.backlog.start.partition);
        let deadline = Instant::now() + SENDER_TIME;
        let (mut finished, mut batch_max) = (0, outputs.len());
        while let Some(first) = outputs.get(finished) {
            let starts_record = finished > 0 && outputs[finished - 1].message.offset != first.message.offset;
            if starts_record && Instant::now() >= deadline {
                break;
            }
            let rest = &outputs[finished..];
            let count = outlet.batch_len(&rest[..rest.len().min(batch_max)]);
            let outcome = match &first.defect {
                Some(defect) => Err(Failure::refused(defect)),
                None => outlet.deliver_parked(partition, &rest[..count], true, timeout).await,
            };
            match outcome {
                Ok(()) => {
                    let mut index = self.parking.index.lock();
                    (0..count).for_each(|_| index.delivered(&self.backlog.sender));
                    finished += count;
                    batch_max = batch_max.saturating_mul(2);
                }
                Err(Failure::Refused { index, .. }) if count > 1 => {
                    batch_max = index.filter(|index| *index < count).unwrap_or(count / 2).max(1);
                }
                Err(Failure::Refused { reason, .. }) => {
                    if !self.refused(outlet, first, &reason).await {
                        return (finished, true);
                    }
                    finished += 1;
                }
                Err(_) => return (finished, true),
            }
        }
        (finished, false)
    }

    /// Skips or parks an output. Returns false if it must keep waiting.
    async fn refused(&self, outlet: &Outlet, output: &Output, reason: &str) -> bool {
        match outlet.inspect(output) {
            Err(Unfit::Empty) => {
                self.parking.progress.endpoint.skipped();
                return true;
            }
            Err(Unfit::Refused(_)) => {}
            Ok(()) => self.parking.hold(&self.backlog.sender, Position::before(output)),
        }
        self.parking.park(output, reason, WhenFull::Stop).await.unwrap_or(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parked::ParkedId;

    #[test]
    fn rounds_alternate_between_the_oldest_records_and_the_longest_wait() {
        let backlogs = [(10, 7), (900, 3), (500, 3)].map(|(offset, latest_round)| Sendable {
            sender: String::new(),
            start: ParkedId::parse(&format!("0-{offset}-0")).unwrap(),
            end: 1000,
            latest_round,
        });
        assert_eq!([9, 10].map(|number| first_record(&backlogs, number)), [10, 500]);
    }
}
