//! [`Pace`], which spaces out work whose memory can't be reserved, such as the logins under memory pressure.

use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until, timeout};

/// The time between logins under memory pressure. They don't stop, because the allocator may keep freed memory for long.
const LOGIN_INTERVAL: Duration = Duration::from_millis(10);
/// How long such a login may wait.
const LOGIN_WAIT_MAX: Duration = Duration::from_secs(2);

/// Lets callers pass one by one, in the order of their arrival.
#[derive(Debug)]
pub struct Pace {
    /// When the next caller may pass.
    next: Mutex<Instant>,
}

impl Default for Pace {
    fn default() -> Pace {
        Pace { next: Mutex::new(Instant::now()) }
    }
}

impl Pace {
    /// Waits for a turn, and delays the next caller by `interval`. A caller that leaves delays nobody.
    pub async fn pass(&self, interval: Duration) {
        let mut next = self.next.lock().await;
        sleep_until(*next).await;
        *next = Instant::now() + interval;
    }

    /// Waits for the turn of a login under memory pressure. `false`: the client has to try again later.
    pub async fn admit_login(&self) -> bool {
        timeout(LOGIN_WAIT_MAX, self.pass(LOGIN_INTERVAL)).await.is_ok()
    }
}
