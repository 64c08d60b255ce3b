//! A data directory's record of its own history and that of its peers, independent of `log/` and `state/`.
//!
//! ```text
//! life.json    this directory: its starts and those of its peers, whether its log was written, whether it was removed
//! lives.json   the newest known start of each peer, as releases 0.2.0 and 0.3.0 have stored it
//! duplicate    exists if another process has run as this node; the node doesn't start until an operator deletes it
//! ```
//!
//! The node reads these files before it opens the log, and counts the start once it holds the log's lock. The `life.json` of
//! releases 0.2.0 and 0.3.0 has no history of starts, so that history begins from their last start.
//!
//! An old copy of a directory lacks entries that the node acknowledged later. It learns that from the starts that its peers
//! have seen (`starts` in `raft/transport`). The node then restarts as one that has lost entries, and its replicas don't vote
//! until they are rebuilt (`raft/driver`).

use std::io;
use std::sync::Arc;

use fleetline_env::Entropy;
use fleetline_log::Past;
use fleetline_raft_transport::starts::{Retired, StartHistory};
use fleetline_raft_transport::tcp::HistoryStore;
use fleetline_types::TimestampMs;
use fleetline_types::utc::format_time;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::error::NodeError;
use crate::storage::data_dir::{DataDir, Identity};
use crate::storage::files::remove_if_present;

const FILE: &str = "life.json";
const PEERS_FILE: &str = "lives.json";
const DUPLICATE_FILE: &str = "duplicate";

/// The content of `life.json`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct History {
    /// Grows with each start.
    pub(crate) starts: u64,
    /// The random value that identified the last start without a `lineage`, in hex.
    pub(crate) nonce: String,
    /// The starts of this directory and of its peers. `None` if an earlier release has written the file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) lineage: Option<StartHistory>,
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

/// Advice for the operator about the directory of a node that was given up.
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

    /// Writes `life.json`. The node must not be running. In a new era, nothing that was known about copies counts any more.
    ///
    /// # Errors
    /// When it can't be written.
    pub(crate) fn write(&self, data: &DataDir) -> Result<(), NodeError> {
        let mut life = self.clone();
        if data.read_json::<History>(FILE)?.is_some_and(|stored| stored.era != self.era) {
            life.lineage.iter_mut().for_each(StartHistory::forget_peers);
            for path in [PEERS_FILE, DUPLICATE_FILE].map(|name| data.path(name)) {
                remove_if_present(&path).map_err(|error| NodeError::data(&path, error))?;
            }
        }
        data.write_json(FILE, &life)
    }

    fn lineage(&mut self) -> &mut StartHistory {
        self.lineage.get_or_insert_default()
    }

    /// The expected contents of the log. Nothing for a node without an identity, which will create a cluster.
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

/// Refuses to start a directory that has run beside another process of its node. A service manager would otherwise restart it
/// until it takes the place of that process.
pub(crate) fn check_not_duplicate(data: &DataDir) -> Result<(), NodeError> {
    if data.path(DUPLICATE_FILE).exists() { Err(NodeError::Stopped(duplicate_text(data))) } else { Ok(()) }
}

/// Why a duplicate stops.
pub(crate) const DUPLICATE_TEXT: &str = "this node is already running elsewhere, with a copy of this data directory. A cloned machine \
     needs an empty data directory, and joins with a token (`fleetline cluster token`)";

fn duplicate_text(data: &DataDir) -> String {
    format!(
        "{DUPLICATE_TEXT}. If the other process is gone for good, delete the file {} and start again: the other nodes then \
         rebuild this node's replicas before they vote",
        data.path(DUPLICATE_FILE).display()
    )
}

/// The history files of a running node.
#[derive(Debug)]
pub(crate) struct HistoryFiles {
    data: DataDir,
    life: Mutex<History>,
}

impl HistoryStore for HistoryFiles {
    fn update(&self, change: &mut dyn FnMut(&mut StartHistory)) -> io::Result<()> {
        self.change(|life| change(life.lineage())).map_err(|error| io::Error::other(error.to_string()))
    }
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
        let mut life = History { forgotten: false, ..life };
        if life.lineage.is_none() {
            let seen = data.read_json(PEERS_FILE)?.unwrap_or_default();
            life.lineage = Some(StartHistory::inherited(life.starts, &life.nonce, seen));
        }
        life.lineage().begin(data.disk_id(), entropy.next_u64());
        life.starts += 1;
        data.write_json(FILE, &life)?;
        Ok(Arc::new(HistoryFiles { data: data.clone(), life: Mutex::new(life) }))
    }

    /// The era of the cluster.
    pub(crate) fn era(&self) -> u32 {
        self.life.lock().era
    }

    /// The number of this start. It grows with each start of the directory.
    pub(crate) fn starts(&self) -> u64 {
        self.life.lock().starts
    }

    /// Whether this directory has ever admitted a start of `node`.
    pub(crate) fn has_met(&self, node: fleetline_types::NodeId) -> bool {
        self.life.lock().lineage().seen().contains_key(&node.0)
    }

    /// The identifier of this start that peers receive.
    pub(crate) fn incarnation(&self) -> String {
        self.life.lock().lineage().incarnation().to_string()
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

    /// Records that another process is connected as this node. Blocks.
    ///
    /// # Errors
    /// When it can't be written.
    pub(crate) fn note_rival(&self) -> Result<(), NodeError> {
        self.change(|life| life.lineage().note_rival())
    }

    /// Records that the directory is a copy, which lacks acknowledged entries. `has_rival`: the original has run beside it.
    /// Returns the reason to stop. Blocks.
    ///
    /// # Errors
    /// When it can't be written.
    pub(crate) fn note_copy(&self, has_rival: bool) -> Result<String, NodeError> {
        let mut life = self.life.lock();
        let mut retired = History { forgotten: true, ..life.clone() };
        if has_rival {
            retired.lineage().note_rival();
        }
        let reason = match retired.lineage().retire() {
            Retired::Rebuild => {
                "this data directory is an old copy, and lacks the node's later writes. Start the node \
                                 again: the other nodes rebuild its replicas before they vote"
                    .to_owned()
            }
            Retired::Duplicate => {
                // First, because peers admit the next start of a retired directory.
                self.data.write_json(DUPLICATE_FILE, &DUPLICATE_TEXT)?;
                duplicate_text(&self.data)
            }
        };
        self.data.write_json(FILE, &retired)?;
        *life = retired;
        Ok(reason)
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
    use std::collections::BTreeMap;

    use fleetline_env::memory::SeededEntropy;
    use fleetline_raft_transport::starts::meet;
    use fleetline_raft_transport::tcp::Incarnation;
    use fleetline_types::NodeId;

    use super::*;

    fn identity(node: u64) -> Identity {
        Identity { format: 1, cluster: "c".into(), node, partitions: 4, peers: BTreeMap::new() }
    }

    fn begin(data: &DataDir, seed: u64) -> Arc<HistoryFiles> {
        HistoryFiles::begin(data, History::read(data).unwrap(), &SeededEntropy::new(seed)).unwrap()
    }

    /// Names the start to a peer, and admits a start of that peer.
    fn connect(memory: &HistoryFiles) {
        let mut peer = StartHistory::default();
        peer.begin("e", 7);
        let mut connect =
            |history: &mut StartHistory| meet((NodeId(1), history), (NodeId(2), &mut peer)).unwrap();
        memory.update(&mut connect).unwrap();
    }

    #[test]
    fn the_starts_of_release_0_3_0_are_continued() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(dir.path(), &SeededEntropy::new(1)).unwrap();
        data.write_json(PEERS_FILE, &serde_json::json!({ "2": "e/7/x" })).unwrap();
        data.write_json(FILE, &serde_json::json!({ "starts": 5, "nonce": "old" })).unwrap();
        let upgraded = begin(&data, 2);
        assert!(upgraded.incarnation().contains("/6/"));
        assert_eq!(upgraded.life.lock().lineage().seen()[&2], "e/7/x");
    }

    /// A duplicate stays stopped. A recovery ends that, and forgets the peers, whose directories may be older copies.
    #[test]
    fn duplicates_and_recoveries() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(dir.path(), &SeededEntropy::new(1)).unwrap();
        let memory = begin(&data, 1);
        connect(&memory);
        memory.note_rival().unwrap();
        begin(&data, 2).note_copy(false).unwrap();
        let error = check_not_duplicate(&data).unwrap_err().to_string();
        assert!(error.contains("delete the file"), "{error}");
        History { era: 1, ..History::read(&data).unwrap() }.write(&data).unwrap();
        check_not_duplicate(&data).unwrap();
        assert!(begin(&data, 3).life.lock().lineage().seen().is_empty());
    }

    /// Each start that a peer learns of has a higher number and a new nonce. An old copy gets a number that no copy has,
    /// and reports its lost entries to the log once.
    #[test]
    fn starts() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(dir.path(), &SeededEntropy::new(1)).unwrap();
        let [first, second] = [1, 2].map(|seed| {
            let memory = begin(&data, seed);
            connect(&memory);
            Incarnation::parse(&memory.incarnation()).start.unwrap()
        });
        assert!((first.0, second.0) == (1, 2) && first.1 != second.1);
        let memory = begin(&data, 3);
        memory.note_copy(false).unwrap();
        check_not_duplicate(&data).unwrap();
        let past = || History::read(&data).unwrap().past(Some(&identity(3)));
        assert_eq!(past(), Past::Forgotten);
        let memory = begin(&data, 4);
        assert!(memory.incarnation().contains(&format!("/{}/", (1u64 << 32) + 1)));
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
