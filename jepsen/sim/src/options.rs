//! The options that a seed chooses. This is swarm testing: each run has different sizes, faults and rates. Overrides
//! from the command line are in `options/text.rs`.

use std::collections::BTreeSet;
use std::path::PathBuf;

use crate::rng::Rng;
use crate::zoo::{
    OF_FLEET_SERVICES, OF_FLEET_STATE, OF_FULL_SHARE, OF_ONE_NODE, OF_ROUTES, OF_STATE_STALLS, OF_TOPICS,
};

mod catch_up;
mod impairment;
mod scenario;
mod staleness;
mod text;

pub use catch_up::CatchUp;
pub use impairment::Impairment;
pub use scenario::Scenario;
pub use staleness::Staleness;

/// A value of [`Options::catch_up_log_bytes`] that no run reaches.
pub(crate) const LARGE_CATCH_UP_LOG: u64 = 1 << 30;

/// A fault of nodes, disks or links.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A process is killed. Its writes stay in the page cache, synced or not.
    Kill,
    /// A node loses its power, and any part of its unsynced writes.
    PowerCut,
    /// All nodes lose their power at once.
    AllPowerCut,
    /// A node is cut off from all others.
    Isolate,
    /// Some links are cut in one direction.
    OneWay,
    /// Files on a disk are corrupted, while its node runs or while it is down. Never hits a majority.
    Rot,
    /// A disk fails to sync once, or all do. The process is restarted, and later its machine is rebooted.
    SyncError,
    /// One disk has only its reserve left for a while, or all disks do until retention frees space.
    DiskFull,
    /// A leader transfers its leadership to another replica, as nodes do to balance load.
    HandOver,
    /// A process is frozen for seconds or minutes, while its connections stay open.
    Freeze,
    /// A node comes back with its log, its state, or both emptied; never a majority.
    Emptied,
    /// A node comes back with an old copy of its disk, which may be started several times; never a majority.
    OldCopy,
    /// The rows of a replica become unreadable. Never hits a majority.
    Unreadable,
    /// All links are slow at once, with a round trip of up to 1.3 s. The cluster has to go on serving.
    SlowNetwork,
    /// A block of a segment, an index file, the mark, the votes or a snapshot is unreadable; never on a majority.
    BadBlock,
    /// Several starts of a node fail half way, by a power cut or a disk error.
    FailedStart,
    /// A node stays away while retention runs, and crashes in some phase of its snapshot transfer.
    TransferCrash,
    /// One machine's clock steps by months, and stays so. Has no effect with [`Options::jumps`].
    ClockStep,
}

impl Fault {
    /// All faults.
    pub const ALL: [Fault; 18] = [
        Fault::Kill,
        Fault::PowerCut,
        Fault::AllPowerCut,
        Fault::Isolate,
        Fault::OneWay,
        Fault::Rot,
        Fault::SyncError,
        Fault::DiskFull,
        Fault::HandOver,
        Fault::Freeze,
        Fault::Emptied,
        Fault::OldCopy,
        Fault::Unreadable,
        Fault::SlowNetwork,
        Fault::BadBlock,
        Fault::FailedStart,
        Fault::TransferCrash,
        Fault::ClockStep,
    ];

    /// The faults that are selected by their own random streams, so that adding one doesn't change the other options of
    /// a seed. Each tuple has the fault, the name of its stream, and `n` for a probability of one in `n`.
    const LATER: [(Fault, u64, u64); 10] = [
        (Fault::HandOver, 4, 3),
        (Fault::Freeze, 29, 6),
        (Fault::Emptied, 25, 6),
        (Fault::OldCopy, 31, 8),
        (Fault::Unreadable, 34, 6),
        (Fault::SlowNetwork, 37, 5),
        (Fault::BadBlock, 81, 5),
        (Fault::FailedStart, 83, 4),
        (Fault::TransferCrash, 85, 4),
        (Fault::ClockStep, 87, 6),
    ];

    /// Whether the fault permanently destroys data on a disk.
    fn takes_data(self) -> bool {
        matches!(self, Fault::Rot | Fault::Emptied | Fault::OldCopy | Fault::Unreadable | Fault::BadBlock)
    }
}

/// The options that a seed chose.
#[derive(Clone, Debug)]
pub struct Options {
    /// The seed.
    pub seed: u64,
    /// Nodes: 3 to 7.
    pub nodes: u64,
    /// Replicas of each partition: 3 or 5.
    pub voters: u64,
    /// Partitions: 1 to 3.
    pub partitions: u32,
    /// Producers of each partition.
    pub producers: u64,
    /// Devices of each partition; 0 for none.
    pub devices: u64,
    /// Members of a consumer group over all partitions; 0 for none.
    pub members: u64,
    /// Whether functions process the producers' records.
    pub functions: bool,
    /// Whether replicas move to other nodes.
    pub moves: bool,
    /// Whether an operator removes nodes at the worst moments.
    pub operator: bool,
    /// Whether one device has a twin of the maximum size, if there are devices.
    pub large_twin: bool,
    /// The retention limit of a stream, in bytes; 0 for no limit.
    pub retention_bytes: u64,
    /// How much log a leader keeps against retention for an absent or slow follower, in bytes.
    pub catch_up_log_bytes: u64,
    /// How many of every eight received commands a device abandons.
    pub given_back: u64,
    /// The mean interval between faults, in virtual milliseconds; 0 for a run without faults.
    pub fault_every_ms: u64,
    /// The kinds of fault to inject.
    pub faults: Vec<Fault>,
    /// Only the faults with these numbers are injected, at their usual times; `None` for all.
    pub only: Option<BTreeSet<u64>>,
    /// Whether state stores stall for up to ten seconds. Only clusters under random faults have stalls.
    pub state_stalls: bool,
    /// Whether the run ends with an unrecoverable loss, which the partition must report (P18).
    pub no_copy: bool,
    /// Whether a backup is made during the run, and restored at its end.
    pub restore: bool,
    /// At the end only a workflow writes, and the log must be freed. Ignored with `no_copy` or `restore`.
    pub quiet: bool,
    /// The longest delay of a message, in virtual milliseconds.
    pub delay_ms: u64,
    /// The longest wait of a node's disk before it writes and syncs, in virtual microseconds.
    pub disk_us: u64,
    /// How far the nodes' wall clocks may be apart; 0 when they agree.
    pub clocks_ms: u64,
    /// Whether wall clocks jump by days or years for some seconds. A jump must not trim any record.
    pub jumps: bool,
    /// MQTT topics and their clients, in place of everything else.
    pub topics: bool,
    /// With `topics`: a directed run in place of the random clients and faults.
    pub scenario: Option<Scenario>,
    /// Whether each replica must always be able to start from its flushed state. Needs disks that aren't damaged.
    pub check_flushes: bool,
    /// Whether partitions get indexes, job results and assignments.
    pub fleet_state: bool,
    /// Jobs, configurations, rollouts and registrations, in place of everything else.
    pub fleet_services: bool,
    /// Routes to named streams and a Kafka consumer group, in place of everything else.
    pub routes: bool,
    /// A compacted stream and its producers, in place of everything else.
    pub compaction: bool,
    /// A hub of one node with a producer and a consumer, in place of everything else.
    pub one_node: bool,
    /// A directed run in which retention overtakes a replica or a backup, in place of everything else.
    pub catch_up: Option<CatchUp>,
    /// A directed run in which a leader half works or is removed, in place of everything else.
    pub impairment: Option<Impairment>,
    /// A directed run in which a replica is out of date without knowing it, in place of everything else.
    pub staleness: Option<Staleness>,
    /// The bytes per second of snapshot transfers and backups; 0 for no limit.
    pub transfer_rate: u64,
    /// Virtual seconds of the safety phase.
    pub seconds: u64,
    /// The bug to plant. A seed alone never chooses a bug. Needs the feature `zoo`.
    pub mutant: Option<&'static str>,
    /// The file in which a failing history is saved.
    pub history: Option<PathBuf>,
}

impl Options {
    /// The options of a seed.
    pub fn from_seed(seed: u64, seconds: u64) -> Options {
        let mut rng = Rng::new(seed, 1);
        let mut one_in = |parts: u64| rng.below(parts) == 0;
        let is_later = |fault: &Fault| Fault::LATER.iter().any(|(later, ..)| later == fault);
        let faults = Fault::ALL.into_iter().filter(|fault| !is_later(fault)).filter(|fault| match fault {
            Fault::Kill | Fault::PowerCut => one_in(2),
            _ => one_in(3),
        });
        let mut faults: Vec<Fault> = faults.collect();
        let later =
            Fault::LATER.into_iter().filter(|(_, name, parts)| Rng::new(seed, *name).below(*parts) == 0);
        faults.extend(later.map(|(fault, ..)| fault));
        let voters = if one_in(6) { 5 } else { 3 };
        let moves = one_in(3);
        let spare = if moves { 1 + rng.below(2) } else { 0 };
        let partitions = [1, 1, 1, 1, 2, 3][rng.below(6) as usize];
        let options = Options {
            seed,
            nodes: voters + spare,
            voters,
            partitions,
            producers: if partitions > 1 { 1 } else { 1 + rng.below(3) },
            devices: if rng.below(24) == 0 { 200 } else { rng.below(4) },
            members: if rng.below(3) == 0 { 2 + rng.below(2) } else { 0 },
            functions: rng.below(3) == 0,
            moves,
            operator: false,
            large_twin: Rng::new(seed, 55).below(8) == 0,
            retention_bytes: if rng.below(2) == 0 { 0 } else { 2000 + rng.below(8000) },
            catch_up_log_bytes: catch_up_log_bytes(seed),
            given_back: if rng.below(4) == 0 { 7 } else { 2 },
            fault_every_ms: if rng.below(4) == 0 { 0 } else { 500 + rng.below(4000) },
            faults,
            only: None,
            state_stalls: false,
            no_copy: Rng::new(seed, 5).below(16) == 0,
            restore: false,
            quiet: Rng::new(seed, 73).below(8) == 0,
            delay_ms: 1 + rng.below(30),
            disk_us: if rng.below(3) == 0 { 60_000 } else { 3000 },
            clocks_ms: if rng.below(2) == 0 { 0 } else { 3000 },
            jumps: Rng::new(seed, 6).below(4) == 0,
            topics: false,
            scenario: None,
            check_flushes: false,
            fleet_state: false,
            fleet_services: false,
            routes: false,
            compaction: false,
            one_node: false,
            catch_up: None,
            impairment: None,
            staleness: None,
            transfer_rate: [0, 0, 0, 0, 4000, 20_000][Rng::new(seed, 89).below(6) as usize],
            seconds,
            mutant: None,
            history: None,
        };
        let options =
            if !moves && Rng::new(seed, 40).below(8) == 0 { options.with_operator() } else { options };
        let restore = !options.no_copy && !options.operator && Rng::new(seed, 72).below(8) == 0;
        let state_stalls = options.fault_every_ms > 0 && Rng::new(seed, 120).below(3) == 0;
        Options { restore, state_stalls, ..options }
    }

    /// The options of a seed for a run with MQTT topics. In these runs, partitions never fail, but calls to them do
    /// ([`Fault::OneWay`]).
    pub fn of_topics(seed: u64, seconds: u64) -> Options {
        let mut rng = Rng::new(seed, 60);
        let all = [Fault::Kill, Fault::HandOver, Fault::Isolate, Fault::OneWay, Fault::Freeze];
        let faults: Vec<Fault> = all.into_iter().filter(|_| rng.below(3) > 0).collect();
        let fault_every_ms = if rng.below(8) == 0 { 0 } else { 300 + rng.below(2500) };
        let nodes = 1 + rng.below(3);
        let delay_ms = rng.below(20);
        Options {
            topics: true,
            partitions: 1,
            nodes,
            faults,
            fault_every_ms,
            delay_ms,
            ..Options::from_seed(seed, seconds)
        }
    }

    /// The options of a seed, with the replicated state of fleet management as a further workload. Every second run ends with a
    /// restore.
    pub fn of_fleet_state(seed: u64, seconds: u64) -> Options {
        let options = Options::from_seed(seed, seconds);
        let restore = seed.is_multiple_of(2) && !options.no_copy && !options.operator;
        // Each check reads all twins.
        Options { fleet_state: true, restore, devices: options.devices % 4, large_twin: false, ..options }
    }

    /// The options of a seed for a run with the services of fleet management. Its faults are those of [`Options::of_topics`].
    pub fn of_fleet_services(seed: u64, seconds: u64) -> Options {
        let options = Options::of_topics(seed, seconds);
        Options {
            topics: false,
            fleet_services: true,
            partitions: 3,
            nodes: 2 + options.nodes % 2,
            ..options
        }
    }

    /// The options of a seed for a run with routes. Its cluster and faults are those of [`Options::of_fleet_services`].
    pub fn of_routes(seed: u64, seconds: u64) -> Options {
        Options { fleet_services: false, routes: true, ..Options::of_fleet_services(seed, seconds) }
    }

    /// The options of a seed for a hub of one node.
    pub fn of_one_node(seed: u64, seconds: u64) -> Options {
        let mut rng = Rng::new(seed, 90);
        let some =
            [Fault::Kill, Fault::PowerCut, Fault::SyncError, Fault::FailedStart, Fault::Rot, Fault::BadBlock];
        let mut faults: Vec<Fault> = some.into_iter().filter(|_| rng.below(3) > 0).collect();
        faults.extend((rng.below(6) == 0).then_some(Fault::ClockStep));
        Options {
            one_node: true,
            nodes: 1,
            voters: 1,
            partitions: 1 + rng.below(3) as u32,
            faults,
            fault_every_ms: 200 + rng.below(2000),
            retention_bytes: if rng.below(2) == 0 { 0 } else { 5000 + rng.below(30_000) },
            // Directed runs inherit this limit, and wait until retention has passed a stopped node.
            catch_up_log_bytes: 0,
            state_stalls: false,
            operator: false,
            moves: false,
            jumps: false,
            clocks_ms: 0,
            ..Options::from_seed(seed, seconds)
        }
    }

    /// The options of a seed for a run with a compacted stream.
    pub fn of_compaction(seed: u64, seconds: u64) -> Options {
        use Fault::{AllPowerCut, Emptied, HandOver, Isolate, Kill, OneWay, PowerCut, TransferCrash};
        let mut rng = Rng::new(seed, 140);
        let some = [Kill, PowerCut, AllPowerCut, Isolate, OneWay, HandOver, Emptied, TransferCrash];
        let faults: Vec<Fault> = some.into_iter().filter(|_| rng.below(3) > 0).collect();
        let options = Options::from_seed(seed, seconds);
        Options {
            compaction: true,
            nodes: options.voters,
            partitions: 1,
            retention_bytes: 0,
            faults,
            fault_every_ms: 500 + rng.below(3000),
            state_stalls: rng.below(3) > 0,
            check_flushes: true,
            operator: false,
            moves: false,
            jumps: false,
            ..options
        }
    }

    /// The options of a seed for one of the directed runs of [`CatchUp`]. Consecutive seeds take them in turn.
    pub fn of_catch_up(seed: u64) -> Options {
        CatchUp::ALL[(seed % CatchUp::ALL.len() as u64) as usize].options(seed)
    }

    /// Adds an operator who removes nodes, and two spare nodes. Faults that destroy data are disabled, because a
    /// partition of three replicas can't survive both a lost machine and a damaged disk.
    fn with_operator(mut self) -> Options {
        self.faults.retain(|fault| !fault.takes_data());
        Options { operator: true, moves: false, no_copy: false, nodes: self.voters + 2, ..self }
    }

    /// The options of a seed for mutation tests. They exclude large runs and runs without faults, so that more useful
    /// runs fit into a minute.
    ///
    /// Some bugs appear only under a combination of conditions, which `mutant` enables. Without the bug, a run with the
    /// same options must pass like any other.
    pub fn hunting(seed: u64, seconds: u64, mutant: Option<&'static str>) -> Options {
        let options = Options::for_bug(seed, seconds, mutant);
        let Some(bug) = mutant else { return options };
        // Many bugs need snapshots, which a log for followers prevents. Stalls would only slow the other bugs' clients.
        Options { catch_up_log_bytes: 0, state_stalls: OF_STATE_STALLS.contains(&bug), ..options }
    }

    /// The kind of run that finds a planted bug.
    fn for_bug(seed: u64, seconds: u64, mutant: Option<&'static str>) -> Options {
        if let Some(scenario) = mutant.and_then(Scenario::for_bug) {
            return Options { mutant, scenario: Some(scenario), ..Options::of_topics(seed, seconds) };
        }
        if let Some(scenario) = mutant.and_then(CatchUp::for_bug) {
            return Options { mutant, ..scenario.options(seed) };
        }
        if let Some(kind) = mutant.and_then(Staleness::for_bug) {
            return Options { mutant, ..kind.options(seed) };
        }
        if let Some(faults) = mutant.and_then(faults_of_one_node) {
            return Options {
                mutant,
                faults,
                fault_every_ms: 400,
                retention_bytes: 0,
                ..Options::of_one_node(seed, seconds)
            };
        }
        if mutant.is_some_and(|name| OF_TOPICS.contains(&name)) {
            // The queue of a share takes about a minute to fill.
            let needs_full_queue = mutant.is_some_and(|name| OF_FULL_SHARE.contains(&name));
            let options = Options::of_topics(seed, if needs_full_queue { seconds.max(60) } else { seconds });
            let is_of_one = mutant.is_some_and(|name| OF_ONE_NODE.contains(&name));
            return Options { mutant, nodes: if is_of_one { 1 } else { 2 + options.nodes % 2 }, ..options };
        }
        if mutant.is_some_and(|name| OF_FLEET_SERVICES.contains(&name)) {
            return Options { mutant, ..Options::of_fleet_services(seed, seconds) };
        }
        if mutant.is_some_and(|name| OF_ROUTES.contains(&name)) {
            // These bugs show when calls to partitions fail or arrive late.
            let (faults, fault_every_ms) = (vec![Fault::OneWay, Fault::OneWay, Fault::HandOver], 500);
            return Options { mutant, faults, fault_every_ms, ..Options::of_routes(seed, seconds) };
        }
        if mutant.is_some_and(|name| OF_FLEET_STATE.contains(&name)) {
            return Options { mutant, partitions: 1, ..Options::of_fleet_state(seed, seconds) };
        }
        let options = Options::from_seed(seed, seconds);
        Options {
            partitions: if options.members > 0 { 2 } else { 1 },
            devices: 1 + options.devices % 4,
            fault_every_ms: 400 + options.fault_every_ms / 2,
            retention_bytes: if seed.is_multiple_of(4) { 0 } else { 500 + options.retention_bytes / 4 },
            mutant,
            ..options
        }
        .with_bug_preconditions()
    }

    /// Enables the conditions under which the planted bug appears.
    fn with_bug_preconditions(self) -> Options {
        let often = 500;
        let crashes = vec![Fault::Kill, Fault::PowerCut];
        // Some bugs need long runs, because clocks jump at most every five seconds, and freezes last for seconds too.
        let long = 60;
        match self.mutant.unwrap_or_default() {
            "the durable mark is never written"
            | "a log that is shorter than its mark is trusted"
            | "a replica that has forgotten votes"
            | "readers pass over what is damaged" => {
                Options { faults: vec![Fault::Rot], fault_every_ms: often, retention_bytes: 0, ..self }
            }
            "a replica that is removed forgets its vote" => {
                Options { moves: true, nodes: self.voters + 1, faults: crashes, ..self }
            }
            // An isolated leader appends entries that it has to truncate later, unless it is sent a snapshot.
            "a truncation leaves one entry too many" | "truncated entries stay in the cache" => {
                Options { faults: vec![Fault::Isolate], fault_every_ms: often, retention_bytes: 0, ..self }
            }
            // Peers rebuild a replica that has lost its state, so clients notice nothing.
            "an installed snapshot isn't flushed" => Options {
                check_flushes: true,
                moves: true,
                operator: false,
                nodes: self.voters + 1,
                faults: crashes,
                retention_bytes: 500,
                ..self
            },
            "the rows of a snapshot are later than it says"
            | "rows of before stay when a snapshot is installed"
            | "a snapshot comes without the producers"
            | "the machine goes on as before when a snapshot is installed" => {
                Options { moves: true, nodes: self.voters + 1, faults: crashes, retention_bytes: 500, ..self }
            }
            "the log goes before the state that came of it is flushed" => {
                Options { faults: crashes, fault_every_ms: often, retention_bytes: 500, ..self }
            }
            // A replay or a snapshot could restore the dropped rows.
            "a round is dropped when the state store stalls" => Options {
                moves: false,
                operator: false,
                nodes: self.voters,
                faults: Vec::new(),
                retention_bytes: 0,
                ..self
            },
            "records may be committed again" | "a refused commit changes devices all the same" => {
                Options { functions: true, ..self }
            }
            "new owners get the epoch of the last ones" => Options { members: 3, partitions: 2, ..self },
            "a new leader counts silence from before it led" => Options {
                members: 3,
                partitions: 2,
                faults: vec![Fault::HandOver],
                fault_every_ms: 2 * often,
                ..self
            },
            "deliveries aren't counted" => Options { devices: 1, given_back: 7, ..self },
            "retention goes by the leader's wall clock" => Options {
                jumps: true,
                devices: 0,
                retention_bytes: 0,
                faults: crashes,
                seconds: long,
                ..self
            },
            "a quiet partition keeps its log" => {
                Options { quiet: true, no_copy: false, restore: false, ..self }
            }
            "a clock that jumps is believed at once" => Options { jumps: true, seconds: long, ..self },
            "an emptied folder counts as never used" => {
                Options { faults: vec![Fault::Emptied], fault_every_ms: often, ..self }
            }
            "an old copy of a folder is trusted" | "a copy is judged by its number of starts" => {
                Options { faults: vec![Fault::OldCopy], fault_every_ms: often, ..self }
            }
            "a damaged state is opened as empty" => Options {
                seconds: long,
                faults: vec![Fault::Emptied, Fault::Unreadable],
                fault_every_ms: often,
                retention_bytes: 500,
                ..self
            },
            "an event that fits no record stops the partition" => {
                Options { large_twin: true, seconds: long, ..self }
            }
            "a silent leader is never replaced" => {
                Options { faults: vec![Fault::Freeze], fault_every_ms: often, seconds: long, ..self }
            }
            "a restored stream gives its offsets again"
            | "who lost its rights after a backup has them again" => {
                Options { restore: true, no_copy: false, devices: 3, ..self }
            }
            "a living node may be given up" => Options { faults: crashes, ..self }.with_operator(),
            "a node may be given up although a majority needs it" => {
                Options { faults: vec![Fault::AllPowerCut], fault_every_ms: often, seconds: long, ..self }
                    .with_operator()
            }
            _ => self,
        }
    }
}

/// Mostly 0, because a follower whose log is kept needs no snapshot.
fn catch_up_log_bytes(seed: u64) -> u64 {
    let mut rng = Rng::new(seed, 110);
    match rng.below(16) {
        0 => LARGE_CATCH_UP_LOG,
        1..=4 => 1000 + rng.below(15_000),
        _ => 0,
    }
}

/// The faults with which a hub of one node shows a planted bug; `None` for the bugs that other runs find.
fn faults_of_one_node(bug: &str) -> Option<Vec<Fault>> {
    Some(match bug {
        "a start trusts frames that only the page cache has" => vec![Fault::SyncError],
        "an unreadable block stops the start" => vec![Fault::BadBlock],
        "a single node discards the entries before damage"
        | "a lost tail costs an only voter its earlier entries"
        | "readers wait forever for a lost record"
        | "a repeated recovery purges an entry that it hasn't applied"
        | "a recovery refuses the batches after a damaged batch" => vec![Fault::Rot, Fault::BadBlock],
        "a corrected clock is followed only gradually" => vec![Fault::ClockStep],
        _ => return None,
    })
}
