//! A node's listening sockets: connection limits, TLS handshakes and the operations port.
//!
//! - [`listen`], [`tls`]: accept connections for MQTT, HTTPS and AMQP, and validate client certificates.
//! - [`ops`]: metrics, health and status over HTTP.
//!
//! Not here: application protocols, and the choice of ports (`broker/node`).
#![deny(missing_docs)]

pub mod listen;
pub mod ops;
pub mod tls;

#[cfg(test)]
extern crate self as fleetline_gateway;
#[cfg(test)]
#[path = "../tests/main.rs"]
mod integration;
