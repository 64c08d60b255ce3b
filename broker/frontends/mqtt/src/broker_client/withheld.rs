//! The messages that a persistent session has skipped because a change of permissions forbids their topics.
//!
//! A partly forbidden subscription keeps delivering its other topics, so its cursor advances. The session lists the skipped
//! messages, and reads them again when its permissions have changed.
//!
//! Invariant: the list is saved together with the cursors, so a message is either listed or read from the log again.

use std::collections::BTreeSet;

use fleetline_topics_service::clients::Rights;
use fleetline_topics_service::sessions::WithheldRow;
use fleetline_topics_service::shares::PositionRow;
use fleetline_types::{Offset, PartitionId};

type Position = (PartitionId, Offset);

/// The withheld messages of one connection.
#[derive(Default)]
pub(super) struct Withheld {
    /// The messages that this connection has no permission for, or that a resumed subscription has yet to reach in the
    /// log.
    forbidden: BTreeSet<Position>,
    /// The messages that have to be read before the log, to find out whether they are permitted and still wanted.
    unchecked: BTreeSet<Position>,
}

impl Withheld {
    pub(super) fn resume(row: &WithheldRow, rights: &Rights) -> Withheld {
        let forbidden = row.messages.iter().map(PositionRow::place).collect();
        let mut withheld = Withheld { forbidden, unchecked: BTreeSet::new() };
        if row.forbidden_by != rights.fingerprint() {
            withheld.check_again();
        }
        withheld
    }

    /// The stored form; `None` if nothing is withheld.
    pub(super) fn row(&self, rights: &Rights) -> Option<Box<WithheldRow>> {
        let messages: Vec<PositionRow> =
            self.forbidden.union(&self.unchecked).map(|position| PositionRow::from(*position)).collect();
        let forbidden_by = if self.unchecked.is_empty() { rights.fingerprint() } else { 0 };
        (!messages.is_empty()).then(|| Box::new(WithheldRow { messages, forbidden_by }))
    }

    /// Adds a message, unless the list has reached its limit.
    pub(super) fn add(&mut self, position: Position, limit: usize) -> bool {
        let has_room =
            self.forbidden.len() + self.unchecked.len() < limit || self.forbidden.contains(&position);
        if has_room {
            self.forbidden.insert(position);
        }
        has_room
    }

    /// Call this for each message that the log delivers.
    #[inline]
    pub(super) fn remove(&mut self, position: Position) {
        self.forbidden.remove(&position);
    }

    /// Call this when the permissions differ, or a subscription has ended.
    pub(super) fn check_again(&mut self) {
        self.unchecked.append(&mut self.forbidden);
    }

    #[inline]
    pub(super) fn next_unchecked(&self) -> Option<Position> {
        self.unchecked.first().copied()
    }

    pub(super) fn on_checked(&mut self, position: Position, still_waits: bool) {
        self.unchecked.remove(&position);
        if still_waits {
            self.forbidden.insert(position);
        }
    }
}
