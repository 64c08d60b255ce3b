//! Stores the first cursors of new bridges and of `topic-streams`.
//!
//! Every node does this, so that a destination has its start although the node that will forward to it is down or cut off.
//!
//! Invariant: a cursor that this node creates is no later than the last moment at which the node had confirmed settings without
//! its destination. A destination whose cursors can't be stored keeps that start, and doesn't hold back the others.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::stream::HubError;
use fleetline_runtime::cursor::Start;
use fleetline_types::TimestampMs;
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::positions::FORWARDING_SPAN;

/// How often the settings are compared. That involves no other node.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Allows for a partition's leader whose clock is behind.
const CLOCK_MARGIN_MS: u64 = 3000;

/// The starts of the new destinations of one setting. `K` names a destination.
pub(crate) struct FirstCursors<K> {
    devices: Arc<dyn DeviceHub>,
    moments: Mutex<Moments<K>>,
}

/// The moments of the module's invariant.
struct Moments<K> {
    /// That of each destination whose cursors aren't stored yet.
    pending_ms: BTreeMap<K, u64>,
    /// That of all other destinations: the last confirmation of the settings, or else this node's start.
    confirmed_ms: u64,
}

impl<K: Ord> Moments<K> {
    fn of(&self, destination: &K) -> u64 {
        self.pending_ms.get(destination).copied().unwrap_or(self.confirmed_ms)
    }
}

impl<K: Clone + Ord> FirstCursors<K> {
    pub(crate) fn new(devices: Arc<dyn DeviceHub>) -> Arc<FirstCursors<K>> {
        let moments = Moments { pending_ms: BTreeMap::new(), confirmed_ms: devices.now_ms() };
        Arc::new(FirstCursors { devices, moments: Mutex::new(moments) })
    }

    /// Where a destination starts if it has no stored cursor.
    pub(crate) fn start(&self, destination: &K) -> Start {
        let span_ms = u64::try_from(FORWARDING_SPAN.as_millis()).unwrap_or(u64::MAX);
        let moment_ms = self.moments.lock().of(destination).saturating_sub(CLOCK_MARGIN_MS);
        Start::At(TimestampMs(moment_ms.min(self.devices.now_ms().saturating_sub(span_ms))))
    }

    /// Calls `store` for each new or changed entry of `wanted`, until it succeeds. Never returns.
    pub(crate) async fn run<V, F>(
        &self,
        wanted: impl Fn() -> BTreeMap<K, V>,
        store: impl Fn(K, V, Start) -> F,
    ) where
        V: Clone + PartialEq,
        F: Future<Output = Result<(), HubError>>,
    {
        let mut stored: BTreeMap<K, V> = BTreeMap::new();
        loop {
            sleep(CHECK_INTERVAL).await;
            let asked_ms = self.devices.now_ms();
            if self.devices.try_leased_settings().await.is_none() {
                continue;
            }
            let mut new = wanted();
            stored.retain(|key, value| new.get(key) == Some(&*value));
            new.retain(|key, _| !stored.contains_key(key));
            self.note_confirmed(asked_ms, &new);
            let mut attempts = Vec::new();
            for (key, value) in &new {
                attempts.push(store(key.clone(), value.clone(), self.start(key)));
            }
            let outcomes = join_all(attempts).await;
            for ((key, value), outcome) in new.into_iter().zip(outcomes) {
                if let Err(error) = outcome {
                    tracing::debug!(%error, "the cursors of a new destination can't be stored yet");
                } else {
                    self.moments.lock().pending_ms.remove(&key);
                    stored.insert(key, value);
                }
            }
        }
    }

    /// Records that only the destinations in `pending` lacked cursors at `confirmed_ms`.
    fn note_confirmed<V>(&self, confirmed_ms: u64, pending: &BTreeMap<K, V>) {
        let mut moments = self.moments.lock();
        let pending_ms = pending.keys().map(|key| (key.clone(), moments.of(key))).collect();
        *moments = Moments { pending_ms, confirmed_ms };
    }
}

#[cfg(test)]
mod tests {
    use fleetline_hub::memory::{MemoryHub, MemoryOptions};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_failing_destination_keeps_its_start_and_holds_back_no_other() {
        let hub = MemoryHub::new(MemoryOptions::default());
        let begun_ms = hub.now_ms();
        let first = FirstCursors::<u32>::new(hub.node(1));
        let stored = Mutex::new(Vec::new());
        let store = |key: u32, (): (), _: Start| {
            let outcome = if key == 0 {
                Err(HubError::Unavailable("the partition".to_owned()))
            } else {
                stored.lock().push(key);
                Ok(())
            };
            std::future::ready(outcome)
        };
        let run = first.run(|| BTreeMap::from([(0, ()), (1, ())]), store);
        let later = async {
            for _ in 0..60 {
                hub.advance(1000);
                sleep(CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            () = run => {}
            () = later => {}
        }
        assert_eq!(*stored.lock(), [1]);
        assert_eq!(first.start(&0), Start::At(TimestampMs(begun_ms - CLOCK_MARGIN_MS)));
        assert!(matches!(first.start(&2), Start::At(time) if time.0 > begun_ms + 30_000));
    }
}
