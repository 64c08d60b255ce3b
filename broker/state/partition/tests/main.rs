//! Tests of the crate through its public interface.
#![allow(clippy::unwrap_used)]

mod clocks;
mod commits;
mod damage;
mod level_guard;
mod levels;
