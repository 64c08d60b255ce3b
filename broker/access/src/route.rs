//! Declarations of HTTP routes, and the one parser that matches a path against them.
//!
//! A [`Route`] has the method, the path, the action and the audit entry of a request. Routing, authorization, the audit log
//! and the tables of the manual all use that declaration, so they cannot disagree about what a path means.
//!
//! | In a path | Matches |
//! |---|---|
//! | `word` | that word in any case, percent-encoded or not |
//! | `{name}` | one segment, which is percent-decoded once |
//! | `{device}`, `{module}` | the same, but it must be a valid ID |
//! | `{*name}` | all remaining segments. Empty segments at both ends are dropped, and at least one segment must remain. |
//! | `*` | all remaining segments, or none |
//!
//! One trailing slash is ignored.

use fleetline_iothub::names::{check_device_id, check_module_id};
use fleetline_types::percent;
use thiserror::Error;

use crate::action::Action;
use crate::audit::Kind;
use crate::principal::Resource;
pub use crate::typed_parameters::{InvalidParameter, Query};

/// The method of a route that accepts every method.
pub const ANY_METHOD: &str = "any";

/// An HTTP route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Route {
    /// The method in upper case, or [`ANY_METHOD`].
    pub method: &'static str,
    /// The path pattern.
    pub path: &'static str,
    /// The authentication that it requires.
    pub auth: Auth,
    /// A description in one line.
    pub summary: &'static str,
    /// Which devices or streams the caller's policy must cover.
    pub scope: Scope,
    /// Its entry in the audit log, if it has one.
    pub audit: Option<Audited>,
}

/// The authentication that a route requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Auth {
    /// A principal that may perform this action.
    Action(Action),
    /// Anyone.
    Public,
    /// The handler checks a credential of its own service, which the text names.
    Handler(&'static str),
}

/// Which devices or streams the caller's policy must cover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// The device in the parameter `{device}`, or all devices if the path has no such parameter.
    Path,
    /// The device that is named before the first slash in this parameter.
    DevicePrefix(&'static str),
    /// Any device. The handler must not reveal or change devices that the policy doesn't cover.
    AnyDevice,
    /// The named stream in the parameter `{stream}`.
    Stream,
    /// Any stream. The handler must not reveal or change streams that the policy doesn't cover.
    AnyStream,
}

/// How the audit log records a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Audited {
    /// The files that get the line.
    pub kind: Kind,
    /// The line's `action`.
    pub action: &'static str,
    /// A template for the line's `object`. See [`Route::about`].
    pub object: Option<&'static str>,
}

impl Route {
    /// A route that needs an action. The pattern is a method, a space and a path, such as `GET /twins/{device}`.
    ///
    /// # Panics
    /// If the pattern has no space. In a constant, that is a compile error.
    pub const fn new(pattern: &'static str, action: Action, summary: &'static str) -> Route {
        Route::with_auth(pattern, Auth::Action(action), summary)
    }

    /// A route that anyone may call.
    pub const fn public(pattern: &'static str, summary: &'static str) -> Route {
        Route::with_auth(pattern, Auth::Public, summary)
    }

    /// A route whose handler checks a credential that is no principal of the hub, such as a function key.
    pub const fn checked_by_handler(
        pattern: &'static str,
        credential: &'static str,
        summary: &'static str,
    ) -> Route {
        Route::with_auth(pattern, Auth::Handler(credential), summary)
    }

    const fn with_auth(pattern: &'static str, auth: Auth, summary: &'static str) -> Route {
        let mut space = 0;
        while pattern.as_bytes()[space] != b' ' {
            space += 1;
        }
        let method = pattern.split_at(space).0;
        let path = pattern.split_at(space + 1).1;
        Route { method, path, auth, summary, scope: Scope::Path, audit: None }
    }

    /// Records each request in the audit log under this name. The object is the path's parameters, joined by slashes.
    pub const fn audited(self, kind: Kind, action: &'static str) -> Route {
        Route { audit: Some(Audited { kind, action, object: None }), ..self }
    }

    /// Sets the audited object. A segment `{name}` stands for a parameter of the path or of the query.
    ///
    /// # Panics
    /// If the route is not audited.
    pub const fn about(self, object: &'static str) -> Route {
        let Some(audited) = self.audit else { panic!("the route is not audited") };
        Route { audit: Some(Audited { object: Some(object), ..audited }), ..self }
    }

    /// Sets the scope, which is [`Scope::Path`] by default.
    pub const fn scope(self, scope: Scope) -> Route {
        Route { scope, ..self }
    }

    /// The path as documentation writes it, with `{name}` for `{*name}`.
    pub fn documented_path(&self) -> String {
        self.path.replace("{*", "{")
    }

    /// The resource that a request with these parameters acts on.
    pub fn resource<'a>(&self, params: &'a Params) -> Resource<'a> {
        match self.scope {
            Scope::Path => params.find("device").map_or(Resource::Hub, Resource::Device),
            Scope::DevicePrefix(name) => {
                Resource::Device(params.get(name).split('/').next().unwrap_or_default())
            }
            Scope::AnyDevice => Resource::AnyDevice,
            Scope::Stream => Resource::Stream(params.get("stream")),
            Scope::AnyStream => Resource::AnyStream,
        }
    }

    /// The parameters, if the pattern matches. They are not decoded yet.
    fn capture<'p>(&self, mut rest: Option<&'p str>) -> Option<Vec<(&'static str, &'p str)>> {
        let mut params = Vec::new();
        for part in segments(self.path).split('/') {
            if part == "*" {
                return Some(params);
            }
            let name = part.strip_prefix('{').and_then(|part| part.strip_suffix('}'));
            if let Some(name) = name.and_then(|name| name.strip_prefix('*')) {
                params.push((name, Some(rest?.trim_matches('/')).filter(|rest| !rest.is_empty())?));
                return Some(params);
            }
            let segment = rest?.split('/').next()?;
            rest = rest?.get(segment.len() + 1..);
            match name {
                // An empty ID is reported as invalid.
                Some(name @ ("device" | "module")) => params.push((name, segment)),
                Some(name) if !segment.is_empty() => params.push((name, segment)),
                None if percent::decode(segment).is_ok_and(|word| word.eq_ignore_ascii_case(part)) => {}
                _ => return None,
            }
        }
        rest.is_none().then_some(params)
    }
}

/// A path without its first slash and one trailing slash.
fn segments(path: &str) -> &str {
    let path = path.strip_prefix('/').unwrap_or(path);
    path.strip_suffix('/').unwrap_or(path)
}

/// The decoded parameters of a path.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Params(Vec<(&'static str, String)>);

impl Params {
    /// A parameter. It is empty if the route doesn't declare it.
    pub fn get(&self, name: &str) -> &str {
        self.find(name).unwrap_or_default()
    }

    /// A parameter, if the route declares it.
    pub fn find(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(found, _)| *found == name).map(|(_, value)| value.as_str())
    }

    /// All values, in the order of the path.
    pub fn values(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|(_, value)| value.as_str())
    }

    fn decode(raw: Vec<(&'static str, &str)>) -> Result<Params, NoRoute> {
        let decode = |(name, value): (&'static str, &str)| {
            let value = percent::decode(value)
                .map_err(|_| NoRoute::Invalid("the path has an invalid percent escape".to_owned()))?;
            let checked = match name {
                "device" => check_device_id(&value).map_err(|error| error.to_string()),
                "module" => check_module_id(&value).map_err(|error| error.to_string()),
                _ => Ok(()),
            };
            checked.map(|()| (name, value.into_owned())).map_err(NoRoute::Invalid)
        };
        raw.into_iter().map(decode).collect::<Result<_, _>>().map(Params)
    }
}

/// The route that matches a request.
#[derive(Debug)]
pub struct Found<H> {
    /// Its declaration.
    pub route: &'static Route,
    /// The value that the table stores with the route.
    pub handler: H,
    /// The path's parameters.
    pub params: Params,
}

/// Why no route matches a request.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum NoRoute {
    /// No route has this path (404).
    #[error("there is nothing at this path")]
    NotFound,
    /// The path exists, but not with this method (405).
    #[error("this path does not support the request's method")]
    MethodNotAllowed,
    /// A parameter is invalid (400).
    #[error("{0}")]
    Invalid(String),
}

/// Finds the first route that matches a method and a path.
///
/// # Errors
/// [`NoRoute`].
pub fn find<H>(
    routes: impl IntoIterator<Item = (&'static Route, H)>,
    method: &str,
    path: &str,
) -> Result<Found<H>, NoRoute> {
    let mut error = NoRoute::NotFound;
    for (route, handler) in routes {
        let Some(raw) = route.capture(Some(segments(path))) else { continue };
        if route.method == method || route.method == ANY_METHOD {
            return Ok(Found { route, handler, params: Params::decode(raw)? });
        }
        error = NoRoute::MethodNotAllowed;
    }
    Err(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROUTES: &[Route] = &[
        Route::new("GET /devices/{device}/modules/{module}", Action::ReadModules, ""),
        Route::new("GET /apps/{app}/keys", Action::WriteFunctions, ""),
        Route::new("PUT /files/{*file}", Action::WriteFiles, "").scope(Scope::DevicePrefix("file")),
        Route::public("any /jobs/*", ""),
    ];

    fn found(method: &str, path: &str) -> Result<Found<()>, NoRoute> {
        find(ROUTES.iter().map(|route| (route, ())), method, path)
    }

    #[test]
    fn spellings_of_a_path() {
        let rows = [
            ("GET", "/Devices/D1/MODULES/%24edgeAgent/", "D1|$edgeAgent"),
            ("GET", "/apps/a%252Fb+c/%6beys", "a%2Fb+c"),
            ("PUT", "/files/d/a%20b/c", "d/a b/c"),
            ("PUT", "/files//x//", "x"),
            ("PATCH", "/jobs", ""),
            ("GET", "/jobs/v2/%zz", ""),
        ];
        for (method, path, expected) in rows {
            let params = found(method, path).unwrap().params;
            assert_eq!(params.values().collect::<Vec<_>>().join("|"), expected, "{path}");
        }
    }

    #[test]
    fn paths_without_a_route() {
        for path in [
            "/",
            "",
            "/apps/a//keys",
            "/apps//keys",
            "/apps/a/keys//",
            "/apps/a%2Fkeys",
            "/files",
            "/files//",
        ] {
            assert_eq!(found("GET", path).unwrap_err(), NoRoute::NotFound, "{path}");
        }
        assert_eq!(found("POST", "/apps/a/keys").unwrap_err(), NoRoute::MethodNotAllowed);
        for path in
            ["/apps/%zz/keys", "/devices//modules/m", "/devices/d%00/modules/m", "/devices/d/modules/a%20b"]
        {
            assert!(matches!(found("GET", path), Err(NoRoute::Invalid(_))), "{path}");
        }
    }

    #[test]
    fn resources() {
        for (method, path, expected) in [
            ("GET", "/devices/d/modules/m", Resource::Device("d")),
            ("PUT", "/files/d%2Fa/b", Resource::Device("d")),
            ("GET", "/apps/a/keys", Resource::Hub),
        ] {
            let found = found(method, path).unwrap();
            assert_eq!(found.route.resource(&found.params), expected, "{path}");
        }
    }
}
