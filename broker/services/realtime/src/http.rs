//! The HTTP routes of SignalR hubs: clients at `/client`, app servers at `/server/`, and back ends at `/api`.
//!
//! ```text
//!   /client/negotiate                 POST           negotiate.rs
//!   /client/                          GET POST DELETE  transports.rs
//!   /server/                          GET            server.rs
//!   /api/health /api/hubs/… /api/v1/… rest.rs
//! ```
//!
//! Browsers send cross-origin requests with credentials, so each response to an allowed origin repeats that origin
//! (`cors.rs`). No body is read before the caller's token has been verified.

use std::sync::Arc;

use fleetline_access::route::{Found, NoRoute, Params, Route};
use fleetline_hub::http::dispatch::{Protocol, dispatch};
use fleetline_hub::http::mount::{Body, HttpMount, PeerInfo};
use fleetline_hub::http::rest::{RestError, RestRequest, RestResult};
use futures::future::BoxFuture;
use http::{Method, Request, Response, StatusCode};
use hyper::body::Incoming;

use crate::log;
use crate::service::Realtime;
use crate::settings::Settings;

mod access;
mod cors;
mod errors;
mod list;
mod negotiate;
mod reply;
mod rest;
mod server;
mod transports;

const CLIENT_TOKEN: &str = "a SignalR token for the SignalR hub";
const SERVER_TOKEN: &str = "a SignalR token for an app server of the SignalR hub";
const BACKEND_TOKEN: &str = "a SignalR token for the request's URL";

/// The handlers verify tokens of the SignalR access key, which grant no permission on the IoT hub.
const ROUTES: &[Route] = &[
    Route::checked_by_handler("POST /client/negotiate", CLIENT_TOKEN, "Negotiate a connection"),
    Route::checked_by_handler("GET /client", CLIENT_TOKEN, "Open a connection, or poll for messages"),
    Route::checked_by_handler("POST /client", CLIENT_TOKEN, "Send messages on a connection"),
    Route::checked_by_handler("DELETE /client", CLIENT_TOKEN, "Close a connection"),
    Route::checked_by_handler("GET /server/", SERVER_TOKEN, "Open an app server's connection"),
    Route::public("HEAD /api/health", "Check the service's health"),
    Route::checked_by_handler("any /api/hubs/{hub}/*", BACKEND_TOKEN, "The Azure SignalR REST API"),
    Route::checked_by_handler(
        "any /api/v1/hubs/{hub}/*",
        BACKEND_TOKEN,
        "Version 1 of the Azure SignalR REST API",
    ),
];

/// The dispatcher's view of [`ROUTES`]. A request is routed by its [`Place`], because most handlers check the token before the
/// method and the rest of the path.
const ANY_ROUTE: Route = Route::checked_by_handler("any /*", "a SignalR token", "");

/// The target of a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Place {
    Negotiate,
    Client,
    Server,
    Rest,
}

fn place(path: &str) -> Option<Place> {
    match path.strip_prefix("/client") {
        Some("/negotiate" | "/negotiate/") => return Some(Place::Negotiate),
        Some("" | "/") => return Some(Place::Client),
        Some(_) | None => {}
    }
    // Only the SDK's exact path, because a function app may use the prefix `server`.
    if path == "/server/" {
        return Some(Place::Server);
    }
    let rest = path.strip_prefix("/api/")?;
    (rest == "health" || rest.starts_with("hubs/") || rest.starts_with("v1/")).then_some(Place::Rest)
}

impl HttpMount for Realtime {
    fn kind(&self) -> &'static str {
        "realtime"
    }

    fn claims(&self, _method: &Method, path: &str) -> bool {
        place(path).is_some()
    }

    fn routes(&self) -> Vec<&'static Route> {
        ROUTES.iter().collect()
    }

    fn answer(
        self: Arc<Self>,
        request: Request<Incoming>,
        peer: PeerInfo,
    ) -> BoxFuture<'static, Response<Body>> {
        Box::pin(async move {
            let settings = self.settings();
            let origin = cors::origin(request.headers(), &settings);
            let request = RestRequest::new(self.device_hub(), peer, request);
            let mut call = SignalrCall { realtime: self, settings, request };
            let mut response = dispatch(&mut call).await;
            // 404 is the normal answer to a question about a user or a group, and to the last poll of a connection.
            if response.status().is_client_error() && response.status() != StatusCode::NOT_FOUND
                || response.status() == StatusCode::SERVICE_UNAVAILABLE
            {
                let reason = response.extensions().get::<reply::Reason>().map_or(&[][..], |reason| &reason.0);
                log::request_refused(
                    call.request.peer().address,
                    call.request.path(),
                    response.status(),
                    reason,
                );
            }
            if let Some(origin) = origin {
                cors::allow(&mut response, origin);
            }
            response
        })
    }
}

/// A request, with the settings as of its start.
struct SignalrCall {
    realtime: Arc<Realtime>,
    settings: Arc<Settings>,
    request: RestRequest,
}

impl Protocol for SignalrCall {
    type Handler = Place;
    type Response = Response<Body>;

    fn request(&mut self) -> &mut RestRequest {
        &mut self.request
    }

    fn route(&mut self) -> Result<Found<Place>, RestError> {
        let handler = place(self.request.path()).ok_or(NoRoute::NotFound)?;
        Ok(Found { route: &ANY_ROUTE, handler, params: Params::default() })
    }

    async fn handle(&mut self, place: Place) -> RestResult {
        let (realtime, settings, request) = (&self.realtime, &*self.settings, &mut self.request);
        match place {
            _ if request.method == Method::OPTIONS => Ok(cors::preflight(&request.headers)),
            Place::Negotiate => negotiate::answer(realtime, settings, request).await,
            Place::Client => transports::answer(realtime, settings, request).await,
            Place::Server => server::answer(realtime, settings, request),
            Place::Rest => rest::answer(realtime, settings, request).await,
        }
    }

    fn respond(&mut self, error: RestError) -> Response<Body> {
        errors::response(error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_paths_of_this_service() {
        for path in
            ["/client", "/client/", "/client/negotiate", "/api/health", "/api/hubs/chat", "/api/v1/health"]
        {
            assert!(place(path).is_some(), "{path}");
        }
        for path in
            ["/", "/clients", "/client/x", "/api", "/api/", "/api/healthy", "/api/negotiate", "/devices"]
        {
            assert_eq!(place(path), None, "{path}");
        }
    }
}
