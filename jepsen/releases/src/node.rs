//! One node of storage, consensus and state machines, without listeners: all that stored forms go through.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_cluster::{ControlCommand, ControlState};
use fleetline_env::real::{RealClock, RealDisk};
use fleetline_log::{LogOptions, NodeLog, SegLog};
use fleetline_partition::PartitionMachine;
use fleetline_raft_driver::{Driver, DriverOptions};
use fleetline_raft_group::{Blocking, Command, GroupConfig, Machine, MachineError, Reply, SnapshotStore};
use fleetline_raft_transport::PeerTransport;
use fleetline_raft_transport::memory::{MemNetwork, MemOptions};
use fleetline_snapshot::{SnapshotDir, SnapshotOptions};
use fleetline_state::rocks::{RocksOptions, RocksState};
use fleetline_state::{StateBatch, StateStore};
use fleetline_streams::StreamLimits;
use fleetline_types::{GroupId, LogId, NodeId, PartitionId};

/// Partitions of the hub.
pub(crate) const PARTITIONS: u32 = 2;
const NODE: NodeId = NodeId(1);

/// All groups of the hub.
pub(crate) fn groups() -> Vec<GroupId> {
    let partitions = (0..PARTITIONS).map(|partition| GroupId::of_partition(PartitionId(partition)));
    std::iter::once(GroupId::CONTROL).chain(partitions).collect()
}

/// Log and rows of a node's folder.
pub(crate) struct Storage {
    pub(crate) log: Arc<dyn NodeLog>,
    pub(crate) store: Arc<dyn StateStore>,
}

impl Storage {
    pub(crate) fn open(folder: &Path) -> Storage {
        // Short segments: what they begin with is a stored form too.
        let options =
            LogOptions { segment_bytes: 64 << 10, reserve_bytes: 0, ..LogOptions::new(folder.join("log")) };
        let (log, report) = SegLog::open(Arc::new(RealDisk), Arc::new(RealClock::new()), options).unwrap();
        assert!(report.damaged_entries == 0 && report.damaged_ranges.is_empty(), "{report:?}");
        let store = RocksState::open(&RocksOptions::new(folder.join("state"))).unwrap();
        Storage { log, store: Arc::new(store) }
    }

    /// Removes all rows, as if they had never been written.
    pub(crate) fn forget_rows(&self) {
        let mut batch = StateBatch::default();
        groups().into_iter().for_each(|group| batch.delete_group(group));
        self.store.write(batch).unwrap();
        self.store.flush().unwrap();
    }
}

/// The state machine of the control group, as `broker/node` has it.
#[derive(Default)]
struct ControlMachine(ControlState);

impl Machine for ControlMachine {
    fn load(&mut self, store: &dyn StateStore) -> Result<(), MachineError> {
        self.0 = ControlState::load(store)?;
        Ok(())
    }

    fn apply(&mut self, id: LogId, command: &Command, out: &mut StateBatch) -> Result<Reply, MachineError> {
        let command = ControlCommand::decode(&command.head)
            .map_err(|error| MachineError::UnknownEntry { id, reason: error.to_string() })?;
        Ok(Reply(self.0.apply(&command, out).encode()))
    }

    fn end_of_round(&mut self, _out: &mut StateBatch) -> Result<(), MachineError> {
        Ok(())
    }

    fn published(&mut self, _id: LogId) {}
}

/// A running node that leads all groups.
pub(crate) struct Node {
    pub(crate) storage: Storage,
    driver: Arc<Driver>,
}

impl Node {
    /// Starts a node from its folder, and waits until it leads and has applied all that is in its log.
    pub(crate) async fn start(folder: &Path) -> Node {
        let storage = Storage::open(folder);
        let log = storage.log.clone();
        let store = storage.store.clone();
        // Nobody else can lead: there is no reason to wait long.
        let election = (Duration::from_millis(100), Duration::from_millis(200));
        let config = GroupConfig { heartbeat: Duration::from_millis(50), election, ..GroupConfig::default() };
        let options = DriverOptions { node: NODE, config, log: log.clone(), store: store.clone() };
        let network = MemNetwork::new(MemOptions::default());
        let connect = async |handler| -> Result<Arc<dyn PeerTransport>, std::convert::Infallible> {
            Ok(network.endpoint(NODE, handler) as Arc<dyn PeerTransport>)
        };
        let driver = Driver::start(options, connect).await.unwrap();
        let snapshots = SnapshotOptions::new(folder.join("snapshots"));
        let snapshots = SnapshotDir::open(Arc::new(RealDisk), snapshots).unwrap();
        for id in groups() {
            let machine: Box<dyn Machine> = match id.partition() {
                Some(partition) => {
                    let limits = StreamLimits::default();
                    Box::new(PartitionMachine::new(partition, PARTITIONS, limits, store.clone()).0)
                }
                None => Box::new(ControlMachine::default()),
            };
            let own = SnapshotStore::new(id, snapshots.clone(), log.clone(), store.clone(), Blocking::Pool);
            let group = driver.start_group(id, machine, Arc::new(own)).await.unwrap();
            group.initialize(&BTreeSet::from([NODE])).await.unwrap();
            while group.read_barrier().await.is_err() {
                assert_eq!(group.why_stopped(), None, "{id}");
                group.status_changed().await;
            }
        }
        Node { storage, driver }
    }

    /// Has a group apply an entry, and gives the answer.
    pub(crate) async fn propose(&self, group: GroupId, head: Bytes, body: Bytes) -> Bytes {
        self.driver.group(group).unwrap().propose(Command { head, body }).await.unwrap().0
    }

    pub(crate) async fn stop(self) {
        self.storage.store.flush().unwrap();
        self.driver.shutdown().await;
    }
}
