//! The search for a witness: a message of another sender that the destination accepts while a partition has stopped.
//!
//! Each try takes a token of the endpoint's budget, so the order of the tries decides how long good senders wait.
//!
//! Invariant: only the first pending output of a sender is tried, so each sender keeps its order.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use fleetline_runtime::retry::Retry;
use fleetline_types::Offset;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

use super::dispatch::{Dispatch, Source};
use super::lookahead::Lookahead;
use crate::failure_budget::{self, RETRY};
use crate::parked::sender_of;

/// The most senders that a search remembers.
const SENDERS_MAX: usize = 100_000;
/// How much of the log is read for better candidates during the wait for one token.
const READ_AHEAD_BYTES: usize = 1 << 20;
/// The longest time that a read waits for records.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause after an error of the hub.
const PAUSE: Duration = Duration::from_secs(1);

/// Searches until a message of a sender other than the `failing` senders succeeds, and returns its offset. Each sender is tried
/// as soon as the budget allows. All senders are also tried again with growing pauses, because an outage may have ended.
pub(crate) async fn search(log: &Lookahead, failing: BTreeSet<String>, wakeups: watch::Receiver<()>) -> u64 {
    let scan = Scan { next: log.from, seen: failing, found: VecDeque::new(), has_grown: false };
    let search = Search { log, not_before: Mutex::new(Instant::now()) };
    tokio::select! {
        biased;
        offset = search.try_each_sender(scan.clone()) => offset,
        offset = search.try_again(&scan, wakeups) => offset,
    }
}

/// A sender to try, and the record with its first pending output.
#[derive(Clone)]
struct Candidate {
    sender: String,
    offset: Offset,
    was_accepted: bool,
}

/// One pass over the log.
#[derive(Clone)]
struct Scan {
    next: Offset,
    seen: BTreeSet<String>,
    found: VecDeque<Candidate>,
    /// Whether a candidate was found since an end of the list was last chosen.
    has_grown: bool,
}

/// How a candidate was chosen.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Choice {
    Accepted,
    Newest,
    Oldest,
}

impl Scan {
    /// Prefers a sender whose latest delivery has succeeded, and then a sender that has just appeared. Failing senders often fill
    /// a range of the log, so the other tries alternate between its two ends.
    fn choose(&mut self, previous: Option<Choice>) -> (Choice, Option<Candidate>) {
        let accepted = self.found.iter().position(|candidate| candidate.was_accepted);
        if let Some(at) = accepted.filter(|_| previous != Some(Choice::Accepted)) {
            return (Choice::Accepted, self.found.remove(at));
        }
        let has_grown = std::mem::take(&mut self.has_grown);
        match previous {
            None => (Choice::Oldest, self.found.pop_front()),
            Some(Choice::Newest) if !has_grown => (Choice::Oldest, self.found.pop_front()),
            Some(_) => (Choice::Newest, self.found.pop_back()),
        }
    }
}

struct Search<'a> {
    log: &'a Lookahead,
    /// No sender is tried a second time before this, because of a `Retry-After`.
    not_before: Mutex<Instant>,
}

impl Search<'_> {
    async fn try_each_sender(&self, mut scan: Scan) -> u64 {
        let mut previous = None;
        loop {
            while scan.found.is_empty() {
                self.read(&mut scan, READ_TIMEOUT).await;
            }
            let read_ahead = async {
                let mut bytes = 0;
                while bytes < READ_AHEAD_BYTES {
                    bytes += self.read(&mut scan, READ_TIMEOUT).await.unwrap_or(0);
                }
                std::future::pending::<()>().await;
            };
            tokio::select! {
                biased;
                () = self.log.parking.progress.endpoint.gate.token() => {}
                () = read_ahead => {}
            }
            let (choice, Some(candidate)) = scan.choose(previous) else { continue };
            if let Some(offset) = self.try_sender(&mut scan, candidate, true).await {
                return offset;
            }
            previous = Some(choice);
        }
    }

    /// Pauses before each try, and starts again at the end of the log.
    async fn try_again(&self, start: &Scan, mut wakeups: watch::Receiver<()>) -> u64 {
        let (mut scan, mut retry) = (start.clone(), RETRY);
        loop {
            self.pause(&mut retry, &mut wakeups).await;
            while scan.found.is_empty() && self.read(&mut scan, Duration::ZERO).await.is_some() {}
            let Some(candidate) = scan.found.pop_front() else {
                scan = start.clone();
                continue;
            };
            self.log.parking.progress.endpoint.gate.retry_token().await;
            if let Some(offset) = self.try_sender(&mut scan, candidate, false).await {
                return offset;
            }
        }
    }

    /// A wake-up ends the pause, and also that of a `Retry-After`.
    async fn pause(&self, retry: &mut Retry, wakeups: &mut watch::Receiver<()>) {
        loop {
            let due = (Instant::now() + retry.next_delay()).max(*self.not_before.lock());
            if let Ok(Ok(())) = timeout_at(due, wakeups.changed()).await {
                retry.reset();
                *self.not_before.lock() = Instant::now();
            }
            if *self.not_before.lock() <= Instant::now() {
                return;
            }
        }
    }

    /// Adds the candidates of the next page, and returns its bytes. `None` at the end of the scan. It is safe to cancel this.
    async fn read(&self, scan: &mut Scan, wait: Duration) -> Option<usize> {
        let log = self.log;
        tokio::task::yield_now().await;
        if scan.seen.len() >= SENDERS_MAX {
            sleep(wait).await;
            return None;
        }
        let read = log.owner.outputs_from(scan.next, wait).await;
        let (Ok(page), Some(outlet)) = (read, log.owner.outlet()) else {
            sleep(PAUSE).await;
            return Some(0);
        };
        for output in &page.outputs {
            let sender = sender_of(output);
            if scan.seen.contains(&*sender) || !log.is_pending(&outlet, output) {
                continue;
            }
            scan.seen.insert(sender.to_string());
            if !log.is_behind_queue(&outlet, output) && log.parking.slow_calls.find(output).is_none() {
                let (offset, was_accepted) =
                    (output.message.offset, log.parking.recent_senders.contains(output));
                scan.found.push_back(Candidate { sender: sender.into_owned(), offset, was_accepted });
                scan.has_grown = true;
            }
        }
        (std::mem::replace(&mut scan.next, page.next) < page.next).then_some(page.bytes)
    }

    /// Sends the first pending output of a candidate, and returns its offset if it succeeds. The record is read again, because
    /// the follower may have parked the output during the wait, and the routes or the destination may have changed.
    async fn try_sender(&self, scan: &mut Scan, candidate: Candidate, is_urgent: bool) -> Option<u64> {
        let (log, Candidate { sender, offset, .. }) = (self.log, candidate);
        let outputs = log.owner.outputs_from(offset, Duration::ZERO).await.unwrap_or_default().outputs;
        let pending = log.owner.outlet().and_then(|outlet| {
            let mut own = outputs.into_iter().filter(|output| sender_of(output) == sender);
            let first = own.find(|output| log.is_pending(&outlet, output))?;
            (!log.is_behind_queue(&outlet, &first)).then_some((outlet, first))
        });
        let Some((outlet, output)) = pending else {
            scan.seen.remove(&sender);
            scan.next = scan.next.min(offset);
            return None;
        };
        let dispatch = Dispatch { is_urgent, ..Dispatch::new(&outlet, &log.parking, Source::Ahead) };
        let Err(failure) = dispatch.send_one(&output).await else { return Some(output.message.offset.0) };
        log.parking.recent_senders.remove(&output);
        let mut not_before = self.not_before.lock();
        *not_before = (*not_before).max(Instant::now() + failure_budget::allowed(failure.retry_after()));
        None
    }
}
