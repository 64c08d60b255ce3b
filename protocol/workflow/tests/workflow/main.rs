//! Tests of the checks and the interpreter, through the crate's public interface.

#![allow(clippy::unwrap_used)]

mod actions;
mod alarms;
mod calls;
mod checks;
mod corpus;
mod journal;
mod kit;
mod order;
mod planted;
mod resubmit;
mod secrets;
mod triggers;
