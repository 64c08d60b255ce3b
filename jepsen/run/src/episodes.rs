//! Episodes: sequences of disk and clock faults on real ext4, with a second fault during the repair of the first.
//!
//! ```text
//!   episodes ── scripts: the steps ── segments, intercept: aimed damage, failed syncs
//!      └─ testbed: nodes, disks, operator ── clients ── ledger: the verdict
//! ```
//! They run after the rounds of a campaign, on clusters of their own, because they may renumber offsets and destroy records,
//! which a history can't express. After each episode, everything is read back from every node. A cluster serves several
//! episodes, so each meets what the earlier ones have left. After a violation the campaign continues with a new cluster.

mod clients;
mod intercept;
mod ledger;
mod scripts;
mod segments;
mod testbed;

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use clap::ValueEnum;
use serde::Serialize;

use self::testbed::Testbed;
use crate::account::Findings;
use crate::clocks;
use crate::disks::Disk;
use crate::network::Network;
use crate::random::Random;

/// A cluster is replaced after so many episodes, which keeps the read after each of them short.
const EPISODES_OF_A_CLUSTER: u32 = 6;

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
    /// All clocks step ahead by months and back. Tokens must be judged by the new time within two minutes.
    ClockStep,
}

impl Episode {
    /// Its name on the command line and in reports.
    pub fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }

    fn needs_peers(self) -> bool {
        use Episode::*;
        matches!(self, FailedSyncAll | OldImage | Refill | SlowSnapshot | Survivor)
    }

    /// Whether it changes the hub's retention, members or time for good.
    fn uses_up_cluster(self) -> bool {
        matches!(self, Episode::SlowSnapshot | Episode::Survivor | Episode::ClockStep)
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

/// What the episodes of a campaign are to do.
#[derive(Clone, Debug)]
pub struct Episodes {
    /// Which may run.
    pub wanted: Vec<Episode>,
    /// No episode begins after this time.
    pub lasts: Duration,
    /// Repeats their order and choices.
    pub seed: u64,
    /// The nodes of a cluster: 1 or 3.
    pub nodes: usize,
    /// The binary under test.
    pub binary: PathBuf,
    /// Where the logs of failed episodes go.
    pub report: PathBuf,
    /// Why the campaign has no namespaces of its own, if it has none.
    pub outside: Option<String>,
}

/// What the episodes have shown.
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
    /// The violations of the ledgers, in numbers.
    pub findings: Findings,
    /// The violations, in words.
    pub invalid: Vec<String>,
    /// What can't run here, and why.
    pub not_run: Vec<String>,
}

/// What all clusters of the episodes share.
struct Machine {
    nodes: usize,
    binary: PathBuf,
    network: Network,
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
        let mut queue = Vec::new();
        let mut kept = None;
        let begun = Instant::now();
        for number in 1.. {
            if queue.is_empty() {
                queue = random.shuffled(&pass);
            }
            let is_over = begun.elapsed() >= self.lasts || stop.load(Ordering::Relaxed);
            let Some(episode) = queue.pop().filter(|_| !is_over) else { break };
            let turn = turns.entry(episode).or_default();
            *turn += 1;
            let title = format!("episode {number}, {}", episode.name());
            eprintln!("{:8.1} s  {title}", begun.elapsed().as_secs_f64());
            let (mut bed, served) =
                match kept.take().map_or_else(|| Ok((Testbed::start_new(&machine)?, 0)), Ok) {
                    Ok(found) => found,
                    Err::<_, io::Error>(error) => {
                        played.invalid.push(format!("{title}: no cluster starts: {error}"));
                        break;
                    }
                };
            bed.random = Random::new(random.below(u64::MAX));
            let violations = played.play(&mut bed, episode, *turn);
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
        let network = Network::new(self.nodes)?;
        not_run.extend(network.no_filter.iter().map(|why| format!("a cut link as the second fault: {why}")));
        let mut possible = Vec::new();
        for episode in &self.wanted {
            let obstacle = match episode {
                Episode::ClockStep => no_clocks.as_deref(),
                _ => (self.nodes == 1 && episode.needs_peers()).then_some("it needs several nodes"),
            };
            match obstacle {
                Some(why) => not_run.push(format!("{}: {why}", episode.name())),
                None => possible.push(*episode),
            }
        }
        let binary = self.binary.clone();
        let has_clocks = possible.contains(&Episode::ClockStep);
        Ok((Machine { nodes: self.nodes, binary, network, library, has_clocks, _folder: folder }, possible))
    }
}

impl Played {
    /// Runs one episode and adds its results. Returns its violations.
    fn play(&mut self, bed: &mut Testbed<'_>, episode: Episode, turn: u64) -> Vec<String> {
        let ledger = bed.clients.ledger.clone();
        let destroyed = ledger.lock().lost_with_excuse.len();
        bed.episode_start = ledger.lock().next();
        let result = (|| {
            bed.require_writes()?;
            bed.pass(3_000..5_000)?;
            bed.play(episode, turn)?;
            bed.check()
        })();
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
        result.err().map(|error| error.to_string()).into_iter().chain(found.texts).collect()
    }
}
