//! The search for a witness: a message of another sender that the destination accepts.
//!
//! A failure alone doesn't tell whether the message or the destination is at fault. A witness shows that the destination works,
//! whatever the error was. The search runs while its follower repeats the failed message, and reads as far as the log goes.
//!
//! Invariants:
//! 1. Only the first pending output of a sender is tried, so the order of each sender is kept.
//! 2. A destination that stores positions only rehearses the output. Any other destination gets it.
//! 3. A wake-up ends the pauses of a search, and keeps its progress. Frequent changes of routes therefore can't starve it.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use fleetline_routes::{Output, Position};
use fleetline_types::Offset;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::destination::Batch;
use crate::failure::Failure;
use crate::gate;
use crate::outlet::Outlet;
use crate::owner::Owner;
use crate::parked::{Parking, sender_of};

/// The longest time that a read waits for records.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// This many senders are tried without a pause, and are remembered for further tries.
const QUICK_TRIES: usize = 1000;
/// The pause before each further sender, and after an error of the hub.
const PAUSE: Duration = Duration::from_secs(1);
/// When this many senders were told to wait, that is taken to apply to all senders.
const RETRY_AFTER_SENDERS: usize = 3;
/// After this many senders, only the remembered senders are tried.
const SENDERS_MAX: usize = 100_000;

/// An output that the destination has accepted.
pub(crate) struct Witness {
    pub(crate) position: Position,
    /// False if it was only rehearsed.
    pub(crate) is_delivered: bool,
}

/// One search.
pub(crate) struct Search {
    pub(crate) owner: Arc<dyn Owner>,
    pub(crate) parking: Arc<Parking>,
    /// The follower's position, and the later outputs that it has finished.
    pub(crate) from: Offset,
    pub(crate) finished: BTreeSet<Position>,
    /// The senders that the follower is waiting for.
    pub(crate) failing: BTreeSet<String>,
    pub(crate) wakeups: watch::Receiver<()>,
}

/// An output that has failed, and is tried again.
struct Candidate {
    position: Position,
    /// Every other try may take the full time. The output may be slow, but it may also hang and delay the other candidates.
    is_long: bool,
}

/// Returns whether a wake-up has ended the pause.
async fn pause_for(time: Duration, wakeups: &mut watch::Receiver<()>) -> bool {
    tokio::select! {
        biased;
        Ok(()) = wakeups.changed() => true,
        () = sleep(time) => false,
    }
}

impl Search {
    /// Doesn't return before there is a witness.
    pub(crate) async fn run(self) -> Witness {
        let failed = Mutex::new(VecDeque::new());
        tokio::select! {
            biased;
            witness = self.try_new_senders(&failed) => witness,
            witness = self.try_again(&failed) => witness,
        }
    }

    async fn try_new_senders(&self, failed: &Mutex<VecDeque<Candidate>>) -> Witness {
        let mut wakeups = self.wakeups.clone();
        let mut seen = self.failing.clone();
        let (mut next, mut tries, mut throttled) = (self.from, 0, 0);
        while seen.len() < SENDERS_MAX {
            let read = self.owner.outputs_from(next, READ_TIMEOUT).await;
            let (Ok(page), Some(Ok(outlet))) = (read, self.owner.outlet()) else {
                sleep(PAUSE).await;
                continue;
            };
            next = page.next;
            let mut pause = Duration::ZERO;
            for output in page.outputs {
                if !self.is_candidate(&outlet, &output, &mut seen) {
                    continue;
                }
                let failure = match self.try_out(&outlet, &output, outlet.call_timeout()).await {
                    Ok(witness) => return witness,
                    Err(failure) => failure,
                };
                tries += 1;
                if tries <= QUICK_TRIES {
                    failed
                        .lock()
                        .push_back(Candidate { position: Position::before(&output), is_long: false });
                } else {
                    pause = PAUSE;
                }
                throttled += usize::from(failure.retry_after().is_some());
                if throttled >= RETRY_AFTER_SENDERS {
                    pause = pause.max(gate::allowed(failure.retry_after()));
                }
                if !pause.is_zero() {
                    next = output.message.offset;
                    break;
                }
            }
            if pause.is_zero() {
                tokio::task::yield_now().await;
            } else if pause_for(pause, &mut wakeups).await {
                throttled = 0;
            }
        }
        std::future::pending().await
    }

    /// Repeats the outputs that have failed, in turn and with growing pauses, because an outage may have ended.
    async fn try_again(&self, failed: &Mutex<VecDeque<Candidate>>) -> Witness {
        let mut wakeups = self.wakeups.clone();
        let mut retry = gate::RETRY;
        let mut retry_after = None;
        loop {
            if pause_for(gate::pause(&mut retry, retry_after.take()), &mut wakeups).await {
                retry.reset();
            }
            let Some(Candidate { position, is_long }) = failed.lock().pop_front() else { continue };
            let read = self.owner.outputs_from(Offset(position.offset), Duration::ZERO).await;
            if let (Ok(page), Some(Ok(outlet))) = (read, self.owner.outlet()) {
                let found = page.outputs.into_iter().find(|output| Position::before(output) == position);
                let Some(output) = found else { continue };
                let long_call = if is_long { outlet.long_call() } else { None };
                let call_timeout = outlet.call_timeout().filter(|_| long_call.is_none());
                match self.try_out(&outlet, &output, call_timeout).await {
                    Ok(witness) => return witness,
                    Err(failure) => retry_after = failure.retry_after(),
                }
            }
            failed.lock().push_back(Candidate { position, is_long: !is_long });
        }
    }

    fn is_candidate(&self, outlet: &Outlet, output: &Output, seen: &mut BTreeSet<String>) -> bool {
        let sender = sender_of(output);
        if seen.contains(&*sender)
            || self.finished.contains(&Position::before(output))
            || outlet.inspect(output).is_err()
        {
            return false;
        }
        seen.insert(sender.clone().into_owned());
        outlet.limits.stores_positions || !self.parking.index.lock().has_held(&sender)
    }

    async fn try_out(
        &self,
        outlet: &Outlet,
        output: &Output,
        call_timeout: Option<Duration>,
    ) -> Result<Witness, Failure> {
        let batch = Batch::new(self.parking.progress.partition, std::slice::from_ref(output));
        let batch = Batch { is_resend: true, call_timeout, ..batch };
        let is_delivered = !outlet.limits.stores_positions;
        let _permit = outlet.admit().await;
        if is_delivered {
            outlet.deliver(batch).await?;
        } else {
            outlet.rehearse(batch).await?;
        }
        Ok(Witness { position: Position::before(output), is_delivered })
    }
}
