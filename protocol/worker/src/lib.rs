//! The protocol between the functions host and its workers.
//!
//! `model` is the engine's view: functions, invocations, values. `rpc` holds the messages of the
//! FunctionRpc protocol that language workers speak, compiled from `proto/worker.proto`, and
//! `convert` turns one into the other as the worker's capabilities ask for. `custom_handler` is the
//! JSON format of custom handlers.
//!
//! No sockets and no processes here; those are in `broker/services/workers`.

mod app_json;
mod capabilities;
pub mod convert;
pub mod custom_handler;
mod deferred;
pub mod model;
pub mod rpc;

pub use app_json::app_json;
pub use capabilities::Capabilities;
pub use deferred::deferred;
pub use model::*;

#[cfg(test)]
extern crate self as fleetline_worker;
#[cfg(test)]
#[path = "../tests/main.rs"]
mod integration;
