//! Limits the memory of a node's Kafka connections, and the share that one client can take.
//!
//! Each [`Kind`] of buffer has an account in the node's memory pool. A policy has a share of that account, and a client has a
//! share of its policy's share. A client is a policy at one IP address.
//!
//! Invariant: a connection that waits for a kind holds only earlier kinds, or batches that it keeps appending. So waits form no cycle.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Weak};

use fleetline_hub::memory_pool::{self, MemoryPool, Purpose};
use metrics::Gauge;
use parking_lot::Mutex;

/// The limits for each kind. Without a memory limit, they are further apart than the size of the largest request.
const CLIENT_BYTES_MAX: usize = 32 << 20;
const POLICY_BYTES_MAX: usize = 80 << 20;
const NODE_BYTES_MAX: usize = 128 << 20;

/// The purpose of reserved memory.
#[derive(Clone, Copy)]
pub(crate) enum Kind {
    /// Large requests that are arriving or being handled.
    Requests,
    /// Converted batches that are being appended.
    Batches,
    /// Responses that are being built or sent.
    Responses,
}

/// One account of the pool for each kind.
type Kinds = [memory_pool::Account; 3];

/// A policy, or a client of that policy.
type Holder = (String, Option<IpAddr>);

/// The Kafka memory of a node.
pub(crate) struct Memory {
    node: Kinds,
    shares: Mutex<HashMap<Holder, Weak<Kinds>>>,
}

impl Memory {
    pub(crate) fn new(pool: &MemoryPool) -> Memory {
        let node = [Purpose::KafkaRequests, Purpose::KafkaBatches, Purpose::KafkaResponses]
            .map(|purpose| pool.account(purpose).share(NODE_BYTES_MAX));
        metrics::gauge!("fleetline_kafka_buffer_bytes_max").set(node[0].limit() as f64);
        Memory { node, shares: Mutex::default() }
    }

    /// The limit of all connections together.
    pub(crate) fn limit(&self, kind: Kind) -> usize {
        self.node[kind as usize].limit()
    }

    /// The account for a new connection.
    pub(crate) fn account(&self, policy: &str, address: IpAddr) -> Arc<Account> {
        let of_policy = self.share((policy.to_owned(), None), &self.node, POLICY_BYTES_MAX);
        let client = self.share((policy.to_owned(), Some(address)), &of_policy, CLIENT_BYTES_MAX);
        let gauges = ["requests", "batches", "responses"]
            .map(|kind| metrics::gauge!("fleetline_kafka_buffer_bytes", "kind" => kind));
        Arc::new(Account { client, _policy: of_policy, gauges })
    }

    /// Under a memory limit, `limit` is lowered in the same proportion as the node's limit.
    fn share(&self, holder: Holder, parent: &Kinds, limit: usize) -> Arc<Kinds> {
        let mut shares = self.shares.lock();
        if let Some(share) = shares.get(&holder).and_then(Weak::upgrade) {
            return share;
        }
        if shares.len() == shares.capacity() {
            shares.retain(|_, share| share.strong_count() > 0);
        }
        let limit = self.limit(Kind::Requests) / (NODE_BYTES_MAX >> 20) * (limit >> 20);
        let share = Arc::new(parent.each_ref().map(|account| account.share(limit)));
        shares.insert(holder, Arc::downgrade(&share));
        share
    }
}

/// The shares that one connection draws on.
pub(crate) struct Account {
    client: Arc<Kinds>,
    /// Keeps the policy's entry in [`Memory::shares`] alive.
    _policy: Arc<Kinds>,
    gauges: [Gauge; 3],
}

impl Account {
    /// Waits until there is room. The future can be dropped at any time.
    pub(crate) async fn reserve(self: &Arc<Self>, kind: Kind, bytes: usize) -> Reservation {
        let reserved = self.client[kind as usize].reserve(bytes).await;
        self.track(kind, reserved)
    }

    /// Counts memory that is in use already.
    pub(crate) fn charge(self: &Arc<Self>, kind: Kind, bytes: usize) -> Reservation {
        self.track(kind, self.client[kind as usize].charge(bytes))
    }

    fn track(self: &Arc<Self>, kind: Kind, reserved: memory_pool::Reservation) -> Reservation {
        self.gauges[kind as usize].increment(reserved.bytes() as f64);
        Reservation { account: self.clone(), kind, reserved }
    }

    /// Whether a connection is waiting for memory that this connection could free.
    pub(crate) fn is_contended(&self) -> bool {
        self.client.iter().any(memory_pool::Account::is_contended)
    }
}

/// A reservation that also counts in the gauge of its kind.
pub(crate) struct Reservation {
    account: Arc<Account>,
    kind: Kind,
    reserved: memory_pool::Reservation,
}

impl Reservation {
    /// Whether the client, its policy and the node are below their limits.
    pub(crate) fn may_grow(&self) -> bool {
        self.reserved.account().has_room()
    }

    /// Changes the size without waiting.
    pub(crate) fn resize(&mut self, bytes: usize) {
        if bytes != self.reserved.bytes() {
            self.account.gauges[self.kind as usize].increment(bytes as f64 - self.reserved.bytes() as f64);
            self.reserved.resize(bytes);
        }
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
        let memory = Memory::new(&MemoryPool::default());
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
        let account = Memory::new(&MemoryPool::default()).account("a", [10, 0, 0, 1].into());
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
