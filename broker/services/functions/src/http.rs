//! The HTTP routes of function apps.
//!
//! | path | what |
//! |---|---|
//! | `/functions/apps…` | management, with a token of a policy that may write the registry and connect as a service |
//! | `/apps/{app}/{prefix}/…` | functions with HTTP triggers; `{prefix}` is `api` unless `host.json` says otherwise |
//! | `/apps/{app}/runtime/webhooks/eventgrid` | events for functions with Event Grid triggers |
//! | `/apps/{app}/runtime/webhooks/durabletask/…` | the management API of Durable Functions |
//! | `/apps/{app}/admin/…` | the host's status, and timer functions that run on request |
//! | `/api/…`, `/admin/…`, `/runtime/webhooks/…` | the same, when the first label of the `Host` is the app's name |
//!
//! Under the hub's own host names, `/api/health`, `/api/hubs/…` and `/api/v1/…` belong to SignalR, and a path with a
//! reserved first segment (`fleetline_hub::http::reserved_paths`) never belongs to an app. An app's own host name has only that app's
//! paths ([`AppRouter::owner`]). The hub's tokens aren't passed to apps (`tokens`).

mod admin;
mod cors;
mod durable;
mod event_grid;
mod forwarding;
pub(crate) mod internal_calls;
mod logs;
pub(crate) mod management;
mod reply;
pub(crate) mod sandbox;
mod tokens;
mod trigger;

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use fleetline_access::route::Route;
use fleetline_hub::http::mount::{Body, HttpMount, PeerInfo};
use fleetline_hub::http::reserved_paths::{is_hub_path, is_reserved};
use fleetline_hub::http::rest::RestApi;
use fleetline_runtime::scheme;
use futures::future::BoxFuture;
use http::{HeaderMap, Method, Request, Response, header};
use http_body_util::BodyExt;
use hyper::body::{Body as _, Incoming};

use crate::app::{App, Outstanding};
use crate::config::route::{query, segments};
use crate::context::Core;
use crate::deploy::local::LOCAL_REVISION;
use crate::hosting::HostedApps;
use crate::ids::same_secret;
use admin::AdminRoute;
use cors::Cors;
use management::Management;
use reply::Refusal;

/// The size limit of the body of an `/admin` request.
const ADMIN_BODY_MAX: usize = 16 << 10;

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
        "Run a timer function now",
    ),
    Route::checked_by_handler(
        "any /apps/{app}/*",
        "anyone, a function key or the master key, as the function declares",
        "Call an HTTP function",
    ),
];

/// A request with its body.
pub(crate) struct WebRequest {
    pub(crate) method: Method,
    /// The path, not decoded.
    pub(crate) path: String,
    pub(crate) raw_query: String,
    pub(crate) query: Vec<(String, String)>,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
}

impl WebRequest {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).and_then(|value| value.to_str().ok())
    }

    pub(crate) fn parameter(&self, name: &str) -> Option<&str> {
        let mut found = self.query.iter().filter(|(found, _)| found.eq_ignore_ascii_case(name));
        found.next().map(|(_, value)| value.as_str())
    }

    /// `host[:port]` as the caller has written it.
    pub(crate) fn host(&self) -> &str {
        self.header(header::HOST.as_str()).unwrap_or_default()
    }

    /// `scheme://host[:port]` as the caller has used it.
    pub(crate) fn origin(&self) -> String {
        format!("{}://{}", scheme::recorded(&self.headers), self.host())
    }

    /// The key that the caller presents.
    pub(crate) fn key(&self) -> Option<&str> {
        self.header("x-functions-key").or_else(|| self.parameter("code"))
    }

    /// Whether the caller has one of these keys. All keys are compared, so that the timing reveals nothing.
    pub(crate) fn has_key<'a>(&self, keys: impl Iterator<Item = &'a String>) -> bool {
        let Some(shown) = self.key() else { return false };
        keys.filter(|key| !key.is_empty()).fold(false, |found, key| same_secret(shown, key) | found)
    }
}

/// What a path leads to.
enum Place {
    App { app: Arc<App>, path: Vec<String> },
    Nobody,
}

/// Whether a path below `/api/` belongs to SignalR.
fn is_realtime(path: &str) -> bool {
    let is =
        |prefix: &str| path == prefix || path.strip_prefix(prefix).is_some_and(|rest| rest.starts_with('/'));
    ["/api/health", "/api/hubs", "/api/v1"].into_iter().any(is)
}

/// Finds the app of each HTTP request, and passes the request to that app or to the management API.
pub(crate) struct AppRouter {
    core: Arc<Core>,
    apps: Arc<HostedApps>,
    management: Arc<Management>,
}

impl HttpMount for AppRouter {
    fn kind(&self) -> &'static str {
        "functions"
    }

    fn owns(&self, host: &str, path: &str) -> bool {
        let Some(app) = self.app_at(host) else { return false };
        if begins(path, "/admin") && segments(path).is_some_and(|path| AdminRoute::of(&app, &path).is_some())
        {
            return true;
        }
        if self.owner(host).is_some() {
            // The console isn't served at an app's host name, because its page would share the app's origin.
            let is_any = begins(path, "/runtime/webhooks") || begins(path, "/console");
            return is_any || app.host.route_prefix.is_empty() || is_of_prefix(&app, path);
        }
        // The app shares this host name with the hub. Its routes come before all paths that aren't reserved.
        is_of_prefix(&app, path)
            && !is_realtime(path)
            && !is_reserved(path)
            && segments(path).is_some_and(|path| trigger::has_route(&app, &path))
    }

    fn claims(&self, _method: &Method, path: &str) -> bool {
        if begins(path, "/functions/apps") || begins(path, "/apps") {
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
        Management::ROUTES.iter().map(|endpoint| &endpoint.0).chain(APP_ROUTES).collect()
    }

    fn answer(
        self: Arc<Self>,
        request: Request<Incoming>,
        peer: PeerInfo,
    ) -> BoxFuture<'static, Response<Body>> {
        if begins(request.uri().path(), Management::PREFIX) {
            return self.management.clone().answer(request, peer);
        }
        Box::pin(async move {
            let answer = self.route(request, peer).await;
            answer.unwrap_or_else(Refusal::into_response)
        })
    }
}

/// Whether `fleetline functions start` runs this app from a local directory.
fn is_local(app: &App) -> bool {
    app.revision.starts_with(LOCAL_REVISION)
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
        AppRouter { core, apps, management: Arc::new(management) }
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
        let name = host.rsplit_once(':').map_or(host, |(name, _)| name);
        let label = name.split('.').next().unwrap_or_default();
        if !self.apps.any(|app| app.name.eq_ignore_ascii_case(label)) {
            return None;
        }
        let settings = self.core.devices.settings();
        let mut names = settings.host_names.iter().chain(&settings.access.host_names);
        let is_hub =
            settings.host_name.eq_ignore_ascii_case(name) || names.any(|own| own.eq_ignore_ascii_case(name));
        if is_hub { None } else { self.apps.get(&label.to_ascii_lowercase()) }
    }

    async fn route(&self, mut request: Request<Incoming>, peer: PeerInfo) -> Result<Response<Body>, Refusal> {
        scheme::record(&mut request);
        let (parts, body) = request.into_parts();
        let host = parts.headers.get(header::HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
        let place = self.place(parts.uri.path(), host)?;
        let owner = self.owner(host);
        let raw_query = parts.uri.query().unwrap_or_default().to_owned();
        let mut request = WebRequest {
            method: parts.method,
            path: parts.uri.path().to_owned(),
            query: query(&raw_query),
            raw_query,
            headers: parts.headers,
            body: Bytes::new(),
        };
        match place {
            Place::Nobody => Err(Refusal::not_found("no function app is here")),
            Place::App { app, .. } if !is_local(&app) && !app.refresh_keys() => {
                Err(Refusal::not_found("no function app is here"))
            }
            Place::App { app, path } => {
                let settings = self.core.devices.settings();
                tokens::withhold(&mut request.headers, &settings);
                let is_own = owner.is_some_and(|owner| owner.name == app.name);
                let is_apart =
                    !is_own && !is_local(&app) && !settings.access.trusted_apps.contains(&app.name);
                drop(settings);
                let cors = Cors::of(&app, &request.headers);
                let answer = match (sandbox::check(&request.headers), cors.preflight(&app, &request)) {
                    (Err(refusal), _) if is_apart => Err(refusal),
                    (_, Some(answer)) => answer,
                    _ => self.answer_of(&app, &path, request, body, &peer).await,
                };
                let mut response = answer.unwrap_or_else(Refusal::into_response);
                for (name, value) in &app.host.http_headers {
                    response.headers_mut().entry(name).or_insert_with(|| value.clone());
                }
                cors.add_headers(response.headers_mut());
                if is_apart {
                    sandbox::set_apart(&mut response);
                }
                Ok(response)
            }
        }
    }

    /// The response of an app, or the host's error response.
    async fn answer_of(
        &self,
        app: &Arc<App>,
        path: &[String],
        mut request: WebRequest,
        body: Incoming,
        peer: &PeerInfo,
    ) -> Result<Response<Body>, Refusal> {
        let options = &self.core.options;
        if let Some(path) = durable::route(path) {
            return durable::manage_instances(app, path, request, body).await;
        }
        if path.first().is_some_and(|first| first.eq_ignore_ascii_case("runtime")) {
            let spec = event_grid::admit_webhook(app, &request, &path[1..])?;
            let outstanding = trigger::enter_http(app)?;
            request.body =
                read(body, options.http_body_max, options.http_body_timeout, Some(&outstanding)).await?;
            return event_grid::webhook(app, &spec, request).await;
        }
        let address = peer.address.ip().to_string();
        if let Some(route) = AdminRoute::of(app, path) {
            // An unread body would close the connection.
            read(body, ADMIN_BODY_MAX, options.http_body_timeout, None).await?;
            return admin::answer(app, route, request, path, &address).await;
        }
        let admitted = trigger::admit(app, &request, path)?;
        let outstanding = trigger::enter_http(app)?;
        if app.streams_http && app.can_run() {
            let body = body.map_err(std::io::Error::other).boxed_unsync();
            return trigger::pass_http(app, request, body, (admitted, outstanding), &address).await;
        }
        request.body =
            read(body, options.http_body_max, options.http_body_timeout, Some(&outstanding)).await?;
        trigger::run_http(app, request, (admitted, outstanding), path, &address).await
    }

    fn place(&self, path: &str, host: &str) -> Result<Place, Refusal> {
        let all = segments(path).ok_or_else(|| Refusal::bad("the path can't be decoded"))?;
        let texts: Vec<&str> = all.iter().map(String::as_str).collect();
        if let ["apps", name, ..] = texts.as_slice() {
            return Ok(match self.apps.get(name) {
                Some(app) => Place::App { app, path: all[2..].to_vec() },
                None => Place::Nobody,
            });
        }
        Ok(match self.app_at(host) {
            Some(app) => Place::App { app, path: all },
            None => Place::Nobody,
        })
    }
}

/// Reads a body up to its size limit. A request of an app also counts against the app's budget for request bodies.
async fn read(
    mut body: Incoming,
    bytes_max: usize,
    time: Duration,
    request: Option<&Outstanding>,
) -> Result<Bytes, Refusal> {
    let too_large = || Refusal::too_large(format!("the body is larger than {bytes_max} bytes"));
    // Reject an excessive `Content-Length` before buffering anything.
    if body.size_hint().lower() > bytes_max as u64 {
        return Err(too_large());
    }
    let reading = async {
        let mut whole = BytesMut::new();
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|error| Refusal::bad(format!("the body can't be read: {error}")))?;
            let Ok(data) = frame.into_data() else { continue };
            if whole.len() + data.len() > bytes_max {
                return Err(too_large());
            }
            if request.is_some_and(|request| !request.take_room(data.len())) {
                return Err(Refusal::busy("the app's outstanding request bodies exceed their total limit"));
            }
            whole.extend_from_slice(&data);
        }
        Ok(whole.freeze())
    };
    match tokio::time::timeout(time, reading).await {
        Ok(read) => read,
        Err(_) => Err(Refusal::timed_out("the request body didn't arrive in time")),
    }
}
