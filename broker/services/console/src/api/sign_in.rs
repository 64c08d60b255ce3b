//! Sign-in with the hub's OIDC provider. These are the only queries that need no token.
//!
//! | request | body and response |
//! |---|---|
//! | `GET sign-in` | `{"issuer": "login.example.com"}`, with `null` if OIDC is off |
//! | `POST sign-in` | `{"ticket", "page"}`: `{"url"}`, where the browser must go |
//! | `POST sign-in/code` | `{"ticket", "page", "state", "code"}`: `{"token", "renewal"}` |
//! | `POST sign-in/renew` | `{"renewal"}`: `{"token", "renewal"}` |
//!
//! `token` is for all other queries. `renewal` is `null` if the session can't be renewed. The last two requests call the
//! provider, so only a few run at a time. A wrong code counts as a failed sign-in.

use fleetline_access::audit;
use fleetline_access::oidc::flow::{Attempt, FlowError, Session, begin, complete, renew};
use http::Method;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::call::Call;
use crate::console::Console;
use crate::error::ConsoleError;
use crate::reply::Reply;

const TOO_MANY: ConsoleError = ConsoleError::Busy("too many users are signing in");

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

/// Answers a sign-in route.
pub(crate) async fn answer(console: &Console, call: &Call, rest: &str) -> Result<Reply, ConsoleError> {
    let settings = console.devices.settings();
    let now_ms = console.devices.credential_time_ms();
    let get = call.method == Method::GET;
    let post = call.method == Method::POST;
    match [rest] {
        ["sign-in"] if get => {
            let sign_in = &settings.sign_in;
            let is_on = !sign_in.issuer.is_empty() && !sign_in.client_id.is_empty();
            let host = sign_in.issuer.split('/').nth(2).filter(|_| is_on);
            Ok(Reply::json(&json!({ "issuer": host })))
        }
        ["sign-in"] if post => {
            let Begin { ticket, page } = read(call)?;
            let attempt = Attempt { ticket: &ticket, page: &page };
            let url = begin(&settings, now_ms, attempt).await?;
            Ok(Reply::json(&json!({ "url": url })))
        }
        ["sign-in/code"] if post => {
            let Finish { ticket, page, state, code } = read(call)?;
            let attempt = Attempt { ticket: &ticket, page: &page };
            let _permit = console.codes.try_acquire().map_err(|_| TOO_MANY)?;
            let session = complete(&settings, now_ms, attempt, &state, &code).await;
            if matches!(session, Err(FlowError::Refused)) {
                console.failed(call.address);
            }
            reply(session)
        }
        ["sign-in/renew"] if post => {
            let Renew { renewal } = read(call)?;
            let _permit = console.codes.try_acquire().map_err(|_| TOO_MANY)?;
            reply(renew(&settings, now_ms, &renewal).await)
        }
        _ => Err(ConsoleError::Method),
    }
}

/// The audit log gets the user's name, also if the user has no role.
fn reply(session: Result<Session, FlowError>) -> Result<Reply, ConsoleError> {
    let (name, reply) = match session {
        Ok(Session { person, token, renewal }) => {
            (person.name, Reply::json(&json!({ "token": token, "renewal": renewal })))
        }
        Err(FlowError::NoRole(name)) => (name.clone(), Reply::error(&FlowError::NoRole(name).into())),
        Err(error) => return Err(error.into()),
    };
    Ok(reply.by(audit::Caller(format!("person {name}"))))
}

fn read<T: DeserializeOwned>(call: &Call) -> Result<T, ConsoleError> {
    let invalid = |error: serde_json::Error| ConsoleError::Invalid(format!("invalid request body: {error}"));
    serde_json::from_slice(&call.body).map_err(invalid)
}

impl From<FlowError> for ConsoleError {
    fn from(error: FlowError) -> ConsoleError {
        match error {
            FlowError::Off => ConsoleError::Absent("OIDC provider"),
            FlowError::Invalid(text) => ConsoleError::Invalid(text.to_owned()),
            FlowError::Away => ConsoleError::Busy("the OIDC provider is unreachable"),
            FlowError::Refused => ConsoleError::Unauthorized,
            FlowError::NoRole(_) => ConsoleError::NoRole(error.to_string()),
        }
    }
}
