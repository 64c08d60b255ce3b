//! Gives `object_store` an HTTP client with the node's outbound TLS configuration.
//!
//! The library's own client can't take that configuration. It is used only if the operator has set a variable that this client
//! doesn't have, such as `AWS_ALLOW_INVALID_CERTIFICATES`. The operator chooses the store, so the address rule doesn't apply.

use fleetline_values::parse_bool;
use object_store::client::{HttpClient, HttpConnector, ReqwestConnector};
use object_store::{ClientConfigKey as Key, ClientOptions};

/// The options that only the library's client has.
const LIBRARY_OPTIONS: [Key; 8] = [
    Key::AllowInvalidCertificates,
    Key::NoSystemCertificates,
    Key::ProxyUrl,
    Key::Http1Only,
    Key::Http2Only,
    Key::PoolIdleTimeout,
    Key::PoolMaxIdlePerHost,
    Key::UserAgent,
];

/// Creates the HTTP clients of a store that the operator has configured.
#[derive(Debug)]
pub(super) struct Connector;

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let defaults = ClientOptions::default();
        if LIBRARY_OPTIONS.iter().any(|key| options.get_config_value(key) != defaults.get_config_value(key)) {
            return ReqwestConnector::default().connect(options);
        }
        let client = client(options)
            .map_err(|source| object_store::Error::Generic { store: "HTTP client", source })?;
        Ok(HttpClient::new(client))
    }
}

fn client(options: &ClientOptions) -> Result<reqwest::Client, Box<dyn std::error::Error + Send + Sync>> {
    let duration =
        |key: Key| options.get_config_value(&key).as_deref().map(humantime::parse_duration).transpose();
    let mut builder = reqwest::Client::builder()
        .tls_backend_preconfigured(fleetline_outbound::tls_config(None)?)
        .https_only(
            !options.get_config_value(&Key::AllowHttp).is_some_and(|text| parse_bool(&text).unwrap_or(false)),
        )
        .user_agent("fleetline")
        // A decompressed object would differ from its `Content-Length`.
        .no_gzip()
        .no_brotli()
        .no_zstd()
        .no_deflate();
    if let Some(timeout) = duration(Key::Timeout)? {
        builder = builder.timeout(timeout);
    }
    if let Some(timeout) = duration(Key::ConnectTimeout)? {
        builder = builder.connect_timeout(timeout);
    }
    if let Some(timeout) = duration(Key::ReadTimeout)? {
        builder = builder.read_timeout(timeout);
    }
    Ok(builder.build()?)
}
