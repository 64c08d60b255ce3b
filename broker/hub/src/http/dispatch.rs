//! The one dispatcher for HTTP requests. It takes a request of any protocol through the same steps.
//!
//! ```text
//! route ─► start the audit trail ─► admit ─► authorize ─► handle ─► respond ─► finish the audit trail
//! ```
//!
//! A step that fails skips to `respond`. The HTTP front end, the console, SignalR and function apps each implement [`Protocol`].
//! Other services implement the simpler [`RestApi`](super::rest::RestApi), which is built on it.
//!
//! Invariants:
//! 1. A handler runs only after the caller has been authorized for the route's action.
//! 2. An audited route writes one final line, whatever the outcome is.
//! 3. A request whose credential is revoked before its body has arrived has no effect ([`RestRequest::confirm_caller`]).

use fleetline_access::Action;
use fleetline_access::http_request::{self, Origin};
use fleetline_access::route::{Auth, Found};
use http::{Response, StatusCode};

use crate::http::error::RestError;
use crate::http::request::RestRequest;

/// A response. Its status is the outcome in the audit log.
pub trait HasStatus {
    /// The status.
    fn status(&self) -> StatusCode;
}

impl<B> HasStatus for Response<B> {
    fn status(&self) -> StatusCode {
        Response::status(self)
    }
}

/// One request, with the conventions of its protocol: the routes, the credentials and the form of errors.
pub trait Protocol: Send {
    /// The value that selects a handler.
    type Handler: Send;
    /// The response.
    type Response: HasStatus + Send;

    /// The request.
    fn request(&mut self) -> &mut RestRequest;

    /// Finds the request's route.
    fn route(&mut self) -> Result<Found<Self::Handler>, RestError>;

    /// Makes the checks that come before the caller's credential, also on public routes.
    fn admit(&mut self) -> impl Future<Output = Result<(), RestError>> + Send {
        std::future::ready(Ok(()))
    }

    /// Authenticates the caller and calls [`RestRequest::decide`]. It runs only on a route with an action. By default, the
    /// caller needs a token of a policy or of the OIDC provider.
    fn authorize(&mut self, action: Action) -> impl Future<Output = Result<(), RestError>> + Send {
        self.request().authorize_service(action)
    }

    /// Runs the route's handler.
    fn handle(
        &mut self,
        handler: Self::Handler,
    ) -> impl Future<Output = Result<Self::Response, RestError>> + Send;

    /// The error response in the protocol's form.
    fn respond(&mut self, error: RestError) -> Self::Response;
}

/// Answers a request.
pub async fn dispatch<P: Protocol>(call: &mut P) -> P::Response {
    let result = perform(call).await;
    let response = result.unwrap_or_else(|error| call.respond(error));
    let outcome = http_request::outcome(response.status());
    let request = call.request();
    let now_ms = request.hub().now_ms();
    if let Some(object) = request.audited_object() {
        request.audit.set_object(object);
    }
    request.audit.finish(now_ms, outcome).await;
    response
}

async fn perform<P: Protocol>(call: &mut P) -> Result<P::Response, RestError> {
    let found = call.route()?;
    let auth = found.route.auth;
    let handler = enter(call.request(), found);
    call.admit().await?;
    match auth {
        Auth::Action(action) => call.authorize(action).await?,
        Auth::Public | Auth::Handler(_) => call.request().audit.begin().await?,
    }
    call.handle(handler).await
}

/// Gives a request its route, the route's parameters and its audit trail.
fn enter<H>(request: &mut RestRequest, found: Found<H>) -> H {
    let origin = Origin {
        headers: &request.headers,
        address: request.peer.address.ip(),
        certificate: request.peer.certificate.as_deref(),
        request_id: &request.id,
    };
    let hub = request.hub();
    request.audit = http_request::audit_trail(hub.audit(), hub.now_ms(), &found, &request.query, origin);
    request.audited_details = request.audit.details();
    request.route = found.route;
    request.params = found.params;
    found.handler
}
