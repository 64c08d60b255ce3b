//! What a data directory records about its own history and that of its peers, independently of `log/` and `state/`.
//!
//! ```text
//! life.json    this directory: the number of starts, whether its log was written, whether it was removed or given up
//! lives.json   the newest known start of each peer
//! ```
//!
//! The node reads these files before it opens the log, and counts the start once it holds the log's lock. Release 0.1.0
//! ignores the files, and its directories get them at their next start.
//!
//! An old copy of a directory lacks entries that the node acknowledged later, and can't know that. But its start number is
//! lower than the number that peers have seen, so they reject it (`raft/transport`). The node then restarts as one that has
//! lost entries, and its replicas don't vote until they are rebuilt (`raft/driver`). Its start number is raised far above
//! that of any copy.

use std::collections::BTreeMap;
use std::sync::Arc;

use fleetline_env::Entropy;
use fleetline_log::Past;
use fleetline_raft_transport::tcp::{Incarnation, Remember};
use fleetline_types::utc::format_time;
use fleetline_types::{NodeId, TimestampMs};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::error::NodeError;
use crate::storage::data_dir::{DataDir, Identity};

const FILE: &str = "life.json";
const PEERS_FILE: &str = "lives.json";
/// How far the start number of an old copy is raised. No directory is started this often.
const OLD_COPY_JUMP: u64 = 1 << 32;

/// The content of `life.json`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct History {
    /// The number of starts, plus [`OLD_COPY_JUMP`] for each time that the directory turned out to be an old copy.
    pub(crate) starts: u64,
    /// A random value that identifies this start, in hex.
    pub(crate) nonce: String,
    /// The log and its durable mark have been written.
    pub(crate) begun: bool,
    /// The directory has lost acknowledged entries. The next start passes this on to the log, which then records it.
    pub(crate) forgotten: bool,
    /// The era of the cluster, which changes with each recovery or restore.
    pub(crate) era: u32,
    /// When the node learned of its removal from the cluster, in milliseconds since 1970.
    pub(crate) removed_ms: Option<u64>,
    /// The option `instance_id` when the cluster last confirmed that this node is a member.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) instance: String,
    /// Set when a peer has said that the cluster was recovered without this node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) given_up: Option<GivenUp>,
}

/// The cluster was recovered without this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GivenUp {
    /// The era in which the node was left behind. Recovering this directory starts a new era, which ends the ban.
    era: u32,
    /// When the node learned it; milliseconds since 1970.
    at_ms: u64,
}

/// What an operator can do with the directory of a node that was given up.
pub(crate) const GIVEN_UP_ADVICE: &str = "This data directory may hold writes that the recovered cluster lacks, so keep it for as long as somebody may need \
     them. To use this machine again, start with an empty directory: `fleetline serve --data DIR --join TOKEN`";

impl History {
    /// Reads `life.json`. Returns the defaults for a new directory, or one from release 0.1.0.
    ///
    /// # Errors
    /// If the file can't be read or parsed.
    pub(crate) fn read(data: &DataDir) -> Result<History, NodeError> {
        data.read_json(FILE).map(Option::unwrap_or_default)
    }

    /// Writes `life.json`. The node must not be running.
    ///
    /// # Errors
    /// When it can't be written.
    pub(crate) fn write(&self, data: &DataDir) -> Result<(), NodeError> {
        data.write_json(FILE, self)
    }

    /// What the log is expected to contain. Nothing for a node without an identity, which will create a cluster.
    pub(crate) fn past(&self, identity: Option<&Identity>) -> Past {
        let Some(identity) = identity else { return Past::Unknown };
        // A directory from 0.1.0 whose node created a cluster. That release stored the member list, including the node
        // itself, once the cluster existed.
        let made = identity.node == 1 && identity.peers.contains_key(&1);
        match self {
            History { forgotten: true, .. } => Past::Forgotten,
            History { begun, .. } if *begun || made => Past::Begun,
            _ => Past::Unknown,
        }
    }

    /// Refuses to start a node that was removed or given up. Given-up nodes could form a majority of the old cluster and
    /// acknowledge writes that the recovered cluster never gets.
    pub(crate) fn check_start(&self, identity: &Identity) -> Result<(), NodeError> {
        self.check_member(identity)?;
        match self.given_up {
            Some(GivenUp { era, at_ms }) if era == self.era => Err(NodeError::Stopped(format!(
                "cluster {} was recovered without node {}, as this node learned at {}. {GIVEN_UP_ADVICE}",
                identity.cluster,
                identity.node,
                format_time(at_ms)
            ))),
            _ => Ok(()),
        }
    }

    /// Refuses to start a node that was removed from its cluster.
    pub(crate) fn check_member(&self, identity: &Identity) -> Result<(), NodeError> {
        match self.removed_ms {
            None => Ok(()),
            Some(at) => Err(NodeError::Removed {
                node: identity.node,
                cluster: identity.cluster.clone(),
                when: format_time(at),
            }),
        }
    }
}

/// The history files of a running node.
#[derive(Debug)]
pub(crate) struct HistoryFiles {
    data: DataDir,
    life: Mutex<History>,
    peers: Mutex<BTreeMap<u64, String>>,
}

impl HistoryFiles {
    /// Counts a start. Call it after the log is open and has recorded any loss, and before connecting to peers.
    ///
    /// # Errors
    /// When the directory can't be read or written.
    pub(crate) fn begin(
        data: &DataDir,
        life: History,
        entropy: &dyn Entropy,
    ) -> Result<Arc<HistoryFiles>, NodeError> {
        let nonce = format!("{:016x}", entropy.next_u64());
        let life = History { starts: life.starts + 1, nonce, forgotten: false, ..life };
        data.write_json(FILE, &life)?;
        let peers = data.read_json(PEERS_FILE)?.unwrap_or_default();
        Ok(Arc::new(HistoryFiles { data: data.clone(), life: Mutex::new(life), peers: Mutex::new(peers) }))
    }

    /// The era of the cluster.
    pub(crate) fn era(&self) -> u32 {
        self.life.lock().era
    }

    /// The number of this start. It grows with each start of the directory.
    pub(crate) fn starts(&self) -> u64 {
        self.life.lock().starts
    }

    /// The identifier of this start that peers receive.
    pub(crate) fn incarnation(&self) -> String {
        let life = self.life.lock();
        let start = Some((life.starts, life.nonce.clone()));
        Incarnation { disk: self.data.disk_id().to_owned(), start }.to_string()
    }

    /// The newest known start of each peer.
    pub(crate) fn of_peers(&self) -> BTreeMap<NodeId, String> {
        self.peers.lock().iter().map(|(node, told)| (NodeId(*node), told.clone())).collect()
    }

    /// Stores the starts of peers in the background.
    pub(crate) fn remember(self: &Arc<Self>) -> Remember {
        let memory = self.clone();
        Arc::new(move |node, told| {
            let memory = memory.clone();
            let told = told.to_owned();
            tokio::task::spawn_blocking(move || {
                // The lock is held during the write, so that the last write contains everything.
                let mut peers = memory.peers.lock();
                let known = peers.get(&node.0).map(|known| Incarnation::parse(known));
                if known.is_some_and(|known| Incarnation::parse(&told).is_behind(&known)) {
                    return;
                }
                peers.insert(node.0, told);
                if let Err(error) = memory.data.write_json(PEERS_FILE, &*peers) {
                    tracing::warn!(%error, "the start number of a peer could not be saved");
                }
            });
        })
    }

    /// Changes `life.json`. Blocks.
    ///
    /// # Errors
    /// If the file can't be written. Nothing has changed then.
    fn change(&self, change: impl FnOnce(&mut History)) -> Result<(), NodeError> {
        let mut life = self.life.lock();
        let mut changed = life.clone();
        change(&mut changed);
        if changed != *life {
            self.data.write_json(FILE, &changed)?;
            *life = changed;
        }
        Ok(())
    }

    /// Records that the log has been written, once its durable mark is on disk. Returns `false` before that. Blocks.
    ///
    /// # Errors
    /// When the directory can't be read or written.
    pub(crate) fn note_begun(&self) -> Result<bool, NodeError> {
        if self.life.lock().begun {
            return Ok(true);
        }
        let marked = self.data.is_log_marked()?;
        if marked {
            self.change(|life| life.begun = true)?;
        }
        Ok(marked)
    }

    /// Records that peers have seen a later start, so the next start treats the directory as an old copy. Blocks.
    ///
    /// # Errors
    /// When it can't be written.
    pub(crate) fn note_old_copy(&self) -> Result<(), NodeError> {
        self.change(|life| (life.starts, life.forgotten) = (life.starts + OLD_COPY_JUMP, true))
    }

    /// Records that the cluster was recovered without this node. Blocks.
    ///
    /// # Errors
    /// When it can't be written.
    pub(crate) fn note_given_up(&self, now: TimestampMs) -> Result<(), NodeError> {
        self.change(|life| life.given_up = Some(GivenUp { era: life.era, at_ms: now.0 }))
    }

    /// Whether the node has been a member under this `instance_id`.
    pub(crate) fn was_member_as(&self, instance: &str) -> bool {
        self.life.lock().instance == instance
    }

    /// Records that the node is a member under this `instance_id`. Blocks.
    ///
    /// # Errors
    /// When it can't be written.
    pub(crate) fn note_member_as(&self, instance: String) -> Result<(), NodeError> {
        self.change(|life| life.instance = instance)
    }

    /// Records that the node was removed from the cluster. Blocks.
    ///
    /// # Errors
    /// When it can't be written.
    pub(crate) fn note_removed(&self, now: TimestampMs) -> Result<(), NodeError> {
        self.change(|life| life.removed_ms = Some(now.0))
    }
}

#[cfg(test)]
mod tests {
    use fleetline_env::memory::SeededEntropy;

    use super::*;

    fn identity(node: u64) -> Identity {
        Identity { format: 1, cluster: "c".into(), node, partitions: 4, peers: BTreeMap::new() }
    }

    fn begin(data: &DataDir, seed: u64) -> Arc<HistoryFiles> {
        HistoryFiles::begin(data, History::read(data).unwrap(), &SeededEntropy::new(seed)).unwrap()
    }

    /// Each start has a higher number and a new nonce. An old copy gets a number that no copy has, and reports its lost
    /// entries to the log once.
    #[test]
    fn starts() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(dir.path(), &SeededEntropy::new(1)).unwrap();
        let [first, second] =
            [1, 2].map(|seed| Incarnation::parse(&begin(&data, seed).incarnation()).start.unwrap());
        assert!((first.0, second.0) == (1, 2) && first.1 != second.1);
        let memory = begin(&data, 3);
        memory.note_old_copy().unwrap();
        let past = || History::read(&data).unwrap().past(Some(&identity(3)));
        assert_eq!(past(), Past::Forgotten);
        let memory = begin(&data, 4);
        assert!(memory.incarnation().contains(&format!("/{}/", OLD_COPY_JUMP + 4)));
        assert_eq!(past(), Past::Unknown);
    }

    /// The log counts as written once its mark exists. A directory from 0.1.0 doesn't record that, but the member list shows
    /// it for the node that created the cluster.
    #[test]
    fn begun_logs() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(dir.path(), &SeededEntropy::new(1)).unwrap();
        let memory = begin(&data, 1);
        let past = |identity| History::read(&data).unwrap().past(identity);
        assert!(!memory.note_begun().unwrap());
        let new = identity(1);
        let made = Identity { peers: [(1, "n1:1".to_owned())].into(), ..new.clone() };
        assert_eq!(
            [past(None), past(Some(&new)), past(Some(&made))],
            [Past::Unknown, Past::Unknown, Past::Begun]
        );
        std::fs::write(data.path("log/high_water"), [1; 512]).unwrap();
        assert!(memory.note_begun().unwrap());
        assert_eq!(past(Some(&new)), Past::Begun);
    }

    /// The directory of a removed node doesn't start again, and the error says when it was removed.
    #[test]
    fn removed_nodes() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(dir.path(), &SeededEntropy::new(1)).unwrap();
        let identity = identity(3);
        History::read(&data).unwrap().check_member(&identity).unwrap();
        begin(&data, 1).note_removed(TimestampMs(1_785_000_000_000)).unwrap();
        let refused = History::read(&data).unwrap().check_member(&identity).unwrap_err().to_string();
        assert!(refused.contains("node 3") && refused.contains("2026-07-25T17:20:00"), "{refused}");
    }
}
