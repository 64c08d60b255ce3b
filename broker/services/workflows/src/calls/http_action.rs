//! Sends the HTTP requests of steps through the node's outbound client.
//!
//! Invariants:
//! 1. A host that comes from a run's data, or from a polled `Location`, must be public or listed in `outbound_networks`.
//! 2. A step's credentials and headers go only to the origin of its own URL.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use fleetline_expression::Value;
use fleetline_outbound::{AddressRule, HttpClient, HttpOptions, OutboundError, Scope, Url};
use fleetline_types::percent::decode_lenient;
use fleetline_workflow::connectors::{IDENTITY_CONNECTION, OAuth};
use http::header::AUTHORIZATION;
use http::{HeaderMap, Method, Request};

use super::content;
use super::oauth::{Grant, Tokens};
use super::outcome::{Failure, Outcome};
use super::request::{self, set_header};
use crate::engine::ResponseMemory;

/// How long one request, or one conversation with a mail server, may take.
pub(super) const TIMEOUT: Duration = Duration::from_secs(120);
/// The largest response body.
pub(super) const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// A request that an `Http` action describes.
pub(super) struct HttpCall {
    /// `inputs.uri`.
    pub(super) url: Url,
    pub(super) inputs: Value,
    /// The `x-ms-…` headers that identify the step.
    pub(super) step_headers: HeaderMap,
    pub(super) is_host_computed: bool,
    /// The `Location` of a 202 response or the link to the next page, to get instead of sending the request.
    pub(super) location: Option<String>,
}

/// The HTTP client of all workflows on one node.
pub(super) struct Web {
    client: HttpClient,
    tokens: Tokens,
}

impl Web {
    pub(super) fn new(rule: Arc<AddressRule>) -> Web {
        let options = HttpOptions {
            timeout: TIMEOUT,
            response_bytes_max: RESPONSE_BYTES_MAX,
            idle_connections_per_host: 64,
        };
        Web { client: HttpClient::new(rule, options), tokens: Tokens::default() }
    }

    /// Sends the request of an `Http` action, or polls for its result. `identity` stands in for a managed identity.
    pub(super) async fn call(
        &self,
        call: HttpCall,
        identity: Option<&OAuth>,
        memory: &ResponseMemory,
    ) -> Outcome {
        let HttpCall { mut url, ref inputs, step_headers: mut headers, .. } = call;
        let scope = if call.is_host_computed { Scope::PublicOrListed } else { Scope::Standard };
        let login = take_login(&mut url);
        let mut request = if let Some(location) = &call.location {
            let next = url
                .join(location)
                .map_err(|_| Failure::invalid("the Location of the response is not a valid URL"))?;
            if next.origin() != url.origin() {
                return self.send(&next, Request::default(), Scope::PublicOrListed, memory).await;
            }
            url = next;
            request::add_headers(&mut headers, inputs)?;
            request::with_body(Method::GET, headers, &Value::Null)?
        } else {
            let query = request::query(url.query(), inputs)?;
            url.set_query(query.as_deref());
            request::from_inputs(inputs, Method::GET, headers)?
        };
        let (authorization, grant) = match credentials(&inputs["authentication"], identity, scope)? {
            Credentials::None => (login, None),
            Credentials::Header(value) => (Some(value), None),
            Credentials::Token(grant) => (Some(format!("Bearer {}", self.token(&grant).await?)), Some(grant)),
        };
        if let Some(value) = authorization {
            set_header(request.headers_mut(), AUTHORIZATION.as_str(), &value)?;
        }
        let outputs = self.send(&url, request, scope, memory).await?;
        if let Some(grant) = grant.filter(|_| outputs["statusCode"].as_i64() == Some(401)) {
            self.forget_token(&grant);
        }
        Ok(outputs)
    }

    /// A cached or new access token.
    pub(super) async fn token(&self, grant: &Grant) -> Result<String, Failure> {
        self.tokens.get(&self.client, grant).await
    }

    /// Drops a token that a server has rejected.
    pub(super) fn forget_token(&self, grant: &Grant) {
        self.tokens.forget(grant);
    }

    async fn send(
        &self,
        url: &Url,
        mut request: Request<Bytes>,
        scope: Scope,
        memory: &ResponseMemory,
    ) -> Outcome {
        *request.uri_mut() = url.as_str().parse().map_err(|_| OutboundError::InvalidUrl)?;
        let response =
            self.client.send_with(request, scope, memory.before_reading(RESPONSE_BYTES_MAX)).await?;
        content::parse(response, RESPONSE_BYTES_MAX, memory).await
    }
}

enum Credentials {
    None,
    Header(String),
    Token(Box<Grant>),
}

fn credentials(
    authentication: &Value,
    identity: Option<&OAuth>,
    scope: Scope,
) -> Result<Credentials, Failure> {
    if authentication.is_null() {
        return Ok(Credentials::None);
    }
    let text = |name: &str| authentication[name].to_text();
    Ok(match text("type").to_ascii_lowercase().as_str() {
        "none" => Credentials::None,
        "basic" => Credentials::Header(basic(text("username").as_bytes(), text("password").as_bytes())),
        "raw" if authentication["value"].is_null() => {
            Credentials::Header(format!("{} {}", text("scheme"), text("parameter")))
        }
        "raw" => Credentials::Header(text("value").into_owned()),
        "activedirectoryoauth" => Credentials::Token(Grant::of_directory(authentication, scope)?.into()),
        "managedserviceidentity" => {
            let client = identity.ok_or_else(|| {
                let message =
                    format!("a managed identity needs the connection {IDENTITY_CONNECTION} of kind oauth");
                Failure::permanent("InvalidConnection", message)
            })?;
            Credentials::Token(Grant::of_connection(client, &text("audience"))?.into())
        }
        _ => {
            let message =
                "authentication.type must be Basic, Raw, ActiveDirectoryOAuth or ManagedServiceIdentity";
            return Err(Failure::invalid(message));
        }
    })
}

/// Removes `user:password@` from a URL, and returns it as the value of `Authorization`.
fn take_login(url: &mut Url) -> Option<String> {
    if url.username().is_empty() && url.password().is_none() {
        return None;
    }
    let login = basic(&decode_lenient(url.username()), &decode_lenient(url.password().unwrap_or_default()));
    url.set_password(None).and(url.set_username("")).ok()?;
    Some(login)
}

fn basic(user: &[u8], password: &[u8]) -> String {
    format!("Basic {}", BASE64.encode([user, password].join(&b':')))
}

#[cfg(test)]
mod tests {
    use fleetline_hub::memory_pool::MemoryPool;
    use serde_json::json;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;
    use crate::engine::RunResponses;

    /// Answers one request, and returns its head.
    async fn serve(listener: &TcpListener) -> String {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap().into());
        }
        stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
        head
    }

    #[tokio::test]
    async fn a_poll_takes_credentials_only_to_the_origin_of_its_step() {
        let web = Web::new(Arc::new(AddressRule::new("127.0.0.1", &[]).unwrap()));
        let own = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let other = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = |listener: &TcpListener| format!("http://{}/", listener.local_addr().unwrap());
        let inputs = json!({
            "headers": { "x-key": "s3cret" },
            "cookie": "s3cret",
            "authentication": { "type": "Raw", "value": "s3cret" },
        });
        for (polled, secrets) in [(&own, 3), (&other, 0)] {
            let call = HttpCall {
                url: url(&own).parse().unwrap(),
                inputs: Value::from(&inputs),
                step_headers: HeaderMap::new(),
                is_host_computed: true,
                location: Some(url(polled)),
            };
            let memory = RunResponses::new(MemoryPool::default()).for_call();
            let (head, _) =
                tokio::join!(serve(polled), async { web.call(call, None, &memory).await.unwrap() });
            assert_eq!(head.matches("s3cret").count(), secrets, "{head}");
        }
    }
}
