//! Checks that the simulation finds each planted bug: `make mutation-tests`.
//!
//! A seed finds a bug if its run fails with the bug and passes without it. Each bug begins with its recorded seed
//! (`zoo/seeds.txt`). If that seed no longer finds it, the search continues with other seeds, and `--record` stores the
//! result. Each run has its own process, because a bug may hang or take all memory.
//!
//! Progress goes to standard error. The result is one JSON object on standard output, in which `outdated` lists the
//! bugs that were found with another seed than the recorded one:
//!
//! ```text
//! {"mutants":60,"found":60,"median_s":1.2,"missed":[],"outdated":[],"seeds":…,
//!  "bugs":[{"name":…,"seed":…,"seeds":…,"reached":…,"s":…,"found":…}]}
//! ```
//!
//! Exit codes: 0 all found, 1 some missed, 2 the check itself failed.

use std::collections::BTreeMap;
use std::io;
use std::process::{Command, ExitCode, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use clap::Parser;
use fleetline_sim::{Options, RecordedSeeds, Run, mutants, run_noting};
use parking_lot::Mutex;
use serde_json::{Value, json};

/// Checks that the simulation finds each planted bug.
#[derive(Parser)]
struct Arguments {
    /// Only bugs whose name contains this.
    #[arg(long, default_value = "")]
    only: String,
    /// Bugs at a time; 0: as many as there are cores.
    #[arg(long, default_value_t = 0)]
    jobs: usize,
    /// Seconds after which the search for a bug starts no further seed.
    #[arg(long, default_value_t = 600)]
    limit: u64,
    /// Search from this seed on, and ignore the recorded seeds.
    #[arg(long)]
    seed: Option<u64>,
    /// Virtual seconds of each run's safety phase.
    #[arg(long, default_value_t = RecordedSeeds::SECONDS)]
    seconds: u64,
    /// Write the seeds that find the bugs to jepsen/sim/src/zoo/seeds.txt.
    #[arg(long, conflicts_with = "seconds")]
    record: bool,
    /// Runs one seed with this bug in this process, and prints the outcome.
    #[arg(long, hide = true)]
    hunt: Option<String>,
    /// With `--hunt`: uses the bug's options, but doesn't plant it.
    #[arg(long, hide = true)]
    without: bool,
}

/// A run that takes this long may hang, with virtual time standing still. Other runs take seconds.
const HANG_SUSPECTED_AFTER: Duration = Duration::from_secs(60);
/// A run counts as hanging once it has also taken this many times as long as its control run. This allows for a busy
/// machine.
const HANG_FACTOR: u32 = 6;

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let result = match &arguments.hunt {
        Some(name) => run_one_seed(&arguments, name),
        None => check_all(&arguments),
    };
    result.unwrap_or_else(|error| {
        eprintln!("{error}");
        ExitCode::from(2)
    })
}

/// The child process. It exits with 0 if the run passes.
fn run_one_seed(arguments: &Arguments, name: &str) -> io::Result<ExitCode> {
    let bug = mutants().find(|bug| *bug == name);
    let bug = bug.ok_or_else(|| io::Error::other(format!("no planted bug has the name {name}")))?;
    let options = Options::hunting(arguments.seed.unwrap_or(1), arguments.seconds, Some(bug));
    let mutant = options.mutant.filter(|_| !arguments.without);
    let Run { report, situations, .. } = run_noting(&Options { mutant, ..options });
    println!("{}", json!({ "reached": situations.get(bug), "found": report.as_ref().err() }));
    Ok(ExitCode::from(u8::from(report.is_err())))
}

fn check_all(arguments: &Arguments) -> io::Result<ExitCode> {
    let search = Search { arguments, recorded: RecordedSeeds::read()?, controls: Mutex::default() };
    let names: Vec<&str> = mutants().filter(|name| name.contains(&arguments.only)).collect();
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let jobs = if arguments.jobs == 0 { cores } else { arguments.jobs };
    let next = AtomicUsize::new(0);
    let mut table = search.recorded.clone();
    let mut bugs = Vec::new();
    std::thread::scope(|scope| -> io::Result<()> {
        let (sender, results) = mpsc::channel();
        for _ in 0..jobs {
            let (sender, search) = (sender.clone(), &search);
            let queue = std::iter::from_fn(|| names.get(next.fetch_add(1, Ordering::Relaxed)));
            scope.spawn(move || queue.map(|name| search.find(name)).all(|bug| sender.send(bug).is_ok()));
        }
        drop(sender);
        for bug in results {
            let bug = bug?;
            eprintln!("{}/{} {}", bugs.len() + 1, names.len(), bug.summary());
            // Writing after each bug keeps the results of an interrupted search.
            if arguments.record && bug.found.is_some() {
                table.set(bug.name, bug.seed);
                table.write()?;
            }
            bugs.push(bug);
        }
        Ok(())
    })?;
    Ok(report(arguments, &table, &bugs))
}

fn report(arguments: &Arguments, table: &RecordedSeeds, bugs: &[Bug]) -> ExitCode {
    let (found, missed): (Vec<&Bug>, Vec<&Bug>) = bugs.iter().partition(|bug| bug.found.is_some());
    let used_table = arguments.seed.is_none() && arguments.seconds == RecordedSeeds::SECONDS;
    let is_outdated = |bug: &&Bug| used_table && table.get(bug.name) != Some(bug.seed);
    let outdated: Vec<&Bug> = found.iter().copied().filter(is_outdated).collect();
    if !outdated.is_empty() {
        eprintln!("To record these seeds, run `make mutation-tests ARGS=--record`:");
        outdated.iter().for_each(|bug| eprintln!("{:>4} {}", bug.seed, bug.name));
    }
    let mut times: Vec<f64> = found.iter().map(|bug| bug.seconds).collect();
    times.sort_by(f64::total_cmp);
    let names = |bugs: &[&Bug]| bugs.iter().map(|bug| bug.name).collect::<Vec<_>>();
    let result = json!({
        "mutants": bugs.len(),
        "found": found.len(),
        "median_s": times.get(times.len() / 2),
        "missed": names(&missed),
        "outdated": names(&outdated),
        "seeds": bugs.iter().map(|bug| bug.seeds).sum::<u64>(),
        "bugs": bugs.iter().map(Bug::to_json).collect::<Vec<_>>(),
    });
    println!("{result}");
    ExitCode::from(u8::from(!missed.is_empty()))
}

/// The result of the search for one bug.
#[derive(Default)]
struct Bug {
    name: &'static str,
    /// The last seed that was tried.
    seed: u64,
    /// How many seeds were tried.
    seeds: u64,
    /// How often these runs reached the planted line.
    reached: u64,
    seconds: f64,
    /// The failure that revealed the bug.
    found: Option<String>,
}

impl Bug {
    fn summary(&self) -> String {
        let found = self.found.as_deref().unwrap_or("MISSED").lines().next().unwrap_or_default();
        format!("{}: seed {}, {} s: {found}", self.name, self.seed, self.seconds)
    }

    fn to_json(&self) -> Value {
        let Bug { name, seed, seeds, reached, seconds, found } = self;
        json!({ "name": name, "seed": seed, "seeds": seeds, "reached": reached, "s": seconds, "found": found })
    }
}

/// The state that the searches for all bugs share.
struct Search<'a> {
    arguments: &'a Arguments,
    recorded: RecordedSeeds,
    /// Whether a control run has passed, by its options.
    controls: Mutex<BTreeMap<String, Arc<Mutex<Option<bool>>>>>,
}

impl Search<'_> {
    /// Tries seeds until one finds the bug or the time is over.
    fn find(&self, name: &'static str) -> io::Result<Bug> {
        let started = Instant::now();
        let seeds: Box<dyn Iterator<Item = u64>> = match self.arguments.seed {
            Some(first) => Box::new(first..),
            None => Box::new(self.recorded.search_order(name)),
        };
        let mut bug = Bug { name, ..Bug::default() };
        for seed in seeds {
            let outcome = self.run_with_bug(name, seed)?;
            bug.seed = seed;
            bug.seeds += 1;
            bug.reached += outcome["reached"].as_u64().unwrap_or(0);
            if let Some(failure) = outcome["found"].as_str()
                && self.control_passes(name, seed)?
            {
                bug.found = Some(failure.to_owned());
            }
            if bug.found.is_some() || started.elapsed() > Duration::from_secs(self.arguments.limit) {
                break;
            }
        }
        bug.seconds = (started.elapsed().as_secs_f64() * 10.0).round() / 10.0;
        Ok(bug)
    }

    /// The outcome that the child process prints, or null if it has crashed.
    fn run_with_bug(&self, name: &str, seed: u64) -> io::Result<Value> {
        let started = Instant::now();
        let mut child = self.command(name, seed)?.stdout(Stdio::piped()).spawn()?;
        let stdout = child.stdout.take();
        let (sender, output) = mpsc::channel();
        std::thread::spawn(move || {
            sender.send(stdout.and_then(|stdout| serde_json::from_reader::<_, Value>(stdout).ok()))
        });
        let mut time_limit = HANG_SUSPECTED_AFTER;
        let outcome = loop {
            if let Ok(outcome) = output.recv_timeout(time_limit) {
                break Ok(outcome.unwrap_or_default());
            }
            // Time a new control run, because the machine's load changes.
            let control_started = Instant::now();
            if let Err(error) = self.run_control(name, seed) {
                break Err(error);
            }
            time_limit = (control_started.elapsed() * HANG_FACTOR).saturating_sub(started.elapsed());
            if time_limit.is_zero() {
                let hang = || json!({ "found": "the run never ends; without the bug it does" });
                break Ok(output.try_recv().map_or_else(|_| hang(), Option::unwrap_or_default));
            }
        };
        child.kill()?;
        child.wait()?;
        outcome
    }

    /// Whether the seed passes without the bug. Bugs with the same options share one control run.
    fn control_passes(&self, name: &'static str, seed: u64) -> io::Result<bool> {
        let options = Options { mutant: None, ..Options::hunting(seed, self.arguments.seconds, Some(name)) };
        let control = self.controls.lock().entry(format!("{options:?}")).or_default().clone();
        let mut control = control.lock();
        if let Some(passes) = *control {
            return Ok(passes);
        }
        let passes = self.run_control(name, seed)?;
        if !passes {
            eprintln!("{name}: seed {seed} also fails without the bug");
        }
        Ok(*control.insert(passes))
    }

    fn run_control(&self, name: &str, seed: u64) -> io::Result<bool> {
        Ok(self.command(name, seed)?.arg("--without").stdout(Stdio::null()).status()?.success())
    }

    /// This program, as the child process for one run.
    fn command(&self, name: &str, seed: u64) -> io::Result<Command> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["--hunt", name, "--seed", &seed.to_string()]);
        command.args(["--seconds", &self.arguments.seconds.to_string()]).stderr(Stdio::null());
        Ok(command)
    }
}
