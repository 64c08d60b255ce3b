//! The call of a `Workflow` action, which starts a child run and returns its response.
//!
//! The child's key is derived from the parent's step, so a repeated call finds the same child. If the child takes long,
//! the call returns without an outcome, and the parent leaves memory. The child wakes the parent when it responds. The
//! parent also asks again by itself, because that notification can be lost.

use std::time::Duration;

use fleetline_expression::Value;
use fleetline_runs::{RunHead, RunId};
use fleetline_workflow::{Call, Outcome, TriggerKind};

use super::caller::CallContext;
use super::handle::{Handle, Response};
use super::messages::{EngineError, StartRequest};

const DEPTH_MAX: u32 = 16;
/// A child's key is this prefix, the parent's ID, a hyphen and the call's ID.
const KEY_PREFIX: &str = "parent:";
/// How long the parent stays in memory for the response.
const RESPONSE_WAIT: Duration = Duration::from_secs(2);

pub(super) struct ChildCall {
    pub(super) handle: Handle,
    pub(super) context: CallContext,
    pub(super) call: Call,
    /// The child's workflow, in the parent's app.
    pub(super) name: String,
    /// The number of the child's ancestors.
    pub(super) depth: u32,
    /// The child may exist already.
    pub(super) is_repeated: bool,
}

impl ChildCall {
    /// Returns `None` if the call must be repeated later.
    pub(super) async fn outcome(&self) -> Option<Outcome> {
        match self.response().await {
            Ok(Response::Ready(outputs)) => Some(Outcome::response(outputs)),
            Ok(Response::Missing) => {
                let message = format!("workflow {} has ended without a response", self.name);
                Some(Outcome { outputs: status(502), ..Outcome::failed("NoResponse", message) })
            }
            Ok(Response::Pending)
            | Err(EngineError::Busy(_) | EngineError::Unavailable(_) | EngineError::Unknown(_)) => None,
            Err(error) => Some(Outcome::failed("WorkflowNotStarted", error.to_string())),
        }
    }

    async fn response(&self) -> Result<Response, EngineError> {
        let ChildCall { handle, context, call, name, .. } = self;
        if self.depth > DEPTH_MAX {
            return Err(EngineError::Invalid(format!(
                "child workflows are nested more than {DEPTH_MAX} levels deep"
            )));
        }
        let missing = || EngineError::NotFound(format!("there is no workflow {name} with a Request trigger"));
        let workflow = context.app.workflow(name).ok_or_else(missing)?;
        let has_response = workflow.compiled.plan.has_response();
        let accepted = Response::Ready(status(202));
        let key = format!("{KEY_PREFIX}{}-{}", context.run, call.id.0);
        if self.is_repeated {
            // A deployment may have added or removed the limit that selects the child's partition.
            for partition in [context.run.partition(), handle.home_partition(&workflow.id)] {
                if let Some(child) = handle.runs(partition).by_key(&workflow.id, &key).await? {
                    return if has_response {
                        handle.response(child.id, RESPONSE_WAIT).await
                    } else {
                        Ok(accepted)
                    };
                }
            }
        }
        let named =
            call.inputs["host"]["triggerName"].as_str().and_then(|name| workflow.compiled.trigger(name));
        let found =
            named.into_iter().chain(&workflow.compiled.triggers).find_map(|trigger| match &trigger.kind {
                TriggerKind::Request(request) => Some((trigger, request)),
                _ => None,
            });
        let (trigger, request) = found.ok_or_else(missing)?;
        request.validate(&call.inputs["body"]).map_err(EngineError::Invalid)?;
        let mut headers = call.inputs["headers"].clone();
        headers.insert("x-ms-client-tracking-id", &call.client_tracking_id);
        let mut outputs = Value::object([("headers", headers)]);
        for part in ["queries", "body"] {
            if let Some(value) = call.inputs.get(part) {
                outputs.insert(part, value);
            }
        }
        let start = StartRequest {
            workflow: workflow.id.clone(),
            version: context.app.version,
            incarnation: workflow.state.incarnation,
            trigger: trigger.name.clone(),
            input: outputs.to_json().into(),
            key,
            parent: has_response.then_some(context.run),
            depth: self.depth,
            ..StartRequest::default()
        };
        let partition = handle.limited_partition(workflow).unwrap_or(context.run.partition());
        let started = handle
            .start_in(partition, start, if has_response { RESPONSE_WAIT } else { Duration::ZERO })
            .await?;
        Ok(if has_response && !started.runs.is_empty() { started.response } else { accepted })
    }
}

fn status(code: u16) -> Value {
    Value::object([("statusCode", Value::from(code))])
}

/// The run that has called this run, and the ID of that call.
pub(super) fn parent(child: &RunHead) -> Option<(RunId, u64)> {
    let (run, call) = child.key.strip_prefix(KEY_PREFIX)?.split_once('-')?;
    Some((RunId::parse(run)?, call.parse().ok()?))
}
