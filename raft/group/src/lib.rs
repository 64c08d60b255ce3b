//! One openraft group: type config, adapters onto storage, proposals and reads.
//!
//! `raft/driver` starts one [`Group`] per partition, plus one for the control group, and passes it peer requests.
//! `broker/` proposes commands and reads through it. openraft implements consensus. This crate connects it to
//! Fleetline's log, state store and state machines.
//!
//! Invariants:
//! 1. Votes, appends, truncations and purges all go through `fleetline-log`, in the order in which
//!    openraft asks for them, and are reported done only when they are durable.
//! 2. Nothing is applied before it is durable in this node's own log ([`durable_index`]): after a crash
//!    the log always covers the state.
//! 3. State rows and the applied log id are written as one batch.
//! 4. A timeout or a lost leader after a proposal is [`ProposeError::Unknown`], never a failure.
//! 5. A state machine that meets an entry of a version it doesn't know stops the replica; it never
//!    skips.
//!
//! Not here: which groups exist, peers and their sockets (`raft/driver`, `raft/transport`), what
//! commands mean (`broker/`).
#![deny(missing_docs)]

mod blocking;
mod clock;
mod command;
mod config;
mod convert;
mod durable_index;
mod error;
mod first_entry;
mod forced_recovery;
mod group;
#[cfg(test)]
mod kit;
mod log_holds;
mod log_repair;
mod log_store;
mod machine;
mod panic_detection;
mod proposal_batching;
mod read_index;
mod replay;
mod responder;
mod runtime;
mod shared_rounds;
mod shared_task;
mod snapshots;
mod spare_entries;
mod state_machine;
mod state_writes;
#[cfg(test)]
mod storage_suite;
mod types;

pub use blocking::Blocking;
pub use clock::GroupInstant;
pub use command::{Command, Reply};
pub use config::GroupConfig;
pub use convert::{
    EntryKind, entry_from_log, entry_to_log, log_id_from_raft, log_id_to_raft, vote_from_parts, vote_parts,
};
pub use error::{GroupError, ProposeError};
pub use first_entry::write_first_entry;
pub use forced_recovery::{Installation, Remains, finish_installation, unapplied_damage};
pub use group::{Confirmed, Group, GroupOptions, GroupStatus, ReplicaLag, Standing};
pub use log_holds::{KeptLog, LogHold, LogHolds};
pub use log_repair::{is_whole, stored_applied, stored_voters};
pub use log_store::{EntryFetcher, Fetched};
pub use machine::{Machine, MachineError, Spare};
pub use replay::Replay;
pub use responder::Answer;
pub use runtime::{FleetRuntime, align_ticks, seed_this_thread};
pub use shared_rounds::SharedRounds;
pub use snapshots::{SnapshotStore, raft_meta};
pub use spare_entries::{GroupSpares, SpareEntries};
pub use state_machine::Raft;
pub use state_writes::StateWrites;
pub use types::{
    AppendRequest, AppendResponse, Entry, LogIdOf, Membership, NetworkSnapshot, SnapshotHandle, SnapshotMeta,
    StoredMembership, TypeConfig, Vote,
};
