//! The front over pipes in memory, against a hub whose partitions apply commands for real. The client is
//! written down frame by frame; `sdk` has one of another crate.
//!
//! Time is virtual: it moves only when nothing else can.
#![allow(clippy::unwrap_used)]

mod client;
mod consumers;
mod device_credentials;
mod devices;
mod disconnect_reasons;
mod epoch_receivers;
mod graceful_close;
mod hostile;
mod idempotent;
mod logins;
#[path = "../../../mqtt/tests/mqtt/client.rs"]
#[allow(dead_code, reason = "the tests of MQTT say more")]
mod mqtt_client;
mod named_streams;
mod original_message;
mod people;
mod protocols;
mod provisioning;
mod revocation;
mod sdk;
mod senders;
mod services;
mod sharing;
mod skipped_records;
mod temporary_failures;
mod world;
