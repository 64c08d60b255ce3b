//! Tests of run commits and queries. `broker/state/partition` tests them together with checkpoints and devices.
#![allow(clippy::unwrap_used)]

mod commits;
mod formats;
mod kit;
mod model;
mod queries;
