//! A node's cache of the provider's metadata (OpenID Connect Discovery 1.0) and signing keys.
//!
//! | the token's key | what happens |
//! |---|---|
//! | is cached | nothing |
//! | was cached more than [`REFRESH_AFTER_MS`] ago | the keys are fetched in the background |
//! | is unknown, or was cached more than [`STALE_AFTER_MS`] ago | the request waits for the keys |
//!
//! A node fetches at most once in [`FETCH_INTERVAL_MS`], unless a token names an unknown key. While the provider is unreachable,
//! the cached keys stay valid. Requests with those keys don't wait for [`UNREACHABLE_FOR_MS`] after a failed fetch. Writing the
//! setting `oidc` empties the cache.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use fleetline_iothub::jwt::Jwt;
use fleetline_outbound::AddressRule;
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::task::JoinHandle;
use tracing::{debug, warn};

use super::requests::{ProviderClient, RequestError};
use super::signatures::{self, ALGORITHMS, Key};
use crate::error::LoginError;
use crate::settings::AccessSettings;

/// The shortest time between two routine fetches, and after a failed fetch.
const FETCH_INTERVAL_MS: u64 = 30_000;
/// An unknown key is looked up at once, unless this many others were looked up in vain in the last [`FETCH_INTERVAL_MS`].
const MISSES_MAX: usize = 3;
/// Beyond that, and for a key that was missing before, fetches are this far apart. So invented key IDs can't flood the provider.
const MISS_INTERVAL_MS: u64 = 5_000;
/// The age at which keys are fetched again, so that a withdrawn key stops being accepted.
const REFRESH_AFTER_MS: u64 = 300_000;
/// The age at which keys are no longer used before they have been fetched again. Only an idle node's keys get this old.
const STALE_AFTER_MS: u64 = 600_000;
/// How long a failed fetch counts as proof that the provider is unreachable. A busy node fetches again before it ends.
const UNREACHABLE_FOR_MS: u64 = 2 * FETCH_INTERVAL_MS;
/// How long a refusal of the client is reported. Sign-ins are rare, and the next one may reach another node.
const REFUSAL_KEPT_MS: u64 = 3_600_000;
/// The shortest time between two warnings about tokens.
const WARNING_INTERVAL_SECS: u64 = 10;

/// The provider that a version of the setting `oidc` names.
#[derive(Clone, Copy, Debug)]
pub(super) struct Provider<'a> {
    issuer: &'a str,
    setting_version: u64,
}

impl Provider<'_> {
    pub(super) fn of(settings: &dyn AccessSettings) -> Provider<'_> {
        Provider { issuer: &settings.sign_in().issuer, setting_version: settings.versions().sign_in }
    }
}

/// The provider's discovery document. A provider that serves only services has no endpoints for users.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct Metadata {
    issuer: String,
    #[serde(default)]
    pub(super) authorization_endpoint: String,
    #[serde(default)]
    pub(super) token_endpoint: String,
    pub(super) userinfo_endpoint: Option<String>,
    jwks_uri: String,
    #[serde(default)]
    token_endpoint_auth_methods_supported: Vec<String>,
}

impl Metadata {
    /// Whether the client secret goes into the form. By default it goes into the `Authorization` header.
    pub(super) fn takes_secret_in_form(&self) -> bool {
        let takes =
            |name: &str| self.token_endpoint_auth_methods_supported.iter().any(|method| method == name);
        takes("client_secret_post") && !takes("client_secret_basic")
    }
}

#[derive(Default)]
struct Cache {
    issuer: String,
    setting_version: u64,
    metadata: Option<Arc<Metadata>>,
    keys: Arc<Vec<Key>>,
    fetched_ms: u64,
    attempted_ms: Option<u64>,
    /// When the last completed attempt began, if it failed.
    failed_ms: Option<u64>,
    /// The key IDs that recent fetches haven't found, and when.
    misses: Vec<(String, u64)>,
    /// When the token endpoint has refused the client ID or secret, unless it has issued tokens since.
    client_refused_ms: Option<u64>,
}

impl Cache {
    /// A request that began before the setting changed may use the newer cache.
    fn serves(&self, provider: Provider<'_>) -> bool {
        self.issuer == provider.issuer && self.setting_version >= provider.setting_version
    }

    fn is_unreachable(&self, now_ms: u64) -> bool {
        self.failed_ms.is_some_and(|failed| now_ms.abs_diff(failed) < UNREACHABLE_FOR_MS)
    }

    fn may_fetch(&self, now_ms: u64) -> bool {
        self.attempted_ms.is_none_or(|attempted| now_ms.abs_diff(attempted) >= FETCH_INTERVAL_MS)
    }

    fn has_key(&self, key_id: Option<&str>) -> bool {
        self.keys.iter().any(|key| key.matches(key_id))
    }

    /// Whether this key ID is unknown, and hasn't been looked up in vain recently, and there is room to remember that.
    fn is_new(&mut self, key_id: &str, now_ms: u64) -> bool {
        self.misses.retain(|(_, missed)| now_ms.abs_diff(*missed) < FETCH_INTERVAL_MS);
        !self.has_key(Some(key_id))
            && self.misses.len() < MISSES_MAX
            && self.misses.iter().all(|(missing, _)| missing != key_id)
    }

    /// Whether a token with this key ID justifies a fetch before the next routine fetch.
    fn may_look_up(&mut self, key_id: &str, now_ms: u64) -> bool {
        let is_due = self.attempted_ms.is_none_or(|attempted| now_ms.abs_diff(attempted) >= MISS_INTERVAL_MS);
        self.failed_ms.is_none() && (self.is_new(key_id, now_ms) || (is_due && !self.has_key(Some(key_id))))
    }
}

#[derive(Default)]
struct State {
    cache: Mutex<Cache>,
    /// Held during a fetch.
    fetching: tokio::sync::Mutex<()>,
    address_rule: Arc<AddressRule>,
    client: OnceLock<ProviderClient>,
    next_warning_secs: AtomicU64,
}

/// A node's cache of the provider's metadata and keys. Clones share the cache.
#[derive(Clone, Default, derive_more::Debug)]
#[debug("Issuer")]
pub struct Issuer(Arc<State>);

impl PartialEq for Issuer {
    /// The cache travels with the hub settings, but it is no part of their value.
    fn eq(&self, _: &Issuer) -> bool {
        true
    }
}

impl Eq for Issuer {}

impl Issuer {
    /// An empty cache that reaches the provider under this rule.
    pub fn new(address_rule: Arc<AddressRule>) -> Issuer {
        Issuer(Arc::new(State { address_rule, ..State::default() }))
    }

    /// Verifies a token's signature with the cached keys.
    pub(super) fn verify(&self, provider: Provider<'_>, token: &Jwt<'_>) -> Result<(), LoginError> {
        if !ALGORITHMS.contains(&token.algorithm()) {
            let algorithm: String = token.algorithm().chars().take(16).collect();
            return Err(LoginError::Malformed(format!(
                "its signature algorithm {algorithm:?} is not supported, use one of {}",
                ALGORITHMS.join(", ")
            )));
        }
        let keys = {
            let cache = self.0.cache.lock();
            if cache.serves(provider) { cache.keys.clone() } else { Arc::default() }
        };
        let is_signed = keys.iter().any(|key| key.matches(token.key_id()) && key.has_signed(token));
        if is_signed { Ok(()) } else { Err(LoginError::Issuer) }
    }

    /// Brings the cache up to date for a token with this key ID, as the table above says.
    pub(super) async fn ensure_key(
        &self,
        provider: Provider<'_>,
        key_id: Option<&str>,
        now_ms: u64,
    ) -> Result<(), LoginError> {
        let is_known = {
            let cache = self.0.cache.lock();
            let is_known = cache.serves(provider) && cache.has_key(key_id);
            let age_ms = now_ms.abs_diff(cache.fetched_ms);
            if is_known && (age_ms <= STALE_AFTER_MS || cache.is_unreachable(now_ms)) {
                if age_ms > REFRESH_AFTER_MS && cache.may_fetch(now_ms) {
                    drop(self.spawn_fetch(provider, None, now_ms));
                }
                return Ok(());
            }
            is_known
        };
        let is_reachable = self.spawn_fetch(provider, key_id, now_ms).await.unwrap_or(false);
        if is_reachable || is_known { Ok(()) } else { Err(LoginError::Away) }
    }

    /// The provider's metadata, which is fetched if it isn't cached.
    pub(super) async fn metadata(
        &self,
        provider: Provider<'_>,
        now_ms: u64,
    ) -> Result<Arc<Metadata>, LoginError> {
        let cached = || {
            let cache = self.0.cache.lock();
            cache.metadata.clone().filter(|_| cache.serves(provider))
        };
        if cached().is_none() {
            self.spawn_fetch(provider, None, now_ms).await.map_err(|_| LoginError::Away)?;
        }
        cached().ok_or(LoginError::Away)
    }

    pub(super) fn client(&self) -> &ProviderClient {
        self.0.client.get_or_init(|| ProviderClient::new(self.0.address_rule.clone()))
    }

    /// Records when the token endpoint has refused the client, or `None` if it has accepted it.
    pub(super) fn set_client_refused(&self, provider: Provider<'_>, refused_ms: Option<u64>) {
        let mut cache = self.0.cache.lock();
        if cache.setting_version == provider.setting_version {
            cache.client_refused_ms = refused_ms;
        }
    }

    pub(super) fn is_client_refused(&self, provider: Provider<'_>, now_ms: u64) -> bool {
        let cache = self.0.cache.lock();
        cache.serves(provider)
            && cache.client_refused_ms.is_some_and(|refused| now_ms.abs_diff(refused) < REFUSAL_KEPT_MS)
    }

    /// Limits the rate of warnings that callers can cause.
    pub(super) fn may_warn(&self, now_secs: u64) -> bool {
        let advance = |next: u64| (now_secs >= next).then_some(now_secs + WARNING_INTERVAL_SECS);
        self.0.next_warning_secs.try_update(Ordering::Relaxed, Ordering::Relaxed, advance).is_ok()
    }

    /// Fetches in a task of its own, because the caller may go away while others wait for the same result. The task returns
    /// whether the provider is reachable. `key_id` is the key that a token needs.
    fn spawn_fetch(&self, provider: Provider<'_>, key_id: Option<&str>, now_ms: u64) -> JoinHandle<bool> {
        let (this, key_id) = (self.clone(), key_id.map(str::to_owned));
        let issuer = provider.issuer.to_owned();
        let setting_version = provider.setting_version;
        tokio::spawn(async move {
            let _fetching = this.0.fetching.lock().await;
            {
                let mut cache = this.0.cache.lock();
                if !cache.serves(Provider { issuer: &issuer, setting_version }) {
                    *cache = Cache { issuer: issuer.clone(), setting_version, ..Cache::default() };
                }
                if !cache.may_fetch(now_ms)
                    && !key_id.as_ref().is_some_and(|id| cache.may_look_up(id, now_ms))
                {
                    return cache.failed_ms.is_none();
                }
                cache.attempted_ms = Some(now_ms);
            }
            let fetched = this.fetch(&issuer).await;
            let mut cache = this.0.cache.lock();
            cache.failed_ms = fetched.is_err().then_some(now_ms);
            match fetched {
                Ok((metadata, keys)) => {
                    debug!(issuer, keys = keys.len(), "fetched the OIDC provider's signing keys");
                    cache.metadata = Some(Arc::new(metadata));
                    cache.keys = Arc::new(keys);
                    cache.fetched_ms = now_ms;
                    if let Some(missing) = key_id.filter(|id| cache.is_new(id, now_ms)) {
                        cache.misses.push((missing, now_ms));
                    }
                }
                Err(error) => {
                    warn!(issuer, %error, "cannot fetch the OIDC provider's metadata and signing keys")
                }
            }
            cache.failed_ms.is_none()
        })
    }

    pub(super) async fn fetch(&self, issuer: &str) -> Result<(Metadata, Vec<Key>), RequestError> {
        let url = format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/'));
        let metadata: Metadata = serde_json::from_slice(&self.client().get(&url, None).await?)?;
        if metadata.issuer != issuer {
            return Err(RequestError::Body(format!("the provider's issuer is {:?}", metadata.issuer)));
        }
        let keys = signatures::parse(&self.client().get(&metadata.jwks_uri, None).await?)?;
        Ok((metadata, keys))
    }
}
