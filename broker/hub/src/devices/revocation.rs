//! Closes connections whose policy, CA, OIDC provider or IP rule was revoked.
//!
//! Each connection keeps the [`Grant`] that admitted it. [`follow`] checks all grants
//! again when the settings have a new version.
//!
//! ```text
//! settings ──new version──► follow ─┬► Link::LAPSED, for devices whose grant is revoked   (every front end)
//!                                   └► Reviews::turn, for connections of services         (AMQP)
//! ```
//!
//! A node that has lost its lease may miss revocations. It asks all clients whose credential is in the settings to reconnect.
//!
//! A step of the time for credentials starts the same checks, and sets [`Link::CLOCK_STEPPED`], because the timers of tokens
//! run on the monotonic clock.
//!
//! Invariant: a revoked connection closes within [`REVOCATION_DELAY_MAX`] after the settings reach this node, plus the
//! time that the checks take.
//!
//! Not here: the native protocol, whose callers present cluster certificates (`broker/node`), and HTTP requests, which are
//! checked one by one.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use fleetline_access::revocation::{Changed, Grant};
use fleetline_access::settings::AccessSettings;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::connections::{Connections, Link};
use super::drain::spread;
use super::hub::{DeviceHub, LeaseState};
use crate::periodic;
use crate::settings::HubSettings;

/// How often the versions of the settings are compared.
const SETTINGS_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The checks are spread over this time, so that closed connections don't all reconnect at once.
const REVIEW_SPREAD: Duration = Duration::from_secs(3);
/// How often certificates are checked when no setting has changed.
const CERTIFICATE_CHECK_INTERVAL: Duration = Duration::from_secs(3600);
/// A smaller step of the clock is ignored.
const CLOCK_STEP_MIN: Duration = Duration::from_secs(5);
/// The time between two batches of checks.
const BATCH_INTERVAL: Duration = Duration::from_millis(50);
/// Connections that are checked before the task yields.
const CHECKS_PER_YIELD: usize = 64;
/// The longest time until a revoked connection closes. It covers a change that directly follows another change.
pub const REVOCATION_DELAY_MAX: Duration = Duration::from_secs(10);

/// Tells connections that check their own credentials, such as AMQP services, when to do so.
#[derive(Debug, Default)]
pub struct Reviews {
    rounds: watch::Sender<u64>,
    turns: AtomicU64,
}

impl Reviews {
    /// Completes after the next change of the settings, with a delay that spreads the connections over a few seconds.
    pub fn turn(&self) -> impl Future<Output = ()> + Send + use<> {
        let number = self.turns.fetch_add(1, Ordering::Relaxed);
        let mut rounds = self.rounds.subscribe();
        async move {
            if rounds.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
            sleep(REVIEW_SPREAD.mul_f64(spread(number))).await;
        }
    }
}

/// Checks the node's connections after each change of the settings or step of the clock, and their certificates every
/// hour. Never returns.
pub async fn follow(hub: Arc<dyn DeviceHub>, connections: Arc<Connections>) {
    tokio::join!(
        follow_settings(&*hub, &connections),
        check_certificates(&*hub, &connections),
        follow_clock(&*hub, &connections),
        follow_lease(&*hub, &connections)
    );
}

async fn follow_lease(hub: &dyn DeviceHub, connections: &Connections) {
    let mut was_lost = false;
    loop {
        periodic::tick(SETTINGS_POLL_INTERVAL).await;
        let is_lost = hub.settings_lease() == LeaseState::Lost;
        if is_lost && !was_lost {
            connections.reviews().rounds.send_modify(|round| *round += 1);
            for links in connections.matching(|_| true).chunks(CHECKS_PER_YIELD) {
                for link in links {
                    if link.grant().as_ref().is_some_and(Grant::uses_settings) {
                        link.set(Link::SHUTDOWN);
                    }
                }
                tokio::task::yield_now().await;
            }
        }
        was_lost = is_lost;
    }
}

async fn follow_clock(hub: &dyn DeviceHub, connections: &Connections) {
    let read = || (Instant::now(), Duration::from_millis(hub.credential_time_ms()));
    let mut last = read();
    loop {
        periodic::tick(SETTINGS_POLL_INTERVAL).await;
        let now = read();
        let expected = last.1.saturating_add(now.0 - last.0);
        last = now;
        if now.1.abs_diff(expected) < CLOCK_STEP_MIN {
            continue;
        }
        connections.reviews().rounds.send_modify(|round| *round += 1);
        for links in connections.matching(|_| true).chunks(CHECKS_PER_YIELD) {
            links.iter().for_each(|link| link.set(Link::CLOCK_STEPPED));
            tokio::task::yield_now().await;
        }
        review(connections, &hub.settings(), &Changed::CERTIFICATES, REVIEW_SPREAD).await;
    }
}

/// Certificates expire without a change of the settings.
async fn check_certificates(hub: &dyn DeviceHub, connections: &Connections) {
    loop {
        sleep(CERTIFICATE_CHECK_INTERVAL).await;
        review(connections, &hub.settings(), &Changed::CERTIFICATES, CERTIFICATE_CHECK_INTERVAL / 10).await;
    }
}

async fn follow_settings(hub: &dyn DeviceHub, connections: &Connections) {
    let mut seen = hub.settings().versions();
    loop {
        periodic::tick(SETTINGS_POLL_INTERVAL).await;
        let now = hub.settings().versions();
        if now == seen {
            continue;
        }
        let changed = Changed::between(seen, now);
        seen = now;
        // Wait until logins that were checked against the previous settings have registered their connections.
        sleep(SETTINGS_POLL_INTERVAL).await;
        connections.reviews().rounds.send_modify(|round| *round += 1);
        review(connections, &hub.settings(), &changed, REVIEW_SPREAD).await;
    }
}

/// Whether the settings still allow the address and the credential of a connection.
pub fn is_admitted(link: &Link, settings: &HubSettings) -> bool {
    link.grant().as_ref().is_none_or(|grant| grant.check(settings, &link.key, &Changed::ALL).is_ok())
}

/// Checks all connections, spread over this time.
async fn review(connections: &Connections, settings: &HubSettings, changed: &Changed, over: Duration) {
    let links = connections.matching(|_| true);
    let batches = over.div_duration_f64(BATCH_INTERVAL);
    let size = (links.len() as f64 / batches).ceil().max(1.0) as usize;
    let mut ended = 0u64;
    for batch in links.chunks(size) {
        for some in batch.chunks(CHECKS_PER_YIELD) {
            for link in some {
                let checked =
                    link.grant().as_ref().map_or(Ok(()), |grant| grant.check(settings, &link.key, changed));
                if let Err(error) = checked {
                    tracing::debug!(device = link.key.text(), %error, "the device's credential or address is no longer allowed");
                    link.set(Link::LAPSED);
                    ended += 1;
                }
            }
            tokio::task::yield_now().await;
        }
        sleep(BATCH_INTERVAL).await;
    }
    if ended > 0 {
        tracing::info!(ended, "closing connections that the hub settings no longer allow");
    }
}
