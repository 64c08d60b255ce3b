//! The steps of the episodes in which nodes half work, or in which the cluster changes its shape.
//!
//! A script causes its fault, tells the observer what it permits and how health must name it, and lets it last. The observer's
//! checks decide. No script destroys data that a majority doesn't have.

use std::io;
use std::ops::Range;
use std::time::Duration;

use fleetline_checker::operations::Fault;
use serde_json::Value;

use super::ledger::PARTITIONS;
use super::testbed::{Testbed, failure, zone_of};
use crate::network::address;
use crate::random::Random;

/// Long enough for an outage of 30 s and some health reports after it. In milliseconds.
const LASTS: Range<u64> = 50_000..55_000;
/// Long enough for an outage of 15 s. In milliseconds.
const LASTS_BRIEFLY: Range<u64> = 25_000..30_000;
/// The free space of a full disk. It is less than the nodes' reserve.
const FULL_LEFT: u64 = 48 << 20;
/// The delay of a sync that never returns.
const STALLED: Duration = Duration::from_secs(24 * 3600);
const COMMAND_INTERVAL: Duration = Duration::from_secs(1);

/// A fault of one node that health must name with one of these issues.
fn reported(name: String, issues: &[&str]) -> Fault {
    let issues = issues.iter().map(|id| (*id).to_owned()).collect();
    Fault { name, impaired: 1, issues, must_be_reported: true, ..Fault::default() }
}

/// A change that health needs not report.
pub(super) fn harmless(name: impl Into<String>, impaired: usize) -> Fault {
    Fault { name: name.into(), impaired, ..Fault::default() }
}

impl Testbed<'_> {
    /// Tells the observer and the report of a fault. The previous fault ends.
    pub(super) fn announce(&mut self, effect: &str, fault: Fault) {
        self.took_effect(effect);
        if let Some(observer) = &self.observer {
            observer.end_faults();
            observer.begin(fault);
        }
    }

    /// Lets the fault last, and begins its repair. Health no longer has to name it.
    fn hold(&mut self, millis: Range<u64>, impaired: usize) -> io::Result<()> {
        self.pass(millis)?;
        if let Some(observer) = &self.observer {
            observer.end_faults();
            observer.begin(harmless("its repair", impaired));
        }
        Ok(())
    }

    pub(super) fn name(&mut self, place: usize) -> String {
        format!("node {}", self.cluster.node(place).number())
    }

    /// The place of a partition's leader, and that leader's status of the partition.
    fn leader(&mut self, partition: u32) -> Option<(usize, Value)> {
        self.all().into_iter().find_map(|place| {
            let status = self.page(place, "/status");
            let info = status["partitions"].as_array()?.iter().find(|info| info["partition"] == partition)?;
            (info["leader"] == status["node"]).then(|| (place, info.clone()))
        })
    }

    /// The place of the leader of a random partition.
    pub(super) fn any_leader(&mut self) -> io::Result<usize> {
        let partition = self.random.below(PARTITIONS.into()) as u32;
        let mut found = None;
        self.require("the partition has a leader", |bed| {
            found = bed.leader(partition);
            found.is_some()
        })?;
        Ok(found.map_or(0, |(place, _)| place))
    }

    /// Waits until each partition has so many voters and no learner, and `check` accepts the voters' hosts.
    fn require_voters(
        &mut self,
        what: &str,
        count: usize,
        check: impl Fn(&[usize]) -> bool,
    ) -> io::Result<()> {
        self.require(what, |bed| {
            (0..PARTITIONS).all(|partition| {
                let Some((_, info)) = bed.leader(partition) else { return false };
                let voters = info["voters"].as_array().into_iter().flatten();
                let places: Option<Vec<usize>> =
                    voters.map(|id| bed.cluster.place_of(id.as_u64()?)).collect();
                let hosts: Vec<usize> =
                    places.into_iter().flatten().map(|place| bed.cluster.node(place).host()).collect();
                hosts.len() == count && info["learners"][0].is_null() && check(&hosts)
            })
        })
    }

    /// Repeats a command of the operator until it succeeds. The hub may refuse it while replicas move.
    pub(super) fn insist(&mut self, words: &[&str]) -> io::Result<()> {
        let mut refusal = None;
        let done = self.require("the command succeeds", |bed| {
            refusal = bed.cluster.fleetline(words).err();
            refusal.as_ref().inspect(|_| std::thread::sleep(COMMAND_INTERVAL)).is_none()
        });
        refusal.map_or(done, Err)
    }

    pub(super) fn stall_disk(&mut self) -> io::Result<()> {
        let place = self.any_leader()?;
        let fault = reported(format!("the disk of {} is stalled", self.name(place)), &["disk-stalled"]);
        self.intercept(place).delay_syncs(STALLED)?;
        self.announce("a leader's disk stalls", fault);
        self.hold(LASTS, 1)?;
        self.intercept(place).delay_syncs(Duration::ZERO)
    }

    pub(super) fn slow_one_disk(&mut self, turn: u64) -> io::Result<()> {
        let place = self.any_leader()?;
        let delay = Duration::from_millis(if turn.is_multiple_of(2) { 500 } else { 6_000 });
        let fault = harmless(format!("each sync of {} takes {delay:?}", self.name(place)), 1);
        self.intercept(place).delay_syncs(delay)?;
        self.announce(&format!("each sync of a leader takes {delay:?}"), fault);
        self.hold(LASTS, 1)?;
        self.intercept(place).delay_syncs(Duration::ZERO)
    }

    pub(super) fn fill_disk(&mut self) -> io::Result<()> {
        let place = self.any_leader()?;
        let fault = reported(format!("the disk of {} is full", self.name(place)), &["disk-full"]);
        self.disk(place).fill(FULL_LEFT)?;
        self.announce("a leader's disk is full", fault);
        self.hold(LASTS, 1)?;
        self.disk(place).unfill();
        Ok(())
    }

    pub(super) fn freeze_node(&mut self) -> io::Result<()> {
        let place = self.any_leader()?;
        let fault = reported(format!("{} is frozen", self.name(place)), &["node-away"]);
        self.cluster.node(place).pause()?;
        self.announce("a leader is frozen", fault);
        self.hold(LASTS, 1)?;
        self.cluster.node(place).resume()
    }

    /// Drops all packets between the nodes at these places.
    pub(super) fn cut_between(&mut self, one: usize, other: usize) -> io::Result<()> {
        let [one, other] = [one, other].map(|place| self.cluster.node(place).host());
        self.machine.network.borrow().deafen(one, &[address(other)])?;
        self.machine.network.borrow().deafen(other, &[address(one)])
    }

    /// Separates the control group's leader from the leader of a partition, or else from the next node.
    pub(super) fn cut_one_link(&mut self) -> io::Result<()> {
        let control = self.page(0, "/status")["control_leader"].as_u64();
        let one = control.and_then(|id| self.cluster.place_of(id)).unwrap_or_default();
        let leaders = (0..PARTITIONS).filter_map(|partition| self.leader(partition));
        let other = leaders.map(|(place, _)| place).find(|place| *place != one);
        let other = other.unwrap_or((one + 1) % self.cluster.len());
        let name = format!("the link between {} and {} is cut", self.name(one), self.name(other));
        self.cut_between(one, other)?;
        self.announce("a single link is cut", reported(name, &["link-cut"]));
        self.hold(LASTS, 1)?;
        self.machine.network.borrow_mut().heal()
    }

    pub(super) fn slow_all_disks(&mut self, turn: u64) -> io::Result<()> {
        let delay = Duration::from_millis(if turn.is_multiple_of(2) { 300 } else { 1_000 });
        self.all().into_iter().try_for_each(|place| self.intercept(place).delay_syncs(delay))?;
        self.hold_uniform(&format!("each sync of every node takes {delay:?}"))?;
        self.all().into_iter().try_for_each(|place| self.intercept(place).delay_syncs(Duration::ZERO))
    }

    /// The 300 ms are the round trip, or each way.
    pub(super) fn distance_nodes(&mut self, turn: u64) -> io::Result<()> {
        let round_trip = if turn.is_multiple_of(2) { 300 } else { 600 };
        let effect = format!("a round trip between nodes takes {round_trip} ms");
        for place in self.all() {
            let host = self.cluster.node(place).host();
            self.machine
                .network
                .borrow_mut()
                .worsen(host, Random::new(turn), |link| link.distance(round_trip))?;
        }
        self.hold_uniform(&effect)?;
        self.machine.network.borrow_mut().heal()
    }

    fn hold_uniform(&mut self, effect: &str) -> io::Result<()> {
        self.announce(effect, Fault { is_uniform: true, ..harmless(effect, 0) });
        self.hold(LASTS, 0)
    }

    /// A dead node is removed as the manual says, and a new node joins only later.
    pub(super) fn remove_dead_node(&mut self) -> io::Result<()> {
        let place = self.any_leader()?;
        let (name, id) = (self.name(place), self.id(place).to_string());
        self.announce("a leader is lost for good", harmless(format!("{name} is lost"), 1));
        self.kill(place)?;
        self.observer.iter().for_each(|observer| observer.forget(self.cluster.node(place)));
        self.insist(&["cluster", "decommission", "--force", &id])?;
        let replicas = self.demands.replicas;
        let fault = reported(format!("{name} is lost and removed"), &["too-few-replicas"]);
        self.announce(
            "operator: `decommission --force`",
            Fault { must_be_reported: self.cluster.len() <= replicas, ..fault },
        );
        self.hold(LASTS, 1)?;
        // The lost node keeps its host until the new node has another one.
        self.join()?;
        self.cluster.forget(place);
        self.cluster.write_endpoints()?;
        self.require_voters("the lost replicas are rebuilt", replicas, |_| true)
    }

    /// A cluster in two zones gets a node in a third zone. Then its largest zone is lost.
    pub(super) fn add_zone(&mut self) -> io::Result<()> {
        let (nodes, replicas) = (self.cluster.len(), self.demands.replicas);
        self.announce("a node joins in a third zone", harmless("a node joins in a third zone", 0));
        self.join()?;
        self.require_voters("no zone has the majority of a partition", replicas, |hosts| {
            let in_zone = |zone| hosts.iter().filter(|host| zone_of(**host, nodes) == zone).count();
            hosts.iter().all(|host| in_zone(zone_of(*host, nodes)) <= replicas / 2)
        })?;
        // The control group and the other partitions follow.
        self.require("health reports no issue about zones or replicas", |bed| {
            std::thread::sleep(COMMAND_INTERVAL);
            let report =
                bed.cluster.fleetline(&["cluster", "health"]).unwrap_or_else(|error| error.to_string());
            !report.contains("zone") && !report.contains("replicas")
        })?;
        self.announce("a zone is lost", harmless("zone a is lost", replicas / 2));
        (0..nodes).filter(|host| zone_of(*host, nodes) == "a").try_for_each(|place| self.kill(place))?;
        self.hold(LASTS_BRIEFLY, replicas / 2)
    }

    /// The replication factor changes, and changes back.
    pub(super) fn change_replicas(&mut self) -> io::Result<()> {
        let usual = self.demands.replicas;
        let other = if self.cluster.len() >= usual + 2 && usual < 5 { usual + 2 } else { usual - 2 };
        for (from, to) in [(usual, other), (other, usual)] {
            let effect = format!("the replication factor goes from {from} to {to}");
            self.announce(&effect, harmless(&effect, 0));
            self.observer.iter().for_each(|observer| observer.want_copies(from.min(to)));
            let factor = to.to_string();
            let words = ["cluster", "replicas", &factor, "--fewer-replicas"];
            self.insist(&words[..if to < from { 4 } else { 3 }])?;
            self.require_voters("all partitions have the new number of replicas", to, |_| true)?;
            self.pass(12_000..15_000)?;
        }
        Ok(())
    }

    /// A leader is put into maintenance and restarted. It must not lead until its maintenance ends.
    pub(super) fn maintain_node(&mut self) -> io::Result<()> {
        let place = self.any_leader()?;
        let (name, id) = (self.name(place), self.id(place).to_string());
        self.announce(
            "a leader is restarted in maintenance",
            harmless(format!("{name} is in maintenance"), 1),
        );
        self.cluster.fleetline(&["cluster", "maintenance", &id])?;
        let leads =
            |bed: &mut Self| (0..PARTITIONS).any(|id| bed.leader(id).is_some_and(|(at, _)| at == place));
        self.require("the leaders leave the node", |bed| !leads(bed))?;
        self.stop(place)?;
        self.require_service()?;
        // An election can still choose the node, which must then hand over.
        self.pass(15_000..20_000)?;
        if !self.wait(Duration::from_secs(10), |bed| !leads(bed))? {
            return failure(format!("{name} leads although it is in maintenance"));
        }
        self.cluster.fleetline(&["cluster", "maintenance", &id, "--end"]).map(drop)
    }
}
