//! Sign-in with the hub's OIDC provider. These are the only queries that need no token.
//!
//! | request | body and response |
//! |---|---|
//! | `GET sign-in` | `{"issuer", "setting"}`: the provider's host or `null`, and the version that a link's token needs |
//! | `POST sign-in` | `{"ticket", "page"}`: `{"url"}`, where the browser must go |
//! | `POST sign-in/code` | `{"ticket", "page", "state", "code"}`: `{"token", "renewal"}` |
//! | `POST sign-in/renew` | `{"renewal"}`: `{"token", "renewal"}` |
//!
//! `token` is for all other queries. `renewal` is `null` if the session can't be renewed. The last two requests call the
//! provider, so only a few run at a time. A wrong code counts as a failed sign-in.

use fleetline_access::audit;
use fleetline_access::oidc::flow::{Attempt, FlowError, Session, begin, complete, renew};
use fleetline_access::settings::AccessSettings as _;
use fleetline_hub::http::rest::{RestError, RestRequest};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::console::Console;
use crate::error;
use crate::reply::Reply;

const TOO_MANY: &str = "too many users are signing in";

#[derive(Deserialize)]
struct Begin {
    ticket: String,
    page: String,
}

#[derive(Deserialize)]
struct Finish {
    ticket: String,
    page: String,
    state: String,
    code: String,
}

#[derive(Deserialize)]
struct Renew {
    renewal: String,
}

/// Whether a path below `/console/api/` is a sign-in route.
pub(crate) fn is_one(rest: &str) -> bool {
    ["sign-in", "sign-in/code", "sign-in/renew"].contains(&rest)
}

/// `GET sign-in`.
pub(crate) fn provider(console: &Console) -> Value {
    let settings = console.devices.settings();
    let sign_in = &settings.sign_in;
    let is_on = !sign_in.issuer.is_empty() && !sign_in.client_id.is_empty();
    let host = sign_in.issuer.split('/').nth(2).filter(|_| is_on);
    json!({ "issuer": host, "setting": settings.versions().sign_in })
}

/// `POST sign-in`.
pub(crate) async fn start(console: &Console, call: &RestRequest) -> Result<Value, RestError> {
    let (settings, now_ms) = (console.devices.settings(), console.devices.credential_time_ms());
    let Begin { ticket, page } = super::body(call)?;
    let attempt = Attempt { ticket: &ticket, page: &page };
    let url = begin(&settings, now_ms, attempt).await.map_err(flow_error)?;
    Ok(json!({ "url": url }))
}

/// `POST sign-in/code`.
pub(crate) async fn finish(console: &Console, call: &RestRequest) -> Result<Reply, RestError> {
    let (settings, now_ms) = (console.devices.settings(), console.devices.credential_time_ms());
    let Finish { ticket, page, state, code } = super::body(call)?;
    let attempt = Attempt { ticket: &ticket, page: &page };
    let _permit = console.codes.try_acquire().map_err(|_| error::busy(TOO_MANY))?;
    let session = complete(&settings, now_ms, attempt, &state, &code).await;
    if matches!(session, Err(FlowError::Refused)) {
        console.failed(call.peer().address.ip());
    }
    reply(session)
}

/// `POST sign-in/renew`.
pub(crate) async fn renew_session(console: &Console, call: &RestRequest) -> Result<Reply, RestError> {
    let (settings, now_ms) = (console.devices.settings(), console.devices.credential_time_ms());
    let Renew { renewal } = super::body(call)?;
    let _permit = console.codes.try_acquire().map_err(|_| error::busy(TOO_MANY))?;
    reply(renew(&settings, now_ms, &renewal).await)
}

/// The audit log gets the user's name, also if the user has no role.
fn reply(session: Result<Session, FlowError>) -> Result<Reply, RestError> {
    let (name, reply) = match session {
        Ok(Session { person, token, renewal }) => {
            (person.name, Reply::json(&json!({ "token": token, "renewal": renewal })))
        }
        Err(FlowError::NoRole(name)) => (name.clone(), Reply::error(flow_error(FlowError::NoRole(name)))),
        Err(error) => return Err(flow_error(error)),
    };
    Ok(reply.by(audit::CallerName(format!("person {name}"))))
}

fn flow_error(error: FlowError) -> RestError {
    match error {
        FlowError::Off => error::absent("OIDC provider"),
        FlowError::Invalid(text) => RestError::invalid(text),
        FlowError::Away => error::busy("the OIDC provider is unreachable"),
        FlowError::Refused => error::unauthorized(),
        FlowError::NoRole(_) => RestError::forbidden(error.to_string()),
    }
}
