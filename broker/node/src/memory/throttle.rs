//! Slows producers and consumers down while the process is close to its memory limit.
//!
//! Invariant: every kind of request still makes progress under pressure, because the allocator may keep freed memory for long.

use std::pin::Pin;
use std::time::Duration;

use fleetline_batch::BatchHeader;
use fleetline_hub::memory_pool::{MemoryPool, Purpose, Reservation, report_shed};
use fleetline_hub::stream::{HubError, ReadReply};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep_until, timeout};

use super::sizes::Sizes;

/// Under pressure, all readers together get the bytes of one full read in this time.
const FULL_READ_TIME: Duration = Duration::from_millis(5);
/// How many reads may run before their sizes are known.
const READ_TURNS: usize = 4;
/// A slower read passes its turn on, so that a damaged partition doesn't block the others.
const READ_TURN: Duration = Duration::from_millis(20);
/// When a refused producer should try again.
const RETRY_AFTER_MS: u64 = 200;

/// Admits a batch, or answers `Busy`. Only the appends that begin under pressure are counted.
pub(crate) fn admit_append(
    pool: &MemoryPool,
    purpose: Purpose,
    batch: &[u8],
) -> Result<Option<Reservation>, HubError> {
    // Only the ingest sets a fence. It has its own budget, and would keep a refused batch in memory.
    if !pool.is_under_pressure() || BatchHeader::parse(batch).is_ok_and(|header| header.fence != 0) {
        return Ok(None);
    }
    pool.account(purpose).try_reserve(batch.len()).map(Some).ok_or_else(|| {
        report_shed("a producer was told to try again");
        HubError::Busy { reason: "the node is short of memory".to_owned(), retry_after_ms: RETRY_AFTER_MS }
    })
}

/// Limits the bytes per second that are read from this node's partitions.
pub(crate) struct ReadThrottle {
    /// The most bytes that one read may ask for.
    pub(crate) bytes_max: u64,
    turns: Semaphore,
    /// When the rate will have made up for all earlier reads.
    due: Mutex<Instant>,
}

impl ReadThrottle {
    pub(crate) fn new(sizes: Sizes) -> ReadThrottle {
        ReadThrottle {
            bytes_max: sizes.read(),
            turns: Semaphore::new(READ_TURNS),
            due: Mutex::new(Instant::now()),
        }
    }

    /// Runs a read as soon as the rate allows it. The delay comes first, so that a waiting reader holds no records.
    pub(crate) async fn pace(
        &self,
        mut read: Pin<&mut impl Future<Output = Result<ReadReply, HubError>>>,
    ) -> Result<ReadReply, HubError> {
        let turn = self.turns.acquire().await;
        let due = *self.due.lock();
        // Timers are too coarse to wait after each small read.
        if due > Instant::now() + FULL_READ_TIME {
            sleep_until(due).await;
        }
        let reply = match timeout(READ_TURN, read.as_mut()).await {
            Ok(reply) => reply?,
            Err(_) => {
                drop(turn);
                read.await?
            }
        };
        let bytes: usize = reply.batches.iter().map(|stored| stored.batch.len()).sum();
        let mut due = self.due.lock();
        *due = Instant::now().max(*due) + FULL_READ_TIME.mul_f64(bytes as f64 / self.bytes_max as f64);
        Ok(reply)
    }
}

#[cfg(test)]
mod tests;
