//! Drains a node's connections in a graceful shutdown: new logins are refused first, and then connections are closed
//! one by one.
//!
//! ```text
//! node:        shut ──► (ports close, leadership is transferred) ──► end(over)
//! front ends:  logins in progress get a retryable error              each connection closes at its turn
//! ```
//!
//! A client whose connection closes right after its handshake may treat that as final, and stop reconnecting. A client
//! that finds a closed port, or gets a retryable error, tries again. That is why logins are refused first. The turns
//! are spread evenly, so that reconnecting clients don't overload the other nodes.
//!
//! The listener closes the ports, and each front end sends its own protocol's disconnect.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::watch;

/// The phase of the shutdown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
enum Phase {
    #[default]
    Open,
    Shut,
    Ending {
        over: Duration,
    },
}

/// The shutdown state of a node's connections.
#[derive(Debug, Default)]
pub struct Drain {
    phase: watch::Sender<Phase>,
    turns: AtomicU64,
}

impl Drain {
    /// Refuses new logins from now on.
    pub fn shut(&self) {
        self.phase.send_if_modified(|phase| {
            let is_open = *phase == Phase::Open;
            if is_open {
                *phase = Phase::Shut;
            }
            is_open
        });
    }

    /// Whether new logins are refused.
    pub fn is_shut(&self) -> bool {
        *self.phase.borrow() != Phase::Open
    }

    /// Completes once new logins are refused.
    pub fn shutting(&self) -> impl Future<Output = ()> + Send + use<> {
        self.reaches(|phase| phase != Phase::Open)
    }

    /// Starts closing connections, spread evenly over this time.
    pub fn end(&self, over: Duration) {
        self.phase.send_replace(Phase::Ending { over });
    }

    /// Assigns a turn to a new connection. The future completes when that connection must close.
    pub fn turn(&self) -> impl Future<Output = ()> + Send + use<> {
        let number = self.turns.fetch_add(1, Ordering::Relaxed);
        let phase = self.phase.subscribe();
        let ending = self.reaches(|phase| matches!(phase, Phase::Ending { .. }));
        async move {
            ending.await;
            let phase = *phase.borrow();
            if let Phase::Ending { over } = phase {
                tokio::time::sleep(over.mul_f64(spread(number))).await;
            }
        }
    }

    fn reaches(&self, is_there: fn(Phase) -> bool) -> impl Future<Output = ()> + Send + use<> {
        let mut phase = self.phase.subscribe();
        async move {
            if phase.wait_for(|phase| is_there(*phase)).await.is_err() {
                // The node has stopped, and the waiting task is about to be dropped.
                std::future::pending::<()>().await;
            }
        }
    }
}

/// Maps consecutive numbers evenly to fractions from 0 to 1. With the golden ratio, each falls into the largest
/// remaining gap.
pub(super) fn spread(number: u64) -> f64 {
    (number as f64 * 0.618_033_988_749_895).fract()
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::time::Instant;

    use super::*;

    /// Refusing logins closes no connection. The connections then close evenly spread, and none is late.
    #[tokio::test(start_paused = true)]
    async fn a_drain_spreads_disconnects_evenly() {
        let closing = Drain::default();
        let mut turns: Vec<_> = (0..100).map(|_| Box::pin(closing.turn())).collect();
        assert!(!closing.is_shut() && closing.shutting().now_or_never().is_none());
        closing.shut();
        assert!(closing.is_shut() && closing.shutting().now_or_never().is_some());
        assert!(turns.iter_mut().all(|turn| turn.now_or_never().is_none()));
        closing.end(Duration::from_secs(10));
        // This must not undo `end`.
        closing.shut();
        let begun = Instant::now();
        let ended = turns.into_iter().map(|turn| async move {
            turn.await;
            begun.elapsed().as_secs()
        });
        let mut each_second = [0; 11];
        for second in futures::future::join_all(ended).await {
            each_second[second as usize] += 1;
        }
        assert!(each_second[..10].iter().all(|ended| (8..=12).contains(ended)), "{each_second:?}");
    }
}
