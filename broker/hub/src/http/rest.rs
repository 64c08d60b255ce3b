//! Serves a service's REST API from its route declarations.
//!
//! A service implements [`RestApi`] with a table of routes and handlers, and thereby becomes an [`HttpMount`]. The
//! [dispatcher](super::dispatch) authorizes the route's action and writes the audit log. A handler runs only for an authorized
//! caller, and nothing reads the body before that.

use std::borrow::Cow;
use std::sync::Arc;

use fleetline_access::route::{self, Found, NoRoute, Route};
pub use fleetline_settings::unknown_fields::from_json;
use fleetline_types::percent;
use futures::future::BoxFuture;
use http::{Method, Request, Response, StatusCode};
use hyper::body::Incoming;
use serde_json::{Value, json};

use crate::devices::hub::DeviceHub;
use crate::http::dispatch::{Protocol, dispatch};
pub use crate::http::error::RestError;
use crate::http::mount::{Body, HttpMount, PeerInfo};
use crate::http::reply::{self, JSON};
pub use crate::http::request::RestRequest;

/// A handler's response, or its error.
pub type RestResult = Result<Response<Body>, RestError>;

/// The handler of a route.
pub type Handler<S> = fn(Arc<S>, RestRequest) -> BoxFuture<'static, RestResult>;

/// An extension of a request, with which the front end refuses input that the handler would ignore. It runs after authorization.
#[derive(Clone, Copy)]
pub struct InputCheck(pub fn(&RestRequest) -> Result<(), RestError>);

/// A route and its handler.
pub struct Endpoint<S>(pub Route, pub Handler<S>);

/// A service with a REST API.
pub trait RestApi: Send + Sync + Sized + 'static {
    /// The label `kind` of the HTTP metrics.
    const KIND: &'static str;
    /// The start of all paths. It lets the front end skip this service quickly.
    const PREFIX: &'static str;
    /// The routes. The first match wins.
    const ROUTES: &'static [Endpoint<Self>];
    /// The field of an error's JSON body that has the text.
    const ERROR_FIELD: &'static str = "Message";
    /// Whether errors have Azure IoT Hub's form, with an error code that its SDKs parse.
    const IOT_HUB_ERRORS: bool = false;
    /// See [`HttpMount::serves_devices`]. It concerns only the routes whose handlers check the credential.
    const SERVES_DEVICES: bool = false;

    /// The source of the settings, the clock and the audit log.
    fn device_hub(&self) -> Arc<dyn DeviceHub>;

    /// The JSON body of an error, unless [`RestApi::IOT_HUB_ERRORS`] is set.
    fn error_body(error: &RestError) -> Value {
        json!({ Self::ERROR_FIELD: error.text })
    }

    /// The path that is matched against the routes. `None` leaves the request to other services.
    fn routed_path<'a>(_method: &Method, path: &'a str) -> Option<Cow<'a, str>> {
        Some(Cow::Borrowed(path))
    }

    /// Changes a request before it is routed and authorized. Its path must become that of [`RestApi::routed_path`].
    fn rewrite(_request: &mut Request<Incoming>) {}
}

/// A response with a JSON body.
pub fn json_response(status: StatusCode, value: &Value) -> Response<Body> {
    reply::text(status, JSON, value.to_string())
}

fn find<S: RestApi>(method: &Method, path: &str) -> Result<Found<Handler<S>>, NoRoute> {
    route::find(S::ROUTES.iter().map(|Endpoint(route, handler)| (route, *handler)), method.as_str(), path)
}

/// A request to a [`RestApi`].
struct ServiceCall<S> {
    service: Arc<S>,
    request: RestRequest,
}

impl<S: RestApi> Protocol for ServiceCall<S> {
    type Handler = Handler<S>;
    type Response = Response<Body>;

    fn request(&mut self) -> &mut RestRequest {
        &mut self.request
    }

    fn route(&mut self) -> Result<Found<Handler<S>>, RestError> {
        let found = find::<S>(&self.request.method, self.request.path())?;
        percent::decode(self.request.raw_query())
            .map_err(|_| RestError::invalid("the query has an invalid percent escape"))?;
        Ok(found)
    }

    async fn handle(&mut self, handler: Handler<S>) -> RestResult {
        if let Some(InputCheck(check)) = self.request.extensions().get::<InputCheck>() {
            check(&self.request)?;
        }
        let recheck = self.request.recheck();
        let response = handler(self.service.clone(), self.request.hand_over()).await?;
        recheck.map_or(Ok(()), |recheck| recheck())?;
        Ok(response)
    }

    fn respond(&mut self, error: RestError) -> Response<Body> {
        if S::IOT_HUB_ERRORS {
            error.iot_hub_response(&self.request.id)
        } else {
            error.json_response(&S::error_body(&error))
        }
    }
}

impl<S: RestApi> HttpMount for S {
    fn kind(&self) -> &'static str {
        S::KIND
    }

    fn claims(&self, method: &Method, path: &str) -> bool {
        S::routed_path(method, path).is_some_and(|path| {
            path.starts_with(S::PREFIX) && !matches!(find::<S>(method, &path), Err(NoRoute::NotFound))
        })
    }

    fn routes(&self) -> Vec<&'static Route> {
        S::ROUTES.iter().map(|Endpoint(route, _)| route).collect()
    }

    fn serves_devices(&self) -> bool {
        S::SERVES_DEVICES
    }

    fn answer(
        self: Arc<Self>,
        mut request: Request<Incoming>,
        peer: PeerInfo,
    ) -> BoxFuture<'static, Response<Body>> {
        S::rewrite(&mut request);
        let request = RestRequest::new(self.device_hub(), peer, request);
        let mut call = ServiceCall { service: self, request };
        Box::pin(async move { dispatch(&mut call).await })
    }
}
