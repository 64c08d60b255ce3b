//! Sign-in for the users of an app, as in Azure App Service: finds the user of a request, and decides whether a function may run.
//!
//! The setting `app-sign-in` turns it on. A session is an encrypted cookie (`cookies`), which the routes below `/.auth/` create
//! (`routes`). Nodes store nothing, so any node serves any step. The node that receives a request checks its user, also if
//! another node runs the function.
//!
//! Invariants:
//! 1. No app sees the cookies, not even its own.
//! 2. The session counts only in requests of the app's own pages, of origins that the app trusts, and in navigations. All apps
//!    of a hub are one site for a browser, so the cookies' `SameSite` doesn't separate them.
//! 3. A page with sign-in is sandboxed like any other (`sandbox`).
//!
//! Not here: the OIDC flow and the encryption (`fleetline_access::oidc::flow::apps`), and the headers (`principal_headers`).

pub(super) mod cookies;
pub(super) mod routes;
mod session_stamp;

use fleetline_access::oidc::flow::apps::{AppClient, AppUser};
use fleetline_hub::http::rest::{RestError, RestRequest, RestResult};
use fleetline_hub::settings::HubSettings;
use fleetline_runtime::scheme;
use fleetline_settings::definitions::app_sign_in::{APP_SIGN_IN, AppSignIn};
use fleetline_types::percent;
use http::{HeaderMap, Method, StatusCode};

use self::cookies::{Cookies, Jar};
use super::cors::Cors;
use super::origin;
use crate::app::App;
use crate::principal_headers;

/// Whether an app has sign-in.
pub(super) fn is_on(settings: &HubSettings, app: &str) -> bool {
    settings.get(&APP_SIGN_IN).contains_key(app)
}

/// One request to an app that has sign-in.
pub(super) struct SignIn<'a> {
    app: &'a App,
    settings: &'a HubSettings,
    rule: &'a AppSignIn,
    /// `None` under a host name at which the app's users can't sign in.
    jar: Option<Jar>,
    /// Whether the request may use the browser's session (invariant 2).
    is_trusted: bool,
    user: Option<AppUser>,
    /// Empty without a user.
    session_stamp: String,
}

impl<'a> SignIn<'a> {
    /// Finds the user of a request. Returns `None` if the app has no sign-in. `base` is the path below which the app is served
    /// under this host name, or `None` if the name belongs neither to the hub nor to the app.
    pub(super) fn of(
        app: &'a App,
        settings: &'a HubSettings,
        request: &RestRequest,
        cookies: Cookies,
        base: impl FnOnce() -> Option<String>,
    ) -> Result<Option<SignIn<'a>>, RestError> {
        let unreadable = || RestError::unavailable("this node can't read the setting app-sign-in");
        let Some(rule) = settings.try_get(&APP_SIGN_IN).ok_or_else(unreadable)?.get(&app.name) else {
            return Ok(None);
        };
        let is_secure = scheme::recorded(&request.headers) == "https";
        let jar = base().map(|base| Jar::new(cookies, base, is_secure));
        let is_trusted = is_trusted(app, request);
        let mut this =
            SignIn { app, settings, rule, jar, is_trusted, user: None, session_stamp: String::new() };
        if let Some(token) = this.jar.as_ref().filter(|_| is_trusted).and_then(Jar::session) {
            let (client, now_secs) = (this.client(), this.now_ms() / 1000);
            if let Some(user) = client.verify(settings, now_secs, &token)
                && let Some(stamp) = session_stamp::of(&client, settings, now_secs, &token)
            {
                this.user = Some(user);
                this.session_stamp = stamp;
            }
        }
        Ok(Some(this))
    }

    /// Tells the app who the user is, if there is one.
    pub(super) fn identify(&self, headers: &mut HeaderMap) {
        if let Some(user) = &self.user {
            principal_headers::add(headers, user, &self.session_stamp, self.rule);
        }
    }

    /// Whether an HTTP function may run. `function` is `None` if none fits the request, which only users may learn.
    pub(super) fn allows(&self, function: Option<&str>) -> bool {
        let is_public = |function: &str| {
            self.rule.public_functions.iter().any(|name| name.eq_ignore_ascii_case(function))
        };
        self.user.is_some() || !self.rule.required || function.is_some_and(is_public)
    }

    /// The response to a request that needs a user. A browser that opens a page is sent to the sign-in.
    pub(super) fn challenge(&self, request: &RestRequest) -> RestResult {
        let base = self.jar()?.base();
        if !is_navigation(request) {
            return Err(self.no_user());
        }
        let mut login = format!("{base}/.auth/login/{}?{}=", self.rule.provider, routes::AFTER_LOGIN);
        percent::encode_into(&mut login, request.uri.path_and_query().map_or("/", |target| target.as_str()));
        Ok(routes::redirect(&login))
    }

    fn no_user(&self) -> RestError {
        let text = if self.is_trusted {
            "this request needs a user who has signed in"
        } else {
            "a page of another origin can't use the user's session: use the app's own host name, or allow the origin \
             with credentials in the app's CORS settings"
        };
        RestError::new(StatusCode::UNAUTHORIZED, text)
    }

    fn jar(&self) -> Result<&Jar, RestError> {
        self.jar.as_ref().ok_or_else(|| {
            RestError::forbidden(
                "users can sign in only under the app's own host name, or under a host name of the hub (access.hostNames)",
            )
        })
    }

    fn client(&self) -> AppClient<'a> {
        let (app, rule) = (self.app, self.rule);
        AppClient {
            app: &app.name,
            setting_version: self.settings.version(&APP_SIGN_IN),
            client_id: &rule.client_id,
            client_secret: &rule.client_secret,
            claim: &rule.claim,
            allow: &rule.allow,
            session_secs: rule.session_seconds,
        }
    }

    fn now_ms(&self) -> u64 {
        self.app.core.devices.credential_time_ms()
    }
}

/// Whether a request may use the browser's session. Browsers send no `Sec-Fetch-…` headers without TLS.
fn is_trusted(app: &App, request: &RestRequest) -> bool {
    let sender = request.headers.get(http::header::ORIGIN);
    let is_own = match request.header("sec-fetch-site") {
        Some(site) => matches!(site, "same-origin" | "none") || is_navigation(request),
        None => {
            sender.is_none_or(|sender| sender.as_bytes().eq_ignore_ascii_case(origin(request).as_bytes()))
        }
    };
    is_own || sender.is_some_and(|sender| Cors::trusts(app, sender))
}

/// Whether a browser opens the response as a page, and not in a frame.
fn is_navigation(request: &RestRequest) -> bool {
    let wants_html = || request.header("accept").is_some_and(|types| types.contains("text/html"));
    request.method == Method::GET
        && request.header("sec-fetch-dest").map_or_else(wants_html, |destination| destination == "document")
}
