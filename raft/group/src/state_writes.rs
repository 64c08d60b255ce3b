//! Writes applied changes to the state store, without blocking a thread of the runtime.
//!
//! Usually the store takes a batch at once. While it is stalled, the groups of a node queue here, and one at a time waits
//! on a blocking thread. Retrying would be worse, because RocksDB charges each refused write against its write rate.
//!
//! Invariant: each group has at most one batch here, because its apply waits for the write.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fleetline_state::{StateBatch, StateError, StateStore};
use fleetline_types::{GroupId, mutant, situation};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::blocking::Blocking;
use crate::clock::real_now;

/// How often a simulated store is asked again. It has no thread that could wait.
const INLINE_RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// The writes of a node's groups that wait for its state store.
#[derive(Debug, Default)]
pub struct StateWrites {
    turn: tokio::sync::Mutex<()>,
    waiting_since: Mutex<BTreeMap<GroupId, Instant>>,
}

/// Lists a group as waiting, until it is dropped.
struct Waiting<'a>(&'a StateWrites, GroupId);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        if let Some(since) = self.0.waiting_since.lock().remove(&self.1) {
            let waited = real_now().saturating_duration_since(since);
            metrics::counter!("fleetline_state_wait_microseconds_total").increment(waited.as_micros() as u64);
        }
    }
}

impl StateWrites {
    /// How long the oldest waiting write has waited. Zero if the store isn't stalled.
    pub fn longest_wait(&self) -> Duration {
        let oldest = self.waiting_since.lock().values().min().copied();
        oldest.map_or(Duration::ZERO, |since| real_now().saturating_duration_since(since))
    }

    /// Writes the batch of one round.
    pub(crate) async fn write(
        &self,
        group: GroupId,
        store: &Arc<dyn StateStore>,
        blocking: Blocking,
        mut batch: StateBatch,
    ) -> Result<(), StateError> {
        if store.try_write(&mut batch)? || mutant("a round is dropped when the state store stalls") {
            return Ok(());
        }
        situation("apply waits for a stalled state store");
        self.waiting_since.lock().insert(group, real_now());
        let _waiting = Waiting(self, group);
        let _turn = self.turn.lock().await;
        while !store.try_write(&mut batch)? {
            if blocking == Blocking::Pool {
                let store = store.clone();
                return blocking.run(move || store.write(batch)).await;
            }
            sleep(INLINE_RETRY_INTERVAL).await;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use fleetline_state::KeyKind;
    use fleetline_state::memory::MemState;
    use tokio::time::timeout;

    use super::*;

    const GROUP: GroupId = GroupId(1);
    const STALL: Duration = Duration::from_secs(5);

    fn stalled_store() -> (MemState, Arc<dyn StateStore>, StateBatch) {
        let model = MemState::new();
        model.set_stalled(true);
        let mut batch = StateBatch::default();
        batch.put(GROUP, KeyKind::Twin, "device", "twin");
        (model.clone(), Arc::new(model), batch)
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_is_reported_while_it_waits() {
        let (model, store, batch) = stalled_store();
        let writes = StateWrites::default();
        let mut write = Box::pin(writes.write(GROUP, &store, Blocking::Inline, batch));
        timeout(STALL, &mut write).await.unwrap_err();
        assert_eq!((writes.longest_wait(), model.rows().len()), (STALL, 0));
        model.set_stalled(false);
        write.await.unwrap();
        assert_eq!((writes.longest_wait(), model.rows().len()), (Duration::ZERO, 1));
    }

    #[tokio::test]
    async fn a_refused_batch_is_written_on_a_blocking_thread() {
        let (model, store, batch) = stalled_store();
        StateWrites::default().write(GROUP, &store, Blocking::Pool, batch).await.unwrap();
        assert_eq!(model.rows().len(), 1);
    }
}
