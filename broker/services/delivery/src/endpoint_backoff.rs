//! [`Gate`], at which the tasks of one endpoint wait for its failure [`Budget`]. They are served in the order of their arrival.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, OwnedMutexGuard, watch};
use tokio::time::{Instant, sleep_until};

use crate::failure::Failure;
use crate::failure_budget::Budget;

/// The gate of one endpoint on one node.
pub(crate) struct Gate {
    budget: watch::Sender<Budget>,
    /// The task that gets the next token holds this.
    line: Mutex<()>,
    /// Only one of the other retries is in `line` at a time, so that they can't delay a partition or a sender's first try.
    retry_line: Mutex<()>,
    /// The partition that repeats its failed message holds this.
    turn: Arc<Mutex<()>>,
}

impl Gate {
    pub(crate) fn new() -> Gate {
        let budget = watch::Sender::new(Budget::new(Instant::now()));
        Gate { budget, line: Mutex::new(()), retry_line: Mutex::new(()), turn: Arc::default() }
    }

    /// Changes the budget in a way that ends no wait.
    fn spend<T>(&self, mut result: T, change: impl FnOnce(&mut Budget, Instant) -> T) -> T {
        self.budget.send_if_modified(|budget| {
            result = change(budget, Instant::now());
            false
        });
        result
    }

    /// Records the outcome of a call.
    pub(crate) fn record(&self, outcome: &Result<(), Failure>) {
        match outcome {
            Ok(()) if self.budget.borrow().is_untouched() => {}
            Ok(()) | Err(Failure::Refused { .. }) => {
                self.budget.send_modify(|budget| budget.answered(Instant::now(), outcome.is_ok()));
            }
            Err(failure) => self.spend((), |budget, now| budget.failed(now, failure.retry_after())),
        }
    }

    /// See [`Budget::is_failing`].
    pub(crate) fn is_failing(&self) -> bool {
        self.budget.borrow().is_failing()
    }

    /// Takes a token if there is one.
    pub(crate) fn try_token(&self) -> bool {
        self.spend(Ok(()), Budget::take).is_ok()
    }

    /// Waits for a token.
    pub(crate) async fn token(&self) {
        let _first = self.line.lock().await;
        let mut changes = self.budget.subscribe();
        while let Err(at) = self.spend(Ok(()), Budget::take) {
            let _ = tokio::time::timeout_at(at, changes.changed()).await;
        }
    }

    /// Waits for a token for a retry that no partition has stopped at.
    pub(crate) async fn retry_token(&self) {
        let _first = self.retry_line.lock().await;
        self.token().await;
    }

    /// Waits until a partition may repeat its failed message. While no call succeeds, the partitions take turns.
    pub(crate) async fn turn(&self) -> Option<OwnedMutexGuard<()>> {
        let mut changes = self.budget.subscribe();
        let resumed = async { drop(changes.wait_for(|budget| budget.next_repeat().is_none()).await) };
        let next_repeat = || self.budget.borrow().next_repeat().filter(|at| *at > Instant::now());
        let own_turn = async {
            let turn = self.turn.clone().lock_owned().await;
            while let Some(at) = next_repeat() {
                sleep_until(at).await;
            }
            turn
        };
        let turn = tokio::select! {
            biased;
            () = resumed => None,
            turn = own_turn => Some(turn),
        };
        self.token().await;
        turn
    }

    /// Records that a partition has stopped. Returns the part of its `pause` that [`Gate::turn`] doesn't replace: the turns don't
    /// slow down a partition that fails alone, and don't know its `Retry-After`.
    pub(crate) fn stopped(&self, pause: Duration, failure: &Failure) -> Option<Duration> {
        (self.spend(false, Budget::stopped) || failure.retry_after().is_some()).then_some(pause)
    }

    /// See [`Budget::resumed`].
    pub(crate) fn resumed(&self) {
        self.budget.send_modify(Budget::resumed);
    }

    /// Forgets all failures.
    pub(crate) fn reset(&self) {
        self.budget.send_replace(Budget::new(Instant::now()));
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn stopped_partitions_take_turns_until_a_call_succeeds() {
        let (gate, failure, pause) = (Gate::new(), Failure::endpoint("down"), Duration::from_secs(5));
        let stopped_at = Instant::now();
        assert_eq!([(); 2].map(|()| gate.stopped(pause, &failure)), [Some(pause), None]);
        let turn = gate.turn().await;
        assert!(turn.is_some() && stopped_at.elapsed() >= Duration::from_millis(250));
        assert!(gate.turn().now_or_never().is_none());
        gate.record(&Ok(()));
        assert!(gate.turn().await.is_none());
    }
}
