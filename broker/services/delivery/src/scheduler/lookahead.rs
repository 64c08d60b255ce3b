//! Tries the messages behind those at which a partition has stopped.
//!
//! A failure alone doesn't tell whether the message or the destination is at fault. A later message that succeeds shows that the
//! destination works, whatever the error was. Each try takes a token of the endpoint's budget.
//!
//! Invariant: [`Lookahead::other_senders`] tries only the first pending output of a sender, so it keeps each sender's order.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use fleetline_routes::{Output, Position};
use fleetline_types::Offset;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

use super::dispatch::{Dispatch, Source};
use crate::budget::{self, RETRY};
use crate::failure::Failure;
use crate::outlet::Outlet;
use crate::owner::Owner;
use crate::parked::{Parking, sender_of};

/// After this many server errors for the same message, its sender's later messages may overtake it.
pub(crate) const SUSPECT_FAILURES: usize = 5;
/// How many of them are tried after each further error.
pub(crate) const OVERTAKERS_MAX: usize = 10;
/// How many later messages are tried after a refusal that has found the quota full.
pub(crate) const REFUSALS_MAX: usize = 200;
/// The pages that are read for those messages.
const PAGES_MAX: usize = 1024;
/// The most senders that a search remembers.
const SENDERS_MAX: usize = 100_000;
/// The longest time that a read waits for records.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause after an error of the hub.
const PAUSE: Duration = Duration::from_secs(1);

/// The log from a stopped follower's position on.
pub(crate) struct Lookahead {
    pub(crate) owner: Arc<dyn Owner>,
    pub(crate) parking: Arc<Parking>,
    /// The follower's position at the start, and the outputs after its current position that it has finished.
    pub(crate) from: Offset,
    pub(crate) finished: Arc<Mutex<BTreeSet<Position>>>,
}

impl Lookahead {
    /// Whether an output still has to be sent, and could succeed.
    fn is_pending(&self, outlet: &Outlet, output: &Output) -> bool {
        let is_finished = self.finished.lock().contains(&Position::before(output));
        let is_passed = self.parking.progress.report.lock().next > Some(output.message.offset.0);
        !is_finished
            && !is_passed
            && !self.parking.slow_calls.find(output).is_some_and(|call| call.has_succeeded())
            && outlet.inspect(output).is_ok()
    }

    /// Whether the output would overtake waiting messages of its sender. A rehearsal overtakes nothing.
    fn is_behind_queue(&self, outlet: &Outlet, output: &Output) -> bool {
        !outlet.limits.stores_positions && self.parking.index.lock().has_held(&sender_of(output))
    }

    /// Searches until a message of a sender other than the `failing` senders succeeds, and returns its offset. New senders are
    /// tried at once. All senders are also tried again with growing pauses, because an outage may have ended.
    pub(crate) async fn other_senders(self, failing: BTreeSet<String>, wakeups: watch::Receiver<()>) -> u64 {
        let search = Search { log: &self, failing, wakeups, not_before: Mutex::new(Instant::now()) };
        tokio::select! {
            biased;
            offset = search.run(false) => offset,
            offset = search.run(true) => offset,
        }
    }

    /// Tries the outputs from `next` on, and returns the first that succeeds. Call this only directly after the first pending
    /// output has failed again, so that the end of an outage doesn't change the order.
    ///
    /// With `refused`, only that sender's outputs are tried, and only refusals are passed. Otherwise server errors are passed too.
    pub(crate) async fn overtake(
        &self,
        outlet: &Outlet,
        next: &mut Position,
        refused: Option<&str>,
    ) -> Option<Position> {
        let mut tries_left = if refused.is_some() { REFUSALS_MAX } else { OVERTAKERS_MAX };
        *next = Position::at(self.from.0).max(*next);
        for _ in 0..PAGES_MAX {
            let page = self.owner.outputs_from(Offset(next.offset), Duration::ZERO).await.ok()?;
            for output in &page.outputs {
                if Position::before(output) < *next
                    || refused.is_some_and(|sender| sender_of(output) != sender)
                    || !self.is_pending(outlet, output)
                    || self.is_behind_queue(outlet, output)
                {
                    continue;
                }
                *next = Position::before(output);
                if tries_left == 0 || !self.parking.progress.endpoint.gate.try_token() {
                    return None;
                }
                tries_left -= 1;
                match Dispatch::new(outlet, &self.parking, Source::Ahead).send_one(output).await {
                    Ok(()) => return Some(*next),
                    Err(Failure::Refused { .. }) => {}
                    Err(Failure::Suspect(_)) if refused.is_none() => {}
                    Err(_) => return None,
                }
            }
            if page.next.0 <= next.offset {
                break;
            }
            *next = Position::at(page.next.0);
            tokio::task::yield_now().await;
        }
        None
    }
}

/// The state of [`Lookahead::other_senders`].
struct Search<'a> {
    log: &'a Lookahead,
    failing: BTreeSet<String>,
    wakeups: watch::Receiver<()>,
    /// No sender is tried a second time before this, because of a `Retry-After`.
    not_before: Mutex<Instant>,
}

impl Search<'_> {
    /// If it `repeats`, it pauses before each try, and starts again at the end of the log.
    async fn run(&self, repeats: bool) -> u64 {
        let (log, gate) = (self.log, &self.log.parking.progress.endpoint.gate);
        let (mut next, mut seen) = (log.from, self.failing.clone());
        let (mut wakeups, mut retry) = (self.wakeups.clone(), RETRY);
        let mut is_due = !repeats;
        loop {
            if !is_due {
                let due = (Instant::now() + retry.next_delay()).max(*self.not_before.lock());
                if let Ok(Ok(())) = timeout_at(due, wakeups.changed()).await {
                    retry.reset();
                    *self.not_before.lock() = Instant::now();
                }
                is_due = *self.not_before.lock() <= Instant::now();
                continue;
            }
            wakeups.mark_unchanged();
            let read =
                log.owner.outputs_from(next, if repeats { Duration::ZERO } else { READ_TIMEOUT }).await;
            let (Ok(page), Some(Ok(outlet))) = (read, log.owner.outlet()) else {
                sleep(PAUSE).await;
                continue;
            };
            if repeats && (page.next <= next || seen.len() >= SENDERS_MAX) {
                (next, seen, is_due) = (log.from, self.failing.clone(), false);
                continue;
            } else if seen.len() >= SENDERS_MAX {
                return std::future::pending().await;
            }
            next = page.next;
            for output in page.outputs {
                let sender = sender_of(&output).into_owned();
                if seen.contains(&sender) || !log.is_pending(&outlet, &output) {
                    continue;
                }
                if log.is_behind_queue(&outlet, &output) || log.parking.slow_calls.find(&output).is_some() {
                    seen.insert(sender);
                    continue;
                }
                gate.token().await;
                // The follower may have parked the output during the wait, and the routes or the destination may have changed.
                if !log.is_pending(&outlet, &output) || wakeups.has_changed().unwrap_or(false) {
                    next = output.message.offset;
                    break;
                }
                seen.insert(sender);
                let dispatch =
                    Dispatch { is_urgent: !repeats, ..Dispatch::new(&outlet, &log.parking, Source::Ahead) };
                let Err(failure) = dispatch.send_one(&output).await else { return output.message.offset.0 };
                let asked = Instant::now() + budget::allowed(failure.retry_after());
                let not_before = asked.max(*self.not_before.lock());
                *self.not_before.lock() = not_before;
                if repeats {
                    (next, is_due) = (output.message.offset, false);
                    break;
                }
            }
            tokio::task::yield_now().await;
        }
    }
}
