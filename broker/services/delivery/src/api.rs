//! The REST API of routing. Routes and endpoints themselves are changed as the hub setting `routing`.

mod dead_letters;
mod endpoint_control;
mod route_test;
mod status;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fleetline_access::Action;
use fleetline_access::audit::Kind;
use fleetline_access::route::Route;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::http::mount::HttpMount;
use fleetline_hub::http::rest::{Endpoint, RestApi, RestError, RestRequest, from_json};
use fleetline_runtime::Service;
use fleetline_types::utc::format_time;
use serde::de::DeserializeOwned;

use crate::active_endpoint::ActiveEndpoint;
use crate::outbox::Outbox;
use crate::owner_name::split_name;
use crate::service::{Delivery, WAKE};

/// How long other nodes may take to answer.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The largest request body. A test can contain a whole setting.
const BODY_BYTES_MAX: usize = 2 << 20;

impl RestApi for Delivery {
    const KIND: &'static str = "hub";
    const PREFIX: &'static str = "/";
    const IOT_HUB_ERRORS: bool = true;
    const ROUTES: &'static [Endpoint<Self>] = &[
        Endpoint(
            Route::new(
                "GET /routing/status",
                Action::ReadRoutes,
                "Get the counts of routes and the health of endpoints",
            ),
            |delivery, request| Box::pin(status::all(delivery, request)),
        ),
        Endpoint(
            Route::new(
                "GET /routing/endpoints/{name}",
                Action::ReadRoutes,
                "Get an endpoint's state in each partition",
            ),
            |delivery, request| Box::pin(status::one(delivery, request)),
        ),
        Endpoint(
            Route::new(
                "POST /routing/endpoints/{name}/replay",
                Action::WriteRoutes,
                "Deliver stored messages again",
            )
            .audited(Kind::Hub, "replay endpoint"),
            |delivery, request| Box::pin(endpoint_control::replay(delivery, request)),
        ),
        Endpoint(
            Route::new(
                "POST /hub/routing/endpoints/{name}/discard",
                Action::WriteRoutes,
                "Discard an endpoint's backlog",
            )
            .audited(Kind::Hub, "discard backlog of endpoint"),
            |delivery, request| Box::pin(endpoint_control::discard(delivery, request)),
        ),
        Endpoint(
            Route::new("POST /hub/routing/endpoints/{name}/pause", Action::WriteRoutes, "Pause an endpoint")
                .audited(Kind::Hub, "pause endpoint"),
            |delivery, request| Box::pin(endpoint_control::pause(delivery, request)),
        ),
        Endpoint(
            Route::new("POST /routing/endpoints/{name}/resume", Action::WriteRoutes, "Resume an endpoint")
                .audited(Kind::Hub, "resume endpoint"),
            |delivery, request| Box::pin(endpoint_control::resume(delivery, request)),
        ),
        Endpoint(
            Route::new(
                "POST /routing/endpoints/{name}/skip",
                Action::WriteRoutes,
                "Make failing messages dead letters",
            )
            .audited(Kind::Hub, "skip messages of endpoint"),
            |delivery, request| Box::pin(endpoint_control::skip(delivery, request)),
        ),
        Endpoint(
            Route::checked_by_handler(
                "GET /routing/endpoints/{name}/validate",
                "the code of a validation event",
                "Validate a webhook",
            )
            .audited(Kind::Hub, "validate endpoint"),
            |delivery, request| Box::pin(endpoint_control::validate(delivery, request)),
        ),
        Endpoint(
            Route::new(
                "GET /routing/endpoints/{name}/dead-letters",
                Action::ReadDeadLetters,
                "List dead letters",
            ),
            |delivery, request| Box::pin(dead_letters::list(delivery, request)),
        ),
        Endpoint(
            Route::new(
                "GET /hub/routing/endpoints/{name}/resend",
                Action::ReadRoutes,
                "Get the progress of the latest resend",
            ),
            |delivery, request| Box::pin(dead_letters::resend_progress(delivery, request)),
        ),
        Endpoint(
            Route::new(
                "POST /routing/endpoints/{name}/dead-letters/resend",
                Action::WriteRoutes,
                "Resend dead letters",
            )
            .audited(Kind::Hub, "resend dead letters"),
            |delivery, request| Box::pin(dead_letters::resend(delivery, request)),
        ),
        Endpoint(
            Route::new(
                "POST /routing/endpoints/{name}/dead-letters/delete",
                Action::WriteRoutes,
                "Delete dead letters",
            )
            .audited(Kind::Hub, "delete dead letters"),
            |delivery, request| Box::pin(dead_letters::delete(delivery, request)),
        ),
        Endpoint(
            Route::new("POST /routing/test", Action::TestRoutes, "Test routes on stored messages"),
            |delivery, request| Box::pin(route_test::on_stored_messages(delivery, request)),
        ),
        Endpoint(
            Route::new(
                "POST /routing/routes/$testall",
                Action::ReadRoutes,
                "Find the routes that match a message",
            ),
            |delivery, request| Box::pin(route_test::all_routes(delivery, request)),
        ),
        Endpoint(
            Route::new("POST /routing/routes/$testnew", Action::ReadRoutes, "Test a new route on a message"),
            |delivery, request| Box::pin(route_test::new_route(delivery, request)),
        ),
        Endpoint(
            Route::new(
                "GET /routingEndpointsHealth",
                Action::ReadRoutes,
                "Get the health of endpoints in Azure's form",
            ),
            |delivery, request| Box::pin(status::azure_health(delivery, request)),
        ),
    ];

    fn device_hub(&self) -> Arc<dyn DeviceHub> {
        self.devices.clone()
    }
}

/// Answers at the paths that Azure's management SDKs call. The subscription, the resource group and the hub's name are ignored.
pub(crate) struct ResourceManager(pub(crate) Arc<Delivery>);

#[async_trait]
impl Service for ResourceManager {
    fn http_routes(self: Arc<Self>) -> Option<Arc<dyn HttpMount>> {
        Some(self)
    }
}

/// The pattern of a route below the path of a hub in Azure Resource Manager.
macro_rules! below_hub {
    ($method:literal, $path:literal) => {
        concat!(
            $method,
            " /subscriptions/{subscription}/resourceGroups/{group}/providers/Microsoft.Devices/IotHubs/{hub}",
            $path
        )
    };
}

impl RestApi for ResourceManager {
    const KIND: &'static str = "hub";
    const PREFIX: &'static str = "/subscriptions/";
    const IOT_HUB_ERRORS: bool = true;
    const ROUTES: &'static [Endpoint<Self>] = &[
        Endpoint(
            Route::new(
                below_hub!("POST", "/routing/routes/$testall"),
                Action::ReadRoutes,
                "Find the routes that match a message",
            ),
            |manager, request| Box::pin(route_test::all_routes(manager.0.clone(), request)),
        ),
        Endpoint(
            Route::new(
                below_hub!("POST", "/routing/routes/$testnew"),
                Action::ReadRoutes,
                "Test a new route on a message",
            ),
            |manager, request| Box::pin(route_test::new_route(manager.0.clone(), request)),
        ),
        Endpoint(
            Route::new(
                below_hub!("GET", "/routingEndpointsHealth"),
                Action::ReadRoutes,
                "Get the health of endpoints in Azure's form",
            ),
            |manager, request| Box::pin(status::azure_health(manager.0.clone(), request)),
        ),
    ];

    fn device_hub(&self) -> Arc<dyn DeviceHub> {
        self.0.devices.clone()
    }
}

impl Delivery {
    /// The endpoint or other owner that a request's path names. Another node may have just created it.
    async fn named_outbox(&self, name: &str) -> Result<Arc<Outbox>, RestError> {
        if let Ok(outbox) = self.outbox(name) {
            return Ok(outbox);
        }
        self.cluster.latest_settings().await?;
        self.outbox(name).map_err(RestError::not_found)
    }

    /// The same for a request that applies only to endpoints of routes.
    async fn named_endpoint(&self, name: &str) -> Result<Arc<ActiveEndpoint>, RestError> {
        self.named_outbox(name).await?;
        if let Some((kind, _)) = split_name(name) {
            return Err(RestError::invalid(format!("a {kind} can't be paused or replayed")));
        }
        self.endpoint(name).map_err(RestError::not_found)
    }

    /// Makes all nodes try an endpoint again now. A node that misses this does so within a minute.
    async fn wake(&self, outbox: &Outbox) {
        let name = outbox.name().to_owned();
        WAKE.call_all(&*self.cluster, &name, CALL_TIMEOUT).await;
    }
}

/// Reads a request's JSON body. An empty body counts as an empty object.
async fn read_json<T: DeserializeOwned>(request: &mut RestRequest) -> Result<T, RestError> {
    let body = request.read_body(BODY_BYTES_MAX).await?;
    let body = body.strip_prefix(b"\xef\xbb\xbf").unwrap_or(&body[..]).trim_ascii();
    from_json(if body.is_empty() { &b"{}"[..] } else { body })
        .map_err(|error| RestError::invalid(format!("the request body is invalid: {error}")))
}

fn time(ms: Option<u64>) -> Option<String> {
    ms.map(format_time)
}
