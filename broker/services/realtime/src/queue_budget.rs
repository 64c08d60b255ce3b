//! Limits the memory of all client queues of a node together.
//!
//! Queues are measured each time an eighth of the budget has been sent, which keeps the cost per message constant.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use fleetline_hub::memory_pool::{Account, MemoryPool, Purpose, Reservation};
use parking_lot::Mutex;

use crate::limits::{LONG_QUEUES_FACTOR, RealtimeLimits};
use crate::registry::Registry;
use crate::stats::Stats;

pub(crate) struct QueueBudget {
    registry: Arc<Registry>,
    stats: Arc<Stats>,
    unmeasured_bytes: AtomicUsize,
    account: Account,
    /// Shorter queues are left out. Under a memory limit, every queue counts.
    counted_from: usize,
    /// The queues at the last measurement.
    measured: Mutex<Reservation>,
}

impl QueueBudget {
    pub(crate) fn new(
        registry: Arc<Registry>,
        stats: Arc<Stats>,
        limits: &RealtimeLimits,
        pool: &MemoryPool,
    ) -> QueueBudget {
        let account = pool
            .account(Purpose::RealtimeClients)
            .share(limits.queue_bytes_max.saturating_mul(LONG_QUEUES_FACTOR));
        let measured = Mutex::new(account.charge(0));
        let counted_from = if pool.capacity() == usize::MAX { limits.queue_bytes_max } else { 0 };
        QueueBudget {
            registry,
            stats,
            unmeasured_bytes: AtomicUsize::new(0),
            account,
            counted_from,
            measured,
        }
    }

    /// Counts a message for clients.
    pub(crate) fn charge(&self, bytes: usize) {
        if self.unmeasured_bytes.fetch_add(bytes, Relaxed) + bytes >= self.account.limit() / 8 {
            self.measure();
        }
    }

    /// Returns the memory of queues that have become shorter.
    pub(crate) fn refresh(&self) {
        if self.account.used() > 0 {
            self.measure();
        }
    }

    /// If the budget is exceeded, drops the clients with the longest queues.
    fn measure(&self) {
        let budget = self.account.allowance();
        self.unmeasured_bytes.store(0, Relaxed);
        let counted = self.registry.all().filter(|member| member.outbox.bytes() >= self.counted_from);
        let queues = counted.map(|member| (member.outbox.memory(), member));
        let mut queues: Vec<_> = queues.filter(|(memory, _)| *memory > 0).collect();
        queues.sort_unstable_by_key(|(memory, _)| *memory);
        let mut total = 0;
        for (memory, member) in queues {
            if total + memory <= budget {
                total += memory;
            } else if member.outbox.overflow() {
                self.stats.on_slow(&member);
            }
        }
        self.measured.lock().resize(total);
    }
}
