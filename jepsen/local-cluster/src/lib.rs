//! Real `fleetline` processes on one machine, under faults.
//!
//! Used by the tests in `tests/` and by the campaigns of `jepsen/run`. A [`LocalCluster`] starts nodes of the real
//! binary, each at its [`Place`] or under one temporary directory, waits until they are ready, and can kill, pause,
//! resume and restart them. The clients' observations are recorded in a [`Journal`], a history that `fleetline-checker`
//! checks; `readers.rs` has the clients that read, `device.rs` a device, `succession.rs` what it sees when a leader
//! falls. The benchmarks and the campaigns share the QUIC client in `quic.rs` and the network path in `relay.rs`.
//!
//! Not here: what to do with a cluster (tests, campaigns).

mod binary;
mod device;
mod http;
mod journal;
mod postgres;
mod process;
mod quic;
mod readers;
mod relay;
mod succession;
mod voters;

use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub use binary::fleetline_binary;
pub use device::{Device, DeviceLink};
pub use http::http_get;
pub use journal::{Journal, SharedJournal};
pub use postgres::LocalPostgres;
pub use process::{NodeAddresses, NodeProcess, Place};
pub use quic::{QuicClient, QuicProfile};
pub use readers::{GROUP, Processing, follow, look_on, member};
pub use relay::Relay;
pub use succession::{LeaderFault, Succession};

use crate::voters::NodeViews;

/// How a cluster is made.
#[derive(Clone, Debug)]
pub struct ClusterOptions {
    /// How many nodes.
    pub nodes: usize,
    /// How many partitions the hub has.
    pub partitions: u32,
}

/// Where a cluster lives, when a temporary folder and 127.0.0.1 aren't enough.
#[derive(Clone, Debug)]
pub struct Layout {
    /// The binary under test.
    pub binary: PathBuf,
    /// Where nodes live: each at the first place that nobody has. Its directory is emptied.
    pub places: Vec<Place>,
    /// How many replicas each partition gets, as far as there are nodes: 1, 3 or 5.
    pub replicas: usize,
}

impl Layout {
    /// Nodes under a temporary folder, on 127.0.0.1, and three replicas of each partition.
    pub fn plain(binary: PathBuf) -> Layout {
        Layout { binary, places: Vec::new(), replicas: 3 }
    }
}

/// Copies the files of one folder into a new one.
fn copy_files(from: &Path, to: &Path) -> io::Result<()> {
    std::fs::create_dir_all(to)?;
    let mut copied = copy_once(from, to);
    // A running node replaces files: one that was listed may have its real name by now.
    while copied.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::NotFound) && from.exists() {
        copied = copy_once(from, to);
    }
    copied
}

fn copy_once(from: &Path, to: &Path) -> io::Result<()> {
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        std::fs::copy(entry.path(), to.join(entry.file_name()))?;
    }
    Ok(())
}

/// Leaves a folder empty, if there is one; it may be where a disk is mounted.
fn remove_content(folder: &Path) -> io::Result<()> {
    if !folder.exists() {
        return Ok(());
    }
    for entry in std::fs::read_dir(folder)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            std::fs::remove_dir_all(entry.path())?
        } else {
            std::fs::remove_file(entry.path())?
        }
    }
    Ok(())
}

/// A cluster of processes. Dropping it kills them and removes the temporary folder.
#[derive(Debug)]
pub struct LocalCluster {
    root: tempfile::TempDir,
    layout: Layout,
    nodes: Vec<NodeProcess>,
    /// How many nodes were ever started.
    started: usize,
}

impl LocalCluster {
    /// Starts a cluster and waits until every node is ready and every partition has its replicas.
    ///
    /// # Errors
    /// When a process doesn't start or ends; its last output is in the error.
    pub fn start(options: &ClusterOptions) -> io::Result<LocalCluster> {
        LocalCluster::start_at(options, Layout::plain(fleetline_binary()?))
    }

    /// Like [`LocalCluster::start`], at the places of `layout`; nodes beyond them are plain.
    ///
    /// # Errors
    /// When a process doesn't start or ends.
    pub fn start_at(options: &ClusterOptions, layout: Layout) -> io::Result<LocalCluster> {
        let root = tempfile::tempdir()?;
        let mut cluster = LocalCluster { root, layout, nodes: Vec::new(), started: 1 };
        let partitions = options.partitions.to_string();
        let replicas = cluster.layout.replicas;
        let mut first = cluster.new_node(1)?;
        first.start(&["--partitions", &partitions, "--replicas", &replicas.to_string()])?;
        first.wait_ready()?;
        // Node 1 may lose its folder later; clients need theirs all the time.
        copy_files(&first.folder().join("client"), &cluster.context())?;
        cluster.nodes.push(first);
        for _ in 2..=options.nodes {
            cluster.add_node()?;
        }
        cluster.wait_replicated(options.nodes.min(replicas))?;
        Ok(cluster)
    }

    /// Starts a cluster whose nodes all have the same arguments, the last one first; gives them too, for a node that comes
    /// back without its disk.
    ///
    /// # Errors
    /// See [`LocalCluster::start`]; when one of them begins alone.
    pub fn start_together(options: &ClusterOptions) -> io::Result<(LocalCluster, Vec<String>)> {
        LocalCluster::start_together_at(options, Layout::plain(fleetline_binary()?))
    }

    /// Like [`LocalCluster::start_together`], at the places of `layout`.
    ///
    /// # Errors
    /// See [`LocalCluster::start_together`].
    pub fn start_together_at(
        options: &ClusterOptions,
        layout: Layout,
    ) -> io::Result<(LocalCluster, Vec<String>)> {
        let root = tempfile::tempdir()?;
        let mut cluster = LocalCluster { root, layout, nodes: Vec::new(), started: options.nodes };
        for number in 1..=options.nodes {
            let node = cluster.new_node(number)?;
            cluster.nodes.push(node);
        }
        let key = cluster.root.path().join("cluster.key");
        std::fs::write(&key, cluster.fleetline(&["cluster", "prepare"])?)?;
        std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o600))?;
        let seeds: Vec<String> =
            cluster.nodes.iter().map(|node| node.addresses().client.to_string()).collect();
        let arguments =
            ["--seeds", &seeds.join(","), "--cluster-key", &key.to_string_lossy(), "--partitions"];
        let mut arguments = arguments.map(str::to_owned).to_vec();
        arguments.push(options.partitions.to_string());
        let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
        for node in cluster.nodes.iter_mut().rev() {
            node.start(&words)?;
        }
        cluster.nodes.iter_mut().try_for_each(NodeProcess::wait_ready)?;
        copy_files(&cluster.nodes[0].folder().join("client"), &cluster.context())?;
        cluster.write_endpoints()?;
        cluster.wait_replicated(options.nodes.min(cluster.layout.replicas))?;
        Ok((cluster, arguments))
    }

    /// Starts another node, which joins. Gives its place.
    ///
    /// # Errors
    /// When it doesn't start.
    pub fn add_node(&mut self) -> io::Result<usize> {
        let token = self.join_token()?;
        self.started += 1;
        let mut node = self.new_node(self.started)?;
        node.start(&["--join", &token])?;
        node.wait_ready()?;
        node.token = Some(token);
        self.nodes.push(node);
        Ok(self.nodes.len() - 1)
    }

    /// The place of the node with this id, by what it has written into its folder.
    pub fn place_of(&self, id: u64) -> Option<usize> {
        self.nodes.iter().position(|node| {
            let text = std::fs::read_to_string(node.folder().join("node.json")).unwrap_or_default();
            let identity: serde_json::Value = serde_json::from_str(&text).unwrap_or_default();
            identity["node"] == id
        })
    }

    /// Takes a node out of the account: it was killed and never comes back. Its place is free for another one.
    pub fn forget(&mut self, place: usize) {
        drop(self.nodes.remove(place));
    }

    fn new_node(&self, number: usize) -> io::Result<NodeProcess> {
        let plain = || Place::plain(self.root.path().join(format!("n{number}")));
        let is_free = |host: &usize| self.nodes.iter().all(|node| node.host() != *host);
        let host = (0..).find(is_free).unwrap_or_default();
        let place = self.layout.places.get(host).cloned().unwrap_or_else(plain);
        remove_content(&place.folder)?;
        NodeProcess::new(number, host, &self.layout.binary, place)
    }

    /// The binary for commands, and for nodes that are added.
    pub fn binary(&self) -> &Path {
        &self.layout.binary
    }

    /// Takes this binary for commands, and for nodes that are added.
    pub fn use_binary(&mut self, binary: &Path) {
        self.layout.binary = binary.to_owned();
    }

    /// Makes a token by which a node may join.
    ///
    /// # Errors
    /// When the command fails; its output is in the error.
    pub fn join_token(&self) -> io::Result<String> {
        let output = self.fleetline(&["cluster", "token"])?;
        let token = output.split_whitespace().find(|word| word.starts_with("flt1."));
        token.map(str::to_owned).ok_or_else(|| io::Error::other(format!("no token in: {output}")))
    }

    /// Runs the command-line tool against the cluster and gives its standard output.
    ///
    /// # Errors
    /// When it fails; its output is in the error.
    pub fn fleetline(&self, arguments: &[&str]) -> io::Result<String> {
        let output = std::process::Command::new(&self.layout.binary)
            .args(arguments)
            .env("FLEETLINE_CONTEXT", self.context())
            .output()?;
        if output.status.success() {
            Ok(String::from_utf8_lossy(&output.stdout).into_owned())
        } else {
            Err(io::Error::other(format!(
                "fleetline {arguments:?} failed: {}{}",
                String::from_utf8_lossy(&output.stdout),
                String::from_utf8_lossy(&output.stderr)
            )))
        }
    }

    /// The folder with what a client needs. Its endpoints name all nodes.
    pub fn context(&self) -> PathBuf {
        self.root.path().join("client")
    }

    /// Writes the endpoints of all nodes into the client's folder, so that a client can start while
    /// any one of them is down.
    ///
    /// # Errors
    /// When it can't be written.
    pub fn write_endpoints(&self) -> io::Result<()> {
        let lines: Vec<String> = self.nodes.iter().map(|node| node.addresses().client.to_string()).collect();
        std::fs::write(self.context().join("endpoints"), lines.join("\n") + "\n")
    }

    /// Gives the clients the certificates that the node at `place` has now, as a CA rotation requires.
    ///
    /// # Errors
    /// When the files can't be copied.
    pub fn renew_context(&self, place: usize) -> io::Result<()> {
        copy_files(&self.nodes[place].folder().join("client"), &self.context())?;
        self.write_endpoints()
    }

    /// The folder that holds everything.
    pub fn root(&self) -> &Path {
        self.root.path()
    }

    /// A node by its place, from 0.
    pub fn node(&mut self, place: usize) -> &mut NodeProcess {
        &mut self.nodes[place]
    }

    /// How many nodes there are.
    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    /// Whether there are no nodes.
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    fn ops_addresses(&self) -> Vec<SocketAddr> {
        self.nodes.iter().map(|node| node.addresses().ops).collect()
    }

    /// Waits until every partition has `replicas` voters and a leader, and the control group has as many voters. Each group
    /// then survives the loss of any minority.
    ///
    /// # Errors
    /// When a process has ended.
    pub fn wait_replicated(&mut self, replicas: usize) -> io::Result<()> {
        let addresses = self.ops_addresses();
        self.wait_status(|status| {
            let partitions = status["partitions"].as_array().map(Vec::as_slice).unwrap_or_default();
            let views = NodeViews::read(&addresses);
            !partitions.is_empty()
                && partitions.iter().all(|partition| {
                    partition["voters"].as_array().is_some_and(|voters| voters.len() == replicas)
                        && !partition["leader"].is_null()
                        && views.has_partition_voters(&partition["partition"], replicas)
                })
        })?;
        self.wait_control_voters(replicas)
    }

    /// Waits until the control group has this many voters, and a majority of them have finished the change.
    ///
    /// # Errors
    /// When a process has ended.
    pub fn wait_control_voters(&mut self, voters: usize) -> io::Result<()> {
        while !NodeViews::read(&self.ops_addresses()).has_control_voters(voters) {
            self.nodes.iter_mut().try_for_each(NodeProcess::check_alive)?;
            std::thread::sleep(Duration::from_millis(100));
        }
        Ok(())
    }

    /// Waits until `fleetline cluster status --json` satisfies `check`.
    ///
    /// # Errors
    /// When a process that should run has ended.
    pub fn wait_status(&mut self, check: impl Fn(&serde_json::Value) -> bool) -> io::Result<()> {
        loop {
            for node in &mut self.nodes {
                node.check_alive()?;
            }
            if let Ok(text) = self.fleetline(&["cluster", "status", "--json"])
                && let Ok(status) = serde_json::from_str(&text)
                && check(&status)
            {
                return Ok(());
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    }
}
