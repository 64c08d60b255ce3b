//! The released ways to call the console without a connection, and to make sign-in links.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;
use fleetline_access::console_token;
use fleetline_access::route::Query;
use fleetline_hub::http::rest::RestRequest;
use fleetline_types::percent;
use http::{HeaderMap, Method, Request};

use crate::console::Console;
use crate::error::SignInError;
use crate::reply::Reply;
use crate::routes;

/// A complete request.
#[derive(Clone)]
pub struct Call {
    /// Its method.
    pub method: Method,
    /// Its raw path, without the query.
    pub path: String,
    /// Its raw query string.
    pub query: String,
    /// Its headers.
    pub headers: HeaderMap,
    /// Its body; empty for methods that take none.
    pub body: Bytes,
    /// The client's address.
    pub address: IpAddr,
}

fleetline_types::debug_without_secrets!(Call { method, path, address });

impl Console {
    /// Answers a request whose body has been read.
    pub async fn respond(&self, call: &Call) -> Reply {
        // The path may have characters that a URI must escape.
        let mut path = String::new();
        for byte in call.path.bytes() {
            match byte {
                b'/' | b'%' => path.push(char::from(byte)),
                _ => percent::push(&mut path, byte),
            }
        }
        let address = SocketAddr::new(call.address, 0);
        let mut request =
            RestRequest::buffered(self.devices.clone(), address, Request::new(call.body.clone()));
        request.method = call.method.clone();
        request.uri = path.parse().unwrap_or_default();
        request.query = Query::parse(&call.query);
        request.headers = call.headers.clone();
        routes::respond(self, request).await
    }
}

/// A token for the console. `key` is Base64, and `now_secs` counts from 1970. A `ttl` above
/// [`TOKEN_TTL_MAX`](crate::limits::TOKEN_TTL_MAX) is reduced to that limit.
pub fn sign_in_token(policy: &str, key: &str, ttl: Duration, now_secs: u64) -> Result<String, SignInError> {
    console_token::sign(policy, key, ttl, now_secs).ok_or(SignInError::Key)
}

/// A link that opens the console and signs the user in, for the CLI. `base` is the node's URL
/// (`https://host:port`).
pub fn sign_in_url(
    base: &str,
    policy: &str,
    key: &str,
    ttl: Duration,
    now_secs: u64,
) -> Result<String, SignInError> {
    let token = sign_in_token(policy, key, ttl, now_secs)?;
    Ok(format!("{}/{}", base.trim_end_matches('/'), console_token::sign_in_path(&token)))
}
