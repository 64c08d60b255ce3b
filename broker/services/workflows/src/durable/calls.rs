//! Makes the calls of orchestration instances. A call is repeated until it has a result, so an unavailable worker or
//! partition uses up none of a task's retries.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_functions::Functions;
use fleetline_functions::workflow_api::{
    DURABLE_VALUE_BYTES_MAX, DurableCall, DurableFailure, DurableOutcome, ORCHESTRATOR_STATE_MARK,
};
use fleetline_hub::cluster::Cluster;
use fleetline_hub::memory_pool::{Account, Purpose};
use fleetline_outbound::{HttpClient, Url};
use fleetline_runs::RunId;
use tokio::time::sleep;

use super::call_http;
use super::instances::Instances;
use super::journal::{HttpRequest, Outcome, Raw, Signal, Start, TaskError, to_json};
use super::replay::check_size;
use crate::engine::{EngineError, Payload, Work};

const REPEAT_DELAY: Duration = Duration::from_secs(2);
/// How deeply sub-orchestrations may be nested.
const DEPTH_MAX: u32 = 16;
/// The part of an error message that is stored.
const MESSAGE_BYTES_MAX: usize = 8 << 10;

#[derive(Debug)]
pub(super) enum Call {
    Episode(DurableCall),
    Activity(DurableCall),
    /// With a `location`, polls for the result of the request.
    Http {
        request: HttpRequest,
        location: Option<String>,
    },
    StartChild {
        app: String,
        id: String,
        start: Start,
    },
    CheckChild(RunId),
    TellParent(RunId, Signal),
}

/// The payload of a call's result.
pub(super) enum Reply {
    /// The orchestrator's state, or why it has none.
    Episode(Result<Bytes, String>),
    Finished(Outcome),
    ChildStarted(RunId),
    Accepted {
        location: String,
        delay_ms: u64,
    },
    /// The call has changed nothing. It is made again if it is still due.
    Nothing,
}

/// Turns calls into work for the engine.
pub(super) trait Calls: Send + Sync {
    fn work(self: Arc<Self>, id: u64, call: Call) -> Work;
}

pub(super) struct NodeCalls {
    functions: Arc<Functions>,
    instances: Instances,
    http: HttpClient,
    memory: Account,
}

impl Calls for NodeCalls {
    fn work(self: Arc<Self>, id: u64, call: Call) -> Work {
        // Each kind of call has its own limit, so that slow activities don't delay orchestrators.
        let (host, bytes) = match &call {
            Call::Episode(call) => (format!("orchestrators of {}", call.app), call.input.len()),
            Call::Activity(call) => (format!("activities of {}", call.app), call.input.len()),
            Call::Http { request, location } => {
                let url = Url::parse(location.as_ref().unwrap_or(&request.uri)).ok();
                let host = url.as_ref().and_then(Url::host_str).unwrap_or_default();
                (host.to_owned(), request.content.as_ref().map_or(0, String::len))
            }
            Call::StartChild { app, start, .. } => {
                (format!("sub-orchestrations of {app}"), start.input.get().len())
            }
            Call::CheckChild(_) | Call::TellParent(..) => ("results of sub-orchestrations".to_owned(), 0),
        };
        // The inner box keeps a call small while it waits for its turn.
        let future = Box::pin(async move { Box::new(Box::pin(self.make(call)).await) as Payload });
        Work { id, host: Some(host), bytes, at_most_once: false, can_wait: true, responses: None, future }
    }
}

impl NodeCalls {
    pub(super) fn new(cluster: &dyn Cluster, functions: Arc<Functions>, instances: Instances) -> NodeCalls {
        let http = HttpClient::new(cluster.address_rule(), call_http::OPTIONS);
        let memory = cluster.devices().memory_pool().account(Purpose::DurableResponses);
        NodeCalls { functions, instances, http, memory }
    }

    async fn make(&self, call: Call) -> Reply {
        match call {
            Call::Episode(call) => match self.functions.call_durable(&call).await {
                DurableOutcome::Returned(state) => Reply::Episode(Ok(state)),
                DurableOutcome::Failed(failure) => Reply::Episode(state_in_failure(failure)),
                DurableOutcome::TryAgain(_) => try_again().await,
            },
            Call::Activity(call) => match self.functions.call_durable(&call).await {
                DurableOutcome::Returned(json) => {
                    Reply::Finished(activity_result(&json).map_or_else(Outcome::failed, Outcome::Returned))
                }
                DurableOutcome::Failed(DurableFailure { message, stack, kind }) => {
                    Reply::Finished(Outcome::Failed(TaskError { message: shortened(message), stack, kind }))
                }
                DurableOutcome::TryAgain(_) => try_again().await,
            },
            Call::Http { request, location } => {
                let sent = call_http::send(&self.http, &self.memory, request, location).await;
                sent.unwrap_or_else(|message| Reply::Finished(Outcome::failed(message)))
            }
            Call::StartChild { app, id, start } => self.start_child(&app, &id, &start).await,
            Call::CheckChild(run) => self.check_child(run).await.map_or(Reply::Nothing, Reply::Finished),
            Call::TellParent(run, signal) => {
                // The parent has ended, or it finds the result with its next check.
                drop(self.instances.engine.signal(run, to_json(&signal).into()).await);
                Reply::Nothing
            }
        }
    }

    async fn start_child(&self, app: &str, id: &str, start: &Start) -> Reply {
        if start.parent.as_ref().is_some_and(|parent| parent.depth > DEPTH_MAX) {
            return Reply::Finished(Outcome::failed(format!(
                "sub-orchestrations can be nested only {DEPTH_MAX} deep"
            )));
        }
        // An earlier leader may have started the child. If it has ended, another start would replace it.
        let started = match self.instances.started_by(app, id, start).await.transpose() {
            Some(earlier) => earlier,
            None => self.instances.start(app, id, start).await,
        };
        match started {
            Ok(run) => Reply::ChildStarted(run),
            Err(EngineError::Conflict(reason) | EngineError::Invalid(reason)) => {
                Reply::Finished(Outcome::failed(reason))
            }
            Err(_) => try_again().await,
        }
    }

    /// The result of a child, if it is known to have ended.
    async fn check_child(&self, run: RunId) -> Option<Outcome> {
        let stored = match self.instances.engine.head(run).await {
            Ok(head) if head.status().has_ended() => self.instances.read(run).await,
            Ok(_) => return None,
            Err(error) => Err(error),
        };
        match stored {
            Ok(stored) => stored.instance.end.map(|end| end.outcome()),
            Err(EngineError::NotFound(_)) => {
                Some(Outcome::failed("the instance was purged before its result was read"))
            }
            Err(_) => None,
        }
    }
}

/// Ends a call that has to be repeated. The repetition joins the end of the engine's queue, so the calls of a disabled
/// function can't block the app's other functions.
async fn try_again() -> Reply {
    sleep(REPEAT_DELAY).await;
    Reply::Nothing
}

/// An orchestrator that throws an exception appends its state to the message.
fn state_in_failure(failure: DurableFailure) -> Result<Bytes, String> {
    let Some((message, state)) = failure.message.rsplit_once(ORCHESTRATOR_STATE_MARK) else {
        return Err(failure.message);
    };
    // The state lacks `error` if the exception has no message, and would then look like that of a waiting orchestrator.
    let mut state: serde_json::Map<_, _> = serde_json::from_str(state).map_err(|_| message.to_owned())?;
    state.entry("error").or_insert_with(|| message.into());
    Ok(to_json(&state).into())
}

fn activity_result(json: &[u8]) -> Result<Raw, String> {
    let result: Raw =
        serde_json::from_slice(json).map_err(|error| format!("its result is not JSON: {error}"))?;
    check_size("its result", &result, DURABLE_VALUE_BYTES_MAX)?;
    Ok(result)
}

/// The start of an error message.
pub(super) fn shortened(mut message: String) -> String {
    message.truncate(message.floor_char_boundary(MESSAGE_BYTES_MAX));
    message
}
