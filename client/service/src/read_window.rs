//! Decides how many unread bytes each consumer of a client may hold.
//!
//! Credit alone can't bound the memory, because a node sends a whole batch for any credit. QUIC's window of a stream does.
//! A few consumers get a large window, and all others a small one, so no consumer ever waits for another. A large window
//! moves from a consumer that doesn't need it to a consumer with a backlog. `consumer` then opens its stream again.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep_until};

use crate::node_connection::Lane;

/// The large windows of one client.
const LARGE_WINDOWS: usize = 32;
/// A consumer that reads this many bytes without reaching the end of its partition needs a large window.
const BACKLOG_BYTES: u64 = 256 * 1024;
/// How long a consumer keeps a large window after it last needed it.
const KEEP_FOR: Duration = Duration::from_secs(1);

/// The large windows that the consumers of a client share.
pub(crate) struct LargeWindows {
    free: Arc<Semaphore>,
    /// Notified by a consumer that needs a large window and finds none.
    wanted: Notify,
}

impl Default for LargeWindows {
    fn default() -> LargeWindows {
        LargeWindows { free: Arc::new(Semaphore::new(LARGE_WINDOWS)), wanted: Notify::new() }
    }
}

/// The window of one consumer.
pub(crate) struct ReadWindow {
    shared: Arc<LargeWindows>,
    large: Option<OwnedSemaphorePermit>,
    /// Bytes read since the consumer was last at the end of its partition.
    backlog_bytes: u64,
    needed_at: Instant,
}

impl ReadWindow {
    pub(crate) fn new(shared: Arc<LargeWindows>) -> ReadWindow {
        let large = shared.free.clone().try_acquire_owned().ok();
        ReadWindow { shared, large, backlog_bytes: 0, needed_at: Instant::now() }
    }

    pub(crate) fn lane(&self) -> Lane {
        if self.large.is_some() { Lane::LargeReads } else { Lane::SmallReads }
    }

    /// Counts a batch. Returns whether the window has become large.
    pub(crate) fn on_batch(&mut self, bytes: u64, is_at_end: bool) -> bool {
        let backlog_bytes = self.backlog_bytes + bytes;
        self.backlog_bytes = if is_at_end { 0 } else { backlog_bytes };
        if backlog_bytes < BACKLOG_BYTES {
            return false;
        }
        self.needed_at = Instant::now();
        if self.large.is_some() {
            return false;
        }
        self.large = self.shared.free.clone().try_acquire_owned().ok();
        if self.large.is_none() {
            self.shared.wanted.notify_one();
        }
        self.large.is_some()
    }

    /// Waits until another consumer needs this large window more, and gives it up. Cancel-safe.
    pub(crate) async fn shrunk(&mut self) {
        if self.large.is_none() {
            return std::future::pending().await;
        }
        sleep_until(self.needed_at + KEEP_FOR).await;
        self.shared.wanted.notified().await;
        (self.large, self.backlog_bytes) = (None, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_large_window_moves_to_a_consumer_with_a_backlog() {
        let shared = Arc::new(LargeWindows::default());
        let mut idle: Vec<_> = (0..LARGE_WINDOWS).map(|_| ReadWindow::new(shared.clone())).collect();
        let mut busy = ReadWindow::new(shared);
        assert!(!busy.on_batch(BACKLOG_BYTES, false));
        assert_eq!((idle[0].lane(), busy.lane()), (Lane::LargeReads, Lane::SmallReads));
        idle[0].shrunk().await;
        assert!(!idle[0].on_batch(100, true), "a trickle needs no large window");
        assert!(busy.on_batch(100, false));
        assert_eq!((idle[0].lane(), busy.lane()), (Lane::SmallReads, Lane::LargeReads));
    }
}
