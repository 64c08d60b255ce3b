//! The interface between a Raft group and its replicated state machine.

use std::ops::Range;

use fleetline_state::{StateBatch, StateError, StateStore};
use fleetline_types::{LogId, LogIndex};
use thiserror::Error;

use crate::{Command, Reply};

/// A fatal state machine error. It stops this replica, because an unknown entry must not be skipped. The other
/// replicas may run a newer release and continue.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum MachineError {
    /// An entry of a version or kind that this build doesn't know.
    #[error("entry {id} can't be applied by this version: {reason}; upgrade this node")]
    UnknownEntry {
        /// Which entry.
        id: LogId,
        /// A description of the unknown content.
        reason: String,
    },
    /// Its stored rows can't be read.
    #[error(transparent)]
    State(#[from] StateError),
}

/// Whether the entry of a command gets a spare copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Spare {
    /// No copy: the command is a batch of records.
    None,
    /// The copy is written later, at the latest with the next durable copy.
    Buffered,
    /// The copy is synced before the command is answered, because the outcome depends on earlier changes.
    Durable,
}

/// A state machine, replicated by a group. Pure: no clock, no randomness, no I/O but reading the
/// rows it wrote; equal entries give equal rows and replies on every replica.
pub trait Machine: Send + Sync + 'static {
    /// Reads all it needs from the store: at start, and after a snapshot was installed.
    fn load(&mut self, store: &dyn StateStore) -> Result<(), MachineError>;

    /// Applies one command; row changes go to `out`. A bad command is answered by a reply.
    ///
    /// # Errors
    /// Only what must stop the replica.
    fn apply(&mut self, id: LogId, command: &Command, out: &mut StateBatch) -> Result<Reply, MachineError>;

    /// Whether this command ends an apply round, so that the published rows reflect exactly this command.
    fn ends_round(&self, _command: &Command) -> bool {
        false
    }

    /// Whether the command that was just applied gets a spare copy. Asked only in a group with one voter.
    fn spare(&self, _command: &Command) -> Spare {
        Spare::Durable
    }

    /// Tells the machine that the entries of `lost` are skipped, which only a forced recovery does. The range is empty
    /// when a recovery continues after earlier losses. The following commands were validated with the lost changes in
    /// place.
    fn entries_lost(&mut self, _lost: Range<LogIndex>) {}

    /// Like [`Machine::entries_lost`], for entries that are known to have held commands of the kind [`Spare::None`].
    fn batches_lost(&mut self, _lost: Range<LogIndex>) {}

    /// The round's last command was applied: adds rows that are written once per round.
    fn end_of_round(&mut self, out: &mut StateBatch) -> Result<(), MachineError>;

    /// The round is visible in the store up to and including `id`: lets readers see it.
    fn published(&mut self, id: LogId);
}
