//! Connects the parts of a node, starts them and stops them.

pub(crate) mod bootstrap;
pub(crate) mod client_context;
mod development_http;
mod development_setup;
mod first_phase;
pub(crate) mod frontends;
pub(crate) mod listeners;
mod mqtt_quic;
pub(crate) mod node_announcement;
pub(crate) mod parts;
pub(crate) mod peer_calls;
pub(crate) mod replication;
pub(crate) mod shutdown;
pub(crate) mod startup;
pub(crate) mod tasks;
#[cfg(test)]
mod tcp_tests;
