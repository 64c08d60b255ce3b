//! The caller of an HTTP request, and the audit trail of a request.

use std::net::IpAddr;
use std::sync::Arc;

use http::{HeaderMap, StatusCode, header};

use crate::audit::{Audit, AuditEvent, Outcome};
use crate::decision::AuditTrail;
use crate::login::claimed_name;
use crate::peer::ShownCertificate;
use crate::route::{Found, Query};

/// The ID of a request, which the HTTP front end puts into the request's extensions for a service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequestId(pub String);

/// The value of the `Authorization` header. A value that isn't text counts as a malformed token.
pub fn token(headers: &HeaderMap) -> Option<&str> {
    headers.get(header::AUTHORIZATION).map(|value| value.to_str().unwrap_or("unreadable"))
}

/// Where a request comes from.
#[derive(Clone, Copy)]
pub struct Origin<'a> {
    /// The request's headers.
    pub headers: &'a HeaderMap,
    /// The client's address.
    pub address: IpAddr,
    /// The client's certificate.
    pub certificate: Option<&'a ShownCertificate>,
    /// The request's ID.
    pub request_id: &'a str,
}

fleetline_types::debug_without_secrets!(Origin<'_> { address, request_id });

/// The audit trail that a request's route declares.
pub fn audit_trail<H>(
    log: Arc<Audit>,
    now_ms: u64,
    found: &Found<H>,
    query: &Query,
    origin: Origin<'_>,
) -> AuditTrail {
    let Some(audited) = found.route.audit else { return AuditTrail::default() };
    AuditTrail::new(log, now_ms, || {
        let resolve =
            |part: &'static str| match part.strip_prefix('{').and_then(|part| part.strip_suffix('}')) {
                Some(name) => found.params.find(name).or_else(|| query.form(name)).unwrap_or_default(),
                None => part,
            };
        let parts: Vec<&str> = match audited.object {
            Some(template) => template.split('/').map(resolve).collect(),
            None => found.params.values().collect(),
        };
        AuditEvent {
            kind: audited.kind,
            caller: claimed_name(token(origin.headers), origin.certificate),
            address: origin.address,
            action: audited.action,
            object: parts.join("/"),
            request: origin.request_id.to_owned(),
        }
    })
}

/// The outcome that a response's status stands for.
pub fn outcome(status: StatusCode) -> Outcome {
    match status {
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => Outcome::Refused,
        status if status.is_client_error() => Outcome::Failed,
        // Only the response's text says whether the change may have happened.
        status if status.is_server_error() => Outcome::Unknown,
        _ => Outcome::Done,
    }
}
