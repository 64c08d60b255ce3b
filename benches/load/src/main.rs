//! `fleetline-bench`: measures Fleetline and its peers with the same work in one run.
//!
//! Standard output: one JSON object a line, nothing else. Standard error: progress. Systems take turns within each case
//! and round; servers and load share the machine, so rates mostly tell who got the CPU: look at
//! `server_cpu_s_per_million`, and at ratios within a run. The cases and their results are described in
//! `benches/README.md`.

mod amqp;
mod catch_up;
mod cores;
mod disk;
mod etcd;
mod fair;
mod fleet;
mod fleetline;
mod goals;
mod growth;
mod health;
mod install;
mod kafka;
mod live;
mod load;
mod mqtt;
mod nats;
mod operations;
mod postgres;
mod process;
mod quic;
mod quiet;
mod ratios;
mod report;
mod results;
mod routes;
mod scale;
mod stamp;
mod topics;
mod workflows;
mod working;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, ValueEnum};
use tokio::signal::unix::{SignalKind, signal};

use crate::goals::Goals;
use crate::load::{Flight, Load};
use crate::ratios::Ratios;
use crate::report::Line;

/// A result or why there is none.
pub type Outcome<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Groups of cases.
#[derive(Clone, Copy, ValueEnum)]
enum What {
    /// Appends, reads and idle groups.
    Core,
    /// MQTT: quiet devices, ingest, idle connections, new connections.
    Mqtt,
    /// MQTT over QUIC beside TLS: CPU time, memory, bytes per connect, address changes.
    Quic,
    /// Broadcasts to WebSocket clients, from devices to browsers, functions.
    Live,
    /// AMQP: reading by Event Hubs consumers, ingest of many devices on one connection.
    Amqp,
    /// The cost of a flooding device to other devices.
    Fair,
    /// MQTT topics: from one to many, from many to one, in pairs.
    Topics,
    /// Backups, restores, a node that is emptied.
    Operations,
    /// Queries, jobs, configurations and imports on a large registry.
    Fleet,
    /// The cost of routes to ingest, and how fast endpoints take a backlog.
    Routes,
    /// History, alarms and windows, and what they cost ingest.
    Health,
    /// Apache Kafka's Java producer and consumer.
    Kafka,
    /// Workflow runs, their triggers, and their effect on devices.
    Workflows,
    /// Many connected devices, a reconnect storm, and scaling out and in.
    Scale,
    /// Consumer groups and plain consumers that read a large backlog.
    CatchUp,
    /// Four loads with more and more runtime threads, and the rates that a node's serial parts would permit.
    Cores,
    /// Quiet devices with more and more readers: a consumer group, a route, an alarm rule, a function, browsers.
    Working,
    /// Not a group: a process of ours that holds idle connections.
    #[value(hide = true)]
    Hold,
    /// Not a group: a process of ours that holds WebSocket clients.
    #[value(hide = true)]
    Listen,
    /// Not a group: a process of ours that reads a backlog.
    #[value(hide = true)]
    ReadBacklog,
    /// Not a group: a node of the system `minimal`.
    #[value(hide = true)]
    MinimalNode,
}

/// Measures Fleetline and its peers.
#[derive(Parser)]
struct Arguments {
    /// Which cases.
    what: What,
    /// How long each phase of a case takes.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: u64,
    /// 1: also measure the peers.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(0..=1))]
    peers: u8,
    /// How often the systems take turns in each case; one line each time. Compare medians of 3 or more.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Only cases whose name contains this; with `$` behind it, ends with it. Separate alternatives with commas.
    #[arg(long, default_value = "")]
    only: String,
    /// So many times the devices, partitions and stored records: what a message costs in a hub that has grown.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=1000))]
    times: u16,
    /// The rate per second at which the latency of all systems is compared. Each case has a default. 0 skips that phase.
    #[arg(long, value_name = "PER_SECOND")]
    common_rate: Option<u32>,
    /// Only this system.
    #[arg(long)]
    system: Option<System>,
    /// The Fleetline binary to measure. The default is the `fleetline` beside this program.
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
    /// Another Fleetline binary, which takes turns with the measured binary in `working` and `health`.
    #[arg(long, value_name = "PATH")]
    baseline: Option<PathBuf>,
    #[command(flatten)]
    fleet: fleet::Options,
    #[command(flatten)]
    workflows: workflows::Options,
    #[command(flatten)]
    scale: scale::Options,
    #[command(flatten)]
    catch_up: catch_up::Options,
    #[command(flatten)]
    health: health::Options,
    /// The arguments of `read-backlog` and `minimal-node`.
    #[arg(last = true, hide = true)]
    child_arguments: Vec<String>,
}

impl Arguments {
    fn wants(&self, case: &str) -> bool {
        self.only
            .split(',')
            .any(|only| only.strip_suffix('$').map_or_else(|| case.contains(only), |end| case.ends_with(end)))
    }

    fn duration(&self) -> Duration {
        Duration::from_secs(self.seconds)
    }

    /// The load of a case that compares systems. `common_per_s` is the case's default for `--common-rate`.
    fn compared_load(&self, bytes: usize, flight: Flight, common_per_s: u32) -> Load {
        let per_s = self.common_rate.unwrap_or(common_per_s);
        let common_per_s = (per_s > 0 && flight != Flight::One).then_some(per_s);
        Load { bytes, duration: self.duration(), flight, common_per_s }
    }

    /// Which of the systems take turns in a case, round by round; says so at each turn.
    fn turns(&self, case: &'static str, systems: &[System]) -> impl Iterator<Item = System> + use<> {
        let only = self.system;
        let peers = self.peers == 1;
        let asked = move |system: &System| match only {
            Some(only) => only == *system,
            None => matches!(system, System::Fleetline | System::Baseline) || peers,
        };
        let asked: Vec<System> = systems.iter().copied().filter(asked).collect();
        let rounds = std::iter::repeat_n(asked, self.rounds as usize).flatten();
        rounds.inspect(move |system| eprintln!("{case} {} …", system.name()))
    }
}

/// The lines printed so far.
#[derive(Default)]
struct Report {
    lines: usize,
    /// Cases of which our own system gave no result.
    failed: Vec<String>,
    ratios: Ratios,
    goals: Goals,
}

impl Report {
    fn print(&mut self, line: Line) -> Outcome<()> {
        self.lines += 1;
        if line.is_our_failure() {
            self.failed.push(line.case.clone());
        }
        // As the best peer, the baseline would hide the other systems.
        if line.system() != System::Baseline.name() {
            self.ratios.add(&line);
        }
        self.goals.add(&line)?;
        line.print()
    }
}

/// The systems that can be measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum System {
    Fleetline,
    /// The binary of `--baseline`.
    Baseline,
    Nats,
    Etcd,
    Mosquitto,
    Ws,
    #[value(name = "socket.io")]
    SocketIo,
    #[value(name = "rabbitmq")]
    RabbitMq,
    #[value(name = "flashmq")]
    FlashMq,
    Rumqttd,
    /// Syncs before it answers.
    Kafka,
    /// As it comes: the kernel writes when it likes.
    KafkaDefaults,
    #[value(name = "postgresql")]
    Postgres,
    /// A client that does an endpoint's work without routing.
    Direct,
    /// Temporal's development server.
    Temporal,
    NodeRed,
    /// A program that only forwards, replicates and syncs.
    Minimal,
}

impl System {
    fn name(self) -> &'static str {
        match self {
            System::Fleetline => "fleetline",
            System::Baseline => "baseline",
            System::Nats => "nats",
            System::Etcd => "etcd",
            System::Mosquitto => "mosquitto",
            System::Ws => "ws",
            System::SocketIo => "socket.io",
            System::RabbitMq => "rabbitmq",
            System::FlashMq => "flashmq",
            System::Rumqttd => "rumqttd",
            System::Kafka => "kafka",
            System::KafkaDefaults => "kafka-defaults",
            System::Postgres => "postgresql",
            System::Direct => "direct",
            System::Temporal => "temporal",
            System::NodeRed => "node-red",
            System::Minimal => "minimal",
        }
    }

    /// The durability that the acknowledgement of an append implies.
    fn durability(self, nodes: usize) -> &'static str {
        match (self, nodes) {
            (System::KafkaDefaults | System::NodeRed, 1) => "memory",
            (System::KafkaDefaults, _) => "quorum-memory",
            (_, 1) => "fsync",
            _ => "quorum-fsync",
        }
    }

    async fn append(self, nodes: usize, load: &Load) -> Outcome<load::Measured> {
        match self {
            System::Fleetline => fleetline::append(nodes, load).await,
            System::Nats => nats::append(nodes, load).await,
            System::Etcd => etcd::append(nodes, load).await,
            System::Kafka => kafka::append(nodes, load, true).await,
            System::KafkaDefaults => kafka::append(nodes, load, false).await,
            other => Err(format!("{} keeps no streams of records", other.name()).into()),
        }
    }
}

/// A case of appends.
struct Case {
    name: &'static str,
    bytes: usize,
    nodes: usize,
    flight: Flight,
}

const APPENDS: [Case; 6] = [
    Case { name: "append-100B-r1", bytes: 100, nodes: 1, flight: Flight::Eager },
    Case { name: "append-1KiB-r1", bytes: 1024, nodes: 1, flight: Flight::Eager },
    Case { name: "append-100B-r3", bytes: 100, nodes: 3, flight: Flight::Eager },
    Case { name: "append-1KiB-r3", bytes: 1024, nodes: 3, flight: Flight::Eager },
    Case { name: "append-100B-r3-x1000", bytes: 100, nodes: 3, flight: Flight::Thousand },
    Case { name: "append-100B-r3-1x1", bytes: 100, nodes: 3, flight: Flight::One },
];
/// The common rate of appends. The slowest systems are etcd, and NATS on one node, which syncs each record.
const COMMON_PER_S: u32 = 1_000;
/// Which keep streams of records.
const LOGS: [System; 5] =
    [System::Fleetline, System::Nats, System::Etcd, System::Kafka, System::KafkaDefaults];
const READ: &str = "read-100B-r3";
const IDLE: &str = "idle-256-groups";
/// The idle case is as long as this at least: little is used, in hundredths of a second.
const IDLE_MIN: Duration = Duration::from_secs(10);

#[tokio::main]
async fn main() -> Outcome<()> {
    let arguments = Arguments::parse();
    growth::set(usize::from(arguments.times));
    if let Some(binary) = &arguments.binary {
        fleetline::set_binary(binary)?;
    }
    if let Some(missing) = arguments.baseline.as_ref().filter(|path| !path.is_file()) {
        return Err(format!("{}: no such file", missing.display()).into());
    }
    drop(fleetline_crypto::provider().install_default());
    let mut terminate = signal(SignalKind::terminate())?;
    // An early exit drops the running cases, which kill their servers.
    tokio::select! {
        outcome = run(&arguments) => outcome,
        _ = tokio::signal::ctrl_c() => Err("interrupted".into()),
        _ = terminate.recv() => Err("terminated".into()),
    }
}

/// Runs the cases that were asked for.
///
/// # Errors
/// When there are none, or one of our own gave no result. Peers may be missing.
async fn run(arguments: &Arguments) -> Outcome<()> {
    let mut report = Report::default();
    match arguments.what {
        What::Core => core(arguments, &mut report).await?,
        What::Mqtt => {
            quiet::run(arguments, &mut report).await?;
            mqtt::run(arguments, &mut report).await?;
        }
        What::Quic => quic::run(arguments, &mut report).await?,
        What::Live => live::run(arguments, &mut report).await?,
        What::Amqp => amqp::run(arguments, &mut report).await?,
        What::Fair => fair::run(arguments, &mut report).await?,
        What::Topics => topics::run(arguments, &mut report).await?,
        What::Operations => operations::run(arguments, &mut report).await?,
        What::Fleet => fleet::run(arguments, &mut report).await?,
        What::Routes => routes::run(arguments, &mut report).await?,
        What::Health => health::run(arguments, &mut report).await?,
        What::Kafka => kafka::java::run(arguments, &mut report).await?,
        What::Workflows => workflows::run(arguments, &mut report).await?,
        What::Scale => scale::run(arguments, &mut report).await?,
        What::CatchUp => catch_up::run(arguments, &mut report).await?,
        What::Cores => cores::run(arguments, &mut report).await?,
        What::Working => working::run(arguments, &mut report).await?,
        What::ReadBacklog => return catch_up::reader::serve(&arguments.child_arguments).await,
        What::MinimalNode => return mqtt::minimal::serve(&arguments.child_arguments),
        What::Hold => return mqtt::hold::serve().await,
        What::Listen => return live::listen::serve().await,
    }
    if report.lines == 0 {
        return Err(format!("no case and system with {:?} in its name", arguments.only).into());
    }
    eprint!("{}{}", report.ratios.table(), report.goals.table());
    if report.failed.is_empty() {
        Ok(())
    } else {
        Err(format!("no result of fleetline in {}", report.failed.join(", ")).into())
    }
}

async fn core(arguments: &Arguments, report: &mut Report) -> Outcome<()> {
    let duration = arguments.duration();
    for case in APPENDS.iter().filter(|case| arguments.wants(case.name)) {
        let load = arguments.compared_load(case.bytes, case.flight, COMMON_PER_S);
        for system in arguments.turns(case.name, &LOGS) {
            let measured = system.append(case.nodes, &load).await;
            report.print(Line::of(case.name, system.name(), system.durability(case.nodes), measured))?;
        }
    }
    if arguments.wants(READ) {
        for _ in arguments.turns(READ, &[System::Fleetline]) {
            report.print(Line::read(READ, fleetline::read(duration).await))?;
        }
    }
    if arguments.wants(IDLE) {
        for _ in arguments.turns(IDLE, &[System::Fleetline]) {
            report.print(Line::idle(IDLE, fleetline::idle(duration.max(IDLE_MIN)).await))?;
        }
    }
    Ok(())
}
