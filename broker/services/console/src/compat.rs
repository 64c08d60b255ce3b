//! The released way to call the console without a connection.

use std::net::{IpAddr, SocketAddr};

use bytes::Bytes;
use fleetline_access::route::Query;
use fleetline_hub::http::rest::RestRequest;
use fleetline_types::percent;
use http::{HeaderMap, Method, Request};

use crate::console::Console;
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
