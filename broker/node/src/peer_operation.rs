//! The operation numbers of calls between nodes. A number is never reused.
//!
//! `wiring/peer_calls.rs` dispatches incoming calls by these numbers.

/// A device request.
pub(crate) const ASK: u32 = 1;
/// A gateway's batch.
pub(crate) const APPEND: u32 = 2;
/// Wake-ups and direct method calls for device connections.
pub(crate) const GATEWAY: u32 = 3;
/// A request of the native protocol.
pub(crate) const CALL: u32 = 4;
/// A read of a partition's stream.
pub(crate) const READ: u32 = 5;
/// A call from a service to the same service on another node.
pub(crate) const SERVICE: u32 = 6;
/// Asks for a node's clock and its device connections.
pub(crate) const PEER_STATUS: u32 = 7;
/// Whether the control group's leader knows the asking node.
pub(crate) const MEMBER: u32 = 8;
/// Asks for the digest of a replica's rows at a log entry.
pub(crate) const DIGEST: u32 = 9;
/// Tells a replica that it differs from the majority and must be rebuilt.
pub(crate) const DIFFERS: u32 = 10;
/// A node that has started asks a peer to connect to it, and which other nodes work.
pub(crate) const GREET: u32 = 11;
/// A question about workflow runs.
pub(crate) const RUNS: u32 = 12;
/// A long poll for the partitions that a node leads.
pub(crate) const LEADERS: u32 = 13;
/// A batch of requests of device sessions.
pub(crate) const ASK_BATCH: u32 = 14;
/// Asks for the condition of a node's disk and links.
pub(crate) const CONDITION: u32 = 15;
/// Asks whether the sender's advertised address leads to it.
pub(crate) const CHECK_ADDRESS: u32 = 19;
/// Asks for a lease on the credential settings.
pub(crate) const RENEW_LEASE: u32 = 20;
/// Announces a revocation.
pub(crate) const REVOKE: u32 = 21;
/// Asks for a node's retention settings and the end of its control log.
pub(crate) const RETENTION: u32 = 22;
/// Deletes the oldest records of a partition.
pub(crate) const DELETE_RECORDS: u32 = 26;
/// Asks for a node's replicas, to plan a recovery of partitions.
pub(crate) const SURVEY: u32 = 30;
