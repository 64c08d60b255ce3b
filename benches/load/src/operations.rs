//! Operations on a hub that has data: their duration, and their effect on devices.
//!
//! Each case has a hub of its own, real commands of the binary, and files that the kernel has forgotten, as those of a hub
//! that has run for weeks are.

use std::ffi::OsStr;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::Duration;

use fleetline_client::model::ClusterChange;
use fleetline_client::{Client, NodeId};
use rustix::fs::{Advice, fadvise};
use tokio::time::{Instant, sleep};

use crate::fleetline::{self, Cluster, partitions};
use crate::load::{Measured, Phases, Tally};
use crate::mqtt::dial::{self, Login};
use crate::mqtt::hub;
use crate::process::free_ports;
use crate::report::Line;
use crate::results::Moved;
use crate::{Arguments, Outcome, Report, System};

const STREAMS: &str = "backup-1KiB";
const DEVICES: &str = "backup-devices";
const PUBLISH: &str = "publish-beside-backup";
const DRAIN: &str = "drain-1KiB-r3";
const REPLACE: &str = "replace-4GiB-r3";
/// One partition, as large as retention lets it be. It takes 50 GiB of the disk, and runs only when it is named.
const REPLACE_FULL: &str = "replace-10GiB-r3-p1";
/// Records of 1 KiB: a GiB.
const RECORDS: u64 = 1 << 20;
/// Devices of a hub that has nothing else.
const DEVICE_COUNT: usize = 50_000;
/// Units a second that are published while a node is replaced, each of 55 records of 1 KiB.
const PUBLISHED: f64 = 50.0;
/// How often publishing with and without a backup take turns.
const ROUNDS: usize = 3;
/// The part of the disk's reading that a backup beside devices may take.
const RATE: f64 = 0.25;
const WARM_UP: Duration = Duration::from_secs(1);
/// How long a node may take until it lets a device in, or is empty.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(600);

/// Runs the cases that were asked for.
///
/// # Errors
/// When nobody reads the output.
pub async fn run(arguments: &Arguments, report: &mut Report) -> Outcome<()> {
    let only = [System::Fleetline];
    for (case, records, devices) in [(STREAMS, RECORDS, 1), (DEVICES, 0, DEVICE_COUNT)] {
        let restore_case = case.replace("backup", "restore");
        if arguments.wants(case) || arguments.wants(&restore_case) {
            for _ in arguments.turns(case, &only) {
                let (backup, restore) = match back_up(records, devices).await {
                    Ok((backup, restore)) => (Ok(backup), Ok(restore)),
                    Err(error) => (Err(error), Err("there is no backup".into())),
                };
                report.print(Line::moved(case, backup))?;
                report.print(Line::moved(&restore_case, restore))?;
            }
        }
    }
    if arguments.wants(PUBLISH) {
        for _ in arguments.turns(PUBLISH, &only) {
            report.print(Line::fair(PUBLISH, publish(arguments.duration()).await))?;
        }
    }
    if arguments.wants(DRAIN) {
        for _ in arguments.turns(DRAIN, &only) {
            report.print(Line::moved(DRAIN, drain().await))?;
        }
    }
    for (case, partitions, gib) in [(REPLACE, partitions(), 4), (REPLACE_FULL, 1, 10)] {
        if arguments.wants(case) && (case == REPLACE || arguments.only == case) {
            for _ in arguments.turns(case, &only) {
                report.print(Line::moved(case, replace(partitions, gib, arguments.duration()).await))?;
            }
        }
    }
    Ok(())
}

/// Runs a command of the binary to its end; how long it took.
pub async fn command(arguments: &[&OsStr]) -> Outcome<Duration> {
    let begun = Instant::now();
    let mut command = tokio::process::Command::new(fleetline::binary()?);
    let output = command.args(arguments).kill_on_drop(true).output().await?;
    if output.status.success() {
        Ok(begun.elapsed())
    } else {
        Err(String::from_utf8_lossy(&output.stderr).trim().to_owned().into())
    }
}

fn files(folder: &Path) -> Outcome<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() { found.extend(files(&path)?) } else { found.push(path) }
    }
    Ok(found)
}

/// Has the kernel forget what it holds of a folder's files; how many bytes they have.
pub(crate) fn forget(folder: &Path) -> Outcome<u64> {
    let mut bytes = 0;
    for path in files(folder)? {
        // A hub that runs may have removed it.
        let Ok(file) = File::open(path) else { continue };
        file.sync_all()?;
        fadvise(&file, 0, None, Advice::DontNeed)?;
        bytes += file.metadata()?.len();
    }
    Ok(bytes)
}

/// The raw read rate of the disk for a directory, in MiB per second.
fn disk_mib_per_s(folder: &Path) -> Outcome<f64> {
    let bytes = forget(folder)?;
    let begun = Instant::now();
    let mut buffer = vec![0; 1 << 20];
    for path in files(folder)? {
        let Ok(mut file) = File::open(path) else { continue };
        while file.read(&mut buffer)? > 0 {}
    }
    Ok(mib(bytes) / begun.elapsed().as_secs_f64())
}

fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

/// A hub of one node with records and devices.
async fn filled(records: u64, devices: usize) -> Outcome<(Cluster, Login)> {
    let mut cluster = fleetline::start(1, partitions(), &["--https-listen"]).await?;
    let https = cluster.listeners[0][0].parse()?;
    let (login, _) = hub::make_devices(&mut cluster, https, devices).await?;
    fleetline::fill(&cluster.client, 1024, records).await?;
    Ok((cluster, login))
}

/// Backs up a hub, and makes another one of it, which a device connects to.
async fn back_up(records: u64, devices: usize) -> Outcome<(Moved, Moved)> {
    let (mut cluster, login) = filled(records, devices).await?;
    let root = cluster.servers.root().to_owned();
    let place = root.join("backup");
    let data = root.join("restored");
    let context = cluster.context.clone();
    let disk = disk_mib_per_s(&root.join("n0"))?;
    forget(&root.join("n0"))?;
    let create = ["backup".as_ref(), "create".as_ref(), place.as_os_str(), "--context".as_ref()];
    let took = command(&[&create[..], &[context.as_os_str()]].concat()).await?;
    let bytes = forget(&place)?;
    let devices = if records == 0 { devices } else { 0 };
    let backup = Moved { bytes, devices, took, disk_mib_per_s: Some(disk), ..Moved::default() };
    let took = command(&["restore".as_ref(), place.as_os_str(), "--data".as_ref(), data.as_os_str()]).await?;
    let begun = Instant::now();
    let ports: Vec<String> = free_ports(4)?.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let options = ["--listen", "--peer-listen", "--ops-listen", "--mqtt-plain-listen"];
    let mut arguments = vec!["serve".to_owned(), "--data".to_owned(), data.display().to_string()];
    for (option, address) in options.iter().zip(&ports) {
        arguments.extend([(*option).to_owned(), address.clone()]);
    }
    cluster.servers.start(&fleetline::binary()?, arguments)?;
    let mqtt = ports[3].parse()?;
    let connect = login.connect(0)?;
    while let Err(error) = dial::tcp(mqtt, &connect).await {
        cluster.servers.check()?;
        if begun.elapsed() > OPERATION_TIMEOUT {
            return Err(error);
        }
        sleep(Duration::from_millis(10)).await;
    }
    let first_device = Some(begun.elapsed());
    Ok((backup, Moved { bytes, devices, took, first_device, ..Moved::default() }))
}

/// Publishes beside backups that take [`RATE`], and the 99th percentile without them in milliseconds.
async fn publish(duration: Duration) -> Outcome<(Measured, f64)> {
    let (mut cluster, _) = filled(RECORDS, 1).await?;
    let root = cluster.servers.root().to_owned();
    let rate = format!("{}MiB", (disk_mib_per_s(&root.join("n0"))? * RATE).ceil());
    let mut load = fleetline::load(&cluster.client, 100)?;
    load.closed(WARM_UP).await?;
    let half = load.closed(duration).await?.done() as f64 / duration.as_secs_f64() / 2.0;
    let mut calm = Tally::new()?;
    let mut busy = Tally::new()?;
    let context = cluster.context.as_os_str();
    for _ in 0..ROUNDS {
        calm.add(load.open(half, duration).await?)?;
        // One after the other, each from the beginning.
        let backups = async {
            loop {
                let place = tempfile::tempdir_in(&root)?;
                forget(&root.join("n0"))?;
                let create = ["backup".as_ref(), "create".as_ref(), place.path().as_os_str()];
                let with = ["--rate".as_ref(), rate.as_ref(), "--context".as_ref(), context];
                command(&[&create[..], &with[..]].concat()).await?;
            }
        };
        let beside: Tally = tokio::select! {
            biased;
            tally = load.open(half, duration) => tally?,
            ended = backups => return ended,
        };
        busy.add(beside)?;
    }
    let measured = Measured {
        per_s: busy.done() as f64 / (duration.as_secs_f64() * ROUNDS as f64),
        p50_ms: busy.millis(0.5),
        p99_ms: busy.millis(0.99),
        rss_mib: cluster.servers.rss_mib()?,
        errors: calm.errors().0 + busy.errors().0,
        ..Measured::default()
    };
    Ok((measured, calm.millis(0.99)))
}

/// Moves all that one of four nodes has to the others.
async fn drain() -> Outcome<Moved> {
    let mut cluster = fleetline::start(4, partitions(), &[]).await?;
    fleetline::fill(&cluster.client, 1024, RECORDS / 2).await?;
    let admin = cluster.client.admin();
    let nodes = admin.partitions().await?;
    let held = nodes.iter().map(|node| {
        let bytes: u64 = node.partitions.iter().flatten().map(|info| info.bytes).sum();
        (bytes, node.node.node)
    });
    let (bytes, node): (u64, NodeId) = held.max().ok_or("no nodes")?;
    forget(cluster.servers.root())?;
    let begun = Instant::now();
    admin.change(ClusterChange::Drain { node, fewer_replicas: true }).await?;
    wait_without(&cluster.client, node, || cluster.servers.check()).await?;
    Ok(Moved { bytes, took: begun.elapsed(), ..Moved::default() })
}

/// Waits until all partitions have three replicas, and none on this node; `check` says whether it makes sense.
async fn wait_without(client: &Client, node: NodeId, mut check: impl FnMut() -> Outcome<()>) -> Outcome<()> {
    let begun = Instant::now();
    while begun.elapsed() < OPERATION_TIMEOUT {
        check()?;
        let nodes = client.admin().partitions().await?;
        let infos = nodes.iter().flat_map(|node| {
            node.partitions.iter().flatten().filter(|info| info.leader == Some(node.node.node))
        });
        let whole = infos.filter(|info| info.voters.len() == 3 && !info.voters.contains(&node));
        if whole.filter(|info| info.learners.is_empty()).count() == client.partitions().len() {
            return Ok(());
        }
        sleep(Duration::from_millis(50)).await;
    }
    Err(format!("node {node} still has replicas").into())
}

/// The number of the node with this folder: whoever is faster joins first.
fn node_of(data: &Path) -> Outcome<NodeId> {
    let identity: serde_json::Value = serde_json::from_slice(&std::fs::read(data.join("node.json"))?)?;
    Ok(NodeId(identity["node"].as_u64().ok_or("node.json names no node")?))
}

/// Gives what a lost node had to a new one, while others publish.
async fn replace(partitions: u32, gib: u64, duration: Duration) -> Outcome<Moved> {
    let mut cluster = fleetline::start(3, partitions, &[]).await?;
    fleetline::fill(&cluster.client, 1024, gib * RECORDS).await?;
    let lost = node_of(&cluster.servers.root().join("n2"))?;
    let bytes = forget(&cluster.servers.root().join("n2"))?;
    let mut load = fleetline::load(&cluster.client, 1024)?;
    load.open(PUBLISHED, WARM_UP).await?;
    let calm = load.open(PUBLISHED, duration).await?;
    let token = cluster.client.admin().create_join_token(OPERATION_TIMEOUT, 0).await?;
    cluster.servers.kill(2)?;
    let begun = Instant::now();
    fleetline::join(&mut cluster.servers, 3, &token)?;
    let client = cluster.client.clone();
    let context = cluster.context.clone();
    let replacing = async {
        // The cluster has to see that one node is gone and the other one is there.
        let id = lost.0.to_string();
        let arguments = ["cluster", "replace", &id, "4", "--context"].map(AsRef::as_ref);
        while let Err(error) = command(&[&arguments[..], &[context.as_os_str()]].concat()).await {
            if begun.elapsed() > OPERATION_TIMEOUT {
                return Err(error);
            }
            sleep(Duration::from_millis(200)).await;
        }
        wait_without(&client, lost, || Ok(())).await?;
        Ok(begun.elapsed())
    };
    let mut busy = Tally::new()?;
    let mut replacing = std::pin::pin!(replacing);
    let took = loop {
        // Waits for the messages published at the end, however long that takes.
        let (tally, took) = tokio::join!(load.open(PUBLISHED, duration), async {
            tokio::time::timeout(duration, &mut replacing).await
        });
        let tally = tally?;
        let after = begun.elapsed().as_secs();
        let p99 = tally.millis(0.99);
        eprintln!("  after {after} s: publishing has a p99 of {p99} ms");
        busy.add(tally)?;
        if let Ok(took) = took {
            break took?;
        }
    };
    let publishing = Some((busy.millis(0.99), calm.millis(0.99)));
    Ok(Moved { bytes, took, publishing, ..Moved::default() })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All files count, those of folders within as well.
    #[test]
    fn files_are_found() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::create_dir(folder.path().join("in")).unwrap();
        std::fs::write(folder.path().join("a"), [0; 10]).unwrap();
        std::fs::write(folder.path().join("in/b"), [0; 32]).unwrap();
        assert_eq!(forget(folder.path()).unwrap(), 42);
        assert!(disk_mib_per_s(folder.path()).unwrap() > 0.0);
    }
}
