//! Lets open calls finish before a planned stop or leader transfer, so that the next leader doesn't repeat them.
//!
//! ```text
//! service:  open ──► call ──► store the result ──► drop the `OpenCall`
//! node:     pause ──► wait for the open calls, at most `FINISH_TIMEOUT` ──► transfer, or resume
//! ```
//!
//! Invariant: after a pause has begun, [`CallGate::try_open`] fails, or the pause waits for that call.
//!
//! This only avoids repetitions. A crash doesn't wait, so every service must still be correct without it.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use fleetline_types::{PartitionId, Term};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

/// How long a planned stop or leader transfer waits for open calls.
pub const FINISH_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
struct Counts {
    calls: AtomicUsize,
    pauses: AtomicUsize,
    /// Notified when a pause begins or ends, and when the last call of a pause ends.
    changed: Notify,
}

impl Counts {
    async fn until(&self, condition: impl Fn() -> bool) {
        while !condition() {
            let changed = self.changed.notified();
            if !condition() {
                changed.await;
            }
        }
    }
}

/// Admits the calls of one leadership, or of the whole node. The default gate is never paused.
#[derive(Clone, Debug, Default)]
pub struct CallGate(Arc<Counts>);

impl CallGate {
    /// Opens a call, unless the gate is paused.
    pub fn try_open(&self) -> Option<OpenCall> {
        // The call is counted first, so that a concurrent pause sees it.
        let call = self.force_open();
        (!self.is_paused()).then_some(call)
    }

    /// Opens a call as soon as the gate isn't paused.
    pub async fn open(&self) -> OpenCall {
        loop {
            match self.try_open() {
                Some(call) => return call,
                None => self.resumed().await,
            }
        }
    }

    /// Opens a call even during a pause, for work that can't be left to a successor.
    pub fn force_open(&self) -> OpenCall {
        self.0.calls.fetch_add(1, SeqCst);
        OpenCall(self.clone())
    }

    /// Whether new calls must wait.
    pub fn is_paused(&self) -> bool {
        self.0.pauses.load(SeqCst) > 0
    }

    /// Returns as soon as the gate is paused.
    pub async fn paused(&self) {
        self.0.until(|| self.is_paused()).await;
    }

    /// Returns as soon as the gate isn't paused.
    pub async fn resumed(&self) {
        self.0.until(|| !self.is_paused()).await;
    }

    /// The output of `work`, or `None` if the gate is paused first.
    pub async fn unless_paused<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            output = work => (!self.is_paused()).then_some(output),
            () = self.paused() => None,
        }
    }

    /// Admits no new calls until the pause is dropped.
    pub fn pause(&self) -> Pause {
        self.pause_forever();
        Pause(self.clone())
    }

    /// Admits no new calls from now on.
    pub fn pause_forever(&self) {
        self.0.pauses.fetch_add(1, SeqCst);
        self.0.changed.notify_waiters();
    }

    /// Whether a call is open.
    pub fn has_open_calls(&self) -> bool {
        self.0.calls.load(SeqCst) > 0
    }

    async fn finished(&self) {
        self.0.until(|| !self.has_open_calls()).await;
    }
}

/// A pause waits until this is dropped. Keep it until the call's result is stored.
#[derive(Debug)]
#[must_use]
pub struct OpenCall(CallGate);

impl Drop for OpenCall {
    fn drop(&mut self) {
        let OpenCall(gate) = self;
        if gate.0.calls.fetch_sub(1, SeqCst) == 1 && gate.is_paused() {
            gate.0.changed.notify_waiters();
        }
    }
}

/// Calls resume when this is dropped.
#[derive(Debug)]
#[must_use]
pub struct Pause(CallGate);

impl Pause {
    /// Waits for the open calls. Returns `false` if some are still open after [`FINISH_TIMEOUT`].
    pub async fn finish_calls(&self) -> bool {
        timeout(FINISH_TIMEOUT, self.0.finished()).await.is_ok()
    }
}

impl Drop for Pause {
    fn drop(&mut self) {
        let Pause(gate) = self;
        gate.0.pauses.fetch_sub(1, SeqCst);
        gate.0.changed.notify_waiters();
    }
}

/// The gates of one node.
#[derive(Debug, Default)]
pub struct OpenCalls {
    node: CallGate,
    leaderships: Mutex<BTreeMap<(PartitionId, Term), Weak<Counts>>>,
    stop_began: OnceLock<Instant>,
}

impl OpenCalls {
    /// The gate for work that follows no leadership. Only the node's stop pauses it.
    pub fn of_node(&self) -> &CallGate {
        &self.node
    }

    /// The gate for the work of a partition's leader in one term. Look it up once for each task.
    pub fn of_leader(&self, partition: PartitionId, term: Term) -> CallGate {
        let mut gates = self.leaderships.lock();
        if let Some(counts) = gates.get(&(partition, term)).and_then(Weak::upgrade) {
            return CallGate(counts);
        }
        gates.retain(|_, counts| counts.strong_count() > 0);
        let gate = CallGate::default();
        if self.node.is_paused() {
            gate.pause_forever();
        }
        gates.insert((partition, term), Arc::downgrade(&gate.0));
        gate
    }

    /// Pauses all gates for the node's stop, and waits for their calls. Returns `false` if some are still open after
    /// [`FINISH_TIMEOUT`].
    pub async fn stop(&self) -> bool {
        self.stop_began.get_or_init(Instant::now);
        self.node.pause_forever();
        let gates: Vec<_> =
            self.leaderships.lock().values().filter_map(Weak::upgrade).map(CallGate).collect();
        gates.iter().for_each(CallGate::pause_forever);
        let finished = async {
            // The node's gate comes last, because the calls of leaders can force it open.
            for gate in gates.iter().chain([&self.node]) {
                gate.finished().await;
            }
        };
        timeout(FINISH_TIMEOUT, finished).await.is_ok()
    }

    /// The time since [`OpenCalls::stop`] began, or zero.
    pub fn since_stop(&self) -> Duration {
        self.stop_began.get().map_or(Duration::ZERO, Instant::elapsed)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::time::sleep;

    use super::*;

    const CALL_TIME: Duration = Duration::from_secs(3);

    fn call(gate: &CallGate, time: Duration) {
        let open = gate.try_open().unwrap();
        tokio::spawn(sleep(time).map(move |()| drop(open)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_pause_waits_for_its_own_calls_and_admits_no_others() {
        let calls = OpenCalls::default();
        let gate = calls.of_leader(PartitionId(0), Term(1));
        call(&gate, CALL_TIME);
        call(&calls.of_leader(PartitionId(1), Term(1)), FINISH_TIMEOUT * 2);
        let (began, pause) = (Instant::now(), calls.of_leader(PartitionId(0), Term(1)).pause());
        let mut next = Box::pin(gate.open());
        assert!((&mut next).now_or_never().is_none());
        assert_eq!(gate.unless_paused(async {}).await, None);
        assert!(calls.of_leader(PartitionId(0), Term(2)).try_open().is_some());
        assert!(pause.finish_calls().await);
        assert_eq!(began.elapsed(), CALL_TIME);
        drop(pause);
        assert!(next.now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_stop_waits_for_all_gates_side_by_side() {
        let long = FINISH_TIMEOUT * 2;
        for (time, waited) in
            [(None, Duration::ZERO), (Some(CALL_TIME), CALL_TIME), (Some(long), FINISH_TIMEOUT)]
        {
            let calls = OpenCalls::default();
            let gates = [0, 1, 2].map(|partition| calls.of_leader(PartitionId(partition), Term(1)));
            if let Some(time) = time {
                gates.iter().chain([calls.of_node()]).for_each(|gate| call(gate, time));
            }
            assert_eq!(calls.stop().await, time != Some(long));
            assert_eq!(calls.since_stop(), waited);
            assert!(gates.iter().all(CallGate::is_paused));
            assert!(calls.of_leader(PartitionId(3), Term(1)).is_paused());
        }
    }
}
