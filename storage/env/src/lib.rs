//! The outside world as traits: disk, clock, entropy.
//!
//! These are three of the six sources of nondeterminism in a node. The others are the peer network, client input and
//! task scheduling. Storage and broker code uses only these traits, so a whole cluster can run from one seed on
//! in-memory disks with a virtual clock. `real` uses the operating system. `memory` has a disk that can lose power,
//! fill up and corrupt data.
//!
//! Contract of [`Disk`] and [`DiskFile`] (one suite, `tests/contract.rs`, runs on both):
//! 1. A write is readable at once by every handle, and durable only after `sync_data` of that file.
//! 2. A created, renamed or removed name is durable only after `sync_dir` of its folder.
//! 3. After any error of `sync_data` nothing may be assumed of the writes since the last good one. They may stay
//!    readable, also for the next process, and no later sync makes them durable. They have to be written again.
//!
//! Not here: formats, retries, policy. A caller that sees an error decides.
#![deny(missing_docs)]

mod clock;
pub mod descriptors;
mod disk;
mod entropy;
pub mod incremental_sync;
pub mod memory;
pub mod real;
pub mod resident_memory;

pub use clock::{Clock, Monotonic};
pub use disk::{Disk, DiskFile, FileLock, OpenMode};
pub use entropy::Entropy;
