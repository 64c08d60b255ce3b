//! The steps of the episodes with long-lived devices: bursts of changes, and then freezes or cut links of rising length.
//!
//! The checks of [`LongLived`] decide. After each fault, a script waits until every device answers and has caught up.

use std::io;
use std::ops::Range;

use tokio::runtime::Handle;

use super::ledger::PARTITIONS;
use super::testbed::{Testbed, failure};
use crate::devices::{Doors, LongLived};

/// The lengths of the first two faults, in milliseconds.
const SHORT: [Range<u64>; 2] = [1_000..3_000, 3_000..20_000];
/// The lengths of the last fault take turns. In each, a leader has time to end the sessions of a silent node.
const LONG: [Range<u64>; 3] = [25_000..40_000, 40_000..90_000, 119_000..120_000];
/// The time for changes in flight to reach the quiet devices before a fault, in milliseconds.
const QUIET: Range<u64> = 1_000..1_500;

/// The fault that hits a node.
#[derive(Clone, Copy)]
enum Silence {
    Frozen,
    /// It can't reach the node at this place.
    CutFrom(usize),
    /// It can't reach any other node. Its clients still reach it.
    Isolated,
}

impl Testbed<'_> {
    /// Connects the devices, and gives each of them every kind of change without any fault.
    pub(super) fn send_bursts(&mut self) -> io::Result<()> {
        let doors = Doors::of(&mut self.cluster);
        let start = LongLived::start(&doors, PARTITIONS, self.demands.has_time_limits);
        self.devices = Some(Handle::current().block_on(start).or_else(failure)?);
        self.settle_devices(0)?;
        self.settle_devices(LongLived::ROUNDS)?;
        self.took_effect("bursts of desired changes");
        Ok(())
    }

    pub(super) fn freeze_connected_nodes(&mut self, turn: u64) -> io::Result<()> {
        self.send_bursts()?;
        for millis in SHORT {
            let place = self.any();
            self.silence(place, Silence::Frozen, millis)?;
        }
        let (_, follower) = self.leader_and_other()?;
        self.silence(follower, Silence::Frozen, long(turn))
    }

    pub(super) fn cut_connected_nodes(&mut self, turn: u64) -> io::Result<()> {
        self.send_bursts()?;
        for (step, millis) in (turn..).zip(SHORT.into_iter().chain([long(turn)])) {
            let (leader, follower) = self.leader_and_other()?;
            let how = if step.is_multiple_of(2) { Silence::CutFrom(leader) } else { Silence::Isolated };
            self.silence(follower, how, millis)?;
        }
        Ok(())
    }

    /// The places of a partition's leader and of another node. If that node is silent, the leader usually stays.
    fn leader_and_other(&mut self) -> io::Result<(usize, usize)> {
        let (leader, nodes) = (self.any_leader()?, self.cluster.len());
        Ok((leader, (leader + self.random.within(1..nodes as u64) as usize) % nodes))
    }

    /// Causes a fault, lets it last, repairs it, and waits for the devices.
    fn silence(&mut self, place: usize, how: Silence, millis: Range<u64>) -> io::Result<()> {
        let (effect, peers, nodes) = match how {
            Silence::Frozen => ("is frozen", Vec::new(), vec![place]),
            Silence::CutFrom(other) => ("is cut off from a leader", vec![other], vec![place, other]),
            Silence::Isolated => {
                ("is isolated", self.all().into_iter().filter(|other| *other != place).collect(), vec![place])
            }
        };
        let lasts = self.random.within(millis);
        let name = format!("node {} {effect} for {} s", place + 1, lasts.div_ceil(1000));
        if let Some(devices) = &self.devices {
            devices.begin_fault(name, nodes);
        }
        self.pass(QUIET)?;
        let is_frozen = matches!(how, Silence::Frozen);
        if is_frozen {
            self.cluster.node(place).pause()?;
        }
        for peer in peers {
            self.cut_between(place, peer)?;
        }
        self.took_effect(format!("a node with connected devices {effect}"));
        self.pass(lasts..lasts + 1)?;
        if is_frozen {
            self.cluster.node(place).resume()?;
        }
        self.machine.network.borrow_mut().heal()?;
        self.require_service()?;
        self.devices.iter().for_each(LongLived::end_faults);
        self.settle_devices(1)
    }

    /// Waits for so many whole rounds of changes, and then until every device has them and answers a call.
    fn settle_devices(&mut self, rounds: usize) -> io::Result<()> {
        let done = |bed: &Self| bed.devices.as_ref().map_or(0, LongLived::rounds);
        // The round that has already begun doesn't count.
        let first = done(self) + 2;
        for round in first..first + rounds {
            self.require("the service changes all twins", |bed| done(bed) >= round)?;
        }
        let since = self.devices.as_ref().map_or(0, LongLived::now);
        self.require("all long-lived devices are connected, answer calls and have their changes", |bed| {
            bed.devices.iter().all(|devices| devices.is_settled(since))
        })
    }
}

fn long(turn: u64) -> Range<u64> {
    LONG[turn as usize % LONG.len()].clone()
}
