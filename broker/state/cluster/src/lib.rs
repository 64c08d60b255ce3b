//! Members, placement and settings: the replicated state of the control group.
//!
//! `broker/node` applies commands on every node, in log order. The crate is pure: it reads no clock and does no I/O
//! except on its rows. `placement` computes where replicas belong, and `reconcile` computes the next membership
//! change towards that placement. `broker/node` calls both and proposes or performs the results. `removal_check`
//! decides whether a node may be removed, before the removal is proposed.
//!
//! Invariants:
//! 1. A node id is never reused, even after the node was removed.
//! 2. A placement change is a compare-and-set on the epoch that its proposer saw.
//! 3. A node that holds a replica, or may still hold a replica from an earlier placement, is removed only by force. A
//!    node that holds the only copy of a partition is never removed.
//! 4. The feature level rises only when every node supports it.
//!
//! Not here: leadership and liveness (`broker/node` passes them to `placement`), and moving data (`raft`).
#![deny(missing_docs)]

pub mod after_restore;
mod command;
pub mod entry_time;
pub mod leadership;
pub mod level_rise;
pub mod placement;
pub mod reconcile;
pub mod removal_check;
mod reply;
pub mod retention_size;
mod state;
pub mod upgrade_delay;

pub use command::{ControlCommand, HUB_SETTING_BYTES_MAX, LARGE_SETTING_BYTES_MAX};
pub use reply::{ControlError, ControlReply};
pub use state::{ControlState, HubSetting, Member, Placement, Settings, TOPIC_PARTITIONS_MAX, Token};
