//! Runs function apps in workers: processes of a [`Language`], or whatever implements [`Worker`].
//!
//! The functions engine (`broker/services/functions`) holds a list of [`WorkerKind`]s, asks each whether it
//! fits an app's folder, starts the first that does, and sends invocations to the [`Worker`] that it
//! gets. It knows neither processes nor the worker protocol.
//!
//! ```text
//!   engine ── Worker::invoke ──► pool ──► session (table of calls) ── gRPC on loopback ──► launcher ──► app
//!                                  │          ▲                              ▲               (Python, Node, Java)
//!                                  │        start (hello, init, load)       gate: id and secret, once
//!                                  └── restarts, process (user, limits, group), lines, memory
//! ```
//!
//! The launchers (`launchers/`) are ours, the libraries that apps are written for are the public ones,
//! unmodified; `setup.sh` installs them. A C# app contains its own gRPC worker (`dotnet`), and a custom handler is
//! called over HTTP (`custom_handler`). Not here: triggers, bindings, retries, checkpoints.
//!
//! A worker process cannot read the node's environment and files or those of another app, exceed its memory or disk
//! limit, outlive the node, or flood the log. It can use the network except for the node's internal ports
//! (`network_filter`), and read files that every user of the machine can read (`os_user`, `file_access`, `sandbox`).

mod channel;
mod custom_handler;
mod disk_limit;
mod dotnet;
mod executable;
mod file_access;
mod function_json;
mod grpc_server;
mod host;
mod http_proxy;
mod http_streaming;
mod hub_ca;
mod installation;
mod java;
mod language;
mod launchers;
mod local_run;
mod log_forwarding;
mod memory_limit;
mod network_filter;
mod options;
mod os_user;
mod pool;
mod port_rules;
mod process;
mod process_tree;
mod restarts;
mod runtimes;
mod sandbox;
mod session;
mod shared_temp;
mod socket_filter;
mod start;
mod worker;

/// The setting that names an app. A deployer cannot set it, because the app's user and network access depend on it.
pub const APP: &str = "FLEETLINE_APP";

pub use host::Workers;
pub use language::{Language, UnsupportedApp};
pub use launchers::write_java_sources;
pub use options::{Limits, MOST_PROCESSES, Options, Restarts, RunAs};
pub use shared_temp::shared_temp_directory_of;
pub use worker::{
    AppFolder, HttpStream, LoadedFunction, LocalRun, LogSink, RuntimeVersion, StreamBody, Worker,
    WorkerError, WorkerKind,
};

#[cfg(test)]
extern crate self as fleetline_workers;
#[cfg(test)]
#[path = "../tests/workers/main.rs"]
mod integration;
