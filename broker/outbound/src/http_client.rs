//! The HTTP client for destinations that come from hub settings.
//!
//! A direct connection gets its addresses from a resolver that applies the [`AddressRule`]. reqwest doesn't call the
//! resolver for a URL with an IP address, so such a URL is checked before the request.
//!
//! `HTTPS_PROXY`, `HTTP_PROXY`, `ALL_PROXY` and `NO_PROXY` are honored, but loopback is always called directly. The
//! operator has chosen the proxy, so the rule doesn't apply to the proxy's own address. The proxy resolves the
//! destination's name again, so the node can only check the addresses that it finds itself.
//!
//! reqwest has its own connections, with keepalives. It can't close single idle connections, so a request that has waited in
//! vain replaces the whole client of its route.

use std::collections::{HashMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response, Uri};
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use parking_lot::Mutex;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::{Client, Proxy, Url, redirect};
use tokio::time::Instant;

use crate::address_rule::destination;
use crate::connect::ADDRESS_TIMEOUT;
use crate::pool::IDLE_TIME_MAX;
use crate::{AddressRule, DRAIN_TIME_MAX, OutboundError, Scope, execute_while_progressing, tls_config};

/// The size from which a response body is large.
const LARGE_BODY_BYTES: usize = 16 << 10;
/// How long the node tries to resolve a name that the proxy will resolve. Networks with a proxy often have no public DNS.
const PROXIED_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
/// A request that fails or is cancelled after this time without a response may have used a dead connection or address.
const SILENCE_MIN: Duration = Duration::from_secs(1);
/// The most addresses that a client prefers.
const PREFERRED_MAX: usize = 32;

/// The limits of an [`HttpClient`].
#[derive(Clone, Copy, Debug)]
pub struct HttpOptions {
    /// How long a request may take, including its response body.
    pub timeout: Duration,
    /// The largest response body, in bytes.
    pub response_bytes_max: usize,
    /// How many idle connections to one host are kept for later requests.
    pub idle_connections_per_host: usize,
}

/// How a request travels. Each route has its own connection pool, so a pooled connection never bypasses the rule.
#[derive(Clone, PartialEq, Eq, Hash)]
enum Route {
    /// reqwest doesn't tell a resolver the port. `port` is that port if it matters to the rule, and otherwise 0.
    Direct { scope: Scope, port: u16 },
    /// The proxy for `https`, or the proxy for `http`.
    Proxied { is_https: bool },
}

/// An HTTP/1.1 client with connection pools. It trusts the CAs of the operating system, or those in `SSL_CERT_FILE`.
pub struct HttpClient {
    rule: Arc<AddressRule>,
    options: HttpOptions,
    proxies: Matcher,
    /// The certificates in PEM that are trusted instead of the system's CAs.
    authority: Option<String>,
    /// Whether a response body over the limit is cut instead of being an error.
    cuts_responses: bool,
    fails_while_paused: bool,
    /// Whether the timeout limits the time without progress, instead of the whole request.
    waits_while_progressing: bool,
    clients: Mutex<HashMap<Route, Arc<Client>>>,
    /// How many clients were discarded. Each new client starts with another address of a name.
    discarded: AtomicUsize,
    /// The addresses that have answered late, perhaps after a silent address. reqwest tries addresses in turn, so these come first.
    preferred: Arc<Mutex<VecDeque<IpAddr>>>,
}

/// A request without a response so far. Dropping it after [`SILENCE_MIN`] discards its client, with the idle connections.
struct Unanswered<'a> {
    owner: &'a HttpClient,
    client: Option<&'a Arc<Client>>,
    began: Instant,
}

impl Unanswered<'_> {
    fn answered(mut self, address: Option<SocketAddr>) {
        self.client = None;
        let Some(address) = address.filter(|_| self.began.elapsed() >= SILENCE_MIN) else { return };
        let mut preferred = self.owner.preferred.lock();
        preferred.retain(|known| *known != address.ip());
        preferred.push_front(address.ip());
        preferred.truncate(PREFERRED_MAX);
    }
}

impl Drop for Unanswered<'_> {
    fn drop(&mut self) {
        if let Some(client) = self.client.filter(|_| self.began.elapsed() >= SILENCE_MIN) {
            self.owner.preferred.lock().clear();
            let mut clients = self.owner.clients.lock();
            let count = clients.len();
            clients.retain(|_, current| !Arc::ptr_eq(current, client));
            self.owner.discarded.fetch_add(count - clients.len(), Ordering::Relaxed);
        }
    }
}

impl HttpClient {
    /// Creates a client with the proxies of the environment. Nothing is read from the disk or the network yet.
    pub fn new(rule: Arc<AddressRule>, options: HttpOptions) -> HttpClient {
        HttpClient {
            rule,
            options,
            proxies: Matcher::from_env(),
            authority: None,
            cuts_responses: false,
            fails_while_paused: false,
            waits_while_progressing: false,
            clients: Mutex::default(),
            discarded: AtomicUsize::new(0),
            preferred: Arc::default(),
        }
    }

    /// Trusts only the CA certificates in this PEM text, instead of the system's CAs.
    #[must_use]
    pub fn trusting(self, pem: &str) -> HttpClient {
        HttpClient { authority: Some(pem.to_owned()), clients: Mutex::default(), ..self }
    }

    /// Cuts a response body at the size limit instead of failing, for callers that mainly need the status.
    #[must_use]
    pub fn cutting_responses(self) -> HttpClient {
        HttpClient { cuts_responses: true, ..self }
    }

    /// Returns [`OutboundError::paused`] instead of waiting for the end of a pause, for callers that must answer a client.
    #[must_use]
    pub fn failing_while_paused(self) -> HttpClient {
        HttpClient { fails_while_paused: true, ..self }
    }

    /// Applies the timeout only to the time without progress, for callers that upload large bodies.
    #[must_use]
    pub fn waiting_while_progressing(self) -> HttpClient {
        HttpClient { waits_while_progressing: true, clients: Mutex::default(), ..self }
    }

    /// Sends a request and reads the whole response, whatever its status is. This waits while the rule is paused, and the
    /// timeout begins afterwards.
    ///
    /// # Errors
    /// [`OutboundError`].
    pub async fn send(
        &self,
        request: Request<Bytes>,
        scope: Scope,
    ) -> Result<Response<Bytes>, OutboundError> {
        self.send_with(request, scope, std::future::ready(())).await
    }

    /// Like [`HttpClient::send`], but waits for `has_memory` before it reads more than the start of a large body. That wait counts
    /// towards the timeout.
    ///
    /// # Errors
    /// [`OutboundError`].
    pub async fn send_with(
        &self,
        request: Request<Bytes>,
        scope: Scope,
        has_memory: impl Future<Output = ()>,
    ) -> Result<Response<Bytes>, OutboundError> {
        if self.fails_while_paused && self.rule.is_paused() {
            return Err(OutboundError::paused());
        }
        self.rule.unpaused().await;
        let began = Instant::now();
        let mut has_memory = Some(has_memory);
        let request = reqwest::Request::try_from(request).map_err(|_| OutboundError::InvalidUrl)?;
        let client = self.client_for(request.url(), scope).await?;
        let unanswered = Unanswered { owner: self, client: Some(&client), began };
        let mut incoming = if self.waits_while_progressing {
            execute_while_progressing(&client, request, self.options.timeout, DRAIN_TIME_MAX).await?
        } else {
            client.execute(request).await?
        };
        unanswered.answered(incoming.remote_addr());
        let mut body = Vec::new();
        while let Some(chunk) = incoming.chunk().await? {
            let room = self.options.response_bytes_max - body.len();
            if chunk.len() > room && self.cuts_responses {
                body.extend_from_slice(&chunk[..room]);
                break;
            }
            if chunk.len() > room {
                return Err(OutboundError::TooLarge(self.options.response_bytes_max));
            }
            body.extend_from_slice(&chunk);
            if let Some(has_memory) = has_memory.take_if(|_| body.len() >= LARGE_BODY_BYTES) {
                let left = self.options.timeout.saturating_sub(began.elapsed());
                if tokio::time::timeout(left, has_memory).await.is_err() {
                    return Err(OutboundError::Failed(
                        "the node had no memory for the response in time".to_owned(),
                    ));
                }
            }
        }
        let mut response = Response::new(Bytes::from(body));
        *response.status_mut() = incoming.status();
        *response.headers_mut() = std::mem::take(incoming.headers_mut());
        Ok(response)
    }

    /// Checks what can be checked before a connection is made, and returns the client of the URL's route.
    async fn client_for(&self, url: &Url, scope: Scope) -> Result<Arc<Client>, OutboundError> {
        let host = url.host_str().filter(|_| matches!(url.scheme(), "http" | "https"));
        let (host, port) = host.zip(url.port_or_known_default()).ok_or(OutboundError::InvalidUrl)?;
        let ip = host.trim_matches(['[', ']']).parse::<IpAddr>().ok();
        if let Some(ip) = ip {
            self.rule.check(SocketAddr::new(ip, port), scope)?;
        }
        let is_loopback = host == "localhost" || ip.is_some_and(|ip| destination(ip).is_loopback());
        let uri: Uri = url.as_str().parse().map_err(|_| OutboundError::InvalidUrl)?;
        let proxy = self.proxies.intercept(&uri).filter(|_| !is_loopback);
        let route = if proxy.is_some() {
            if ip.is_none() {
                self.check_proxied_name(host, port, scope).await?;
            }
            Route::Proxied { is_https: url.scheme() == "https" }
        } else {
            Route::Direct { scope, port: if self.rule.is_internal_port(port) { port } else { 0 } }
        };
        if let Some(client) = self.clients.lock().get(&route) {
            return Ok(client.clone());
        }
        let client = Arc::new(self.build(&route, proxy.as_ref())?);
        Ok(self.clients.lock().entry(route).or_insert(client).clone())
    }

    /// The proxy may pick any address of the name, so all of them must be allowed.
    async fn check_proxied_name(&self, host: &str, port: u16, scope: Scope) -> Result<(), OutboundError> {
        let lookup = tokio::net::lookup_host((host, port));
        if self.rule.is_allowlist(scope) {
            let unknown = |error| {
                OutboundError::Failed(format!(
                    "cannot resolve {host} to check that its address is allowed: {error}"
                ))
            };
            lookup.await.map_err(unknown)?.try_for_each(|address| self.rule.check(address, scope))?;
        } else if let Ok(Ok(mut addresses)) = tokio::time::timeout(PROXIED_LOOKUP_TIMEOUT, lookup).await {
            addresses.try_for_each(|address| self.rule.check(address, scope))?;
        }
        Ok(())
    }

    fn build(&self, route: &Route, proxy: Option<&Intercept>) -> Result<Client, OutboundError> {
        let mut builder = Client::builder()
            .tls_backend_preconfigured(tls_config(self.authority.as_deref())?)
            .redirect(redirect::Policy::none())
            .no_proxy()
            .pool_max_idle_per_host(self.options.idle_connections_per_host)
            .pool_idle_timeout(IDLE_TIME_MAX)
            // reqwest divides this time among the addresses of a name.
            .connect_timeout(self.options.timeout.min(ADDRESS_TIMEOUT * 2))
            .user_agent("fleetline");
        if !self.waits_while_progressing {
            builder = builder.timeout(self.options.timeout);
        }
        if let Route::Direct { scope, port } = *route {
            let rotation = self.discarded.load(Ordering::Relaxed);
            let resolver = CheckingResolver {
                rule: self.rule.clone(),
                scope,
                port,
                rotation,
                preferred: self.preferred.clone(),
            };
            builder = builder.dns_resolver(Arc::new(resolver));
        }
        if let Some(found) = proxy {
            let mut proxy = Proxy::all(found.uri().to_string())?;
            if let Some(credentials) = found.basic_auth() {
                proxy = proxy.custom_http_auth(credentials.clone());
            }
            builder = builder.proxy(proxy);
        }
        Ok(builder.build()?)
    }
}

/// Gives reqwest only the addresses that the rule allows.
struct CheckingResolver {
    rule: Arc<AddressRule>,
    scope: Scope,
    port: u16,
    /// By how many places the addresses are rotated.
    rotation: usize,
    preferred: Arc<Mutex<VecDeque<IpAddr>>>,
}

impl Resolve for CheckingResolver {
    fn resolve(&self, name: Name) -> Resolving {
        let (rule, preferred) = (self.rule.clone(), self.preferred.lock().clone());
        let CheckingResolver { scope, port, rotation, .. } = *self;
        Box::pin(async move {
            let mut addresses = rule.resolve(name.as_str(), port, scope).await?;
            order(&mut addresses, rotation, &preferred);
            Ok(Box::new(addresses.into_iter()) as Addrs)
        })
    }
}

/// Puts the most recently preferred address first, and rotates the other addresses.
fn order(addresses: &mut [SocketAddr], rotation: usize, preferred: &VecDeque<IpAddr>) {
    addresses.rotate_left(rotation % addresses.len());
    addresses
        .sort_by_key(|address| preferred.iter().position(|ip| *ip == address.ip()).unwrap_or(usize::MAX));
}

#[cfg(test)]
mod tests;
