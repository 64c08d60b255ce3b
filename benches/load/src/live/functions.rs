//! The cost of functions: the first call of an app, calls of a running app, and records from the stream.

use std::path::PathBuf;
use std::time::Duration;

use fleetline_client::PartitionId;
use tokio::time::{Instant, sleep};

use super::apps::{self, GROUP, Job, Kind};
use super::http::Caller;
use super::hub::Hub;
use super::toolchain;
use crate::Outcome;
use crate::fleetline::{fill, partitions};
use crate::load::{Flight, Load, Measured, Shape, Tally, Target, run};
use crate::process::Servers;

/// Calls at a time.
const CALLS_IN_FLIGHT: usize = 32;
/// Bytes of a record.
const RECORD_BYTES: usize = 100;
/// Between two looks at how far a function has read.
const PROGRESS_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a function may take until its first batch.
const BEGIN_MAX: Duration = Duration::from_secs(120);
/// How long it runs before it is measured.
const WARM_UP: Duration = Duration::from_secs(1);

/// Starts of an app's worker that are measured.
fn starts(kind: Kind) -> usize {
    if kind == Kind::Wasm { 30 } else { 7 }
}

/// Records that wait for a function: more than it takes in seconds, so that it never waits.
fn backlog(kind: Kind, duration: Duration) -> u64 {
    let per_s = match kind {
        Kind::Wasm => 500_000,
        Kind::CSharp | Kind::Java | Kind::Go => 200_000,
        Kind::Python | Kind::Node => 100_000,
    };
    per_s * (duration + WARM_UP).as_secs().clamp(1, 10)
}

/// Builds an app, and starts a node that can run it. Returns the node and the app's folder.
async fn prepare(kind: Kind, job: Job, batch: usize) -> Outcome<(Hub, PathBuf)> {
    let mut servers = Servers::new()?;
    let folder = servers.root().join("app");
    let options = toolchain::install_worker(kind)?;
    apps::write(&folder, kind, job, batch)?;
    servers.environment.extend(toolchain::compile(&folder, kind, job)?);
    Ok((Hub::start_with(servers, &options).await?, folder))
}

/// The first call of an app of which no worker runs: each of a fresh app, as a deployment leaves it (its files
/// unpacked, its component compiled).
///
/// # Errors
/// When an app can't be deployed or called.
pub async fn cold(kind: Kind) -> Outcome<Measured> {
    let (mut hub, folder) = prepare(kind, Job::Hello, 1).await?;
    let mut tally = Tally::new()?;
    for number in 0..starts(kind) {
        let app = format!("cold-{number}");
        hub.deploy(&app, &folder).await?;
        let caller = Caller::new(hub.http, &format!("/apps/{app}/api/hello"));
        caller.connect().await?;
        let begun = Instant::now();
        caller.send(0).await?;
        tally.acknowledged(begun.elapsed());
    }
    Ok(Measured {
        p50_ms: tally.millis(0.5),
        p99_ms: tally.millis(0.99),
        rss_mib: hub.cluster.servers.rss_mib()?,
        ..Measured::default()
    })
}

/// Calls of an app that runs.
///
/// # Errors
/// When it can't be deployed, or no call succeeds.
pub async fn warm(kind: Kind, duration: Duration) -> Outcome<Measured> {
    let (mut hub, folder) = prepare(kind, Job::Hello, 1).await?;
    hub.deploy("warm", &folder).await?;
    let caller = Caller::new(hub.http, "/apps/warm/api/hello");
    let load = Load::new(0, duration, Flight::Eager);
    run(&load, Shape::single(CALLS_IN_FLIGHT), caller, &mut hub.cluster.servers).await
}

/// Records that a function takes from the stream in batches of that many, where enough of them wait.
///
/// # Errors
/// When it doesn't begin.
pub async fn trigger(kind: Kind, batch: usize, duration: Duration) -> Outcome<Measured> {
    let (mut hub, folder) = prepare(kind, Job::Take, batch).await?;
    let records = fill(&hub.cluster.client, RECORD_BYTES, backlog(kind, duration)).await?;
    hub.deploy("take", &folder).await?;
    let begun = Instant::now();
    while taken(&hub).await? == 0 {
        if begun.elapsed() > BEGIN_MAX {
            return Err("the function takes nothing".into());
        }
        sleep(PROGRESS_POLL_INTERVAL).await;
    }
    sleep(WARM_UP).await;
    let cpu_before = hub.cluster.servers.cpu_seconds()?;
    let begun = Instant::now();
    let before = taken(&hub).await?;
    let mut now = before;
    // With large batches, a short measurement can pass without a checkpoint. It then lasts until the next checkpoint.
    while now < records && begun.elapsed() < if now == before { BEGIN_MAX } else { duration } {
        sleep(PROGRESS_POLL_INTERVAL).await;
        now = taken(&hub).await?;
    }
    let seconds = begun.elapsed().as_secs_f64();
    let count = (now - before) as f64;
    let cpu = hub.cluster.servers.cpu_seconds()? - cpu_before;
    // Checkpoints also move past records whose invocations have failed.
    hub.check_no_failures("take").await?;
    if count == 0.0 {
        return Err(
            format!("the function took {before} records before it was measured, and none then").into()
        );
    }
    Ok(Measured {
        per_s: count / seconds,
        cpu_s_per_million: cpu / (count / 1e6),
        rss_mib: hub.cluster.servers.rss_mib()?,
        ..Measured::default()
    })
}

/// Records behind which the function's checkpoints stand.
async fn taken(hub: &Hub) -> Outcome<u64> {
    let mut taken = 0;
    for partition in (0..partitions()).map(PartitionId) {
        let checkpoint = hub.cluster.client.admin().checkpoint(partition, GROUP).await?;
        taken += checkpoint.next.map_or(0, |next| next.0);
    }
    Ok(taken)
}
