//! The console's routes, and their authorization and audit.

use std::sync::Arc;

use bytes::Bytes;
use fleetline_access::audit::{CallerName, Kind};
use fleetline_access::console_token::{self, ConsoleSession};
use fleetline_access::decision::{AuditTrail, Denied};
use fleetline_access::http_request::{self, Origin, RequestId};
use fleetline_access::route::{self, Auth, Found, NoRoute, Params, Query, Route, Scope};
use fleetline_access::{Action, Principal};
use fleetline_hub::http::mount::{Body, HttpMount, PeerInfo};
use futures::FutureExt;
use futures::future::BoxFuture;
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::Incoming;
use serde_json::Value;

use crate::call::Call;
use crate::console::Console;
use crate::error::ConsoleError;
use crate::limits::{BODY_BYTES_MAX, BODY_TIME};
use crate::reply::Reply;
use crate::{access, api, assets};

const API_PREFIX: &str = "/console/api/";

type Answer = Result<Reply, ConsoleError>;

/// An authorized request.
#[derive(Clone, Copy)]
struct Authorized<'a> {
    console: &'a Console,
    call: &'a Call,
    params: &'a Params,
    /// Its principal is anonymous on a public route.
    session: &'a ConsoleSession,
}

type Handler = for<'a> fn(Authorized<'a>) -> BoxFuture<'a, Answer>;

struct Endpoint(Route, Handler);

const ROUTES: &[Endpoint] = &[
    Endpoint(
        Route::new("GET /console/api/session", Action::SignIn, "Get the user's permissions")
            .scope(Scope::AnyDevice)
            .audited(Kind::Hub, "sign in to the console"),
        |r| Box::pin(async move { json(access::describe(r.session)) }),
    ),
    Endpoint(
        Route::new(
            "POST /console/api/hub-token",
            Action::SignIn,
            "Get a short-lived REST API token with the same permissions",
        )
        .scope(Scope::AnyDevice)
        .audited(Kind::Hub, "change by the console")
        .about("hub-token"),
        |r| Box::pin(async move { json(api::hub_token(r.console, r.session, r.call)?) }),
    ),
    Endpoint(
        Route::new("GET /console/api/status", Action::ReadStatus, "Get the cluster's status")
            .scope(Scope::AnyDevice),
        |r| Box::pin(async move { json(api::status::get(r.console).await) }),
    ),
    Endpoint(
        Route::new("GET /console/api/nodes", Action::ReadStatus, "Get the details of each node")
            .scope(Scope::AnyDevice),
        |r| Box::pin(async move { json(r.console.all_node_reports().await) }),
    ),
    Endpoint(
        Route::new("GET /console/api/functions", Action::ReadStatus, "Get the functions' status")
            .scope(Scope::AnyDevice),
        |r| {
            Box::pin(async move {
                json(r.console.functions.as_ref().ok_or(ConsoleError::Absent("functions"))?.status().await)
            })
        },
    ),
    Endpoint(
        Route::new("GET /console/api/groups", Action::ReadStatus, "List consumer groups")
            .scope(Scope::AnyDevice),
        |r| Box::pin(async move { json(api::groups::get(r.console, r.call).await) }),
    ),
    Endpoint(
        Route::new(
            "DELETE /console/api/groups/{group}",
            Action::WriteConsumerGroups,
            "Delete a consumer group",
        )
        .audited(Kind::Hub, "delete consumer group"),
        |r| {
            Box::pin(async move {
                json(api::group_offsets::delete(r.console, r.params.get("group").to_owned()).await?)
            })
        },
    ),
    Endpoint(
        Route::new(
            "PATCH /console/api/groups/{group}/offsets",
            Action::WriteConsumerGroups,
            "Reset a consumer group's offsets",
        )
        .audited(Kind::Hub, "reset consumer group"),
        |r| {
            Box::pin(async move {
                json(api::group_offsets::reset(r.console, r.call, r.params.get("group").to_owned()).await?)
            })
        },
    ),
    Endpoint(
        Route::new("GET /console/api/positions", Action::ReadEvents, "Get the last positions of devices"),
        |r| Box::pin(async move { json(r.console.all_positions().await) }),
    ),
    Endpoint(
        Route::new("POST /console/api/negotiate", Action::ReadEvents, "Get a token for the live feed"),
        |r| Box::pin(async move { json(api::negotiate(r.console, r.session)?) }),
    ),
    Endpoint(
        Route::new("GET /console/api/records", Action::ReadEvents, "Search a partition's records"),
        |r| Box::pin(async move { shown(r.session, api::records::search(r.console, r.call).await?) }),
    ),
    Endpoint(
        Route::new(
            "GET /console/api/newest-records",
            Action::ReadEvents,
            "Get the newest records of all partitions",
        ),
        |r| Box::pin(async move { shown(r.session, api::newest_records::get(r.console, r.call).await?) }),
    ),
    Endpoint(
        Route::new("GET /console/api/devices", Action::ViewDevices, "List the devices that the user may see")
            .scope(Scope::AnyDevice),
        |r| Box::pin(async move { json(api::devices::list(r.console, &r.session.principal, r.call).await?) }),
    ),
    Endpoint(
        Route::new(
            "GET /console/api/devices/{device}",
            Action::ViewDevices,
            "Get a device, without its keys",
        ),
        |r| {
            Box::pin(async move {
                shown(
                    r.session,
                    api::devices::get(r.console, &r.session.principal, r.call, r.params.get("device"))
                        .await?,
                )
            })
        },
    ),
    Endpoint(
        Route::new(
            "PATCH /console/api/devices/{device}/twin",
            Action::WriteTwins,
            "Change a device's desired properties",
        )
        .audited(Kind::Devices, "change twin"),
        |r| {
            Box::pin(async move {
                json(api::twins::change(r.console, r.session, r.call, r.params.get("device")).await?)
            })
        },
    ),
    Endpoint(
        Route::new(
            "GET /console/api/devices/{device}/telemetry",
            Action::ReadEvents,
            "Get a device's recent telemetry",
        ),
        |r| {
            Box::pin(
                async move { json(api::telemetry::get(r.console, r.call, r.params.get("device")).await?) },
            )
        },
    ),
    Endpoint(Route::public("GET /console/api/sign-in", "Get the OIDC provider"), |r| {
        Box::pin(sign_in(r, "sign-in"))
    }),
    Endpoint(Route::public("POST /console/api/sign-in", "Start an OIDC sign-in"), |r| {
        Box::pin(sign_in(r, "sign-in"))
    }),
    Endpoint(
        Route::public("POST /console/api/sign-in/code", "Finish an OIDC sign-in")
            .audited(Kind::Hub, "sign in by the issuer"),
        |r| Box::pin(sign_in(r, "sign-in/code")),
    ),
    Endpoint(
        Route::public("POST /console/api/sign-in/renew", "Renew an OIDC session with its renewal token"),
        |r| Box::pin(sign_in(r, "sign-in/renew")),
    ),
];

/// The page's files, which [`asset`] serves at every path outside the API.
const PAGE: Route = Route::public("GET /console/*", "Load the page");

fn json(value: Value) -> Answer {
    Ok(Reply::json(&value))
}

/// For a response that can contain a twin, or an event about a twin.
fn shown(session: &ConsoleSession, value: Value) -> Answer {
    json(fleetline_hub::twin_secrets::shown_to(&session.principal, value))
}

async fn sign_in(request: Authorized<'_>, step: &str) -> Answer {
    api::sign_in::answer(request.console, request.call, step).await
}

impl Console {
    /// Answers a request whose body has been read.
    pub async fn respond(&self, call: &Call) -> Reply {
        respond(self, call.clone(), None, "").await
    }
}

impl HttpMount for Console {
    fn kind(&self) -> &'static str {
        "console"
    }

    fn claims(&self, _method: &Method, path: &str) -> bool {
        path == "/console" || path.starts_with("/console/")
    }

    fn routes(&self) -> Vec<&'static Route> {
        ROUTES.iter().map(|Endpoint(route, _)| route).chain([&PAGE]).collect()
    }

    fn answer(
        self: Arc<Self>,
        request: Request<Incoming>,
        peer: PeerInfo,
    ) -> BoxFuture<'static, Response<Body>> {
        let (mut parts, body) = request.into_parts();
        let RequestId(request_id) = parts.extensions.remove().unwrap_or_default();
        let call = Call {
            method: parts.method,
            path: parts.uri.path().to_owned(),
            query: parts.uri.query().unwrap_or_default().to_owned(),
            headers: parts.headers,
            body: Bytes::new(),
            address: peer.address.ip(),
        };
        async move { respond(&self, call, Some(body), &request_id).await.into_response(&self.policy) }.boxed()
    }
}

/// `body` is `None` if the call already contains it.
async fn respond(console: &Console, mut call: Call, body: Option<Incoming>, request_id: &str) -> Reply {
    if !call.path.starts_with(API_PREFIX) {
        return asset(&call);
    }
    let routes = ROUTES.iter().map(|Endpoint(route, handler)| (route, *handler));
    let found = match route::find(routes, call.method.as_str(), &call.path) {
        Ok(found) => found,
        Err(error) => return Reply::error(&no_route(console, &call, error)),
    };
    let hub = &console.devices;
    let origin = Origin { headers: &call.headers, address: call.address, certificate: None, request_id };
    let mut trail = http_request::audit_trail(hub.audit(), hub.now_ms(), &found, &Query::default(), origin);
    let answer = perform(console, &mut call, body, &found, &mut trail).await;
    let reply = answer.unwrap_or_else(|error| Reply::error(&error));
    if let Some(CallerName(name)) = &reply.caller {
        trail.set_caller(name.clone());
    }
    trail.finish(hub.now_ms(), http_request::outcome(reply.status)).await;
    reply
}

async fn perform(
    console: &Console,
    call: &mut Call,
    body: Option<Incoming>,
    found: &Found<Handler>,
    trail: &mut AuditTrail,
) -> Answer {
    let session = if let Auth::Action(action) = found.route.auth {
        let session = authenticate(console, call)?;
        trail.set_caller(session.audit_name());
        match trail.decide(Ok(session.principal.clone()), action, found.route.resource(&found.params)).await {
            Ok(_) => session,
            Err(Denied::Login(_)) => return Err(access::forbidden(&session, action)),
            Err(Denied::Unaudited(error)) => return Err(error.into()),
        }
    } else {
        console.may_try(call.address)?;
        trail.begin().await?;
        ConsoleSession { principal: Principal::Anonymous, expires: 0 }
    };
    if let Some(body) = body.filter(|_| matches!(call.method, Method::PATCH | Method::POST)) {
        call.body = read(body).await?;
    }
    (found.handler)(Authorized { console, call, params: &found.params, session: &session }).await
}

/// An address with too many failed sign-ins is refused before its token is verified.
fn authenticate(console: &Console, call: &Call) -> Result<ConsoleSession, ConsoleError> {
    console.may_try(call.address)?;
    // A page without a token asks once and then shows its sign-in form. That doesn't count as a failure.
    let token = call.token().ok_or(ConsoleError::Unauthorized)?;
    console_token::verify(token, &console.devices.settings(), console.devices.credential_time_ms() / 1000)
        .ok_or_else(|| {
            console.failed(call.address);
            ConsoleError::Unauthorized
        })
}

/// Only a signed-in user learns which paths exist, apart from those of the sign-in.
fn no_route(console: &Console, call: &Call, error: NoRoute) -> ConsoleError {
    let is_sign_in = call.path.strip_prefix(API_PREFIX).is_some_and(api::sign_in::is_one);
    if !is_sign_in && let Err(error) = authenticate(console, call) {
        return error;
    }
    match error {
        NoRoute::NotFound => ConsoleError::NotFound("this path".to_owned()),
        NoRoute::MethodNotAllowed => ConsoleError::Method,
        NoRoute::Invalid(text) => ConsoleError::Invalid(text),
    }
}

fn asset(call: &Call) -> Reply {
    if call.method != Method::GET && call.method != Method::HEAD {
        return Reply::error(&ConsoleError::Method);
    }
    if call.path == "/console" {
        return Reply::empty(StatusCode::PERMANENT_REDIRECT).with(header::LOCATION, "/console/");
    }
    // The name is only looked up in a table, and never used as a path of the file system.
    let name = call.path.strip_prefix("/console/").unwrap_or_default();
    match assets::find(if name.is_empty() { "index.html" } else { name }) {
        Some(asset) => asset.reply(call.headers.get(header::IF_NONE_MATCH)),
        None => Reply::error(&ConsoleError::NotFound("this path".to_owned())),
    }
}

/// Reads the whole body, within limits on size and time.
async fn read(body: Incoming) -> Result<Bytes, ConsoleError> {
    match tokio::time::timeout(BODY_TIME, Limited::new(body, BODY_BYTES_MAX).collect()).await {
        Ok(Ok(collected)) => Ok(collected.to_bytes()),
        Ok(Err(error)) if error.is::<LengthLimitError>() => Err(ConsoleError::TooLarge(BODY_BYTES_MAX)),
        Ok(Err(error)) => Err(ConsoleError::Invalid(format!("the request body can't be read: {error}"))),
        Err(_) => Err(ConsoleError::Slow),
    }
}
