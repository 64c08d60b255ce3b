//! The HTTP routes of function apps.
//!
//! | path | what |
//! |---|---|
//! | `/functions/apps…`, `/hub/functions/…` | management, with a token of a policy that may write the registry and connect as a service |
//! | `/apps/{app}/{prefix}/…` | functions with HTTP triggers; `{prefix}` is `api` unless `host.json` says otherwise |
//! | `/apps/{app}/runtime/webhooks/eventgrid` | events for functions with Event Grid triggers |
//! | `/apps/{app}/runtime/webhooks/durabletask/…` | the management API of Durable Functions |
//! | `/apps/{app}/admin/…` | the host's status, and test events for functions |
//! | `/apps/{app}/.auth/…` | sign-in, if the app has it |
//! | `/api/…`, `/admin/…`, `/.auth/…`, `/runtime/webhooks/…` | the same, when the first label of the `Host` is the app's name |
//!
//! Under the hub's own host names, `/api/health`, `/api/hubs/…` and `/api/v1/…` belong to SignalR, and a path with a
//! reserved first segment (`fleetline_hub::http::reserved_paths`) never belongs to an app. An app's own host name has only that app's
//! paths ([`AppRouter::owner`]). The hub's tokens aren't passed to apps (`tokens`).

mod admin;
mod checkpoints;
mod cors;
mod durable;
mod event_grid;
mod forwarding;
pub(crate) mod internal_calls;
mod local_callers;
mod logs;
pub(crate) mod management;
mod reply;
pub(crate) mod sandbox;
mod sign_in;
mod test_event;
mod tokens;
mod trigger;

use std::sync::Arc;

use fleetline_access::audit::CallerName;
use fleetline_access::route::{Found, Params, Route};
use fleetline_hub::http::body::{self, BodyError};
use fleetline_hub::http::dispatch::{Protocol, dispatch};
use fleetline_hub::http::mount::{Body, HttpMount, PeerInfo};
use fleetline_hub::http::reserved_paths::{is_hub_path, is_reserved};
use fleetline_hub::http::rest::{RestApi, RestError, RestRequest, RestResult};
use fleetline_hub::settings::HubSettings;
use fleetline_runtime::scheme;
use futures::future::BoxFuture;
use http::{Method, Request, Response, StatusCode, Uri, header};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use tokio::sync::Semaphore;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::app::{App, Outstanding};
use crate::config::route::segments;
use crate::context::Core;
use crate::hosting::HostedApps;
use crate::ids::same_secret;
use crate::storage::manifest;
use admin::AdminRoute;
use cors::Cors;
use management::Management;
use reply::error_response;
use sign_in::routes::{self as auth_routes, Step};
use sign_in::{SignIn, cookies};

/// The routes of the apps' own functions.
const APP_ROUTES: &[Route] = &[
    Route::checked_by_handler(
        "any /apps/{app}/runtime/webhooks/eventgrid",
        "a function key",
        "Deliver Event Grid events to a function",
    ),
    Route::checked_by_handler(
        "any /apps/{app}/runtime/webhooks/durabletask/*",
        "the key for Durable Functions or the master key",
        "Manage orchestration instances",
    ),
    Route::checked_by_handler(
        "GET /apps/{app}/admin/host/status",
        "the master key",
        "Get the status of an app's host",
    ),
    Route::checked_by_handler(
        "POST /apps/{app}/admin/functions/{function}",
        "the master key",
        "Run a function with a test event",
    ),
    APP_ROUTE,
];

/// The dispatcher uses this route for every request to an app, because the app's own routes decide the rest.
const APP_ROUTE: Route = Route::checked_by_handler(
    "any /apps/{app}/*",
    "anyone, a function key or the master key, as the function declares",
    "Call an HTTP function",
);

/// `host[:port]` as the caller has written it.
fn host(request: &RestRequest) -> &str {
    request.header(header::HOST.as_str()).unwrap_or_default()
}

/// `scheme://host[:port]` as the caller has used it.
fn origin(request: &RestRequest) -> String {
    format!("{}://{}", scheme::recorded(&request.headers), host(request))
}

/// Whether the caller has one of these keys, or needs none. All keys are compared, so that the timing reveals nothing.
fn has_key<'a>(request: &RestRequest, keys: impl Iterator<Item = &'a String>) -> bool {
    if local_callers::is_exempt(request) {
        return true;
    }
    let Some(shown) = request.header("x-functions-key").or_else(|| request.query.form("code")) else {
        return false;
    };
    keys.filter(|key| !key.is_empty()).fold(false, |found, key| same_secret(shown, key) | found)
}

/// A request's target without a host.
fn target(path: &str, raw_query: &str) -> Result<Uri, RestError> {
    let target = if raw_query.is_empty() { path.to_owned() } else { format!("{path}?{raw_query}") };
    target.parse().map_err(|_| RestError::invalid("the path can't be read"))
}

/// `host` without its port.
fn host_name(host: &str) -> &str {
    host.rsplit_once(':').filter(|(_, port)| !port.contains(']')).map_or(host, |(name, _)| name)
}

/// An app, and the decoded segments of a path below it.
struct Place {
    app: Arc<App>,
    path: Vec<String>,
    /// The handler, if the path is a route of the app's sign-in.
    step: Option<Step>,
    /// Keeps the app's workers for this request.
    token: Option<TaskTrackerToken>,
}

/// Whether a path below `/api/` belongs to SignalR.
fn is_realtime(path: &str) -> bool {
    ["/api/health", "/api/hubs", "/api/v1"].into_iter().any(|prefix| begins(path, prefix))
}

/// Finds the app of each HTTP request, and passes the request to that app or to the management API.
pub(crate) struct AppRouter {
    core: Arc<Core>,
    apps: Arc<HostedApps>,
    management: Arc<Management>,
    /// Limits the sign-ins that wait for the OIDC provider.
    provider_calls: Semaphore,
}

impl HttpMount for AppRouter {
    fn kind(&self) -> &'static str {
        "functions"
    }

    fn owns(&self, host: &str, path: &str) -> bool {
        let Some(app) = self.app_at(host) else {
            return !is_hub_path(path) && !is_realtime(path) && self.is_host_of_deployed(host);
        };
        if begins(path, "/admin") && segments(path).is_some_and(|path| AdminRoute::of(&app, &path).is_some())
        {
            return true;
        }
        if self.owner(host).is_some() {
            // The console isn't served at an app's host name, because its page would share the app's origin.
            let is_any = begins(path, "/runtime/webhooks") || begins(path, "/console");
            // With sign-in, every request to this host name has the session's cookies, which no other service may see.
            return is_any
                || app.host.route_prefix.is_empty()
                || is_of_prefix(&app, path)
                || self.has_sign_in(&app);
        }
        if is_local(&app) && begins(path, "/.auth") {
            return self.has_sign_in(&app);
        }
        // The app shares this host name with the hub. Its routes come before all paths that aren't reserved.
        is_of_prefix(&app, path)
            && !is_realtime(path)
            && !is_reserved(path)
            && segments(path).is_some_and(|path| trigger::has_route(&app, &path))
    }

    fn claims(&self, _method: &Method, path: &str) -> bool {
        if is_management(path) || begins(path, "/apps") {
            return true;
        }
        // The host is unknown here. Without apps, no host can own the path.
        if begins(path, "/runtime/webhooks") {
            return self.apps.any(|_| true);
        }
        // An app's prefix must not hide the hub's own routes under other host names.
        !is_realtime(path) && !is_hub_path(path) && self.apps.any(|app| is_of_prefix(app, path))
    }

    fn routes(&self) -> Vec<&'static Route> {
        let of_sign_in = auth_routes::ROUTES.iter().map(|(route, _)| route);
        Management::ROUTES.iter().map(|endpoint| &endpoint.0).chain(of_sign_in).chain(APP_ROUTES).collect()
    }

    fn answer(
        self: Arc<Self>,
        mut request: Request<Incoming>,
        peer: PeerInfo,
    ) -> BoxFuture<'static, Response<Body>> {
        if is_management(request.uri().path()) {
            return self.management.clone().answer(request, peer);
        }
        if self.core.local.get().is_some() {
            local_callers::inspect(&mut request, &peer);
        }
        scheme::record(&mut request);
        let request = RestRequest::new(self.core.devices.clone(), peer, request);
        let mut call = AppCall { router: self, request };
        Box::pin(async move { dispatch(&mut call).await })
    }
}

/// A request to an app.
struct AppCall {
    router: Arc<AppRouter>,
    request: RestRequest,
}

impl Protocol for AppCall {
    type Handler = Place;
    type Response = Response<Body>;

    fn request(&mut self) -> &mut RestRequest {
        &mut self.request
    }

    fn route(&mut self) -> Result<Found<Place>, RestError> {
        let place = self.router.place(self.request.path(), host(&self.request))?;
        let place = place.filter(|place| is_local(&place.app) || place.app.refresh_keys());
        let handler = place.ok_or_else(|| RestError::not_found("no function app is here"))?;
        if let Some(found) = auth_routes::find(&handler.app.name, &self.request.method, &handler.path)
            && self.router.has_sign_in(&handler.app)
        {
            let handler = Place { step: Some(found.handler), ..handler };
            return Ok(Found { route: found.route, handler, params: found.params });
        }
        Ok(Found { route: &APP_ROUTE, handler, params: Params::default() })
    }

    async fn handle(&mut self, place: Place) -> RestResult {
        let mut response = self.router.serve(place, self.request.hand_over()).await;
        if let Some(CallerName(name)) = response.extensions_mut().remove::<CallerName>() {
            self.request.audit_trail().set_caller(name);
        }
        Ok(response)
    }

    fn respond(&mut self, error: RestError) -> Response<Body> {
        error_response(error)
    }
}

/// Whether `fleetline functions start` runs this app from a local directory.
fn is_local(app: &App) -> bool {
    app.local().is_some()
}

fn is_management(path: &str) -> bool {
    begins(path, "/functions/apps") || begins(path, "/hub/functions")
}

fn begins(path: &str, prefix: &str) -> bool {
    path.strip_prefix(prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Whether a path starts with this app's route prefix.
fn is_of_prefix(app: &App, path: &str) -> bool {
    // An empty prefix would take all paths of the hub; such apps are reached by `/apps/{app}/` and their own host.
    let prefix = &app.host.route_prefix;
    let rest = path.strip_prefix('/').and_then(|path| path.strip_prefix(prefix.as_str()));
    !prefix.is_empty() && rest.is_some_and(|rest| rest.starts_with('/'))
}

impl AppRouter {
    pub(crate) fn new(core: Arc<Core>, apps: Arc<HostedApps>, management: Management) -> AppRouter {
        let provider_calls = Semaphore::new(auth_routes::PROVIDER_CALLS_MAX);
        AppRouter { core, apps, management: Arc::new(management), provider_calls }
    }

    /// The app for a request without `/apps/{app}`: the app that the host's first label names, or else the app under
    /// local development.
    fn app_at(&self, host: &str) -> Option<Arc<App>> {
        let label = host.split(['.', ':']).next().unwrap_or_default();
        // This also runs for each request of a device, so most hosts must return here.
        if !self.apps.any(|app| app.name.eq_ignore_ascii_case(label) || is_local(app)) {
            return None;
        }
        self.apps
            .get(&label.to_ascii_lowercase())
            .or_else(|| self.apps.all().into_iter().find(|app| is_local(app)))
    }

    /// The app that owns this host name: the first label is the app's name, and the host isn't one of the hub's own
    /// names.
    fn owner(&self, host: &str) -> Option<Arc<App>> {
        let name = host_name(host);
        let label = name.split('.').next().unwrap_or_default();
        if !self.apps.any(|app| app.name.eq_ignore_ascii_case(label)) {
            return None;
        }
        if self.is_hub_name(name) { None } else { self.apps.get(&label.to_ascii_lowercase()) }
    }

    fn is_hub_name(&self, name: &str) -> bool {
        let settings = self.core.devices.settings();
        let mut names = settings.host_names.iter().chain(&settings.access.host_names);
        settings.host_name.eq_ignore_ascii_case(name) || names.any(|own| own.eq_ignore_ascii_case(name))
    }

    /// Whether the cluster has this app. A node doesn't host it while the node starts or shuts down.
    fn is_deployed(&self, app: &str) -> bool {
        let setting = self.core.cluster.setting(&format!("{}{app}", manifest::PREFIX));
        matches!(manifest::read(&setting), Ok(Some(manifest)) if manifest.active().is_some())
    }

    /// Whether this is the own host name of an app in the cluster.
    fn is_host_of_deployed(&self, host: &str) -> bool {
        let name = host_name(host);
        !self.is_hub_name(name)
            && self.is_deployed(&name.split('.').next().unwrap_or_default().to_ascii_lowercase())
    }

    fn has_sign_in(&self, app: &App) -> bool {
        sign_in::is_on(&self.core.devices.settings(), &app.name)
    }

    /// The path below which an app's users are signed in under this host name. There is none under the name of another app,
    /// whose pages could use the session, or under an unknown name.
    fn sign_in_base(&self, app: &App, host: &str, settings: &HubSettings) -> Option<String> {
        match self.owner(host) {
            Some(owner) => (owner.name == app.name).then(String::new),
            None if is_local(app) => Some(String::new()),
            None => {
                let name = host_name(host);
                let is_hub = settings.is_host(name) || settings.host_name.eq_ignore_ascii_case(name);
                is_hub.then(|| format!("/apps/{}", app.name))
            }
        }
    }

    /// Answers a request, with the headers that every response of its app gets.
    async fn serve(&self, place: Place, mut request: RestRequest) -> Response<Body> {
        let Place { app, path, step, token: _token } = place;
        let is_own = self.owner(host(&request)).is_some_and(|owner| owner.name == app.name);
        let settings = self.core.devices.settings();
        tokens::withhold(&mut request.headers, &settings);
        let is_apart = !is_own && !is_local(&app) && !settings.access.trusted_apps.contains(&app.name);
        let shown = cookies::take(&mut request.headers);
        let sign_in = SignIn::of(&app, &settings, &request, shown, || {
            self.sign_in_base(&app, host(&request), &settings)
        });
        let is_step = step.is_some() && matches!(sign_in, Ok(Some(_)));
        let cors = Cors::of(&app, &request.headers);
        let key_needed = local_callers::exempt(&app, &cors, &mut request);
        let answer = match (sandbox::check(&request.headers), cors.preflight(&app, &request)) {
            (Err(refusal), _) if is_apart => Err(refusal),
            (_, Some(answer)) => answer,
            _ => match (sign_in, step) {
                (Ok(Some(sign_in)), Some(step)) => sign_in.answer(step, &request, &self.provider_calls).await,
                (Ok(sign_in), _) => self.answer_of(&app, &path, request, sign_in.as_ref()).await,
                (Err(error), _) => Err(error),
            },
        };
        let mut response = answer.unwrap_or_else(error_response);
        if let Some(reason) = key_needed.filter(|_| response.status() == StatusCode::UNAUTHORIZED) {
            local_callers::explain(&app, reason);
        }
        if !is_step {
            for (name, value) in &app.host.http_headers {
                response.headers_mut().entry(name).or_insert_with(|| value.clone());
            }
            cookies::protect(response.headers_mut());
        }
        cors.add_headers(response.headers_mut());
        if is_apart {
            sandbox::set_apart(&mut response);
        }
        response
    }

    /// The response of an app, or the host's error. Only HTTP functions have users. The other routes need keys.
    async fn answer_of(
        &self,
        app: &Arc<App>,
        path: &[String],
        mut request: RestRequest,
        sign_in: Option<&SignIn<'_>>,
    ) -> RestResult {
        let options = &self.core.options;
        if let Some(path) = durable::route(path) {
            return durable::manage_instances(app, path, request).await;
        }
        if path.first().is_some_and(|first| first.eq_ignore_ascii_case("runtime")) {
            let spec = event_grid::admit_webhook(app, &request, &path[1..])?;
            let outstanding = trigger::enter_http(app, &spec.name)?;
            buffer_body(app, &mut request, options.http_body_max, Some(&outstanding)).await?;
            let spec = event_grid::admit_webhook(app, &request, &path[1..])?;
            return event_grid::webhook(app, &spec, request).await;
        }
        let address = request.peer().address.ip().to_string();
        if let Some(route) = AdminRoute::of_request(app, path, &request) {
            // An unread body would close the connection.
            let bytes_max = admin::body_max(app, &request);
            buffer_body(app, &mut request, bytes_max, None).await?;
            return admin::answer(app, route, request, path, &address).await;
        }
        let admitted = trigger::admit(app, &request, path);
        if let Some(sign_in) = sign_in {
            if !sign_in.allows(admitted.as_ref().ok().map(trigger::Admitted::function)) {
                return sign_in.challenge(&request);
            }
            sign_in.identify(&mut request.headers);
        }
        let admitted = admitted?;
        let outstanding = trigger::enter_http(app, admitted.function())?;
        if app.stored.streams_http
            && app.can_run()
            && let Some(body) = request.take_body()
        {
            let body = body.map_err(std::io::Error::other).boxed_unsync();
            return trigger::pass_http(app, request, body, (admitted, outstanding), &address).await;
        }
        buffer_body(app, &mut request, options.http_body_max, Some(&outstanding)).await?;
        admitted.check_key(app, &request)?;
        trigger::run_http(app, request, (admitted, outstanding), path, &address).await
    }

    fn place(&self, path: &str, host: &str) -> Result<Option<Place>, RestError> {
        let all = segments(path).ok_or_else(|| RestError::invalid("the path can't be decoded"))?;
        let place = |app: Arc<App>, path: Vec<String>| {
            let (app, token) = self.apps.for_request(&app);
            Place { app, path, step: None, token }
        };
        if let [first, name, rest @ ..] = all.as_slice()
            && first == "apps"
        {
            // The pages of a trusted app would share the origin of an app with sign-in, and could use its sessions.
            if self.owner(host).is_some_and(|owner| owner.name != *name && self.has_sign_in(&owner)) {
                return Ok(None);
            }
            return match self.apps.get(name) {
                None if self.is_deployed(name) => Err(not_hosted()),
                app => Ok(app.map(|app| place(app, rest.to_vec()))),
            };
        }
        match self.app_at(host) {
            None if self.is_host_of_deployed(host) => Err(not_hosted()),
            app => Ok(app.map(|app| place(app, all))),
        }
    }
}

fn not_hosted() -> RestError {
    RestError::unavailable("this node is still loading the app, or is shutting down")
}

/// Reads a body up to its size limit. With `outstanding`, it also counts against the app's budget for request bodies.
///
/// A key can be revoked while the body arrives. So this refreshes the app's keys, and the caller must check the key afterwards.
async fn buffer_body(
    app: &App,
    request: &mut RestRequest,
    bytes_max: usize,
    outstanding: Option<&Outstanding>,
) -> Result<(), RestError> {
    let Some(mut incoming) = request.take_body() else { return Ok(()) };
    let reserve = |bytes: usize| {
        if outstanding.is_some_and(|outstanding| !outstanding.take_room(bytes)) {
            return Err(RestError::too_many_requests(
                "the app's outstanding request bodies exceed their total limit",
            ));
        }
        Ok(())
    };
    let time = app.core.options.http_body_timeout;
    let bytes = body::read_reserving(&mut incoming, bytes_max, time, reserve, unread_body).await?;
    request.leased_settings().await?;
    if !is_local(app) && !app.refresh_keys() {
        return Err(RestError::not_found("no function app is here"));
    }
    *request.buffered_body_mut() = bytes;
    Ok(())
}

fn unread_body(error: BodyError) -> RestError {
    match error {
        BodyError::TimedOut => {
            RestError::new(StatusCode::REQUEST_TIMEOUT, "the request body didn't arrive in time")
        }
        error => error.into(),
    }
}
