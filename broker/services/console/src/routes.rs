//! The console's routes, and their authorization and audit.

use std::sync::Arc;

use fleetline_access::audit::{CallerName, Kind};
use fleetline_access::console_token::ConsoleSession;
use fleetline_access::decision::Denied;
use fleetline_access::route::{self, Found, NoRoute, Route, Scope};
use fleetline_access::{Action, LoginError, Principal};
use fleetline_hub::confirmed::Confirmed;
use fleetline_hub::http::body::{self, BodyError};
use fleetline_hub::http::dispatch::{Protocol, dispatch};
use fleetline_hub::http::mount::{Body, HttpMount, PeerInfo};
use fleetline_hub::http::rest::{RestError, RestRequest};
use fleetline_hub::viewer::Viewer;
use futures::FutureExt;
use futures::future::BoxFuture;
use http::{Method, Request, Response, StatusCode, header};
use hyper::body::Incoming;
use serde_json::Value;

use crate::console::Console;
use crate::error;
use crate::limits::{BODY_BYTES_MAX, BODY_TIME};
use crate::reply::Reply;
use crate::{access, api, assets};

const API_PREFIX: &str = "/console/api/";

type Answer = Result<Reply, RestError>;

/// An authorized request.
#[derive(Clone, Copy)]
struct Authorized<'a> {
    console: &'a Console,
    call: &'a RestRequest,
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
        |r| json(async move { Ok(access::describe(r.session)) }),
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
        |r| json(async move { api::hub_token(r.console, r.session, r.call) }),
    ),
    Endpoint(
        Route::new("GET /console/api/heartbeat", Action::SignIn, "Check that a session is unchanged")
            .scope(Scope::AnyDevice),
        |r| json(async move { Ok(access::heartbeat(r.session, r.console.devices.now_ms())) }),
    ),
    status("GET /console/api/status", "Get the cluster's status", |r| {
        json(async move { Ok(api::status::get(r.console).await) })
    }),
    status("GET /console/api/nodes", "Get the details of each node", |r| {
        json(async move { Ok(r.console.all_node_reports().await) })
    }),
    status("GET /console/api/functions", "Get the functions' status", |r| json(api::functions(r.console))),
    status("GET /console/api/groups", "List consumer groups", |r| {
        json(async move { Ok(api::groups::get(r.console, r.call).await) })
    }),
    Endpoint(
        Route::new(
            "DELETE /console/api/groups/{group}",
            Action::WriteConsumerGroups,
            "Delete a consumer group",
        )
        .audited(Kind::Hub, "delete consumer group"),
        |r| json(api::group_offsets::delete(r.console, r.call)),
    ),
    Endpoint(
        Route::new(
            "PATCH /console/api/groups/{group}/offsets",
            Action::WriteConsumerGroups,
            "Reset a consumer group's offsets",
        )
        .audited(Kind::Hub, "reset consumer group"),
        |r| json(api::group_offsets::reset(r.console, r.call)),
    ),
    events("GET /console/api/positions", "Get the last positions of devices", |r| {
        json(async move { Ok(r.console.all_positions().await) })
    }),
    events("POST /console/api/negotiate", "Get a token for the live feed", |r| {
        json(api::negotiate(r.console, r.session, r.call))
    }),
    events("GET /console/api/records", "Search a partition's records", |r| {
        shown(r.session, api::records::search(r.console, r.call))
    }),
    events("GET /console/api/newest-records", "Get the newest records of all partitions", |r| {
        shown(r.session, api::newest_records::get(r.console, r.call))
    }),
    Endpoint(
        Route::new("GET /console/api/devices", Action::ViewDevices, "List the devices that the user may see")
            .scope(Scope::AnyDevice),
        |r| json(api::devices::list(r.console, r.call)),
    ),
    Endpoint(
        Route::new(
            "GET /console/api/devices/{device}",
            Action::ViewDevices,
            "Get a device, without its keys",
        ),
        |r| shown(r.session, api::devices::get(r.console, r.call)),
    ),
    Endpoint(
        Route::new(
            "PATCH /console/api/devices/{device}/twin",
            Action::WriteTwins,
            "Change a device's desired properties",
        )
        .audited(Kind::Devices, "change twin"),
        |r| json(api::twins::change(r.console, r.session, r.call)),
    ),
    Endpoint(Route::public("GET /console/api/sign-in", "Get the OIDC provider"), |r| {
        json(async move { Ok(api::sign_in::provider(r.console)) })
    }),
    Endpoint(Route::public("POST /console/api/sign-in", "Start an OIDC sign-in"), |r| {
        json(api::sign_in::start(r.console, r.call))
    }),
    Endpoint(
        Route::public("POST /console/api/sign-in/code", "Finish an OIDC sign-in")
            .audited(Kind::Hub, "sign in by the issuer"),
        |r| Box::pin(api::sign_in::finish(r.console, r.call)),
    ),
    Endpoint(
        Route::public("POST /console/api/sign-in/renew", "Renew an OIDC session with its renewal token"),
        |r| Box::pin(api::sign_in::renew_session(r.console, r.call)),
    ),
];

/// The page's files, which [`asset`] serves at every path outside the API.
const PAGE: Route = Route::public("GET /console/*", "Load the page");

/// Counts, health issues and the logs of functions are about all devices, so a policy for some devices gets none of them.
const fn status(pattern: &'static str, summary: &'static str, handler: Handler) -> Endpoint {
    Endpoint(Route::new(pattern, Action::ReadStatus, summary), handler)
}

const fn events(pattern: &'static str, summary: &'static str, handler: Handler) -> Endpoint {
    Endpoint(Route::new(pattern, Action::ReadEvents, summary), handler)
}

/// Answers with a handler's value as JSON.
fn json<'a>(value: impl Future<Output = Result<Value, RestError>> + Send + 'a) -> BoxFuture<'a, Answer> {
    Box::pin(async move { Ok(Reply::json(&value.await?)) })
}

/// For a response that can contain a twin, or an event about a twin.
fn shown<'a>(
    session: &'a ConsoleSession,
    value: impl Future<Output = Result<Value, RestError>> + Send + 'a,
) -> BoxFuture<'a, Answer> {
    json(async move { Ok(Viewer::of(&session.principal).json(value.await?)) })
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
        let request = RestRequest::new(self.devices.clone(), peer, request);
        async move { respond(&self, request).await.into_response(&self.policy) }.boxed()
    }
}

pub(crate) async fn respond(console: &Console, request: RestRequest) -> Reply {
    if !request.path().starts_with(API_PREFIX) {
        return asset(&request);
    }
    let session = ConsoleSession { principal: Principal::Anonymous, expires: 0 };
    dispatch(&mut ApiCall { console, request, session }).await
}

/// A request to the console's API.
struct ApiCall<'a> {
    console: &'a Console,
    request: RestRequest,
    session: ConsoleSession,
}

impl Protocol for ApiCall<'_> {
    type Handler = Handler;
    type Response = Reply;

    fn request(&mut self) -> &mut RestRequest {
        &mut self.request
    }

    fn route(&mut self) -> Result<Found<Handler>, RestError> {
        let routes = ROUTES.iter().map(|Endpoint(route, handler)| (route, *handler));
        route::find(routes, self.request.method.as_str(), self.request.path())
            .map_err(|error| no_route(self.console, &self.request, error))
    }

    /// An address with too many failed sign-ins is refused before its credential is verified.
    async fn admit(&mut self) -> Result<(), RestError> {
        self.console.may_try(self.request.peer().address.ip())
    }

    async fn authorize(&mut self, action: Action) -> Result<(), RestError> {
        let start_secs = self.console.devices.credential_time_ms() / 1000;
        self.session =
            authenticate(self.console, &self.console.devices.leased_settings().await?, &self.request)?;
        self.request.audit_trail().set_caller(self.session.audit_name());
        match self.request.decide(Ok(self.session.principal.clone()), action).await {
            Ok(()) => {
                self.request.check_credential_with(move |request, settings| {
                    let token = request.bearer_token().unwrap_or_default();
                    let session = settings.console_session(start_secs, token);
                    request.expect_same_caller(
                        session.map(|session| session.principal).ok_or(LoginError::Policy),
                    )
                });
                Ok(())
            }
            Err(Denied::Login(_)) => Err(self.request.explain(access::forbidden(&self.session, action))),
            Err(Denied::Unaudited(error)) => Err(error.into()),
        }
    }

    async fn handle(&mut self, handler: Handler) -> Answer {
        if matches!(self.request.method, Method::PATCH | Method::POST)
            && let Some(mut incoming) = self.request.take_body()
        {
            let read = body::read(&mut incoming, BODY_BYTES_MAX, BODY_TIME).await;
            *self.request.buffered_body_mut() = read.map_err(unread_body)?;
            self.request.confirm_caller().await?;
        }
        let (console, call, session) = (self.console, &self.request, &self.session);
        let reply = handler(Authorized { console, call, session }).await?;
        if let Some(CallerName(name)) = &reply.caller {
            self.request.audit_trail().set_caller(name.clone());
        }
        Ok(reply)
    }

    fn respond(&mut self, error: RestError) -> Reply {
        Reply::error(error)
    }
}

fn authenticate(
    console: &Console,
    settings: &Confirmed,
    call: &RestRequest,
) -> Result<ConsoleSession, RestError> {
    // A page without a token asks once and then shows its sign-in form. That doesn't count as a failure.
    let token = call.bearer_token().ok_or_else(error::unauthorized)?;
    (settings.console_session(console.devices.credential_time_ms() / 1000, token)).ok_or_else(|| {
        console.failed(call.peer().address.ip());
        error::unauthorized()
    })
}

/// Only a signed-in user learns which paths exist, apart from those of the sign-in.
fn no_route(console: &Console, call: &RestRequest, error: NoRoute) -> RestError {
    let is_sign_in = call.path().strip_prefix(API_PREFIX).is_some_and(api::sign_in::is_one);
    let signed_in = |()| {
        authenticate(console, &console.devices.settings_for_recheck().ok_or_else(error::unauthorized)?, call)
    };
    if !is_sign_in && let Err(error) = console.may_try(call.peer().address.ip()).and_then(signed_in) {
        return error;
    }
    match error {
        NoRoute::NotFound => error::not_found("this path"),
        NoRoute::MethodNotAllowed => error::wrong_method(),
        NoRoute::Invalid(text) => RestError::invalid(text),
    }
}

fn asset(call: &RestRequest) -> Reply {
    if call.method != Method::GET && call.method != Method::HEAD {
        return Reply::error(error::wrong_method());
    }
    if call.path() == "/console" {
        // A relative location keeps the prefix of a proxy.
        return Reply::empty(StatusCode::PERMANENT_REDIRECT).with(header::LOCATION, "console/");
    }
    // The name is only looked up in a table, and never used as a path of the file system.
    let name = call.path().strip_prefix("/console/").unwrap_or_default();
    match assets::find(if name.is_empty() { "index.html" } else { name }) {
        Some(asset) => asset.reply(call.headers.get(header::IF_NONE_MATCH)),
        None => Reply::error(error::not_found("this path")),
    }
}

fn unread_body(error: BodyError) -> RestError {
    match error {
        BodyError::TooLarge { limit, .. } => {
            RestError::too_large(format!("the request body is larger than {limit} bytes"))
        }
        BodyError::Unreadable(error) => {
            RestError::invalid(format!("the request body can't be read: {error}"))
        }
        BodyError::TimedOut => {
            RestError::new(StatusCode::REQUEST_TIMEOUT, "the request body didn't arrive in time")
        }
    }
}
