//! The calls between nodes: scaling orders, statistics and logs in JSON, and forwarded invocations in protobuf.

use std::collections::BTreeMap;

use bytes::Bytes;
use fleetline_runtime::Codec;
use fleetline_runtime::rpc::{Method, ServiceId};
use prost::Message;
use serde::{Deserialize, Serialize};

use crate::logs::KeptLine;
use crate::recent_results::ResultAges;
use crate::stats::FunctionNumbers;

/// Scaling, statistics and logs. JSON never starts with the number of another method.
pub(crate) const CONTROL: Method<PeerCall, PeerAnswer> =
    Method::unnumbered(ServiceId::FUNCTIONS, Codec::json(), Codec::json());
/// Runs an HTTP trigger for a node that has no suitable worker (`http/forwarding.rs`).
pub(crate) const FORWARD_HTTP: Method<ForwardedRequest, ForwardedResponse> =
    Method::new(ServiceId::FUNCTIONS, 0, Codec::protobuf(), Codec::protobuf());
/// Runs an orchestrator or an activity for a node that has no suitable worker (`triggers/durable.rs`).
pub(crate) const DURABLE_CALL: Method<DurableCall, DurableReply> =
    Method::new(ServiceId::FUNCTIONS, 1, Codec::protobuf(), Codec::protobuf());
/// Asks for a node's language runtimes (`platforms.rs`).
pub(crate) const PLATFORMS: Method<(), Vec<Platform>> =
    Method::new(ServiceId::FUNCTIONS, 2, Codec::EMPTY, Codec::json());
/// Runs a SignalR or Event Grid trigger for a node that has no suitable worker (`triggers/events.rs`).
pub(crate) const FORWARD_EVENT: Method<ForwardedEvent, DurableReply> =
    Method::new(ServiceId::FUNCTIONS, 3, Codec::protobuf(), Codec::protobuf());

/// A language runtime on a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Platform {
    pub(crate) node: u64,
    /// The kind of worker.
    pub(crate) worker: String,
    pub(crate) version: String,
    /// As Rust names it, such as `aarch64`.
    pub(crate) architecture: String,
    pub(crate) glibc: Option<String>,
}

/// Tells a node how many nodes should process a function.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ScalingOrder {
    /// `app/function`.
    pub(crate) function: String,
    pub(crate) wanted: usize,
    pub(crate) hold_ms: u64,
}

/// A query for log lines.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct LogQuery {
    pub(crate) app: String,
    pub(crate) function: Option<String>,
    /// The number of the last seen line of each node.
    pub(crate) seen: BTreeMap<u64, u64>,
    pub(crate) most: usize,
}

/// A request of [`CONTROL`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum PeerCall {
    ScalingOrder(ScalingOrder),
    /// Asks for the node's statistics of an app.
    Numbers(String),
    Logs(LogQuery),
}

/// A node's statistics of an app.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct AppNumbers {
    pub(crate) worker: String,
    pub(crate) running: usize,
    pub(crate) cold_starts: u64,
    /// The oldest revision whose triggers still run; empty if there is none.
    pub(crate) revision: String,
    pub(crate) functions: BTreeMap<String, FunctionNumbers>,
    /// For each function, the first unprocessed offset in each partition that the node processes. Checkpoints can be behind them.
    pub(crate) positions: BTreeMap<String, Vec<(u32, u64)>>,
    /// For each function, its latest success and recovery.
    pub(crate) recent: BTreeMap<String, ResultAges>,
    /// The revision that has the results in `recent`.
    pub(crate) recent_revision: String,
}

/// A response of [`CONTROL`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum PeerAnswer {
    Done,
    Numbers(AppNumbers),
    Logs(Vec<KeptLine>),
}

#[derive(Clone, PartialEq, Eq, Message)]
#[prost(skip_debug)]
pub(crate) struct Header {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) value: Bytes,
}

fleetline_types::debug_without_secrets!(Header { name });

#[derive(Clone, PartialEq, Eq, Message)]
#[prost(skip_debug)]
pub(crate) struct ForwardedRequest {
    #[prost(string, tag = "1")]
    pub(crate) app: String,
    /// The decoded path segments after the app's name.
    #[prost(string, repeated, tag = "2")]
    pub(crate) route: Vec<String>,
    #[prost(string, tag = "3")]
    pub(crate) method: String,
    #[prost(string, tag = "4")]
    pub(crate) path: String,
    #[prost(string, tag = "5")]
    pub(crate) raw_query: String,
    #[prost(message, repeated, tag = "6")]
    pub(crate) headers: Vec<Header>,
    #[prost(bytes = "bytes", tag = "7")]
    pub(crate) body: Bytes,
    /// The caller's address.
    #[prost(string, tag = "8")]
    pub(crate) address: String,
    /// The function that a workflow calls by name, without a route or a key.
    #[prost(string, tag = "9")]
    pub(crate) function: String,
    /// Whether the sender has signed the user in, so that the headers about the user are the hub's.
    #[prost(bool, tag = "10")]
    pub(crate) has_user: bool,
}

fleetline_types::debug_without_secrets!(ForwardedRequest { app, method, path, function });

#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct ForwardedResponse {
    /// 0: this node can't run it either.
    #[prost(uint32, tag = "1")]
    pub(crate) status: u32,
    #[prost(message, repeated, tag = "2")]
    pub(crate) headers: Vec<Header>,
    #[prost(bytes = "bytes", tag = "3")]
    pub(crate) body: Bytes,
}

#[derive(Clone, PartialEq, Eq, Message)]
#[prost(skip_debug)]
pub(crate) struct ForwardedEvent {
    #[prost(string, tag = "1")]
    pub(crate) app: String,
    #[prost(string, tag = "2")]
    pub(crate) function: String,
    /// The invocation ID.
    #[prost(string, tag = "3")]
    pub(crate) id: String,
    /// The trigger's value, as JSON.
    #[prost(bytes = "bytes", tag = "4")]
    pub(crate) event: Bytes,
}

fleetline_types::debug_without_secrets!(ForwardedEvent { app, function, id });

/// An invocation of an orchestrator or an activity.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct DurableCall {
    /// The app.
    #[prost(string, tag = "1")]
    pub app: String,
    /// The name of the orchestrator or the activity.
    #[prost(string, tag = "2")]
    pub name: String,
    /// Whether it is an activity.
    #[prost(bool, tag = "3")]
    pub is_activity: bool,
    /// The invocation ID, which is the same in every repetition.
    #[prost(string, tag = "4")]
    pub id: String,
    /// The ID of the orchestration instance.
    #[prost(string, tag = "5")]
    pub instance: String,
    /// The trigger's value, as JSON.
    #[prost(bytes = "bytes", tag = "6")]
    pub input: Bytes,
}

/// The exception of an orchestrator or an activity.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct DurableFailure {
    /// Its message.
    #[prost(string, tag = "1")]
    pub message: String,
    /// Its stack trace, if there is one.
    #[prost(string, tag = "2")]
    pub stack: String,
    /// Its type, if it is known.
    #[prost(string, tag = "3")]
    pub kind: String,
}

/// How a [`DurableCall`] has ended.
#[derive(Clone, PartialEq, Eq, prost::Oneof)]
pub enum DurableOutcome {
    /// The return value, as JSON.
    #[prost(bytes = "bytes", tag = "1")]
    Returned(Bytes),
    /// The function threw an exception, timed out, or doesn't exist.
    #[prost(message, tag = "2")]
    Failed(DurableFailure),
    /// There is no result for this reason, which isn't the function's fault. The function may have run.
    #[prost(string, tag = "3")]
    TryAgain(String),
}

#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct DurableReply {
    /// `None`: this node can't run it either.
    #[prost(oneof = "DurableOutcome", tags = "1, 2, 3")]
    pub(crate) outcome: Option<DurableOutcome>,
}
