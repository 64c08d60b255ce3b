//! `fleetline-jepsen workflows`: starts numbered runs while nodes are killed, the network is partitioned and clocks jump.
//!
//! Records start most runs. Requests with an idempotency key start the others, and are repeated until they are accepted.
//! Each run draws a GUID, calls the campaign's web server, waits, and calls it again. A record's run also sends a command
//! to its device and patches its twin. The web server, the twins and the history must each show every run exactly once.
//!
//! Not here: how faults are chosen and injected (`schedule`, `world`).

mod calls;
mod definitions;
mod load;

use std::collections::BTreeMap;
use std::error::Error;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use clap::Args;
use fleetline_cli::{Call, Rest};
use fleetline_local_cluster::{ClusterOptions, LocalCluster, fleetline_binary};
use http::Method;
use serde::Serialize;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::{block_in_place, spawn_blocking};
use tokio::time::{sleep, timeout};

use super::{Asker, Doors, create};
use crate::leaders::watch_leaders;
use crate::nemesis::Nemesis;
use crate::network::CLIENTS;
use crate::read_back::connect;
use crate::schedule::Schedule;
use crate::setup::Ground;
use crate::timeline::Timeline;
use crate::world::World;
use calls::Receiver;
use load::Load;

const NODES: usize = 3;
const PARTITIONS: u32 = 6;
const APP: &str = "campaign";
const NEMESES: [Nemesis; 4] = [Nemesis::Kill, Nemesis::KillAll, Nemesis::Partition, Nemesis::Clock];
/// How long an acknowledgement may take, and how long no run may end after the faults.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// The options of the campaign.
#[derive(Args)]
pub struct Options {
    /// The number of runs.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..))]
    runs: u64,
    /// The runs that are started per second.
    #[arg(long, default_value_t = 300.0, value_parser = crate::positive)]
    rate: f64,
    /// The mean seconds between two rounds of faults.
    #[arg(long, default_value_t = 4.0, value_parser = crate::positive)]
    calm: f64,
    /// The faults, separated by commas. The verdict is `valid` only if each of them has happened.
    #[arg(long, value_delimiter = ',', value_enum, default_values_t = NEMESES)]
    nemesis: Vec<Nemesis>,
    /// Selects the schedule of faults.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// The binary under test. The default is the `fleetline` beside this program.
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
    /// The directory for the nodes' logs.
    #[arg(long, value_name = "DIR", default_value = "target/jepsen")]
    report: PathBuf,
}

/// The hub's own count of runs.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
struct History {
    live: u64,
    ended: u64,
    failed: u64,
    /// The records that triggers haven't read yet.
    lag: u64,
    unavailable_partitions: usize,
}

/// Runs the campaign, and returns its report. `outside` says why it has no namespaces of its own, if so.
///
/// # Errors
/// When a fault's tool is missing, the cluster doesn't start or recover, or a start is never acknowledged.
pub async fn run(options: Options, outside: Option<String>) -> Outcome<Value> {
    let mut ground = Ground::new(NODES, NODES, &options.nemesis, outside)?;
    if !ground.not_run.is_empty() {
        return Err(format!("{}; choose other faults with --nemesis", ground.not_run.join("; ")).into());
    }
    std::fs::create_dir_all(&options.report)?;
    let binary = options.binary.clone().map_or_else(fleetline_binary, Ok)?;
    let cluster =
        block_in_place(|| ground.start(binary, &ClusterOptions { nodes: NODES, partitions: PARTITIONS }))?;
    let (over, until_over) = watch::channel(false);
    let report = run_on(&options, &mut ground, cluster, &until_over).await;
    over.send_replace(true);
    for log in ground.logs() {
        std::fs::copy(&log, options.report.join(log.file_name().unwrap_or_default()))?;
    }
    report
}

async fn run_on(
    options: &Options,
    ground: &mut Ground,
    mut cluster: LocalCluster,
    over: &watch::Receiver<bool>,
) -> Outcome<Value> {
    cluster.write_endpoints()?;
    let doors = Doors::of(&mut cluster);
    let receiver =
        Receiver::start(if ground.network.is_some() { CLIENTS[0] } else { Ipv4Addr::LOCALHOST }).await?;
    let mut asker = Asker::new(&doors, None, 0)?;
    let signature = deploy(Rest::new(asker.hubs[0].clone()), &receiver.url, options.runs).await?;
    let client = connect(&doors.context).await?;
    let load = Load::new(options, &client, signature)?;
    for device in load.records_by_device().keys() {
        timeout(STALL_TIMEOUT, create(&mut asker, device)).await?;
    }

    let timeline = Arc::new(Timeline::new(0..PARTITIONS));
    for place in 0..NODES {
        let ops = cluster.node(place).addresses().ops;
        let timeline = timeline.clone();
        let over = over.clone();
        std::thread::spawn(move || watch_leaders(ops, &timeline, &over));
    }
    let mut world = World::new(ground, cluster, client, timeline.clone(), NODES);
    let schedule = Schedule {
        nemeses: options.nemesis.clone(),
        seed: options.seed,
        lasts: Duration::MAX,
        rounds: u32::MAX,
        calm: Duration::from_secs_f64(options.calm),
    };
    let stop = Arc::new(AtomicBool::new(false));
    let stop_faults = stop.clone();
    let faults = spawn_blocking(move || schedule.run(&mut world, &stop_faults).map(|()| world));
    let starting = async {
        let started = tokio::try_join!(load.send_records(), load.send_requests(&doors));
        stop.store(true, Ordering::Relaxed);
        started
    };
    let (started, ()) = tokio::join!(starting, load.send_heartbeats(&timeline, || faults.is_finished()));
    let world = faults.await??;
    started?;

    let completed_during_faults = receiver.count(options.runs).completed;
    let expected = History { ended: options.runs, ..History::default() };
    let history = wait_for_history(&mut asker, &expected).await?;
    if history != expected {
        show_unsuccessful_runs(&mut asker).await?;
    }
    let calls = receiver.count(options.runs);
    let wrong_devices = count_wrong_devices(&mut asker, &load).await?;
    let summary = timeline.summary();
    let count = |name| (name, summary.faults.iter().filter(|fault| fault.nemesis == name).count());
    let faults: BTreeMap<_, _> = options.nemesis.iter().map(|nemesis| count(nemesis.name())).collect();
    let verdict =
        if history != expected || !calls.is_exact() || wrong_devices > 0 || !world.complaints.is_empty() {
            "invalid"
        } else if completed_during_faults == 0 || faults.values().any(|count| *count == 0) {
            eprintln!("the campaign was too short for its faults: raise --runs, or lower --rate");
            "vacuous"
        } else {
            "valid"
        };
    Ok(json!({
        "verdict": verdict,
        "acknowledged": options.runs,
        "runs": calls,
        "history": history,
        "wrong_devices": wrong_devices,
        "complaints": world.complaints,
        "completed_during_faults": completed_during_faults,
        "faults": faults,
        "leader_changes": summary.leader_changes(),
        "seconds": timeline.now().as_secs(),
    }))
}

/// Deploys both workflows. Returns the query parameters that sign the URL of the request trigger.
async fn deploy(mut rest: Rest, url: &str, runs: u64) -> Outcome<BTreeMap<String, String>> {
    // The history must keep every run.
    let setting = json!({ "historyBytes": (1 << 30) + runs * 20_000 });
    rest.call(Call::new(Method::PUT, &["hub", "settings", "workflows"]).json(&setting).if_match("*")?)
        .await?;
    for (name, definition) in
        [("record", definitions::by_record(url)), ("request", definitions::by_request(url))]
    {
        let workflow = json!({ "properties": { "definition": definition } });
        rest.call(Call::new(Method::PUT, &["workflows", APP, name]).json(&workflow)).await?;
    }
    let mut signed = rest.call(load::trigger_call("listCallbackUrl")).await?.json()?;
    Ok(serde_json::from_value(signed["queries"].take())?)
}

async fn get(asker: &mut Asker, path: &[&str]) -> Outcome<Value> {
    let reply = timeout(STALL_TIMEOUT, asker.insist(|| Call::new(Method::GET, path))).await;
    Ok(reply.map_err(|_| format!("no node answers GET /{}", path.join("/")))?.json()?)
}

/// Waits until the history is as expected, or until no more runs end.
async fn wait_for_history(asker: &mut Asker, expected: &History) -> Outcome<History> {
    let mut progress = (0, Instant::now());
    loop {
        let status = get(asker, &["workflows", "$status"]).await?;
        let sum = |field: &str| -> Outcome<u64> {
            let counts =
                status["value"].as_array().into_iter().flatten().map(|workflow| workflow[field].as_u64());
            Ok(counts.sum::<Option<u64>>().ok_or_else(|| format!("the status has no {field}: {status}"))?)
        };
        let history = History {
            live: sum("live")?,
            ended: sum("ended")?,
            failed: sum("failed")?,
            lag: sum("lag")?,
            unavailable_partitions: status["unavailable"].as_array().map_or(0, Vec::len),
        };
        if history.ended > progress.0 {
            eprintln!("{history:?}");
            progress = (history.ended, Instant::now());
        }
        let has_failed = history.failed > 0 && history.ended >= expected.ended;
        if history == *expected || has_failed || progress.1.elapsed() > STALL_TIMEOUT {
            return Ok(history);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Prints the steps of a failed run and of a stuck run, because the cluster is deleted afterwards.
async fn show_unsuccessful_runs(asker: &mut Asker) -> Outcome<()> {
    for status in ["Failed", "Running"] {
        let list = || Call::new(Method::GET, &["workflows", "$runs"]).query("status", status);
        let runs = timeout(STALL_TIMEOUT, asker.insist(list)).await?.json()?;
        if let Some(id) = runs["value"][0]["name"].as_str() {
            let run = get(asker, &["workflows", "$runs", id]).await?;
            eprintln!("run {id}: {} {}", run["properties"], run["steps"]);
        }
    }
    Ok(())
}

/// Counts the devices that didn't get exactly one command and one twin patch for each of their records.
async fn count_wrong_devices(asker: &mut Asker, load: &Load) -> Outcome<u64> {
    let mut wrong = 0;
    for (device, records) in load.records_by_device() {
        let twin = get(asker, &["twins", &device]).await?;
        let commands = &twin["cloudToDeviceMessageCount"];
        let version = &twin["properties"]["desired"]["$version"];
        if *commands != records || *version != records + 1 {
            eprintln!(
                "{device} has sent {records} records, but has {commands} commands and desired version {version}"
            );
            wrong += 1;
        }
    }
    Ok(wrong)
}
