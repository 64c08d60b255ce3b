//! Authenticates MQTT clients through the HTTP service of the setting `mqtt-auth-service`.
//!
//! ```text
//! login ─► cache, or request ─► admission until the revocation time
//!                                 └─ before half of that time: request again ─► renewed, or the connection ends
//! ```
//!
//! Invariants:
//! 1. No connection works longer than the revocation time after the start of the last request that accepted it. The connection
//!    checks that itself (`Rights::is_stale`), so this also holds while the service is down or the node is frozen.
//!    With `checkOnlyAtLogin`, there is no revocation time and no further request.
//! 2. Logins that wait for the service take at most half of a node's login permits.
//!
//! Not here: the precedence of stored clients (`registry`), and whose session a client ID is (`sessions::ownership`).

mod cache;
mod request;
mod response;
mod schedule;
#[cfg(test)]
mod tests;

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::log_limit::LogLimit;
use fleetline_hub::settings::HubSettings;
use fleetline_runtime::health::{Description, Finding, Outages};
use fleetline_settings::definitions::mqtt_auth_service::{AuthServiceSetting, MQTT_AUTH_SERVICE};
use fleetline_types::NodeId;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use http::{Request, StatusCode};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, sleep, timeout};

use self::cache::Cache;
use self::request::{Transport, http_client, request, sends_address};
use self::response::{Decision, decision};
use self::schedule::Schedule;
use super::admission::{Admission, Consent, Credentials, FOR_EVER};
use crate::error::TopicsError;

/// The most logins of a node that wait for the service.
const LOGINS_MAX: usize = 1000;
/// How often the schedule is looked at.
const TICK: Duration = Duration::from_millis(200);
/// The shortest time between two requests about one connection.
const PAUSE_MIN: Duration = Duration::from_millis(500);
/// The longest pause after a failed renewal. The health issue ends 40 seconds after the last failure.
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// When this many open connections in a row get a status 4xx, the service is taken to refuse the hub's token or URL.
const REFUSED_RENEWALS_MAX: usize = 3;
/// No request starts this shortly before `expire_at`. The service's clock may be ahead, and its refusal would discard the will.
const EXPIRY_MARGIN: Duration = Duration::from_secs(2);
const EXPIRED: &str = "the expire_at of the authentication service has passed";
/// The subject of the health issue.
const SUBJECT: &str = MQTT_AUTH_SERVICE.name;

/// Why a login through the authentication service is refused.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LoginError {
    /// The service has refused the client, or the client can't be sent to it.
    #[error("{0}")]
    Denied(String),
    /// Too many logins wait for the service. The client may try again.
    #[error("too many logins wait for the authentication service")]
    Busy,
    /// The service has made no decision.
    #[error("the authentication service fails: {0}")]
    Failed(String),
    /// The hub can't tell whether the name is that of a stored client.
    #[error(transparent)]
    Hub(#[from] TopicsError),
}

type Connect = Box<dyn Fn(&AuthServiceSetting) -> Arc<dyn Transport> + Send + Sync>;

/// The service as one version of the setting describes it.
struct Configured {
    version: u64,
    setting: AuthServiceSetting,
    transport: Arc<dyn Transport>,
    cache: Cache,
    login_requests: Semaphore,
    /// The last request has failed, so the cache accepts no client.
    is_down: AtomicBool,
    /// The open connections that have got a status 4xx since the last status 2xx.
    refused_renewals: AtomicUsize,
}

impl Configured {
    /// How long a connection lasts after the service has accepted it.
    fn revocation_time(&self) -> Duration {
        if self.setting.check_only_at_login { FOR_EVER } else { seconds(self.setting.revocation_seconds) }
    }

    /// Fails if a status 4xx is probably about the hub's request, and not about the client. Only renewals are evidence for
    /// that, because anyone can cause refused logins.
    fn check_status(&self, status: StatusCode, renewed: Option<&Admission>) -> Result<(), String> {
        let is_first =
            |admission: &Admission| !admission.was_refused.swap(!status.is_success(), Ordering::Relaxed);
        let is_evidence = renewed.is_some_and(is_first);
        if status.is_success() {
            self.refused_renewals.store(0, Ordering::Relaxed);
        } else if is_evidence {
            self.refused_renewals.fetch_add(1, Ordering::Relaxed);
        }
        if self.refused_renewals.load(Ordering::Relaxed) < REFUSED_RENEWALS_MAX {
            return Ok(());
        }
        Err(format!(
            "the service answers {status} for clients that it had accepted; check the URL and the token"
        ))
    }
}

/// The client of the authentication service on this node.
pub(super) struct AuthService {
    devices: Arc<dyn DeviceHub>,
    connect: Connect,
    configured: Mutex<Option<Arc<Configured>>>,
    logins: Semaphore,
    schedule: Mutex<Schedule>,
    scheduled: Notify,
    outages: Outages,
    log: LogLimit,
}

/// The setting, if the hub has an authentication service.
fn enabled(settings: &HubSettings) -> Option<&AuthServiceSetting> {
    Some(settings.get(&MQTT_AUTH_SERVICE)).filter(|setting| setting.is_enabled())
}

fn seconds(seconds: u32) -> Duration {
    Duration::from_secs(seconds.into())
}

fn describe(_: &str, reason: &str) -> Description {
    Description::new(
        format!("the authentication service of MQTT clients fails, so their logins are refused: {reason}"),
        "repair the service or the setting mqtt-auth-service; open connections end after its revocationSeconds, \
         unless it has checkOnlyAtLogin",
    )
}

impl AuthService {
    pub(super) fn new(cluster: Arc<dyn Cluster>) -> AuthService {
        let devices = cluster.devices();
        AuthService::with(devices, Box::new(move |setting| http_client(cluster.address_rule(), setting)))
    }

    fn with(devices: Arc<dyn DeviceHub>, connect: Connect) -> AuthService {
        AuthService {
            devices,
            connect,
            configured: Mutex::default(),
            logins: Semaphore::new(LOGINS_MAX),
            schedule: Mutex::default(),
            scheduled: Notify::new(),
            outages: Outages::new("mqtt-auth-service-failing", describe),
            log: LogLimit::new(),
        }
    }

    pub(super) fn is_enabled(&self) -> bool {
        enabled(&self.devices.settings()).is_some()
    }

    pub(super) fn health_issues(&self, node: NodeId) -> Vec<Finding> {
        if self.is_enabled() { self.outages.issues_of_node(node) } else { Vec::new() }
    }

    fn configured(&self) -> Option<Arc<Configured>> {
        let mut configured = self.configured.lock();
        let settings = self.devices.settings();
        let version = settings.version(&MQTT_AUTH_SERVICE);
        if configured.as_ref().is_none_or(|known| known.version != version) {
            *configured = enabled(&settings).map(|setting| {
                let mut secret = [0; 32];
                self.devices.random(&mut secret);
                let lifetime = seconds(setting.cache_seconds).min(seconds(setting.revocation_seconds) / 3);
                Arc::new(Configured {
                    version,
                    setting: setting.clone(),
                    transport: (self.connect)(setting),
                    cache: Cache::new(&secret, lifetime),
                    login_requests: Semaphore::new(setting.max_requests as usize),
                    is_down: AtomicBool::new(false),
                    refused_renewals: AtomicUsize::new(0),
                })
            });
        }
        configured.clone()
    }

    /// Asks the service, or the cache, about a new connection.
    pub(super) async fn admit(&self, credentials: Credentials) -> Result<Arc<Admission>, LoginError> {
        let removed = || LoginError::Denied("the hub has no authentication service".to_owned());
        let service = self.configured().ok_or_else(removed)?;
        let request = request(&service.setting, &credentials).map_err(LoginError::Denied)?;
        let is_up = !service.is_down.load(Ordering::Relaxed);
        let consent = match service.cache.get(&service.cache.key(&request)).filter(|_| is_up) {
            Some(consent) => {
                metrics::counter!("fleetline_topics_auth_cache_hits_total").increment(1);
                consent
            }
            None => {
                let _permit = self.logins.try_acquire().map_err(|_| LoginError::Busy)?;
                let turn =
                    timeout(seconds(service.setting.timeout_seconds), service.login_requests.acquire());
                let _turn = turn.await.map_err(|_| LoginError::Busy)?;
                self.ask(&service, request, &credentials, None).await?
            }
        };
        let will_delay_max = service.revocation_time() / 2;
        Ok(Arc::new(Admission::new(credentials, consent, will_delay_max, sends_address(&service.setting))))
    }

    /// Sends a request, and updates the cache, the metrics and the health issue. `renewed` is an open connection.
    async fn ask(
        &self,
        service: &Configured,
        request: Request<Bytes>,
        credentials: &Credentials,
        renewed: Option<&Admission>,
    ) -> Result<Consent, LoginError> {
        let count = |result: &'static str| {
            metrics::counter!("fleetline_topics_auth_requests_total", "result" => result).increment(1);
        };
        let key = service.cache.key(&request);
        let (asked, asked_ms) = (Instant::now(), self.devices.credential_time_ms());
        let limit = seconds(service.setting.timeout_seconds);
        let outcome = match timeout(limit, service.transport.call(request)).await {
            Ok(Ok(response)) => {
                let status = response.status();
                decision(status, response.body(), credentials)
                    .and_then(|decision| service.check_status(status, renewed).map(|()| (decision, status)))
            }
            Ok(Err(error)) if error.is_paused() => return Err(LoginError::Failed(error.to_string())),
            Ok(Err(error)) => Err(error.to_string()),
            Err(_) => Err(format!("no response within {limit:?}")),
        };
        service.is_down.store(outcome.is_err(), Ordering::Relaxed);
        let (decision, status) = outcome.map_err(|reason| {
            count("error");
            self.outages.failed(SUBJECT, &reason);
            LoginError::Failed(reason)
        })?;
        self.outages.succeeded(SUBJECT);
        let left = |until_secs: u64| {
            Duration::from_millis(until_secs.saturating_mul(1000).saturating_sub(asked_ms)).min(FOR_EVER)
        };
        let refusal = match decision {
            // An open connection expires instead, and keeps its will.
            Decision::Allow(allowed)
                if renewed.is_none() && allowed.expires_secs.map(left) == Some(Duration::ZERO) =>
            {
                LoginError::Denied(EXPIRED.to_owned())
            }
            Decision::Allow(allowed) => {
                count("allow");
                if allowed.skipped_rules > 0 && self.log.allow("skipped").is_some() {
                    tracing::warn!(
                        login = ?credentials.name,
                        skipped_rules = allowed.skipped_rules,
                        "allow rules of the authentication service are skipped: the hub can't evaluate a condition, such as \
                         zone"
                    );
                }
                let consent = Consent {
                    grant: Arc::new(allowed.grant),
                    asked,
                    trusted_until: asked + service.revocation_time(),
                    expires: asked + allowed.expires_secs.map_or(FOR_EVER, left),
                    uses_address: allowed.uses_address,
                    version: service.version,
                };
                // The same request may come from another address or client ID.
                if allowed.uses_address || allowed.uses_client_id {
                    service.cache.remove(&key);
                } else {
                    service.cache.insert(key, &consent);
                }
                return Ok(consent);
            }
            // Proxies answer like this while the service is deployed. If it lasts, the connection ends at the revocation time.
            Decision::Deny if renewed.is_some() && status == StatusCode::NOT_FOUND => {
                LoginError::Failed(format!("the service answered {status}"))
            }
            Decision::Deny => LoginError::Denied(format!(
                "the authentication service has refused the login (status {status})"
            )),
        };
        count("deny");
        service.cache.remove(&key);
        Err(refusal)
    }

    /// Schedules the next request about a connection. Clients that have connected together are spread over some time.
    pub(super) fn follow(&self, admission: &Arc<Admission>) {
        let consent = admission.consent();
        let (asked, until) = (consent.asked, consent.until());
        if consent.version != self.devices.settings().version(&MQTT_AUTH_SERVICE) {
            // The setting has changed during the request, when the connection wasn't in the schedule.
            return self.check_at(Instant::now(), admission);
        }
        if consent.needs_no_renewal() {
            return self.check_at(until, admission);
        }
        let mut hasher = DefaultHasher::new();
        admission.credentials.client_id.hash(&mut hasher);
        let percent = 35 + (hasher.finish() % 15) as u32;
        self.check_at(
            asked + (until.saturating_duration_since(asked) * percent / 100).max(PAUSE_MIN),
            admission,
        );
    }

    fn check_at(&self, due: Instant, admission: &Arc<Admission>) {
        let due = due.min(admission.consent().until());
        self.schedule.lock().add(due, admission);
        self.scheduled.notify_one();
    }

    /// Asks the service about the open connections. Never returns.
    pub(super) async fn run(self: Arc<Self>) {
        let mut checks = FuturesUnordered::new();
        let mut version = self.devices.settings().version(&MQTT_AUTH_SERVICE);
        loop {
            let settings = self.devices.settings();
            if version != settings.version(&MQTT_AUTH_SERVICE) {
                version = settings.version(&MQTT_AUTH_SERVICE);
                self.schedule.lock().make_all_due(Instant::now());
            }
            let checks_max = settings.get(&MQTT_AUTH_SERVICE).max_requests as usize;
            drop(settings);
            while checks.len() < checks_max {
                let Some(admission) = self.schedule.lock().take_due(Instant::now()) else { break };
                checks.push(self.check(admission));
            }
            let is_idle = checks.is_empty() && self.schedule.lock().is_empty();
            if is_idle {
                self.scheduled.notified().await;
                continue;
            }
            tokio::select! {
                biased;
                Some(()) = checks.next() => {}
                () = sleep(TICK) => {}
            }
        }
    }

    /// Renews a connection's admission, or ends the connection.
    async fn check(&self, admission: Arc<Admission>) {
        let Credentials { name, client_id, .. } = &admission.credentials;
        let end = |cause: &'static str, reason: &str| {
            metrics::counter!("fleetline_topics_auth_closed_total", "cause" => cause).increment(1);
            if let Some(suppressed) = self.log.allow(cause) {
                tracing::warn!(client = ?client_id, login = ?name, suppressed, "an MQTT connection ends: {reason}");
            }
        };
        let Some(service) = self.configured() else { return admission.revoke() };
        let (mut before, now) = (admission.consent(), Instant::now());
        if now < before.until() && before.needs_no_renewal() != service.setting.check_only_at_login {
            // A change of that option applies to open connections too.
            before = Consent { asked: now, trusted_until: now + service.revocation_time(), ..before };
            admission.renew(before.clone());
        }
        let left = before.until().saturating_duration_since(now);
        let expires = before.expires <= before.trusted_until;
        if !left.is_zero() && (before.needs_no_renewal() || expires && left <= EXPIRY_MARGIN) {
            return self.check_at(before.until(), &admission);
        }
        let asking = async {
            let request = request(&service.setting, &admission.credentials).map_err(LoginError::Denied)?;
            self.ask(&service, request, &admission.credentials, Some(&admission)).await
        };
        let outcome = if left.is_zero() { None } else { timeout(left, asking).await.ok() };
        match outcome {
            Some(Ok(consent)) => {
                let is_same = consent.grant == before.grant;
                admission.renew(consent);
                if is_same
                    || admission.connection().is_none_or(|connection| connection.review(&*self.devices))
                {
                    self.follow(&admission);
                } else {
                    end("changed", "the authentication service has changed its permissions");
                }
            }
            Some(Err(LoginError::Denied(reason))) => {
                end("denied", &reason);
                admission.revoke();
            }
            Some(Err(_)) => {
                self.check_at(Instant::now() + (left / 4).clamp(PAUSE_MIN, PAUSE_MAX), &admission)
            }
            None if expires => {
                end("denied", EXPIRED);
                admission.close();
            }
            None => {
                end("expired", "the authentication service hasn't renewed its login in time");
                admission.close();
            }
        }
    }
}
