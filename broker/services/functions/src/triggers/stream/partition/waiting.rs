//! Decides whether a failure belongs to a record or to an outage. The partition waits until it knows.
//!
//! The evidence against the oldest record is a series of witnesses that succeed while its own attempts fail:
//!
//! ```text
//!  oldest ─► witness ─► oldest ─► witness ─► oldest, oldest ─► witness ─► dead letter
//! ```
//!
//! A witness of this partition runs right between two attempts of the oldest record. So an outage that comes and goes can't favor the
//! witness, unless the service is up for less than two invocations. The attempts grow in number, so no period matches the series.
//!
//! A success in another partition has no such attempt before it. It counts only until any other record fails. A witness that fails
//! always restarts the series. If witnesses run out, further attempts replace them, but not while failed records have recovered lately.
//!
//! A following record overtakes the oldest if an outage ends between their invocations. So the attempts of the oldest record are
//! frequent before following records are offered, and find a service that is up only briefly.
//!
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
/// The same for the following records, which show the end of a device's run of bad records.
const QUICK_FOLLOWING: usize = 64;
/// The length of a series. It doubles while failed records recover.
const WITNESSES: u32 = 3;
/// The same for timeouts and crashes, whose attempts can stop the partition for minutes.
const WITNESSES_OF_SLOW_FAILURES: u32 = 2;
/// These attempts replace the missing witnesses after a witness of this partition.
const LAST_ATTEMPTS: u32 = 6;
/// The same after successes in other partitions only. They must last until a flapping service is up again.
const LAST_ATTEMPTS_ELSEWHERE: u32 = 30;
/// With so many failed witnesses here, the successes of other nodes don't count, because the outage may be this node's.
const FAILURES_OF_A_NODE: usize = 2;
/// How often the other nodes are asked for their successes, and how long they may take.
const ASK_INTERVAL: Duration = Duration::from_secs(1);

/// Why a pause has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Woken {
    /// Its time is over, or there is a new witness.
    Due,
    SuccessElsewhere,
}

/// The evidence against the oldest record.
struct Series {
    started: Instant,
    witnesses: u32,
    /// Whether a witness was of this partition.
    has_own_witness: bool,
    /// The pauses that have brought no witness since the last witness.
    idle: u32,
    /// The attempts of the oldest record since the last witness.
    attempts: u32,
}

impl Series {
    fn new() -> Series {
        Series { started: Instant::now(), witnesses: 0, has_own_witness: false, idle: 0, attempts: 0 }
    }

    /// Counts a successful witness, and returns how many attempts must follow it. A delay before a witness adds an attempt, so the
    /// number follows the attempts that really took place. Two equal numbers in a row could match the period of an outage.
    fn add_witness(&mut self) -> u32 {
        (self.witnesses, self.idle) = (self.witnesses + 1, 0);
        (std::mem::take(&mut self.attempts) + 1).min(2 * self.witnesses - 1)
    }

    fn is_complete(&self, cause: Cause, is_flapping: bool) -> bool {
        let needed = if cause == Cause::Error { WITNESSES } else { WITNESSES_OF_SLOW_FAILURES };
        self.witnesses >= if is_flapping { needed * 2 } else { needed }
    }

    /// Whether enough attempts have replaced the missing witnesses. `is_expected` is true behind an earlier dead letter.
    fn has_last_attempts(&self, cause: Cause, is_expected: bool) -> bool {
        let needed = match (cause, self.has_own_witness) {
            (Cause::Error, false) => LAST_ATTEMPTS_ELSEWHERE,
            (Cause::Error, true) if !is_expected => LAST_ATTEMPTS,
            _ => 0,
        };
        self.witnesses > 0 && self.idle >= needed
    }
}

impl Run {
    /// Waits until a failed record succeeds, or until the function succeeds with others. The inner error makes it a dead letter.
    /// `rest` is the rest of its batch.
    pub(super) async fn wait_out(
        &self,
        record: &StreamRecord,
        rest: &[StreamRecord],
        tries: &mut Tries,
        mut failure: Failure,
        progress: &mut Progress,
    ) -> Result<Result<Checked, Failure>, Ended> {
        let function = &*self.function;
        let (options, results) = (&function.core.options, &*function.recent);
        let (sender, records) = (function.sender_of(record), std::slice::from_ref(record));
        if progress.suspects.is_proven(&sender, record.offset, &failure.reason, results, options.witness_wait)
        {
            return Ok(Err(failure));
        }
        let is_flapping = || results.has_recovered(options.witness_wait);
        let has_waited = progress.suspects.has_waited(record.offset, &failure.reason) && !is_flapping();
        let is_expected = has_waited || progress.suspects.contains(&sender);
        let wait = if has_waited { Duration::ZERO } else { options.witness_wait };
        // A deferred record lies before the position.
        let (backlogs, start) = (self.deferred.backlogs(), progress.position.max(record.offset + 1));
        let mut lookahead = Lookahead::new(function, self.partition, sender, backlogs, start, wait);
        let later = rest.iter().map(|record| record.offset);
        lookahead.offer_deferred(later.filter(|offset| *offset < start && !progress.ahead.contains(*offset)));
        let mut report = function.core.outages.waits(&function.app.name, &function.spec.name);
        let mut delays = Retry::backoff(options.backoff.0, options.backoff.1.min(PAUSE_MAX));
        let (mut series, mut since) = (Series::new(), Instant::now());
        // When the oldest record last failed, unless a witness has run since.
        let mut tried = Some(since);
        macro_rules! try_oldest {
            () => {
                failure = match self.invoke(records, &progress.state, tries).await? {
                    Ok(checked) => return Ok(Ok(checked)),
                    Err(failure) => failure,
                };
                tried = Some(Instant::now());
                series.attempts += 1;
            };
        }
        loop {
            report.failed(failure.cause);
            let delay = if series.witnesses > 0 {
                options.backoff.0.mul_f64(2.0 + (function.core.random_number() % 1000) as f64 / 500.0)
            } else if tried.is_none()
                && lookahead.failed.len() < QUICK_FOLLOWING
                && lookahead.fresh_following().is_some()
            {
                Duration::ZERO
            } else {
                let longest = lookahead.time_to_following().map_or(Duration::MAX, |left| {
                    let frequent_for = if failure.cause == Cause::Error {
                        options.witness_wait * 2 / 3
                    } else {
                        Duration::ZERO
                    };
                    left.saturating_sub(frequent_for).max(options.backoff.0 * 2).min(left)
                });
                delays.next_delay().min(longest)
            };
            let woken = self.pause(&mut lookahead, delay, since, progress).await?;
            let has_succeeded = if woken == Woken::Due {
                if tried.is_none_or(|at| at.elapsed() >= options.backoff.0) {
                    try_oldest!();
                }
                let witness =
                    if series.witnesses > 0 { lookahead.next_untried() } else { lookahead.next_witness() };
                self.try_witness(witness, &mut lookahead, progress).await?
            } else {
                Some(true)
            };
            match has_succeeded {
                Some(false) => (series, tried) = (Series::new(), None),
                None => series.idle += 1,
                Some(true) => {
                    if series.witnesses == 0 {
                        series = Series::new();
                    }
                    let attempts = series.add_witness();
                    series.has_own_witness |= woken == Woken::Due;
                    if !series.is_complete(failure.cause, is_flapping()) {
                        for _ in 0..if failure.cause == Cause::Error { attempts } else { 1 } {
                            try_oldest!();
                        }
                        self.find_next_witness(&mut lookahead, progress).await?;
                    }
                    since = Instant::now();
                }
            }
            if series.witnesses == 0 {
                continue;
            }
            self.ask_nodes().await;
            let is_exhausted = !lookahead.has_untried() && !is_flapping();
            if !series.has_own_witness && results.has_new_failure(series.started) {
                series = Series::new();
            } else if series.is_complete(failure.cause, is_flapping())
                || (is_exhausted && series.has_last_attempts(failure.cause, is_expected))
            {
                progress.suspects.prove(&failure.reason, lookahead.position(), lookahead.failed);
                return Ok(Err(failure));
            }
        }
    }

    /// Reads up to the next untried witness, or to the end of the partition.
    async fn find_next_witness(
        &self,
        lookahead: &mut Lookahead<'_>,
        progress: &mut Progress,
    ) -> Result<(), Ended> {
        let (ahead, suspects, mut stop) = (&progress.ahead, &progress.suspects, self.stop.clone());
        tokio::select! {
            () = lookahead.search(|offset| ahead.contains(offset), suspects, false) => Ok(()),
            () = stop.stopped() => Err(Ended::Released),
        }
    }

    /// Waits for the next attempt, or for a success elsewhere after `since`, and looks for witnesses. Resent dead letters are processed
    /// meanwhile.
    async fn pause(
        &self,
        lookahead: &mut Lookahead<'_>,
        delay: Duration,
        since: Instant,
        progress: &mut Progress,
    ) -> Result<Woken, Ended> {
        let Progress { state, resent, ahead, suspects, .. } = progress;
        let (ahead, suspects, mut stop) = (&*ahead, &*suspects, self.stop.clone());
        let success = self.success_elsewhere(since, lookahead.failed.len() < FAILURES_OF_A_NODE);
        let searching = async {
            lookahead.search(|offset| ahead.contains(offset), suspects, true).await;
            if lookahead.failed.len() >= QUICK_WITNESSES {
                std::future::pending::<()>().await;
            }
        };
        let pausing = async {
            tokio::select! {
                biased;
                () = stop.stopped() => Err(Ended::Released),
                () = searching => Ok(Woken::Due),
                () = success => Ok(Woken::SuccessElsewhere),
                () = sleep(delay) => Ok(Woken::Due),
            }
        };
        self.resend_during(pausing, state, resent).await?
    }

    /// Runs the function for a later record, and keeps a successful result. `None` if there is no such record.
    async fn try_witness(
        &self,
        offset: Option<u64>,
        lookahead: &mut Lookahead<'_>,
        progress: &mut Progress,
    ) -> Result<Option<bool>, Ended> {
        let Some(offset) = offset.filter(|offset| !progress.ahead.contains(*offset)) else { return Ok(None) };
        let Some(record) = lookahead.record(offset).await else {
            lookahead.postpone(offset);
            return Ok(None);
        };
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
        lookahead.restart(offset);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_attempts_between_witnesses_grow_whichever_witnesses_are_delayed() {
        for delayed in 0..1_u32 << 5 {
            let mut series = Series::new();
            let attempts = (0..5).map(|witness| {
                series.attempts = series.add_witness() + ((delayed >> witness) & 1);
                series.attempts
            });
            let attempts: Vec<u32> = attempts.collect();
            assert!(attempts.is_sorted_by(|earlier, later| earlier < later), "{attempts:?}");
        }
    }
}
