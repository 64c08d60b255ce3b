//! Builds the requests to an authentication service, and sends them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use fleetline_runtime::outbound::{AddressRule, HttpClient, HttpOptions, OutboundError, Scope, Url};
use fleetline_settings::definitions::mqtt_auth_service::{AuthServiceSetting, FieldValue, RequestEncoding};
use http::{HeaderValue, Method, Request, Response, header};

use crate::clients::admission::Credentials;

const RESPONSE_BYTES_MAX: usize = 256 << 10;

/// Sends requests. Tests replace the network with this.
#[async_trait]
pub(super) trait Transport: Send + Sync {
    async fn call(&self, request: Request<Bytes>) -> Result<Response<Bytes>, OutboundError>;
}

#[async_trait]
impl Transport for HttpClient {
    async fn call(&self, request: Request<Bytes>) -> Result<Response<Bytes>, OutboundError> {
        self.send(request, Scope::Standard).await
    }
}

/// The HTTP client for a service.
pub(super) fn http_client(rule: Arc<AddressRule>, setting: &AuthServiceSetting) -> Arc<dyn Transport> {
    let options = HttpOptions {
        timeout: Duration::from_secs(setting.timeout_seconds.into()),
        response_bytes_max: RESPONSE_BYTES_MAX,
        idle_connections_per_host: setting.max_requests as usize,
    };
    let client = HttpClient::new(rule, options).failing_while_paused();
    let client = if setting.authority.is_empty() { client } else { client.trusting(&setting.authority) };
    Arc::new(client)
}

/// Splits the value of a header into constants and placeholders. An unknown placeholder is a constant.
fn header_parts(mut rest: &str) -> impl Iterator<Item = FieldValue<'_>> {
    std::iter::from_fn(move || {
        let end = match rest.find("${") {
            Some(0) => rest.find('}').map(|at| at + 1),
            start => start,
        };
        let (part, after) = rest.split_at(end.unwrap_or(rest.len()));
        rest = after;
        (!part.is_empty()).then(|| FieldValue::parse(part).unwrap_or(FieldValue::Constant(part)))
    })
}

/// Whether the requests may contain the client's address.
pub(in crate::clients) fn sends_address(setting: &AuthServiceSetting) -> bool {
    let Some(fields) = setting.request_fields() else { return true };
    let headers = setting.headers.values().flat_map(|value| header_parts(value));
    fields.into_iter().map(|(_, value)| value).chain(headers).any(|value| value == FieldValue::Address)
}

/// The request for a client. The error quotes neither the URL nor the credentials.
pub(super) fn request(setting: &AuthServiceSetting, client: &Credentials) -> Result<Request<Bytes>, String> {
    let address = client.address.to_string();
    let text_of = |value| match value {
        FieldValue::Constant(text) => text,
        FieldValue::UserName => client.name.as_str(),
        FieldValue::Password => client.password.as_str(),
        FieldValue::ClientId => client.client_id.as_str(),
        FieldValue::Address => address.as_str(),
        FieldValue::CommonName => client.common_name.as_str(),
    };
    let fields = setting.request_fields().ok_or("a field of the request has an unknown placeholder")?;
    let fields: BTreeMap<&str, &str> =
        fields.into_iter().map(|(name, value)| (name, text_of(value))).collect();
    let mut url = Url::parse(&setting.url).map_err(|_| "the URL is not valid")?;
    let mut request = Request::builder().header(header::ACCEPT, "application/json");
    let body = match setting.encoding {
        RequestEncoding::Json => {
            request = request.method(Method::POST).header(header::CONTENT_TYPE, "application/json");
            serde_json::to_string(&fields).map_err(|error| error.to_string())?
        }
        RequestEncoding::Form => {
            let content_type = "application/x-www-form-urlencoded";
            request = request.method(Method::POST).header(header::CONTENT_TYPE, content_type);
            let mut form = url.clone();
            form.query_pairs_mut().clear().extend_pairs(fields);
            form.query().unwrap_or_default().to_owned()
        }
        RequestEncoding::Query => {
            url.query_pairs_mut().extend_pairs(fields);
            String::new()
        }
    };
    for (name, value) in &setting.headers {
        // A server removes spaces at the ends of a header, so it would check another name than the client's.
        let is_intact =
            |part| matches!(part, FieldValue::Constant(_)) || text_of(part).trim_ascii() == text_of(part);
        let text: String = header_parts(value).map(text_of).collect();
        let filled = HeaderValue::try_from(text).ok().filter(|_| header_parts(value).all(is_intact));
        let mut filled =
            filled.ok_or_else(|| format!("the credentials can't be sent in the header {name}"))?;
        filled.set_sensitive(true);
        request = request.header(name.as_str(), filled);
    }
    if !setting.token.is_empty() {
        request = request.header(header::AUTHORIZATION, format!("Bearer {}", setting.token));
    }
    request
        .uri(url.as_str())
        .body(Bytes::from(body))
        .map_err(|error| format!("the request is not valid: {error}"))
}
