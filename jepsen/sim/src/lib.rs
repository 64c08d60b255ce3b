//! Deterministic simulation of a cluster from one seed.
//!
//! Real parts: openraft, `raft/driver`, `raft/group`, the segment log and snapshots on an in-memory disk, the
//! partitions' state machines and reads, and the node's steps of a recovery and a restore. Simulated parts: the network
//! (delays, cuts, killed nodes), the disk (page cache, power cuts, corruption, bad blocks, errors, lack of space),
//! stalls of the state store, time, and the scheduling of the log's writer.
//!
//! A run uses one thread, and all randomness comes from the seed, so a run repeats exactly. [`run`] returns a hash of
//! all events, and a test compares the hashes of two runs. Exact repetition needs `--cfg tokio_unstable`
//! (`.cargo/config.toml`), because tokio's random generator can't be seeded otherwise. Without the flag, the same
//! faults meet slightly different interleavings.
//!
//! Each run combines a random selection of workloads (`options.rs`): producers, readers and owners of each stream
//! (`stream.rs`, `owners.rs`), a consumer group (`members.rs`), functions (`functions.rs`), gateways, services and
//! devices (`devices.rs`), retention (`upkeep.rs`), replica moves (`placement.rs`), and an operator who removes nodes
//! (`operator.rs`).
//!
//! Checkers: `watch.rs` checks while the run goes on, `account.rs` checks the replicas' contents, and `journal.rs`
//! passes the clients' observations to the history checkers. `devices/check.rs` does the same for devices.
//!
//! A run has two phases. In the *safety* phase, clients are active while nodes, disks and links fail (`faults.rs`). In
//! the *liveness* phase, faults first stop for a healthy majority, which must serve requests. Then they stop for all
//! nodes, which must converge within bounded virtual time. Each replica must hold every acknowledged record once and in
//! order.
//!
//! MQTT topics have runs of their own ([`Options::of_topics`], `topics.rs`): real gateways and services over partitions
//! in memory. So do the services of fleet management ([`Options::of_fleet_services`], `fleet.rs`), and routes
//! ([`Options::of_routes`], `routes.rs`). A compacted stream has its own runs on a replicated cluster
//! ([`Options::of_compaction`], `compaction.rs`).
//!
//! A hub of one node has its own runs too ([`Options::of_one_node`], `one_node.rs`), and so have replicas and backups
//! that retention overtakes ([`CatchUp`], `catch_up.rs`). Both may end in a recovery (`recovery.rs`), so `ledger.rs`
//! checks them.
//!
//! In the runs of [`Impairment`] (`impaired.rs`), a leader half works or is removed, and availability and copies are checked.
//! In those of [`Staleness`] (`stale.rs`), a replica is out of date without knowing it.
//!
//! Some runs have a further phase. `loss.rs` causes unrecoverable damage, which the hub must report. `restore.rs` loses
//! all disks, and restores the hub from a backup made during the run. In `quiet.rs`, only a workflow keeps writing, and
//! the log must still be freed.
//!
//! With the feature `zoo` bugs can be planted in the production code ([`mutants`]), and a run tells which
//! situations it has reached ([`run_noting`]).
//!
//! Not here: RocksDB, sockets and TLS (`jepsen/local-cluster` runs those).

mod account;
mod catch_up;
mod cluster;
mod compaction;
mod convergence;
mod devices;
mod disk_faults;
mod fault_record;
mod faults;
mod fleet;
mod functions;
mod impaired;
mod interceptor;
mod journal;
mod ledger;
mod loss;
mod members;
mod memory_faults;
mod node;
mod one_node;
mod operator;
mod options;
mod owners;
mod panics;
mod placement;
mod quiet;
mod recovery;
mod report;
mod restore;
mod rng;
mod routes;
mod service_cluster;
mod shrink;
mod situations;
mod stale;
mod state;
mod stream;
mod topics;
mod transfer_traps;
mod upkeep;
mod watch;
mod world;
mod zoo;

pub use fault_record::Done;
pub use options::{CatchUp, Fault, Impairment, Options, Scenario, Staleness};
pub use report::Report;
pub use shrink::{Failure, in_one_word, shrink};
pub use situations::SITUATIONS;
pub use world::{Run, Situations, run, run_noting};
pub use zoo::{RecordedSeeds, mutants};

// All tests share the library's test executable, so that the crate is compiled only once for them.
#[cfg(test)]
extern crate self as fleetline_sim;
#[cfg(test)]
#[path = "../tests/sim/main.rs"]
mod integration;
