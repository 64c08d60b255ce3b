//! The triggers of Durable Functions: invokes an orchestrator or an activity for the workflows service.
//!
//! A node that can't run the function passes the call to another node. The caller repeats a call without a result, so
//! a function runs at least once.

use std::sync::Arc;

use bytes::Bytes;
use fleetline_worker::Value;
use serde_json::{Value as Json, json};

use crate::app::{App, CallError, Crashes, no_node_runs};
use crate::config::spec::{FunctionSpec, Trigger};
use crate::context::Core;
use crate::durable::ManagementUrls;
use crate::error::FunctionsError;
use crate::forwarding::to_another_node;
use crate::hosting::HostedApps;
use crate::rpc::{DURABLE_CALL, DurableCall, DurableFailure, DurableOutcome, DurableReply};
use crate::storage::app_store::AppStore;
use crate::triggers::direct::{Call, call, returned_json};

/// The size limit of a call's input and of its result. Each must fit into a message between nodes.
pub const DURABLE_CALL_BYTES_MAX: usize = 4_000_000;

/// Finds and invokes the orchestrators and activities of all apps.
pub(crate) struct DurableInvoker {
    pub(crate) core: Arc<Core>,
    pub(crate) store: Arc<AppStore>,
    pub(crate) apps: Arc<HostedApps>,
}

impl DurableInvoker {
    /// The URLs of an app's management API, under `origin` or else the hub's own address. `None` if the app has never had
    /// Durable Functions.
    pub(crate) fn management_urls(&self, app: &str, origin: Option<&str>) -> Option<ManagementUrls> {
        let key = self.apps.get(app)?.keys.read().durable.clone();
        let origin = origin.map_or_else(|| self.core.origin(), str::to_owned);
        (!key.is_empty()).then(|| ManagementUrls::new(&origin, app, &key))
    }

    /// The names of an app's enabled orchestrators.
    pub(crate) fn orchestrators(&self, app: &str) -> Vec<String> {
        let name = |spec: &Arc<FunctionSpec>| match spec.active() {
            Some(Trigger::Orchestration(name)) => Some(name.clone()),
            _ => None,
        };
        self.apps.get(app).map(|app| app.functions.iter().filter_map(name).collect()).unwrap_or_default()
    }

    /// Invokes an orchestrator or an activity, and delivers its output bindings.
    pub(crate) async fn invoke(&self, call: &DurableCall) -> DurableOutcome {
        let outcome = match self.call_here(call).await {
            Some(outcome) => outcome,
            None => self.forward(call).await,
        };
        if let DurableOutcome::TryAgain(reason) = &outcome
            && let Some((app, spec)) = self.find(call)
        {
            self.core.stats(&app.name, &spec.name).note_error(self.core.now_ms(), reason);
        }
        outcome
    }

    /// Runs a call of another node, if this node can.
    pub(crate) async fn on_forwarded(&self, call: DurableCall) -> DurableReply {
        DurableReply { outcome: self.call_here(&call).await }
    }

    /// `None` if this node can't run the function.
    async fn call_here(&self, call: &DurableCall) -> Option<DurableOutcome> {
        match self.find(call) {
            None => self.explain_missing(call).await.map(failed),
            Some((_, spec)) if spec.disabled => {
                Some(DurableOutcome::TryAgain("the function is disabled".to_owned()))
            }
            Some((app, spec)) if app.is_unable(&spec.name) => None,
            Some((app, spec)) => Some(run(&app, &spec, call).await),
        }
    }

    fn find(&self, call: &DurableCall) -> Option<(Arc<App>, Arc<FunctionSpec>)> {
        let app = self.apps.get(&call.app)?;
        let spec = app.functions.iter().find(|spec| match (&spec.trigger, call.is_activity) {
            (Ok(Trigger::Activity(name)), true) | (Ok(Trigger::Orchestration(name)), false) => {
                name.eq_ignore_ascii_case(&call.name)
            }
            _ => false,
        });
        let spec = spec?.clone();
        Some((app, spec))
    }

    /// Says why a function doesn't exist. `None` if it may exist in a revision that this node doesn't host.
    async fn explain_missing(&self, call: &DurableCall) -> Option<String> {
        self.core.devices.latest_settings().await.ok()?;
        let app = match (self.store.manifest(&call.app), self.apps.get(&call.app)) {
            (Ok(manifest), Some(app)) if manifest.revision() == app.revision => app,
            // An app under local development has no manifest, and is loaded some time after the node has started.
            (Err(FunctionsError::NotFound(_)), Some(app)) => app,
            (Err(error @ FunctionsError::NotFound(_)), None) if self.core.printer.get().is_none() => {
                return Some(error.to_string());
            }
            _ => return None,
        };
        let kind = if call.is_activity { "activity" } else { "orchestrator" };
        self.find(call).is_none().then(|| match app.function(&call.name).map(|spec| &spec.trigger) {
            Some(Err(reason)) => format!("the function {} can't run: {reason}", call.name),
            _ => format!("app {} has no {kind} function named {}", call.app, call.name),
        })
    }

    async fn forward(&self, call: &DurableCall) -> DurableOutcome {
        // The call may also wait for other activities on the other node.
        let limit = 2 * self.core.options.function_timeout_max;
        match to_another_node(&self.core, DURABLE_CALL, call, limit, |reply| reply.outcome).await {
            Ok(Some(outcome)) => outcome,
            Ok(None) => DurableOutcome::TryAgain(no_node_runs(self.apps.get(&call.app).as_deref())),
            Err(error) => DurableOutcome::TryAgain(error.to_string()),
        }
    }
}

/// Runs a function on this node. It is repeated after a crash, and fails if it keeps crashing its worker.
async fn run(app: &Arc<App>, spec: &FunctionSpec, request: &DurableCall) -> DurableOutcome {
    let _token = app.calls.token();
    let mut crashes = Crashes::default();
    loop {
        let mut invocation = trigger_data(spec, request);
        invocation.terms.apart = crashes.is_isolated();
        let outcome = call(app, spec, invocation).await;
        crashes.note(&outcome);
        return match outcome {
            Ok(produced) => match returned_json(produced.returned) {
                json if json.len() > DURABLE_CALL_BYTES_MAX => failed(format!(
                    "the result has {} bytes, the limit is {DURABLE_CALL_BYTES_MAX}",
                    json.len()
                )),
                json if json.is_empty() => DurableOutcome::Returned(Bytes::from_static(b"null")),
                json => DurableOutcome::Returned(json),
            },
            Err(CallError::Failed(error)) => DurableOutcome::Failed(DurableFailure {
                message: shortened(error.message, DURABLE_CALL_BYTES_MAX),
                stack: shortened(error.stack, 4 << 10),
                kind: shortened(error.kind, 256),
            }),
            Err(CallError::NotRun(reason)) => DurableOutcome::TryAgain(reason),
            Err(CallError::Crashed { .. }) if crashes.caused() < app.core.options.crashes_max => continue,
            Err(error) => failed(error.to_string()),
        };
    }
}

pub(crate) fn trigger_data(spec: &FunctionSpec, request: &DurableCall) -> Call {
    let mut call = Call::with_metadata(request.id.clone(), json!({ "instanceId": request.instance }));
    call.value = Value::Json(request.input.clone());
    // The binding expressions of an activity can name its parameter, or the properties of its input.
    if request.is_activity && spec.metadata.bindings.len() > 1 {
        let input: Json = serde_json::from_slice(&request.input).unwrap_or_default();
        call.body = input.as_object().cloned().unwrap_or_default();
        call.fields.insert(spec.parameter.clone(), input);
    }
    call
}

fn failed(message: String) -> DurableOutcome {
    DurableOutcome::Failed(DurableFailure { message, ..DurableFailure::default() })
}

fn shortened(mut text: String, bytes: usize) -> String {
    text.truncate(text.floor_char_boundary(bytes));
    text
}
