//! POSTs to the user's upstream endpoints, through the node's outbound HTTP client.
//!
//! The caller limits how many requests run at a time.

use std::sync::Arc;

use bytes::Bytes;
use fleetline_outbound::{AddressRule, HttpClient, HttpOptions, OutboundError, Scope};
use http::Request;
use http::header::{CONTENT_TYPE, USER_AGENT};
use thiserror::Error;

use crate::limits::RealtimeLimits;

/// Why an upstream gave no response.
#[derive(Debug, Error)]
pub(crate) enum UpstreamError {
    #[error("invalid URL or header: {0}")]
    Request(#[from] http::Error),
    #[error(transparent)]
    Outbound(#[from] OutboundError),
}

/// The scope that `internalUpstreams` in the setting `signalr` stands for.
pub(crate) fn scope(internal_upstreams: Option<bool>) -> Scope {
    match internal_upstreams {
        None => Scope::Standard,
        Some(true) => Scope::WithLinkLocal,
        Some(false) => Scope::PublicOnly,
    }
}

/// The client for upstreams.
pub(crate) struct Upstream(HttpClient);

impl Upstream {
    pub(crate) fn new(rule: Arc<AddressRule>, limits: &RealtimeLimits) -> Upstream {
        let options = HttpOptions {
            timeout: limits.upstream_wait,
            response_bytes_max: limits.upstream_reply_max,
            idle_connections_per_host: limits.upstream_idle_max,
        };
        Upstream(HttpClient::new(rule, options).failing_while_paused())
    }

    /// Posts a body and returns the status and body of the response.
    pub(crate) async fn post(
        &self,
        url: &str,
        scope: Scope,
        headers: Vec<(&'static str, String)>,
        (content_type, body): (&'static str, Vec<u8>),
    ) -> Result<(u16, Bytes), UpstreamError> {
        let mut request =
            Request::post(url).header(CONTENT_TYPE, content_type).header(USER_AGENT, "fleetline-realtime");
        for (name, value) in headers {
            request = request.header(name, value.as_bytes());
        }
        let response = self.0.send(request.body(Bytes::from(body))?, scope).await?;
        Ok((response.status().as_u16(), response.into_body()))
    }
}
