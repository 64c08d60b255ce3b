//! Runs seeds: `make sim SEED=7` replays one, `--runs 100 --jobs 2` goes on from there on two cores.
//!
//! A failing run is minimized ([`shrink`]). The last line of the output is a command that reproduces the smallest
//! failure.
//!
//! The output ends with the totals. `--situations` adds how often each situation was reached, and lists the required
//! situations that these runs missed.
//!
//! Exit codes: 0 all runs passed, 1 a guarantee was violated, 2 a run did not converge, 3 the options are invalid.

use std::fmt;
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock};
use std::time::Duration;

use clap::Parser;
use fleetline_sim::{
    Failure, Options, Run, SITUATIONS, Situations, in_one_word, mutants, run_noting, shrink,
};
use tokio::time::Instant;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;

/// Simulates a cluster from a seed.
#[derive(Parser)]
struct Arguments {
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// How many seeds.
    #[arg(long, default_value_t = 1)]
    runs: u64,
    /// Runs at the same time.
    #[arg(long, default_value_t = 1)]
    jobs: u64,
    /// Virtual seconds of each run's safety phase.
    #[arg(long, default_value_t = 20)]
    seconds: u64,
    /// Go on after a failure.
    #[arg(long)]
    keep_going: bool,
    /// Print the situations that were reached and those that weren't.
    #[arg(long)]
    situations: bool,
    /// MQTT topics in place of everything else.
    #[arg(long)]
    topics: bool,
    /// Add indexes, job results and assignments to the workloads.
    #[arg(long)]
    fleet_state: bool,
    /// Jobs, configurations, rollouts and registrations in place of everything else.
    #[arg(long)]
    fleet_services: bool,
    /// Routes to named streams and a Kafka consumer group in place of everything else.
    #[arg(long)]
    routes: bool,
    /// A compacted stream in place of everything else.
    #[arg(long)]
    compaction: bool,
    /// A hub of one node, with damage and recoveries, in place of everything else.
    #[arg(long)]
    one_node: bool,
    /// Directed runs in which retention overtakes a replica or a backup, in place of everything else.
    #[arg(long)]
    catch_up: bool,
    /// Directed runs in which a leader half works or is removed, in place of everything else.
    #[arg(long)]
    impaired: bool,
    /// Directed runs in which a replica is out of date without knowing it, in place of everything else.
    #[arg(long)]
    stale: bool,
    /// Runs as the bug zoo does.
    #[arg(long)]
    hunting: bool,
    /// Plant this bug (its name, or a part of it, also with dashes for spaces); needs the feature `zoo`.
    #[arg(long)]
    mutant: Option<String>,
    /// Change what the seed has chosen: `--with nodes=3 --with faults=Kill,Rot`.
    #[arg(long)]
    with: Vec<String>,
    /// Seconds to make the first failure small; 0 to leave it. By default 120, but 0 with `--with` and with
    /// `--keep-going`.
    #[arg(long)]
    shrink: Option<u64>,
    /// Where to keep the stream's history (JSON lines) when the checker finds something.
    #[arg(long)]
    history: Option<std::path::PathBuf>,
    /// Print what nodes log, with virtual times: `--log info,openraft=error`.
    #[arg(long)]
    log: Option<EnvFilter>,
}

/// Seconds of virtual time since the first log line.
struct VirtualTime(OnceLock<Instant>);

impl FormatTime for VirtualTime {
    fn format_time(&self, out: &mut Writer<'_>) -> fmt::Result {
        write!(out, "{:>9.3}", self.0.get_or_init(Instant::now).elapsed().as_secs_f64())
    }
}

/// The totals of all runs.
#[derive(Default)]
struct Total {
    runs: u64,
    acknowledged: u64,
    operations: u64,
    faults: u64,
    virtual_ms: u64,
    situations: Situations,
    /// The first failure.
    failure: Option<Failure>,
    /// The worst exit code.
    code: u8,
}

fn main() -> ExitCode {
    let mut arguments = Arguments::parse();
    if let Some(filter) = arguments.log.take() {
        let time = VirtualTime(OnceLock::new());
        tracing_subscriber::fmt()
            .with_env_filter(filter)
            .with_timer(time)
            .with_ansi(false)
            .with_writer(std::io::stderr)
            .init();
    }
    let chosen = mutant(&arguments).and_then(|mutant| {
        // Report invalid options before any run starts.
        options(&arguments, arguments.seed, mutant).map(|_| mutant)
    });
    let mutant = match chosen {
        Ok(mutant) => mutant,
        Err(wrong) => {
            eprintln!("{wrong}");
            return ExitCode::from(3);
        }
    };
    let next = AtomicU64::new(0);
    let total = Mutex::new(Total::default());
    std::thread::scope(|scope| {
        for _ in 0..arguments.jobs {
            scope.spawn(|| {
                while let Some(seed) = take(&arguments, &next) {
                    let Ok(options) = options(&arguments, seed, mutant) else { return };
                    let run = run_noting(&options);
                    let Ok(mut total) = total.lock() else { return };
                    total.add(&options, run);
                    if total.code > 0 && !arguments.keep_going {
                        next.store(arguments.runs, Ordering::Relaxed);
                    }
                }
            });
        }
    });
    let total = total.into_inner().unwrap_or_else(std::sync::PoisonError::into_inner);
    total.print(&arguments);
    if let Some(failure) = &total.failure {
        shrink_failure(&arguments, failure);
    }
    ExitCode::from(total.code)
}

/// The bug to be planted.
fn mutant(arguments: &Arguments) -> Result<Option<&'static str>, String> {
    let Some(part) = &arguments.mutant else { return Ok(None) };
    let found = mutants().find(|name| in_one_word(name).contains(&in_one_word(part)));
    found.map(Some).ok_or_else(|| format!("no planted bug has this name: {part}"))
}

fn options(arguments: &Arguments, seed: u64, mutant: Option<&'static str>) -> Result<Options, String> {
    let options = match arguments.hunting {
        true => Options::hunting(seed, arguments.seconds, mutant),
        false if arguments.topics => Options::of_topics(seed, arguments.seconds),
        false if arguments.fleet_state => Options::of_fleet_state(seed, arguments.seconds),
        false if arguments.fleet_services => Options::of_fleet_services(seed, arguments.seconds),
        false if arguments.routes => Options::of_routes(seed, arguments.seconds),
        false if arguments.compaction => Options::of_compaction(seed, arguments.seconds),
        false if arguments.one_node => Options::of_one_node(seed, arguments.seconds),
        false if arguments.catch_up => Options::of_catch_up(seed),
        false if arguments.impaired => Options::of_impairment(seed),
        false if arguments.stale => Options::of_staleness(seed),
        false => Options::from_seed(seed, arguments.seconds),
    };
    Options { history: arguments.history.clone(), mutant, ..options }.with(&arguments.with.join(" "))
}

fn shrink_failure(arguments: &Arguments, failure: &Failure) {
    let usual = if arguments.with.is_empty() && !arguments.keep_going { 120 } else { 0 };
    let limit = Duration::from_secs(arguments.shrink.unwrap_or(usual));
    if limit.is_zero() {
        return;
    }
    eprintln!("shrinking the failure for at most {} s", limit.as_secs());
    let smallest = shrink(failure, limit, |smaller| {
        eprintln!("  {} faults, {}", smaller.faults.len(), smaller.arguments());
    });
    println!("smallest failure: {}", smallest.error);
    smallest.faults.iter().for_each(|fault| println!("  {fault}"));
    println!("  again: {}", smallest.again());
}

/// The next seed, if there is one.
fn take(arguments: &Arguments, next: &AtomicU64) -> Option<u64> {
    let number = next.fetch_add(1, Ordering::Relaxed);
    (number < arguments.runs).then_some(arguments.seed + number)
}

impl Total {
    fn add(&mut self, options: &Options, run: Run) {
        self.runs += 1;
        println!("{options:?}");
        let failure = Failure::of(options, &run);
        for (what, count) in run.situations {
            *self.situations.entry(what).or_default() += count;
        }
        match run.report {
            Ok(report) => {
                println!("  {report:?}");
                self.acknowledged += report.acknowledged + report.device_records;
                self.operations += report.operations + report.device_changes;
                self.faults += report.faults;
                self.virtual_ms += report.virtual_ms;
            }
            Err(error) => {
                println!("  FAILED {error}");
                self.code = if error.starts_with("liveness") { self.code.max(2) } else { 1 };
            }
        }
        if let Some(failure) = failure {
            failure.faults.iter().for_each(|fault| println!("  {fault}"));
            println!("  again: {}", failure.again());
            self.failure.get_or_insert(failure);
        }
    }

    fn print(&self, arguments: &Arguments) {
        if arguments.runs == 1 && !arguments.situations {
            return;
        }
        let Total { runs, acknowledged, operations, faults, virtual_ms, situations, .. } = self;
        let hours = *virtual_ms as f64 / 3_600_000.0;
        println!(
            "{runs} runs, {hours:.2} virtual hours, {acknowledged} records acknowledged, {operations} operations, \
             {faults} faults"
        );
        if !arguments.situations {
            return;
        }
        for (what, count) in situations {
            println!("{count:>10} {what}");
        }
        let missed: Vec<_> = SITUATIONS.iter().filter(|what| !situations.contains_key(**what)).collect();
        println!(
            "{} of {} situations reached; not: {missed:?}",
            SITUATIONS.len() - missed.len(),
            SITUATIONS.len()
        );
    }
}
