//! The cluster under test and everything that can be done to it.
//!
//! Every fault begins with [`World::begin`]; [`World::heal`] ends all of them, whatever they were and however far they
//! came. Activity that continues while a fault lasts (flapping, a storm of transfers) is done by [`World::tick`].
//!
//! Nodes have two numbers: their place in the cluster's list, which changes when one is removed, and their
//! *host*, the number of their network and disk, which stays.

use std::collections::BTreeSet;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use fleetline_client::model::ClusterChange;
use fleetline_client::{Client, NodeId, PartitionId};
use fleetline_local_cluster::{LocalCluster, SharedJournal, http_get};
use tokio::runtime::Handle;

use crate::clocks;
use crate::damage::Part;
use crate::disks::{self, Disk};
use crate::mixed::Mixed;
use crate::nemesis::{Nemesis, Planned};
use crate::network::{CLIENTS, Network, address};
use crate::observer::Observer;
use crate::random::Random;
use crate::setup::Ground;
use crate::throttle::Throttle;
use crate::timeline::{DARK, DOWN, Timeline};

mod lost;
mod phases;

pub use lost::empty_folder;

/// How long a healed cluster may take until all nodes are ready.
const READY_WITHIN: Duration = Duration::from_secs(180);
/// Bytes that a full disk still has: less than the log's reserve.
const FULL_LEFT: u64 = 16 << 20;
/// Join tokens that a new node gets at the most.
const JOINS: u32 = 3;
/// The bytes that a slow disk writes per second.
const SLOW_DISK_BYTES: u64 = 2 << 20;

/// See the head of the file.
pub struct World {
    /// The processes.
    pub cluster: LocalCluster,
    /// Its network, unless there is none of its own.
    pub network: Option<Network>,
    /// Disks by host, unless there are none.
    pub disks: Vec<Disk>,
    /// To ask for transfers.
    pub client: Client,
    /// The runtime of `client`.
    pub runtime: Handle,
    /// The timeline, which knows the leaders.
    pub timeline: Arc<Timeline>,
    /// Faults are part of the history too.
    pub journal: SharedJournal,
    /// How many partitions there are.
    pub partitions: u32,
    /// How many replicas each has.
    pub replicas: usize,
    /// Called with each node that was added.
    pub on_added: Box<dyn Fn(std::net::SocketAddr) + Send>,
    /// The probes, if the campaign has any.
    pub observer: Option<Observer>,
    /// Which nodes are upgraded, if some run an old release.
    pub mixed: Option<Mixed>,
    /// Forbidden behavior of nodes.
    pub complaints: Vec<String>,
    /// Hosts whose power is cut.
    pub dark: BTreeSet<usize>,
    /// The throttle that slows a disk.
    pub throttle: Option<Throttle>,
    /// The activity that [`World::tick`] continues, and its next time.
    pub going_on: Option<(GoingOn, Instant)>,
    /// Whether a node may end by itself now: its disk gives errors.
    pub may_end: bool,
    /// Whether some node's state was damaged: that node may end once it finds out, then or later.
    pub spoiled: bool,
}

/// See [`World::tick`].
#[derive(Clone, Debug)]
pub enum GoingOn {
    /// A host is cut off, and back, and cut off.
    Flapping { host: usize, cut: bool },
    /// Leadership moves.
    Transfers(Random),
}

impl World {
    /// A world without faults. It takes the network and the disks of `ground`.
    pub fn new(
        ground: &mut Ground,
        cluster: LocalCluster,
        client: Client,
        timeline: Arc<Timeline>,
        replicas: usize,
    ) -> World {
        World {
            cluster,
            network: ground.network.take(),
            disks: std::mem::take(&mut ground.disks),
            partitions: client.metadata().partitions,
            client,
            runtime: Handle::current(),
            timeline,
            journal: SharedJournal::default(),
            replicas,
            on_added: Box::new(drop),
            observer: None,
            mixed: None,
            complaints: Vec::new(),
            dark: BTreeSet::new(),
            throttle: None,
            going_on: None,
            may_end: false,
            spoiled: false,
        }
    }

    /// Begins a fault, `alone` when nothing else is wrong. Gives whom it hit, and how.
    ///
    /// # Errors
    /// When a tool fails that worked when it was probed.
    pub fn begin(&mut self, planned: &Planned, alone: bool) -> io::Result<String> {
        let random = &mut planned.random.clone();
        let one = self.victim(random);
        let name = self.name(one);
        match planned.nemesis {
            Nemesis::Kill => self.kill(one, alone),
            Nemesis::KillAll => self.kill_all(),
            Nemesis::Pause => self.pause(one, random),
            Nemesis::Partition => self.partition(one, random),
            Nemesis::Loss => self.loss(one, random),
            link @ (Nemesis::Delay
            | Nemesis::Reorder
            | Nemesis::Garble
            | Nemesis::SlowLink
            | Nemesis::Mtu) => self.worsen(one, link, random),
            Nemesis::DelayAll => self.delay_all(random),
            Nemesis::Power => self.cut_power(&[one]).map(|()| name),
            Nemesis::PowerAll => {
                let all: Vec<usize> = (0..self.cluster.len()).collect();
                self.cut_power(&all).map(|()| "all nodes".to_owned())
            }
            Nemesis::DiskError => {
                self.may_end = true;
                self.darken(&[one]).map(|()| name)
            }
            Nemesis::Clock => {
                let how = clocks::disturb(self.cluster.node(one).folder(), random)?;
                Ok(format!("{name}: {how}"))
            }
            Nemesis::Corrupt => self.corrupt(Part::Log, random),
            Nemesis::State => self.corrupt(Part::State, random),
            Nemesis::Mark => self.corrupt(Part::Mark, random),
            Nemesis::Snapshot => self.refill_badly(random),
            Nemesis::Emptied => self.empty(random),
            Nemesis::OldCopy => self.put_back_copy(random),
            Nemesis::LostDisk => self.lose_disk(),
            Nemesis::Operator => self.mistake(one, random),
            Nemesis::DiskFull => {
                let host = self.host(one);
                if self.dark.contains(&host) {
                    return Ok(DARK.to_owned());
                }
                self.may_end = true;
                self.disks[host].fill(FULL_LEFT).map(|()| name)
            }
            Nemesis::SlowDisk => self.slow_disk(one),
            Nemesis::Transfer => {
                self.going_on = Some((GoingOn::Transfers(random.clone()), Instant::now()));
                Ok("leadership moves every 300 ms".to_owned())
            }
            Nemesis::Restart => self.rolling_restart(),
            Nemesis::Replace => self.replace(),
        }
    }

    /// The number of network and disk of the node at `place`.
    fn host(&mut self, place: usize) -> usize {
        self.cluster.node(place).host()
    }

    fn name(&mut self, place: usize) -> String {
        format!("node {}", self.cluster.node(place).number())
    }

    /// The place of the node that leads most partitions three times out of four, else any.
    fn victim(&mut self, random: &mut Random) -> usize {
        let any = random.below(self.cluster.len() as u64) as usize;
        if random.below(4) == 0 {
            return any;
        }
        let leads = |place: &usize| self.led_by(*place).len();
        (0..self.cluster.len()).max_by_key(leads).unwrap_or(any)
    }

    fn led_by(&self, place: usize) -> Vec<u32> {
        let leads = |partition: &u32| {
            self.timeline.leader(*partition).and_then(|id| self.cluster.place_of(id)) == Some(place)
        };
        (0..self.partitions).filter(leads).collect()
    }

    fn kill(&mut self, place: usize, alone: bool) -> io::Result<String> {
        let name = self.name(place);
        if self.cluster.node(place).pid().is_none() {
            return Ok(DOWN.to_owned());
        }
        let led = self.led_by(place);
        self.cluster.node(place).kill()?;
        if alone {
            led.iter().for_each(|partition| self.timeline.killed_leader(*partition));
        }
        Ok(format!("{name}, leader of {}", led.len()))
    }

    fn kill_all(&mut self) -> io::Result<String> {
        for place in 0..self.cluster.len() {
            if self.cluster.node(place).pid().is_some() {
                self.cluster.node(place).kill()?;
            }
        }
        Ok("all nodes".to_owned())
    }

    fn pause(&mut self, one: usize, random: &mut Random) -> io::Result<String> {
        let nodes = self.cluster.len();
        let many = if random.below(4) == 0 { nodes / 2 + 1 } else { 1 };
        for step in 0..many {
            let node = self.cluster.node((one + step) % nodes);
            if node.pid().is_some() {
                node.pause()?;
            }
        }
        Ok(format!("{}{}", self.name(one), if many > 1 { " and more, a majority" } else { "" }))
    }

    fn network(&self) -> io::Result<&Network> {
        self.network.as_ref().ok_or_else(no_network)
    }

    /// Makes one node's link bad.
    fn worsen(&mut self, place: usize, nemesis: Nemesis, random: &mut Random) -> io::Result<String> {
        let host = self.host(place);
        let name = self.name(place);
        let frames = Random::new(random.below(u64::MAX));
        let network = self.network.as_mut().ok_or_else(no_network)?;
        let how = network.worsen(host, frames, |link| link.worsen(nemesis, random))?;
        Ok(format!("{name}: {how}"))
    }

    /// Slows the links of all nodes by the same amount.
    fn delay_all(&mut self, random: &mut Random) -> io::Result<String> {
        let mut how = String::new();
        let amount = Random::new(random.below(u64::MAX));
        for place in 0..self.cluster.len() {
            let host = self.host(place);
            let frames = Random::new(random.below(u64::MAX));
            let network = self.network.as_mut().ok_or_else(no_network)?;
            how = network.worsen(host, frames, |link| link.worsen(Nemesis::DelayAll, &mut amount.clone()))?;
        }
        Ok(format!("all nodes: {how}"))
    }

    fn loss(&mut self, one: usize, random: &mut Random) -> io::Result<String> {
        if random.below(2) == 0 && self.network()?.no_switch.is_none() {
            return self.worsen(one, Nemesis::Loss, random);
        }
        let permille = random.within(10..200);
        for place in 0..self.cluster.len() {
            let host = self.host(place);
            self.network()?.lose(host, permille)?;
        }
        Ok(format!("{} % everywhere", permille as f64 / 10.0))
    }

    /// One of the shapes that a network breaks into.
    fn partition(&mut self, one: usize, random: &mut Random) -> io::Result<String> {
        let hosts: Vec<usize> = (0..self.cluster.len()).map(|place| self.host(place)).collect();
        let alone = hosts[one];
        let others = hosts.iter().copied().filter(|host| *host != hosts[one]);
        let others: Vec<usize> = others.collect();
        let name = self.name(one);
        let shape = random.below(7);
        let network = self.network()?;
        let list = |hosts: &[usize]| hosts.iter().map(|host| address(*host)).collect::<Vec<Ipv4Addr>>();
        Ok(match shape {
            0 => {
                network.deafen(alone, &list(&others))?;
                format!("{name} hears no other node")
            }
            1 => {
                for other in &others {
                    network.deafen(*other, &list(&[alone]))?;
                }
                format!("{name} isn't heard by other nodes")
            }
            2 => {
                // The middle one is heard by all.
                let (left, right) = others.split_at(others.len() / 2);
                cut_both_ways(network, left, right)?;
                format!("bridge: only {name} reaches all others")
            }
            3 => {
                network.deafen(alone, &CLIENTS)?;
                format!("{name} hears no client")
            }
            4 => {
                self.going_on = Some((GoingOn::Flapping { host: alone, cut: false }, Instant::now()));
                format!("{name} comes and goes")
            }
            5 => {
                cut_both_ways(network, &[alone], &others)?;
                network.deafen(alone, &CLIENTS)?;
                format!("{name} alone, clients can't reach it either")
            }
            _ => {
                let (left, right) = hosts.split_at(hosts.len() / 2);
                cut_both_ways(network, left, right)?;
                format!("halves: {} against {}", left.len(), right.len())
            }
        })
    }

    /// Their disks give errors from now on, and have forgotten what wasn't synced.
    fn darken(&mut self, places: &[usize]) -> io::Result<()> {
        let hosts: Vec<usize> = places.iter().map(|place| self.host(*place)).collect();
        let lit: Vec<usize> = hosts.iter().copied().filter(|host| !self.dark.contains(host)).collect();
        disks::cut(&lit.iter().map(|host| &self.disks[*host]).collect::<Vec<_>>())?;
        self.dark.extend(lit);
        Ok(())
    }

    /// The processes go first, in the same moments: a sync that the dying file system calls done, although its
    /// journal was never written, must not be acknowledged by anybody. That is the tool's doing, not power's.
    fn cut_power(&mut self, places: &[usize]) -> io::Result<()> {
        for place in places {
            if self.cluster.node(*place).pid().is_some() {
                self.cluster.node(*place).kill()?;
            }
        }
        self.darken(places)
    }

    fn slow_disk(&mut self, place: usize) -> io::Result<String> {
        let host = self.host(place);
        let Some(pid) = self.cluster.node(place).pid() else { return Ok(DOWN.to_owned()) };
        self.throttle = Some(Throttle::new(&self.disks[host].device()?, SLOW_DISK_BYTES, pid)?);
        Ok(format!("{}: 2 MB/s", self.name(place)))
    }

    fn rolling_restart(&mut self) -> io::Result<String> {
        for place in 0..self.cluster.len() {
            self.cluster.node(place).stop()?;
            self.cluster.node(place).start(&[])?;
            self.wait_ready()?;
        }
        Ok("all nodes, one after the other".to_owned())
    }

    /// A node joins. When its token is refused it gets a new one, as the refusal says, and the progress tells of it.
    fn join(&mut self) -> io::Result<usize> {
        let mut left = JOINS;
        let added = loop {
            left -= 1;
            match self.cluster.add_node() {
                Err(refused) if left > 0 && refused.to_string().contains("make a new one") => {
                    eprintln!("A NODE THAT JOINS WAS REFUSED, and gets a new token: {refused}");
                }
                result => break result?,
            }
        };
        (self.on_added)(self.cluster.node(added).addresses().ops);
        self.observer.iter_mut().for_each(|observer| observer.watch(self.cluster.node(added)));
        Ok(added)
    }

    /// A node joins, and the one that has been there longest is drained and removed. Tells what the new replicas waited for.
    fn replace(&mut self) -> io::Result<String> {
        let before = self.phases();
        let added = self.join()?;
        let place = 1.min(self.cluster.len() - 1);
        let old = self.name(place);
        let new = self.name(added);
        let id = self.id(place)?;
        self.cluster.fleetline(&["cluster", "drain", &id.to_string()])?;
        self.wait_without(id, self.cluster.len() - 1)?;
        let phases = self.phases().since(&before);
        self.observer.iter().for_each(|observer| observer.forget(self.cluster.node(place)));
        self.cluster.fleetline(&["cluster", "decommission", &id.to_string()])?;
        self.cluster.node(place).stop()?;
        empty_folder(self.cluster.node(place).folder())?;
        self.cluster.forget(place);
        Ok(format!("{new} joins, {old} goes; replicas: {phases}"))
    }

    /// The id that the cluster has given to the node at `place`.
    fn id(&mut self, place: usize) -> io::Result<u64> {
        let text = std::fs::read_to_string(self.cluster.node(place).folder().join("node.json"))?;
        let identity: serde_json::Value = serde_json::from_str(&text)?;
        identity["node"].as_u64().ok_or_else(|| io::Error::other(format!("no id in {text}")))
    }

    /// Waits until no partition has this node, and each has its replicas on the `nodes` that stay.
    fn wait_without(&mut self, id: u64, nodes: usize) -> io::Result<()> {
        let replicas = nodes.min(self.replicas);
        let is_moved = |status: &serde_json::Value| {
            let partitions = status["partitions"].as_array().map(Vec::as_slice).unwrap_or_default();
            !partitions.is_empty()
                && partitions.iter().all(|partition| {
                    let voters = partition["voters"].as_array().map(Vec::as_slice).unwrap_or_default();
                    voters.len() == replicas && !voters.contains(&id.into())
                })
        };
        while let Err(ended) = self.cluster.wait_status(is_moved) {
            self.complain(&ended);
            self.start_ended()?;
        }
        Ok(())
    }

    /// Goes on with what a fault does as long as it lasts. To be called every 100 ms or so.
    ///
    /// # Errors
    /// When a tool fails that worked before.
    pub fn tick(&mut self) -> io::Result<()> {
        let now = Instant::now();
        let Some((mut going_on, _)) = self.going_on.take_if(|(_, due)| *due <= now) else { return Ok(()) };
        let pause = match &mut going_on {
            GoingOn::Flapping { host, cut } => {
                *cut = !*cut;
                let network = self.network()?;
                if *cut {
                    let all: Vec<Ipv4Addr> = (0..250).filter(|other| other != host).map(address).collect();
                    network.deafen(*host, &all)?;
                } else {
                    network.undeafen(*host)?
                }
                // About the time after which a silent leader is noticed.
                Duration::from_millis(1500)
            }
            GoingOn::Transfers(random) => {
                let partition = PartitionId(random.below(u64::from(self.partitions)) as u32);
                let nodes = self.client.metadata().nodes.clone();
                if let Some(to) = random.pick(&nodes) {
                    self.transfer(partition, to.node);
                }
                Duration::from_millis(300)
            }
        };
        self.going_on = Some((going_on, now + pause));
        Ok(())
    }

    /// Asks for another leader; it may refuse.
    pub fn transfer(&self, partition: PartitionId, to: NodeId) -> bool {
        let change = ClusterChange::TransferLeader { partition, to };
        self.runtime.block_on(self.client.admin().change(change)).is_ok()
    }

    /// Ends all faults and waits until every node is ready.
    ///
    /// # Errors
    /// When a tool fails, or a node isn't ready in [`READY_WITHIN`].
    pub fn heal(&mut self) -> io::Result<()> {
        self.going_on = None;
        self.throttle = None;
        if let Some(network) = &mut self.network {
            network.heal()?;
        }
        self.disks.iter().for_each(Disk::unfill);
        for place in 0..self.cluster.len() {
            clocks::restore(self.cluster.node(place).folder())?;
            // It may have ended by itself a moment ago: that is looked at below.
            drop(self.cluster.node(place).resume());
            let host = self.host(place);
            if self.dark.contains(&host) && self.cluster.node(place).pid().is_some() {
                // A node that has seen errors can't know the contents of its disk.
                drop(self.cluster.node(place).kill());
            }
        }
        for host in std::mem::take(&mut self.dark) {
            self.disks[host].restore()?;
            // Nothing could be removed before.
            self.disks[host].unfill();
        }
        self.start_ended()?;
        self.wait_ready()?;
        self.may_end = false;
        self.mixed.as_mut().map_or(Ok(()), |mixed| mixed.upgrade_majority(&mut self.cluster))
    }

    /// A node has ended by itself: that is no fault of its own when its disk gave errors, or it has just found out
    /// that its state is damaged.
    fn complain(&mut self, ended: &io::Error) {
        let text = ended.to_string();
        let reports_damage = self.spoiled && text.contains("damaged");
        if !self.may_end && !reports_damage {
            eprintln!("INVALID: {text}");
            self.complaints.push(text);
        }
    }

    /// Starts the nodes that are down. A node that ended by itself may cause a complaint.
    fn start_ended(&mut self) -> io::Result<()> {
        for place in 0..self.cluster.len() {
            if let Err(ended) = self.cluster.node(place).check_alive() {
                self.complain(&ended);
            }
            if self.cluster.node(place).pid().is_none() {
                self.cluster.node(place).start(&[])?;
            }
        }
        Ok(())
    }

    /// Waits until every node is ready; those that end meanwhile are complained about and started again.
    pub fn wait_ready(&mut self) -> io::Result<()> {
        let begun = Instant::now();
        loop {
            let addresses: Vec<_> =
                (0..self.cluster.len()).map(|place| self.cluster.node(place).addresses().ops).collect();
            let waiting = addresses.iter().find_map(|ops| match http_get(*ops, "/readyz") {
                Ok((200, _)) => None,
                Ok((_, text)) => Some(format!("{ops}: {text}")),
                Err(error) => Some(format!("{ops}: {error}")),
            });
            let Some(waiting) = waiting else { return Ok(()) };
            if begun.elapsed() > READY_WITHIN {
                let text =
                    format!("not ready {} s after all faults were healed: {waiting}", READY_WITHIN.as_secs());
                return Err(io::Error::other(text));
            }
            self.start_ended()?;
            std::thread::sleep(Duration::from_millis(100));
        }
    }
}

fn no_network() -> io::Error {
    io::Error::other("the nodes have no network of their own")
}

fn cut_both_ways(network: &Network, left: &[usize], right: &[usize]) -> io::Result<()> {
    for (here, there) in [(left, right), (right, left)] {
        let addresses: Vec<Ipv4Addr> = there.iter().map(|host| address(*host)).collect();
        for host in here {
            network.deafen(*host, &addresses)?;
        }
    }
    Ok(())
}
