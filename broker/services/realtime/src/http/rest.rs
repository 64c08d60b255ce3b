//! `/api/…`: the REST API for back ends.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_hub::http::body::{self, BODY_TIMEOUT, BodyError};
use fleetline_hub::http::mount::Body;
use fleetline_hub::http::rest::{RestError, RestRequest, RestResult};
use fleetline_realtime_protocol::limits::REST_BODY_BYTES_MAX;
use fleetline_realtime_protocol::rest::{
    self, Action, ERROR_CODE_HEADER, Notice, RestCall, RestMessage, Scope, ServiceResponse,
};
use http::header::HeaderName;
use http::{Response, StatusCode};
use serde_json::json;

use super::{access, errors, list, reply};
use crate::console_hub::{ALARM, CONSOLE_HUB};
use crate::groups::GroupAction;
use crate::invoke::InvokeError;
use crate::key::{Destination, Key};
use crate::service::Realtime;
use crate::settings::Settings;

/// The default lifetime of a token, as in the SDKs.
const TOKEN_LIFETIME: Duration = Duration::from_secs(3_600);

/// The result of a request that was carried out.
enum Outcome {
    /// Nothing but its status.
    Done,
    /// A notice for the caller.
    Noted(ServiceResponse),
    /// This JSON text.
    Json(Bytes),
    /// The connection doesn't exist.
    Missing(ServiceResponse),
    /// The negative answer to an existence check, which has only the error code.
    No(ServiceResponse),
}

impl Outcome {
    fn noted(notice: Option<ServiceResponse>) -> Outcome {
        notice.map_or(Outcome::Done, Outcome::Noted)
    }
}

pub(super) async fn answer(
    realtime: &Realtime,
    settings: &Settings,
    request: &mut RestRequest,
) -> RestResult {
    let parsed = rest::RestRequest::parse(request.method.as_str(), request.path(), request.raw_query());
    if let Ok(rest::RestRequest { call: RestCall::Health, .. }) = parsed {
        return Ok(reply::empty(StatusCode::OK));
    }
    access::backend(realtime.tokens(), settings, request)?;
    let parsed = parsed.map_err(errors::invalid)?;
    let status = reply::status(parsed.success_status());
    Ok(match perform(realtime, settings, request, parsed.call).await? {
        Outcome::Done => reply::empty(status),
        Outcome::Noted(notice) if status == StatusCode::NO_CONTENT => noted(reply::empty(status), &notice),
        Outcome::Noted(notice) => noted(reply::json(status, notice.to_json()), &notice),
        Outcome::Json(text) => reply::json(StatusCode::OK, text),
        Outcome::Missing(notice) => noted(reply::json(StatusCode::NOT_FOUND, notice.to_json()), &notice),
        Outcome::No(notice) => noted(reply::empty(StatusCode::NOT_FOUND), &notice),
    })
}

/// Adds a notice to a response.
fn noted(mut response: Response<Body>, notice: &ServiceResponse) -> Response<Body> {
    reply::put(&mut response, HeaderName::from_static(ERROR_CODE_HEADER), &notice.code);
    response
}

fn reserved() -> RestError {
    RestError::forbidden("this hub is reserved for the console: only `alarm` may be called")
}

async fn perform(
    realtime: &Realtime,
    settings: &Settings,
    request: &mut RestRequest,
    call: RestCall,
) -> Result<Outcome, RestError> {
    let RestCall::Hub { hub, action } = call else { return Ok(Outcome::Done) };
    let hub = hub.as_str();
    if hub == CONSOLE_HUB && !matches!(action, Action::Send { .. }) {
        return Err(reserved());
    }
    match action {
        Action::Send { scope, excluded } => {
            send(realtime, hub, scope, excluded, message(realtime, settings, request).await?)
        }
        Action::Invoke { connection } => {
            invoke(realtime, hub, &connection, message(realtime, settings, request).await?).await
        }
        Action::GenerateToken { user, minutes } => token(realtime, hub, user.as_deref(), minutes),
        Action::ListConnections { group, page_size, top, continuation } => {
            let group = group.as_str();
            let continuation = continuation.as_deref();
            let wanted = list::Wanted { hub, group, page_size, top, continuation };
            list::page(realtime, request, wanted).await.map(|page| Outcome::Json(page.into()))
        }
        Action::CloseConnections { scope, excluded, reason } => close(realtime, hub, scope, excluded, reason),
        Action::CloseConnection { connection, reason } => {
            close(realtime, hub, Scope::Connection(connection), Vec::new(), reason)
        }
        Action::Exists { scope } => exists(realtime, hub, scope).await,
        Action::IsUserInGroup { user, group } => {
            let is_in = realtime.is_user_in_group(hub, &user, &group).await?;
            found(is_in, || ServiceResponse::new(Notice::UserNotInGroup, &user))
        }
        Action::AddUserToGroup { user, group, ttl_secs } => {
            let ttl = ttl_secs.map(Duration::from_secs);
            realtime.group_action(hub, GroupAction::AddUser { user, group, ttl }).await?;
            Ok(Outcome::Done)
        }
        Action::RemoveUserFromGroup { user, group } => {
            let remove = GroupAction::RemoveUser { user: user.clone(), group };
            let was_in = realtime.group_action(hub, remove).await?;
            Ok(Outcome::noted((!was_in).then(|| ServiceResponse::new(Notice::UserNotInGroup, &user))))
        }
        Action::RemoveUserFromAllGroups { user } => {
            realtime.group_action(hub, GroupAction::RemoveUserFromAll { user }).await?;
            Ok(Outcome::Done)
        }
        Action::AddConnectionToGroup { connection, group } => {
            let add = GroupAction::AddConnection { connection: connection.clone(), group };
            change_connection(realtime, hub, add, &connection).await
        }
        Action::RemoveConnectionFromGroup { connection, group } => {
            let remove = GroupAction::RemoveConnection { connection: connection.clone(), group };
            change_connection(realtime, hub, remove, &connection).await
        }
        Action::RemoveConnectionFromAllGroups { connection } => {
            let remove = GroupAction::RemoveConnectionFromAll { connection: connection.clone() };
            let was_there = realtime.group_action(hub, remove).await?;
            // Azure's API defines no 404 for this request.
            let notice = || ServiceResponse::new(Notice::ConnectionNotExisted, &connection);
            Ok(Outcome::noted((!was_there).then(notice)))
        }
    }
}

async fn change_connection(
    realtime: &Realtime,
    hub: &str,
    action: GroupAction,
    connection: &str,
) -> Result<Outcome, RestError> {
    if realtime.group_action(hub, action).await? {
        Ok(Outcome::Done)
    } else {
        Ok(Outcome::Missing(ServiceResponse::new(Notice::ConnectionNotFound, connection)))
    }
}

/// The message in a body. Back ends with their own hub protocols send it already encoded. The token is checked again if
/// `settings`, which have admitted it, were replaced while the body arrived.
async fn message(
    realtime: &Realtime,
    settings: &Settings,
    request: &mut RestRequest,
) -> Result<RestMessage, RestError> {
    let body = match request.take_body() {
        Some(mut incoming) => {
            body::read(&mut incoming, REST_BODY_BYTES_MAX, BODY_TIMEOUT).await.map_err(unread_body)?
        }
        None => Bytes::new(),
    };
    request.leased_settings().await?;
    let current = realtime.settings();
    if !std::ptr::eq(settings, Arc::as_ptr(&current)) {
        access::backend(realtime.tokens(), &current, request)?;
    }
    let is_packed = request.media_type() == "application/octet-stream";
    let message = if is_packed { RestMessage::packed(&body) } else { RestMessage::parse(&body) };
    message.map_err(errors::invalid)
}

fn send(
    realtime: &Realtime,
    hub: &str,
    scope: Scope,
    excluded: Vec<String>,
    message: RestMessage,
) -> Result<Outcome, RestError> {
    if hub == CONSOLE_HUB && message.target != ALARM {
        return Err(reserved());
    }
    let notice = notice(realtime, hub, &scope);
    realtime.publish(hub, &destination(scope, excluded), message.invocation)?;
    Ok(Outcome::noted(notice))
}

/// Calls a client and gives back what it answers.
async fn invoke(
    realtime: &Realtime,
    hub: &str,
    connection: &str,
    message: RestMessage,
) -> Result<Outcome, RestError> {
    let answered = realtime.invoke(hub, connection, &message.target, message.arguments).await;
    let error = match answered {
        Ok(Some(result)) => {
            return Ok(Outcome::Json([&b"{\"result\":"[..], &result[..], &b"}"[..]].concat().into()));
        }
        Ok(None) => return Ok(Outcome::Json(Bytes::from_static(b"{}"))),
        Err(error) => error,
    };
    let (status, code) = match &error {
        InvokeError::Gone => {
            return Ok(Outcome::Missing(ServiceResponse::new(Notice::ConnectionNotFound, connection)));
        }
        InvokeError::Busy => return Err(errors::busy()),
        InvokeError::Client(_) => (StatusCode::FAILED_DEPENDENCY, "ClientInvocationFailed"),
        InvokeError::Arguments(_) => (StatusCode::BAD_REQUEST, "InvalidArguments"),
        InvokeError::Late => (StatusCode::GATEWAY_TIMEOUT, "ClientInvocationTimeout"),
        InvokeError::Unavailable(_) => (StatusCode::SERVICE_UNAVAILABLE, "Unavailable"),
    };
    Err(RestError::new(status, error.to_string()).with_protocol_code(code))
}

fn token(
    realtime: &Realtime,
    hub: &str,
    user: Option<&str>,
    minutes: Option<u64>,
) -> Result<Outcome, RestError> {
    let lifetime = minutes.map_or(TOKEN_LIFETIME, |minutes| Duration::from_secs(minutes.saturating_mul(60)));
    let (_, token) = realtime.negotiate(hub, user, &[], lifetime).ok_or_else(errors::no_keys)?;
    Ok(Outcome::Json(json!({ "token": token }).to_string().into()))
}

fn close(
    realtime: &Realtime,
    hub: &str,
    scope: Scope,
    excluded: Vec<String>,
    reason: Option<String>,
) -> Result<Outcome, RestError> {
    let notice = notice(realtime, hub, &scope);
    if let (Scope::User(user), false) = (&scope, excluded.is_empty()) {
        realtime.close_user_except(hub, user, excluded, reason)?;
    } else {
        realtime.close(hub, &destination(scope, excluded), reason)?;
    }
    Ok(Outcome::noted(notice))
}

async fn exists(realtime: &Realtime, hub: &str, scope: Scope) -> Result<Outcome, RestError> {
    let (is_there, notice, name) = match scope {
        Scope::Hub => (realtime.has_members(&Key::hub(hub)).await?, Notice::GroupNotExisted, hub.to_owned()),
        Scope::User(user) => {
            (realtime.has_members(&Key::user(hub, &user)).await?, Notice::UserNotExisted, user)
        }
        Scope::Group(group) => {
            (realtime.has_members(&Key::group(hub, &group)).await?, Notice::GroupNotExisted, group)
        }
        Scope::Connection(id) => (realtime.has_connection(hub, &id).await?, Notice::ConnectionNotExisted, id),
    };
    found(is_there, || ServiceResponse::new(notice, &name))
}

/// The response to an existence check. The .NET SDK reads a 404 as "no" only if it has the matching error code.
fn found(is_so: bool, no: impl FnOnce() -> ServiceResponse) -> Result<Outcome, RestError> {
    Ok(if is_so { Outcome::Done } else { Outcome::No(no()) })
}

fn destination(scope: Scope, excluded: Vec<String>) -> Destination {
    match scope {
        Scope::Hub => Destination::All { excluded },
        Scope::User(user) => Destination::User(user),
        Scope::Group(name) => Destination::Group { name, excluded },
        Scope::Connection(connection) => Destination::Connection(connection),
    }
}

/// A notice that the destination has no members. It is given only if that is known without calling other nodes.
fn notice(realtime: &Realtime, hub: &str, scope: &Scope) -> Option<ServiceResponse> {
    let lookup = realtime.lookup();
    let (is_gone, notice, name) = match scope {
        Scope::Hub => return None,
        Scope::User(user) => (lookup.is_deserted(&Key::user(hub, user)), Notice::UserNotExisted, user),
        Scope::Group(group) => (lookup.is_deserted(&Key::group(hub, group)), Notice::GroupNotExisted, group),
        Scope::Connection(id) => (lookup.is_gone(hub, id), Notice::ConnectionNotExisted, id),
    };
    is_gone.then(|| ServiceResponse::new(notice, name))
}

fn unread_body(error: BodyError) -> RestError {
    match error {
        BodyError::TooLarge { limit, announced } => {
            errors::invalid(rest::RestError::BodyTooLong { bytes: announced.unwrap_or(limit + 1), limit })
        }
        BodyError::Unreadable(_) => RestError::invalid("the body can't be read"),
        BodyError::TimedOut => RestError::invalid("the request body didn't arrive in time"),
    }
}
