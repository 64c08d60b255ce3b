//! `/api/…`: the REST API for back ends.

use std::time::Duration;

use bytes::Bytes;
use fleetline_hub::http::mount::Body;
use fleetline_realtime_protocol::limits::REST_BODY_BYTES_MAX;
use fleetline_realtime_protocol::rest::{
    Action, Notice, RestCall, RestError, RestMessage, RestRequest, Scope, ServiceResponse,
};
use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Limited};
use hyper::body::{Body as _, Incoming};
use serde_json::json;

use super::refusal::{Refusal, noted};
use super::{access, list, reply};
use crate::console_hub::{ALARM, CONSOLE_HUB};
use crate::groups::GroupAction;
use crate::key::{Destination, Key};
use crate::service::Realtime;
use crate::settings::Settings;

/// The default lifetime of a token, as in the SDKs.
const TOKEN_LIFETIME: Duration = Duration::from_secs(3_600);
/// How long a body may take.
const BODY_WAIT: Duration = Duration::from_secs(60);

/// The response to a successful request.
enum Said {
    /// Nothing but its status.
    Done,
    /// A notice for the caller.
    Noted(ServiceResponse),
    /// This JSON text.
    Json(Bytes),
}

impl Said {
    fn noted(notice: Option<ServiceResponse>) -> Said {
        notice.map_or(Said::Done, Said::Noted)
    }
}

pub(super) async fn answer(
    realtime: &Realtime,
    settings: &Settings,
    request: Request<Incoming>,
) -> Response<Body> {
    let (head, body) = request.into_parts();
    let query = head.uri.query().unwrap_or_default();
    let parsed = RestRequest::parse(head.method.as_str(), head.uri.path(), query);
    if let Ok(RestRequest { call: RestCall::Health, .. }) = parsed {
        return reply::empty(StatusCode::OK);
    }
    if let Err(refusal) = access::backend(realtime.tokens(), settings, &head.uri, &head.headers) {
        return *refusal;
    }
    let parsed = match parsed {
        Ok(parsed) => parsed,
        Err(error) => return Refusal::Rest(error).answer(),
    };
    let status = reply::status(parsed.success_status());
    match perform(realtime, &head, parsed, body).await {
        Ok(Said::Done) => reply::empty(status),
        Ok(Said::Noted(said)) if status == StatusCode::NO_CONTENT => noted(reply::empty(status), &said),
        Ok(Said::Noted(said)) => noted(reply::json(status, said.to_json()), &said),
        Ok(Said::Json(text)) => reply::json(StatusCode::OK, text),
        Err(refusal) => refusal.answer(),
    }
}

async fn perform(
    realtime: &Realtime,
    head: &Parts,
    request: RestRequest,
    body: Incoming,
) -> Result<Said, Refusal> {
    let RestCall::Hub { hub, action } = request.call else { return Ok(Said::Done) };
    let hub = hub.as_str();
    if hub == CONSOLE_HUB && !matches!(action, Action::Send { .. }) {
        return Err(Refusal::Reserved);
    }
    match action {
        Action::Send { scope, excluded } => send(realtime, hub, scope, excluded, message(head, body).await?),
        Action::Invoke { connection } => invoke(realtime, hub, &connection, message(head, body).await?).await,
        Action::GenerateToken { user, minutes } => token(realtime, hub, user.as_deref(), minutes),
        Action::ListConnections { group, page_size, top, continuation } => {
            let group = group.as_str();
            let continuation = continuation.as_deref();
            let wanted = list::Wanted { hub, group, page_size, top, continuation };
            list::page(realtime, head, wanted).await.map(|page| Said::Json(page.into()))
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
            Ok(Said::Done)
        }
        Action::RemoveUserFromGroup { user, group } => {
            let remove = GroupAction::RemoveUser { user: user.clone(), group };
            let was_in = realtime.group_action(hub, remove).await?;
            Ok(Said::noted((!was_in).then(|| ServiceResponse::new(Notice::UserNotInGroup, &user))))
        }
        Action::RemoveUserFromAllGroups { user } => {
            realtime.group_action(hub, GroupAction::RemoveUserFromAll { user }).await?;
            Ok(Said::Done)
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
            Ok(Said::noted((!was_there).then(notice)))
        }
    }
}

async fn change_connection(
    realtime: &Realtime,
    hub: &str,
    action: GroupAction,
    connection: &str,
) -> Result<Said, Refusal> {
    if realtime.group_action(hub, action).await? {
        Ok(Said::Done)
    } else {
        Err(Refusal::Missing(ServiceResponse::new(Notice::ConnectionNotFound, connection)))
    }
}

/// The message in a body. Back ends with their own hub protocols send it already encoded.
async fn message(head: &Parts, body: Incoming) -> Result<RestMessage, Refusal> {
    let media_type = head.headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let media_type = media_type.split(';').next().unwrap_or_default().trim();
    let body = read(body).await?;
    Ok(if media_type.eq_ignore_ascii_case("application/octet-stream") {
        RestMessage::packed(&body)?
    } else {
        RestMessage::parse(&body)?
    })
}

fn send(
    realtime: &Realtime,
    hub: &str,
    scope: Scope,
    excluded: Vec<String>,
    message: RestMessage,
) -> Result<Said, Refusal> {
    if hub == CONSOLE_HUB && message.target != ALARM {
        return Err(Refusal::Reserved);
    }
    let notice = notice(realtime, hub, &scope);
    realtime.publish(hub, &destination(scope, excluded), message.invocation)?;
    Ok(Said::noted(notice))
}

/// Calls a client and gives back what it answers.
async fn invoke(
    realtime: &Realtime,
    hub: &str,
    connection: &str,
    message: RestMessage,
) -> Result<Said, Refusal> {
    let answered = realtime.invoke(hub, connection, &message.target, message.arguments).await;
    Ok(Said::Json(match answered.map_err(|error| Refusal::of_call(connection, &error))? {
        Some(result) => [&b"{\"result\":"[..], &result[..], &b"}"[..]].concat().into(),
        None => Bytes::from_static(b"{}"),
    }))
}

fn token(realtime: &Realtime, hub: &str, user: Option<&str>, minutes: Option<u64>) -> Result<Said, Refusal> {
    let lifetime = minutes.map_or(TOKEN_LIFETIME, |minutes| Duration::from_secs(minutes.saturating_mul(60)));
    let (_, token) = realtime.negotiate(hub, user, &[], lifetime).ok_or(Refusal::NoKeys)?;
    Ok(Said::Json(json!({ "token": token }).to_string().into()))
}

fn close(
    realtime: &Realtime,
    hub: &str,
    scope: Scope,
    excluded: Vec<String>,
    reason: Option<String>,
) -> Result<Said, Refusal> {
    let notice = notice(realtime, hub, &scope);
    if let (Scope::User(user), false) = (&scope, excluded.is_empty()) {
        realtime.close_user_except(hub, user, excluded, reason)?;
    } else {
        realtime.close(hub, &destination(scope, excluded), reason)?;
    }
    Ok(Said::noted(notice))
}

async fn exists(realtime: &Realtime, hub: &str, scope: Scope) -> Result<Said, Refusal> {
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
fn found(is_so: bool, no: impl FnOnce() -> ServiceResponse) -> Result<Said, Refusal> {
    if is_so { Ok(Said::Done) } else { Err(Refusal::No(no())) }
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

async fn read(body: Incoming) -> Result<Bytes, Refusal> {
    let limit = REST_BODY_BYTES_MAX;
    let announced = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
    let too_long = |bytes| Refusal::Rest(RestError::BodyTooLong { bytes, limit });
    if announced > limit {
        return Err(too_long(announced));
    }
    match tokio::time::timeout(BODY_WAIT, Limited::new(body, limit).collect()).await {
        Ok(Ok(body)) => Ok(body.to_bytes()),
        Ok(Err(error)) if error.is::<http_body_util::LengthLimitError>() => Err(too_long(limit + 1)),
        Ok(Err(_)) => Err(Refusal::Body("the body can't be read")),
        Err(_) => Err(Refusal::Body("the request body didn't arrive in time")),
    }
}
