//! Tests the MQTT front end over in-memory streams, against a hub whose partitions apply commands for real.
//!
//! Time is virtual: it moves only when nothing else can, so a test that waits a minute takes none.
#![allow(clippy::unwrap_used)]

mod backlogs;
mod backpressure;
mod broker_clients;
mod chaos;
mod client;
mod commands;
mod connecting;
mod counts;
mod desired_copy;
mod disconnect_reasons;
mod exchanges;
mod fences;
mod flushing;
mod framing;
mod limits;
mod listening;
mod order;
mod permissions;
mod persistent;
mod quic;
mod returning;
mod revocation;
mod sessions;
mod shares;
mod storage;
mod takeover;
mod timing;
mod topics;
mod twins;
mod world;
