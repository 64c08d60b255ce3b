//! Decides when a follower may call its endpoint.
//!
//! The gate of an endpoint closes when a delivery fails. The followers that have failed then take turns, with growing pauses, until a
//! delivery succeeds. The gate also limits the memory of the messages that are being delivered.

use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::memory_pool::{Account, Reservation};
use fleetline_runtime::retry::Retry;
use tokio::sync::{Mutex, OwnedMutexGuard, watch};
use tokio::time::{Instant, sleep_until};

/// The pauses between attempts at a failing endpoint.
pub(crate) const RETRY: Retry = Retry::backoff(Duration::from_millis(250), Duration::from_secs(60));
/// The longest pause that an endpoint can ask for.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60 * 60);
/// The memory for the deliveries of all endpoints on one node.
pub(crate) const NODE_BYTES_MAX: usize = 64 << 20;
/// The share of that memory that one endpoint can take.
const ENDPOINT_BYTES_MAX: usize = 16 << 20;

/// The pause before the next attempt.
pub(crate) fn pause(retry: &mut Retry, retry_after: Option<Duration>) -> Duration {
    retry.next_delay().max(allowed(retry_after))
}

/// The pause that an endpoint has asked for, within its limit.
pub(crate) fn allowed(retry_after: Option<Duration>) -> Duration {
    retry_after.unwrap_or_default().min(RETRY_AFTER_MAX)
}

#[derive(Clone, Copy)]
struct Closed {
    next_probe: Instant,
    retry: Retry,
}

/// The gate of one endpoint on one node.
pub(crate) struct Gate {
    closed: watch::Sender<Option<Closed>>,
    /// The follower that probes holds this. The mutex is fair, so one partition's bad message can't keep the gate closed.
    turn: Arc<Mutex<()>>,
    /// Admits one attempt while other endpoints hold the node's memory, so that slow endpoints can't hold up this endpoint.
    memory: Account,
}

/// The permission for one attempt.
pub(crate) struct Pass {
    _turn: Option<OwnedMutexGuard<()>>,
    _memory: Reservation,
}

impl Gate {
    /// An open gate.
    pub(crate) fn new(node_memory: &Account) -> Gate {
        Gate {
            closed: watch::Sender::new(None),
            turn: Arc::default(),
            memory: node_memory.guaranteed_share(ENDPOINT_BYTES_MAX),
        }
    }

    /// A pass for this many bytes, if the gate is open and the memory is free.
    pub(crate) fn try_pass(&self, bytes: usize) -> Option<Pass> {
        if self.is_closed() {
            return None;
        }
        self.try_bypass(bytes)
    }

    /// Like [`Gate::try_pass`], for a follower that hasn't failed. One sender in another partition may have closed the gate.
    pub(crate) fn try_bypass(&self, bytes: usize) -> Option<Pass> {
        Some(Pass { _turn: None, _memory: self.memory.try_reserve(bytes)? })
    }

    /// Waits only until the memory is free.
    pub(crate) async fn bypass(&self, bytes: usize) -> Pass {
        Pass { _turn: None, _memory: self.memory.reserve(bytes).await }
    }

    /// Waits until the gate is open or it is the caller's turn to probe, and until the memory is free.
    pub(crate) async fn pass(&self, bytes: usize) -> Pass {
        loop {
            let turn = self.turn().await;
            let memory = self.memory.reserve(bytes).await;
            if turn.is_some() || !self.is_closed() {
                return Pass { _turn: turn, _memory: memory };
            }
        }
    }

    fn is_closed(&self) -> bool {
        self.closed.borrow().is_some()
    }

    fn next_probe(&self) -> Option<Instant> {
        self.closed.borrow().map(|closed| closed.next_probe)
    }

    /// `None` if the gate is open.
    async fn turn(&self) -> Option<OwnedMutexGuard<()>> {
        let mut closed = self.closed.subscribe();
        let opened = async { drop(closed.wait_for(Option::is_none).await) };
        let probe = async {
            let turn = self.turn.clone().lock_owned().await;
            while let Some(next_probe) = self.next_probe().filter(|at| *at > Instant::now()) {
                sleep_until(next_probe).await;
            }
            turn
        };
        tokio::select! {
            biased;
            () = opened => None,
            turn = probe => Some(turn),
        }
    }

    /// Closes the gate after a failure, and returns whether it was open.
    pub(crate) fn close(&self, retry_after: Option<Duration>) -> bool {
        let now = Instant::now();
        let mut was_open = false;
        self.closed.send_modify(|closed| {
            was_open = closed.is_none();
            let closed = closed.get_or_insert(Closed { next_probe: now, retry: RETRY });
            // Attempts that were in flight together count as one failure.
            if closed.next_probe <= now || retry_after.is_some() {
                closed.next_probe = closed.next_probe.max(now + pause(&mut closed.retry, retry_after));
            }
        });
        was_open
    }

    pub(crate) fn open(&self) {
        self.closed.send_if_modified(|closed| closed.take().is_some());
    }
}

#[cfg(test)]
mod tests {
    use fleetline_hub::memory_pool::{MemoryPool, Purpose};
    use futures::FutureExt;

    use super::*;

    fn node_memory() -> Account {
        MemoryPool::default().account(Purpose::Deliveries).share(NODE_BYTES_MAX)
    }

    #[tokio::test]
    async fn one_endpoint_cannot_take_all_memory() {
        let memory = node_memory();
        let [greedy, other] = [(); 2].map(|()| Gate::new(&memory));
        let held = greedy.try_pass(ENDPOINT_BYTES_MAX).unwrap();
        assert!(greedy.try_pass(1).is_none() && greedy.pass(1).now_or_never().is_none());
        assert!(other.try_pass(1 << 20).is_some());
        drop(held);
        assert_eq!(memory.used(), 0);
    }

    #[tokio::test]
    async fn an_endpoint_gets_one_pass_while_other_endpoints_hold_all_memory() {
        let memory = node_memory();
        let _held = [(); 4].map(|()| Gate::new(&memory).try_pass(ENDPOINT_BYTES_MAX).unwrap());
        assert_eq!(memory.used(), NODE_BYTES_MAX);
        let gate = Gate::new(&memory);
        let only = gate.try_pass(1 << 20).unwrap();
        assert!(gate.try_pass(1).is_none() && gate.pass(1).now_or_never().is_none());
        drop(only);
        assert!(gate.pass(1).now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_closed_gate_admits_one_probe_at_a_time() {
        let gate = Gate::new(&node_memory());
        let closed_at = Instant::now();
        assert!(gate.close(Some(Duration::from_secs(90))) && !gate.close(None));
        assert!(gate.try_pass(1).is_none());
        let probe = gate.pass(1).await;
        assert!(probe._turn.is_some() && closed_at.elapsed() >= Duration::from_secs(90));
        assert!(gate.pass(1).now_or_never().is_none());
        gate.open();
        assert!(gate.pass(1).await._turn.is_none());
    }
}
