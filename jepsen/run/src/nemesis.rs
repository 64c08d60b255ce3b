//! The faults: each nemesis by name, what it needs, and how a campaign chooses among them.
//!
//! A [`Plan`] is drawn from the seed alone, so a seed repeats the schedule: which nemesis, whom, how strong, how long.
//! It can't repeat which node leads at that moment, or how the processes interleave.
//!
//! Not here: how it is done (`world.rs`), when (`schedule.rs`).

use std::time::Duration;

use clap::ValueEnum;
use fleetline_checker::operations::Fault;

use crate::random::Random;

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Nemesis {
    /// kill -9 of one node, mostly the one that leads most.
    Kill,
    /// kill -9 of all nodes at once.
    KillAll,
    /// SIGSTOP of one node, or of a majority.
    Pause,
    /// Cuts in the network: halves, one alone, one-way, bridge, ring, flapping, away from clients.
    Partition,
    /// 1 to 20 % of all packets are lost, or many in a row to and from one node.
    Loss,
    /// Packets to and from one node are late, by 5 to 300 ms.
    Delay,
    /// All links are slow at once: a round trip between two nodes takes 130 to 700 ms.
    DelayAll,
    /// Packets to and from one node come out of order, some twice.
    Reorder,
    /// Packets to and from one node are damaged, half of them so that checksums don't notice.
    Garble,
    /// 64 to 8000 kbit/s to and from one node.
    SlowLink,
    /// Long packets to and from one node vanish: above 600, 1280 or 1400 bytes.
    Mtu,
    /// One node loses power: what it hasn't synced is gone.
    Power,
    /// All nodes lose power at the same moment.
    PowerAll,
    /// One node's disk gives errors for every write and sync, and the node goes on running.
    DiskError,
    /// Flipped bits and zeroed blocks in the log of one node, the same one all the time. It is also the one that the
    /// following ones hit, down to `lost-disk`.
    Corrupt,
    /// The same in the tables of its state.
    State,
    /// It is refilled, dies meanwhile, and what it had received of snapshots is damaged.
    Snapshot,
    /// The durable mark of its log is damaged, or gone.
    Mark,
    /// It comes back without its log, its state, or both.
    Emptied,
    /// It comes back with a copy of its disk that is some seconds old.
    OldCopy,
    /// Its disk is gone for good, and a new node takes its place.
    LostDisk,
    /// One node is down, and somebody types commands that would take others away. All are to be refused.
    Operator,
    /// One node's disk is full.
    DiskFull,
    /// One node's disk writes 2 MB/s.
    SlowDisk,
    /// One node's wall clock is up to an hour wrong, or runs 5 % too fast or too slow.
    Clock,
    /// Leadership is moved again and again.
    Transfer,
    /// Each node is stopped in good order and started again, one after the other.
    Restart,
    /// A node joins, another one is drained and removed.
    Replace,
}

impl Nemesis {
    /// Its name on the command line and in reports.
    pub fn name(self) -> &'static str {
        match self {
            Nemesis::Kill => "kill",
            Nemesis::KillAll => "kill-all",
            Nemesis::Pause => "pause",
            Nemesis::Partition => "partition",
            Nemesis::Loss => "loss",
            Nemesis::Delay => "delay",
            Nemesis::DelayAll => "delay-all",
            Nemesis::Reorder => "reorder",
            Nemesis::Garble => "garble",
            Nemesis::SlowLink => "slow-link",
            Nemesis::Mtu => "mtu",
            Nemesis::Power => "power",
            Nemesis::PowerAll => "power-all",
            Nemesis::DiskError => "disk-error",
            Nemesis::Corrupt => "corrupt",
            Nemesis::State => "state",
            Nemesis::Snapshot => "snapshot",
            Nemesis::Mark => "mark",
            Nemesis::Emptied => "emptied",
            Nemesis::OldCopy => "old-copy",
            Nemesis::LostDisk => "lost-disk",
            Nemesis::Operator => "operator",
            Nemesis::DiskFull => "disk-full",
            Nemesis::SlowDisk => "slow-disk",
            Nemesis::Clock => "clock",
            Nemesis::Transfer => "transfer",
            Nemesis::Restart => "restart",
            Nemesis::Replace => "replace",
        }
    }

    /// Why it can't run on a single node, if it can't.
    pub fn obstacle_on_one_node(self) -> Option<&'static str> {
        use Nemesis::*;
        match self {
            Kill | Pause | Loss | Delay | Reorder | Garble | SlowLink | Mtu | Power | DiskFull | SlowDisk
            | Clock | Restart => None,
            KillAll | PowerAll | DelayAll | Partition | Snapshot | LostDisk | Operator | Transfer
            | Replace => Some("it needs several nodes"),
            // A file system that is shut down may report a last sync as done.
            DiskError | Corrupt | State | Mark | Emptied | OldCopy => {
                Some("it destroys data that only a peer could restore; the episodes damage a single node")
            }
        }
    }

    /// How many replicas of a partition it can impair, for the check of availability.
    pub fn impaired(self) -> usize {
        use Nemesis::*;
        match self {
            Transfer | Replace => 0,
            Kill | Power | DiskError | Corrupt | State | Snapshot | Mark | Emptied | OldCopy | LostDisk
            | Operator | DiskFull | SlowDisk | Clock | Restart => 1,
            // These can hit a majority, or the links of the devices.
            KillAll | PowerAll | Pause | Partition | Loss | Delay | DelayAll | Reorder | Garble
            | SlowLink | Mtu => Fault::ALL,
        }
    }

    /// Whether it goes together with a second one: those that end by themselves, or take everybody, don't.
    fn combines(self) -> bool {
        !self.is_done_at_once()
    }

    /// Whether it is over when it has begun.
    fn is_done_at_once(self) -> bool {
        matches!(
            self,
            Nemesis::KillAll
                | Nemesis::PowerAll
                | Nemesis::Restart
                | Nemesis::Replace
                | Nemesis::Snapshot
                | Nemesis::OldCopy
                | Nemesis::LostDisk
                | Nemesis::Operator
        )
    }

    /// The shortest and the longest time that it lasts, in ms.
    fn lasts(self) -> std::ops::Range<u64> {
        match self {
            _ if self.is_done_at_once() => 1..2,
            Nemesis::Kill
            | Nemesis::Power
            | Nemesis::Corrupt
            | Nemesis::State
            | Nemesis::Mark
            | Nemesis::Emptied => 10..6_000,
            Nemesis::Pause => 50..8_000,
            Nemesis::DelayAll => 8_000..20_000,
            _ => 1_000..10_000,
        }
    }
}

/// One round: what happens at the same time.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Calm before it.
    pub calm: Duration,
    /// One or two nemeses.
    pub faults: Vec<Planned>,
    /// How long until everything is healed.
    pub lasts: Duration,
}

/// The action of one nemesis in a round.
#[derive(Clone, Debug)]
pub struct Planned {
    /// Which.
    pub nemesis: Nemesis,
    /// For everything about it that is left to choose.
    pub random: Random,
}

impl Plan {
    /// Draws the next round. Nemeses take turns in a drawn order (`turns`, refilled when empty), so that each
    /// gets its part of a short campaign too. `calm` is the mean.
    pub fn draw(random: &mut Random, nemeses: &[Nemesis], turns: &mut Vec<Nemesis>, calm: Duration) -> Plan {
        let mut faults = Vec::new();
        let two = random.below(4) == 0;
        while faults.len() < if two { 2 } else { 1 } {
            if turns.is_empty() {
                *turns = random.shuffled(nemeses);
            }
            let Some(nemesis) = turns.pop() else { break };
            let fits = |first: &Planned| first.nemesis.combines() && nemesis.combines();
            if !faults.first().is_none_or(fits) {
                turns.push(nemesis);
                break;
            }
            faults.push(Planned { nemesis, random: Random::new(random.below(u64::MAX)) });
        }
        let lasts = faults.iter().map(|fault| random.within(fault.nemesis.lasts())).max().unwrap_or_default();
        let calm = calm.as_millis() as u64;
        Plan {
            calm: Duration::from_millis(random.within(calm / 2..calm * 3 / 2 + 1)),
            faults,
            lasts: Duration::from_millis(lasts),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A seed repeats the schedule, everything gets its turn, and what takes everybody stands alone.
    #[test]
    fn a_seed_repeats_the_schedule() {
        let all = Nemesis::value_variants();
        let draw = |seed| {
            let mut random = Random::new(seed);
            let mut turns = Vec::new();
            let mut plan = || Plan::draw(&mut random, all, &mut turns, Duration::from_secs(2));
            (0..60).map(|_| plan()).collect::<Vec<_>>()
        };
        assert_eq!(format!("{:?}", draw(3)), format!("{:?}", draw(3)));
        assert_ne!(format!("{:?}", draw(3)), format!("{:?}", draw(4)));
        let plans = draw(3);
        for nemesis in all {
            assert!(plans.iter().any(|plan| plan.faults.iter().any(|fault| fault.nemesis == *nemesis)));
        }
        let pairs = || plans.iter().filter(|plan| plan.faults.len() == 2);
        assert!(pairs().count() > 0);
        assert!(pairs().flat_map(|plan| &plan.faults).all(|fault| fault.nemesis.combines()));
    }

    /// Names are those of the command line.
    #[test]
    fn names_are_those_of_the_command_line() {
        for nemesis in Nemesis::value_variants() {
            let value = nemesis.to_possible_value();
            assert_eq!(value.map(|value| value.get_name().to_owned()).as_deref(), Some(nemesis.name()));
        }
    }
}
