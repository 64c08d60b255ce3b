//! A request to the console.

use std::borrow::Cow;
use std::net::IpAddr;

use bytes::Bytes;
use fleetline_types::percent;
use http::{HeaderMap, Method, header};

use crate::error::ConsoleError;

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

impl Call {
    /// The first value of a parameter of the query, decoded.
    pub(crate) fn parameter(&self, name: &str) -> Option<String> {
        let pairs = self.query.split('&').map(|part| part.split_once('=').unwrap_or((part, "")));
        let (_, value) = pairs.into_iter().find(|(found, _)| *found == name)?;
        percent::decode(&value.replace('+', "%20")).ok().map(Cow::into_owned)
    }

    /// A parameter that is a number; `default` if it is absent, and at most `max`.
    pub(crate) fn number(&self, name: &str, default: usize, max: usize) -> Result<usize, ConsoleError> {
        match self.parameter(name) {
            None => Ok(default),
            Some(text) => match text.parse::<usize>() {
                Ok(number) => Ok(number.clamp(1, max)),
                Err(_) => Err(ConsoleError::Invalid(format!("{name} is not a number"))),
            },
        }
    }

    pub(crate) fn token(&self) -> Option<&str> {
        let value = self.headers.get(header::AUTHORIZATION)?.to_str().ok()?;
        let (scheme, token) = value.split_once(' ')?;
        scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
    }
}
