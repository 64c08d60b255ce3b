//! Scripts and properties of `fleetline_devices::DeviceState`, on the state store in memory.
//!
//! Each script applies entries to one partition's devices, and checks replies, effects, events and query results. After
//! each entry, `kit` checks two invariants: a refused command has changed no row, and the head's counters match the
//! rows.
#![allow(clippy::unwrap_used)]

mod activity;
mod after_loss;
mod answers;
mod commands;
mod decoding;
mod documents;

mod feedback;
mod fences;
mod firmware_model;
mod fleet;
mod fleet_model;
mod fleet_steps;
mod indexes;
mod kit;
mod later;
mod limits;
mod model;
mod moves;

mod old_twins;
mod outbox;
mod reads;
mod registry;
mod replicas;
mod rotation;

mod search;
mod sessions;
mod steps;

mod twins;
mod uploads;
