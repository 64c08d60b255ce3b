//! The cluster of the episodes, with its disks and clients, and the service manager and operator that keep it running.
//!
//! Like systemd, [`Testbed::wait`] restarts a node that has exited. It runs `fleetline recover` only if the node's error or its
//! health names that command. Both are violations unless the episode has allowed them.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use fleetline_client::{NodeId, PartitionId};
use fleetline_local_cluster::{ClusterOptions, Layout, LocalCluster, Place, http_get};
use serde_json::Value;
use tokio::runtime::Handle;

use super::Machine;
use super::clients::{Clients, SMALL, check_devices, check_records};
use super::intercept::{Intercept, Strike};
use super::ledger::PARTITIONS;
use crate::clocks;
use crate::devices::{Doors, LongLived};
use crate::disks::{self, Disk};
use crate::mixed::Mixed;
use crate::observer::{Demands, Observer};
use crate::random::Random;
use crate::tools::run;

/// The longest time for anything that the product must do.
pub const WAIT_LIMIT: Duration = Duration::from_secs(150);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// With the default `catch_up_log`, a stopped node would catch up from the log, and the episodes with snapshots would test nothing.
const OPTIONS: [&str; 5] = [
    "env",
    "FLEETLINE_LOG_SEGMENT=4 MiB",
    "FLEETLINE_FLUSH_EVERY=2s",
    "FLEETLINE_DISK_RESERVE=64 MiB",
    "FLEETLINE_CATCH_UP_LOG=1 MiB",
];
/// `fleetline recover` makes about so many syncs.
const RECOVERY_SYNCS: u64 = 30;

/// The behavior that an episode's faults permit.
#[derive(Clone, Copy, Default)]
pub struct Allowed {
    /// A node may exit by itself.
    pub exit: bool,
    /// A node may ask for `fleetline recover`.
    pub recovery: bool,
}

/// The kind of cluster that an episode needs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Shape {
    /// The number of nodes at its start.
    pub nodes: usize,
    /// Whether they have the zones of [`zone_of`].
    pub has_zones: bool,
}

/// The zone of a host. The first nodes have their majority in zone a and the rest in zone b. A node that joins is in zone c.
pub fn zone_of(host: usize, nodes: usize) -> &'static str {
    match host {
        _ if host <= nodes / 2 => "a",
        _ if host < nodes => "b",
        _ => "c",
    }
}

/// See the module's header. The fields are dropped in order: processes end before their disks are unmounted.
pub struct Testbed<'a> {
    /// The probes of the current episode, if it has any.
    pub observer: Option<Observer>,
    /// The long-lived devices of the current episode, if it has any.
    pub devices: Option<LongLived>,
    /// The load and its ledger.
    pub clients: Clients,
    /// The processes.
    pub cluster: LocalCluster,
    /// The disks, by host.
    disks: Vec<Disk>,
    _folder: tempfile::TempDir,
    /// The network and the tools.
    pub machine: &'a Machine,
    /// The cluster's shape at its start.
    pub shape: Shape,
    /// The observer's demands on this cluster.
    pub demands: Demands,
    /// The choices of the current episode.
    pub random: Random,
    /// The behavior that the current episode permits.
    pub allowed: Allowed,
    /// The faults of the current episode that have taken effect.
    pub effects: Vec<String>,
    /// The ledger's next number when the current episode began.
    pub episode_start: usize,
    /// The segments that were damaged. All are on the first node.
    pub damaged: Vec<PathBuf>,
    /// The words in front of a command, by host.
    prefixes: Vec<Vec<String>>,
    /// The hosts that should run, with the length that their log had at their last start.
    running: BTreeMap<usize, usize>,
}

/// A failure of the product or of a tool.
pub fn failure<T>(text: impl Into<String>) -> io::Result<T> {
    Err(io::Error::other(text.into()))
}

impl<'a> Testbed<'a> {
    /// Starts a new cluster on new disks, and its clients.
    pub fn start_new(machine: &'a Machine, shape: Shape) -> io::Result<Testbed<'a>> {
        let network = machine.network.borrow();
        let folder = tempfile::tempdir()?;
        let mut disks = Vec::new();
        let mut places = Vec::new();
        // The last host is for a node that joins.
        for host in 0..=shape.nodes {
            let data = folder.path().join(format!("n{}", host + 1));
            disks.push(Disk::thin(&data)?);
            let mut enter = OPTIONS.map(str::to_owned).to_vec();
            enter.push(Intercept(data.clone()).variable());
            enter.extend(shape.has_zones.then(|| format!("FLEETLINE_ZONE={}", zone_of(host, shape.nodes))));
            let clock = if machine.has_clocks { clocks::words(&data)? } else { Vec::new() };
            let other = clock.iter().find_map(|word| word.strip_prefix("LD_PRELOAD=")).unwrap_or_default();
            let preload = format!("LD_PRELOAD={} {other}", machine.library.display());
            enter.extend(clock.into_iter().chain([preload]));
            enter.extend(network.enter(host));
            enter.push("setsid".to_owned());
            places.push(Place { folder: data, addresses: Some(network.addresses(host)), enter });
        }
        let prefixes = places.iter().map(|place| place.enter.clone()).collect();
        let options = ClusterOptions { nodes: shape.nodes, partitions: PARTITIONS };
        let demands =
            Demands { replicas: machine.demands.replicas.min(shape.nodes), ..machine.demands.clone() };
        let binary = machine.old_binary.as_ref().unwrap_or(&demands.binary).clone();
        let mut cluster =
            LocalCluster::start_at(&options, Layout { binary, places, replicas: demands.replicas.max(3) })?;
        if machine.old_binary.is_some() {
            Mixed::new(&demands.binary).upgrade_majority(&mut cluster)?;
        }
        cluster.write_endpoints()?;
        Ok(Testbed {
            observer: None,
            devices: None,
            clients: Handle::current().block_on(Clients::start(&Doors::of(&mut cluster)))?,
            cluster,
            disks,
            _folder: folder,
            machine,
            shape,
            demands,
            random: Random::new(0),
            allowed: Allowed::default(),
            effects: Vec::new(),
            episode_start: 0,
            damaged: Vec::new(),
            prefixes,
            running: (0..shape.nodes).map(|host| (host, 0)).collect(),
        })
    }

    /// The places of all nodes.
    pub fn all(&self) -> Vec<usize> {
        (0..self.cluster.len()).collect()
    }

    /// The place of a random node.
    pub fn any(&mut self) -> usize {
        self.random.below(self.cluster.len() as u64) as usize
    }

    /// A node's data directory.
    pub fn data(&mut self, place: usize) -> PathBuf {
        self.cluster.node(place).folder().to_owned()
    }

    /// A node's disk.
    pub fn disk(&mut self, place: usize) -> &Disk {
        &self.disks[self.cluster.node(place).host()]
    }

    /// Gives each of two stopped nodes the disk of the other.
    pub fn swap_disks(&mut self, places: [usize; 2]) -> io::Result<()> {
        let hosts = places.map(|place| self.cluster.node(place).host());
        let [one, other] = self.disks.get_disjoint_mut(hosts).map_err(io::Error::other)?;
        one.swap(other)
    }

    /// The command line that runs `fleetline` with a node's data directory, on that node's host.
    pub fn command_on(&mut self, place: usize, arguments: &[&str]) -> Vec<String> {
        let mut words = self.prefixes[self.cluster.node(place).host()].clone();
        words.push(self.demands.binary.display().to_string());
        words.extend(arguments.iter().map(|word| (*word).to_owned()));
        words.extend(["--data".to_owned(), self.data(place).display().to_string()]);
        words
    }

    /// The control of a node's syncs and reads.
    pub fn intercept(&mut self, place: usize) -> Intercept {
        Intercept(self.data(place))
    }

    /// Records that a fault has taken effect.
    pub fn took_effect(&mut self, what: impl Into<String>) {
        let what = what.into();
        eprintln!("            {what}");
        self.effects.push(what);
    }

    /// Starts a node unless it runs, and keeps it running.
    pub fn start(&mut self, place: usize) -> io::Result<()> {
        self.start_with(place, &[])
    }

    /// Like [`Testbed::start`], with more arguments for this start of `serve`.
    pub fn start_with(&mut self, place: usize, arguments: &[&str]) -> io::Result<()> {
        let node = self.cluster.node(place);
        if node.pid().is_none() {
            self.running.insert(node.host(), node.log().len());
            node.start(arguments)?;
        }
        self.running.entry(node.host()).or_default();
        Ok(())
    }

    /// Starts a new node, which joins the cluster, and keeps it running.
    pub fn join(&mut self) -> io::Result<()> {
        let place = self.cluster.add_node()?;
        self.observer.iter_mut().for_each(|observer| observer.watch(self.cluster.node(place)));
        self.start(place)
    }

    /// Restarts the clients with the current addresses and certificates.
    pub fn restart_clients(&mut self) -> io::Result<()> {
        Handle::current().block_on(self.clients.restart(&Doors::of(&mut self.cluster)))
    }

    /// The ID that the cluster has given to a running node.
    pub fn id(&mut self, place: usize) -> u64 {
        self.page(place, "/status")["node"].as_u64().unwrap_or_default()
    }

    /// Doesn't restart a node any more when it exits.
    pub fn unsupervise(&mut self, place: usize) {
        self.running.remove(&self.cluster.node(place).host());
    }

    /// Whether a node's process is gone.
    pub fn is_down(&mut self, place: usize) -> bool {
        let node = self.cluster.node(place);
        node.check_alive().is_err() || node.pid().is_none()
    }

    /// Kills a node, which then stays down.
    pub fn kill(&mut self, place: usize) -> io::Result<()> {
        self.unsupervise(place);
        let node = self.cluster.node(place);
        if node.pid().is_some() { node.kill() } else { Ok(()) }
    }

    /// Stops a node in good order.
    pub fn stop(&mut self, place: usize) -> io::Result<()> {
        self.unsupervise(place);
        if !self.is_down(place) {
            self.cluster.node(place).terminate()?;
        }
        self.require("the node stops after SIGTERM", |bed| bed.is_down(place))
    }

    /// Kills nodes, and drops what their disks haven't synced.
    pub fn cut_power(&mut self, places: &[usize]) -> io::Result<()> {
        places.iter().try_for_each(|place| self.kill(*place))?;
        let hosts: Vec<usize> = places.iter().map(|place| self.cluster.node(*place).host()).collect();
        let cut: Vec<&Disk> = hosts.iter().map(|host| &self.disks[*host]).collect();
        disks::cut(&cut)?;
        cut.into_iter().try_for_each(Disk::restore)
    }

    /// A JSON page of a node's operations port, or null.
    pub fn page(&mut self, place: usize, path: &str) -> Value {
        let answer = http_get(self.cluster.node(place).addresses().ops, path);
        answer.ok().and_then(|(_, text)| serde_json::from_str(&text).ok()).unwrap_or_default()
    }

    /// A number of partition 0 in a node's status.
    pub fn status_of_first_partition(&mut self, place: usize, name: &str) -> u64 {
        self.page(place, "/status")["partitions"][0][name].as_u64().unwrap_or_default()
    }

    /// Whether a node says that it is ready.
    pub fn is_ready(&mut self, place: usize) -> bool {
        matches!(http_get(self.cluster.node(place).addresses().ops, "/readyz"), Ok((200, _)))
    }

    fn health_issue(&mut self, place: usize, id: &str) -> Option<String> {
        let health = self.page(place, "/health");
        health.as_array()?.iter().find(|finding| finding["id"] == id).map(Value::to_string)
    }

    /// Keeps the nodes running until `done`, for at most `limit`. Returns whether it is done.
    pub fn wait(&mut self, limit: Duration, mut done: impl FnMut(&mut Self) -> bool) -> io::Result<bool> {
        let begun = Instant::now();
        loop {
            self.supervise()?;
            if done(self) {
                return Ok(true);
            }
            if begun.elapsed() >= limit {
                return Ok(false);
            }
            std::thread::sleep(POLL_INTERVAL.min(limit));
        }
    }

    /// Keeps the nodes running for a random number of milliseconds.
    pub fn pass(&mut self, millis: std::ops::Range<u64>) -> io::Result<()> {
        let time = Duration::from_millis(self.random.within(millis));
        self.wait(time, |_| false).map(drop)
    }

    /// Waits for something that the product must do.
    pub fn require(&mut self, what: &str, done: impl FnMut(&mut Self) -> bool) -> io::Result<()> {
        if self.wait(WAIT_LIMIT, done)? {
            return Ok(());
        }
        let mut text = format!("not within {} s: {what}", WAIT_LIMIT.as_secs());
        for place in self.all() {
            let issues = self.page(place, "/health").to_string();
            text += &format!("\nhealth of node {}: {issues:.600}", self.cluster.node(place).number());
        }
        failure(text)
    }

    /// Waits until every partition has acknowledged a new record.
    pub fn require_writes(&mut self) -> io::Result<()> {
        let since = self.clients.ledger.lock().next();
        self.require("all partitions acknowledge records", |bed| {
            bed.clients.ledger.lock().all_stored_since(since)
        })
    }

    /// Starts all nodes, and waits until they are ready and acknowledge records.
    pub fn require_service(&mut self) -> io::Result<()> {
        self.all().into_iter().try_for_each(|place| self.start(place))?;
        self.require("all nodes are ready", |bed| bed.all().into_iter().all(|place| bed.is_ready(place)))?;
        self.require_writes()
    }

    fn supervise(&mut self) -> io::Result<()> {
        for place in self.all() {
            let Some(&log_start) = self.running.get(&self.cluster.node(place).host()) else { continue };
            let request = if self.is_down(place) {
                let log = self.cluster.node(place).log();
                let lines: Vec<&str> = log.get(log_start..).unwrap_or_default().lines().collect();
                let last = lines[lines.len().saturating_sub(3)..].join("\n");
                let asks = last.contains("fleetline recover");
                if !asks && !self.allowed.exit && !self.intercept(place).has_fired() {
                    return failure(format!("node {} has exited: {last}", self.cluster.node(place).number()));
                }
                asks.then_some(last)
            } else if self.cluster.len() == 1 {
                self.health_issue(place, "needs-recovery")
            } else {
                None
            };
            if let Some(request) = request {
                if !self.allowed.recovery || !request.contains("fleetline recover") {
                    return failure(format!("this fault must not need a recovery: {request}"));
                }
                // One recovery must be enough.
                self.allowed.recovery = false;
                self.stop(place)?;
                self.recover(place)?;
            }
            self.start(place)?;
        }
        Ok(())
    }

    /// Runs `fleetline recover` on a stopped node. Two times out of three it is interrupted, and repeated as the manual says.
    pub fn recover(&mut self, place: usize) -> io::Result<()> {
        let words = self.command_on(place, &["recover", "--yes"]);
        let intercept = self.intercept(place);
        intercept.disarm();
        let second_fault = self.random.below(3);
        if second_fault > 0 {
            intercept.arm(Strike::Kill, self.random.within(1..RECOVERY_SYNCS), "/")?;
        }
        let mut result = run(&words);
        if intercept.disarm() {
            if second_fault == 1 {
                self.took_effect("second fault: kill during `recover`");
            } else {
                self.cut_power(&[place])?;
                self.took_effect("second fault: power cut during `recover`");
            }
            // The interrupted run may have been complete.
            result = run(&words).or_else(|error| {
                if error.to_string().contains("nothing to recover") { Ok(String::new()) } else { Err(error) }
            });
        }
        result?;
        self.clients.ledger.lock().recovered(self.episode_start);
        self.took_effect("operator: `recover`");
        Ok(())
    }

    /// Ends an episode: the hub must work, and every node must have all that the ledger demands.
    pub fn check(&mut self) -> io::Result<()> {
        self.clients.send(SMALL);
        self.require_service()?;
        let runtime = Handle::current();
        let ledger = self.clients.ledger.clone();
        let mut has_gap = false;
        let mut copies = [0; PARTITIONS as usize];
        for place in self.all() {
            let node = NodeId(self.id(place));
            for partition in (0..PARTITIONS).map(PartitionId) {
                let context = self.cluster.context();
                let ledger = ledger.clone();
                let read =
                    runtime.spawn(async move { check_records(&context, node, partition, &ledger).await });
                while !self.wait(WAIT_LIMIT, |_| read.is_finished())? {}
                let read = runtime
                    .block_on(read)?
                    .or_else(|why| failure(format!("{partition} on {node}: {why}")))?;
                has_gap |= read == Some(true);
                copies[partition.0 as usize] += usize::from(read.is_some());
            }
        }
        // A replica that moves meanwhile can be missed, which is impossible if every node needs one.
        let expected = if self.cluster.len() <= self.demands.replicas { self.cluster.len() } else { 1 };
        if copies.iter().any(|count| *count < expected) {
            return failure(format!("the partitions have only {copies:?} replicas"));
        }
        runtime.block_on(check_devices(&Doors::of(&mut self.cluster), &ledger)).or_else(failure)?;
        if has_gap {
            self.require("health reports `records-lost`", |bed| {
                bed.health_issue(0, "records-lost").is_some()
            })?;
        }
        for place in self.all() {
            if let Some(line) = self.cluster.node(place).log().lines().find(|line| line.contains("panicked"))
            {
                return failure(line);
            }
        }
        self.allowed = Allowed::default();
        Ok(())
    }

    /// Copies the nodes' logs into a directory.
    pub fn copy_logs(&mut self, to: &Path) -> io::Result<()> {
        std::fs::create_dir_all(to)?;
        self.all().into_iter().try_for_each(|place| {
            let node = self.cluster.node(place);
            std::fs::write(to.join(format!("n{}.log", node.number())), node.log())
        })
    }
}
