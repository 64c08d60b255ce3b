//! REST requests about the whole cluster: the hub's ID, the audit log of all nodes, and who may do what.

use std::sync::Arc;

use fleetline_access::audit::Kind;
use fleetline_access::http_request::token;
use fleetline_access::route::Route;
use fleetline_access::{Action, Resource, permissions};
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::http::mount::HttpMount;
use fleetline_hub::http::rest::{Endpoint, RestApi, RestRequest, RestResult, json_response};
use fleetline_hub::stream::{Reply, Report, Request};
use fleetline_runtime::rpc::{Router, ServiceId};
use fleetline_runtime::service::Service;
use http::StatusCode;
use serde_json::{Value, json};

use crate::audit_log::{SEARCH, search_audit_log, search_own};

/// Bytes of the audit lines in a response.
const PAGE_BYTES_MAX: usize = 8 << 20;

/// The service that answers these requests, for HTTP clients and for other nodes.
pub struct NodeQueries {
    cluster: Arc<dyn Cluster>,
}

impl NodeQueries {
    /// The service of a node. It answers other nodes from now on.
    pub fn new(cluster: Arc<dyn Cluster>) -> Arc<NodeQueries> {
        let service = Arc::new(NodeQueries { cluster });
        Router::new(ServiceId::NODE_QUERIES, Arc::downgrade(&service))
            .on(SEARCH, |service, _, search| search_own(service.cluster.clone(), search))
            .serve(&*service.cluster);
        service
    }

    /// The values that the native protocol reports too, so that the CLI can compare an HTTPS address with a context. `origin`
    /// is null while the node doesn't know it.
    async fn hub_id(self: Arc<Self>) -> RestResult {
        let hub = self.cluster.hub();
        let origin: Value = match hub.call(Request::Report(Report::Origin)).await {
            Ok(Reply::Report(text)) => serde_json::from_str(&text).unwrap_or_default(),
            _ => Value::Null,
        };
        let metadata = hub.metadata();
        let id = json!({ "cluster": metadata.cluster, "era": metadata.era, "origin": origin });
        Ok(json_response(StatusCode::OK, &id))
    }

    async fn audit_log(self: Arc<Self>, request: RestRequest) -> RestResult {
        Ok(json_response(
            StatusCode::OK,
            &search_audit_log(&*self.cluster, &request.query, PAGE_BYTES_MAX).await?,
        ))
    }
}

/// No action fits, because every valid credential may ask, whatever devices or streams it is limited to.
async fn own_permissions(request: RestRequest) -> RestResult {
    let (hub, token) = (request.hub(), token(&request.headers));
    let caller = request
        .leased_settings()
        .await?
        .authenticate_service(hub.credential_time_ms(), token, Resource::Hub)
        .await;
    let caller = caller.map_err(|error| request.refuse(&error))?;
    Ok(json_response(StatusCode::OK, &json!({ "permissions": permissions::of_principal(&caller) })))
}

async fn all_permissions(request: RestRequest) -> RestResult {
    let all = permissions::of_everyone(&request.hub().settings());
    Ok(json_response(StatusCode::OK, &json!({ "permissions": all })))
}

impl RestApi for NodeQueries {
    const KIND: &'static str = "hub";
    const PREFIX: &'static str = "/hub/";
    const ROUTES: &'static [Endpoint<Self>] = &[
        Endpoint(
            Route::new("GET /hub/audit", Action::ReadAuditLog, "Read the audit log of all nodes")
                .audited(Kind::Hub, "read audit log"),
            |service, request| Box::pin(NodeQueries::audit_log(service, request)),
        ),
        Endpoint(
            Route::checked_by_handler(
                "GET /hub/permissions",
                "any policy or OIDC token",
                "Get the caller's own permissions",
            ),
            |_, request| Box::pin(own_permissions(request)),
        ),
        Endpoint(
            Route::new(
                "GET /hub/permissions/all",
                Action::ReadAuditLog,
                "Get the permissions of all policies and OIDC claims",
            ),
            |_, request| Box::pin(all_permissions(request)),
        ),
        Endpoint(Route::public("GET /hub/id", "Get the hub's ID, for the CLI"), |service, _| {
            Box::pin(service.hub_id())
        }),
    ];

    fn device_hub(&self) -> Arc<dyn DeviceHub> {
        self.cluster.devices()
    }
}

impl Service for NodeQueries {
    fn http_routes(self: Arc<Self>) -> Option<Arc<dyn HttpMount>> {
        Some(self)
    }
}
