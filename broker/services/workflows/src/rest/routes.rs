//! The route table. The routes for single runs are audited as `Kind::Devices`, because callers use them in bulk, and that must
//! not push changes of the hub out of the audit log.

use std::borrow::Cow;
use std::sync::Arc;

use fleetline_access::Action::{OperateWorkflows, ReadWorkflowContent, ReadWorkflows, WriteWorkflows};
use fleetline_access::audit::Kind;
use fleetline_access::route::Route;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::http::rest::{Endpoint, RestApi, RestError};

use super::api::Api;
use super::{actions, deployment, inventory, invoke, messages, mount, runs, triggers};

const SIGNED: &str = "the URL's signature";

/// Pairs each handler with its route.
macro_rules! endpoints {
    ($($handler:path => $route:expr,)*) => {
        &[$(Endpoint($route, |api, request| Box::pin($handler(api, request)))),*]
    };
}

impl RestApi for Api {
    const KIND: &'static str = "workflows";
    const PREFIX: &'static str = "/workflows";
    const ROUTES: &'static [Endpoint<Api>] = endpoints! {
        invoke::trigger => Route::checked_by_handler(
            "any /workflows/{app}/{workflow}/triggers/{trigger}/invoke/*",
            SIGNED, "Start a run with a request trigger",
        ),
        invoke::callback => Route::checked_by_handler(
            "any /workflows/{app}/{workflow}/runs/{run}/callbacks/{step}",
            SIGNED, "Complete a step that waits for a callback or an approval",
        ),
        invoke::poll => Route::checked_by_handler(
            "GET /workflows/{app}/{workflow}/runs/{run}/response",
            SIGNED, "Poll for a run's asynchronous response",
        ),
        actions::content => Route::checked_by_handler(
            "GET /workflows/{app}/{workflow}/runs/{run}/contents/{content}",
            SIGNED, "Read the inputs or outputs of a step",
        ),
        inventory::all => Route::new("GET /workflows", ReadWorkflows, "List all apps and workflows"),
        inventory::catalog => Route::new(
            "GET /workflows/$catalog",
            ReadWorkflows, "List the types of triggers, actions and connections",
        ),
        runs::status => Route::new("GET /workflows/$status", ReadWorkflows, "Get the counters of workflows"),
        runs::search => Route::new("GET /workflows/$runs", ReadWorkflows, "Search the runs of all workflows"),
        runs::details => Route::new("GET /workflows/$runs/{run}", ReadWorkflows, "Get a run with all its steps"),
        inventory::app => Route::new("GET /workflows/{app}", ReadWorkflows, "Get an app and its workflows"),
        deployment::deploy => Route::new("PUT /workflows/{app}", WriteWorkflows, "Deploy an app")
            .audited(Kind::Hub, "deploy workflow app"),
        deployment::delete_app => Route::new("DELETE /workflows/{app}", WriteWorkflows, "Delete an app")
            .audited(Kind::Hub, "delete workflow app"),
        deployment::check => Route::new(
            "POST /workflows/{app}/$check",
            WriteWorkflows, "Check an app without deploying it",
        ),
        deployment::roll_back => Route::new(
            "POST /workflows/{app}/$rollback",
            WriteWorkflows, "Activate an earlier version of an app",
        ).audited(Kind::Hub, "roll back workflow app"),
        triggers::rotate_key => Route::new(
            "POST /workflows/{app}/$rotateKey",
            WriteWorkflows, "Rotate the keys of an app's URLs",
        ).audited(Kind::Hub, "change keys of workflow app"),
        deployment::connect => Route::new(
            "PUT /workflows/{app}/$connections/{name}",
            WriteWorkflows, "Bind a connection",
        ).audited(Kind::Hub, "change workflow connection"),
        deployment::disconnect => Route::new(
            "DELETE /workflows/{app}/$connections/{name}",
            WriteWorkflows, "Remove a connection",
        ).audited(Kind::Hub, "delete workflow connection"),
        inventory::workflow => Route::new("GET /workflows/{app}/{workflow}", ReadWorkflows, "Get a workflow"),
        deployment::put_workflow => Route::new(
            "PUT /workflows/{app}/{workflow}",
            WriteWorkflows, "Create or replace a workflow",
        ).audited(Kind::Hub, "change workflow"),
        deployment::delete_workflow => Route::new(
            "DELETE /workflows/{app}/{workflow}",
            WriteWorkflows, "Delete a workflow",
        ).audited(Kind::Hub, "delete workflow"),
        deployment::validate => Route::new(
            "POST /workflows/{app}/{workflow}/validate",
            WriteWorkflows, "Check a workflow without saving it",
        ),
        deployment::try_draft => Route::new(
            "POST /workflows/{app}/{workflow}/try",
            WriteWorkflows, "Run a draft with mocked calls",
        ),
        triggers::enable => Route::new(
            "POST /workflows/{app}/{workflow}/enable",
            OperateWorkflows, "Enable a workflow",
        ).audited(Kind::Hub, "enable workflow"),
        triggers::disable => Route::new(
            "POST /workflows/{app}/{workflow}/disable",
            OperateWorkflows, "Disable a workflow",
        ).audited(Kind::Hub, "disable workflow"),
        triggers::regenerate_key => Route::new(
            "POST /workflows/{app}/{workflow}/regenerateAccessKey",
            WriteWorkflows, "Replace one key of the workflow's app",
        ).audited(Kind::Hub, "change keys of workflow app"),
        inventory::versions => Route::new(
            "GET /workflows/{app}/{workflow}/versions",
            ReadWorkflowContent, "List a workflow's versions",
        ),
        inventory::version => Route::new(
            "GET /workflows/{app}/{workflow}/versions/{version}",
            ReadWorkflowContent, "Get a version of a workflow",
        ),
        triggers::all => Route::new(
            "GET /workflows/{app}/{workflow}/triggers",
            ReadWorkflows, "List a workflow's triggers",
        ),
        triggers::one => Route::new(
            "GET /workflows/{app}/{workflow}/triggers/{trigger}",
            ReadWorkflows, "Get a trigger",
        ),
        triggers::url => Route::new(
            "POST /workflows/{app}/{workflow}/triggers/{trigger}/listCallbackUrl",
            OperateWorkflows, "Get a request trigger's signed URL",
        ).audited(Kind::Hub, "read workflow URL"),
        triggers::fire => Route::new(
            "POST /workflows/{app}/{workflow}/triggers/{trigger}/run",
            OperateWorkflows, "Start a run now",
        ).audited(Kind::Devices, "start run"),
        runs::firings => Route::new(
            "GET /workflows/{app}/{workflow}/triggers/{trigger}/histories",
            ReadWorkflows, "List the trigger events that have started runs",
        ),
        actions::firing => Route::new(
            "GET /workflows/{app}/{workflow}/triggers/{trigger}/histories/{run}",
            ReadWorkflows, "Get a run's trigger event",
        ),
        runs::resubmit => Route::new(
            "POST /workflows/{app}/{workflow}/triggers/{trigger}/histories/{run}/resubmit",
            OperateWorkflows, "Resubmit a run",
        ).audited(Kind::Devices, "resubmit run").about("{app}/{workflow}/{run}"),
        runs::search => Route::new("GET /workflows/{app}/{workflow}/runs", ReadWorkflows, "List a workflow's runs"),
        actions::run => Route::new("GET /workflows/{app}/{workflow}/runs/{run}", ReadWorkflows, "Get a run"),
        runs::cancel => Route::new(
            "POST /workflows/{app}/{workflow}/runs/{run}/cancel",
            OperateWorkflows, "Cancel a run",
        ).audited(Kind::Devices, "cancel run"),
        actions::actions => Route::new(
            "GET /workflows/{app}/{workflow}/runs/{run}/actions",
            ReadWorkflows, "List a run's actions",
        ),
        actions::actions => Route::new(
            "GET /workflows/{app}/{workflow}/runs/{run}/actions/{action}",
            ReadWorkflows, "Get an action of a run",
        ),
        actions::repetitions => Route::new(
            "GET /workflows/{app}/{workflow}/runs/{run}/actions/{action}/repetitions",
            ReadWorkflows, "List the iterations of an action",
        ),
        actions::repetitions => Route::new(
            "GET /workflows/{app}/{workflow}/runs/{run}/actions/{action}/repetitions/{repetition}",
            ReadWorkflows, "Get an iteration of an action",
        ),
    };

    fn device_hub(&self) -> Arc<dyn DeviceHub> {
        self.cluster.devices()
    }

    fn routed_path<'a>(method: &http::Method, path: &'a str) -> Option<Cow<'a, str>> {
        mount::routed_path(method, path)
    }

    fn rewrite(request: &mut http::Request<hyper::body::Incoming>) {
        mount::rewrite(request);
    }

    fn error_body(error: &RestError) -> serde_json::Value {
        messages::error_body(error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_has_all_routes() {
        fleetline_hub::manual::check_routes("workflows", Api::ROUTES.iter().map(|Endpoint(route, _)| route));
    }
}
