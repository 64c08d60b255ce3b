//! Gives `object_store` an HTTP client that has the node's outbound TLS configuration, and that times out only without progress.
//!
//! The library's own client can do neither, so its options are applied here. The operator chooses the store, so the address rule
//! doesn't apply.

use std::error::Error;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fleetline_outbound::{OutboundError, execute_while_progressing, tls_config};
use fleetline_values::parse_bool;
use http_body_util::BodyExt;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody,
    HttpService,
};
use object_store::{ClientConfigKey as Key, ClientOptions};
use rand::seq::SliceRandom;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::{Certificate, NoProxy, Proxy};

use super::retrying::RetryLimits;

/// How long a request may be without progress, unless `AWS_READ_TIMEOUT` or `AZURE_READ_TIMEOUT` is set.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Creates the HTTP clients of a store that the operator has configured.
#[derive(Clone, Debug)]
pub(super) struct Connector(pub(super) RetryLimits);

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = Client::new(options, self.0.drain_max)
            .map_err(|source| object_store::Error::Generic { store: "HTTP client", source })?;
        Ok(HttpClient::new(client))
    }
}

#[derive(Debug)]
struct Client {
    http: reqwest::Client,
    idle: Duration,
    drain_max: Duration,
}

impl Client {
    fn new(options: &ClientOptions, drain_max: Duration) -> Result<Client, Box<dyn Error + Send + Sync>> {
        let text = |key: Key| options.get_config_value(&key);
        let duration = |key: Key| text(key).as_deref().map(humantime::parse_duration).transpose();
        let is_set = |key: Key| text(key).map_or(Ok(false), |text| parse_bool(&text));
        let mut builder = reqwest::Client::builder()
            .https_only(!is_set(Key::AllowHttp)?)
            .user_agent(text(Key::UserAgent).unwrap_or_else(|| "fleetline".to_owned()))
            // A decompressed object would differ from its `Content-Length`.
            .no_gzip()
            .no_brotli()
            .no_zstd()
            .no_deflate();
        let mut proxy_ca = None;
        if let Some(url) = text(Key::ProxyUrl) {
            let excluded = text(Key::ProxyExcludes).and_then(|hosts| NoProxy::from_string(&hosts));
            builder = builder.proxy(Proxy::all(url)?.no_proxy(excluded));
            proxy_ca =
                text(Key::ProxyCaCertificate).map(|pem| Certificate::from_pem(pem.as_bytes())).transpose()?;
        }
        builder = if is_set(Key::AllowInvalidCertificates)? {
            builder.tls_danger_accept_invalid_certs(true)
        } else if is_set(Key::NoSystemCertificates)? {
            builder.tls_certs_only(proxy_ca)
        } else if proxy_ca.is_some() {
            builder.tls_certs_merge(proxy_ca)
        } else {
            let mut tls = tls_config(None)?;
            tls.alpn_protocols = offered_protocols(is_set(Key::Http1Only)?, is_set(Key::Http2Only)?);
            builder.tls_backend_preconfigured(tls)
        };
        if is_set(Key::Http2Only)? {
            builder = builder.http2_prior_knowledge();
        } else if is_set(Key::Http1Only)? {
            builder = builder.http1_only();
        }
        builder = builder
            .http2_keep_alive_interval(duration(Key::Http2KeepAliveInterval)?)
            .http2_keep_alive_while_idle(is_set(Key::Http2KeepAliveWhileIdle)?)
            .http2_max_frame_size(text(Key::Http2MaxFrameSize).map(|size| size.parse::<u32>()).transpose()?);
        if let Some(timeout) = duration(Key::Http2KeepAliveTimeout)? {
            builder = builder.http2_keep_alive_timeout(timeout);
        }
        if is_set(Key::RandomizeAddresses)? {
            builder = builder.dns_resolver(Arc::new(ShufflingResolver));
        }
        if let Some(timeout) = duration(Key::Timeout)? {
            builder = builder.timeout(timeout);
        }
        if let Some(timeout) = duration(Key::ConnectTimeout)? {
            builder = builder.connect_timeout(timeout);
        }
        if let Some(timeout) = duration(Key::PoolIdleTimeout)? {
            builder = builder.pool_idle_timeout(timeout);
        }
        if let Some(count) = text(Key::PoolMaxIdlePerHost) {
            builder = builder.pool_max_idle_per_host(count.parse()?);
        }
        let idle = duration(Key::ReadTimeout)?.unwrap_or(IDLE_TIMEOUT);
        Ok(Client { http: builder.build()?, idle, drain_max })
    }
}

/// The protocols for ALPN. reqwest adds none to a TLS configuration that it is given.
fn offered_protocols(is_http1_only: bool, is_http2_only: bool) -> Vec<Vec<u8>> {
    match (is_http1_only, is_http2_only) {
        (_, true) => vec![b"h2".to_vec()],
        (true, false) => vec![b"http/1.1".to_vec()],
        (false, false) => vec![b"h2".to_vec(), b"http/1.1".to_vec()],
    }
}

/// Spreads connections over the addresses of a store.
struct ShufflingResolver;

impl Resolve for ShufflingResolver {
    fn resolve(&self, name: Name) -> Resolving {
        Box::pin(async move {
            let mut addresses: Vec<SocketAddr> = tokio::net::lookup_host((name.as_str(), 0)).await?.collect();
            addresses.shuffle(&mut rand::rng());
            Ok(Box::new(addresses.into_iter()) as Addrs)
        })
    }
}

#[async_trait]
impl HttpService for Client {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let request = request.map(|body| match body.as_bytes().cloned() {
            Some(bytes) => reqwest::Body::from(bytes),
            None => reqwest::Body::wrap(body),
        });
        let request = reqwest::Request::try_from(request)
            .map_err(|error| HttpError::new(HttpErrorKind::Unknown, error.without_url()))?;
        let response = execute_while_progressing(&self.http, request, self.idle, self.drain_max)
            .await
            .map_err(failed)?;
        let response = http::Response::<reqwest::Body>::from(response);
        Ok(response.map(|body| HttpResponseBody::new(body.map_err(interrupted))))
    }
}

/// A failed request may be repeated, unless the store's certificate was refused.
fn failed(error: OutboundError) -> HttpError {
    let is_permanent = error.is_certificate_refused();
    HttpError::new(if is_permanent { HttpErrorKind::Unknown } else { HttpErrorKind::Request }, error)
}

fn interrupted(error: reqwest::Error) -> HttpError {
    HttpError::new(HttpErrorKind::Interrupted, OutboundError::from(error))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An option that is ignored would accept any value.
    #[test]
    fn the_options_of_the_library_are_read() {
        let connector = Connector(RetryLimits::DEVICE);
        connector.connect(&ClientOptions::new()).unwrap();
        for key in [
            Key::AllowHttp,
            Key::AllowInvalidCertificates,
            Key::ConnectTimeout,
            Key::Http1Only,
            Key::Http2KeepAliveInterval,
            Key::Http2KeepAliveTimeout,
            Key::Http2KeepAliveWhileIdle,
            Key::Http2MaxFrameSize,
            Key::Http2Only,
            Key::NoSystemCertificates,
            Key::PoolIdleTimeout,
            Key::PoolMaxIdlePerHost,
            Key::RandomizeAddresses,
            Key::ReadTimeout,
            Key::Timeout,
        ] {
            assert!(connector.connect(&ClientOptions::new().with_config(key, "perhaps")).is_err(), "{key:?}");
        }
    }

    /// `Http1Only` is on by default, and stays on when only `Http2Only` is set.
    #[test]
    fn http2_is_offered_on_request() {
        assert_eq!(offered_protocols(true, false), [b"http/1.1".to_vec()]);
        assert_eq!(offered_protocols(true, true), [b"h2".to_vec()]);
        assert_eq!(offered_protocols(false, false).len(), 2);
    }
}
