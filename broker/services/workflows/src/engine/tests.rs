//! Tests of the real engine and the real run state on the in-memory hub, with tokio's paused clock.

mod alarms;
mod collections;
mod failures;
mod handover;
mod kit;
mod limits;
mod named_streams;
mod positions;
mod reloading;
mod responses;
mod resubmit;
mod runs;
mod simulation;
mod triggers;
