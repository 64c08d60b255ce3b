//! Watches a cluster as its devices and its operator do, for the checks of `fleetline_checker::operations`.
//!
//! ```text
//!   observer ─┬─ probes: devices at each node, `cluster health`, the replicas ─┬─ requests: MQTT and HTTPS
//!             └─ credentials: issues, revokes and tries each kind ─────────────┘
//!                  └─ held_open: requests, AMQP links and live feeds that are open meanwhile
//! ```
//! The rounds and the episodes tell it which faults they cause, and which nodes are members. It decides nothing itself.

mod credentials;
mod held_open;
mod late_body;
mod live_feed;
mod probes;
mod requests;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use fleetline_checker::operations::{
    self, Failure, Fault, Millis, Observations, check_copies, check_health, check_leaders, check_revocation,
    check_service,
};
use fleetline_cli::{ContextArgs, Hub, HubArgs};
use fleetline_client::PartitionId;
use fleetline_local_cluster::{LocalCluster, NodeAddresses, NodeProcess};
use parking_lot::Mutex;
use tokio::task::JoinSet;

use self::credentials::Kind;
pub use self::probes::health_issues;
use crate::verdict::Reasons;

/// A campaign's demands on the hub.
#[derive(Clone, Debug)]
pub struct Demands {
    /// The binary that runs the operator's commands.
    pub binary: PathBuf,
    /// The replicas of each partition.
    pub replicas: usize,
    /// Whether the checks that depend on the machine's speed apply.
    pub has_time_limits: bool,
}

/// The state that the observer's tasks share.
struct Shared {
    demands: Demands,
    /// The administrator's context directory.
    context: PathBuf,
    /// The hub's name, its CA and the owner's key.
    hub: Hub,
    /// The partitions that may get devices and messages, and the number of all partitions.
    partitions: (Vec<PartitionId>, u32),
    /// The members, by their number.
    nodes: Mutex<BTreeMap<usize, NodeAddresses>>,
    wanted_copies: AtomicUsize,
    begun: Instant,
    observed: Mutex<Observations>,
    /// Holds the client certificates.
    folder: tempfile::TempDir,
}

impl Shared {
    fn new(
        cluster: &mut LocalCluster,
        demands: &Demands,
        partitions: (Vec<PartitionId>, u32),
    ) -> io::Result<Shared> {
        let args =
            HubArgs { https: Some(cluster.node(0).addresses().https.to_string()), ..HubArgs::default() };
        let hub = args.find(&ContextArgs { context: cluster.context() });
        Ok(Shared {
            demands: demands.clone(),
            context: cluster.context(),
            hub: hub.map_err(|error| io::Error::other(error.to_string()))?,
            partitions,
            nodes: Mutex::default(),
            wanted_copies: AtomicUsize::new(demands.replicas),
            begun: Instant::now(),
            observed: Mutex::default(),
            folder: tempfile::tempdir()?,
        })
    }

    fn now(&self) -> Millis {
        self.begun.elapsed().as_millis() as Millis
    }

    fn members(&self) -> BTreeMap<usize, NodeAddresses> {
        self.nodes.lock().clone()
    }
}

/// See the module's header. Its tasks end when it is dropped.
pub struct Observer {
    shared: Arc<Shared>,
    tasks: JoinSet<()>,
}

impl Observer {
    /// Starts to observe all nodes, with devices in `probed` of the hub's `partitions`. Needs the context of a Tokio runtime.
    ///
    /// # Errors
    /// When the context of the cluster can't be read.
    pub fn start(
        cluster: &mut LocalCluster,
        demands: &Demands,
        probed: Vec<PartitionId>,
        partitions: u32,
    ) -> io::Result<Observer> {
        let shared = Arc::new(Shared::new(cluster, demands, (probed, partitions))?);
        let mut observer = Observer { shared: shared.clone(), tasks: JoinSet::new() };
        (0..cluster.len()).for_each(|place| observer.watch(cluster.node(place)));
        observer.tasks.spawn(probes::read_health(shared.clone()));
        observer.tasks.spawn(probes::count_replicas(shared.clone()));
        for kind in Kind::ALL {
            observer.tasks.spawn(credentials::rotate(shared.clone(), kind));
        }
        Ok(observer)
    }

    /// Observes a node that has joined.
    pub fn watch(&mut self, node: &NodeProcess) {
        self.follow(node);
        for partition in &self.shared.partitions.0 {
            self.tasks.spawn(probes::send_telemetry(self.shared.clone(), node.number(), *partition));
        }
    }

    /// Follows a node to its new addresses.
    pub fn follow(&self, node: &NodeProcess) {
        self.shared.nodes.lock().insert(node.number(), node.addresses());
    }

    /// Stops observing a node that is about to be removed.
    pub fn forget(&self, node: &NodeProcess) {
        self.shared.nodes.lock().remove(&node.number());
    }

    /// Records that the operator wants another number of copies.
    pub fn want_copies(&self, copies: usize) {
        self.shared.wanted_copies.store(copies, Ordering::Relaxed);
    }

    /// Records that a fault begins now. Its times are ignored.
    pub fn begin(&self, fault: Fault) {
        self.shared.observed.lock().faults.push(Fault { from: self.shared.now(), to: Millis::MAX, ..fault });
    }

    /// Records that all faults are repaired now.
    pub fn end_faults(&self) {
        let now = self.shared.now();
        self.shared.observed.lock().faults.iter_mut().for_each(|fault| fault.to = fault.to.min(now));
    }

    /// An observation that a check needs and that is still missing. Faults should wait until this is `None`.
    pub fn missing(&self) -> Option<String> {
        self.results().into_iter().find_map(|(_, result)| match result {
            Err(Failure::Vacuous(why)) => Some(why),
            _ => None,
        })
    }

    /// Whether there is nothing left to wait for after the last repair: devices are served and health is clear, or a check has
    /// failed.
    pub fn is_settled(&self) -> bool {
        let is_violated =
            |(_, result): &(_, Result<(), Failure>)| matches!(result, Err(Failure::Violated(_)));
        !self.shared.demands.has_time_limits || self.has_recovered() || self.results().iter().any(is_violated)
    }

    fn has_recovered(&self) -> bool {
        let members = self.shared.members();
        let observed = self.shared.observed.lock();
        let repaired = observed.faults.iter().map(|fault| fault.to).max().unwrap_or_default();
        let is_clear = |report: &operations::HealthReport| {
            report.from > repaired && report.issues.as_ref().is_some_and(Vec::is_empty)
        };
        let is_served = |node: usize, partition: u32| {
            let mut probes = observed.probes.iter().rev().take_while(|probe| probe.to > repaired);
            probes.any(|probe| (probe.node, probe.partition) == (node, partition) && probe.error.is_none())
        };
        let serves_all = |node: &usize| self.shared.partitions.0.iter().all(|id| is_served(*node, id.0));
        observed.health.last().is_some_and(is_clear) && members.keys().all(serves_all)
    }

    fn results(&self) -> Vec<(&'static str, Result<(), Failure>)> {
        let Demands { replicas, has_time_limits, .. } = self.shared.demands;
        let kinds: Vec<&str> = Kind::ALL.into_iter().flat_map(Kind::checked_names).collect();
        let observed = self.shared.observed.lock();
        let mut results =
            vec![("revocation", check_revocation(&observed, &kinds)), ("copies", check_copies(&observed))];
        if has_time_limits {
            results.push(("availability", check_service(&observed, replicas)));
            results.push(("truthful health", check_health(&observed, replicas)));
            results.push(("steady leaders", check_leaders(&observed)));
        }
        results
    }

    /// Ends the observations, writes them to `file` as JSON, and returns what the checks say.
    pub fn finish(mut self, file: &Path) -> Reasons {
        self.tasks.abort_all();
        let mut reasons = Reasons::default();
        for (check, result) in self.results() {
            reasons.add_check(check, result);
        }
        let observed = self.shared.observed.lock();
        eprintln!(
            "            checked {} attempts of devices, {} health reports and {} revocations",
            observed.probes.len(),
            observed.health.len(),
            observed.revocations.len()
        );
        let written = serde_json::to_vec(&*observed).map_err(io::Error::other);
        if let Err(error) = written.and_then(|bytes| std::fs::write(file, bytes)) {
            reasons.unknown.push(format!("{}: {error}", file.display()));
        }
        reasons
    }
}
