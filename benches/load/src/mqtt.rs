//! MQTT: ingest at QoS 1, idle connections and new connections, of Fleetline, Mosquitto and NATS.
//!
//! `main` runs these cases. Every system gets the same bytes from the same clients; what differs is how its
//! servers are started (`brokers`) and what its PUBACK means, which each line says.
//!
//! Not here: the phases of a measurement and their figures (`load`), and what is printed (`report`).

pub mod brokers;
mod connects;
pub mod dial;
mod flashmq;
pub mod hold;
pub mod hub;
pub mod link;
pub mod minimal;
mod mosquitto;
pub mod nats;
pub mod packet;
mod rest;
mod rumqttd;
pub mod sas;
pub mod subscriber;
mod systems;

use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::Instant;

use self::brokers::{Brokers, Transport, Wanted};
use self::dial::Login;
use self::link::{Link, Pace, run_all};
use self::packet::Publish;
use crate::fleetline::partitions;
use crate::growth::grown;
use crate::load::{Flight, Load, Measured, Phases, Tally, measure};
use crate::report::Line;
use crate::results::Held;
use crate::{Arguments, Outcome, Report, System};

/// Connections of the ingest cases.
pub const CONNECTIONS: usize = 100;
/// PUBLISHes in flight on each at saturation.
pub const WINDOW: usize = 16;
/// The common rates. The slowest system is NATS, which syncs each message on one node, and batches on three.
const COMMON_PER_S_R1: u32 = 1_000;
const COMMON_PER_S_R3: u32 = 5_000;

/// A case of ingest.
struct Case {
    name: &'static str,
    bytes: usize,
    nodes: usize,
    flight: Flight,
}

const INGESTS: [Case; 5] = [
    Case { name: "qos1-100B-r1", bytes: 100, nodes: 1, flight: Flight::Eager },
    Case { name: "qos1-1KiB-r1", bytes: 1024, nodes: 1, flight: Flight::Eager },
    Case { name: "qos1-100B-r3", bytes: 100, nodes: 3, flight: Flight::Eager },
    Case { name: "qos1-1KiB-r3", bytes: 1024, nodes: 3, flight: Flight::Eager },
    Case { name: "qos1-100B-r1-1x1", bytes: 100, nodes: 1, flight: Flight::One },
];
const IDLES: [(&str, Transport); 2] = [("idle-plain", Transport::Plain), ("idle-tls", Transport::Tls)];
const CONNECTS: &str = "connect-tls";
/// Which speak MQTT.
pub const SYSTEMS: [System; 5] =
    [System::Fleetline, System::Mosquitto, System::FlashMq, System::Rumqttd, System::Nats];

/// Runs the cases that were asked for.
///
/// # Errors
/// When nobody reads the output.
pub async fn run(arguments: &Arguments, report: &mut Report) -> Outcome<()> {
    for case in INGESTS.iter().filter(|case| arguments.wants(case.name)) {
        let common_per_s = if case.nodes == 1 { COMMON_PER_S_R1 } else { COMMON_PER_S_R3 };
        let load = arguments.compared_load(case.bytes, case.flight, common_per_s);
        for system in arguments.turns(case.name, &SYSTEMS) {
            let measured = ingest(system, case.nodes, &load).await;
            report.print(Line::of(case.name, system.name(), durability(system, case.nodes), measured))?;
        }
    }
    for (name, transport) in IDLES.into_iter().filter(|(name, _)| arguments.wants(name)) {
        for system in arguments.turns(name, &SYSTEMS) {
            let held = idle(system, transport, arguments.duration()).await;
            report.print(Line::connections(name, system.name(), durability(system, 1), held))?;
        }
    }
    if arguments.wants(CONNECTS) {
        for system in arguments.turns(CONNECTS, &SYSTEMS) {
            let measured = connect(system, arguments.duration()).await;
            report.print(Line::of(CONNECTS, system.name(), durability(system, 1), measured))?;
        }
    }
    Ok(())
}

/// The durability that a PUBACK implies.
pub fn durability(system: System, nodes: usize) -> &'static str {
    match (system, nodes) {
        (System::Mosquitto | System::FlashMq | System::Rumqttd, _) => "memory",
        // A majority has synced it. The separate name keeps it from being compared as the best peer.
        (System::Minimal, _) => "no-failover",
        (_, 1) => "fsync",
        _ => "quorum-fsync",
    }
}

async fn idle(system: System, transport: Transport, duration: Duration) -> Outcome<Held> {
    let count = hold::connections_max()?;
    let mut brokers =
        Brokers::start(system, Wanted { nodes: 1, transport, devices: count, partitions: partitions() })
            .await?;
    hold::measure(&mut brokers, count, None, duration).await
}

async fn connect(system: System, duration: Duration) -> Outcome<Measured> {
    let wanted =
        Wanted { nodes: 1, transport: Transport::Tls, devices: connects::DEVICES, partitions: partitions() };
    let mut brokers = Brokers::start(system, wanted).await?;
    connects::measure(&mut brokers, duration).await
}

async fn ingest(system: System, nodes: usize, load: &Load) -> Outcome<Measured> {
    let (devices, window) = match load.flight {
        Flight::One => (1, 1),
        Flight::Eager | Flight::Thousand => (grown(CONNECTIONS), WINDOW),
    };
    let wanted = Wanted { nodes, transport: Transport::Plain, devices, partitions: partitions() };
    let mut brokers = Brokers::start(system, wanted).await?;
    let mut ingest = Ingest::connect(&brokers.addresses, &brokers.login, devices, window, load.bytes).await?;
    let measured = measure(load, 1, &mut ingest, &mut brokers.servers).await?;
    brokers.check_kept(ingest.acknowledged).await?;
    Ok(measured)
}

/// All links of a case.
pub struct Ingest {
    links: Vec<Link<TcpStream>>,
    window: usize,
    /// PUBACKs of all phases.
    pub acknowledged: u64,
}

impl Ingest {
    /// Connects this many devices to the addresses in turn. Each keeps `window` messages of `bytes` in flight.
    ///
    /// # Errors
    /// When a device is not accepted.
    pub async fn connect(
        addresses: &[SocketAddr],
        login: &Login,
        devices: usize,
        window: usize,
        bytes: usize,
    ) -> Outcome<Ingest> {
        let mut links = Vec::new();
        for number in 0..devices {
            let stream = dial::tcp(addresses[number % addresses.len()], &login.connect(number)?).await?;
            links.push(Link::new(stream, Publish::new(&dial::topic(number), bytes)?));
        }
        Ok(Ingest { links, window, acknowledged: 0 })
    }

    async fn phase(&mut self, pace: impl Fn(usize) -> Pace) -> Outcome<Tally> {
        let all = run_all(&mut self.links, pace).await?;
        self.acknowledged += all.done();
        Ok(all)
    }
}

impl Phases for Ingest {
    async fn closed(&mut self, duration: Duration) -> Outcome<Tally> {
        let window = self.window;
        let end = Instant::now() + duration;
        self.phase(|_| Pace::Closed { window, end }).await
    }

    async fn open(&mut self, per_s: f64, duration: Duration) -> Outcome<Tally> {
        self.phase(Pace::shares(self.links.len(), per_s, duration)).await
    }
}
