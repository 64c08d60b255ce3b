//! Limits the output that waits for clients.
//!
//! Every blocked write counts against [`Purpose::Output`]. While that account is full, connections prepare only small batches
//! ([`batch_bytes`]), so that a client that stops reading holds little.
//!
//! When the process is close to its memory limit, a large blocked write fails after [`STALL_TIMEOUT`], or immediately if the
//! account is exceeded. The messages stay in the log, so the client can resume where it was.

use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use tokio::time::sleep;

use super::{MemoryPool, Purpose, report_shed};

/// How long a write may be blocked under pressure.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Giving up on a smaller write frees too little.
const LARGE_BYTES: usize = 16 << 10;

/// The size of a batch while the account is full. A connection's own budget covers it.
const SMALL_BATCH_BYTES: usize = 8 << 10;

/// How much output a connection may prepare before it writes. Its last message may exceed this.
#[inline]
pub fn batch_bytes(pool: &MemoryPool) -> usize {
    let counter = pool.counter(Purpose::Output);
    counter.limit().saturating_sub(counter.used()).max(SMALL_BATCH_BYTES)
}

pub(crate) fn is_counted(pool: &MemoryPool) -> bool {
    pool.counter(Purpose::Output).is_limited()
}

/// Counts a blocked write of this size, and returns when it has to be given up.
async fn stalled(pool: &MemoryPool, bytes: usize) {
    let _charge = pool.account(Purpose::Output).charge(bytes);
    if bytes < LARGE_BYTES {
        return std::future::pending().await;
    }
    let mut is_due = pool.counter(Purpose::Output).is_exceeded();
    while !(is_due && pool.is_under_pressure()) {
        sleep(STALL_TIMEOUT).await;
        is_due = true;
    }
    report_shed("a client that reads too slowly was disconnected");
}

/// Runs a write that keeps `bytes` in memory. `None`: it was given up, and the caller must close the stream.
pub async fn unless_stalled<T>(pool: &MemoryPool, bytes: usize, write: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        biased;
        written = write => Some(written),
        () = stalled(pool, bytes), if is_counted(pool) => None,
    }
}

/// [`unless_stalled`] for a connection that polls its socket.
#[derive(Default, derive_more::Debug)]
pub(crate) struct Stall {
    #[debug("{}", waiting.is_some())]
    waiting: Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>,
    /// The bytes that `waiting` counts.
    bytes: usize,
}

impl Stall {
    /// The socket has accepted bytes.
    #[inline]
    pub(crate) fn reset(&mut self) {
        self.waiting = None;
    }

    /// The socket is blocked, and its output takes `bytes` of memory. Returns whether the connection must close.
    pub(crate) fn is_over(&mut self, pool: &MemoryPool, bytes: usize, cx: &mut Context<'_>) -> bool {
        if std::mem::replace(&mut self.bytes, bytes) != bytes {
            self.reset();
        }
        let stall = self.waiting.get_or_insert_with(|| {
            let pool = pool.clone();
            Box::pin(async move { stalled(&pool, bytes).await })
        });
        let is_over = stall.as_mut().poll(cx).is_ready();
        if is_over {
            self.reset();
        }
        is_over
    }
}
