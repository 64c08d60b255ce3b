//! [`Position`], which tells a destination which outputs of a source partition it already has.
//!
//! A twin or a route can change between two attempts, and the same index can then mean another output. So a position inside a
//! message applies only to outputs with the same [`Output::fingerprint`].

use crate::Output;

/// A place between two outputs of a source partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    /// All earlier messages are before this position.
    pub offset: u64,
    /// The fingerprint of the outputs that `index` counts.
    pub fingerprint: u32,
    /// How many outputs of the message at `offset` are before this position.
    pub index: u32,
}

impl Position {
    /// The position before all outputs of a message.
    pub fn at(offset: u64) -> Position {
        Position { offset, fingerprint: 0, index: 0 }
    }

    /// The position directly before an output. It also identifies the output.
    pub fn before(output: &Output) -> Position {
        Position { offset: output.message.offset.0, fingerprint: output.fingerprint, index: output.index }
    }

    /// The position directly after an output. The last output completes its message, whatever a later evaluation gives.
    pub fn after(output: &Output) -> Position {
        let before = Position::before(output);
        if output.is_last {
            Position::at(before.offset + 1)
        } else {
            Position { index: before.index + 1, ..before }
        }
    }

    /// Whether an output is before this position.
    pub fn covers(self, output: &Output) -> bool {
        self.is_past(Position::before(output))
    }

    /// Whether this position is known to be later than the other position.
    pub fn is_past(self, other: Position) -> bool {
        other.offset < self.offset
            || ((other.offset, other.fingerprint) == (self.offset, self.fingerprint)
                && other.index < self.index)
    }

    /// The position to store after a delivery has reached `reached`. A repeated batch doesn't move a position back.
    #[must_use]
    pub fn advanced_to(self, reached: Position) -> Position {
        let adds_nothing = self.is_past(reached) || (reached.offset == self.offset && reached.index == 0);
        if adds_nothing { self } else { reached }
    }
}
