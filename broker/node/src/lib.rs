//! A node: it connects all other crates, starts them in order, and shuts them down.
//!
//! `broker/server` calls [`Node::start`] and waits. Start reading in `wiring/startup.rs`.
//!
//! - `wiring`: startup and shutdown
//! - `control_group`, `replicas`: the Raft groups on this node
//! - `hub`, `devices`: answer and forward the requests of front ends
//! - `services`: starts functions, realtime and the other services
//! - `membership`: joining and leaving the cluster
//! - `two_hubs`: keeps a new or restored hub from serving beside the nodes of the original hub
//! - `placement`: moves replicas and leaders
//! - `feature_level`: migrates the settings and raises the cluster's level
//! - `pki`: certificates and authentication
//! - `storage`: the data directory
//! - `development`: the fixed keys and the restrictions of `fleetline dev`
//! - `memory`: sizes and backpressure under a memory limit
//! - `health`: health issues, readiness and metrics
//! - `maintenance`, `repair`: retention, flushing, scrubbing and replica comparison
//! - `backup`, `recovery`: export, restore, and recovery from a lost majority
//!
//! Invariants:
//! 1. The log is opened first and closed last, because its lock keeps a second process out.
//! 2. A node acts on the control state that it has applied. A decision that needs fresh state asks the control group's
//!    leader (P16).
//! 3. A replica is never deleted on suspicion. It keeps running until its own group confirms that this node is no longer a
//!    member.
//! 4. Shutdown transfers leadership before it stops anything.
#![deny(missing_docs)]

mod addresses;
mod backup;
mod control_group;
mod control_view;
pub mod development;
mod devices;
mod error;
mod feature_level;
mod health;
mod hub;
mod hub_name;
mod hub_retention;
mod local_api;
mod maintenance;
mod membership;
mod memory;
mod node;
mod peer_operation;
mod pki;
mod placement;
mod recovery;
mod recovery_record;
mod repair;
mod replicas;
mod runtime_delay;
mod services;
mod settings_lease;
mod storage;
mod two_hubs;
mod wiring;

const _: () =
    assert!(cfg!(debug_assertions) || !fleetline_types::zoo::ENABLED, "release builds have no planted bugs");

pub use backup::restore::{RestoreReport, RestoreRequest, restore};
pub use backup::restore_parts::{PartNumber, RestorePart};
pub use error::NodeError;
pub use fleetline_backup::RestoreOptions;
pub use fleetline_health::{Finding, State as HealthState};
pub use local_api::LocalApi;
pub use membership::join::{JoinPlan, check_unused_token, fetch_authority, prepare_join};
pub use membership::reachability::check_reachable;
pub use membership::removed_node::RemovedNode;
pub use membership::seeds::{ClusterKey, Next, gather};
pub use memory::{cgroup_memory_limit, check_memory, fit_to_memory, threads_for_memory};
pub use node::Node;
pub use recovery::Recovery;
pub use services::HAS_WEBASSEMBLY;
pub use storage::data_dir::{DataDir, Identity};
pub use storage::data_key::sealer_of;
pub use storage::ownership::FolderOwner;

/// The steps of a recovery and of a restore that need no real disk and no real clock. `jepsen/sim` runs them.
pub mod steps {
    pub use crate::backup::after_restore::{NewerAccess, Restored, copy_rows, document_kinds};
    pub use crate::recovery::journal::Journal;
    pub use crate::recovery::replica::Replica;
    pub use crate::recovery::take_over::TakeOver;
    pub use crate::storage::stores::ReplicaStores;
}
