//! Devices as replicated state: identities, twins, cloud-to-device queues, sessions and fences.
//!
//! `broker/state/partition` passes each entry that holds a [`DeviceCommand`] to [`DeviceState::apply`], and checks
//! the batches of gateways with [`DeviceState::batch_passes`]. A gateway is the node to which a device is connected.
//! On the partition's leader, the node proposes the commands, serves reads with [`Answers`], and performs
//! [`Effect`]s.
//!
//! Invariants:
//! 1. All state of a device is in one partition. Every per-device guarantee therefore depends on a single log:
//!    compare-and-set of identity and twin, no traffic after disabling, at most one session, and ordering.
//! 2. Every revocation raises a fence. Sessions with a lower epoch end unless their credential is still valid, and an
//!    earlier batch from a gateway is refused if it names the device.
//! 3. A refused command changes nothing, except that a send may end expired messages. Apply uses no clock and no
//!    randomness: times, keys and tokens are part of the command.
//! 4. An event becomes a record of the stream exactly once, in order (`apply/events.rs`).
//!
//! Not here: authenticating connections, sockets, and deciding when to propose.
#![deny(missing_docs)]

pub mod after_restore;
mod apply;
mod command;
mod credential_check;
mod credential_documents;
mod credential_slots;
mod disk_reserve;
mod document;
pub mod edge_gateways;
mod edge_scopes;
mod effect;
mod error;
mod etag_conditions;
mod fence_numbers;
mod function_commit;
mod guarded_append;
mod hub_documents;
mod identity_etags;
mod index;
pub mod json;
pub mod level_limits;
mod lost_entries;
mod message_expiry;
mod qos2_dedup;
mod query;
mod request;
mod responses;
mod rows;
pub mod search;
mod short_keys;
mod state;
pub mod strict_decode;
pub mod twin_history;

pub use apply::EDGE_MODULES;
pub use command::*;
pub use credential_check::{ProofError, check_proof};
pub use disk_reserve::Urgency;
pub use document::{Emit, PutDocument};
pub use edge_scopes::{normalize_scopes, scope_owner};
pub use effect::{Discard, Effect, Wake};
pub use error::DeviceError;
pub use fence_numbers::missed as missed_fences;
pub use function_commit::{COMMIT_HEAD_KIND, Commit, CommitReply};
pub use guarded_append::GuardedAppend;
pub use index::{DeclaredIndex, IndexesRow, assignment_prefix, check_derived_rows};
pub use level_limits::DeviceLimits;
pub use lost_entries::{Doubt, is_conditional};
pub use qos2_dedup::{ONCE_HEAD_KIND, Once};
pub use query::{Assigned, DeviceQuery, Page};
pub use request::*;
pub use responses::Answers;
pub use rows::*;
pub use short_keys::ShortKeys;
pub use state::DeviceState;

/// Endpoint bits of records.
pub mod endpoints {
    /// Telemetry, for the built-in stream.
    pub const TELEMETRY: u64 = 1;
    /// The hub's own events.
    pub const EVENTS: u64 = 2;
}

/// The producer ID of a partition's outbox. No client has this ID.
pub const OUTBOX_PRODUCER: u64 = u64::MAX;

#[cfg(test)]
extern crate self as fleetline_devices;
#[cfg(test)]
#[path = "../tests/devices/main.rs"]
mod integration;
