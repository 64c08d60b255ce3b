//! Blocks an app's access to the node's internal TCP ports and to link-local addresses.
//!
//! The node's internal ports listen on loopback, which apps can reach, and the operations port has no authentication.
//! Clouds serve a machine's credentials at link-local addresses. Two mechanisms block an app:
//!
//! | what | holds | by |
//! |---|---|---|
//! | the kernel (`sandbox`, Linux 6.7 and later) | every program | port, on every machine: so only ports that are nobody else's |
//! | the launcher (`network.*`, `NetworkFilter.java`) | what Python, Node and Java connect themselves | address and port |
//!
//! Every port that the node listens on is internal, except the ports for devices and services ([`Network::open`]).
//!
//! Not blocked: protocols other than TCP, connections from an app's native code to well-known ports, and the hub at
//! other nodes' addresses. An app can request more access with the setting [`SETTING`].

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::sandbox::Ports;

/// The setting of an app that opens all of the network to it, with the value `all`.
pub(crate) const SETTING: &str = "FLEETLINE_NETWORK";
/// The variable that tells the launcher which ports are blocked. Without it, nothing is blocked.
pub(crate) const VARIABLE: &str = "FLEETLINE_CLOSED_PORTS";
/// Well-known ports that other servers use too, and that are therefore blocked only by address.
const COMMON: [u16; 10] = [80, 443, 1883, 5671, 5672, 8080, 8443, 8883, 9092, 9093];
/// How long the list of ports is good. With very many connections it takes a while to make.
const GOOD_FOR: Duration = Duration::from_secs(60);
/// `TCP_LISTEN`.
const LISTENING: &str = "0A";

/// The closed ports, as the last process got them.
#[derive(Default)]
pub(crate) struct Network {
    known: Mutex<Option<Known>>,
    /// The ports on which the hub authenticates its clients.
    public: Mutex<Vec<u16>>,
}

struct Known {
    at: Instant,
    /// The blocked ports, and their Landlock rules where the kernel supports them.
    closed: Closed,
}

/// The ports that are blocked for a process.
#[derive(Clone, Debug)]
pub(crate) struct Closed {
    /// The node's ports.
    pub(crate) ports: BTreeSet<u16>,
    /// For the kernel.
    pub(crate) rules: Option<Ports>,
}

/// Whether an app with these settings may reach the whole network.
pub(crate) fn is_open(settings: &BTreeMap<String, String>) -> bool {
    settings.get(SETTING).is_some_and(|value| value.trim().eq_ignore_ascii_case("all"))
}

impl Network {
    /// Lets processes that start from now on connect to these ports of the node.
    pub(crate) fn open(&self, ports: &[u16]) {
        self.public.lock().extend_from_slice(ports);
        *self.known.lock() = None;
    }

    /// The currently blocked ports. `gate` is the port that workers connect to. This call blocks.
    pub(crate) fn closed(&self, gate: u16, kernel_can: bool) -> Closed {
        let mut known = self.known.lock();
        if let Some(found) = known.as_ref().filter(|found| found.at.elapsed() < GOOD_FOR) {
            return found.closed.clone();
        }
        let mut ports = listening(Path::new("/proc/self"));
        ports.retain(|port| *port != gate && !self.public.lock().contains(port));
        let same = known.take().map(|before| before.closed).filter(|before| before.ports == ports);
        let closed = same.unwrap_or_else(|| {
            let inner: Vec<u16> = ports.iter().copied().filter(|port| !COMMON.contains(port)).collect();
            let rules = kernel_can.then(|| Ports::all_but(&inner)).transpose().unwrap_or_else(|error| {
                tracing::warn!(%error, "the kernel can't close the node's ports to function apps");
                None
            });
            Closed { ports, rules }
        });
        *known = Some(Known { at: Instant::now(), closed: closed.clone() });
        closed
    }
}

/// The TCP ports that a process listens on, by its folder in `/proc`.
fn listening(process: &Path) -> BTreeSet<u16> {
    let tables =
        ["net/tcp", "net/tcp6"].map(|name| fs::read_to_string(process.join(name)).unwrap_or_default());
    let all: BTreeMap<u64, u16> =
        tables.iter().flat_map(|table| table.lines().filter_map(listener)).collect();
    let files = fs::read_dir(process.join("fd")).into_iter().flatten().flatten();
    let socket = |file: fs::DirEntry| {
        let target = fs::read_link(file.path()).ok()?;
        target.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse::<u64>().ok()
    };
    files.filter_map(socket).filter_map(|inode| all.get(&inode).copied()).collect()
}

/// The inode and port of a listening socket, from a row in the format of `proc_pid_net(5)`.
fn listener(row: &str) -> Option<(u64, u16)> {
    let fields: Vec<&str> = row.split_whitespace().collect();
    let (_, port) = fields.get(1)?.rsplit_once(':')?;
    let port = u16::from_str_radix(port, 16).ok()?;
    (*fields.get(3)? == LISTENING).then_some((fields.get(9)?.parse().ok()?, port))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    /// Ports that this process listens on, and not those that it is connected from or to.
    #[test]
    fn own_ports() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let connection = TcpStream::connect(("127.0.0.1", port)).unwrap();
        let found = listening(Path::new("/proc/self"));
        assert!(found.contains(&port) && !found.contains(&connection.local_addr().unwrap().port()));
        drop((listener, connection));
        assert!(!listening(Path::new("/proc/self")).contains(&port));
    }

    #[test]
    fn only_public_ports_are_opened() {
        let listeners = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let ports = listeners.each_ref().map(|listener| listener.local_addr().unwrap().port());
        let network = Network::default();
        let closed = || ports.map(|port| network.closed(0, false).ports.contains(&port));
        assert_eq!(closed(), [true, true]);
        network.open(&ports[..1]);
        assert_eq!(closed(), [false, true]);
    }

    #[test]
    fn only_the_setting_opens_the_network() {
        let settings = |pairs: &[(&str, &str)]| -> BTreeMap<String, String> {
            pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
        };
        assert!(!is_open(&settings(&[])) && !is_open(&settings(&[(SETTING, "")])));
        assert!(is_open(&settings(&[(SETTING, "All")])));
    }
}
