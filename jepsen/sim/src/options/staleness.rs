//! The names and options of the directed runs in `stale.rs`.

use super::Options;
use crate::rng::Rng;

/// How a replica comes to be out of date without knowing it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Staleness {
    /// A leader is deposed. During a read, it receives answers that were sent before the election.
    DelayedAnswers,
    /// A follower's disk is rolled back. Its leader tells it so, and it restarts before it has caught up.
    RolledBackDisk,
}

impl Staleness {
    /// All kinds of staleness.
    pub const ALL: [Staleness; 2] = [Staleness::DelayedAnswers, Staleness::RolledBackDisk];

    /// The run that finds a planted bug.
    pub(super) fn for_bug(name: &str) -> Option<Staleness> {
        match name {
            "answers from before a read confirm it" => Some(Staleness::DelayedAnswers),
            "a checkpoint forgets that a replica is distrusted" => Some(Staleness::RolledBackDisk),
            _ => None,
        }
    }

    /// The options of a seed for this run. Links and disks are fast, so that every seed has the same order of steps.
    pub(super) fn options(self, seed: u64) -> Options {
        Options {
            staleness: Some(self),
            one_node: false,
            nodes: 3,
            voters: 3,
            partitions: 1,
            retention_bytes: 0,
            transfer_rate: 0,
            delay_ms: 1 + Rng::new(seed, 97).below(5),
            disk_us: 3000,
            faults: Vec::new(),
            ..Options::of_one_node(seed, 0)
        }
    }
}

impl Options {
    /// The options of a seed for a run with a [`Staleness`]. Consecutive seeds take them in turn.
    pub fn of_staleness(seed: u64) -> Options {
        Staleness::ALL[(seed % Staleness::ALL.len() as u64) as usize].options(seed)
    }
}
