//! Function apps: code of the hub's users that runs beside the data.
//!
//! A node constructs one [`Functions`] and runs it as a service. Apps are deployed (`deploy`) into the cluster
//! (`storage`). Every node hosts all apps (`hosting`, `app`), and starts a worker (`broker/services/workers`,
//! `broker/services/wasm`) only on demand. The stream, timers and SignalR clients invoke functions through `triggers`;
//! HTTP requests and webhooks do so through `http`. `bindings` provides their inputs and reads their outputs.
//! `external` has the clients for Azure Storage, Cosmos DB and Event Grid. The workflows service uses `workflow_api`.
//!
//! Invariants:
//! 1. The outputs of a batch for its own partition are committed with its checkpoint, exactly once (P15). All other
//!    outputs are delivered at least once, with an ID that is the same in every repetition.
//! 2. A partition's order is kept, and no record is skipped silently: it is processed, or becomes a dead letter.
//! 3. A timer's tick runs at least once in the cluster, and exactly once if nothing fails.
//! 4. An app can't make a node exceed its limits (`options`).
//!
//! Not here: how workers run (`broker/services/workers`), blob storage and the delivery of outputs
//! (`broker/bindings`), leadership, and SignalR hubs.
#![deny(missing_docs)]

mod app;
mod bindings;
mod change;
mod config;
mod context;
mod deploy;
mod documents;
mod durable;
mod error;
mod event_hubs;
mod external;
mod former_rules;
mod forwarding;
mod hosting;
mod http;
mod ids;
mod logs;
mod options;
mod peer_handler;
mod plain_groups;
mod platforms;
mod principal_headers;
mod recent_results;
mod rpc;
mod service;
mod signalr_api;
mod stats;
mod status;
mod storage;
mod triggers;
pub mod workflow_api;

pub use config::ncrontab::{Schedule, ScheduleError};
pub use context::Printer;
pub use documents::DOCUMENTS;
pub use error::FunctionsError;
pub use fleetline_bindings::mqtt_api::{TopicMessage, TopicsOut};
pub use fleetline_bindings::signalr_api::{
    ConnectionInfo, Destination, GroupAction, Member, RealtimeError, RealtimeOut,
};
pub use logs::KeptLine;
pub use options::{FunctionsOptions, LocalOptions};
pub use service::Functions;
pub use signalr_api::{ClientEvent, ClientReply};
pub use stats::FunctionNumbers;
pub use storage::archive::pack;
pub use storage::manifest::PREFIX as APP_SETTING_PREFIX;

#[cfg(test)]
extern crate self as fleetline_functions;
#[cfg(test)]
#[path = "../tests/engine/main.rs"]
mod integration;
