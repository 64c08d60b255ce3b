//! Positions in a partition's log, as sessions, shared subscriptions, bridges and `topic-streams` store them.

use std::time::Duration;

use fleetline_devices::after_restore::documents::Offsets;
use fleetline_runtime::cursor::{CursorDocument, Start};
use fleetline_types::{Offset, PartitionId};
use prost::Message;

/// The latest start of a new destination. An operator may publish right after changing a setting, before this node has acted
/// on the change. `first_cursors` starts earlier if this node may have been late.
pub(crate) const FORWARDING_START: Start = Start::Within(FORWARDING_SPAN);
/// The span of [`FORWARDING_START`].
pub(crate) const FORWARDING_SPAN: Duration = Duration::from_secs(5);
/// How long to wait for current settings before a forwarder starts or its cursor is deleted. It must be well below the span of
/// [`FORWARDING_START`].
pub(crate) const SETTINGS_TIMEOUT: Duration = Duration::from_secs(2);

/// Converts a subscriber's position after a restore. A position before the log's start stays, because the messages of backlogs keep
/// their offsets.
pub(crate) fn restored_position(offsets: &dyn Offsets, partition: u32, offset: u64) -> u64 {
    if offsets.record(partition, offset) == Some(offset) {
        offset
    } else {
        offsets.position(partition, offset)
    }
}

/// A message's partition and offset.
pub(crate) type Position = (PartitionId, Offset);

/// A message's partition and offset.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct PositionRow {
    /// The partition.
    #[prost(uint32, tag = "1")]
    pub partition: u32,
    /// The message's offset.
    #[prost(uint64, tag = "2")]
    pub offset: u64,
}

impl From<Position> for PositionRow {
    fn from((partition, offset): Position) -> PositionRow {
        PositionRow { partition: partition.0, offset: offset.0 }
    }
}

impl PositionRow {
    /// Partition and offset.
    pub fn place(&self) -> Position {
        (PartitionId(self.partition), Offset(self.offset))
    }
}

/// A reader's position in a partition.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct CursorRow {
    /// The partition.
    #[prost(uint32, tag = "1")]
    pub partition: u32,
    /// Where reading continues. Earlier messages are done, or are in flight (the session's `open` list).
    #[prost(uint64, tag = "2")]
    pub next: u64,
    /// The offsets of later messages that are done.
    #[prost(uint64, repeated, tag = "3")]
    pub done: Vec<u64>,
}

impl CursorRow {
    /// The first cursor of a forwarder. Its `done` is a flag: the retained messages haven't been forwarded yet.
    pub(crate) fn of_new_forwarder(partition: PartitionId) -> CursorRow {
        CursorRow { partition: partition.0, next: 0, done: vec![0] }
    }
}

impl CursorDocument for CursorRow {
    fn next(&self) -> Offset {
        Offset(self.next)
    }

    fn set_next(&mut self, next: Offset) {
        self.next = next.0;
    }
}
