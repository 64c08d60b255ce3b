//! The steps of the episodes with disk and clock faults, and the second fault that strikes during their repair.
//!
//! A script only causes faults and says what they permit. `Testbed::check` checks the result.
//!
//! Invariant: only the first node's disk loses synced data, so a cluster of three always keeps two copies. The exception is
//! the survivor's episode, which excuses what only the lost nodes had.

use std::io;
use std::time::{Duration, SystemTime};

use fleetline_client::PartitionId;
use fleetline_local_cluster::Device;
use serde_json::{Map, Value};
use tokio::runtime::Handle;

use super::clients::{LARGE, PAUSED, SMALL};
use super::intercept::Strike;
use super::ledger::PARTITIONS;
use super::segments::{Damage, inflict};
use super::testbed::{Testbed, WAIT_LIMIT, failure};
use super::{Episode, mistakes};
use crate::clocks::{self, DAY};
use crate::devices::{Doors, Registry};
use crate::load::device_of;
use crate::network::address;
use crate::world::empty_folder;

/// How long a fault gets to take effect.
const EFFECT_WITHIN: Duration = Duration::from_secs(15);
/// How long after a clock step tokens must be validated against the new time.
const TOKENS_WITHIN: Duration = Duration::from_secs(120);
/// A start makes about so many syncs.
const START_SYNCS: u64 = 25;
/// The log writes up to so many zeros ahead. Records need new blocks only beyond them.
const PREALLOCATED: usize = 512 << 10;
/// The bytes that a partition keeps while retention runs.
const RETENTION: usize = 1 << 20;
/// Retention trims every 10 s, and the log is purged after the next flush. In milliseconds.
const PURGED_AFTER: std::ops::Range<u64> = 13_000..14_000;
/// The state of so many large twins takes longer to send than the interval of retention.
const LARGE_TWINS: usize = 350;
/// No interface of the campaign's network has this address, so a node can't listen on it.
const UNASSIGNED: &str = "10.0.0.253:9093";

impl Testbed<'_> {
    /// Causes the faults of an episode. Its variants take turns by `turn`.
    pub fn play(&mut self, episode: Episode, turn: u64) -> io::Result<()> {
        let one = self.any();
        match episode {
            Episode::FailedSync => self.fail_sync(&[one], turn),
            Episode::FailedSyncAll => self.fail_sync(&self.all(), turn),
            Episode::UnsyncedKill if turn.is_multiple_of(2) => self.kill_before_sync(&self.all()),
            Episode::UnsyncedKill => self.kill_before_sync(&[one]),
            Episode::StateSync => self.fail_state_sync(one),
            Episode::FlippedBit => self.damage(Damage::FlippedBit, turn),
            Episode::DroppedWrite => self.damage(Damage::DroppedWrite, turn),
            Episode::UnreadableBlock => self.damage(Damage::UnreadableBlock, turn),
            Episode::BrokenStarts => self.break_starts(one),
            Episode::OldImage => self.start_old_image(),
            Episode::Refill => self.refill(),
            Episode::SlowSnapshot => self.send_snapshot_slowly(turn),
            Episode::Survivor => self.recover_survivor(),
            Episode::OutdatedLeader => super::outdated::play(self),
            Episode::ClockStep => self.step_clocks(turn),
            Episode::StalledDisk => self.stall_disk(),
            Episode::SlowSyncs => self.slow_one_disk(turn),
            Episode::FullDisk => self.fill_disk(),
            Episode::FrozenNode => self.freeze_node(),
            Episode::CutLink => self.cut_one_link(),
            Episode::SlowSyncsAll => self.slow_all_disks(turn),
            Episode::DistantNodes => self.distance_nodes(turn),
            Episode::RemovedNode => self.remove_dead_node(),
            Episode::NewZone => self.add_zone(),
            Episode::ReplicationFactor => self.change_replicas(),
            Episode::Maintenance => self.maintain_node(),
            Episode::TwinBursts => self.send_bursts(),
            Episode::FrozenConnections => self.freeze_connected_nodes(turn),
            Episode::CutConnections => self.cut_connected_nodes(turn),
            Episode::WrongOption => mistakes::play(self, mistakes::OPTIONS),
            Episode::OldToken => mistakes::play(self, mistakes::TOKENS),
            Episode::WrongDirectory => mistakes::play(self, mistakes::DIRECTORIES),
            Episode::RepeatedCommand => mistakes::play(self, mistakes::COMMANDS),
            Episode::NewAddress => mistakes::play(self, mistakes::ADDRESSES),
        }
    }

    /// Starts all nodes. Three times out of four, a second fault strikes before the node at `place` is ready.
    fn repair(&mut self, place: usize, phase: &str) -> io::Result<()> {
        let can_cut = self.cluster.len() > 1 && self.machine.network.borrow().no_filter.is_none();
        let kind = self.random.below(4);
        let intercept = self.intercept(place);
        intercept.disarm();
        if kind == 3 && can_cut {
            self.start_until_open(place)?;
            if !self.is_ready(place) {
                self.cut_link(place)?;
                self.took_effect(format!("second fault: cut link during {phase}"));
            }
        } else if kind > 0 {
            // A node in a cluster repairs itself after it has opened its stores.
            let is_late = self.cluster.len() > 1 && self.random.below(3) > 0;
            if is_late {
                self.start_until_open(place)?;
            }
            let syncs = if is_late { START_SYNCS / 3 } else { START_SYNCS };
            if !self.is_ready(place) {
                intercept.arm(Strike::Kill, self.random.within(1..syncs), "/")?;
            }
            self.all().into_iter().try_for_each(|place| self.start(place))?;
            self.unsupervise(place);
            self.wait(EFFECT_WITHIN, |bed| bed.is_down(place) || bed.is_ready(place))?;
            if intercept.disarm() {
                self.kill(place)?;
                if kind == 1 {
                    self.took_effect(format!("second fault: kill during {phase}"));
                } else {
                    // Half of the power cuts hit all nodes.
                    let places = if self.random.below(2) == 0 { self.all() } else { vec![place] };
                    self.cut_power(&places)?;
                    self.took_effect(format!("second fault: power cut during {phase}"));
                }
            }
        }
        self.require_service()
    }

    /// Starts all nodes, and waits until the operations port of the node at `place` answers.
    fn start_until_open(&mut self, place: usize) -> io::Result<()> {
        self.all().into_iter().try_for_each(|place| self.start(place))?;
        self.wait(EFFECT_WITHIN, |bed| !bed.page(place, "/status").is_null()).map(drop)
    }

    /// Cuts a node off from the other nodes for some seconds.
    fn cut_link(&mut self, place: usize) -> io::Result<()> {
        let network = self.machine.network.borrow();
        let host = self.cluster.node(place).host();
        let others: Vec<_> = (0..self.cluster.len()).filter(|other| *other != host).map(address).collect();
        network.deafen(host, &others)?;
        let passed = self.pass(1_000..5_000);
        network.undeafen(host).and(passed)
    }

    /// Sends large records from now on, and waits until partition 0 has got so many bytes.
    fn send_large(&mut self, bytes: usize) -> io::Result<()> {
        let since = self.clients.ledger.lock().next();
        self.clients.send(LARGE);
        self.require("large records are acknowledged", |bed| {
            bed.clients.ledger.lock().stored_bytes_since(since, 0) > bytes
        })
    }

    /// The pools of these nodes are full until their syncs have failed. The nodes restart with their page cache, which is lost
    /// later.
    fn fail_sync(&mut self, places: &[usize], turn: u64) -> io::Result<()> {
        self.allowed.exit = true;
        self.send_large(PREALLOCATED)?;
        for place in places {
            self.unsupervise(*place);
            self.disk(*place).exhaust_pool()?;
        }
        // Without a majority, the last node gets nothing more to write.
        let majority = places.len() / 2 + 1;
        self.wait(EFFECT_WITHIN, |bed| {
            places.iter().filter(|place| bed.is_down(**place)).count() >= majority
        })?;
        self.pass(500..1_000)?;
        self.clients.send(SMALL);
        for place in places {
            self.disk(*place).extend_pool()?;
            if self.is_down(*place) {
                self.took_effect("a sync fails on a full thin pool");
            }
            if !self.disk(*place).is_writable() {
                self.kill(*place)?;
                self.disk(*place).restore()?;
                self.took_effect("ext4 becomes read-only, and is mounted again");
            }
        }
        self.require_service()?;
        self.pass(0..3_000)?;
        if turn.is_multiple_of(2) {
            for place in places {
                self.stop(*place)?;
            }
            places.iter().try_for_each(|place| self.disk(*place).restore())?;
            self.took_effect("reboot after a failed sync and a restart");
        } else {
            self.cut_power(places)?;
            self.took_effect("power cut after a failed sync and a restart");
        }
        self.repair(places[0], "a restart")
    }

    fn kill_before_sync(&mut self, places: &[usize]) -> io::Result<()> {
        self.send_large(PREALLOCATED)?;
        for place in places {
            self.unsupervise(*place);
            self.intercept(*place).arm(Strike::Kill, 1, ".seg")?;
        }
        let majority = places.len() / 2 + 1;
        self.wait(EFFECT_WITHIN, |bed| {
            places.iter().filter(|place| bed.is_down(**place)).count() >= majority
        })?;
        self.clients.send(SMALL);
        for place in places {
            if self.intercept(*place).disarm() {
                self.took_effect("kill between a write and its sync");
            }
            self.kill(*place)?;
        }
        self.require_service()?;
        self.cut_power(places)?;
        self.repair(places[0], "a restart")
    }

    /// In a cluster, another node is down meanwhile, so the hub depends on the node whose sync fails.
    fn fail_state_sync(&mut self, place: usize) -> io::Result<()> {
        let other = (place + 1) % self.cluster.len();
        if other != place {
            self.stop(other)?;
            self.require_writes()?;
        }
        self.allowed.exit = true;
        let intercept = self.intercept(place);
        intercept.arm(Strike::Fail, self.random.within(1..4), "/state/")?;
        self.wait(EFFECT_WITHIN, |_| intercept.has_fired())?;
        if intercept.disarm() {
            self.took_effect("a sync of the state store fails");
        }
        self.pass(3_000..5_000)?;
        self.require_writes()?;
        self.cut_power(&[place])?;
        self.repair(place, "a restart")?;
        let mut names = std::fs::read_dir(self.data(place))?.flatten().map(|entry| entry.file_name());
        match names.find(|name| name.to_string_lossy().starts_with("state.damaged")) {
            Some(name) => failure(format!("an intact state store was moved to {}", name.display())),
            None => Ok(()),
        }
    }

    fn damage(&mut self, damage: Damage, turn: u64) -> io::Result<()> {
        let is_orderly = turn.is_multiple_of(2);
        let in_newest = turn % 4 < 2;
        if !in_newest {
            // Each start begins a new segment.
            self.stop(0)?;
            self.require_service()?;
            self.pass(0..4_000)?;
        }
        if is_orderly { self.stop(0) } else { self.kill(0) }?;
        let data = self.data(0);
        let ledger = self.clients.ledger.clone();
        let is_target = |number| ledger.lock().is_stored_record(number);
        let Some(inflicted) =
            inflict(&data, (damage, in_newest), &mut self.damaged, is_target, &mut self.random)?
        else {
            return Ok(());
        };
        eprintln!("            {} hold {:?}", inflicted.place, inflicted.numbers);
        if self.cluster.len() == 1 {
            inflicted.numbers.iter().for_each(|number| ledger.lock().excuse(*number));
            self.allowed.recovery = !(is_orderly && inflicted.is_before_checkpoint);
        }
        let what = match damage {
            Damage::FlippedBit => "flipped bit",
            Damage::DroppedWrite => "dropped last write",
            Damage::UnreadableBlock => "unreadable block",
        };
        let segment = if in_newest { "the newest" } else { "an older" };
        let after = if is_orderly { "an orderly stop" } else { "a kill" };
        let result = self.repair(0, "a start with a damaged log").and_then(|()| self.check());
        if damage != Damage::UnreadableBlock || self.intercept(0).has_refused_a_read() {
            self.took_effect(format!("{what} in {segment} segment after {after}"));
        }
        result
    }

    fn break_starts(&mut self, place: usize) -> io::Result<()> {
        self.kill(place)?;
        let intercept = self.intercept(place);
        for _ in 0..self.random.within(3..7) {
            let kind = self.random.below(4);
            if kind == 0 {
                self.start_without_address(place)?;
                continue;
            }
            let strike = if kind == 1 { Strike::Fail } else { Strike::Kill };
            intercept.arm(strike, self.random.within(1..START_SYNCS), "/")?;
            self.cluster.node(place).start(&[])?;
            self.wait(EFFECT_WITHIN, |bed| bed.is_down(place) || bed.is_ready(place))?;
            self.kill(place)?;
            match (intercept.disarm(), kind) {
                (false, _) => {}
                (true, 1) => self.took_effect("a sync fails during a start"),
                (true, 2) => self.took_effect("a start is killed"),
                (true, _) => {
                    self.cut_power(&[place])?;
                    self.took_effect("a start loses power");
                }
            }
        }
        Ok(())
    }

    /// Starts a node that opens its data directory, and then fails to listen.
    fn start_without_address(&mut self, place: usize) -> io::Result<()> {
        self.cluster.node(place).start(&["--kafka-listen", UNASSIGNED])?;
        if self.wait(EFFECT_WITHIN / 3, |bed| bed.is_down(place))? {
            self.took_effect("a start fails to bind its address");
        }
        self.kill(place)
    }

    /// Only the first and the third node have some records. The first returns with an old image, and meets the second.
    fn start_old_image(&mut self) -> io::Result<()> {
        self.stop(0)?;
        self.disk(0).save_image()?;
        // Peers recognize an old image by a later start that they have seen.
        self.check()?;
        self.stop(1)?;
        self.require_writes()?;
        self.pass(1_000..3_000)?;
        self.kill(0)?;
        self.kill(2)?;
        self.disk(0).put_image_back()?;
        self.allowed.exit = true;
        for _ in 0..self.random.within(1..4) {
            if self.random.below(2) == 0 {
                self.start_without_address(0)?;
            } else {
                self.start(0)?;
                self.pass(2_000..3_000)?;
                self.kill(0)?;
            }
        }
        self.start(1)?;
        self.start(0)?;
        self.pass(8_000..10_000)?;
        self.took_effect("an old image is started twice or more");
        self.kill(0)?;
        self.repair(0, "a refill")
    }

    fn refill(&mut self) -> io::Result<()> {
        self.kill(0)?;
        let data = self.data(0);
        ["log", "state"].iter().try_for_each(|name| empty_folder(&data.join(name)))?;
        self.intercept(0).clear_bad_blocks();
        self.damaged.clear();
        self.took_effect("a node loses its log and state");
        self.repair(0, "a refill")
    }

    /// Lowers the retention, and sends until the stopped first node can catch up only with a snapshot.
    fn outrun_first_node(&mut self, afterwards: usize) -> io::Result<()> {
        self.clients.ledger.lock().retention = Some(RETENTION);
        let end = self.status_of_first_partition(1, "end");
        self.cluster.fleetline(&[
            "cluster",
            "retention",
            "1d",
            &format!("{}MiB", RETENTION >> 20),
            "--yes",
        ])?;
        self.send_large(2 * RETENTION)?;
        self.clients.send(afterwards);
        self.require("retention deletes records", |bed| bed.status_of_first_partition(1, "start") > end)?;
        self.pass(PURGED_AFTER)
    }

    fn add_large_twins(&mut self) -> io::Result<()> {
        let mut registry = Registry::new(&Doors::of(&mut self.cluster)).or_else(failure)?;
        for number in 0..LARGE_TWINS {
            let id = device_of(PartitionId(0), PARTITIONS, &format!("large{number}"));
            let mut noise = || (0..180).map(|_| format!("{:016x}", self.random.below(u64::MAX))).collect();
            let desired: Map<String, Value> =
                (0..7).map(|key| (format!("k{key}"), Value::String(noise()))).collect();
            Handle::current().block_on(async {
                if registry.create(&id).await {
                    registry.desire(&id, desired.into()).await;
                }
            });
        }
        Ok(())
    }

    fn send_snapshot_slowly(&mut self, turn: u64) -> io::Result<()> {
        self.cluster.fleetline(&["cluster", "move-rate", "1MiB"])?;
        self.stop(0)?;
        self.require_writes()?;
        self.add_large_twins()?;
        self.outrun_first_node(10 * SMALL)?;
        let end = self.status_of_first_partition(1, "end");
        let staging = self.data(0).join("snapshots/g1.staging");
        self.start(0)?;
        self.require("a snapshot is sent", |_| staging.exists())?;
        let start = self.status_of_first_partition(1, "start");
        self.pass(2_000..6_000)?;
        if staging.exists() {
            let leader = self.status_of_first_partition(1, "leader");
            let sender = self.cluster.place_of(leader).unwrap_or(1);
            let (place, whom) = if turn.is_multiple_of(2) { (0, "receiver") } else { (sender, "sender") };
            let fault = if turn % 4 < 2 {
                self.kill(place)?;
                "kill"
            } else {
                self.cut_power(&[place])?;
                "power cut"
            };
            self.took_effect(format!("second fault: {fault} of the {whom} during a slow snapshot transfer"));
            self.start(place)?;
        }
        self.require("the replica catches up", |bed| bed.status_of_first_partition(0, "end") >= end)?;
        if self.status_of_first_partition(1, "start") > start {
            self.took_effect("retention deletes records during a slow snapshot transfer");
        }
        Ok(())
    }

    /// The first node is killed while it installs a snapshot of partition 0, and the other nodes are lost.
    fn recover_survivor(&mut self) -> io::Result<()> {
        // The check reads all earlier records from the survivor.
        let unconfirmed = self.clients.ledger.lock().next();
        self.check()?;
        self.stop(0)?;
        self.require_writes()?;
        // Nothing is written after the snapshot, so it has all retained records of its partition.
        self.outrun_first_node(PAUSED)?;
        let pending = self.data(0).join("snapshots/g1.install");
        let intercept = self.intercept(0);
        intercept.arm_while(Strike::Kill, self.random.within(1..6), "/", &pending)?;
        let end = self.status_of_first_partition(1, "end");
        self.cluster.node(0).start(&[])?;
        self.wait(WAIT_LIMIT, |bed| bed.is_down(0) || bed.status_of_first_partition(0, "end") >= end)?;
        let has_fired = intercept.disarm();
        self.kill(0)?;
        if !(has_fired && pending.exists()) {
            return Ok(());
        }
        self.took_effect("the survivor is killed while it installs a snapshot");
        for place in self.all().into_iter().skip(1).rev() {
            self.kill(place)?;
            self.cluster.forget(place);
        }
        self.cluster.write_endpoints()?;
        (1..PARTITIONS).for_each(|partition| self.clients.ledger.lock().excuse_since(unconfirmed, partition));
        self.recover(0)?;
        self.clients.send(SMALL);
        self.repair(0, "the start after `recover`")
    }

    /// All clocks step ahead by months, and are corrected again.
    fn step_clocks(&mut self, turn: u64) -> io::Result<()> {
        let device = Device::create(&self.cluster, "clock")?;
        let months = Duration::from_secs(self.random.within(2..7) * 30 * DAY);
        for (ahead, direction) in [(months, "ahead"), (Duration::ZERO, "back")] {
            for place in self.all() {
                clocks::set_ahead(&self.data(place), ahead)?;
            }
            self.took_effect(format!("all clocks step {direction} by months"));
            if ahead.is_zero() == turn.is_multiple_of(2) {
                self.pass(2_000..20_000)?;
                let place = self.any();
                self.kill(place)?;
                self.start(place)?;
                self.took_effect("second fault: kill while the hub follows a clock step");
            }
            let now = SystemTime::now() + ahead;
            let valid = device.with_expiry(now + Duration::from_secs(DAY));
            let expired = device.with_expiry(now - Duration::from_secs(DAY));
            let mut wrong = String::new();
            let is_right = self.wait(TOKENS_WITHIN, |bed| {
                std::thread::sleep(Duration::from_secs(1));
                bed.all().into_iter().all(|place| {
                    let node = bed.cluster.node(place).addresses();
                    let answers =
                        [&valid, &expired].map(|device| device.connect(node, EFFECT_WITHIN).map(drop));
                    wrong = format!("a valid and an expired token get {answers:?}");
                    matches!(answers, [Ok(()), Err(error)] if error.kind() == io::ErrorKind::PermissionDenied)
                })
            })?;
            if !is_right {
                return failure(format!(
                    "{} s after the clocks stepped {direction}, {wrong}",
                    TOKENS_WITHIN.as_secs()
                ));
            }
        }
        Ok(())
    }
}
