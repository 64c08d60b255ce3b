//! Tests of the crate through its public interface.
#![allow(clippy::unwrap_used)]

mod busy_time;
mod common;
mod contract;
mod crash;
mod damage;
mod real_disks;
mod space;
mod sync_interval;
