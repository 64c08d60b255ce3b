//! Stores the first cursors of new bridges and of `topic-streams`.
//!
//! Every node does this, so that a destination has its start although the node that will forward to it is down or cut off.
//!
//! Invariant: a cursor that this node creates is no later than the last moment at which the node had confirmed settings, and had
//! seen all of their cursors stored.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::stream::HubError;
use fleetline_runtime::cursor::Start;
use fleetline_runtime::settings::are_confirmed;
use fleetline_types::TimestampMs;
use tokio::time::sleep;

use crate::positions::FORWARDING_SPAN;

/// How often the settings are compared. That involves no other node.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Allows for a partition's leader whose clock is behind.
const CLOCK_MARGIN_MS: u64 = 3000;

/// The start of the new destinations of one setting.
pub(crate) struct FirstCursors {
    devices: Arc<dyn DeviceHub>,
    /// The moment of the module's invariant, or else this node's start.
    complete_ms: AtomicU64,
}

impl FirstCursors {
    pub(crate) fn new(devices: Arc<dyn DeviceHub>) -> Arc<FirstCursors> {
        Arc::new(FirstCursors { complete_ms: AtomicU64::new(devices.now_ms()), devices })
    }

    /// Where a destination without a stored cursor starts.
    pub(crate) fn start(&self) -> Start {
        let span_ms = u64::try_from(FORWARDING_SPAN.as_millis()).unwrap_or(u64::MAX);
        let complete_ms = self.complete_ms.load(Ordering::Relaxed).saturating_sub(CLOCK_MARGIN_MS);
        Start::At(TimestampMs(complete_ms.min(self.devices.now_ms().saturating_sub(span_ms))))
    }

    /// Calls `store` for each new value of `wanted`, until it succeeds. Never returns.
    pub(crate) async fn run<W, F>(&self, wanted: impl Fn() -> W, store: impl Fn(W, Start) -> F)
    where
        W: Clone + PartialEq,
        F: Future<Output = Result<(), HubError>>,
    {
        let mut stored = None;
        loop {
            sleep(CHECK_INTERVAL).await;
            let asked_ms = self.devices.now_ms();
            if !are_confirmed(&*self.devices).await {
                continue;
            }
            let current = wanted();
            if stored.as_ref() != Some(&current) {
                if let Err(error) = store(current.clone(), self.start()).await {
                    tracing::debug!(%error, "the cursors of a new destination can't be stored yet");
                    continue;
                }
                stored = Some(current);
            }
            self.complete_ms.store(asked_ms, Ordering::Relaxed);
        }
    }
}
