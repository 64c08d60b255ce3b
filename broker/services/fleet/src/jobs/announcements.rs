//! Delays the announcements of identities that begin to listen for methods, so that their apps can start.
//!
//! A persistent session listens as soon as it connects. The Node SDK drops a call that arrives before the app has set its handler.

use std::collections::VecDeque;
use std::time::Duration;

use fleetline_devices::DeviceKey;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::{RecvError, TryRecvError};
use tokio::time::{Instant, sleep_until, timeout_at};

/// Enough for an app to read its twin, and short enough for a device that wakes for half a second.
const START_TIME: Duration = Duration::from_millis(250);
/// Further announcements stay in the channel, which has its own limit.
const DELAYED_MAX: usize = 4096;

pub(super) struct Announcements {
    receiver: Receiver<DeviceKey>,
    delayed: VecDeque<(Instant, DeviceKey)>,
    /// Set when announcements are dropped.
    pub(super) has_missed: bool,
}

impl Announcements {
    pub(super) fn new(receiver: Receiver<DeviceKey>) -> Announcements {
        Announcements { receiver, delayed: VecDeque::new(), has_missed: false }
    }

    /// Waits until an identity is due, an announcement is missed, or the deadline passes.
    pub(super) async fn wait(&mut self, deadline: Instant) {
        loop {
            let until = self.delayed.front().map_or(deadline, |(due, _)| deadline.min(*due));
            if self.delayed.len() >= DELAYED_MAX || until <= Instant::now() {
                return sleep_until(until).await;
            }
            match timeout_at(until, self.receiver.recv()).await {
                Ok(Ok(key)) => self.delayed.push_back((Instant::now() + START_TIME, key)),
                Ok(Err(RecvError::Lagged(_))) => return self.has_missed = true,
                Ok(Err(RecvError::Closed)) | Err(_) => return sleep_until(until).await,
            }
        }
    }

    /// Takes up to `limit` identities that are due.
    pub(super) fn take_due(&mut self, limit: usize) -> Vec<DeviceKey> {
        let now = Instant::now();
        while self.delayed.len() < DELAYED_MAX {
            match self.receiver.try_recv() {
                Ok(key) => self.delayed.push_back((now + START_TIME, key)),
                Err(TryRecvError::Lagged(_)) => self.has_missed = true,
                Err(TryRecvError::Empty | TryRecvError::Closed) => break,
            }
        }
        let count = self.delayed.partition_point(|(due, _)| *due <= now).min(limit);
        self.delayed.drain(..count).map(|(_, key)| key).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_identity_gets_its_own_start_time() {
        let (sender, receiver) = tokio::sync::broadcast::channel(8);
        let mut announcements = Announcements::new(receiver);
        let start = Instant::now();
        for id in ["a", "b"] {
            sender.send(DeviceKey::device(id)).unwrap();
            assert!(announcements.take_due(8).is_empty());
            tokio::time::advance(Duration::from_millis(100)).await;
        }
        for (id, after_ms) in [("a", 250), ("b", 350)] {
            announcements.wait(start + Duration::from_secs(60)).await;
            assert_eq!(announcements.take_due(8), [DeviceKey::device(id)]);
            assert_eq!(start.elapsed().as_millis(), after_ms);
        }
    }
}
