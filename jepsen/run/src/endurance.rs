//! The campaign `endurance`: very many messages under every kind of fault, while retention deletes the old ones.
//!
//! It has the cluster, the faults and the schedule of `run`, but keeps no history. A streaming checker follows each
//! partition (`load.rs`), and at the end every replica must still have the newest records.
//!
//! Not here: devices, twins and consumer groups, whose checkers need the complete history of `run`.

mod load;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use clap::{Args, value_parser};
use fleetline_checker::streaming::Counts;
use fleetline_client::model::{ClusterChange, ReadFrom};
use fleetline_client::{Client, Offset, PartitionId, ReceivedBatch};
use fleetline_local_cluster::{ClusterOptions, fleetline_binary};
use serde_json::{Value, json};
use tokio::task::{JoinHandle, JoinSet, block_in_place, spawn_blocking};
use tokio::time::sleep;

use crate::campaign::ROUND_MAX;
use crate::leaders::watch_world;
use crate::nemesis::Nemesis;
use crate::read_back::{PROGRESS_TIMEOUT, connect, ends, read_replica, wait_read};
use crate::schedule::Schedule;
use crate::setup::{self, Ground};
use crate::timeline::Timeline;
use crate::verdict::Reasons;
use crate::world::World;
use load::Load;

/// Each node has a replica of every partition.
const NODES: usize = 3;
/// Longer than any campaign, so that only the size limit deletes records.
const RETENTION_MS: u64 = 30 * 24 * 60 * 60 * 1000;
const SUPERVISE_INTERVAL: Duration = Duration::from_millis(500);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// The options of the campaign.
#[derive(Args)]
pub struct Options {
    /// The campaign ends once this many messages are acknowledged and each kind of fault has occurred.
    #[arg(long, default_value_t = 1_000_000_000, value_parser = value_parser!(u64).range(1..))]
    messages: u64,
    /// Messages per second that the producers offer, over all partitions.
    #[arg(long, default_value_t = 1_500_000, value_parser = value_parser!(u64).range(10_000..))]
    rate: u64,
    /// Partitions of the hub.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u32).range(1..=32))]
    partitions: u32,
    /// The retention size of each partition.
    #[arg(long, default_value_t = 64, value_parser = value_parser!(u64).range(4..=16_384))]
    retention_mib: u64,
    /// While the nodes' disk images together are larger than this, producers offer a twentieth of the rate.
    #[arg(long, default_value_t = 2800)]
    disk_mib: u64,
    /// Producers also slow down while no round of faults has ended for this long. The default is never.
    #[arg(long, value_name = "SECONDS")]
    slow_after: Option<u64>,
    /// The kinds of faults, separated by commas. The default is all kinds.
    #[arg(long, value_delimiter = ',', value_enum)]
    nemesis: Vec<Nemesis>,
    /// The mean time between two rounds of faults, in seconds.
    #[arg(long, default_value_t = 8.0, value_parser = crate::positive)]
    calm: f64,
    /// Repeats a schedule of faults. The default is a random seed.
    #[arg(long)]
    seed: Option<u64>,
    /// The binary under test. The default is the `fleetline` beside this program.
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
    /// The directory for summary.json and the nodes' logs.
    #[arg(long, value_name = "DIR", default_value = "target/endurance")]
    report: PathBuf,
    /// The directory for the nodes' disks. The default is the temporary directory.
    #[arg(long, value_name = "DIR")]
    pub scratch: Option<PathBuf>,
}

struct Endurance {
    options: Options,
    ground: Ground,
    client: Client,
    timeline: Arc<Timeline>,
    loads: Vec<Arc<Load>>,
    reasons: Reasons,
    disk_peak_mib: u64,
    /// How long the producers were slowed down.
    slowed: Duration,
    replicas_read: usize,
}

/// Runs the campaign and returns its report. `outside` says why there are no namespaces, and `stop` ends it early.
///
/// # Errors
/// When the cluster can't be started, or the report can't be written.
pub async fn run(options: Options, outside: Option<String>, stop: Arc<AtomicBool>) -> io::Result<Value> {
    std::fs::create_dir_all(&options.report)
        .map_err(|error| io::Error::other(format!("{}: {error}", options.report.display())))?;
    let wanted = if options.nemesis.is_empty() { setup::all() } else { options.nemesis.clone() };
    let mut ground = Ground::new(NODES, NODES, &wanted, outside)?;
    ground.not_run.iter().for_each(|line| eprintln!("not run: {line}"));
    if ground.nemeses.is_empty() {
        return Err(io::Error::other("none of the chosen faults can run on this machine"));
    }
    let seed = options.seed.unwrap_or_else(crate::random::new_seed);
    let binary = options.binary.clone().map_or_else(fleetline_binary, Ok)?;
    eprintln!("starting {NODES} nodes of {}, seed {seed}", binary.display());
    let partitions = options.partitions;
    let cluster = block_in_place(|| ground.start(binary, &ClusterOptions { nodes: NODES, partitions }))?;
    cluster.write_endpoints()?;
    let client = connect(&cluster.context()).await?;
    let bytes = options.retention_mib << 20;
    let retention =
        ClusterChange::Retention { time_ms: RETENTION_MS, bytes: Some(bytes), is_confirmed: true };
    client.admin().change(retention).await.map_err(io::Error::other)?;

    let timeline = Arc::new(Timeline::new(0..partitions));
    let mut world = World::new(&mut ground, cluster, client.clone(), timeline.clone(), NODES);
    let over = watch_world(&mut world);
    let rate = options.rate / u64::from(partitions);
    let load = |partition| Arc::new(Load::new(client.clone(), timeline.clone(), partition, bytes, rate));
    let loads = (0..partitions).map(PartitionId).map(load).collect();
    let reasons = Reasons::default();
    let mut campaign = Endurance {
        options,
        ground,
        client,
        timeline,
        loads,
        reasons,
        disk_peak_mib: 0,
        slowed: Duration::ZERO,
        replicas_read: 0,
    };
    if let Err(error) = campaign.drive(world, seed, stop).await {
        campaign.reasons.unknown.push(error.to_string());
    }
    over.send_replace(true);
    campaign.conclude(seed)
}

impl Endurance {
    async fn drive(&mut self, mut world: World, seed: u64, stop: Arc<AtomicBool>) -> io::Result<()> {
        let mut producers = JoinSet::new();
        let mut readers = JoinSet::new();
        for load in &self.loads {
            producers.spawn(load.clone().produce());
            readers.spawn(load.clone().read_newest());
            readers.spawn(load.clone().read_oldest());
            readers.spawn(load.clone().watch_retention());
        }
        let schedule = Schedule {
            nemeses: self.ground.nemeses.clone(),
            seed,
            lasts: Duration::MAX,
            rounds: u32::MAX,
            calm: Duration::from_secs_f64(self.options.calm),
        };
        let stopped = stop.clone();
        let rounds = spawn_blocking(move || (schedule.run(&mut world, &stopped), world));
        self.supervise(&rounds, &stop).await?;
        let (ended, mut world) = rounds.await?;
        self.reasons.invalid.append(&mut world.complaints);
        self.reasons.invalid.extend(ended.err());
        self.loads.iter().for_each(|load| load.stop.store(true, Ordering::Relaxed));
        while let Some(produced) = producers.join_next().await {
            produced??;
        }
        eprintln!("faults are over, reading the newest records from every replica");
        self.wait_for_readers().await?;
        readers.shutdown().await;
        self.wait_for_voters(&mut world).await?;
        self.read_replicas(&world.cluster.context()).await
    }

    /// Prints the progress, limits the use of disk space, and sets `stop` when the campaign has its answer.
    async fn supervise<T>(&mut self, rounds: &JoinHandle<T>, stop: &AtomicBool) -> io::Result<()> {
        let (mut printed, mut printed_at) = (0, Instant::now());
        let (mut faults, mut fault_at) = (0, Instant::now());
        while !rounds.is_finished() {
            sleep(SUPERVISE_INTERVAL).await;
            let disk_mib = self.ground.image_bytes() >> 20;
            self.disk_peak_mib = self.disk_peak_mib.max(disk_mib);
            let is_late = self.options.slow_after.is_some_and(|limit| fault_at.elapsed().as_secs() >= limit);
            let slowdown: u64 = if is_late || disk_mib > self.options.disk_mib { 20 } else { 1 };
            if slowdown > 1 {
                self.slowed += SUPERVISE_INTERVAL;
            }
            let rate = self.options.rate / u64::from(self.options.partitions) / slowdown;
            self.loads.iter().for_each(|load| load.rate.store(rate, Ordering::Relaxed));
            if self.has_anomaly() || self.unmet_goals().is_empty() {
                stop.store(true, Ordering::Relaxed);
            }
            let injected: u64 = self.timeline.fault_counts().values().sum();
            if injected > faults {
                (faults, fault_at) = (injected, Instant::now());
            } else if fault_at.elapsed() > ROUND_MAX + Duration::from_secs_f64(2.0 * self.options.calm) {
                return Err(io::Error::other("a round of faults doesn't end: a node or a tool hangs"));
            }
            if printed_at.elapsed() >= PROGRESS_INTERVAL {
                let acked = self.total(|counts| counts.acknowledged);
                eprintln!(
                    "{:6} s    {acked} acknowledged, {:.0}/s now, {} read twice, {} deleted, {disk_mib} MiB of disk{}",
                    self.timeline.now().as_secs(),
                    (acked - printed) as f64 / printed_at.elapsed().as_secs_f64(),
                    self.total(|counts| counts.reread),
                    self.total(|counts| counts.deleted),
                    if slowdown > 1 { ", slowed down" } else { "" },
                );
                (printed, printed_at) = (acked, Instant::now());
            }
        }
        Ok(())
    }

    /// Waits until the first read has reached the end of each partition, and until retention has run.
    async fn wait_for_readers(&self) -> io::Result<()> {
        for (load, end) in self.loads.iter().zip(ends(&self.client).await?) {
            let counts = || load.checker.lock().counts();
            let end = end.max(load.checker.lock().required().end);
            if !wait_read(|| self.has_anomaly() || counts().read >= end, || counts().read).await {
                self.check_end(load).await?;
                let text = format!("{} gives nothing from offset {} on", load.partition, counts().read);
                return Err(io::Error::other(text));
            }
            if end * load::RECORD_BYTES > self.options.retention_mib << 20 {
                wait_read(|| self.has_anomaly() || counts().deleted > 0, || 0).await;
            }
        }
        Ok(())
    }

    /// Waits for replicas that are still being rebuilt after the last fault.
    async fn wait_for_voters(&mut self, world: &mut World) -> io::Result<()> {
        let admin = self.client.admin();
        for load in &self.loads {
            let begun = Instant::now();
            loop {
                block_in_place(|| world.wait_ready())?;
                self.reasons.invalid.append(&mut world.complaints);
                if admin.partition(load.partition).await.is_ok_and(|info| info.voters.len() == NODES) {
                    break;
                }
                if begun.elapsed() > PROGRESS_TIMEOUT {
                    return Err(io::Error::other(format!("{} does not get {NODES} voters", load.partition)));
                }
                sleep(Duration::from_millis(200)).await;
            }
        }
        Ok(())
    }

    /// Finds out whether a read has stalled because the end of the partition is lost.
    async fn check_end(&self, load: &Load) -> io::Result<()> {
        let end = ends(&self.client).await?[load.partition.0 as usize];
        load.checker.lock().ends_at(end);
        Ok(())
    }

    async fn read_replicas(&mut self, context: &Path) -> io::Result<()> {
        for node in self.client.admin().metadata().await.map_err(io::Error::other)?.nodes {
            for load in &self.loads {
                if self.has_anomaly() {
                    return Ok(());
                }
                let required = load.checker.lock().required();
                let span = (ReadFrom::Offset(Offset(required.start)), required.end);
                let take = |batch: &ReceivedBatch| load.reread(batch);
                match read_replica(context, node.node, load.partition, span, &self.timeline, take).await {
                    Ok(has_replica) => self.replicas_read += usize::from(has_replica),
                    Err(why) => {
                        self.reasons.unknown.push(format!("{} on {}: {why}", load.partition, node.node));
                        self.check_end(load).await?;
                    }
                }
            }
        }
        Ok(())
    }

    fn total(&self, count: impl Fn(Counts) -> u64) -> u64 {
        self.loads.iter().map(|load| count(load.checker.lock().counts())).sum()
    }

    fn has_anomaly(&self) -> bool {
        self.loads.iter().any(|load| load.checker.lock().anomaly().is_some())
    }

    /// The goals that must still be met before the campaign can end.
    fn unmet_goals(&self) -> Vec<String> {
        let faults = self.timeline.fault_counts();
        let kinds = self.ground.nemeses.iter().map(|nemesis| nemesis.name());
        let missing: Vec<&str> = kinds.filter(|kind| !faults.contains_key(kind)).collect();
        let mut unmet = Vec::new();
        if !missing.is_empty() {
            unmet.push(format!("these faults did not occur: {}", missing.join(", ")));
        }
        let acked = self.total(|counts| counts.acknowledged);
        if acked < self.options.messages {
            unmet.push(format!("only {acked} of {} messages were acknowledged", self.options.messages));
        }
        unmet
    }

    /// Decides the verdict, and writes the summary and the nodes' logs.
    fn conclude(&self, seed: u64) -> io::Result<Value> {
        let mut reasons = self.reasons.clone();
        reasons.vacuous.extend(self.unmet_goals());
        for load in &self.loads {
            let (partition, checker) = (load.partition, load.checker.lock());
            if let Some(anomaly) = checker.anomaly() {
                reasons.invalid.push(format!("{partition}: {anomaly}"));
            } else if !checker.is_verified() {
                reasons.unknown.push(format!("{partition} was not fully checked: {:?}", checker.counts()));
            } else if checker.counts().deleted == 0 {
                reasons.vacuous.push(format!("retention deleted nothing from {partition}"));
            }
        }
        let replicas = NODES * self.loads.len();
        if self.replicas_read < replicas {
            reasons.unknown.push(format!("only {} of {replicas} replicas were read", self.replicas_read));
        }
        let checker_bytes: usize = self.loads.iter().map(|load| load.checker.lock().memory_bytes()).sum();
        let report = json!({
            "verdict": reasons.verdict(),
            "reasons": reasons,
            "acked": self.total(|counts| counts.acknowledged),
            "unknown": self.total(|counts| counts.unknown),
            "failed": self.total(|counts| counts.failed),
            "read_twice": self.total(|counts| counts.reread),
            "deleted_by_retention": self.total(|counts| counts.deleted),
            "replicas_read": self.replicas_read,
            "faults": self.timeline.fault_counts(),
            "not_run": self.ground.not_run,
            "seed": seed,
            "seconds": self.timeline.now().as_secs(),
            "slowed_seconds": self.slowed.as_secs(),
            "checker_bytes": checker_bytes,
            "disk_peak_mib": self.disk_peak_mib,
        });
        let summary = json!({ "result": report, "timeline": self.timeline.summary() });
        std::fs::write(self.options.report.join("summary.json"), summary.to_string())?;
        self.ground.copy_logs(&self.options.report)?;
        Ok(report)
    }
}
