//! Runs many Raft groups on one node: start, stop, routing, heartbeats and catch-up.
//!
//! `broker/node` gives the driver a log, a state store and a transport. It starts and stops groups, and proposes
//! through the returned [`fleetline_raft_group::Group`] handles.
//!
//! The driver turns openraft's calls into peer messages (`network`), and peer messages into calls on groups
//! (`inbound`). It coalesces heartbeats (`heartbeats`), decides when each append leaves
//! (`send_schedule`) and quiesces idle groups (`quiesce`). It transfers snapshots
//! (`snapshot_transfer`) at a limited rate (`transfer_rate`), and fetches damaged entries (`fetch_entries`). It also
//! asks leaders for their membership (`leader_confirmation`) and carries calls between brokers (`peer_calls`).
//!
//! Invariants:
//! 1. Appends of one group from one peer reach openraft in the order they were sent.
//! 2. A request for a group that is not on this node gets a response, so the peer never waits for a timeout.
//! 3. When a peer's process dies, the groups that it led hold elections immediately (`fast_failover`).
//! 4. Inboxes are bounded. A request that does not fit is refused with a reason, and the sender retries it.
//!
//! Not here: sockets (`raft/transport`), consensus (openraft), which groups a node has
//! (`broker/state/cluster`).
#![deny(missing_docs)]

mod adaptive_throttle;
mod driver;
mod heartbeats;
mod messages;
mod replica_phase;
mod resend;
mod send_schedule;
mod transfer_progress;
mod transfer_rate;
mod transfer_slots;

pub use driver::{CallError, Driver, DriverOptions, ForwardError, PeerService};
pub use replica_phase::Phase;
pub use transfer_progress::{Sent, Transfer};

#[cfg(test)]
extern crate self as fleetline_raft_driver;
#[cfg(test)]
#[path = "../tests/cluster/main.rs"]
mod integration;
