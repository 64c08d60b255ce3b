//! Limits the memory of all long client queues of a node together, because each may be large in default mode.
//!
//! Queues are measured each time app servers have sent an eighth of the budget, which keeps the cost per message constant.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use fleetline_hub::memory_pool::{Account, MemoryPool, Purpose, Reservation};
use parking_lot::Mutex;

use crate::limits::LONG_QUEUES_FACTOR;
use crate::registry::Registry;
use crate::stats::Stats;

pub(super) struct QueueBudget {
    /// A queue is long if it exceeds the limit of serverless mode.
    long_bytes: usize,
    unmeasured_bytes: AtomicUsize,
    account: Account,
    /// The long queues at the last measurement.
    measured: Mutex<Reservation>,
}

impl QueueBudget {
    pub(super) fn new(pool: &MemoryPool, long_bytes: usize) -> QueueBudget {
        let account =
            pool.account(Purpose::RealtimeClients).share(long_bytes.saturating_mul(LONG_QUEUES_FACTOR));
        QueueBudget {
            long_bytes,
            unmeasured_bytes: AtomicUsize::new(0),
            measured: Mutex::new(account.charge(0)),
            account,
        }
    }

    /// Counts a message for clients.
    pub(super) fn charge(&self, bytes: usize, registry: &Registry, stats: &Stats) {
        if self.unmeasured_bytes.fetch_add(bytes, Relaxed) + bytes >= self.account.limit() / 8 {
            self.measure(registry, stats);
        }
    }

    /// Returns the memory of queues that have become shorter.
    pub(super) fn refresh(&self, registry: &Registry, stats: &Stats) {
        if self.account.used() > 0 {
            self.measure(registry, stats);
        }
    }

    /// If the budget is exceeded, drops the clients with the longest queues.
    fn measure(&self, registry: &Registry, stats: &Stats) {
        let budget = self.account.allowance();
        self.unmeasured_bytes.store(0, Relaxed);
        let long = registry
            .all()
            .filter(|member| member.tunnel.is_some() && member.outbox.bytes() > self.long_bytes);
        let mut queues: Vec<_> = long.map(|member| (member.outbox.memory(), member)).collect();
        queues.sort_unstable_by_key(|(memory, _)| *memory);
        let mut total = 0;
        for (memory, member) in queues {
            if total + memory > budget {
                member.outbox.overflow();
                stats.on_slow(&member);
            } else {
                total += memory;
            }
        }
        self.measured.lock().resize(total);
    }
}
