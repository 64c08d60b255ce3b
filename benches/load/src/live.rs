//! Real-time benchmarks: broadcasts to many clients, the way from a device to a browser, and functions.
//!
//! `main` runs these cases. In broadcasts, Fleetline, `ws` and Socket.IO take turns with the same clients
//! (`listen`); what differs is how their clients begin and what stands around a message.
//!
//! Not here: the phases of a measurement and their figures (`load`), devices (`mqtt`), and what is printed
//! (`report`).

pub mod apps;
pub mod broadcast;
pub mod clients;
mod functions;
mod http;
pub mod hub;
pub mod listen;
mod path;
mod peers;
mod publisher;
pub mod toolchain;
pub mod websocket;

use self::apps::Kind;
use self::path::By;
use crate::load::{Flight, Load, Measured, measure};
use crate::report::Line;
use crate::{Arguments, Outcome, Report, System};

/// Bytes of a message's text in broadcasts.
const MESSAGE_BYTES: usize = 100;
/// The common rate of broadcasts, in deliveries per second. The slowest system is Socket.IO.
const COMMON_PER_S: u32 = 20_000;
const BROADCASTS: [(&str, usize); 2] = [("broadcast-1000", 1_000), ("broadcast-10000", 10_000)];
const PATHS: [(&str, By); 2] =
    [("device-to-browser", By::Function), ("device-to-browser-bridge", By::Bridge)];
/// The names of the cold, warm and trigger case of each kind of worker.
const FUNCTIONS: [(Kind, [&str; 3]); 6] = [
    (Kind::Wasm, ["cold-wasm", "warm-wasm", "trigger-wasm"]),
    (Kind::Python, ["cold-python", "warm-python", "trigger-python"]),
    (Kind::Node, ["cold-node", "warm-node", "trigger-node"]),
    (Kind::CSharp, ["cold-csharp", "warm-csharp", "trigger-csharp"]),
    (Kind::Java, ["cold-java", "warm-java", "trigger-java"]),
    (Kind::Go, ["cold-go", "warm-go", "trigger-go"]),
];
/// Records that a function gets at a time: what apps have that don't say, and more.
const BATCHES: [usize; 2] = [100, 1_000];
const SYSTEMS: [System; 3] = [System::Fleetline, System::Ws, System::SocketIo];

/// The durability that a response or a delivery implies.
const MEMORY: &str = "memory";
const FSYNC: &str = "fsync";

/// Runs the cases that were asked for.
///
/// # Errors
/// When nobody reads the output.
pub async fn run(arguments: &Arguments, report: &mut Report) -> Outcome<()> {
    let duration = arguments.duration();
    for (name, count) in BROADCASTS.into_iter().filter(|(name, _)| arguments.wants(name)) {
        let load = arguments.compared_load(MESSAGE_BYTES, Flight::Eager, COMMON_PER_S);
        for system in arguments.turns(name, &SYSTEMS) {
            report.print(match broadcast(system, count, &load).await {
                Ok((measured, processes)) => {
                    Line::of(name, system.name(), MEMORY, Ok(measured)).with_clients(count, processes)
                }
                Err(error) => Line::of(name, system.name(), MEMORY, Err(error)),
            })?;
        }
    }
    let only_ours = [System::Fleetline];
    for (name, by) in PATHS.into_iter().filter(|(name, _)| arguments.wants(name)) {
        for system in arguments.turns(name, &only_ours) {
            report.print(Line::of(name, system.name(), FSYNC, path::measure(by, duration).await))?;
        }
    }
    for (name, kind) in FUNCTIONS
        .into_iter()
        .map(|(kind, [cold, _, _])| (cold, kind))
        .filter(|(name, _)| arguments.wants(name))
    {
        for system in arguments.turns(name, &only_ours) {
            report.print(Line::of(name, system.name(), MEMORY, functions::cold(kind).await))?;
        }
    }
    for (name, kind) in FUNCTIONS
        .into_iter()
        .map(|(kind, [_, warm, _])| (warm, kind))
        .filter(|(name, _)| arguments.wants(name))
    {
        for system in arguments.turns(name, &only_ours) {
            report.print(Line::of(name, system.name(), MEMORY, functions::warm(kind, duration).await))?;
        }
    }
    for (name, kind) in FUNCTIONS
        .into_iter()
        .map(|(kind, [_, _, trigger])| (trigger, kind))
        .filter(|(name, _)| arguments.wants(name))
    {
        for system in arguments.turns(name, &only_ours) {
            for batch in BATCHES {
                let measured = functions::trigger(kind, batch, duration).await;
                report.print(Line::of(name, system.name(), FSYNC, measured).with_batch(batch))?;
            }
        }
    }
    Ok(())
}

async fn broadcast(system: System, count: usize, load: &Load) -> Outcome<(Measured, usize)> {
    let (mut servers, mut broadcast) = match system {
        System::Fleetline => hub::broadcast(count, load.bytes).await?,
        peer => peers::start(peer, count, load.bytes).await?,
    };
    let measured = measure(load, 1, &mut broadcast, &mut servers).await?;
    Ok((measured, broadcast.clients.processes()))
}
