//! The state that all device front ends of a node share: requests to leaders, open connections, and the ingest of
//! telemetry.
//!
//! ```text
//! mqtt, http ──records──► ingest (one open batch per partition) ──► DeviceHub::append ──► leader
//!      │  ◄──acks, wakes── connections ◄──wakes, calls── other nodes' leaders and services
//!      └──DeviceHub::ask──► leader
//! ```
//!
//! A node's *gateway* is this state. It serves the devices that are connected to that node.
//!
//! Invariants:
//! 1. A gateway has no durable state. It remembers a session's epoch, and the leader or the log refuses requests from
//!    older epochs.
//! 2. The records of one connection reach the log in order. They are acknowledged in that order, once a quorum has
//!    stored them.
//! 3. Every queue has a limit. When a partition's queue is full, the sockets that feed it aren't read.

pub mod activity;
pub mod callable;
pub mod connections;
pub mod drain;
mod fair_queue;
pub mod feedback;
pub mod hub;
pub mod identities;
pub mod ingest;
pub mod methods;
pub mod outbox;
pub(crate) mod pending_disconnects;
pub mod rate_limits;
pub mod record_origin;
pub mod refusals;
pub mod revocation;
pub mod runs;
pub mod trouble;

use std::sync::Arc;

use fleetline_types::{PartitionId, partition_of_key};

use connections::Connections;
use hub::DeviceHub;
use ingest::Ingest;

/// The state that a node's device front ends share.
pub struct DeviceGateway {
    /// The leaders of partitions, wherever they are.
    pub hub: Arc<dyn DeviceHub>,
    /// The open connections of this node.
    pub connections: Arc<Connections>,
    /// The telemetry in flight.
    pub ingest: Arc<Ingest>,
}

impl DeviceGateway {
    /// The partition of a device.
    pub fn partition_of(&self, device: &str) -> PartitionId {
        partition_of_key(device.as_bytes(), self.hub.partitions())
    }
}
