//! Gives up on slow readers when the process is close to its memory limit.
//!
//! A blocked write keeps its messages in memory. Under pressure such a write fails after [`STALL_TIMEOUT`], or immediately if
//! all blocked writes together exceed [`OUTPUT`]. The messages stay in the log, so the client can resume where it was.

use std::fmt;
use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use tokio::time::sleep;

use super::{OUTPUT, is_under_pressure, report_shed};

/// How long a write may be blocked under pressure.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Giving up on a smaller write frees too little.
const LARGE_BYTES: usize = 16 << 10;

fn is_counted(bytes: usize) -> bool {
    bytes >= LARGE_BYTES && OUTPUT.is_set()
}

/// Returns when a blocked write of this size has to be given up.
async fn stalled(bytes: usize) {
    let _charge = OUTPUT.charge(bytes);
    let mut is_due = OUTPUT.is_exceeded();
    while !(is_due && is_under_pressure()) {
        sleep(STALL_TIMEOUT).await;
        is_due = true;
    }
    report_shed("a client that reads too slowly was disconnected");
}

/// Runs a write that keeps `bytes` in memory. `None`: it was given up, and the caller must close the stream.
pub async fn unless_stalled<T>(bytes: usize, write: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        biased;
        written = write => Some(written),
        () = stalled(bytes), if is_counted(bytes) => None,
    }
}

/// [`unless_stalled`] for a connection that polls its socket.
#[derive(Default)]
pub(crate) struct Stall(Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>);

impl fmt::Debug for Stall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Stall").field(&self.0.is_some()).finish()
    }
}

impl Stall {
    /// The socket has accepted bytes.
    #[inline]
    pub(crate) fn reset(&mut self) {
        self.0 = None;
    }

    /// The socket is blocked with `bytes` left. Returns whether the connection must close.
    pub(crate) fn is_over(&mut self, bytes: usize, cx: &mut Context<'_>) -> bool {
        let is_over = is_counted(bytes)
            && self.0.get_or_insert_with(|| Box::pin(stalled(bytes))).as_mut().poll(cx).is_ready();
        if is_over {
            self.reset();
        }
        is_over
    }
}
