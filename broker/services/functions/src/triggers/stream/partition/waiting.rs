//! Decides whether a failure belongs to a record or to an outage. The partition waits until it knows.
//!
//! ```text
//!  the oldest record fails ─► pause ─► the oldest again ─► a witness ─ fails ─► pause …
//!                               │ a success elsewhere          │ succeeds
//!                               └────► the oldest again ◄──────┘
//!                                        │ fails
//!                                        ▼
//!                                      a second witness, if there is one ─ fails ─► pause …
//!                                        │ succeeds, and the oldest fails again
//!                                        ▼
//!                                      dead letter
//! ```
//!
//! An outage may come and go. A record that succeeds after a failure shows that, and then [`ROUNDS_WHILE_FLAPPING`] consecutive
//! rounds are needed. At the start of such an outage, no record has recovered yet, so a single witness needs [`LAST_ATTEMPTS`].
//! The results of successful witnesses wait for their turn (`ahead`).

use std::time::Duration;

use fleetline_runtime::retry::Retry;
use tokio::time::{Instant, sleep};

use super::{Checked, Ended, Failure, Progress, Run};
use crate::bindings::records::StreamRecord;
use crate::rpc::{CONTROL, PeerAnswer, PeerCall};
use crate::triggers::stream::lookahead::Lookahead;
use crate::triggers::stream::retries::{Cause, Tries};

/// The longest pause between two attempts, and so the delay after an outage.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// So many witnesses may fail without a pause between them.
const QUICK_WITNESSES: usize = 8;
const ROUNDS_WHILE_FLAPPING: u32 = 5;
/// These attempts replace a missing second witness. Their pauses give other partitions the time to show a recovery.
const LAST_ATTEMPTS: u32 = 6;
/// With so many failed witnesses here, the successes of other nodes don't count, because the outage may be this node's.
const FAILURES_OF_A_NODE: usize = 2;
/// How often the other nodes are asked for their successes, and how long they may take.
const ASK_INTERVAL: Duration = Duration::from_secs(1);

/// Why a pause has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Woken {
    /// Its time is over, or there is a new witness.
    Due,
    /// The event that the caller has waited for.
    Event,
}

impl Run {
    /// Waits until a failed record succeeds, or until the function succeeds with others. The inner error makes it a dead letter.
    pub(super) async fn wait_out(
        &self,
        record: &StreamRecord,
        tries: &mut Tries,
        mut failure: Failure,
        progress: &mut Progress,
    ) -> Result<Result<Checked, Failure>, Ended> {
        let function = &*self.function;
        let (options, results) = (&function.core.options, &*function.recent);
        let (sender, records) = (function.sender_of(record), std::slice::from_ref(record));
        if progress.suspects.is_proven(&sender, record.offset, results) {
            return Ok(Err(failure));
        }
        let is_suspect = progress.suspects.contains(&sender);
        let has_waited =
            progress.suspects.has_waited(record.offset) && !results.has_recovered(options.witness_wait);
        let wait = if has_waited { Duration::ZERO } else { options.witness_wait };
        let mut lookahead = Lookahead::new(function, self.partition, sender, record.offset + 1, wait);
        let mut report = function.core.outages.waits(&function.app.name, &function.spec.name);
        let (mut delays, mut since, mut rounds) = (self.pauses(), Instant::now(), 0);
        macro_rules! try_oldest {
            () => {
                failure = match self.invoke(records, &progress.state, tries).await? {
                    Ok(checked) => return Ok(Ok(checked)),
                    Err(failure) => failure,
                }
            };
        }
        loop {
            report.failed(failure.cause);
            let paused = Instant::now();
            let success = self.success_elsewhere(since, lookahead.failed.len() < FAILURES_OF_A_NODE);
            if self.pause(&mut lookahead, &mut delays, success, progress).await? == Woken::Due {
                if paused.elapsed() >= options.backoff.0 {
                    try_oldest!();
                }
                let witness = lookahead.next_witness();
                match self.try_witness(witness, &mut lookahead, progress).await? {
                    Some(true) => {}
                    Some(false) => {
                        rounds = 0;
                        continue;
                    }
                    None => continue,
                }
            }
            try_oldest!();
            if !is_suspect {
                let Progress { ahead, suspects, .. } = &*progress;
                let mut stop = self.stop.clone();
                tokio::select! {
                    () = lookahead.search(|offset| ahead.contains(offset), suspects, false) => {}
                    () = stop.stopped() => return Err(Ended::Released),
                }
                let witness = lookahead.next_untried();
                let second = self.try_witness(witness, &mut lookahead, progress).await?;
                let repeats = match second {
                    Some(false) => {
                        (since, rounds) = (Instant::now(), 0);
                        continue;
                    }
                    // Each further timeout would stop the partition for minutes.
                    _ if failure.cause == Cause::Timeout => 0,
                    // The service may answer only every second call.
                    Some(true) => 2,
                    None => 1,
                };
                for _ in 0..repeats {
                    try_oldest!();
                }
                if second.is_none() && rounds == 0 && !has_waited {
                    for _ in 0..LAST_ATTEMPTS {
                        if failure.cause != Cause::Error {
                            break;
                        }
                        if !stop.sleep(options.backoff.0 * 3).await {
                            return Err(Ended::Released);
                        }
                        try_oldest!();
                    }
                    self.ask_nodes().await;
                }
            }
            (since, rounds) = (Instant::now(), rounds + 1);
            if rounds >= ROUNDS_WHILE_FLAPPING || !results.has_recovered(options.witness_wait) {
                progress.suspects.prove(lookahead.position(), lookahead.failed);
                return Ok(Err(failure));
            }
        }
    }

    /// The lengths of the pauses of one wait.
    pub(super) fn pauses(&self) -> Retry {
        let (shortest, longest) = self.function.core.options.backoff;
        Retry::backoff(shortest, longest.min(PAUSE_MAX))
    }

    /// Waits for the next attempt or for `event`, and looks for witnesses. Resent dead letters are processed meanwhile.
    pub(super) async fn pause(
        &self,
        lookahead: &mut Lookahead<'_>,
        delays: &mut Retry,
        event: impl Future<Output = ()>,
        progress: &mut Progress,
    ) -> Result<Woken, Ended> {
        let Progress { state, resent, ahead, suspects, .. } = progress;
        let (ahead, suspects, mut stop) = (&*ahead, &*suspects, self.stop.clone());
        let delay = delays.next_delay().min(lookahead.time_to_following().unwrap_or(Duration::MAX));
        let searching = async {
            lookahead.search(|offset| ahead.contains(offset), suspects, true).await;
            if lookahead.failed.len() >= QUICK_WITNESSES || ahead.is_full() {
                std::future::pending::<()>().await;
            }
        };
        let pausing = async {
            tokio::select! {
                biased;
                () = stop.stopped() => Err(Ended::Released),
                () = event => Ok(Woken::Event),
                () = searching => Ok(Woken::Due),
                () = sleep(delay) => Ok(Woken::Due),
            }
        };
        self.resend_during(pausing, state, resent).await?
    }

    /// Runs the function for a later record, and keeps a successful result. `None` if there is no such record.
    pub(super) async fn try_witness(
        &self,
        offset: Option<u64>,
        lookahead: &mut Lookahead<'_>,
        progress: &mut Progress,
    ) -> Result<Option<bool>, Ended> {
        let has_succeeded = self.run_ahead(offset, lookahead, progress).await?;
        if has_succeeded == Some(true) {
            lookahead.restart();
        }
        Ok(has_succeeded)
    }

    /// Like [`Run::try_witness`], but the search keeps its choice of witnesses.
    pub(super) async fn run_ahead(
        &self,
        offset: Option<u64>,
        lookahead: &mut Lookahead<'_>,
        progress: &mut Progress,
    ) -> Result<Option<bool>, Ended> {
        let Some(offset) = offset.filter(|offset| !progress.ahead.contains(*offset)) else { return Ok(None) };
        let Some(record) = lookahead.record(offset).await else { return Ok(None) };
        let sender = self.function.sender_of(&record);
        let mut tries = Tries::of_witness(&self.function, lookahead.failed.contains(&offset));
        tries.crashes = progress.suspects.crashes_of(&sender).unwrap_or_default();
        let Ok(checked) = self.invoke(std::slice::from_ref(&record), &progress.state, &mut tries).await?
        else {
            lookahead.failed.insert(offset);
            return Ok(Some(false));
        };
        lookahead.failed.remove(&offset);
        progress.ahead.forget_overtaken(&sender, offset);
        progress.ahead.insert(&record, &sender, &progress.state, checked);
        Ok(Some(true))
    }

    /// Returns when an invocation that started after `since` has succeeded in another partition.
    async fn success_elsewhere(&self, since: Instant, asks_nodes: bool) {
        let results = &self.function.recent;
        let mut local = results.local.subscribe();
        let here = async { drop(local.wait_for(|latest| latest.has_succeeded(since)).await) };
        let elsewhere = async {
            loop {
                self.ask_nodes().await;
                if results.remote.borrow().has_succeeded(since) {
                    return;
                }
                sleep(self.ask_interval() / 2).await;
            }
        };
        tokio::select! {
            biased;
            () = here => {}
            () = elsewhere, if asks_nodes => {}
        }
    }

    fn ask_interval(&self) -> Duration {
        ASK_INTERVAL.min(self.function.core.options.scale_interval)
    }

    /// Learns the latest results of the other nodes, unless another partition has just done that.
    async fn ask_nodes(&self) {
        let (function, results) = (&self.function, &self.function.recent);
        let cluster = function.core.cluster.as_ref();
        let mut asked = results.asked.lock().await;
        let mut others = cluster.alive().to_vec();
        others.retain(|node| *node != cluster.node());
        if others.is_empty() || asked.is_some_and(|at| at.elapsed() < self.ask_interval()) {
            return;
        }
        let (now, call) = (Instant::now(), PeerCall::Numbers(function.app.name.clone()));
        for (_, answer) in CONTROL.call_each(cluster, others, &call, ASK_INTERVAL).await {
            if let Ok(PeerAnswer::Numbers(numbers)) = answer
                && numbers.recent_revision == function.app.revision
                && let Some(ages) = numbers.recent.get(&function.spec.name)
            {
                results.remote.send_modify(|latest| latest.add(*ages, now));
            }
        }
        *asked = Some(now);
    }
}
