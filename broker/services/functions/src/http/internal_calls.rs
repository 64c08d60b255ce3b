//! Calls of HTTP functions that don't come from this node's listener: those of workflows, and those that another node has
//! forwarded (`forwarding`).

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use fleetline_hub::http::mount::{Body, PeerInfo};
use fleetline_hub::http::rest::{RestError, RestRequest};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full, Limited};

use super::admin::{self, AdminRoute};
use super::forwarding::{forward, from_wire, to_wire};
use super::reply::error_response;
use super::target;
use super::tokens::withhold;
use super::trigger::{Admitted, admit, enter_http, pass_http, run_http};
use crate::app::App;
use crate::config::spec::Trigger;
use crate::context::Core;
use crate::hosting::HostedApps;
use crate::rpc::{ForwardedRequest, ForwardedResponse};
use crate::storage::app_store::AppStore;

/// Finds and runs HTTP functions for callers inside the cluster.
pub(crate) struct InternalCalls {
    pub(crate) core: Arc<Core>,
    pub(crate) store: Arc<AppStore>,
    pub(crate) apps: Arc<HostedApps>,
}

impl InternalCalls {
    /// Whether an app has an enabled function of this name with an HTTP trigger.
    pub(crate) fn has_function(&self, app: &str, function: &str) -> bool {
        let spec = self.apps.get(app).and_then(|app| app.function(function).cloned());
        spec.is_some_and(|spec| matches!(spec.active(), Some(Trigger::Http(_))))
    }

    /// The apps that have an enabled function of this name with an HTTP trigger.
    pub(crate) fn apps_with_function(&self, function: &str) -> Vec<String> {
        let names = self.apps.all().into_iter().map(|app| app.name.clone());
        names.filter(|app| self.has_function(app, function)).collect()
    }

    /// Runs a function for a workflow, on this node if it can.
    pub(crate) async fn call_by_name(
        &self,
        app: &str,
        function: &str,
        request: Request<Bytes>,
    ) -> Response<Bytes> {
        let (mut head, body) = request.into_parts();
        if let Ok(host) = HeaderValue::try_from(self.core.host_name()) {
            head.headers.insert(http::header::HOST, host);
        }
        let passed = ForwardedRequest {
            app: app.to_owned(),
            method: head.method.as_str().to_owned(),
            path: head.uri.path().to_owned(),
            raw_query: head.uri.query().unwrap_or_default().to_owned(),
            headers: to_wire(&head.headers),
            body,
            function: function.to_owned(),
            ..ForwardedRequest::default()
        };
        let answer = match self.apps.get(app) {
            Some(app) if app.can_run() => self.run_forwarded(&app, passed).await,
            Some(app) => forward(&self.core, Some(&app), passed).await,
            None if self.store.manifest(app).is_ok() => forward(&self.core, None, passed).await,
            None => Err(RestError::not_found(format!("there is no function app {app}"))),
        };
        let (head, body) = answer.unwrap_or_else(error_response).into_parts();
        match Limited::new(body, self.core.options.http_body_max).collect().await {
            Ok(body) => Response::from_parts(head, body.to_bytes()),
            Err(error) => {
                let mut response =
                    Response::new(format!("the function's response can't be read: {error}").into());
                *response.status_mut() = StatusCode::BAD_GATEWAY;
                response
            }
        }
    }

    /// Runs a function for another node, if this one can.
    pub(crate) async fn on_forwarded(&self, passed: ForwardedRequest) -> io::Result<ForwardedResponse> {
        let Some(app) = self.apps.get(&passed.app).filter(|app| app.can_run()) else {
            return Ok(ForwardedResponse::default());
        };
        let answer = self.run_forwarded(&app, passed).await;
        let (head, body) = answer.unwrap_or_else(error_response).into_parts();
        let body = body.collect().await?.to_bytes();
        Ok(ForwardedResponse { status: head.status.as_u16().into(), headers: to_wire(&head.headers), body })
    }

    async fn run_forwarded(
        &self,
        app: &Arc<App>,
        passed: ForwardedRequest,
    ) -> Result<Response<Body>, RestError> {
        let (app, _token) = &self.apps.for_request(app);
        let mut request = Request::new(passed.body);
        *request.method_mut() = Method::from_bytes(passed.method.as_bytes())
            .map_err(|error| RestError::invalid(error.to_string()))?;
        *request.uri_mut() = target(&passed.path, &passed.raw_query)?;
        *request.headers_mut() = from_wire(passed.headers);
        let mut request = RestRequest::buffered(self.core.devices.clone(), PeerInfo::IN_PROCESS, request);
        // Workflows don't remove these headers.
        if !passed.has_user {
            withhold(&mut request.headers, &self.core.devices.settings());
        }
        let (path, address) = (&passed.route, &passed.address);
        if let Some(route) = AdminRoute::of_request(app, path, &request) {
            return admin::answer(app, route, request, path, address).await;
        }
        let admitted = match passed.function.as_str() {
            "" => admit(app, &request, path)?,
            function => Admitted::by_name(app, function)?,
        };
        let outstanding = enter_http(app, admitted.function())?;
        let entered = (admitted, outstanding);
        if app.stored.streams_http {
            let body = Full::new(std::mem::take(request.buffered_body_mut()));
            let body = body.map_err(|never| match never {}).boxed_unsync();
            return pass_http(app, request, body, entered, address).await;
        }
        run_http(app, request, entered, path, address).await
    }
}
