//! The signals of a node: SIGTERM and SIGINT stop it, and SIGHUP never does.
//!
//! `serve` installs the handlers before it waits for anything. The first process of a container has no default action
//! for these signals, so without a handler it would ignore them.

use std::io;

use tokio::signal::unix::{Signal, SignalKind, signal};

/// Replaces the default action of SIGHUP, which ends the process, for the rest of its life. A running node reloads its
/// certificates at that signal, and a starting node is about to read them anyway.
pub fn survive_hangup() -> io::Result<()> {
    signal(SignalKind::hangup()).map(drop)
}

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

#[cfg(test)]
mod tests {
    use rustix::process::{Signal, getpid, kill_process};

    /// Without the handler, the signal ends the test's process.
    #[tokio::test]
    async fn a_hangup_does_not_end_the_process() {
        super::survive_hangup().unwrap();
        let mut seen = super::signal(super::SignalKind::window_change()).unwrap();
        kill_process(getpid(), Signal::HUP).unwrap();
        // Pending signals are delivered in the order of their numbers.
        kill_process(getpid(), Signal::WINCH).unwrap();
        seen.recv().await;
    }
}
