//! Messages that each have several receivers, again and again: as fast as it goes, then at half that rate.
//!
//! A unit is a delivery: one message that one client got. While saturating, a further message is given as soon
//! as there is room for one in [`Broadcast::window`], counted over all clients.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use super::clients::Clients;
use crate::Outcome;
use crate::load::{Phases, Tally};

/// Deliveries in flight while saturating …
const IN_FLIGHT: u64 = 32_000;
/// … and messages at least, however many clients there are.
const MESSAGES_MIN: u64 = 4;

/// Where messages begin.
pub trait Source {
    /// Gives one message that should be sent at that time.
    ///
    /// # Errors
    /// When the connection has ended.
    async fn publish(&mut self, intended: Instant) -> Outcome<()>;
}

/// Clients, and who gives messages for them.
pub struct Broadcast<S> {
    /// The receivers.
    pub clients: Clients,
    /// Where messages begin.
    pub source: S,
    /// How many of them get each message.
    pub receivers: u64,
    /// Deliveries that may be in flight.
    pub window: u64,
}

impl<S: Source> Broadcast<S> {
    /// Each message goes to all clients.
    pub fn to_all(clients: Clients, source: S) -> Broadcast<S> {
        let receivers = clients.count as u64;
        Broadcast { clients, source, receivers, window: IN_FLIGHT.max(MESSAGES_MIN * receivers) }
    }
}

impl<S: Source> Phases for Broadcast<S> {
    async fn closed(&mut self, duration: Duration) -> Outcome<Tally> {
        let before = self.clients.received();
        let end = Instant::now() + duration;
        let mut expected = 0;
        while Instant::now() < end {
            if expected < self.clients.received() - before + self.window {
                self.source.publish(Instant::now()).await?;
                expected += self.receivers;
            } else {
                let received = before + expected - self.window + 1;
                self.clients.wait(received, end).await?;
            }
        }
        self.clients.finish(before, expected).await
    }

    async fn open(&mut self, per_s: f64, duration: Duration) -> Outcome<Tally> {
        let before = self.clients.received();
        let begun = Instant::now();
        let gap = Duration::from_secs_f64(self.receivers as f64 / per_s.max(1.0));
        let mut expected = 0;
        // One at least, so that there is a figure.
        for number in 0.. {
            let intended = begun + gap.mul_f64(f64::from(number));
            if number > 0 && intended >= begun + duration {
                break;
            }
            if intended > Instant::now() {
                sleep_until(intended).await;
            }
            self.source.publish(intended).await?;
            expected += self.receivers;
        }
        self.clients.finish(before, expected).await
    }
}
