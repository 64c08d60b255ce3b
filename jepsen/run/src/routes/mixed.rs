//! `fleetline-jepsen routes --mixed-fleet`: routes the telemetry of a fleet with odd devices to a webhook and to PostgreSQL.
//!
//! Meanwhile twins and routes change, devices are deleted, and leaders are killed. The good devices' messages must all arrive
//! while the odd devices still fail. Then the destinations are repaired, and each acknowledged message must be at one
//! destination or among its dead letters. A first run without odd devices measures the usual delay.
//!
//! The counts of an endpoint's status start at zero when a node starts, so the accounts don't use them.

mod accounts;
mod destinations;
mod fleet;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use clap::Args;
use fleetline_cli::Call;
use fleetline_local_cluster::LocalCluster;
use futures::future::try_join_all;
use http::Method;
use serde_json::{Value, json};
use tokio::task::{block_in_place, spawn_blocking};
use tokio::time::sleep;

use self::accounts::{Accounts, Endpoint, Found, Ledger};
use self::destinations::Destinations;
use self::fleet::{Device, SITES};
use super::{
    Options, Outcome, PARTITIONS, POLL_INTERVAL, STALL_TIMEOUT, START_TIME, binary_under_test, start_nodes,
};
use crate::devices::{Doors, Registry};
use crate::leaders;

/// How much odd devices may raise the good devices' 99th percentile of the delay.
const DELAY_FACTOR_MAX: f64 = 2.0;
const ROUTE_CHANGE_INTERVAL: Duration = Duration::from_secs(3);
const SELECT: &str = "$body.sender AS sender, $body.n AS n, $body.fault AS fault";

/// The options of the mixed fleet.
#[derive(Args)]
pub struct FleetOptions {
    /// Sends from devices of which 5 % are rejected, while twins and routes change and devices are deleted. It ignores
    /// `--messages`, `--rate` and `--restart-every`.
    #[arg(long)]
    pub(super) mixed_fleet: bool,
    /// The devices of the mixed fleet. Each sends one message per second.
    #[arg(long, default_value_t = 360, value_parser = clap::value_parser!(u32).range(20..=2000))]
    devices: u32,
    /// How long the mixed fleet sends.
    #[arg(long, default_value_t = 120, value_parser = clap::value_parser!(u32).range(2..=900))]
    seconds: u32,
    /// Checks only the accounts of the mixed fleet, and skips the run without odd devices.
    #[arg(long)]
    no_time_limits: bool,
    /// Starts the mixed fleet's nodes with this binary of an earlier release, 0.5.0 or later. When senders wait, the nodes are upgraded one by one.
    #[arg(long, value_name = "PATH", requires_all = ["mixed_fleet", "no_time_limits"])]
    pub(super) upgrade_from: Option<PathBuf>,
}

/// Runs the campaign, and returns its report.
pub(super) async fn run(options: &Options) -> Outcome<Value> {
    let usual = if options.fleet.no_time_limits { None } else { Some(run_fleet(options, false).await?) };
    let (mixed, killed_leaders) = run_fleet(options, true).await?;
    let factor = usual.as_ref().map(|(usual, _)| mixed.delay_ms_p99 / usual.delay_ms_p99);
    let is_valid = mixed.is_exact()
        && usual.as_ref().is_none_or(|(usual, _)| usual.is_exact())
        && factor.is_none_or(|factor| factor <= DELAY_FACTOR_MAX);
    Ok(json!({
        "verdict": if is_valid { "valid" } else { "invalid" },
        "mixed": mixed,
        "killed_leaders": killed_leaders,
        "without_odd_devices": usual.as_ref().map(|(usual, _)| usual),
        "killed_leaders_without_odd_devices": usual.as_ref().map(|(_, kills)| kills),
        "delay_factor": factor,
    }))
}

/// One run on a new cluster. Returns its accounts and the number of killed leaders.
async fn run_fleet(options: &Options, has_odd_devices: bool) -> Outcome<(Accounts, usize)> {
    eprintln!("a fleet {} odd devices …", if has_odd_devices { "with" } else { "without" });
    let destinations = Destinations::start().await?;
    let mut cluster = block_in_place(|| start_nodes(options))?;
    let doors = Doors::of(&mut cluster);
    let mut registry = Registry::new(&doors)?;
    let mut devices = Vec::new();
    for number in 0..options.fleet.devices {
        devices.push(Device::create(&doors, &mut registry, number, has_odd_devices).await?);
    }
    registry.insist(routing(&destinations, Endpoint::Hook)?).await?;

    let is_sent = Arc::new(AtomicBool::new(false));
    let (every, sent) = (Duration::from_secs_f64(options.every), is_sent.clone());
    let killer = async {
        if options.fleet.upgrade_from.is_some() {
            wait_for_waiting_senders(&mut Registry::new(&doors)?).await?;
            let binary = binary_under_test(options)?;
            cluster = spawn_blocking(move || upgrade(cluster, &binary, every)).await??;
        }
        spawn_blocking(move || kill_leaders(cluster, every, &sent)).await?
    };
    let sending = async {
        let sent = try_join_all(devices.into_iter().map(|device| device.run(options.fleet.seconds))).await;
        is_sent.store(true, Ordering::Relaxed);
        Ok(sent)
    };
    let changing = async { Ok(change_routes(&mut registry, &destinations, &is_sent).await) };
    // An error of the killer stops the nodes, and the devices would wait for them forever.
    let (sent, changed, (_cluster, kills)) = tokio::try_join!(sending, changing, killer)?;
    changed?;
    let ledger: Ledger = sent?.into_iter().flatten().collect();

    let before = settle(&mut registry, &destinations, &ledger, |now| now.missing_of_good_devices).await?;
    destinations.repair().await?;
    for endpoint in Endpoint::ALL {
        registry
            .insist(Call::new(Method::POST, &["routing", "endpoints", endpoint.name(), "resume"]))
            .await?;
    }
    let mut accounts = settle(&mut registry, &destinations, &ledger, |now| now.missing + now.waiting).await?;
    accounts.missing_of_good_devices = before.missing_of_good_devices;
    accounts.waited_for_repair = before.waiting;
    Ok((accounts, kills))
}

async fn wait_for_waiting_senders(registry: &mut Registry) -> Outcome<()> {
    let deadline = Instant::now() + STALL_TIMEOUT;
    while parked(registry).await?.1 == 0 {
        if Instant::now() > deadline {
            return Err("no sender waits, so the upgrade would show nothing".into());
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Restarts each node with this binary after a pause, and then raises the feature level.
fn upgrade(mut cluster: LocalCluster, binary: &Path, pause: Duration) -> Outcome<LocalCluster> {
    for place in 0..cluster.len() {
        std::thread::sleep(pause);
        let node = cluster.node(place);
        node.stop()?;
        node.set_binary(binary);
        node.start(&[])?;
        node.wait_ready()?;
        cluster.wait_replicated(cluster.len())?;
    }
    cluster.use_binary(binary);
    cluster.fleetline(&["cluster", "upgrade", "finish"])?;
    Ok(cluster)
}

/// Kills leaders until all messages are sent, and at least once.
fn kill_leaders(
    mut cluster: LocalCluster,
    every: Duration,
    is_sent: &AtomicBool,
) -> Outcome<(LocalCluster, usize)> {
    let stop = AtomicBool::new(false);
    let kills = leaders::kill_until(&mut cluster, every, &stop, |kills| {
        stop.store(kills > 0 && is_sent.load(Ordering::Relaxed), Ordering::Relaxed);
        kills % PARTITIONS
    })?;
    Ok((cluster, kills))
}

/// The request that stores the routes. The site without an endpoint of its own goes to `changing`.
fn routing(destinations: &Destinations, changing: Endpoint) -> Outcome<Call> {
    let routes = SITES.map(|(site, endpoint)| {
        json!({
            "name": format!("site-{site}"),
            "condition": format!("$twin.tags.site = '{site}'"),
            "endpointNames": [endpoint.unwrap_or(changing).name()],
            "select": SELECT,
        })
    });
    let mut setting = json!({ "routes": routes, "endpoints": {} });
    for endpoint in Endpoint::ALL {
        let mut definition = destinations.definition(endpoint);
        definition["startTime"] = json!(START_TIME);
        setting["endpoints"][endpoint.name()] = definition;
    }
    Ok(Call::new(Method::PUT, &["hub", "settings", "routing"]).json(&setting).if_match("*")?)
}

/// Moves one route from endpoint to endpoint until all messages are sent.
async fn change_routes(
    registry: &mut Registry,
    destinations: &Destinations,
    is_sent: &AtomicBool,
) -> Outcome<()> {
    for endpoint in [Endpoint::Db, Endpoint::Hook].into_iter().cycle() {
        sleep(ROUTE_CHANGE_INTERVAL).await;
        if is_sent.load(Ordering::Relaxed) {
            break;
        }
        // A node that lags behind refuses the change. That does no harm, because each version is valid.
        if let Err(error) = registry.insist(routing(destinations, endpoint)?).await {
            eprintln!("the routes were not changed: {error}");
        }
    }
    Ok(())
}

/// Takes the accounts until `open` is zero, or has stalled.
async fn settle(
    registry: &mut Registry,
    destinations: &Destinations,
    ledger: &Ledger,
    open: impl Fn(&Accounts) -> usize,
) -> Outcome<Accounts> {
    let mut progress = (usize::MAX, Instant::now());
    loop {
        let (mut found, waiting) = parked(registry).await?;
        found.extend(destinations.arrivals().await?);
        let accounts = Accounts { waiting, ..Accounts::of(ledger, &found) };
        if open(&accounts) < progress.0 {
            progress = (open(&accounts), Instant::now());
        }
        if progress.0 == 0 || progress.1.elapsed() > STALL_TIMEOUT {
            return Ok(accounts);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The dead letters of both endpoints, and the number of messages that wait for a retry.
async fn parked(registry: &mut Registry) -> Outcome<(Vec<Found>, usize)> {
    let (mut dead_letters, mut waiting) = (Vec::new(), 0);
    for endpoint in Endpoint::ALL {
        let first = Call::new(Method::GET, &["routing", "endpoints", endpoint.name(), "dead-letters"]);
        let mut next = Some(first.clone());
        while let Some(call) = next {
            let page = registry.insist(call).await?;
            for item in page["items"].as_array().into_iter().flatten() {
                if item["nextAttemptTime"].is_null() {
                    dead_letters.push(Found::of_event(&item["message"], endpoint, None));
                } else {
                    waiting += 1;
                }
            }
            next = page["next"].as_str().map(|id| first.clone().query("from", id));
        }
    }
    Ok((dead_letters, waiting))
}
