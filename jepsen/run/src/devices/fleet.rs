//! `fleetline-jepsen fleet`: kills leaders during a twin job, a method job, a rollout, a wave of registrations,
//! moves between two hubs, the evaluation of alarm rules, changes of function apps, and backups.
//!
//! The cluster has three nodes on 127.0.0.1. Each scenario has its own devices, and paces its work so that it outlasts several
//! kills. Afterwards it compares the hub's export, or the devices' own counts, with what was promised.
//!
//! Not here: other faults, which `campaign` injects.

mod alarms;
mod apps;
mod backups;
mod crashes;
mod jobs;
mod moves;
mod registrations;
mod retry;
mod rollout;

use std::collections::BTreeMap;
use std::error::Error;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use clap::{Args, ValueEnum};
use fleetline_cli::Call;
use fleetline_client::partition_of_key;
use fleetline_local_cluster::{ClusterOptions, Layout, LocalCluster, fleetline_binary};
use http::Method;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::task::{block_in_place, spawn_blocking};
use tokio::time::{sleep, timeout};

use super::registry::insist;
use super::{Asker, Doors, KEY};
use crate::leaders;

const NODES: usize = 3;
const PARTITIONS: u32 = 6;
/// A scenario that takes this much longer than planned has failed.
const GRACE: Duration = Duration::from_secs(900);
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// How many violations of a scenario are printed.
const VIOLATIONS_SHOWN: usize = 10;

type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// The work during which leaders are killed.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum Scenario {
    /// Each device's twin must change once.
    TwinJob,
    /// No device may be called twice, and each device must get a true result.
    MethodJob,
    /// Exactly the devices of the open stages must get the update, once.
    Rollout,
    /// Devices that crash while installing must stop the rollout, and get the update again only after a retry.
    Crashes,
    /// Each registration must create one identity, once.
    Registrations,
    /// A move to a linked hub must lose no acknowledged twin write.
    Moves,
    /// Each incident must have exactly one alarm, also across an outage of the whole hub.
    Alarms,
    /// Function apps that are redeployed, deleted and created again must count each record once. Needs WebAssembly.
    Apps,
    /// A restored hub must have everything from before its backup, and its consumer group must skip nothing.
    Backups,
}

/// The options of the campaign.
#[derive(Args, Clone)]
pub struct Options {
    /// The scenarios to run, separated by commas. The default is all of them.
    #[arg(long, value_delimiter = ',', value_enum)]
    only: Vec<Scenario>,
    /// The devices of the twin job, those of the rollout, and those with alarm rules.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(100..))]
    devices: u32,
    /// The connected devices of the method job.
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u32).range(10..))]
    connected: u32,
    /// The devices that register.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..))]
    registrations: u32,
    /// The moves between two hubs.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..))]
    moves: u32,
    /// The most messages per second of the devices with alarm rules. Each sends in nine rounds.
    #[arg(long, default_value_t = 400, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    rate: u64,
    /// The seconds over which each other scenario spreads its work.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u32).range(5..))]
    seconds: u32,
    /// The seconds from a node's return until the next kill.
    #[arg(long, default_value_t = 4.0, value_parser = crate::positive)]
    every: f64,
    /// The binary under test. The default is the `fleetline` beside this program.
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
}

/// The results of a scenario.
#[derive(Default)]
struct Findings {
    /// Figures for the report.
    counts: BTreeMap<&'static str, usize>,
    violations: Vec<String>,
    /// Why the scenario has shown too little.
    undecided: Vec<String>,
}

impl Findings {
    fn add(&mut self, figure: &'static str, count: usize) {
        *self.counts.entry(figure).or_default() += count;
    }

    fn require(&mut self, holds: bool, violation: impl FnOnce() -> String) {
        if !holds {
            self.violations.push(violation());
        }
    }
}

/// The cluster, and how to reach it.
struct Stage {
    options: Options,
    cluster: Arc<Mutex<LocalCluster>>,
    doors: Doors,
}

/// Runs the campaign, and returns its report.
///
/// # Errors
/// When the cluster doesn't start, a node ends by itself, or the hub refuses a request.
pub async fn run(options: Options) -> Outcome<Value> {
    let scenarios =
        if options.only.is_empty() { Scenario::value_variants().to_vec() } else { options.only.clone() };
    let stage = block_in_place(|| Stage::start(options))?;
    let mut report = json!({ "verdict": "valid" });
    for scenario in scenarios {
        let name = scenario.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default();
        eprintln!("{name} …");
        let mut findings = match scenario {
            Scenario::TwinJob => jobs::twins(&stage).await?,
            Scenario::MethodJob => jobs::methods(&stage).await?,
            Scenario::Crashes => crashes::run(&stage).await?,
            Scenario::Rollout => rollout::run(&stage).await?,
            Scenario::Registrations => registrations::run(&stage).await?,
            Scenario::Moves => moves::run(&stage).await?,
            Scenario::Alarms => alarms::run(&stage).await?,
            Scenario::Apps => apps::run(&stage).await?,
            Scenario::Backups => backups::run(&stage).await?,
        };
        if !findings.violations.is_empty() {
            report["verdict"] = json!("invalid");
        } else if !findings.undecided.is_empty() && report["verdict"] == "valid" {
            report["verdict"] = json!("unknown");
        }
        findings.counts.insert("violations", findings.violations.len());
        findings
            .violations
            .iter()
            .chain(&findings.undecided)
            .take(VIOLATIONS_SHOWN)
            .for_each(|violation| eprintln!("{name}: {violation}"));
        report[name] = json!(findings.counts);
    }
    Ok(report)
}

impl Stage {
    fn start(options: Options) -> Outcome<Stage> {
        let layout = Layout::plain(options.binary.clone().map_or_else(fleetline_binary, Ok)?);
        let mut cluster =
            LocalCluster::start_at(&ClusterOptions { nodes: NODES, partitions: PARTITIONS }, layout)?;
        cluster.write_endpoints()?;
        let nodes: Vec<_> = (0..NODES).map(|place| cluster.node(place).addresses()).collect();
        let doors = Doors {
            context: cluster.context(),
            nodes: nodes.iter().map(|node| node.https).collect(),
            mqtt: nodes.iter().map(|node| node.mqtt).collect(),
            mqtts: Vec::new(),
            amqps: Vec::new(),
        };
        Ok(Stage { options, cluster: Arc::new(Mutex::new(cluster)), doors })
    }

    fn asker(&self) -> Outcome<Asker> {
        Ok(Asker::new(&self.doors, None, 0)?)
    }

    /// The rate per second at which this many devices take the time of a scenario.
    fn rate(&self, devices: usize) -> f64 {
        devices as f64 / f64::from(self.options.seconds)
    }

    /// Runs a command that calls the REST API, and returns its output.
    fn command(&self, arguments: &[&str]) -> Outcome<String> {
        let https = self.doors.nodes[0].to_string();
        Ok(block_in_place(|| self.cluster.lock().fleetline(&[arguments, &["--https", &https]].concat()))?)
    }

    /// Writes a file into the cluster's folder, and returns its path.
    fn file(&self, name: &str, text: &str) -> Outcome<String> {
        let path = self.cluster.lock().root().join(name);
        std::fs::write(&path, text)?;
        Ok(path.display().to_string())
    }

    /// Creates the devices `GROUP-0`, `GROUP-1` and so on, with the tag `group`. Returns their IDs.
    fn create(&self, group: &str, count: u32) -> Outcome<Vec<String>> {
        let ids: Vec<String> = (0..count).map(|number| format!("{group}-{number}")).collect();
        let keys = json!({ "symmetricKey": { "primaryKey": KEY, "secondaryKey": KEY } });
        let line =
            |id| format!("{}\n", json!({ "id": id, "authentication": keys, "tags": { "group": group } }));
        let file = self.file("devices.txt", &ids.iter().map(line).collect::<String>())?;
        self.command(&["device", "import", &file, "--yes"])?;
        Ok(ids)
    }

    /// All devices of the hub, by ID.
    fn export(&self) -> Outcome<BTreeMap<String, Value>> {
        let mut devices = BTreeMap::new();
        for line in self.command(&["device", "export", "-"])?.lines() {
            let device: Value = serde_json::from_str(line)?;
            if let Some(twice) = devices.insert(device["id"].as_str().unwrap_or_default().to_owned(), device)
            {
                return Err(format!("the export has {} twice", twice["id"]).into());
            }
        }
        Ok(devices)
    }

    /// Kills leaders until `work` is done, and counts the kills. All nodes are back when this returns.
    async fn while_killing<T>(
        &self,
        findings: &mut Findings,
        work: impl Future<Output = Outcome<T>>,
    ) -> Outcome<T> {
        let is_done = Arc::new(AtomicBool::new(false));
        let (cluster, stop) = (self.cluster.clone(), is_done.clone());
        let every = Duration::from_secs_f64(self.options.every);
        let killer =
            spawn_blocking(move || leaders::kill_until(&mut cluster.lock(), every, &stop, partition_of_kill));
        let outcome = timeout(Duration::from_secs(self.options.seconds.into()) + GRACE, work).await;
        is_done.store(true, Ordering::Relaxed);
        let kills = killer.await??;
        findings.add("killed_leaders", kills);
        if kills == 0 {
            findings
                .undecided
                .push("the work was over before a leader was killed: raise --seconds".to_owned());
        }
        outcome.map_err(|_| "the work did not end")?
    }
}

/// Every other kill hits the leader of the catalog partition, which coordinates jobs and rollouts. The kills between them go
/// through all partitions.
fn partition_of_kill(kills: u32) -> u32 {
    if kills.is_multiple_of(2) { partition_of_key(b"fleet", PARTITIONS).0 } else { kills / 2 % PARTITIONS }
}

/// Reads a resource until `is_done` is true of it, and returns it.
async fn wait_for(asker: &mut Asker, path: &[&str], is_done: impl Fn(&Value) -> bool) -> Outcome<Value> {
    loop {
        let found = insist(asker, Call::new(Method::GET, path)).await?;
        if is_done(&found) {
            return Ok(found);
        }
        sleep(POLL_INTERVAL).await;
    }
}
