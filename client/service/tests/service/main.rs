//! The client against real QUIC listeners on loopback, with a broker in memory behind them that can be told to
//! misbehave.

// Tests may unwrap; clippy does not see that helpers of an integration test are tests.
#![allow(clippy::unwrap_used)]

mod fake;
mod nodes;

mod admin;
mod backlog;
mod batches;
mod consume;
mod controls;
mod faults;
mod group;
mod long_running;
mod members;
mod named_streams;
mod one_address;
mod produce;
mod safeguards;
mod silent_nodes;
mod split;
mod wire;
