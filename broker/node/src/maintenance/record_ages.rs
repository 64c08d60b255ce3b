//! Saves the ages of this node's records in a file, so that retention counts the time before a restart.
//!
//! The file is written regularly, and when the node stops. A crash loses the time since the last write. A missing or unreadable
//! file only delays retention.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fleetline_partition::SavedAges;
use fleetline_raft_group::Blocking;
use fleetline_types::{LogId, PartitionId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::replicas::LocalReplicas;
use crate::storage::data_dir::DataDir;
use crate::storage::files::write_atomically;

/// In the state store's directory, where RocksDB leaves it alone. A store that is rebuilt starts without ages.
const FILE: &str = "state/record-ages.json";
/// The pause between two writes is a part of the uptime, within these limits. A node that often crashes then loses little time,
/// and an idle node writes little.
const PAUSE: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(3600));
const PAUSES_PER_UPTIME: u32 = 8;

#[derive(Clone, Serialize, Deserialize)]
struct Stored {
    term: u64,
    index: u64,
    records: Vec<(u64, u64)>,
    entries: Vec<(u64, u64)>,
}

pub(crate) struct RecordAges {
    data: DataDir,
    hosting: Arc<LocalReplicas>,
    /// The ages from the file whose replicas haven't started yet.
    unused: Mutex<BTreeMap<u32, Stored>>,
    /// The last write can overlap with a regular one.
    writing: Mutex<()>,
}

impl RecordAges {
    pub(crate) fn load(data: DataDir, hosting: Arc<LocalReplicas>) -> Arc<RecordAges> {
        let stored = data.read_json(FILE).unwrap_or_else(|error| {
            tracing::warn!(%error, "the ages of records can't be read, so retention may keep records longer");
            None
        });
        let unused = Mutex::new(stored.unwrap_or_default());
        let ages = RecordAges { data, hosting, unused, writing: Mutex::default() };
        ages.resume();
        Arc::new(ages)
    }

    /// Gives the replicas that have started their ages.
    fn resume(&self) {
        self.unused.lock().retain(|id, Stored { term, index, records, entries }| {
            let Some(partition) = self.hosting.partition(PartitionId(*id)) else { return true };
            let applied = LogId::new(*term, *index);
            partition.resume_ages(&SavedAges { applied, records: records.clone(), entries: entries.clone() });
            false
        });
    }

    /// Runs until the node stops.
    pub(crate) async fn run(self: Arc<Self>) {
        let begun = Instant::now();
        loop {
            sleep((begun.elapsed() / PAUSES_PER_UPTIME).clamp(PAUSE.0, PAUSE.1)).await;
            self.clone().save().await;
        }
    }

    pub(crate) async fn save(self: Arc<Self>) {
        let write = move || {
            let _writing = self.writing.lock();
            self.resume();
            let replicas = self.hosting.all().into_iter().filter_map(|partition| {
                let SavedAges { applied, records, entries } = partition.saved_ages()?;
                Some((
                    partition.id().0,
                    Stored { term: applied.term.0, index: applied.index.0, records, entries },
                ))
            });
            let text = serde_json::to_vec(&replicas.collect::<BTreeMap<_, _>>()).unwrap_or_default();
            write_atomically(&self.data.path(FILE), &text, 0o644)
        };
        if let Err(error) = Blocking::Pool.run(write).await {
            tracing::warn!(%error, "the ages of records were not saved; after a restart, retention may keep records longer");
        }
    }
}
