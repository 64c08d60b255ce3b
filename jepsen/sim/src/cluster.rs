//! The shared state of a run: the nodes, the network, the seed's options, and whether it is over.

mod replica_checks;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use fleetline_cluster::ControlState;
use fleetline_log::NodeLog;
use fleetline_partition::Partition;
use fleetline_raft_transport::memory::{CutMode, LinkFaults, MemNetwork, MemOptions};
use fleetline_state::StateStore;
use fleetline_types::{GroupId, NodeId, PartitionId, TimestampMs};
use tokio::time::Instant;

use crate::node::clocks::{self, DAY_MS, START_MS, SimClock};
use crate::node::{SimNode, text};
use crate::options::Options;
use crate::rng::Rng;
use crate::watch::Watch;

/// In every second run, a cut link breaks its connections after this time.
const CUT_LINK_TIMEOUT: Duration = Duration::from_secs(2);

/// How far clocks that jump may move the hub's time in a run.
const TIME_SHIFT_MAX_MS: u64 = 60 * 60 * 1000;

pub(crate) struct Cluster {
    pub(crate) options: Options,
    pub(crate) network: MemNetwork,
    pub(crate) nodes: Vec<SimNode>,
    pub(crate) watch: Arc<Watch>,
    /// The current or target nodes of each partition's replicas.
    pub(crate) placement: RefCell<BTreeMap<PartitionId, BTreeSet<NodeId>>>,
    /// The control group's state, where operators act (`operator.rs`). It has one copy that never fails.
    pub(crate) control: RefCell<ControlState>,
    /// Nodes that are removed permanently and never restart.
    pub(crate) decommissioned: RefCell<BTreeSet<NodeId>>,
    /// Clients end when this is set.
    pub(crate) stop: Cell<bool>,
    /// While this is set, retention keeps as few records as possible.
    pub(crate) minimal_retention: Cell<bool>,
    /// The limit of the log that is kept for followers, in processes that start from now on.
    pub(crate) catch_up_log_bytes: Cell<u64>,
    pub(crate) begun: Instant,
    /// A hash of all recorded events and their virtual times.
    trace: RefCell<DefaultHasher>,
}

impl Cluster {
    pub(crate) fn new(options: Options, watch: Arc<Watch>) -> Rc<Cluster> {
        let faults = usual_links(&options);
        let cut_mode = cut_mode(&options);
        let network =
            MemNetwork::new(MemOptions { seed: options.seed, faults, cut_mode, ..MemOptions::default() });
        let first: BTreeSet<NodeId> = (1..=options.voters).map(NodeId).collect();
        Rc::new(Cluster {
            network,
            nodes: (1..=options.nodes).map(|id| SimNode::new(NodeId(id), options.nodes == 1)).collect(),
            watch,
            placement: RefCell::new(
                partitions(&options).map(|partition| (partition, first.clone())).collect(),
            ),
            control: RefCell::default(),
            decommissioned: RefCell::default(),
            stop: Cell::new(false),
            minimal_retention: Cell::new(false),
            catch_up_log_bytes: Cell::new(options.catch_up_log_bytes),
            begun: Instant::now(),
            trace: RefCell::new(DefaultHasher::new()),
            options,
        })
    }

    /// Starts the nodes of a new hub, and the checks that run all the time.
    pub(crate) async fn bootstrap(options: Options, watch: Arc<Watch>) -> Result<Rc<Cluster>, String> {
        let cluster = Cluster::new(options, watch);
        for node_index in 0..cluster.count() {
            cluster.start(node_index).await?;
        }
        let voters: BTreeSet<NodeId> = (1..=cluster.options.voters).map(NodeId).collect();
        for partition in cluster.partitions() {
            let first = cluster.replica(0, partition).ok_or("first node doesn't run")?;
            first.group().initialize(&voters).await.map_err(text)?;
        }
        tokio::task::spawn_local(replica_checks::check_running(cluster.clone()));
        if cluster.options.check_flushes {
            tokio::task::spawn_local(replica_checks::check_flushes(cluster.clone()));
        }
        if clocks::may_step(&cluster) {
            tokio::task::spawn_local(clocks::keep_comparing(cluster.clone()));
        }
        Ok(cluster)
    }

    /// The bytes per second of transfers and backups; 0 for no limit. The limit ends with the faults, except in directed runs.
    pub(crate) fn transfer_rate(&self) -> u64 {
        if self.stop.get() && self.options.catch_up.is_none() { 0 } else { self.options.transfer_rate }
    }

    pub(crate) fn partitions(&self) -> impl Iterator<Item = PartitionId> + use<> {
        partitions(&self.options)
    }

    /// The indexes of the nodes on which a partition is placed.
    pub(crate) fn members(&self, partition: PartitionId) -> Vec<u64> {
        self.placement.borrow()[&partition].iter().map(|node| node.0 - 1).collect()
    }

    /// How many nodes there are.
    pub(crate) fn count(&self) -> u64 {
        self.options.nodes
    }

    /// The node at `node_index`, modulo their number.
    pub(crate) fn node(&self, node_index: u64) -> &SimNode {
        &self.nodes[(node_index % self.count()) as usize]
    }

    /// The replica of a partition on the node at `node_index`, if the node has a replica and is neither down nor
    /// frozen.
    pub(crate) fn replica(&self, node_index: u64, partition: PartitionId) -> Option<Arc<Partition>> {
        let answers = |node: &&SimNode| !node.frozen.load(Ordering::Relaxed);
        Some(self.node(node_index)).filter(answers)?.running()?.partition(partition)
    }

    /// The index of the node that leads a partition. If several nodes claim to lead, the node with the highest term
    /// counts.
    pub(crate) fn leader(&self, partition: PartitionId) -> Option<u64> {
        let term = |node_index: &u64| {
            let group = self.replica(*node_index, partition)?.group().clone();
            group.is_leader().then(|| group.leader().1)
        };
        (0..self.count())
            .filter_map(|node_index| Some((term(&node_index)?, node_index)))
            .max()
            .map(|(_, node_index)| node_index)
    }

    /// An independent random stream for one part of the run.
    pub(crate) fn rng(&self, name: u64) -> Rng {
        Rng::new(self.options.seed, name)
    }

    pub(crate) fn note(&self, what: impl Hash) {
        let mut trace = self.trace.borrow_mut();
        self.begun.elapsed().as_nanos().hash(&mut *trace);
        what.hash(&mut *trace);
    }

    /// A hash of everything that was noted.
    pub(crate) fn trace(&self) -> u64 {
        self.trace.borrow().finish()
    }

    /// Whether each partition has a majority of running voters without this node. Replicas with amnesia don't count.
    pub(crate) fn can_spare(&self, node_index: u64) -> bool {
        self.partitions().all(|partition| {
            let leader = self.leader(partition).and_then(|node_index| self.replica(node_index, partition));
            let Some(status) = leader.map(|leader| leader.group().status()) else { return false };
            let votes = |node: &&NodeId| {
                let running = self.node(node.0 - 1).running().filter(|_| node.0 - 1 != node_index);
                running.is_some_and(|running| !running.log.state(GroupId::of_partition(partition)).amnesia)
            };
            !status.joint && status.voters.iter().filter(votes).count() * 2 > status.voters.len()
        })
    }

    /// Freezes the process of a node. Its connections stay open, and messages to it wait. Its timers keep running, but
    /// they have no effect on other nodes or on its disk.
    pub(crate) fn freeze(&self, node_index: u64) {
        self.node(node_index).frozen.store(true, Ordering::Relaxed);
        self.network.set_cut_mode(CutMode::Hang);
        self.network.isolate(self.node(node_index).id);
        self.network.set_cut_mode(cut_mode(&self.options));
    }

    /// Resumes a frozen node, and heals all links.
    pub(crate) fn thaw(&self, node_index: u64) {
        self.node(node_index).frozen.store(false, Ordering::Relaxed);
        self.network.heal_all();
    }

    /// The error of a machine's clock when its node starts, before the clock is synchronized. The error is less than a
    /// week, because the hub may forget producers after a week. It is zero in runs with devices, whose commands and
    /// locks expire.
    fn initial_offset_ms(&self, node_index: u64) -> i64 {
        let mut rng = self.rng(9000 + 100 * self.node(node_index).starts.get() + node_index);
        let days = 1 + rng.below(6) as i64;
        match rng.below(6) {
            0 if self.options.jumps && self.options.devices == 0 => days * DAY_MS,
            1 if self.options.jumps && self.options.devices == 0 => -days * DAY_MS,
            _ => 0,
        }
    }

    /// An upper bound on the timestamps of all entries so far. A brief clock jump moves the hub's time by less than
    /// `TIME_SHIFT_MAX_MS`. There is no bound in runs where nodes start with wrong clocks.
    pub(crate) fn latest_stamp(&self) -> TimestampMs {
        let real = START_MS + self.begun.elapsed().as_millis() as u64;
        let is_off = self.options.jumps && self.options.devices == 0;
        TimestampMs(if is_off { u64::MAX } else { real + TIME_SHIFT_MAX_MS })
    }

    /// The clock of a process that starts now on the machine at `node_index`.
    pub(crate) fn clock(&self, node_index: u64) -> SimClock {
        let skew_ms = Rng::new(self.options.seed, 200 + node_index).below(self.options.clocks_ms) as i64;
        SimClock {
            begun: self.begun,
            started: Instant::now(),
            skew_ms: skew_ms + self.initial_offset_ms(node_index),
            jumps: self.options.jumps.then(|| Rng::new(self.options.seed, 300 + node_index).next()),
            step_ms: self.node(node_index).clock_step_ms.clone(),
        }
    }

    /// Starts the node at `node_index`, unless it is decommissioned.
    pub(crate) async fn start(&self, node_index: u64) -> Result<(), String> {
        if self.decommissioned.borrow().contains(&self.node(node_index).id) {
            return Ok(());
        }
        self.note(("start", node_index));
        let started = self.node(node_index).start(self).await;
        started.map_err(|error| format!("P17: node {} can't start: {error}", node_index + 1))?;
        if self.decommissioned.borrow().contains(&self.node(node_index).id) {
            // The node was decommissioned while it was starting.
            self.die(node_index, true, 0);
        }
        Ok(())
    }

    pub(crate) fn die(&self, node_index: u64, power: bool, seed: u64) {
        self.note(("die", node_index, power));
        crate::situations::dies(self, self.node(node_index));
        self.node(node_index).die(&self.network, power, seed);
    }

    /// Stops a node gracefully: it flushes its state, and writes a checkpoint.
    pub(crate) fn shut_down(&self, node_index: u64) {
        if let Some(running) = self.node(node_index).running() {
            let _done_or_not = running.store.flush();
            running.log.write_last_checkpoint();
        }
        self.die(node_index, false, 0);
    }

    /// Stops a node gracefully, and reboots its machine. The kernel writes all pages that it knows to be dirty.
    pub(crate) fn reboot(&self, node_index: u64) {
        self.shut_down(node_index);
        self.node(node_index).disk.replace_with(|disk| disk.crash_all_kept());
    }
}

/// How the links behave while no fault slows them.
pub(crate) fn usual_links(options: &Options) -> LinkFaults {
    LinkFaults { delay_max: Duration::from_millis(options.delay_ms), ..LinkFaults::default() }
}

fn cut_mode(options: &Options) -> CutMode {
    if options.seed.is_multiple_of(2) { CutMode::Hang } else { CutMode::HangThenBreak(CUT_LINK_TIMEOUT) }
}

fn partitions(options: &Options) -> impl Iterator<Item = PartitionId> + use<> {
    (0..options.partitions).map(PartitionId)
}
