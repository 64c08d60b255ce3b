//! The calls from a `Handle` to the engine on a partition's leader. They are never stored.

use bytes::Bytes;
use fleetline_hub::stream::HubError;
use fleetline_runs::RunId;
use fleetline_runtime::Codec;
use fleetline_runtime::rpc::{Method, ServiceId};
use prost::{Message, Oneof};

use crate::trigger_state::RecordMark;

pub(super) const REQUEST: Method<Request, Answer> =
    Method::new(ServiceId::WORKFLOWS, 1, Codec::protobuf(), Codec::protobuf());

/// Why a request to the engine has failed. Nothing has changed, except possibly after `Unknown`.
#[derive(Clone, PartialEq, Eq, Oneof, thiserror::Error)]
pub(crate) enum EngineError {
    /// The run, workflow or trigger doesn't exist.
    #[prost(string, tag = "1")]
    #[error("{0}")]
    NotFound(String),
    /// The run has already ended.
    #[prost(string, tag = "2")]
    #[error("{0}")]
    Ended(String),
    /// The state doesn't allow it: a disabled workflow, a key in use, a step that doesn't wait, a live run to purge.
    #[prost(string, tag = "3")]
    #[error("{0}")]
    Conflict(String),
    /// The input is invalid or too large.
    #[prost(string, tag = "4")]
    #[error("{0}")]
    Invalid(String),
    /// A limit is reached. The caller can try again later.
    #[prost(string, tag = "5")]
    #[error("{0}")]
    Busy(String),
    /// There is no leader, the disk is full, or the hub is paused after a restore.
    #[prost(string, tag = "6")]
    #[error("{0}")]
    Unavailable(String),
    /// The request may or may not have taken effect.
    #[prost(string, tag = "7")]
    #[error("{0}")]
    Unknown(String),
}

impl EngineError {
    pub(super) fn no_run(run: RunId) -> EngineError {
        EngineError::NotFound(format!("run {run} does not exist"))
    }

    pub(super) fn ended(run: RunId) -> EngineError {
        EngineError::Ended(format!("run {run} has already ended"))
    }

    pub(super) fn paused() -> EngineError {
        EngineError::Unavailable(
            "workflows are paused after a restore; run `fleetline cluster resume`".to_owned(),
        )
    }

    pub(super) fn interrupted() -> EngineError {
        EngineError::Unknown("outcome unknown: the partition's leader has changed".to_owned())
    }
}

/// For failed reads, which change nothing.
impl From<HubError> for EngineError {
    fn from(error: HubError) -> EngineError {
        EngineError::Unavailable(error.to_string())
    }
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Request {
    #[prost(uint32, tag = "1")]
    pub(super) partition: u32,
    /// The run that the operation is about, if it exists already.
    #[prost(message, required, tag = "2")]
    pub(super) run: RunId,
    /// How long to wait for the run's response.
    #[prost(uint64, tag = "3")]
    pub(super) wait_ms: u64,
    #[prost(oneof = "Operation", tags = "4, 5, 6, 7, 8, 9, 10, 11, 12")]
    pub(super) operation: Option<Operation>,
}

#[derive(Clone, PartialEq, Oneof)]
pub(super) enum Operation {
    #[prost(message, tag = "4")]
    Start(StartRequest),
    #[prost(message, tag = "5")]
    Response(()),
    #[prost(bytes = "bytes", tag = "6")]
    Signal(Bytes),
    #[prost(message, tag = "7")]
    Cancel(()),
    #[prost(message, tag = "8")]
    Wake(()),
    #[prost(message, tag = "9")]
    Purge(()),
    #[prost(message, tag = "10")]
    Triggers(()),
    #[prost(message, tag = "11")]
    Collect(CollectRequest),
    /// Sets the run's successor, which is in another partition.
    #[prost(message, tag = "12")]
    Link(RunId),
}

/// Consecutive alarms of one partition for a trigger with `collectFor`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct CollectRequest {
    #[prost(string, tag = "1")]
    pub(super) workflow: String,
    /// The app's version and the workflow's incarnation on the calling node.
    #[prost(uint64, tag = "2")]
    pub(super) version: u64,
    #[prost(uint32, tag = "3")]
    pub(super) incarnation: u32,
    /// The partition of the records.
    #[prost(uint32, tag = "4")]
    pub(super) source: u32,
    #[prost(message, repeated, tag = "5")]
    pub(super) alarms: Vec<CollectedAlarm>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct CollectedAlarm {
    #[prost(message, required, tag = "1")]
    pub(super) record: RecordMark,
    /// The event as JSON, as a trigger without `collectFor` gets it.
    #[prost(bytes = "bytes", tag = "2")]
    pub(super) body: Bytes,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct StartRequest {
    #[prost(string, tag = "1")]
    pub(super) workflow: String,
    /// The app's version on the calling node. A leader that knows another version catches up first.
    #[prost(uint64, tag = "2")]
    pub(super) version: u64,
    #[prost(string, tag = "3")]
    pub(super) trigger: String,
    /// The trigger's outputs as JSON, or the input for a decider.
    #[prost(bytes = "bytes", tag = "4")]
    pub(super) input: Bytes,
    #[prost(string, tag = "5")]
    pub(super) key: String,
    /// Takes the trigger from this run.
    #[prost(message, optional, tag = "6")]
    pub(super) resubmit: Option<RunId>,
    /// Keeps the resubmitted run's results before this action, and its plan unless `uses_current` is set.
    #[prost(string, optional, tag = "7")]
    pub(super) from_action: Option<String>,
    #[prost(message, optional, tag = "8")]
    pub(super) parent: Option<RunId>,
    /// The number of the new run's ancestors.
    #[prost(uint32, tag = "9")]
    pub(super) depth: u32,
    /// The workflow's incarnation on the calling node. An app that is created again reuses its version numbers.
    #[prost(uint32, tag = "10")]
    pub(super) incarnation: u32,
    /// Continues from `from_action` with the workflow's current version.
    #[prost(bool, tag = "11")]
    pub(super) uses_current: bool,
    /// Starts nothing if a successor has taken over the resubmitted run's work.
    #[prost(bool, tag = "12")]
    pub(super) once: bool,
    /// Always set for a resubmission, because a leader of release 0.5.0 links the two runs only then.
    #[prost(bool, tag = "13")]
    pub(super) links: bool,
    /// Starts a failed run instead of firing a trigger. `trigger` is then empty, so a leader of release 0.5.0 refuses the request.
    #[prost(message, optional, tag = "14")]
    pub(super) failed: Option<FailedTrigger>,
}

/// A trigger that can't be evaluated for a record of a named stream.
#[derive(Clone, PartialEq, Message)]
pub(super) struct FailedTrigger {
    #[prost(string, tag = "1")]
    pub(super) trigger: String,
    #[prost(string, tag = "2")]
    pub(super) error: String,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Answer {
    #[prost(oneof = "EngineError", tags = "1, 2, 3, 4, 5, 6, 7")]
    pub(super) error: Option<EngineError>,
    #[prost(message, repeated, tag = "8")]
    pub(super) runs: Vec<RunId>,
    /// The run's response as JSON.
    #[prost(bytes = "bytes", optional, tag = "9")]
    pub(super) response: Option<Bytes>,
    #[prost(bool, tag = "10")]
    pub(super) has_ended: bool,
    #[prost(message, repeated, tag = "11")]
    pub(super) triggers: Vec<TriggerReport>,
}

/// The state of a workflow's triggers in one partition, since its leader took over. The tags 3 and 10 are retired.
#[derive(Clone, PartialEq, Message)]
pub(super) struct TriggerReport {
    #[prost(string, tag = "1")]
    pub(super) workflow: String,
    #[prost(uint64, tag = "2")]
    pub(super) lag: u64,
    #[prost(uint64, tag = "4")]
    pub(super) errors: u64,
    #[prost(string, optional, tag = "5")]
    pub(super) last_error: Option<String>,
    #[prost(uint64, tag = "6")]
    pub(super) started: u64,
    /// When the first unread record was enqueued.
    #[prost(uint64, optional, tag = "7")]
    pub(super) oldest_ms: Option<u64>,
    /// When the last successful run ended.
    #[prost(uint64, optional, tag = "8")]
    pub(super) succeeded_ms: Option<u64>,
    /// The requests and events whose key had a run already.
    #[prost(uint64, tag = "9")]
    pub(super) repeats: u64,
}
