//! Counts the attempts for each output, for Event Grid's header `aeg-delivery-count`.
//!
//! Not here: when to try again. The counts are only informative, so they are neither stored nor shared between nodes.

use std::collections::BTreeMap;

use fleetline_routes::Output;
use parking_lot::Mutex;

/// The most outputs that are remembered. Outputs that become dead letters are forgotten only at this limit.
const OUTPUTS_MAX: usize = 10_000;

/// The attempts by an output's enqueued time, partition, offset and index. The oldest output is forgotten first.
#[derive(Default)]
pub(super) struct DeliveryCounts(Mutex<BTreeMap<Key, u32>>);

type Key = (u64, u32, u64, u32);

fn key(output: &Output) -> Key {
    let message = &output.message;
    (message.enqueued.0, message.partition.0, message.offset.0, output.index)
}

impl DeliveryCounts {
    /// Counts an attempt, and returns the number of earlier attempts.
    pub(super) fn attempt(&self, output: &Output) -> u32 {
        let mut counts = self.0.lock();
        let earlier = counts.remove(&key(output)).unwrap_or(0);
        if counts.len() == OUTPUTS_MAX {
            counts.pop_first();
        }
        counts.insert(key(output), earlier.saturating_add(1));
        earlier
    }

    /// Forgets an output that has been delivered.
    pub(super) fn delivered(&self, output: &Output) {
        self.0.lock().remove(&key(output));
    }
}
