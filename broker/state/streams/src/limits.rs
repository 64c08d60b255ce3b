//! The limits of a partition's state, with their reasons.

/// The limits of one partition's state. Apply depends on them, so they are the same on all replicas and cannot be
/// configured per node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamLimits {
    /// The maximum number of tracked producers. Beyond it, the producer that has been idle longest is evicted.
    pub producers_max: usize,
    /// How long a silent producer is remembered, in milliseconds.
    pub producer_idle_ms: u64,
    /// Consumer groups that a partition coordinates, and checkpoints that it keeps. From feature level 4 on, the
    /// groups of applications and those of the hub are counted separately.
    pub groups_max: usize,
    /// Members of one consumer group.
    pub members_max: usize,
}

impl Default for StreamLimits {
    fn default() -> Self {
        StreamLimits {
            producers_max: 10_000,
            producer_idle_ms: 7 * 24 * 60 * 60 * 1000,
            groups_max: 1_000,
            members_max: 1_000,
        }
    }
}

impl StreamLimits {
    /// The limits at a feature level. All existing levels have the same limits. A later level that changes a limit
    /// does so here.
    pub fn at(self, _level: u32) -> StreamLimits {
        self
    }
}

/// The number of batches per producer whose offsets are remembered. It exceeds the number that a producer has in
/// flight.
pub const PRODUCER_WINDOW: usize = 16;
/// The maximum number of partitions or members in one command. No hub or group has more.
pub const IDS_MAX: usize = 4096;
/// Batches in one index row: a read decodes a whole row, and a round may be of any length (the replay
/// after a restart is one).
pub const RUN_BATCHES_MAX: usize = 256;
/// Bytes of a consumer group's or client's name.
pub const NAME_BYTES_MAX: usize = 256;

#[cfg(test)]
mod tests {
    use super::*;

    /// Replicas of two releases compute with these: what is changed here belongs to a later level.
    #[test]
    fn level_1_is_pinned() {
        let pinned = StreamLimits {
            producers_max: 10_000,
            producer_idle_ms: 604_800_000,
            groups_max: 1_000,
            members_max: 1_000,
        };
        assert_eq!(StreamLimits::default().at(1), pinned);
        assert_eq!((PRODUCER_WINDOW, IDS_MAX, NAME_BYTES_MAX), (16, 4096, 256));
    }
}
