//! Tests of the monitors and their routes on the in-memory hub, with tokio's paused clock.

mod activity;
mod api;
mod difficulties;
mod faults;
pub(crate) mod model;
mod mutes;
mod readings;
mod rules;
mod tampering;
mod topics;
mod world;
