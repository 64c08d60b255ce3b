//! The search for a witness: a later message that the destination accepts while a partition has stopped.
//!
//! A failure alone doesn't tell whether the message or the destination is at fault. A witness shows that the destination works,
//! whatever the error was. Each try takes a token, so the order of the tries decides how long good senders wait.
//!
//! Invariant: only the first pending output of a sender is tried, unless a message keeps causing server errors.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use fleetline_routes::{Output, Position};
use fleetline_types::Offset;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::dispatch::{Dispatch, Failed, OVERTAKERS_MAX, Source, overtakers};
use super::lane::Lane;
use super::{PAUSE, Scheduler};
use crate::failure::{Failure, RETRY};
use crate::limit::{Attempt, Permit};
use crate::outlet::Outlet;
use crate::parked::{sender_hash, sender_of};

/// The most senders that a search remembers.
const SENDERS_MAX: usize = 100_000;
/// How much of the log is read for better candidates during the wait for one try.
const READ_AHEAD_BYTES: usize = 1 << 20;
/// The longest time that a read waits for records.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// The most pages that are read for messages that may overtake.
const PAGES_MAX: usize = 1024;
const RECENT_SENDERS: usize = 64;

/// A sample of the senders whose latest call has succeeded. A sender can displace another sender.
pub(super) struct RecentSenders([AtomicU16; RECENT_SENDERS]);

impl RecentSenders {
    pub(super) fn new() -> RecentSenders {
        RecentSenders([const { AtomicU16::new(0) }; RECENT_SENDERS])
    }

    /// The sender's slot, and the value that stands for it there.
    fn slot(&self, output: &Output) -> (&AtomicU16, u16) {
        let hash = sender_hash(output.message.key());
        (&self.0[hash as usize % RECENT_SENDERS], (hash >> 48) as u16)
    }

    fn contains(&self, output: &Output) -> bool {
        let (slot, value) = self.slot(output);
        slot.load(Ordering::Relaxed) == value
    }

    pub(super) fn set(&self, output: &Output, has_succeeded: bool) {
        let (slot, value) = self.slot(output);
        if has_succeeded || self.contains(output) {
            slot.store(if has_succeeded { value } else { !value }, Ordering::Relaxed);
        }
    }
}

/// A sender to try, and the record with its first pending output.
struct Candidate {
    sender: String,
    offset: Offset,
    was_accepted: bool,
}

/// One pass over the log.
struct Scan {
    next: Offset,
    seen: BTreeSet<String>,
    found: VecDeque<Candidate>,
    /// Whether a candidate was found since an end of the list was last chosen.
    has_grown: bool,
    previous: Option<Choice>,
}

/// How a candidate was chosen.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Choice {
    Accepted,
    Newest,
    Oldest,
}

impl Scan {
    fn new(next: Offset, except: &[(String, Failure)]) -> Scan {
        let seen = except.iter().map(|(sender, _)| sender.clone()).collect();
        Scan { next, seen, found: VecDeque::new(), has_grown: false, previous: None }
    }

    /// Prefers a sender whose latest delivery has succeeded, and then a sender that has just appeared. Failing senders often fill
    /// a range of the log, so the other tries alternate between its two ends.
    fn choose(&mut self) -> Option<Candidate> {
        let accepted = self.found.iter().position(|candidate| candidate.was_accepted);
        let (choice, at) = match (self.previous, accepted) {
            (previous, Some(at)) if previous != Some(Choice::Accepted) => (Choice::Accepted, at),
            (None, _) => (Choice::Oldest, 0),
            (Some(Choice::Newest), _) if !self.has_grown => (Choice::Oldest, 0),
            _ => (Choice::Newest, self.found.len().checked_sub(1)?),
        };
        self.has_grown &= choice == Choice::Accepted;
        self.previous = Some(choice);
        self.found.remove(at)
    }
}

impl Scheduler {
    /// Searches from `from` on until a message succeeds, and returns its offset. The main stream repeats the first of the `failing`
    /// senders itself.
    pub(super) async fn find_witness(
        self: Arc<Self>,
        from: Offset,
        failing: Vec<(String, Failure)>,
    ) -> Option<u64> {
        let (repeated, others) = failing.split_at_checked(1)?;
        let asked = others.iter().filter_map(|(_, failure)| failure.retry_after()).max();
        let not_before = Mutex::new(Instant::now() + asked.unwrap_or_default());
        tokio::select! {
            biased;
            offset = self.try_each_sender(Scan::new(from, &failing), &not_before) => Some(offset),
            offset = self.try_again(|| Scan::new(from, repeated), &not_before) => Some(offset),
        }
    }

    /// Tries each sender once, as soon as the limit allows it.
    async fn try_each_sender(&self, mut scan: Scan, not_before: &Mutex<Instant>) -> u64 {
        loop {
            while scan.found.is_empty() {
                self.find_candidates(&mut scan, READ_TIMEOUT).await;
            }
            let read_ahead = async {
                let mut bytes = 0;
                while bytes < READ_AHEAD_BYTES {
                    bytes += self.find_candidates(&mut scan, READ_TIMEOUT).await.unwrap_or(0);
                }
                std::future::pending().await
            };
            let permit = tokio::select! {
                biased;
                permit = self.permit(u64::MAX) => permit,
                never = read_ahead => never,
            };
            let Some(candidate) = scan.choose() else { continue };
            if let Some(offset) = self.try_sender(&mut scan, candidate, permit, true, not_before).await {
                return offset;
            }
        }
    }

    /// Tries all senders again and again with growing pauses, because an outage may have ended. It waits for each `Retry-After`.
    async fn try_again(&self, start: impl Fn() -> Scan, not_before: &Mutex<Instant>) -> u64 {
        let (mut scan, mut retry) = (start(), RETRY);
        loop {
            let asked = not_before.lock().saturating_duration_since(Instant::now());
            sleep(retry.next_delay().max(asked)).await;
            if *not_before.lock() > Instant::now() {
                continue;
            }
            while scan.found.is_empty() && self.find_candidates(&mut scan, Duration::ZERO).await.is_some() {}
            let Some(candidate) = scan.found.pop_front() else {
                scan = start();
                continue;
            };
            let permit = self.permit(0).await;
            if let Some(offset) = self.try_sender(&mut scan, candidate, permit, false, not_before).await {
                return offset;
            }
        }
    }

    /// Waits until a try may start.
    async fn permit(&self, rank: u64) -> Permit {
        let limit = &self.parking.progress.endpoint.limit;
        limit.token(rank).await;
        limit.admit(Attempt::Repeat).await
    }

    /// Adds the candidates of the next page, and returns its bytes. `None` at the end of the scan. It is safe to cancel this.
    async fn find_candidates(&self, scan: &mut Scan, wait: Duration) -> Option<usize> {
        tokio::task::yield_now().await;
        if scan.seen.len() >= SENDERS_MAX {
            sleep(wait).await;
            return None;
        }
        let read = self.owner.outputs_from(scan.next, wait).await;
        let (Ok(page), Some(outlet)) = (read, self.owner.outlet()) else {
            sleep(PAUSE).await;
            return Some(0);
        };
        for output in &page.outputs {
            let sender = sender_of(output);
            if scan.seen.contains(&*sender) || !self.is_pending(&outlet, output) {
                continue;
            }
            scan.seen.insert(sender.to_string());
            if !self.is_behind_queue(&outlet, output)
                && self.slow_calls.find(Position::before(output)).is_none()
            {
                let (offset, was_accepted) = (output.message.offset, self.recent_senders.contains(output));
                scan.found.push_back(Candidate { sender: sender.into_owned(), offset, was_accepted });
                scan.has_grown = true;
            }
        }
        (std::mem::replace(&mut scan.next, page.next) < page.next).then_some(page.bytes)
    }

    /// Sends the first pending output of a candidate, and returns its offset if it succeeds. The record is read again, because
    /// the output may have been parked during the wait, and the routes or the destination may have changed.
    async fn try_sender(
        &self,
        scan: &mut Scan,
        candidate: Candidate,
        permit: Permit,
        is_urgent: bool,
        not_before: &Mutex<Instant>,
    ) -> Option<u64> {
        let Candidate { sender, offset, .. } = candidate;
        let outputs = self.owner.outputs_from(offset, Duration::ZERO).await.unwrap_or_default().outputs;
        let pending = self.owner.outlet().and_then(|outlet| {
            let first = outputs
                .into_iter()
                .find(|output| sender_of(output) == sender && self.is_pending(&outlet, output))?;
            (!self.is_behind_queue(&outlet, &first)).then_some((outlet, first))
        });
        let Some((outlet, output)) = pending else {
            scan.seen.remove(&sender);
            scan.next = scan.next.min(offset);
            return None;
        };
        if self.slow_calls.find(Position::before(&output)).is_some() {
            return None;
        }
        let dispatch = Dispatch { is_urgent, ..Dispatch::new(self, &outlet, Source::Ahead) };
        let outcome = dispatch.call(&Lane::new(vec![output.clone()]), 1, permit).await;
        self.recent_senders.set(&output, outcome.is_ok());
        let Err(Failed { failure, .. }) = outcome else { return Some(output.message.offset.0) };
        let mut not_before = not_before.lock();
        *not_before = (*not_before).max(Instant::now() + failure.retry_after().unwrap_or_default());
        None
    }

    /// Tries later messages of any sender after this many server errors, and returns the offset of a message that succeeds.
    /// The earlier messages of its sender are set aside at their next server error.
    pub(super) async fn find_overtaker(self: Arc<Self>, mut next: Offset, failures: usize) -> Option<u64> {
        let (outlet, mut later) = (self.owner.outlet()?, Vec::new());
        for _ in 0..PAGES_MAX {
            let page = self.owner.outputs_from(next, Duration::ZERO).await.ok()?;
            let may_try =
                |output: &Output| self.is_pending(&outlet, output) && !self.is_behind_queue(&outlet, output);
            later.extend(page.outputs.into_iter().filter(may_try).take(OVERTAKERS_MAX - later.len()));
            if later.len() == OVERTAKERS_MAX || std::mem::replace(&mut next, page.next) >= page.next {
                break;
            }
            tokio::task::yield_now().await;
        }
        let later = overtakers(&later, failures);
        let dispatch = Dispatch { is_urgent: true, ..Dispatch::new(&self, &outlet, Source::Ahead) };
        let output = &later[dispatch.overtake(later).await?];
        self.parking.index.lock().overtaken(&sender_of(output), self.parking.id(Position::before(output)));
        Some(output.message.offset.0)
    }

    /// Whether an output still has to be sent, and could succeed.
    fn is_pending(&self, outlet: &Outlet, output: &Output) -> bool {
        let position = Position::before(output);
        let is_finished = self.finished.lock().contains(&position);
        let is_passed = self.parking.progress.report.lock().next > Some(position.offset);
        let is_delivered =
            self.slow_calls.find(position).is_some_and(|call| call.has_succeeded() == Some(true));
        !is_finished && !is_passed && !is_delivered && outlet.inspect(output).is_ok()
    }

    /// Whether the output would overtake waiting messages of its sender. A rehearsal overtakes nothing.
    fn is_behind_queue(&self, outlet: &Outlet, output: &Output) -> bool {
        !outlet.limits.stores_positions && self.parking.index.lock().has_held(&sender_of(output))
    }
}
