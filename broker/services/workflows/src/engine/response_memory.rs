//! Reserves memory before a large response to a step is read, and again before it is parsed.
//!
//! Small objects take forty times their JSON, so a run can outgrow the node's memory for runs with one response. A run therefore
//! needs an *admission* from the account `WorkflowResults` to parse a large response. It keeps the admission until its turn is
//! stored, and beyond that while the other runs in memory leave no room for it. So only a few runs grow at a time.
//! The turn of a large run serves as its admission.
//!
//! Invariants:
//! 1. Small responses never wait.
//! 2. An admitted run waits for no account, and its calls leave their queues if other runs wait for it. So it can finish its calls
//!    and leave memory.
//! 3. A run parses its next large response only after a turn has taken the previous response.

use std::sync::{Arc, Weak};
use std::time::Duration;

use fleetline_hub::memory_pool::{Account, MemoryPool, Purpose, Reservation, report_shed};
use parking_lot::Mutex;
use tokio::sync::{OwnedMutexGuard, watch};
use tokio::time::{sleep, timeout};

/// A value that takes less is parsed without a reservation.
pub(super) const LARGE_VALUE_BYTES: usize = 128 << 10;
/// The smallest admission. It limits the number of admitted runs, whose further responses may be larger.
const ADMISSION_BYTES_MIN: usize = 2 << 20;
/// How long a response waits for its admission.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// How often a queued call of an admitted run checks whether other runs wait.
const QUEUE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// An upper estimate of the memory that a run needs for this text, if it is JSON: the parsed value, and the copies in the journal.
pub(crate) fn parsed_bytes(text: &[u8]) -> usize {
    let cost = |byte: &u8| match byte {
        b'{' => 340,
        b':' => 84,
        b'[' | b',' => 52,
        _ => 4,
    };
    text.iter().map(cost).sum()
}

/// Lets a run parse large responses, until the last clone is dropped.
pub(crate) type ResponseAdmission = Arc<Reservation>;

/// The node had no memory for a response in time.
#[derive(Debug, thiserror::Error)]
#[error("other runs use all memory for large responses")]
pub(crate) struct NoMemory;

/// The state that the calls of one run share.
pub(crate) struct RunResponses {
    pool: MemoryPool,
    admission: watch::Sender<Weak<Reservation>>,
    /// The call that may parse holds this lock.
    parsing: Arc<tokio::sync::Mutex<()>>,
}

impl RunResponses {
    pub(crate) fn new(pool: MemoryPool) -> Arc<RunResponses> {
        Arc::new(RunResponses { pool, admission: watch::Sender::default(), parsing: Arc::default() })
    }

    /// The memory for a new call.
    pub(crate) fn for_call(self: &Arc<Self>) -> Arc<ResponseMemory> {
        Arc::new(ResponseMemory { run: self.clone(), held: Mutex::default() })
    }

    /// Lets the run parse large responses while `admission` exists.
    pub(super) fn admit(&self, admission: &ResponseAdmission) {
        self.admission.send_replace(Arc::downgrade(admission));
    }

    async fn admitted(&self) -> ResponseAdmission {
        let mut changes = self.admission.subscribe();
        loop {
            let current = changes.borrow_and_update().upgrade();
            if let Some(admission) = current {
                return admission;
            }
            changes.changed().await.expect("invariant: the sender is borrowed");
        }
    }

    /// Returns when this run is admitted, and other runs wait for an admission.
    pub(super) async fn until_others_wait(&self) {
        let accounts =
            [Purpose::WorkflowResults, Purpose::WorkflowLargeRun].map(|purpose| self.pool.account(purpose));
        loop {
            self.admitted().await;
            if accounts.iter().any(Account::is_contended) {
                return;
            }
            sleep(QUEUE_CHECK_INTERVAL).await;
        }
    }
}

/// The memory of one call's response. The engine keeps it until a turn takes the call's result.
pub(crate) struct ResponseMemory {
    run: Arc<RunResponses>,
    held: Mutex<Held>,
}

#[derive(Default)]
struct Held {
    text: Option<Reservation>,
    /// The parsed value, if the run was admitted for an earlier response.
    value: Option<Reservation>,
    admission: Option<ResponseAdmission>,
    parsing: Option<OwnedMutexGuard<()>>,
}

impl ResponseMemory {
    /// Waits until a large body of up to `bytes` may be read. The caller sets the timeout.
    pub(crate) async fn before_reading(&self, bytes: usize) {
        let account = self.run.pool.account(Purpose::WorkflowResponses);
        let admitted = async {
            self.run.admitted().await;
            self.run.parsing.clone().lock_owned().await
        };
        let (text, parsing) = tokio::select! {
            biased;
            text = account.reserve(bytes) => (text, None),
            parsing = admitted => (account.charge(bytes), Some(parsing)),
        };
        *self.held.lock() = Held { text: Some(text), parsing, ..Held::default() };
    }

    /// Waits until a response may be parsed that then takes `bytes`.
    pub(crate) async fn before_parsing(&self, bytes: usize) -> Result<(), NoMemory> {
        let Held { text: _text, parsing, .. } = std::mem::take(&mut *self.held.lock());
        if bytes < LARGE_VALUE_BYTES {
            return Ok(());
        }
        let Ok(held) = timeout(WAIT_MAX, self.admit(bytes, parsing)).await else {
            report_shed("a large response to a workflow was discarded");
            return Err(NoMemory);
        };
        *self.held.lock() = held;
        Ok(())
    }

    async fn admit(&self, bytes: usize, parsing: Option<OwnedMutexGuard<()>>) -> Held {
        let run = &self.run;
        let parsing = match parsing {
            Some(parsing) => parsing,
            None => run.parsing.clone().lock_owned().await,
        };
        let account = run.pool.account(Purpose::WorkflowResults);
        let (admission, value) = tokio::select! {
            biased;
            earlier = run.admitted() => (earlier, Some(account.charge(bytes))),
            reserved = account.reserve(bytes.max(ADMISSION_BYTES_MIN)) => (Arc::new(reserved), None),
        };
        run.admit(&admission);
        Held { text: None, value, admission: Some(admission), parsing: Some(parsing) }
    }

    /// A turn takes the response, which counts as memory of its run from here on.
    pub(super) fn hand_over(&self) -> Option<ResponseAdmission> {
        let Held { admission, value: _value, .. } = std::mem::take(&mut *self.held.lock());
        admission
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    const MIB: usize = 1 << 20;

    #[tokio::test(start_paused = true)]
    async fn an_admitted_run_continues_while_other_runs_wait() {
        let pool = MemoryPool::new(|bytes| bytes as usize);
        let [admitted, other] = [(); 2].map(|()| RunResponses::new(pool.clone()));
        let [first, second] = [(); 2].map(|()| admitted.for_call());
        first.before_parsing(20 * MIB).await.unwrap();
        other.for_call().before_parsing(1000).await.unwrap();
        other.for_call().before_parsing(MIB).await.unwrap_err();

        let _unparsed = pool.account(Purpose::WorkflowResponses).charge(8 * MIB);
        assert!(other.for_call().before_reading(MIB).now_or_never().is_none());
        assert!(second.before_reading(MIB).now_or_never().is_none());
        let admission = first.hand_over();
        second.before_reading(MIB).await;
        second.before_parsing(20 * MIB).await.unwrap();
        drop((admission, second));
        other.for_call().before_parsing(MIB).await.unwrap();
    }
}
