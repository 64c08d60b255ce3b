//! [`MemoryPool`], which divides a node's memory among its front ends and services.
//!
//! `broker/node` creates one pool, and its users get it from their `Hub` or `DeviceHub`. The pool has an [`Account`] for each
//! [`Purpose`]. A user reserves memory there before it reads or parses, and waits or refuses while the account has no room.
//!
//! An account can grow to its limit while the pool has room. The pool is *short* when all accounts together have reached its
//! capacity, or when the process is close to its memory limit. Each account then has only its guaranteed minimum.
//!
//! Invariants:
//! 1. An account below its minimum admits the next reservation, whatever the other accounts hold. So nobody depends on the memory
//!    of another purpose, and accounts can't deadlock each other.
//! 2. The last reservation can exceed a limit, so every size is admitted at some point.
//! 3. Small messages of devices and MQTT clients are not counted, and never wait here.
//!
//! A holder must not wait for the account that it holds. If a service holds one account while it waits for another, it always
//! takes them in the same order.
//!
//! Not here: measuring the process, and the sizes of the storage engine (`broker/node/src/memory`).

mod account;
pub mod input;
pub mod output;
mod pace;
mod purpose;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicUsize};

use tokio::sync::{Notify, Semaphore};

pub use self::account::{Account, Reservation};
use self::account::{Counter, Share, Waiting};
pub use self::pace::Pace;
pub use self::purpose::Purpose;
use crate::log_limit::LogLimit;

/// The capacity of the pool at a node's smallest memory limit.
const CAPACITY_BYTES: u64 = 48 << 20;

/// The memory of one node. Clones share it. The default has no limits.
#[derive(Clone, derive_more::Debug)]
#[debug("MemoryPool({:?})", self.used_by_service())]
pub struct MemoryPool(Arc<State>);

struct State {
    capacity: usize,
    is_under_pressure: AtomicBool,
    /// In the order of [`Purpose::ALL`].
    accounts: [Counter; Purpose::ALL.len()],
    /// The tasks that wait for `changed`.
    waiting: AtomicUsize,
    changed: Notify,
    /// The turns for receiving large messages.
    turns: Arc<Semaphore>,
    /// The input of connections that have passed their turn on.
    parked: Arc<Share>,
}

impl MemoryPool {
    /// Creates a pool. `scale` converts a size at the smallest memory limit to the size for this node.
    pub fn new(scale: impl Fn(u64) -> usize) -> MemoryPool {
        let counter = |purpose: Purpose| Counter::new(scale(purpose.limit()), purpose.is_elastic());
        MemoryPool(Arc::new(State {
            capacity: scale(CAPACITY_BYTES),
            is_under_pressure: AtomicBool::new(false),
            accounts: Purpose::ALL.map(counter),
            waiting: AtomicUsize::new(0),
            changed: Notify::new(),
            turns: Arc::new(Semaphore::new(input::TURNS)),
            parked: Share::unlimited(),
        }))
    }

    /// The account of a purpose.
    pub fn account(&self, purpose: Purpose) -> Account {
        Account::new(self.clone(), purpose, None)
    }

    /// The memory that one parsed body may take in a route or an alarm rule. It is three eighths of the node's memory limit.
    pub fn parse_limit(&self) -> usize {
        self.account(Purpose::RouteBodies).limit().saturating_mul(1024)
    }

    /// The bytes from which the pool is short. It is `usize::MAX` without a memory limit.
    pub fn capacity(&self) -> usize {
        self.0.capacity
    }

    /// Changes the limit of an account. Users that have derived sizes from it keep them.
    pub fn set_limit(&self, purpose: Purpose, bytes: usize) {
        self.counter(purpose).set_limit(bytes);
        self.0.changed.notify_waiters();
    }

    /// Whether the process is close to its memory limit.
    #[inline]
    pub fn is_under_pressure(&self) -> bool {
        self.0.is_under_pressure.load(Relaxed)
    }

    /// Records whether the process is close to its memory limit.
    pub fn set_pressure(&self, is_high: bool) {
        if self.0.is_under_pressure.swap(is_high, SeqCst) && !is_high {
            self.0.changed.notify_waiters();
        }
    }

    /// The reserved bytes of each service.
    pub fn used_by_service(&self) -> BTreeMap<&'static str, usize> {
        let mut services = BTreeMap::new();
        for purpose in Purpose::ALL {
            *services.entry(purpose.service()).or_default() += self.counter(purpose).used();
        }
        services
    }

    #[inline]
    fn counter(&self, purpose: Purpose) -> &Counter {
        &self.0.accounts[purpose as usize]
    }

    /// The sum is computed here, so that the users of different accounts write to no common cache line.
    fn is_short(&self) -> bool {
        self.is_under_pressure()
            || self.0.accounts.iter().map(Counter::used).sum::<usize>() >= self.0.capacity
    }

    /// Waits for a condition that only freed memory can make true.
    async fn until(&self, is_ready: impl Fn() -> bool) {
        let _waiting = Waiting::new(&self.0.waiting);
        loop {
            let changed = self.0.changed.notified();
            if is_ready() {
                return;
            }
            changed.await;
        }
    }

    fn on_freed(&self) {
        if self.0.waiting.load(SeqCst) > 0 {
            self.0.changed.notify_waiters();
        }
    }
}

impl Default for MemoryPool {
    fn default() -> MemoryPool {
        MemoryPool::new(|_| usize::MAX)
    }
}

/// Counts and logs that a client was turned away to save memory.
pub fn report_shed(what: &'static str) {
    static LOG: LogLimit = LogLimit::new();
    metrics::counter!("fleetline_memory_shed_total").increment(1);
    if let Some(suppressed) = LOG.allow(what) {
        tracing::warn!(suppressed, "the node is short of memory: {what}");
    }
}

#[cfg(test)]
mod tests;
