//! Real Python and Node workers with apps as their authors would write them (`tests/apps`).
//!
//! They need the folder that `broker/services/workers/setup.sh` makes. Under `cargo test`, they run that script.

#![allow(clippy::unwrap_used)]

mod failures;
mod grpc_server;
mod http_streaming;
mod installation;
mod isolation;
mod kit;
mod local;
mod node;
mod python;
mod setup;
mod stop;
