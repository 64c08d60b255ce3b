//! The values and effects that a partition's state machine publishes after each round, for readers and the leader.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use fleetline_devices::{DeviceHead, Effect};
use fleetline_streams::Head;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::recent_batches::Recent;
use crate::replica_digest::Marks;

/// The maximum number of queued effects. Further effects are dropped and counted. An effect only prompts a gateway to
/// check its sessions, and the leader makes gateways check all sessions when the queue was full.
const EFFECTS_MAX: usize = 1 << 16;

/// The effects of applied commands, queued for the leader to perform.
#[derive(Debug, Default)]
pub struct Effects {
    waiting: Mutex<Vec<Effect>>,
    arrived: Notify,
    /// Effects that were put, and those of them that were performed, since the start.
    put: AtomicU64,
    performed: watch::Sender<u64>,
}

impl Effects {
    /// If [`Effects::take`] returns this many effects, later effects may have been dropped.
    pub fn capacity(&self) -> usize {
        EFFECTS_MAX
    }

    pub(crate) fn put(&self, effects: Vec<Effect>) {
        if effects.is_empty() {
            return;
        }
        let mut waiting = self.waiting.lock();
        let taken = effects.len().min(EFFECTS_MAX.saturating_sub(waiting.len()));
        let dropped = effects.len() - taken;
        if dropped > 0 {
            metrics::counter!("fleetline_device_effects_dropped_total").increment(dropped as u64);
        }
        waiting.extend(effects.into_iter().take(taken));
        self.put.fetch_add(taken as u64, Ordering::AcqRel);
        drop(waiting);
        self.arrived.notify_one();
    }

    /// Waits for effects and takes them all. When they are performed, say so with
    /// [`Effects::performed`].
    pub async fn take(&self) -> Vec<Effect> {
        loop {
            let taken = std::mem::take(&mut *self.waiting.lock());
            if !taken.is_empty() {
                return taken;
            }
            self.arrived.notified().await;
        }
    }

    /// Reports that `count` of the taken effects have been performed.
    pub fn performed(&self, count: usize) {
        self.performed.send_modify(|performed| *performed += count as u64);
    }

    /// Waits until all effects that were put before the call are performed.
    pub async fn settled(&self) {
        let put = self.put.load(Ordering::Acquire);
        let mut performed = self.performed.subscribe();
        // The sender lives as long as this does.
        drop(performed.wait_for(|performed| *performed >= put).await);
    }
}

/// The values that the state machine publishes once a round is stored.
#[derive(Clone, Debug)]
pub struct Published {
    /// The ends of the stream.
    pub head: watch::Receiver<Head>,
    /// Counters of the devices.
    pub devices: watch::Receiver<DeviceHead>,
    /// The effects that the leader must perform.
    pub effects: Arc<Effects>,
    /// Incremented whenever a consumer group may have changed. A cached read is valid while this value is unchanged.
    pub group_changes: Arc<AtomicU64>,
    /// Rows as of the last mark.
    pub marks: Arc<Marks>,
    /// The locations of the newest batches.
    pub recent: Arc<Recent>,
}
