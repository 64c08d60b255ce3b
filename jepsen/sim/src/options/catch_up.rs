//! The names and options of the directed runs in `catch_up.rs`.

use super::Options;
use crate::rng::Rng;

/// A fixed sequence of events in which retention overtakes a replica or a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CatchUp {
    /// A transfer takes many times as long as retention keeps a record.
    SlowTransfer,
    /// A backup takes many times as long as retention keeps a record. Then a backup stalls on small disks, which must
    /// not stop the writes.
    SlowBackup,
    /// Several snapshots are offered to a disk that has room for one at a time.
    SmallDisk,
    /// The receiver crashes in some phase of a transfer, and its next starts may fail.
    Interrupted,
    /// The sync of a received snapshot fails. The transfer resumes, and the power fails during the installation.
    FailedSync,
    /// The receiver crashes during the installation, and comes back with a disk that other files have filled.
    FullDisk,
    /// The receiver crashes in some phase of a transfer. The other nodes are lost, and the receiver is recovered.
    LostMajority,
    /// A backup is made during a transfer. All nodes are lost in some phase of the transfer, and the backup is restored.
    Restored,
}

impl CatchUp {
    /// All scenarios.
    pub const ALL: [CatchUp; 8] = [
        CatchUp::SlowTransfer,
        CatchUp::SlowBackup,
        CatchUp::SmallDisk,
        CatchUp::Interrupted,
        CatchUp::FailedSync,
        CatchUp::FullDisk,
        CatchUp::LostMajority,
        CatchUp::Restored,
    ];

    /// The run that finds a planted bug.
    pub(super) fn for_bug(name: &str) -> Option<CatchUp> {
        Some(match name {
            "retention ignores holds on the log" => CatchUp::SlowTransfer,
            "a hold on the log fills the disk" => CatchUp::SlowBackup,
            "snapshots count on the same free space" => CatchUp::SmallDisk,
            "a staged snapshot is trusted after a failed sync" => CatchUp::FailedSync,
            "a snapshot is cut before its rows are flushed"
            | "a snapshot is installed without room for it" => CatchUp::FullDisk,
            "a recovery ignores a snapshot that is being installed" => CatchUp::LostMajority,
            _ => return None,
        })
    }

    /// The options of a seed for this run.
    pub fn options(self, seed: u64) -> Options {
        let mut rng = Rng::new(seed, 91);
        let (partitions, retention_bytes, transfer_rate) = match self {
            CatchUp::SlowTransfer | CatchUp::SlowBackup => (1, 10_000, 800 + rng.below(800)),
            CatchUp::SmallDisk => (3, 30_000, 20_000),
            CatchUp::Interrupted | CatchUp::FailedSync | CatchUp::FullDisk | CatchUp::Restored => {
                (1, 20_000, 20_000)
            }
            CatchUp::LostMajority => (1 + rng.below(2) as u32, 10_000, 20_000),
        };
        Options {
            catch_up: Some(self),
            one_node: false,
            nodes: 3,
            voters: 3,
            partitions,
            retention_bytes,
            transfer_rate,
            faults: Vec::new(),
            check_flushes: true,
            ..Options::of_one_node(seed, 0)
        }
    }
}
