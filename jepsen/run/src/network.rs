//! A network for the nodes: each in a namespace of its own, on one bridge with the clients.
//!
//! ```text
//!   clients 10.0.0.254 ── bridge ──┬── veth ── node 1  10.0.0.1   nft: drop from …, drop p %
//!                                  ├── veth ── node 2  10.0.0.2
//!                                  └── switch ── veth ── node 3   late, damaged, slow, …
//! ```
//! A namespace lives as long as its holder, a process that waits for the end of its input: it goes when the
//! campaign does. A cut is a set of source addresses that a node's namespace drops, so it can be one-way. While a
//! link is bad, it leads through a [`Switch`]; addresses stay, so nobody has to learn new ones.
//!
//! Only for use inside [`crate::sandbox`], where names of links are nobody else's.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr};
use std::process::{Child, Command, Stdio};

use fleetline_local_cluster::NodeAddresses;

use crate::random::Random;
use crate::switch::{Conditions, PLAIN_PORTS, Switch, tap};
use crate::tools::{run, sh};

/// Where clients are. Only the QUIC devices also use the second address.
pub const CLIENTS: [Ipv4Addr; 2] = [Ipv4Addr::new(10, 0, 0, 254), Ipv4Addr::new(10, 0, 0, 252)];

const RULES: &str = "add table inet faults; \
    add set inet faults cut { type ipv4_addr; }; \
    add chain inet faults input { type filter hook input priority 0; }; \
    add rule inet faults input ip saddr @cut drop; \
    add chain inet faults loss { type filter hook input priority 1; }";

/// The network of a campaign; nodes are named by their place, from 0.
pub struct Network {
    hosts: Vec<Child>,
    /// Where links lead through one.
    switches: BTreeMap<usize, Switch>,
    /// The nodes that don't have their usual address.
    renumbered: BTreeSet<usize>,
    /// Why packets can't be dropped, if so.
    pub no_filter: Option<String>,
    /// Why links can't lead through a switch, if so.
    pub no_switch: Option<String>,
}

/// The address of a node.
pub fn address(place: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 0, 0, place as u8 + 1)
}

/// A further address for one of at most 60 nodes, in the `block` 1, 2 or 3. No node has it before [`Network::renumber`].
pub fn spare_address(place: usize, block: usize) -> Ipv4Addr {
    address(60 * block + place)
}

/// Where a node with this address listens.
fn listeners(address: Ipv4Addr) -> NodeAddresses {
    let at = |port| SocketAddr::from((address, port));
    let [ops, mqtt] = PLAIN_PORTS.map(at);
    NodeAddresses {
        client: at(4433),
        peer: at(4434),
        ops,
        https: at(443),
        mqtt,
        mqtts: at(8883),
        amqps: at(5671),
    }
}

impl Network {
    /// A network with room for `count` nodes, at most 250.
    ///
    /// # Errors
    /// What `ip` says, when a namespace or a link can't be made.
    pub fn new(count: usize) -> io::Result<Network> {
        sh("ip link set lo up")?;
        // Without an address of its own it has that of a link, and another one when links change.
        sh("ip link add fleet address 02:00:00:00:00:fe type bridge")?;
        for address in CLIENTS {
            sh(&format!("ip addr add {address}/24 dev fleet"))?;
        }
        sh("ip link set fleet up")?;
        let hosts = Vec::new();
        let switches = BTreeMap::new();
        let mut network =
            Network { hosts, switches, renumbered: BTreeSet::new(), no_filter: None, no_switch: None };
        for place in 0..count {
            network.add_host(place)?;
        }
        let text = |result: io::Result<String>| result.err().map(|error| error.to_string());
        for place in 0..count {
            let rules = text(network.nft(place, RULES));
            network.no_filter = network.no_filter.take().or(rules);
        }
        network.no_switch = text(network.worsen(0, Random::new(0), |_| String::new()));
        network.unswitch()?;
        Ok(network)
    }

    fn add_host(&mut self, place: usize) -> io::Result<()> {
        let mut holder = Command::new("unshare")
            .args(["--net", "cat"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        // It answers once it is in its namespace.
        if let (Some(input), Some(output)) = (&mut holder.stdin, &mut holder.stdout) {
            input.write_all(b"!")?;
            output.read_exact(&mut [0])?;
        }
        let pid = holder.id();
        self.hosts.push(holder);
        sh(&format!("ip link add n{place} type veth peer name eth0 netns {pid}"))?;
        sh(&format!("ip link set n{place} master fleet up"))?;
        self.assign(place, address(place))?;
        self.inside(place, "ip link set eth0 up")?;
        self.inside(place, "ip link set lo up")?;
        Ok(())
    }

    /// The prefix for a command that runs in a node's namespace.
    pub fn enter(&self, place: usize) -> Vec<String> {
        vec!["nsenter".to_owned(), format!("--net=/proc/{}/ns/net", self.hosts[place].id())]
    }

    /// Where a node listens.
    pub fn addresses(&self, place: usize) -> NodeAddresses {
        listeners(address(place))
    }

    /// Replaces a node's address until [`Network::heal`]. Returns where the node must listen.
    pub fn renumber(&mut self, place: usize, address: Ipv4Addr) -> io::Result<NodeAddresses> {
        self.renumbered.insert(place);
        self.assign(place, address).map(|()| listeners(address))
    }

    fn assign(&self, place: usize, address: Ipv4Addr) -> io::Result<()> {
        self.inside(place, "ip -4 addr flush dev eth0")?;
        self.inside(place, &format!("ip addr add {address}/24 dev eth0")).map(drop)
    }

    fn inside(&self, place: usize, line: &str) -> io::Result<String> {
        let words = self.enter(place).into_iter().chain(line.split_whitespace().map(str::to_owned));
        run(&words.collect::<Vec<_>>())
    }

    fn nft(&self, place: usize, commands: &str) -> io::Result<String> {
        let words = self.enter(place).into_iter().chain(["nft".to_owned(), commands.to_owned()]);
        run(&words.collect::<Vec<_>>())
    }

    /// From now on `place` hears nothing from these addresses.
    pub fn deafen(&self, place: usize, from: &[Ipv4Addr]) -> io::Result<()> {
        let list: Vec<String> = from.iter().map(ToString::to_string).collect();
        if list.is_empty() {
            Ok(())
        } else {
            let command = format!("add element inet faults cut {{ {} }}", list.join(", "));
            self.nft(place, &command).map(drop)
        }
    }

    /// So many of 1000 packets that come to `place` are lost.
    pub fn lose(&self, place: usize, permille: u64) -> io::Result<()> {
        let rule = "add rule inet faults loss iifname eth0 numgen random mod 1000 <";
        self.nft(place, &format!("{rule} {permille} drop")).map(drop)
    }

    /// Makes the link of `place` bad, or worse, until [`Network::heal`]. `random` decides about frames, if it
    /// wasn't bad before.
    ///
    /// # Errors
    /// When the link can't be led through a switch.
    pub fn worsen(
        &mut self,
        place: usize,
        random: Random,
        change: impl FnOnce(&mut Conditions) -> String,
    ) -> io::Result<String> {
        if let Entry::Vacant(fresh) = self.switches.entry(place) {
            // Its other side first: a link that leads nowhere is no link.
            let ends = [tap(&format!("in{place}"))?, tap(&format!("out{place}"))?];
            fresh.insert(Switch::new(ends, random)?);
            sh(&format!("ip link add own{place} type bridge"))?;
            sh(&format!("ip link set own{place} up"))?;
            sh(&format!("ip link set in{place} master own{place}"))?;
            sh(&format!("ip link set out{place} master fleet"))?;
            sh(&format!("ip link set n{place} master own{place}"))?;
        }
        Ok(self.switches[&place].change(change))
    }

    /// All links lead to the bridge again.
    fn unswitch(&mut self) -> io::Result<()> {
        while let Some((place, switch)) = self.switches.pop_first() {
            drop(switch);
            sh(&format!("ip link set n{place} master fleet"))?;
            // It is missing when it couldn't be made.
            drop(sh(&format!("ip link del own{place}")));
        }
        Ok(())
    }

    /// Hears everybody again.
    pub fn undeafen(&self, place: usize) -> io::Result<()> {
        self.nft(place, "flush set inet faults cut").map(drop)
    }

    /// Everybody hears everybody, at full speed and at the usual address.
    pub fn heal(&mut self) -> io::Result<()> {
        self.unswitch()?;
        while let Some(place) = self.renumbered.pop_first() {
            self.assign(place, address(place))?;
        }
        for place in 0..self.hosts.len() {
            if self.no_filter.is_none() {
                self.nft(place, "flush set inet faults cut; flush chain inet faults loss")?;
            }
        }
        Ok(())
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        // Another network may follow, with the same names. The kernel would remove a namespace's links only later.
        drop(self.unswitch());
        for link in (0..self.hosts.len()).map(|place| format!("n{place}")).chain(["fleet".to_owned()]) {
            drop(sh(&format!("ip link del {link}")));
        }
        for holder in &mut self.hosts {
            drop(holder.kill());
            drop(holder.wait());
        }
    }
}
