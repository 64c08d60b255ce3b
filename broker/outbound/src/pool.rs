//! [`Pool`], which keeps idle connections for later requests.
//!
//! Invariants:
//! 1. A connection returns to the pool only through [`Lease::release`], so a failed or cancelled request closes its connection.
//! 2. Such a request also closes all idle connections. A firewall that has forgotten one connection has probably
//!    forgotten them all, and each would cost another timeout.
//! 3. A connection is closed after [`IDLE_TIME_MAX`] without use. An empty pool has no task and no timer.

use std::ops::{Deref, DerefMut};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// Shorter than the four minutes after which Azure's load balancers silently drop an idle connection.
pub(crate) const IDLE_TIME_MAX: Duration = Duration::from_secs(90);

/// Idle connections of type `C`. A key of type `K` identifies a server, if there are several.
///
/// The pool has no size limit. It holds at most as many connections as there were concurrent requests.
pub struct Pool<C, K = ()> {
    state: Arc<Mutex<State<C, K>>>,
}

struct State<C, K> {
    /// In the order of their release.
    idle: Vec<Idle<C, K>>,
    /// Whether [`close_expired`] is running.
    has_task: bool,
}

struct Idle<C, K> {
    key: K,
    connection: C,
    expires: Instant,
}

impl<C, K> Default for Pool<C, K> {
    fn default() -> Pool<C, K> {
        Pool { state: Arc::new(Mutex::new(State { idle: Vec::new(), has_task: false })) }
    }
}

impl<C, K: Eq> Pool<C, K> {
    /// The most recently used connection to a server. Connections for which `is_usable` returns false are closed.
    pub fn take(&self, key: &K, mut is_usable: impl FnMut(&mut C) -> bool) -> Option<Lease<'_, C, K>> {
        let now = Instant::now();
        let mut state = self.state.lock();
        state
            .idle
            .retain_mut(|idle| now < idle.expires && (idle.key != *key || is_usable(&mut idle.connection)));
        let index = state.idle.iter().rposition(|idle| idle.key == *key)?;
        let Idle { key, connection, .. } = state.idle.remove(index);
        Some(self.lease(key, connection))
    }

    /// Adopts a new connection to a server.
    pub fn lease(&self, key: K, connection: C) -> Lease<'_, C, K> {
        Lease { key, connection, guard: Guard(Some(self)) }
    }
}

/// A connection that is in use. Dropping it closes the connection, and all idle connections of its pool.
pub struct Lease<'a, C, K = ()> {
    key: K,
    connection: C,
    guard: Guard<'a, C, K>,
}

impl<C: Send + 'static, K: Send + 'static> Lease<'_, C, K> {
    /// Returns the connection to the pool. It must be ready for another request.
    pub fn release(self) {
        let Lease { key, connection, mut guard } = self;
        let Some(pool) = guard.0.take() else { return };
        let mut state = pool.state.lock();
        state.idle.push(Idle { key, connection, expires: Instant::now() + IDLE_TIME_MAX });
        if !std::mem::replace(&mut state.has_task, true) {
            tokio::spawn(close_expired(Arc::downgrade(&pool.state)));
        }
    }
}

impl<C, K> Deref for Lease<'_, C, K> {
    type Target = C;

    fn deref(&self) -> &C {
        &self.connection
    }
}

impl<C, K> DerefMut for Lease<'_, C, K> {
    fn deref_mut(&mut self) -> &mut C {
        &mut self.connection
    }
}

/// Empties its pool when it is dropped.
struct Guard<'a, C, K>(Option<&'a Pool<C, K>>);

impl<C, K> Drop for Guard<'_, C, K> {
    fn drop(&mut self) {
        if let Some(pool) = self.0 {
            pool.state.lock().idle.clear();
        }
    }
}

/// Runs until the pool is empty or dropped.
async fn close_expired<C, K>(state: Weak<Mutex<State<C, K>>>) {
    loop {
        let next = state.upgrade().and_then(|state| {
            let now = Instant::now();
            let mut state = state.lock();
            state.idle.retain(|idle| now < idle.expires);
            state.has_task = !state.idle.is_empty();
            state.idle.first().map(|idle| idle.expires)
        });
        let Some(next) = next else { return };
        sleep_until(next).await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::runtime::Handle;
    use tokio::time::sleep;

    use super::*;

    fn filled(connections: &[(char, u8)]) -> Pool<u8, char> {
        let pool = Pool::default();
        for &(server, connection) in connections {
            pool.lease(server, connection).release();
        }
        pool
    }

    #[tokio::test(start_paused = true)]
    async fn the_latest_usable_connection_to_the_server_is_reused() {
        let pool = filled(&[('a', 1), ('a', 2), ('a', 3), ('b', 4)]);
        let leases = [(); 3].map(|()| pool.take(&'a', |connection| *connection < 3));
        assert_eq!(leases.each_ref().map(|lease| lease.as_deref().copied()), [Some(2), Some(1), None]);
        assert_eq!(pool.take(&'b', |_| true).as_deref(), Some(&4));
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_request_closes_all_idle_connections() {
        let pool = filled(&[('a', 1), ('b', 2), ('a', 3)]);
        drop(pool.take(&'a', |_| true));
        assert!(pool.take(&'a', |_| true).is_none());
        assert!(pool.take(&'b', |_| true).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn unused_connections_are_closed_and_leave_no_task() {
        let (pool, open) = (Pool::<Arc<()>>::default(), Arc::new(()));
        let counts = || (Arc::strong_count(&open) - 1, Handle::current().metrics().num_alive_tasks());
        for _ in 0..2 {
            pool.lease((), open.clone()).release();
            pool.lease((), open.clone()).release();
            sleep(IDLE_TIME_MAX * 2 / 3).await;
            pool.take(&(), |_| true).unwrap().release();
            assert_eq!(counts(), (2, 1));
            sleep(IDLE_TIME_MAX * 2 / 3).await;
            assert_eq!(counts(), (1, 1));
            sleep(IDLE_TIME_MAX * 2 / 3).await;
            assert_eq!(counts(), (0, 0));
        }
    }
}
