//! `fleetline-jepsen`: a real cluster, real clients, real faults, and a verdict with its evidence.
//!
//! ```text
//!   main ── sandbox: starts itself again in namespaces of its own
//!    └─ campaign ── setup: what can run here; network, disks, cluster
//!         ├─ load: senders, followers, a consumer group      → account, timeline, journal
//!         ├─ devices: twins, commands, rights, MQTT          → journal
//!         ├─ groups: backlogs, absences, deleted streams     → verdict
//!         ├─ schedule ── nemesis: what, whom ── world: how   → timeline
//!         ├─ observer: devices, health, revocations, copies  → verdict
//!         ├─ read_back: every replica, checked               → verdict, report
//!         └─ episodes: longer faults, operator mistakes      → verdict, report
//! ```
//! Standard output has one line of JSON, progress goes to standard error. Exit code 0 means *valid*; 1
//! anything else. `succession` is a measurement of its own, and `endurance`, `once`, `fleet`, `routes` and `workflows` are campaigns.
//! Not here: the history checkers (`jepsen/checker`) and simulation (`jepsen/sim`).

mod account;
mod amqp_client;
mod campaign;
mod chart;
mod clocks;
mod damage;
mod devices;
mod disks;
mod endurance;
mod episodes;
mod groups;
mod leaders;
mod load;
mod mixed;
mod nemesis;
mod network;
mod observer;
mod once;
mod pause;
mod random;
mod read_back;
mod report;
mod routes;
mod sandbox;
mod schedule;
mod setup;
mod succession;
mod switch;
mod throttle;
mod timeline;
mod tools;
mod verdict;
mod world;

use std::ops::ControlFlow;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use campaign::{Campaign, Shown};
use clap::{Args, Parser, Subcommand, ValueEnum};
use episodes::Episode;
use nemesis::Nemesis;
use verdict::{Result as Outcome, Verdict};

/// Proves Fleetline wrong, or fails to.
#[derive(Parser)]
#[command(version, about)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Runs a campaign of faults against a cluster of real processes on this machine, and checks it.
    ///
    /// Example: `fleetline-jepsen run --minutes 10`. As root everything can run; else, or where a tool is
    /// missing, the report lists what couldn't. Ctrl-C (SIGINT) ends it early, with a verdict.
    Run(RunArgs),
    /// Sends very many messages under all kinds of faults while retention runs, and checks each without keeping a history.
    ///
    /// Prints one line of JSON. Ctrl-C ends it early. Example: `fleetline-jepsen endurance --messages 1000000000`.
    Endurance(endurance::Options),
    /// Measures how long a device waits when the leader of its partition is killed or falls silent.
    ///
    /// Prints one line of JSON: times in ms, and the machine's load before and after.
    Succession(SuccessionArgs),
    /// Sends very many messages of QoS 2 through MQTT topics while nodes are killed: each has to come once, in order.
    ///
    /// Prints one line of JSON. Example: `fleetline-jepsen once --messages 10000000`.
    Once(OnceArgs),
    /// Kills leaders during a twin job, a method job, a rollout, a wave of registrations and alarms, and checks every device.
    ///
    /// Prints one line of JSON. Example: `fleetline-jepsen fleet --only twin-job,rollout --devices 2000`.
    Fleet(devices::fleet::Options),
    /// Routes messages into PostgreSQL while leaders are killed and PostgreSQL is restarted, and checks every row.
    ///
    /// Prints one line of JSON. It needs Debian's package `postgresql`. Example: `fleetline-jepsen routes --messages 10000000`.
    Routes(routes::Options),
    /// Starts workflow runs during kills, network partitions and clock jumps, and checks that none is lost, doubled or stuck.
    ///
    /// Prints one line of JSON. It needs `nft` and libfaketime. Example: `fleetline-jepsen workflows --runs 100000`.
    Workflows(devices::workflows::Options),
    /// Lists the nemeses.
    List,
}

#[derive(Args)]
struct OnceArgs {
    /// How many, of all publishers together.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    messages: u64,
    /// Seconds from one killed node to the next.
    #[arg(long, default_value_t = 20.0, value_parser = positive)]
    every: f64,
    /// The binary under test; the `fleetline` beside this program when missing.
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
}

#[derive(Args)]
struct SuccessionArgs {
    /// Leaders that fall, in each of the two ways.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// The binary under test; the `fleetline` beside this program when missing.
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
}

#[derive(Args)]
struct RunArgs {
    /// How long faults go on; fractions are fine. If there are both nemeses and episodes, the episodes get two thirds.
    #[arg(long, default_value_t = 10.0, value_parser = positive)]
    minutes: f64,
    /// End after so many rounds of faults, when the time isn't over before.
    #[arg(long, value_name = "N", default_value_t = u32::MAX, hide_default_value = true)]
    rounds: u32,
    /// Repeats the schedule of faults; drawn when missing.
    #[arg(long)]
    seed: Option<u64>,
    /// The faults of the rounds, by comma. Without this option and `--episode`, everything runs.
    #[arg(long, value_delimiter = ',', value_enum)]
    nemesis: Vec<Nemesis>,
    /// The sequences of faults that follow the rounds, by comma. They have their own light load. Those up to `clock-step`
    /// run on at most three nodes. Those from `wrong-option` on are mistakes of an operator. They all run, and run first, if the
    /// episodes have ten minutes or more.
    #[arg(long, value_delimiter = ',', value_enum)]
    episode: Vec<Episode>,
    /// Nodes of the cluster: 1, or 3 and more.
    #[arg(long, default_value_t = 3, value_parser = nodes)]
    nodes: u8,
    /// Replicas of each partition: 3 or 5.
    #[arg(long, default_value_t = 3, value_parser = replicas)]
    replicas: u8,
    /// Partitions of the hub. On the first two every operation is journalled, the others have the bulk.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(3..=256))]
    partitions: u32,
    /// Records a second that senders offer, over all partitions.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..))]
    rate: u64,
    /// Has a function count all records meanwhile. It has to keep up: `--rate 20000`, say.
    #[arg(long)]
    functions: bool,
    /// Bytes of a record.
    #[arg(long, default_value_t = 32)]
    bytes: usize,
    /// Mean calm between two rounds of faults, in seconds.
    #[arg(long, default_value_t = 4.0, value_parser = positive)]
    calm: f64,
    /// The binary under test; the `fleetline` beside this program when missing.
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
    /// The binary of an earlier release, 0.5.0 or later. A minority of the nodes runs it, and only a few of the episodes run.
    #[arg(long, value_name = "PATH")]
    old_binary: Option<PathBuf>,
    /// Skips the checks of availability, health and steady leaders, whose time limits an overloaded machine can't meet.
    /// The checks of connected devices get longer limits.
    #[arg(long)]
    no_time_limits: bool,
    /// Where report.html, summary.json, the history and the nodes' logs go.
    #[arg(long, value_name = "DIR", default_value = "target/jepsen")]
    report: PathBuf,
    /// Where the nodes' disks are while it runs: some GB for each.
    #[arg(long, value_name = "DIR")]
    scratch: Option<PathBuf>,
}

fn nodes(text: &str) -> Result<u8, String> {
    match text.parse() {
        Ok(number @ (1 | 3..=50)) => Ok(number),
        _ => Err("use 1, or 3 to 50".to_owned()),
    }
}

fn replicas(text: &str) -> Result<u8, String> {
    match text.parse() {
        Ok(number @ (3 | 5)) => Ok(number),
        _ => Err("use 3 or 5".to_owned()),
    }
}

fn positive(text: &str) -> Result<f64, String> {
    let number: f64 = text.parse().map_err(|_| "use a number like 2.5".to_owned())?;
    if number > 0.0 && number < 1e6 { Ok(number) } else { Err("use a number above 0".to_owned()) }
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return failed(&error),
    };
    match arguments.command {
        Command::List => {
            for nemesis in setup::all() {
                println!("{}", nemesis.name());
            }
            ExitCode::SUCCESS
        }
        Command::Succession(args) => match succession::measure(args.binary, args.rounds as usize) {
            Ok(result) => {
                println!("{result}");
                ExitCode::SUCCESS
            }
            Err(error) => failed(&error),
        },
        Command::Once(OnceArgs { messages, every, binary }) => {
            let every = Duration::from_secs_f64(every);
            print_report(runtime.block_on(once::run(once::Wanted { binary, messages, every })))
        }
        Command::Fleet(options) => print_report(runtime.block_on(devices::fleet::run(options))),
        Command::Routes(options) => print_report(runtime.block_on(routes::run(options))),
        Command::Workflows(options) => runtime.block_on(workflows(options)),
        Command::Endurance(options) => {
            let code = runtime.block_on(endurance(options));
            runtime.shutdown_background();
            code
        }
        Command::Run(args) => {
            let code = runtime.block_on(run(args));
            // Threads may still wait for nodes that are gone.
            runtime.shutdown_background();
            code
        }
    }
}

/// Prints a campaign's report. The exit code says whether its verdict is *valid*.
fn print_report(report: Result<serde_json::Value, impl std::fmt::Display>) -> ExitCode {
    match report {
        Ok(report) => {
            println!("{report}");
            ExitCode::from(u8::from(report["verdict"] != "valid"))
        }
        Err(error) => failed(&error),
    }
}

fn failed(error: &dyn std::fmt::Display) -> ExitCode {
    eprintln!("error: {error}");
    ExitCode::from(1)
}

async fn workflows(options: devices::workflows::Options) -> ExitCode {
    let mut outside = None;
    if !sandbox::inside() {
        match sandbox::enter(&std::env::temp_dir()).await {
            Ok(code) => return code,
            Err(why) => outside = Some(why),
        }
    } else {
        // The first process of a namespace ignores signals that it doesn't handle. Its exit ends the nodes too.
        tokio::spawn(async {
            if tokio::signal::ctrl_c().await.is_ok() {
                std::process::exit(1);
            }
        });
    }
    print_report(devices::workflows::run(options, outside).await)
}

async fn endurance(options: endurance::Options) -> ExitCode {
    match enter_sandbox(options.scratch.clone()).await {
        ControlFlow::Break(code) => code,
        ControlFlow::Continue(outside) => {
            print_report(endurance::run(options, outside, stop_on_ctrl_c()).await)
        }
    }
}

/// Breaks with the exit code once the campaign has run in a sandbox. Otherwise this process must run it, and gets the
/// reason if there is no sandbox.
async fn enter_sandbox(scratch: Option<PathBuf>) -> ControlFlow<ExitCode, Option<String>> {
    if sandbox::inside() {
        return ControlFlow::Continue(None);
    }
    match sandbox::enter(&scratch.unwrap_or_else(std::env::temp_dir)).await {
        Ok(code) => ControlFlow::Break(code),
        Err(why) => ControlFlow::Continue(Some(why)),
    }
}

/// Returns a flag that Ctrl-C sets.
fn stop_on_ctrl_c() -> Arc<AtomicBool> {
    let stop = Arc::new(AtomicBool::new(false));
    let stopping = stop.clone();
    tokio::spawn(async move {
        while tokio::signal::ctrl_c().await.is_ok() {
            if !stopping.swap(true, Ordering::Relaxed) {
                eprintln!("ending early: healing, reading back, judging");
            }
        }
    });
    stop
}

async fn run(args: RunArgs) -> ExitCode {
    let outside = match enter_sandbox(args.scratch.clone()).await {
        ControlFlow::Break(code) => return code,
        ControlFlow::Continue(outside) => outside,
    };
    let stop = stop_on_ctrl_c();
    let campaign = campaign(&args, outside);
    if let Err(error) = std::fs::create_dir_all(&campaign.report) {
        return failed(&format!("{}: {error}", campaign.report.display()));
    }
    match campaign.run(stop).await {
        Ok(shown) => conclude(&campaign, &shown),
        // Nothing is known then, and whoever reads the line is told so.
        Err(error) => {
            println!("{}", serde_json::json!({ "verdict": Verdict::Unknown, "error": error.to_string() }));
            failed(&error)
        }
    }
}

fn campaign(args: &RunArgs, outside: Option<String>) -> Campaign {
    let (nemeses, episodes) = if args.nemesis.is_empty() && args.episode.is_empty() {
        (setup::all(), Episode::value_variants().to_vec())
    } else {
        (args.nemesis.clone(), args.episode.clone())
    };
    let all = Duration::from_secs_f64(args.minutes * 60.0);
    let lasts = match (nemeses.is_empty(), episodes.is_empty()) {
        (true, _) => Duration::ZERO,
        (false, true) => all,
        (false, false) => all / 3,
    };
    Campaign {
        lasts,
        episodes_last: all - lasts,
        episodes,
        rounds: args.rounds,
        calm: Duration::from_secs_f64(args.calm),
        seed: args.seed.unwrap_or_else(random::new_seed),
        nemeses,
        outside,
        // Fewer nodes than replicas would leave some without a place.
        nodes: if args.nodes == 1 { 1 } else { usize::from(args.nodes.max(args.replicas)) },
        replicas: usize::from(args.replicas),
        partitions: args.partitions,
        binary: args.binary.clone(),
        old_binary: args.old_binary.clone(),
        has_time_limits: !args.no_time_limits,
        rate: args.rate,
        functions: args.functions,
        bytes: args.bytes,
        report: args.report.clone(),
    }
}

/// Writes the report and prints the line.
fn conclude(campaign: &Campaign, shown: &Shown) -> ExitCode {
    let faults = timeline::count_by_kind(&shown.summary.faults);
    let tenth = |ms: f64| (ms * 10.0).round() / 10.0;
    let played = &shown.played;
    let outcome = Outcome {
        verdict: shown.reasons.verdict(),
        acked: shown.totals.0 + played.acked,
        lost: shown.findings.lost + played.findings.lost,
        phantom: shown.findings.phantom + shown.findings.damaged_bodies + played.findings.phantom,
        duplicated_inside: shown.findings.duplicated + played.findings.duplicated,
        faults,
        episodes: played.episodes.clone(),
        episode_faults: played.effects.clone(),
        destroyed: played.destroyed,
        leader_changes: shown.summary.leader_changes(),
        gap_ms_p50: tenth(shown.summary.gap(0.5)),
        gap_ms_p99: tenth(shown.summary.gap(0.99)),
        longest_pause_ms: shown.longest_pause().map_or(0, |pause| pause.ms),
        longest_pause_during: shown.longest_pause().map(|pause| pause.during.clone()),
        quic: shown.quic,
        not_run: shown.not_run.clone(),
        report: campaign.report.join("report.html").display().to_string(),
    };
    let written = report::write(&campaign.report, &campaign.about(), &outcome, shown);
    match serde_json::to_string(&outcome) {
        Ok(line) => println!("{line}"),
        Err(error) => return failed(&error),
    }
    match written {
        Err(error) => failed(&error),
        Ok(()) if outcome.verdict == Verdict::Valid => ExitCode::SUCCESS,
        Ok(()) => ExitCode::from(1),
    }
}
