//! The load of a real fleet: many MQTT devices that each send rarely, on three nodes. These are the first cases of `mqtt`.
//!
//! A system is started once in each round of a setup, and then gets one rate after another. Besides CPU time and latency,
//! each line has counts per message (`counts`), which are stable on a noisy machine.

pub mod counts;
pub mod devices;

use std::time::{Duration, Instant};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use self::counts::Counts;
use self::devices::Devices;
use crate::System::{Fleetline, Minimal, Nats};
use crate::growth::grown;
use crate::load::Measured;
use crate::mqtt::brokers::Transport::{Plain, Tls};
use crate::mqtt::brokers::{Brokers, Transport, Wanted};
use crate::process::Servers;
use crate::report::{Line, round};
use crate::{Arguments, Outcome, Report, System, disk, mqtt, stamp, topics};

pub const DEVICES: usize = 3000;
pub const PARTITIONS: usize = 32;
const PAYLOAD_BYTES: usize = 100;
const NODES: usize = 3;
/// Messages per second, of all devices together.
const RATES: [u32; 3] = [200, 1000, 5000];
pub const WARM_UP_PER_S: u32 = 1000;
pub const WARM_UP: Duration = Duration::from_secs(3);
/// The files that a process needs besides the connections of the devices.
const OTHER_FILES: usize = 2000;

/// The cases of a setup are called `NAME-RATE`.
struct Setup {
    name: &'static str,
    systems: &'static [System],
    transport: Transport,
    partitions: usize,
    /// Whether devices publish to standard topics, which one client subscribes to, instead of sending telemetry.
    has_subscriber: bool,
}

const DEFAULT: Setup = Setup {
    name: "",
    systems: &[Fleetline, Nats],
    transport: Plain,
    partitions: PARTITIONS,
    has_subscriber: false,
};
const SETUPS: [Setup; 4] = [
    Setup { name: "quiet-plain", systems: &[Fleetline, Nats, Minimal], ..DEFAULT },
    Setup { name: "quiet-tls", transport: Tls, ..DEFAULT },
    Setup { name: "quiet-topics", has_subscriber: true, ..DEFAULT },
    Setup { name: "quiet-p256", systems: &[Fleetline], partitions: 256, ..DEFAULT },
];

/// Runs the cases that were asked for.
///
/// # Errors
/// When nobody reads the output.
pub async fn run(arguments: &Arguments, report: &mut Report) -> Outcome<()> {
    for setup in &SETUPS {
        let case = |per_s: u32| format!("{}-{per_s}", setup.name);
        let rates: Vec<u32> = RATES.into_iter().filter(|per_s| arguments.wants(&case(*per_s))).collect();
        if rates.is_empty() {
            continue;
        }
        for system in arguments.turns(setup.name, setup.systems) {
            let durability = mqtt::durability(system, NODES);
            let line = |per_s, measured| Line::of(&case(per_s), system.name(), durability, measured);
            let results = measure(system, setup, &rates, arguments.duration()).await;
            for (at, per_s) in rates.iter().copied().enumerate() {
                report.print(match &results {
                    Ok(all) => line(per_s, Ok(all[at].0.clone())).with_details(all[at].1.clone()),
                    Err(error) => line(per_s, Err(error.to_string().into())),
                })?;
            }
        }
    }
    Ok(())
}

/// The figures of one system at each rate, with the further fields of their lines.
async fn measure(
    system: System,
    setup: &Setup,
    rates: &[u32],
    duration: Duration,
) -> Outcome<Vec<(Measured, serde_json::Value)>> {
    let count = grown(DEVICES);
    allow_connections(count)?;
    let partitions = grown(setup.partitions) as u32;
    let mut brokers = if setup.has_subscriber {
        topics::brokers(system, NODES, partitions).await?
    } else {
        let wanted = Wanted { nodes: NODES, transport: setup.transport, devices: count, partitions };
        Brokers::start(system, wanted).await?
    };
    let mut devices =
        Devices::connect(&brokers, count, setup.has_subscriber, &stamp::text(PAYLOAD_BYTES)).await?;
    devices.send(WARM_UP_PER_S, WARM_UP).await?;
    let mut results = Vec::new();
    for per_s in rates {
        results.push(measure_rate(&mut devices, &mut brokers.servers, *per_s, duration).await?);
    }
    // With a subscriber, each phase has already waited for all deliveries.
    if !setup.has_subscriber {
        brokers.check_kept(devices.sent() as u64).await?;
    }
    Ok(results)
}

/// One phase at this rate, with the further fields of its line.
pub async fn measure_rate(
    devices: &mut Devices,
    servers: &mut Servers,
    per_s: u32,
    duration: Duration,
) -> Outcome<(Measured, serde_json::Value)> {
    let disk_syncs_per_s = Some(disk::syncs_per_s(servers.root())?);
    // Serving metrics takes CPU time, so they are read outside of the two CPU samples.
    let before = Counts::read(servers)?;
    let cpu_before = servers.cpu_seconds()?;
    let begun = Instant::now();
    let (acknowledged, delivered) = devices.send(per_s, duration).await?;
    let seconds = begun.elapsed().as_secs_f64();
    let cpu = servers.cpu_seconds()? - cpu_before;
    let messages = acknowledged.done() as f64;
    let mut details = Counts::read(servers)?.per_message(&before, messages);
    if delivered.done() > 0 {
        details["delivery_p50_ms"] = round(delivered.millis(0.5)).into();
        details["delivery_p99_ms"] = round(delivered.millis(0.99)).into();
    }
    let measured = Measured {
        per_s: messages / seconds,
        p50_ms: acknowledged.millis(0.5),
        p99_ms: acknowledged.millis(0.99),
        cpu_s_per_million: cpu / messages * 1e6,
        rss_mib: servers.rss_mib()?,
        disk_syncs_per_s,
        ..Measured::default()
    };
    Ok((measured, details))
}

/// Raises the limit of open files, which is often 1,024. The servers inherit it.
pub fn allow_connections(connections: usize) -> Outcome<()> {
    let count = (connections + OTHER_FILES) as u64;
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.current.map(|current| current.max(count)), ..limit };
    setrlimit(Resource::Nofile, raised)
        .map_err(|error| format!("{count} open files are needed: {error}").into())
}
