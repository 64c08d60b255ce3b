//! Episodes: sequences of disk and clock faults on real ext4, nodes that half work, changes of the cluster's shape, and
//! mistakes of an operator.
//!
//! ```text
//!   episodes ─┬─ scripts: disk and clock faults, a second fault during the repair ── segments, intercept
//!             ├─ operations: nodes that half work, membership and zones
//!             ├─ mistakes: wrong options, tokens, directories, commands and addresses ── does the hub heal?
//!             ├─ outdated: settings change while the control log doesn't reach a leader
//!             ├─ connections: bursts, freezes and cut links ── long-lived devices: are they reachable and up to date?
//!             └─ testbed: nodes, disks, operator ─┬─ clients ── ledger: is anything lost?
//!                                                 └─ observer: are devices served, is health truthful?
//! ```
//! They run after the rounds of a campaign, on clusters of their own, because they may renumber offsets and destroy records,
//! which a history can't express. After each episode, everything is read back from every node. A cluster serves several
//! episodes, so each meets what the earlier ones have left. After a violation the campaign continues with a new cluster.

mod clients;
mod connections;
mod intercept;
mod ledger;
mod mistakes;
mod operations;
mod outdated;
mod scripts;
mod segments;
mod testbed;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use clap::ValueEnum;
use fleetline_checker::operations::Fault;
use fleetline_client::PartitionId;
use serde::Serialize;

use self::ledger::PARTITIONS;
use self::testbed::{Shape, Testbed, WAIT_LIMIT, failure};
use crate::account::Findings;
use crate::clocks;
use crate::disks::Disk;
use crate::network::Network;
use crate::observer::{Demands, Observer};
use crate::pause::Pause;
use crate::random::Random;

/// A cluster is replaced after so many episodes, which keeps the read after each of them short.
const EPISODES_OF_A_CLUSTER: u32 = 6;
/// So many episodes of operations alternate with as many others, so that a short campaign has both.
const EPISODES_OF_A_KIND: usize = 3;
/// Episodes that have this much time begin with all mistakes. A default campaign of 15 minutes gives them so much.
const TIME_FOR_ALL_MISTAKES: Duration = Duration::from_secs(10 * 60);

/// A sequence of faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Episode {
    /// A node's thin pool is full, so a sync fails. The node restarts, and later it is rebooted or loses power.
    FailedSync,
    /// The same on all nodes at once.
    FailedSyncAll,
    /// One node or all nodes are killed between a write and its sync. They restart, and then lose power.
    UnsyncedKill,
    /// One sync of the state store fails. In a cluster, another node is down meanwhile.
    StateSync,
    /// A bit flips in the newest or an older segment, after an orderly stop or a kill.
    FlippedBit,
    /// The same with a segment that has lost its last write of a record.
    DroppedWrite,
    /// The same with a block that can't be read.
    UnreadableBlock,
    /// Several starts in a row are killed, lose power, fail to sync or fail to listen.
    BrokenStarts,
    /// An old disk image is started several times, while the only other node with the newest records is down.
    OldImage,
    /// A node loses its log and state, and is refilled.
    Refill,
    /// A snapshot is sent slowly while retention runs, and its sender or receiver is killed.
    SlowSnapshot,
    /// A node is killed while it installs a snapshot. The other nodes are lost, and it is recovered.
    Survivor,
    /// The control log doesn't reach the leader of all partitions, while limits are raised and an alarm rule is added.
    OutdatedLeader,
    /// All clocks step ahead by months and back. Tokens must be validated against the new time within two minutes.
    ClockStep,
    /// The syncs of a leader don't return.
    StalledDisk,
    /// Each sync of a leader takes 0.5 or 6 seconds.
    SlowSyncs,
    /// A leader's disk has less free space than its reserve.
    FullDisk,
    /// A leader is frozen for almost a minute.
    FrozenNode,
    /// The control group's leader and one other node can't reach each other.
    CutLink,
    /// Each sync of every node takes 0.3 or 1 second. Leaders must not keep moving.
    SlowSyncsAll,
    /// A round trip between any two nodes takes 300 or 600 ms. Leaders must not keep moving.
    DistantNodes,
    /// A dead node is decommissioned with `--force`, and a new node joins a minute later.
    RemovedNode,
    /// A node joins in a third zone. The replicas must spread, and then the largest zone is lost.
    NewZone,
    /// The replication factor changes, and changes back.
    ReplicationFactor,
    /// A leader is put into maintenance, and restarted.
    Maintenance,
    /// Devices stay connected over MQTT and AMQP, and get patches, replacements, bursts and method calls. No fault is injected.
    TwinBursts,
    /// The same, and then nodes are frozen for one second to two minutes.
    FrozenConnections,
    /// The same, and then links between nodes are cut for one second to two minutes.
    CutConnections,
    /// A node starts with a wrong or missing address, a wrong port, other `--partitions` or `--replicas`, or an unknown option.
    WrongOption,
    /// A member restarts with a join token that is used, expired, or from before a CA rotation.
    OldToken,
    /// A node starts without its disk, or two nodes start with each other's disks. Then the disks are put back.
    WrongDirectory,
    /// `serve`, maintenance, a drain, a decommission, a backup, a CA rotation and a rolling restart run twice or are interrupted.
    RepeatedCommand,
    /// One node gets a new IP address. Then all nodes get new addresses at once, and updated seeds.
    NewAddress,
}

impl Episode {
    /// Its name on the command line and in reports.
    pub fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }

    /// Whether its script is in `operations.rs`, `connections.rs` or `mistakes.rs`. Those run on all of the campaign's nodes, and
    /// the others on at most three.
    fn is_about_operations(self) -> bool {
        self >= Episode::StalledDisk
    }

    fn is_mistake(self) -> bool {
        self >= Episode::WrongOption
    }

    fn needs_peers(self) -> bool {
        use Episode::*;
        self.is_about_operations()
            || matches!(self, FailedSyncAll | OldImage | Refill | SlowSnapshot | Survivor | OutdatedLeader)
    }

    fn is_survived_by_old_release(self) -> bool {
        matches!(self, Episode::FrozenNode | Episode::SlowSyncsAll | Episode::DistantNodes)
    }

    /// Whether the observer can run. The others need a log without small writes, lose acknowledged changes, expire tokens,
    /// impair all nodes, or have long-lived devices instead.
    fn can_be_observed(self) -> bool {
        use Episode::*;
        !matches!(self, FailedSync | FailedSyncAll | UnsyncedKill | SlowSnapshot | Survivor | ClockStep)
            && !matches!(self, OutdatedLeader | TwinBursts | FrozenConnections | CutConnections)
    }

    /// Whether it changes the hub's retention, members, addresses or time for good.
    fn uses_up_cluster(self) -> bool {
        use Episode::*;
        matches!(self, SlowSnapshot | Survivor | OutdatedLeader | ClockStep | RemovedNode | NewZone)
            || matches!(self, RepeatedCommand | NewAddress)
    }

    /// How often it runs in one pass through all episodes. Damage is cheap and has many variants.
    fn weight(self) -> usize {
        if matches!(self, Episode::FlippedBit | Episode::DroppedWrite | Episode::UnreadableBlock) {
            2
        } else {
            1
        }
    }
}

/// The parameters of a campaign's episodes.
#[derive(Clone, Debug)]
pub struct Episodes {
    /// Which may run.
    pub wanted: Vec<Episode>,
    /// No episode begins after this time, except the mistakes of a long campaign.
    pub lasts: Duration,
    /// Repeats their order and choices.
    pub seed: u64,
    /// The nodes of a cluster.
    pub nodes: usize,
    /// The binary under test, and what it must achieve.
    pub demands: Demands,
    /// The release that a minority of the nodes runs, if any.
    pub old_binary: Option<PathBuf>,
    /// Where the observations and the logs of failed episodes go.
    pub report: PathBuf,
    /// Why the campaign has no namespaces of its own, if it has none.
    pub outside: Option<String>,
}

/// The results of the episodes.
#[derive(Debug, Default, Serialize)]
pub struct Played {
    /// How often each episode that can run here has taken effect.
    pub episodes: BTreeMap<String, u64>,
    /// How often each single fault has taken effect.
    pub effects: BTreeMap<String, u64>,
    /// Acknowledged records.
    pub acked: u64,
    /// Missing records whose only copy a fault had destroyed.
    pub destroyed: u64,
    /// The longest pause of any partition.
    pub longest_pause: Option<Pause>,
    /// The violations of the ledgers, in numbers.
    pub findings: Findings,
    /// The violations, in words.
    pub invalid: Vec<String>,
    /// The parts that can't run here, and why.
    pub not_run: Vec<String>,
}

/// The resources that all clusters of the episodes share.
struct Machine {
    demands: Demands,
    old_binary: Option<PathBuf>,
    network: RefCell<Network>,
    /// See `intercept.rs`.
    library: PathBuf,
    has_clocks: bool,
    _folder: tempfile::TempDir,
}

impl Episodes {
    /// Runs episodes until the time is over or `stop` is set. It blocks, and needs the context of a Tokio runtime.
    pub fn run(&self, stop: &AtomicBool) -> Played {
        let mut played = Played::default();
        let (machine, possible) = match self.probe(&mut played.not_run) {
            Ok(found) => found,
            Err(why) => {
                played.not_run =
                    self.wanted.iter().map(|episode| format!("{}: {why}", episode.name())).collect();
                return played;
            }
        };
        played.not_run.iter().for_each(|line| eprintln!("not run: {line}"));
        played.episodes = possible.iter().map(|episode| (episode.name(), 0)).collect();
        let mut random = Random::new(self.seed);
        let mut turns: BTreeMap<Episode, u64> =
            possible.iter().map(|episode| (*episode, random.below(4))).collect();
        let pass: Vec<Episode> =
            possible.iter().flat_map(|episode| vec![*episode; episode.weight()]).collect();
        let mut queue = order(&pass, &mut random);
        let mut owed = if self.lasts >= TIME_FOR_ALL_MISTAKES { put_mistakes_first(&mut queue) } else { 0 };
        let mut kept: Option<(Testbed<'_>, u32)> = None;
        let begun = Instant::now();
        for number in 1.. {
            if queue.is_empty() {
                queue = order(&pass, &mut random);
            }
            let is_over = (begun.elapsed() >= self.lasts && owed == 0) || stop.load(Ordering::Relaxed);
            owed = owed.saturating_sub(1);
            let Some(episode) = queue.pop().filter(|_| !is_over) else { break };
            let turn = turns.entry(episode).or_default();
            *turn += 1;
            let title = format!("episode {number}, {}", episode.name());
            eprintln!("{:8.1} s  {title}", begun.elapsed().as_secs_f64());
            let nodes = if episode.is_about_operations() { self.nodes } else { self.nodes.min(3) };
            let shape = Shape { nodes, has_zones: episode == Episode::NewZone };
            drop(kept.take_if(|(bed, _)| bed.shape != shape));
            let (mut bed, served) =
                match kept.take().map_or_else(|| Ok((Testbed::start_new(&machine, shape)?, 0)), Ok) {
                    Ok(found) => found,
                    Err::<_, io::Error>(error) => {
                        played.invalid.push(format!("{title}: no cluster starts: {error}"));
                        break;
                    }
                };
            bed.random = Random::new(random.below(u64::MAX));
            let observations = self.report.join(format!("episode-{number}.json"));
            let mut violations = played.play(&mut bed, episode, *turn, &observations);
            played.note_pause(&bed, &title);
            // A script that fails leaves its fault in place.
            violations.extend(machine.network.borrow_mut().heal().err().map(|error| error.to_string()));
            if !violations.is_empty() {
                let logs = self.report.join(format!("episode-{number}"));
                let copied = bed
                    .copy_logs(&logs)
                    .map_or_else(|error| error.to_string(), |()| logs.display().to_string());
                let text = format!("{title}: {} (logs: {copied})", violations.join("; "));
                eprintln!("INVALID: {text}");
                played.invalid.push(text);
            } else if !episode.uses_up_cluster() && served + 1 < EPISODES_OF_A_CLUSTER {
                kept = Some((bed, served + 1));
            }
        }
        played
    }

    /// Returns the episodes that can run here, and adds the others to `not_run`.
    fn probe(&self, not_run: &mut Vec<String>) -> io::Result<(Machine, Vec<Episode>)> {
        if let Some(why) = &self.outside {
            return Err(io::Error::other(why.clone()));
        }
        let folder = tempfile::tempdir()?;
        Disk::probe(folder.path())?;
        let library = intercept::compile(folder.path())?;
        let no_clocks = clocks::probe(folder.path()).err().map(|error| error.to_string());
        let network = Network::new(self.nodes + 1)?;
        not_run.extend(network.no_filter.iter().map(|why| format!("a cut link as the second fault: {why}")));
        let mut possible = Vec::new();
        for episode in &self.wanted {
            let obstacle = match episode {
                _ if self.nodes == 1 && episode.needs_peers() => Some("it needs several nodes"),
                _ if self.old_binary.is_some() && !episode.is_survived_by_old_release() => {
                    Some("it doesn't run beside an earlier release")
                }
                Episode::ClockStep => no_clocks.as_deref(),
                Episode::CutLink | Episode::CutConnections | Episode::OutdatedLeader => {
                    network.no_filter.as_deref()
                }
                Episode::DistantNodes => network.no_switch.as_deref(),
                _ => None,
            };
            match obstacle {
                Some(why) => not_run.push(format!("{}: {why}", episode.name())),
                None => possible.push(*episode),
            }
        }
        let machine = Machine {
            demands: self.demands.clone(),
            old_binary: self.old_binary.clone(),
            network: RefCell::new(network),
            library,
            has_clocks: possible.contains(&Episode::ClockStep),
            _folder: folder,
        };
        Ok((machine, possible))
    }
}

/// Shuffles one pass through the episodes. The last one runs first.
fn order(pass: &[Episode], random: &mut Random) -> Vec<Episode> {
    let (operations, others): (Vec<Episode>, Vec<Episode>) =
        random.shuffled(pass).into_iter().partition(|episode| episode.is_about_operations());
    let numbered = [operations, others].into_iter().flat_map(|kind| kind.into_iter().enumerate());
    let mut numbered: Vec<(usize, Episode)> = numbered.collect();
    numbered.sort_by_key(|(number, _)| number / EPISODES_OF_A_KIND);
    numbered.into_iter().rev().map(|(_, episode)| episode).collect()
}

/// Moves the mistakes to the end of the queue, where they run first. Those that can share a cluster run
/// in a row. Returns their number.
fn put_mistakes_first(queue: &mut [Episode]) -> usize {
    queue.sort_by_key(|episode| (episode.is_mistake(), episode.is_mistake() && !episode.uses_up_cluster()));
    queue.iter().filter(|episode| episode.is_mistake()).count()
}

/// Causes an episode's faults while an observer watches, and waits until the hub has recovered.
fn play_observed(bed: &mut Testbed<'_>, episode: Episode, turn: u64) -> io::Result<()> {
    let probed = (0..PARTITIONS).map(PartitionId).collect();
    bed.observer = Some(Observer::start(&mut bed.cluster, &bed.demands, probed, PARTITIONS)?);
    let missing = |bed: &Testbed<'_>| bed.observer.as_ref().and_then(Observer::missing);
    if !bed.wait(WAIT_LIMIT, |bed| missing(bed).is_none())? {
        return failure(format!("before any fault: {}", missing(bed).unwrap_or_default()));
    }
    if let Some(observer) = bed.observer.as_ref().filter(|_| !episode.is_about_operations()) {
        // Its second fault may strike all nodes.
        observer.begin(Fault { name: episode.name(), impaired: Fault::ALL, ..Fault::default() });
    }
    bed.play(episode, turn)?;
    bed.require_service()?;
    bed.observer.iter().for_each(Observer::end_faults);
    bed.require("devices are served and health is clear", |bed| bed.observer.iter().all(Observer::is_settled))
}

impl Played {
    /// Keeps the longest pause of the episode that has just ended, if no earlier pause was longer.
    fn note_pause(&mut self, bed: &Testbed<'_>, title: &str) {
        let silence = std::mem::take(&mut *bed.clients.pauses.lock()).longest(Instant::now());
        let pauses = silence.map(|silence| silence.during(title.to_owned())).into_iter();
        self.longest_pause = pauses.chain(self.longest_pause.take()).max_by_key(|pause| pause.ms);
    }

    /// Runs one episode, adds its results, and writes what was observed to a file. Returns its violations.
    fn play(
        &mut self,
        bed: &mut Testbed<'_>,
        episode: Episode,
        turn: u64,
        observations: &Path,
    ) -> Vec<String> {
        let ledger = bed.clients.ledger.clone();
        let destroyed = ledger.lock().lost_with_excuse.len();
        bed.episode_start = ledger.lock().next();
        let result = bed.require_writes().and_then(|()| {
            // Damage to a single node can destroy the observer's devices and revocations.
            if episode.can_be_observed() && bed.cluster.len() > 1 {
                play_observed(bed, episode, turn)
            } else {
                bed.pass(3_000..5_000).and_then(|()| bed.play(episode, turn))
            }
        });
        let observed = bed.observer.take().map(|observer| observer.finish(observations)).unwrap_or_default();
        let connected = bed.devices.take().map(|devices| devices.finish(observations)).unwrap_or_default();
        let result = result.and_then(|()| bed.check());
        *self.episodes.entry(episode.name()).or_default() += u64::from(!bed.effects.is_empty());
        for effect in bed.effects.drain(..) {
            *self.effects.entry(effect).or_default() += 1;
        }
        let mut ledger = ledger.lock();
        self.acked += std::mem::take(&mut ledger.acked);
        self.destroyed += (ledger.lost_with_excuse.len() - destroyed) as u64;
        let found = std::mem::take(&mut ledger.findings);
        self.findings.lost += found.lost;
        self.findings.phantom += found.phantom;
        self.findings.duplicated += found.duplicated;
        self.findings.reordered += found.reordered;
        self.findings.missing_offsets += found.missing_offsets;
        let error = result.err().map(|error| error.to_string());
        let checks =
            [observed.invalid, observed.unknown, connected.invalid, connected.unknown, connected.vacuous];
        checks.into_iter().flatten().chain(error).chain(found.texts).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pass_has_every_episode_and_alternates_between_the_kinds() {
        let mut queue = order(Episode::value_variants(), &mut Random::new(1));
        let first: Vec<bool> =
            queue.iter().rev().take(7).map(|episode| episode.is_about_operations()).collect();
        assert_eq!(first, [true, true, true, false, false, false, true]);
        queue.sort();
        assert_eq!(queue, Episode::value_variants());
    }

    #[test]
    fn a_long_campaign_begins_with_all_mistakes() {
        let mut queue = order(Episode::value_variants(), &mut Random::new(1));
        let others: Vec<Episode> = queue.iter().copied().filter(|episode| !episode.is_mistake()).collect();
        assert_eq!(put_mistakes_first(&mut queue), 5);
        assert_eq!(queue[..queue.len() - 5], others);
    }
}
