//! The signals that stop a node: SIGTERM and SIGINT.
//!
//! `serve` installs the handlers before it waits for anything. The first process of a container has no default action
//! for these signals, so without a handler it would ignore them.

use std::io;

use tokio::signal::unix::{Signal, SignalKind, signal};

/// The installed handlers. A signal is remembered until it is asked for.
pub struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
}

impl StopSignals {
    pub fn install() -> io::Result<StopSignals> {
        Ok(StopSignals {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
        })
    }

    /// Waits for one of the signals.
    pub async fn received(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }

    /// Runs `work`, or drops it and returns `None` when a signal comes first.
    pub async fn interrupt<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            done = work => Some(done),
            () = self.received() => None,
        }
    }
}
