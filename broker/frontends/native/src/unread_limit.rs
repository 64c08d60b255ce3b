//! Limits the unread batches on one connection, for clients that don't do that themselves.
//!
//! The Rust client leaves that to the node on a forwarded connection for small reads. Such a connection has one receive window
//! for all its streams. If unread batches fill it, no other stream gets a byte. `read` therefore takes room from the
//! connection's [`UnreadBudget`] before it sends batches.
//!
//! The node learns only through credit what a client has read, and a client returns credit when it has read half of it.
//! A stream with less than that outstanding may have nothing unread, so it takes no room and never waits. A small
//! [`announced_credit`] keeps the sum of these remainders small.
//!
//! A stream that holds room for too long while others wait is reset. The client then discards its unread bytes, and
//! resumes after the last batch that it has read.

use std::time::Duration;

use quinn::Connection;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep, sleep_until};

/// The room of one connection, in bytes.
const ROOM_BYTES: u32 = 4 * 1024 * 1024;
/// How long a stream may hold room without returning credit, in addition to the time for the transfer.
const CREDIT_TIMEOUT: Duration = Duration::from_secs(3);
/// How often an overdue stream checks whether another stream waits.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The credit per reader with which the remainders of all partitions of a hub about equal the room.
pub(crate) fn announced_credit(partitions: usize) -> u64 {
    (2 * u64::from(ROOM_BYTES) / partitions.max(1) as u64).clamp(32 * 1024, 512 * 1024)
}

/// The room that the read streams of one connection share.
pub(crate) struct UnreadBudget {
    room: Semaphore,
    connection: Connection,
}

impl UnreadBudget {
    pub(crate) fn new(connection: Connection) -> UnreadBudget {
        UnreadBudget { room: Semaphore::new(ROOM_BYTES as usize), connection }
    }

    /// The share of a new stream that was opened with `credit`.
    pub(crate) fn share(&self, credit: u64) -> Share<'_> {
        Share { budget: self, remainder: credit / 2, outstanding: 0, room: None, since: Instant::now() }
    }

    /// A generous estimate of the time in which the network carries the whole room.
    fn transfer_time(&self) -> Duration {
        let path = self.connection.stats().path;
        path.rtt * 4 * (u64::from(ROOM_BYTES) / path.cwnd.max(1) + 1) as u32
    }
}

/// One stream's part of the budget.
pub(crate) struct Share<'a> {
    budget: &'a UnreadBudget,
    /// Below this many outstanding bytes, the client returns no credit.
    remainder: u64,
    /// Bytes sent for which no credit has come back.
    outstanding: u64,
    room: Option<SemaphorePermit<'a>>,
    /// When the stream last got room or credit.
    since: Instant,
}

impl<'a> Share<'a> {
    /// The wait for the room that `bytes` more need. `None` if they need none.
    pub(crate) fn room_for(
        &self,
        bytes: u64,
    ) -> Option<impl Future<Output = Option<SemaphorePermit<'a>>> + use<'a>> {
        let missing = self.needed(self.outstanding + bytes).saturating_sub(self.held());
        let room = &self.budget.room;
        (missing > 0).then_some(async move { room.acquire_many(missing as u32).await.ok() })
    }

    pub(crate) fn on_room(&mut self, more: SemaphorePermit<'a>) {
        self.since = Instant::now();
        match &mut self.room {
            Some(room) => room.merge(more),
            None => self.room = Some(more),
        }
    }

    pub(crate) fn on_sent(&mut self, bytes: u64) {
        self.outstanding += bytes;
        self.return_spare_room();
    }

    pub(crate) fn on_credit(&mut self, bytes: u64) {
        self.outstanding = self.outstanding.saturating_sub(bytes);
        self.since = Instant::now();
        self.return_spare_room();
    }

    /// Returns when the stream has to give up its room.
    pub(crate) async fn overdue(&self) {
        if self.held() == 0 {
            return std::future::pending().await;
        }
        sleep_until(self.since + CREDIT_TIMEOUT).await;
        // Free room goes to a waiting stream at once, so none is left while a stream waits.
        while self.budget.room.available_permits() > 0
            || self.since.elapsed() < CREDIT_TIMEOUT + self.budget.transfer_time()
        {
            sleep(CHECK_INTERVAL).await;
        }
    }

    fn needed(&self, outstanding: u64) -> usize {
        if outstanding < self.remainder { 0 } else { outstanding.min(ROOM_BYTES.into()) as usize }
    }

    fn held(&self) -> usize {
        self.room.as_ref().map_or(0, SemaphorePermit::num_permits)
    }

    fn return_spare_room(&mut self) {
        let spare = self.held().saturating_sub(self.needed(self.outstanding));
        drop(self.room.as_mut().and_then(|room| room.split(spare)));
    }
}
