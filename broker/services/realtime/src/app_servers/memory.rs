//! Limits the memory of all long client queues of a node together, because each may be large in default mode.
//!
//! Queues are measured each time app servers have sent an eighth of the budget, which keeps the cost per message constant.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use crate::limits::LONG_QUEUES_FACTOR;
use crate::registry::Registry;
use crate::stats::Stats;

pub(super) struct QueueBudget {
    /// A queue is long if it exceeds the limit of serverless mode.
    long_bytes: usize,
    unmeasured_bytes: AtomicUsize,
}

impl QueueBudget {
    pub(super) fn new(long_bytes: usize) -> QueueBudget {
        QueueBudget { long_bytes, unmeasured_bytes: AtomicUsize::new(0) }
    }

    /// Counts a message for clients. If the budget is exceeded, drops the clients with the longest queues.
    pub(super) fn charge(&self, bytes: usize, registry: &Registry, stats: &Stats) {
        let budget = self.long_bytes.saturating_mul(LONG_QUEUES_FACTOR);
        if self.unmeasured_bytes.fetch_add(bytes, Relaxed) + bytes < budget / 8 {
            return;
        }
        self.unmeasured_bytes.store(0, Relaxed);
        let long = registry
            .all()
            .filter(|member| member.tunnel.is_some() && member.outbox.bytes() > self.long_bytes);
        let mut queues: Vec<_> = long.map(|member| (member.outbox.memory(), member)).collect();
        queues.sort_unstable_by_key(|(memory, _)| *memory);
        let mut total = 0;
        for (memory, member) in queues {
            total += memory;
            if total > budget {
                member.outbox.overflow();
                stats.on_slow(&member);
            }
        }
    }
}
