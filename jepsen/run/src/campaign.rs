//! A campaign from beginning to end: cluster, clients, faults, then everything is healed, read back from every replica,
//! and checked. The episodes follow (`episodes.rs`).

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use fleetline_client::{Client, PartitionId};
use fleetline_local_cluster::{ClusterOptions, LocalCluster, fleetline_binary, follow, look_on, member};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::account::{Findings, Reading};
use crate::devices::{self, DEVICES, Doors, QuicCounts};
use crate::episodes::{Episode, Episodes, Played};
use crate::groups::GroupWorkload;
use crate::leaders::watch_world;
use crate::load::{Group, JOURNALLED, Progress, Shared, follow_bulk, send, send_journalled};
use crate::mixed::Mixed;
use crate::nemesis::Nemesis;
use crate::observer::{Demands, Observer};
use crate::pause::Pause;
use crate::read_back::{PROGRESS_TIMEOUT, connect, ends, read_replicas, verify, wait_read};
use crate::report::About;
use crate::schedule::Schedule;
use crate::setup::Ground;
use crate::timeline::{Summary, Timeline};
use crate::verdict::{Quic, Reasons};
use crate::world::World;

/// The longest that one round of faults can take, with healing and recovery.
pub const ROUND_MAX: Duration = Duration::from_secs(15 * 60);
/// How long the observer may take to see everything once, and the hub to recover after the last round.
const OBSERVED_WITHIN: Duration = Duration::from_secs(300);
/// Journalled sends of a campaign, at the most: a history of some million operations fits into memory.
const JOURNALLED_MAX: u64 = 300_000;
/// Journalled sends a second, at the most.
const JOURNALLED_RATE: u64 = 200;

/// The parameters of a campaign.
#[derive(Clone, Debug)]
pub struct Campaign {
    /// How long the rounds of faults go on.
    pub lasts: Duration,
    /// How long the episodes go on afterwards.
    pub episodes_last: Duration,
    /// Which episodes may run.
    pub episodes: Vec<Episode>,
    /// At most so many rounds of faults.
    pub rounds: u32,
    /// The mean time between two rounds of faults.
    pub calm: Duration,
    /// Repeats the schedule.
    pub seed: u64,
    /// The allowed faults.
    pub nemeses: Vec<Nemesis>,
    /// Why this runs outside of namespaces, if it does.
    pub outside: Option<String>,
    /// Nodes of the cluster.
    pub nodes: usize,
    /// Replicas of each partition.
    pub replicas: usize,
    /// Partitions of the hub.
    pub partitions: u32,
    /// The binary under test.
    pub binary: Option<PathBuf>,
    /// The release that a minority of the nodes runs, if any.
    pub old_binary: Option<PathBuf>,
    /// Whether the checks that depend on the machine's speed apply.
    pub has_time_limits: bool,
    /// Records a second over all partitions.
    pub rate: u64,
    /// Whether a function counts the records.
    pub functions: bool,
    /// Bytes of a record.
    pub bytes: usize,
    /// Where the history and the nodes' logs go.
    pub report: PathBuf,
}

/// The results of a campaign.
pub struct Shown {
    /// The timeline of events.
    pub summary: Summary,
    /// The violations in the records.
    pub findings: Findings,
    /// Against `valid`.
    pub reasons: Reasons,
    /// (acknowledged, unknown, failed) records.
    pub totals: (u64, u64, u64),
    /// The number of operations that the checker examined, and its report.
    pub checked: (usize, String),
    /// Nemeses without their tools.
    pub not_run: Vec<String>,
    /// Replicas that were read back completely.
    pub replicas_read: usize,
    /// What the QUIC devices achieved. They don't run in the episodes.
    pub quic: Quic,
    /// The results of the episodes.
    pub played: Played,
}

impl Shown {
    /// The longest pause of the rounds and the episodes.
    pub fn longest_pause(&self) -> Option<&Pause> {
        self.summary.longest_pause.iter().chain(&self.played.longest_pause).max_by_key(|pause| pause.ms)
    }
}

impl Campaign {
    /// The campaign's description for a report.
    pub fn about(&self) -> About {
        let option = |name: &str, values: Vec<String>| {
            if values.is_empty() { String::new() } else { format!(" --{name} {}", values.join(",")) }
        };
        let nemeses =
            option("nemesis", self.nemeses.iter().map(|nemesis| nemesis.name().to_owned()).collect());
        let episodes = option("episode", self.episodes.iter().map(|episode| episode.name()).collect());
        let functions = if self.functions { " --functions" } else { "" };
        let old =
            option("old-binary", self.old_binary.iter().map(|path| path.display().to_string()).collect());
        let limits = if self.has_time_limits { "" } else { " --no-time-limits" };
        let minutes = (self.lasts + self.episodes_last).as_secs_f64() / 60.0;
        let calm = self.calm.as_secs_f64();
        let Campaign { seed, nodes, replicas, partitions, rate, bytes, .. } = self;
        About {
            command: format!(
                "fleetline-jepsen run --minutes {minutes} --seed {seed} --nodes {nodes} --replicas {replicas} --partitions {partitions} \
                 --rate {rate} --bytes {bytes} --calm {calm}{functions}{old}{limits}{nemeses}{episodes}"
            ),
            conditions: format!(
                "{nodes} nodes on one machine, {partitions} partitions with {replicas} replicas, acknowledged once a \
                 majority has synced; {rate} records of {bytes} bytes a second offered; faults for {minutes:.1} minutes, \
                 with about {calm} s of calm between them."
            ),
        }
    }

    /// Runs it. `stop` ends the faults early.
    ///
    /// # Errors
    /// When the cluster can't be started.
    pub async fn run(&self, stop: Arc<AtomicBool>) -> io::Result<Shown> {
        let mut shown = if self.nemeses.is_empty() {
            Shown {
                summary: Timeline::new([]).summary(),
                findings: Findings::default(),
                reasons: Reasons::default(),
                totals: (0, 0, 0),
                checked: (0, String::new()),
                not_run: Vec::new(),
                replicas_read: 0,
                quic: Quic::default(),
                played: Played::default(),
            }
        } else {
            self.run_rounds(stop.clone()).await?
        };
        if !self.episodes.is_empty() {
            self.run_episodes(&mut shown, stop).await?;
        }
        Ok(shown)
    }

    fn demands(&self) -> io::Result<Demands> {
        Ok(Demands {
            binary: self.binary.clone().map_or_else(fleetline_binary, Ok)?,
            replicas: self.replicas.min(self.nodes),
            has_time_limits: self.has_time_limits,
        })
    }

    async fn run_episodes(&self, shown: &mut Shown, stop: Arc<AtomicBool>) -> io::Result<()> {
        let episodes = Episodes {
            wanted: self.episodes.clone(),
            lasts: self.episodes_last,
            seed: self.seed,
            nodes: self.nodes,
            demands: self.demands()?,
            old_binary: self.old_binary.clone(),
            report: self.report.clone(),
            outside: self.outside.clone(),
        };
        let playing = tokio::task::spawn_blocking(move || episodes.run(&stop));
        let played = timeout(self.episodes_last + ROUND_MAX, playing).await;
        let played = played
            .map_err(|_| io::Error::other("the last episode doesn't end: a node or a tool hangs"))??;
        if self.nemeses.is_empty() && played.effects.is_empty() {
            shown.reasons.vacuous.push("no episode took effect".to_owned());
        }
        shown.reasons.invalid.extend(played.invalid.iter().cloned());
        shown.not_run.extend(played.not_run.iter().cloned());
        shown.played = played;
        Ok(())
    }

    async fn run_rounds(&self, stop: Arc<AtomicBool>) -> io::Result<Shown> {
        let ground = Ground::new(self.nodes, self.replicas, &self.nemeses, self.outside.clone())?;
        ground.not_run.iter().for_each(|line| eprintln!("not run: {line}"));
        let binary = self.old_binary.clone().unwrap_or(self.demands()?.binary);
        let options = ClusterOptions { nodes: self.nodes, partitions: self.partitions };
        eprintln!("starting {} nodes of {}", self.nodes, binary.display());
        let cluster = tokio::task::block_in_place(|| ground.start(binary, &options))?;
        let shown = self.on(ground, cluster, stop).await;
        if let Ok(shown) = &shown {
            shown.reasons.invalid.iter().for_each(|line| eprintln!("INVALID: {line}"));
            shown.reasons.unknown.iter().for_each(|line| eprintln!("UNKNOWN: {line}"));
            shown.reasons.vacuous.iter().for_each(|line| eprintln!("VACUOUS: {line}"));
        }
        shown
    }

    async fn on(
        &self,
        mut ground: Ground,
        mut cluster: LocalCluster,
        stop: Arc<AtomicBool>,
    ) -> io::Result<Shown> {
        let demands = self.demands()?;
        let mut mixed = self.old_binary.is_some().then(|| Mixed::new(&demands.binary));
        if let Some(mixed) = &mut mixed {
            tokio::task::block_in_place(|| mixed.upgrade_majority(&mut cluster))?;
        }
        cluster.write_endpoints()?;
        let context = cluster.context();
        let timeline =
            Arc::new(Timeline::new((0..self.partitions).filter(|partition| *partition != DEVICES.0)));
        let doors = Doors::of(&mut cluster);
        let load = Load::start(self, connect(&context).await?, timeline.clone(), &doors).await?;
        if self.functions {
            devices::functions::start(&load.shared.client, &doors).await.map_err(io::Error::other)?;
        }
        // Only this partition may have records that no sender has counted.
        let observer = Observer::start(&mut cluster, &demands, vec![DEVICES], self.partitions)?;
        wait_until(|| observer.missing().is_none()).await;
        let mut world =
            World::new(&mut ground, cluster, load.shared.client.clone(), timeline.clone(), self.replicas);
        world.journal = load.shared.journal.clone();
        world.observer = Some(observer);
        world.mixed = mixed;
        let over = watch_world(&mut world);
        let schedule = Schedule {
            nemeses: ground.nemeses.clone(),
            seed: self.seed,
            lasts: self.lasts,
            rounds: self.rounds,
            calm: self.calm,
        };
        let rounds = tokio::task::spawn_blocking(move || {
            let ended = schedule.run(&mut world, &stop);
            (world, ended)
        });
        let time_limit = self.lasts + ROUND_MAX;
        if timeout(time_limit, self.show_progress(&load, &rounds)).await.is_err() {
            return Err(io::Error::other("the last round of faults doesn't end: a node or a tool hangs"));
        }
        let (mut world, ended) = rounds.await.map_err(io::Error::other)?;
        let mut reasons = Reasons::default();
        if let Some(observer) = world.observer.take() {
            let is_settled = ended.is_err() || wait_until(|| observer.is_settled()).await;
            reasons = observer.finish(&self.report.join("observations.json"));
            reasons.unknown.extend((!is_settled).then(|| "the hub isn't seen to recover".to_owned()));
        }
        reasons.invalid.extend(ended.err());
        eprintln!("faults are over, reading everything back");
        let mut shown = load.finish(self, &doors, &timeline, reasons).await?;
        shown.reasons.invalid.extend(world.complaints.iter().cloned());
        shown.not_run = ground.not_run.clone();
        over.send_replace(true);
        ground.copy_logs(&self.report)?;
        let faults = shown.summary.faults.len() as u64;
        let leader_changes = (self.nodes > 1).then(|| shown.summary.leader_changes());
        shown.reasons.need(shown.totals.0, faults, leader_changes);
        shown.reasons.need_quic(shown.quic);
        Ok(shown)
    }

    async fn show_progress<T>(&self, load: &Load, rounds: &JoinHandle<T>) {
        let mut last = 0;
        let mut reported_at = Instant::now();
        while !rounds.is_finished() {
            sleep(Duration::from_millis(100)).await;
            if reported_at.elapsed() >= Duration::from_secs(10) {
                let (acked, unknown, _) = load.shared.account.lock().totals();
                let rate = (acked - last) as f64 / reported_at.elapsed().as_secs_f64();
                let at = load.shared.timeline.now().as_secs();
                eprintln!("{at:6} s    {acked} acknowledged, {rate:.0}/s now, {unknown} unknown");
                (last, reported_at) = (acked, Instant::now());
            }
        }
    }
}

/// Waits for the observer. Returns whether `done` came in time.
async fn wait_until(done: impl Fn() -> bool) -> bool {
    let begun = Instant::now();
    while !done() {
        if begun.elapsed() > OBSERVED_WITHIN {
            return false;
        }
        sleep(Duration::from_millis(500)).await;
    }
    true
}

/// All clients at work.
struct Load {
    shared: Shared,
    senders: Vec<JoinHandle<Result<(), String>>>,
    devices: Vec<JoinHandle<()>>,
    topics: devices::Topics,
    quic: Arc<QuicCounts>,
    followers: Vec<JoinHandle<Reading>>,
    others: Vec<JoinHandle<()>>,
    read: Arc<Progress>,
    group: Arc<Group>,
    groups: GroupWorkload,
    stop_sending: watch::Sender<bool>,
    stop_reading: watch::Sender<bool>,
}

impl Load {
    async fn start(
        campaign: &Campaign,
        client: Client,
        timeline: Arc<Timeline>,
        doors: &Doors,
    ) -> io::Result<Load> {
        let (stop_sending, stop) = watch::channel(false);
        let (stop_reading, reading) = watch::channel(false);
        let (account, journal) = Default::default();
        let shared = Shared {
            client: client.clone(),
            account,
            timeline: timeline.clone(),
            journal,
            https_journal: Default::default(),
            stop,
            pause: devices::pause(campaign.lasts),
        };
        let quic = Arc::default();
        // First: making them takes long on a machine that is busy with the others.
        let work = timeout(PROGRESS_TIMEOUT, devices::start(&shared, doors, campaign.lasts, &quic)).await;
        let work = work.map_err(|_| io::Error::other("no devices could be made over HTTPS"))?;
        let (devices, topics) = work.map_err(io::Error::other)?;
        let partitions = campaign.partitions;
        let bulk = || (DEVICES.0 + 1..partitions).map(PartitionId);
        let rate = (campaign.rate / bulk().count().max(1) as u64).max(1);
        let mut senders: Vec<_> = bulk()
            .map(|partition| tokio::spawn(send(shared.clone(), partition, rate, campaign.bytes)))
            .collect();
        let rate = (JOURNALLED_MAX / 2 / campaign.lasts.as_secs().max(1)).clamp(1, JOURNALLED_RATE / 2);
        for device in ["north", "south"] {
            senders.push(tokio::spawn(send_journalled(shared.clone(), device.to_owned(), rate)));
        }
        let read = Arc::new(Progress::new(partitions));
        let all = (0..partitions).map(PartitionId);
        let follow_one = |partition| {
            tokio::spawn(follow_bulk(
                client.clone(),
                partition,
                read.clone(),
                timeline.clone(),
                reading.clone(),
            ))
        };
        let followers = all.map(follow_one).collect();
        let group = Arc::new(Group { progress: Progress::new(partitions), skipped: Default::default() });
        let journal = || shared.journal.clone();
        let mut others: Vec<_> = (0..2)
            .map(|_| tokio::spawn(member(client.clone(), group.clone(), journal(), reading.clone())))
            .collect();
        others.push(tokio::spawn(follow(client.clone(), JOURNALLED, journal(), reading.clone())));
        let pause = Duration::from_millis(500);
        others.push(tokio::spawn(look_on(client.clone(), journal(), pause, reading)));
        let groups = GroupWorkload::start(&shared, doors).await?;
        Ok(Load {
            shared,
            senders,
            devices,
            topics,
            quic,
            followers,
            others,
            read,
            group,
            groups,
            stop_sending,
            stop_reading,
        })
    }

    /// Ends the senders, waits until everything is read, and checks it.
    async fn finish(
        self,
        campaign: &Campaign,
        doors: &Doors,
        timeline: &Timeline,
        mut reasons: Reasons,
    ) -> io::Result<Shown> {
        self.stop_sending.send_replace(true);
        for sender in self.senders {
            reasons.unknown.extend(sender.await.map_err(io::Error::other)?.err());
        }
        // The next steps move leaders, to read from each node.
        let summary = timeline.summary();
        for device in self.devices {
            device.await.map_err(io::Error::other)?;
        }
        reasons.invalid.extend(self.topics.verify().await);
        reasons.unknown.extend(devices::drain(&self.shared, doors).await.err());
        self.groups.finish(&campaign.report, &mut reasons).await?;
        let client = &self.shared.client;
        let ends = ends(client).await?;
        let read = wait_read(|| self.read.reached(&ends), || self.read.total()).await;
        let grouped = wait_read(|| self.group.progress.reached(&ends), || self.group.progress.total()).await;
        self.stop_reading.send_replace(true);
        let mut readings = Vec::new();
        for follower in self.followers {
            readings.push(follower.await.map_err(io::Error::other)?);
        }
        for other in self.others {
            other.await.map_err(io::Error::other)?;
        }
        if !read {
            reasons.unknown.push(format!("not everything could be read: {ends:?} are the ends"));
        }
        if !grouped {
            reasons.invalid.push("the consumer group doesn't get to the end".to_owned());
        }
        let skipped = self.group.skipped.load(Ordering::Relaxed);
        if skipped > 0 {
            reasons.invalid.push(format!("the consumer group was not given {skipped} records"));
        }
        let account = self.shared.account.lock().verify(&readings);
        if read && !account.clean() {
            reasons.invalid.extend(account.texts.iter().cloned());
        }
        if campaign.functions {
            match devices::functions::verify(client, doors, &ends).await {
                Ok(wrong) => reasons.invalid.extend(wrong),
                Err(why) => reasons.invalid.push(why),
            }
        }
        let replicas_read =
            if read { read_replicas(&doors.context, &readings, timeline, &mut reasons).await? } else { 0 };
        let end = ends[DEVICES.0 as usize];
        devices::verify_https(&self.shared, end, &campaign.report, &mut reasons).await?;
        let checked = verify(client, &self.shared.journal, ends[0], &campaign.report, &mut reasons).await?;
        // The timeline counts the journalled ones too.
        let (_, unknown, failed) = self.shared.account.lock().totals();
        let totals = (summary.seconds.iter().map(|second| second.acked).sum(), unknown, failed);
        Ok(Shown {
            summary,
            findings: account,
            reasons,
            totals,
            checked,
            not_run: Vec::new(),
            replicas_read,
            quic: Quic {
                acked: self.quic.acked.load(Ordering::Relaxed),
                address_changes: self.quic.address_changes.load(Ordering::Relaxed),
            },
            played: Played::default(),
        })
    }
}
