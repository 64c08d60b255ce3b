//! The MQTT front end: MQTT 3.1, 3.1.1 and 5 over any byte stream, such as TCP, TLS or WebSocket. `quic` makes one byte
//! stream of the streams of a QUIC connection.
//!
//! [`serve`] runs one connection in the task that calls it. `accept` reads the CONNECT, and its user name decides whether the
//! connection is an IoT Hub `device`, a standard `broker_client` or a registration (`provisioning`). No task is spawned per
//! packet or per request.
//!
//! Invariants:
//! 1. A CONNECT may have 8 KiB (more for a limited number of MQTT clients at a time), and must be complete within 30 seconds.
//!    Only a limited number of connections may take longer than 10 seconds, so that unauthenticated peers can't hold many
//!    sockets. While the session is opened, at most 8 KiB more are read.
//! 2. PUBACKs are sent in the order of their PUBLISH packets, each after its message is committed.
//! 3. Nothing is sent before CONNACK, and nothing is accepted from a connection whose session has ended.
//! 4. A temporary refusal (no leader, overload) never has a code that clients take as permanent.
#![deny(missing_docs)]

mod accept;
mod broker_client;
mod close_reason;
mod context;
mod device;
mod first_packet;
mod limits;
mod login_limit;
mod packet_head;
mod provisioning;
mod quic;
mod refusal_log;
mod socket;
mod token_expiry;

pub use accept::{serve, serve_movable, serve_tls};
pub use context::MqttContext;
pub use limits::MqttLimits;
pub use quic::{QuicSettings, serve_quic};

#[cfg(test)]
extern crate self as fleetline_mqtt_front;
#[cfg(test)]
#[path = "../tests/mqtt/main.rs"]
mod integration;
