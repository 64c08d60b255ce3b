//! The cost of routes to the devices that send: MQTT ingest on three nodes with and without routes, and the memory that
//! a dead endpoint's backlog takes.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;

use serde_json::{Map, Value, json};

use super::hub::{HTTPS, Hub, MQTT, everything_to};
use super::receiver::Receiver;
use crate::growth::grown;
use crate::load::{Flight, Load, Measured, measure};
use crate::mqtt::{self, CONNECTIONS, Ingest, WINDOW};
use crate::report::Line;
use crate::{Arguments, Outcome, Report, System, fleetline};

const NODES: usize = 3;
const MESSAGE_BYTES: usize = 100;
const BASELINE: &str = "ingest-no-routes";
const CASES: [(&str, Routes); 3] = [
    ("ingest-unmatched-x10", Routes::Unmatched),
    ("ingest-to-stream", Routes::ToStream),
    ("ingest-dead-webhook", Routes::DeadWebhook),
];
/// The cases that compare memory, and the messages that wait in each.
const BACKLOGS: [(&str, u64); 2] =
    [("memory-dead-webhook-1M", 1_000_000), ("memory-dead-webhook-10M", 10_000_000)];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Routes {
    None,
    /// Ten endpoints, each with a condition on a property that no message has.
    Unmatched,
    /// All telemetry is copied to a named stream.
    ToStream,
    /// All telemetry goes to a web hook that never answers.
    DeadWebhook,
}

pub(super) async fn run(arguments: &Arguments, report: &mut Report) -> Outcome<()> {
    let line = |case, nodes, measured| {
        Line::of(case, System::Fleetline.name(), System::Fleetline.durability(nodes), measured)
    };
    let load = Load::new(MESSAGE_BYTES, arguments.duration(), Flight::Eager);
    let cases: Vec<_> = CASES.into_iter().filter(|(case, _)| arguments.wants(case)).collect();
    if arguments.wants(BASELINE) || !cases.is_empty() {
        for _ in arguments.turns(BASELINE, &[System::Fleetline]) {
            let measured = ingest(Routes::None, &load).await;
            let baseline = measured.as_ref().ok().cloned();
            report.print(line(BASELINE, NODES, measured))?;
            for &(case, routes) in &cases {
                eprintln!("{case} …");
                let measured = ingest(routes, &load).await;
                let ratio =
                    measured.as_ref().ok().zip(baseline.as_ref()).map(|(with, without)| match routes {
                        Routes::Unmatched => with.cpu_s_per_million / without.cpu_s_per_million,
                        _ => with.per_s / without.per_s,
                    });
                report.print(line(case, NODES, measured).with_ratio(ratio))?;
            }
        }
    }
    for (case, messages) in BACKLOGS.into_iter().filter(|(case, _)| arguments.wants(case)) {
        for _ in arguments.turns(case, &[System::Fleetline]) {
            let found = compare_memory(messages).await;
            let ratio = found.as_ref().ok().map(|(_, ratio)| *ratio);
            let measured = found.map(|(rss_mib, _)| Measured { rss_mib, ..Measured::default() });
            report.print(line(case, 1, measured).with_ratio(ratio))?;
        }
    }
    Ok(())
}

/// Starts a hub with these routes. Its web hooks point to `receiver`.
async fn start(nodes: usize, routes: Routes, receiver: &Receiver) -> Outcome<Hub> {
    let mut hub = Hub::start(nodes, &[]).await?;
    let webhook = json!({ "kind": "webhook", "url": receiver.url });
    let routing = match routes {
        Routes::None => return Ok(hub),
        Routes::Unmatched => unmatched(&webhook),
        Routes::ToStream => {
            hub.create_stream("copy").await?;
            everything_to(json!({ "kind": "stream", "stream": "copy" }), "")
        }
        Routes::DeadWebhook => everything_to(webhook, ""),
    };
    hub.set_routing(&routing).await?;
    Ok(hub)
}

fn unmatched(endpoint: &Value) -> Value {
    let names = || (0..10).map(|number| format!("e{number}"));
    let route = |name: String| {
        let condition = format!("level = '{name}'");
        json!({ "name": name, "source": "DeviceMessages", "condition": condition, "endpointNames": [name] })
    };
    let routes: Vec<Value> = names().map(route).collect();
    let endpoints: Map<String, Value> = names().map(|name| (name, endpoint.clone())).collect();
    json!({ "routes": routes, "endpoints": endpoints })
}

/// Fails unless the hub has called the web hook exactly if the routes ask for that.
fn check_calls(routes: Routes, receiver: &Receiver) -> Outcome<()> {
    let connections = receiver.received.connections.load(Ordering::Relaxed);
    if (connections > 0) == (routes == Routes::DeadWebhook) {
        Ok(())
    } else {
        Err(format!("the hub opened {connections} connections to the web hook").into())
    }
}

/// The load of `qos1-100B-r3`.
async fn ingest(routes: Routes, load: &Load) -> Outcome<Measured> {
    let receiver = Receiver::silent().await?;
    let mut hub = start(NODES, routes, &receiver).await?;
    let (devices, listeners) = (grown(CONNECTIONS), &hub.cluster.listeners);
    let addresses =
        listeners.iter().map(|node| node[MQTT].parse()).collect::<Result<Vec<SocketAddr>, _>>()?;
    let https = listeners[0][HTTPS].parse()?;
    let (login, _) = mqtt::hub::make_devices(&mut hub.cluster, https, devices).await?;
    let mut ingest = Ingest::connect(&addresses, &login, devices, WINDOW, load.bytes).await?;
    let measured = measure(load, 1, &mut ingest, &mut hub.cluster.servers).await?;
    if routes == Routes::ToStream {
        hub.wait_delivered(ingest.acknowledged).await?;
    }
    check_calls(routes, &receiver)?;
    Ok(measured)
}

/// The resident MiB of a node whose dead web hook has this backlog, and its ratio to a node without routes.
async fn compare_memory(messages: u64) -> Outcome<(u64, f64)> {
    let without = memory_mib(Routes::None, messages).await?;
    let with = memory_mib(Routes::DeadWebhook, messages).await?;
    Ok((with, with as f64 / without as f64))
}

async fn memory_mib(routes: Routes, messages: u64) -> Outcome<u64> {
    let receiver = Receiver::silent().await?;
    let mut hub = start(1, routes, &receiver).await?;
    fleetline::fill(&hub.cluster.client, MESSAGE_BYTES, messages).await?;
    check_calls(routes, &receiver)?;
    hub.cluster.servers.rss_mib()
}
