//! Routes a request to its handler, after checking its address, API version and caller.
//!
//! Each API declares its routes next to its handlers. This module gives the shared dispatcher the conventions of these APIs.

use fleetline_access::Action;
use fleetline_access::route::{self, Auth, Found, NoRoute, Query, Route};
use fleetline_hub::http::dispatch::{Protocol, dispatch};
use fleetline_hub::http::reserved_paths::is_hub_path;
use fleetline_hub::http::rest::{RestError, RestRequest};
use fleetline_iothub::errors::ErrorCode;
use http::{Method, Response};

use crate::call::{Call, Endpoint, Handler};
use crate::reply::{Answer, Body};
use crate::uploaded_files::blob_api;
use crate::{
    authentication, device, errors, event_publishing, openapi, refusal_log, service, unknown_input, websocket,
};

/// The oldest supported API version: the first version of Azure IoT Hub that wasn't a preview.
const API_VERSION_MIN: &str = "2016-02-03";

/// A group of routes with common conventions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
enum Api {
    /// The Azure IoT Hub API for devices.
    Device,
    /// The Azure IoT Hub API for back-end services.
    Service,
    /// Fleetline's own API for operators.
    Hub,
    /// The APIs of Azure Event Hubs and Azure Event Grid for senders.
    Events,
    /// The Blob Storage API for uploaded files.
    #[strum(serialize = "object")]
    Storage,
    WebSocket,
}

impl Api {
    /// The label `kind` of the HTTP metrics.
    fn kind(self) -> &'static str {
        self.into()
    }
}

/// Telemetry comes first, because it is the most frequent request.
const APIS: &[(Api, &[Endpoint])] = &[
    (Api::Device, device::ROUTES),
    (Api::Service, service::ROUTES),
    (Api::Hub, service::hub::ROUTES),
    (Api::Hub, OPENAPI_ROUTES),
    (Api::Storage, blob_api::ROUTES),
    (Api::WebSocket, websocket::ROUTES),
    (Api::Device, device::GATEWAY_ROUTES),
    // These come last, because their paths start with any name.
    (Api::Events, event_publishing::ROUTES),
];

/// Declared here, because the handler lists all routes.
const OPENAPI_ROUTES: &[Endpoint] =
    &[Endpoint(Route::public("GET /openapi.json", "Get the OpenAPI description of the REST API"), |call| {
        Box::pin(async move { openapi::get(call, routes_by_kind()) })
    })];

fn endpoints() -> impl Iterator<Item = (&'static Route, (Api, Handler))> {
    APIS.iter().flat_map(|&(api, endpoints)| {
        endpoints.iter().map(move |Endpoint(route, handler)| (route, (api, *handler)))
    })
}

/// The front end's own routes. [`HttpMount::routes`](crate::HttpMount::routes) lists those of a service.
pub fn routes() -> Vec<&'static Route> {
    endpoints().map(|(route, _)| route).collect()
}

/// The front end's own routes, each with its label `kind`.
pub(crate) fn routes_by_kind() -> Vec<(&'static str, &'static Route)> {
    endpoints().map(|(route, (api, _))| (api.kind(), route)).collect()
}

/// Answers a request. Also returns the label `kind` for the metrics.
pub(crate) async fn answer(call: Call) -> (&'static str, Response<Body>) {
    let mut routed = RoutedCall { call, api: None };
    let response = dispatch(&mut routed).await;
    (routed.api.map_or("none", Api::kind), response)
}

/// A request, and its API as soon as its route is known.
struct RoutedCall {
    call: Call,
    api: Option<Api>,
}

impl Protocol for RoutedCall {
    type Handler = Handler;
    type Response = Response<Body>;

    fn request(&mut self) -> &mut RestRequest {
        &mut self.call
    }

    fn route(&mut self) -> Result<Found<Handler>, RestError> {
        let call = &self.call;
        let path =
            if websocket::opens_default_path(call.path(), &call.headers) { "/mqtt" } else { call.path() };
        match find(&call.method, path) {
            Ok(Found { route, handler: (api, handler), params }) => {
                self.api = Some(api);
                Ok(Found { route, handler, params })
            }
            Err(error) => authentication::check_address(&call.settings, call.peer()).and(Err(error)),
        }
    }

    async fn admit(&mut self) -> Result<(), RestError> {
        let call = &mut self.call;
        if let Auth::Action(action) = call.route().auth {
            let takes_devices = !matches!(self.api, Some(Api::Storage | Api::Events));
            authentication::confirm_settings(call, action, takes_devices).await?;
        }
        authentication::check_address(&call.settings, call.peer())?;
        if matches!(self.api, Some(Api::Device | Api::Service)) {
            check_version(&call.query)?;
        }
        Ok(())
    }

    async fn authorize(&mut self, action: Action) -> Result<(), RestError> {
        let call = &mut self.call;
        match self.api {
            Some(Api::Storage) => blob_api::authorize(call, action).await.map_err(|error| error.0),
            Some(Api::Events) => event_publishing::authorize_sender(call, action).await,
            _ => authentication::authorize(call, action).await,
        }
    }

    async fn handle(&mut self, handler: Handler) -> Answer {
        if self.api == Some(Api::Hub) {
            unknown_input::check(&self.call)?;
        }
        handler(&mut self.call).await
    }

    fn respond(&mut self, mut error: RestError) -> Response<Body> {
        let call = &self.call;
        refusal_log::log_if_malformed(call.peer().address, call.path(), &error);
        if let Some(response) = blob_api::error_response(call, &error) {
            return response;
        }
        if self.api == Some(Api::Device) {
            error = errors::for_device(error);
        }
        errors::for_sdk(error).iot_hub_response(call.id())
    }
}

/// Accepts any `api-version` from 2016-02-03 on. An unknown newer version behaves like the latest one.
fn check_version(query: &Query) -> Result<(), RestError> {
    let version = query.get("api-version").unwrap_or_default();
    let date = version.get(..API_VERSION_MIN.len()).unwrap_or_default();
    let has_form = date.bytes().enumerate().all(|(at, byte)| match at {
        4 | 7 => byte == b'-',
        _ => byte.is_ascii_digit(),
    });
    if has_form && date >= API_VERSION_MIN {
        Ok(())
    } else {
        let text =
            format!("api-version '{version}' is not supported: use {API_VERSION_MIN} or a later version");
        Err(RestError::coded(ErrorCode::InvalidProtocolVersion, text))
    }
}

fn find(method: &Method, path: &str) -> Result<Found<(Api, Handler)>, RestError> {
    let path = if websocket::is_default_path(path) {
        "/mqtt"
    } else {
        event_publishing::without_repeated_suffix(path)
    };
    route::find(endpoints(), method.as_str(), path).map_err(|error| match error {
        NoRoute::NotFound if is_registration(path) => {
            RestError::coded(ErrorCode::IotHubUnauthorized, "the hub has no such ID scope")
        }
        error => error.into(),
    })
}

/// Whether a path looks like a registration. The provisioning service has claimed those with a known ID scope.
fn is_registration(path: &str) -> bool {
    has_segment(path, 2, "registrations") && !is_hub_path(path)
}

fn has_segment(path: &str, at: usize, word: &str) -> bool {
    path.split('/').nth(at).is_some_and(|found| found.eq_ignore_ascii_case(word))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The pattern that a request matches, and its parameters.
    fn routed(method: &str, path: &str) -> Result<String, ErrorCode> {
        let found =
            find(&Method::from_bytes(method.as_bytes()).unwrap(), path).map_err(|error| error.code())?;
        Ok([found.route.path].into_iter().chain(found.params.values()).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn spellings_of_the_sdks() {
        let rows = [
            ("GET", "/devices/", "/devices"),
            ("POST", "/Devices", "/devices"),
            ("POST", "/devices/query", "/devices/query"),
            ("GET", "/devices/query", "/devices/{device} query"),
            ("DELETE", "/DEVICES/D1/", "/devices/{device} D1"),
            ("PUT", "/devices/D1/Modules/%24edgeAgent", "/devices/{device}/modules/{module} D1 $edgeAgent"),
            ("POST", "/devices/D1/messages/deviceBound", "/devices/{device}/messages/devicebound D1"),
            ("DELETE", "/messages/serviceBound/feedback/t%2F1", "/messages/servicebound/feedback/{lock} t/1"),
            ("POST", "/devices/D1/files/", "/devices/{device}/files D1"),
            (
                "POST",
                "/devices/D1/files/notifications/c%3D",
                "/devices/{device}/files/notifications/{id} D1 c=",
            ),
            ("GET", "/%24iothub/websocket", "/$iothub/websocket"),
            ("POST", "/streams/s/api/events/api/events", "/streams/{stream}/api/events s"),
            ("GET", "//mqtt/", "/mqtt"),
            ("PUT", "/uploads/D1/a%20b/c", "/uploads/{*file} D1/a b/c"),
            ("PUT", "/uploads/D1%2Fa", "/uploads/{*file} D1/a"),
        ];
        for (method, path, expected) in rows {
            assert_eq!(routed(method, path).as_deref(), Ok(expected), "{method} {path}");
        }
    }

    /// No route hides a later one, and function apps can't claim the path of any route but `/mqtt`, `/openapi.json` and
    /// the routes of Event Hubs senders.
    #[test]
    fn every_route_is_reachable() {
        for route in routes() {
            let method =
                if route.method == route::ANY_METHOD { Method::GET } else { route.method.parse().unwrap() };
            let path = route.path.replace(['{', '}'], "").replace('*', "x");
            assert_eq!(find(&method, &path).unwrap().route, route);
            let is_for_senders = route.path.starts_with("/{stream}/");
            assert!(
                is_hub_path(&path) || is_for_senders || ["/mqtt", "/openapi.json"].contains(&path.as_str()),
                "{path}"
            );
        }
    }

    /// An invalid ID never becomes a key: a zero byte would name a module's row.
    #[test]
    fn refusals() {
        let rows = [
            ("GET", "/devices/d%00m", ErrorCode::ArgumentInvalid),
            ("GET", "/devices/a%2Fb", ErrorCode::ArgumentInvalid),
            ("GET", "/devices/%zz", ErrorCode::ArgumentInvalid),
            ("GET", "/devices/d/modules/a%20b", ErrorCode::ArgumentInvalid),
            ("POST", "/devices/D1/modules/m/files", ErrorCode::GenericNotFound),
            ("GET", "/", ErrorCode::GenericNotFound),
            ("GET", "/uploads", ErrorCode::GenericNotFound),
            ("GET", "/devices/D1/nothing", ErrorCode::GenericNotFound),
            ("PATCH", "/devices/D1", ErrorCode::GenericMethodNotAllowed),
            ("GET", "/devices/D1/messages/events", ErrorCode::GenericMethodNotAllowed),
            ("PUT", "/other/registrations/D1/register", ErrorCode::IotHubUnauthorized),
        ];
        for (method, path, code) in rows {
            assert_eq!(routed(method, path), Err(code), "{method} {path}");
        }
    }

    #[test]
    fn versions() {
        let check = |text: &str| check_version(&Query::parse(text)).is_ok();
        // SDKs of 2016 say the first two.
        for good in
            ["2016-02-03", "2016-04-30", "2016-11-14", "2021-04-12", "2024-03-31-preview", "2999-01-01"]
        {
            assert!(check(&format!("api-version={good}")), "{good}");
        }
        for bad in ["", "2015-08-15-preview", "latest", "20210412", "9"] {
            assert!(!check(&format!("api-version={bad}")), "{bad}");
        }
        assert!(!check("top=1"));
    }
}
