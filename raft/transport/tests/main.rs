//! Tests of the crate through its public interface.
#![allow(clippy::unwrap_used)]

mod answer_bursts;
mod common;
mod contract;
mod copies;
mod hostile;
mod lanes;
mod memory;
mod moved_peers;
mod other_hubs;
