//! Limits the number of MQTT clients that are logging in at a node.
//!
//! After an outage, all clients reconnect at once. Beyond the limit, they are refused at once with "server busy" and try
//! again. So the accepted logins finish before their clients time out. Under memory pressure they are also paced, apart
//! from the logins of devices.

use fleetline_hub::memory_pool::{Pace, report_shed};
use metrics::Gauge;
use tokio::sync::{Semaphore, SemaphorePermit};

/// The most concurrent logins at a node.
const LOGINS_MAX: usize = 2000;

/// The logins in progress.
pub(crate) struct Logins {
    permits: Semaphore,
    under_pressure: Pace,
    waiting: Gauge,
}

/// Counts one login until it is dropped.
pub(crate) struct Waiting<'a> {
    _permit: SemaphorePermit<'a>,
    waiting: &'a Gauge,
}

impl Default for Logins {
    fn default() -> Logins {
        Logins {
            permits: Semaphore::new(LOGINS_MAX),
            under_pressure: Pace::default(),
            waiting: metrics::gauge!("fleetline_topics_logins"),
        }
    }
}

impl Logins {
    /// Starts a login; `None` if the client has to try again later.
    pub(crate) async fn enter(&self, is_under_pressure: bool) -> Option<Waiting<'_>> {
        let _permit = self.permits.try_acquire().ok()?;
        if is_under_pressure && !Box::pin(self.under_pressure.admit_login()).await {
            report_shed("an MQTT client was told to log in later");
            return None;
        }
        self.waiting.increment(1);
        Some(Waiting { _permit, waiting: &self.waiting })
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.waiting.decrement(1);
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn memory_pressure_defers_a_part_of_a_burst() {
        for (is_under_pressure, expected) in [(false, 400..401), (true, 150..250)] {
            let logins = Logins::default();
            let entered = join_all((0..400).map(|_| logins.enter(is_under_pressure))).await;
            assert!(expected.contains(&entered.iter().flatten().count()));
        }
    }
}
