//! Limits the memory of a node's Kafka connections, and the share that one client can take.
//!
//! Each [`Kind`] of buffer has three nested budgets: the client's, its policy's and the node's. A client is a policy at one
//! IP address. A budget admits reservations in their order of arrival, while it is below its limit. The last reservation can
//! exceed the limit, so a large request never waits for small ones that came later.
//!
//! Invariants:
//! 1. A client waits for its own budget first, so its backlog doesn't queue up in front of other clients.
//! 2. A connection that waits for a kind holds only earlier kinds, or batches that it keeps appending. So waits form no cycle.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use fleetline_hub::budgets::KAFKA;
use metrics::Gauge;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The limits for each kind. Without a memory limit, they are further apart than the size of the largest request.
const CLIENT_BYTES_MAX: usize = 32 << 20;
const POLICY_BYTES_MAX: usize = 80 << 20;
const NODE_BYTES_MAX: usize = 128 << 20;

/// Lowers one of these limits in proportion to the node's memory budget.
fn fitted(limit: usize) -> usize {
    KAFKA.cap(NODE_BYTES_MAX) / (NODE_BYTES_MAX >> 20) * (limit >> 20)
}

/// What memory is used for.
#[derive(Clone, Copy)]
pub(crate) enum Kind {
    /// Large requests that are arriving or being handled.
    Requests,
    /// Converted batches that are being appended.
    Batches,
    /// Responses that are being built or sent.
    Responses,
}

#[derive(Default)]
struct Budget {
    limit: usize,
    used: AtomicUsize,
    /// The first waiter holds this lock, which is fair.
    queue: tokio::sync::Mutex<()>,
    has_room: Notify,
}

impl Budget {
    fn is_full(&self) -> bool {
        self.used.load(Ordering::Acquire) >= self.limit
    }

    async fn admit(&self, bytes: usize) {
        let _turn = self.queue.lock().await;
        while self.is_full() {
            self.has_room.notified().await;
        }
        self.resize(0, bytes);
    }

    fn resize(&self, from: usize, to: usize) {
        if to >= from {
            self.used.fetch_add(to - from, Ordering::AcqRel);
        } else if self.used.fetch_sub(from - to, Ordering::AcqRel) >= self.limit {
            self.has_room.notify_one();
        }
    }
}

/// One budget for each kind.
type Budgets = [Budget; 3];

fn budgets(limit: usize) -> Arc<Budgets> {
    Arc::new(std::array::from_fn(|_| Budget { limit, ..Budget::default() }))
}

/// A policy, or a client of that policy.
type Holder = (String, Option<IpAddr>);

/// The budgets of a node.
pub(crate) struct Memory {
    node: Arc<Budgets>,
    shares: Mutex<HashMap<Holder, Weak<Budgets>>>,
}

impl Memory {
    pub(crate) fn new() -> Memory {
        metrics::gauge!("fleetline_kafka_buffer_bytes_max").set(fitted(NODE_BYTES_MAX) as f64);
        Memory { node: budgets(fitted(NODE_BYTES_MAX)), shares: Mutex::default() }
    }

    /// The account for a new connection.
    pub(crate) fn account(&self, policy: &str, address: IpAddr) -> Arc<Account> {
        let client = self.share((policy.to_owned(), Some(address)), fitted(CLIENT_BYTES_MAX));
        let policy = self.share((policy.to_owned(), None), fitted(POLICY_BYTES_MAX));
        let gauges = ["requests", "batches", "responses"]
            .map(|kind| metrics::gauge!("fleetline_kafka_buffer_bytes", "kind" => kind));
        Arc::new(Account { levels: [client, policy, self.node.clone()], gauges })
    }

    fn share(&self, holder: Holder, limit: usize) -> Arc<Budgets> {
        let mut shares = self.shares.lock();
        if let Some(share) = shares.get(&holder).and_then(Weak::upgrade) {
            return share;
        }
        if shares.len() == shares.capacity() {
            shares.retain(|_, share| share.strong_count() > 0);
        }
        let share = budgets(limit);
        shares.insert(holder, Arc::downgrade(&share));
        share
    }
}

/// The budgets that one connection draws on.
pub(crate) struct Account {
    levels: [Arc<Budgets>; 3],
    gauges: [Gauge; 3],
}

impl Account {
    fn budgets(&self, kind: Kind) -> impl Iterator<Item = &Budget> {
        self.levels.iter().map(move |level| &level[kind as usize])
    }

    /// Waits until all budgets have room. The future can be dropped at any time.
    pub(crate) async fn reserve(self: &Arc<Self>, kind: Kind, bytes: usize) -> Reservation {
        let mut reservation = Reservation { account: self.clone(), kind, bytes, levels: 0 };
        for level in &self.levels {
            level[kind as usize].admit(bytes).await;
            reservation.levels += 1;
        }
        self.gauges[kind as usize].increment(bytes as f64);
        reservation
    }

    /// Counts memory that is in use already.
    pub(crate) fn charge(self: &Arc<Self>, kind: Kind, bytes: usize) -> Reservation {
        let mut reservation =
            Reservation { account: self.clone(), kind, bytes: 0, levels: self.levels.len() };
        reservation.resize(bytes);
        reservation
    }

    /// Whether a connection is waiting for one of these budgets.
    pub(crate) fn is_contended(&self) -> bool {
        let mut budgets = self.levels.iter().flat_map(|level| level.iter());
        budgets.any(|budget| budget.is_full() && budget.queue.try_lock().is_err())
    }
}

/// Bytes that count against an account until this is dropped.
pub(crate) struct Reservation {
    account: Arc<Account>,
    kind: Kind,
    bytes: usize,
    /// The number of budgets that have admitted the bytes.
    levels: usize,
}

impl Reservation {
    /// Whether all budgets are below their limits.
    pub(crate) fn may_grow(&self) -> bool {
        !self.account.budgets(self.kind).any(Budget::is_full)
    }

    /// Changes the size without waiting.
    pub(crate) fn resize(&mut self, bytes: usize) {
        if bytes == self.bytes {
            return;
        }
        for budget in self.account.budgets(self.kind).take(self.levels) {
            budget.resize(self.bytes, bytes);
        }
        if self.levels == self.account.levels.len() {
            self.account.gauges[self.kind as usize].increment(bytes as f64 - self.bytes as f64);
        }
        self.bytes = bytes;
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_client_a_policy_and_the_node_each_have_a_limit() {
        let memory = Memory::new();
        let clients = [("a", 1), ("a", 1), ("a", 2), ("a", 3), ("a", 4), ("b", 1), ("b", 2), ("c", 1)];
        let accounts = clients.map(|(policy, host)| memory.account(policy, [10, 0, 0, host].into()));
        // The second round shows that released and abandoned reservations leave nothing behind.
        for _ in 0..2 {
            let held = accounts.each_ref().map(|account| {
                let reserve = || account.reserve(Kind::Requests, 8 << 20).now_or_never();
                std::iter::from_fn(reserve).take(100).collect::<Vec<_>>()
            });
            assert_eq!(held.each_ref().map(|held| 8 * held.len()), [32, 0, 32, 16, 0, 32, 16, 0]);
        }
    }

    #[test]
    fn a_later_reservation_does_not_overtake_a_waiting_one() {
        let account = Memory::new().account("a", [10, 0, 0, 1].into());
        let held = account.charge(Kind::Batches, CLIENT_BYTES_MAX);
        assert!(!account.is_contended());
        let mut waiting = Box::pin(account.reserve(Kind::Batches, CLIENT_BYTES_MAX));
        assert!(waiting.as_mut().now_or_never().is_none());
        assert!(account.is_contended());
        drop(held);
        assert!(account.reserve(Kind::Batches, 1).now_or_never().is_none());
        assert!(waiting.now_or_never().is_some());
    }
}
