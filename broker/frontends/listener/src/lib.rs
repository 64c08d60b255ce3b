//! A node's listening sockets: connection limits, TLS handshakes and the operations port.
//!
//! - [`listen`], [`tls`]: accept connections for MQTT, HTTPS and AMQP, and validate client certificates.
//! - [`ops`]: metrics, health and status over HTTP.
//!
//! The protocol front ends are separate crates. They and [`fleetline_hub`] are re-exported here for programs written for 0.1.0.
//!
//! Not here: application protocols, and the choice of ports (`broker/node`).
#![deny(missing_docs)]

pub mod listen;
pub mod ops;
pub mod tls;

pub use fleetline_http_frontend as http;
pub use fleetline_hub::{devices, stream as hub, tiers};
pub use fleetline_mqtt_frontend as mqtt;
pub use fleetline_native_frontend::{self as quic, access, limits};

#[cfg(test)]
extern crate self as fleetline_gateway;
#[cfg(test)]
#[path = "../tests/main.rs"]
mod integration;
