//! How fast one node delivers stored messages to a new endpoint, beside a client that does the same work without routing.
//!
//! The time runs from saving the setting until the hub reports all messages as delivered. The destination must then have
//! exactly these messages.

use std::time::Instant;

use fleetline_client::{Client, ProducerOptions, Record};

use super::destinations::{self, Destination, Kind};
use super::hub::Hub;
use crate::load::Measured;
use crate::mqtt::dial;
use crate::report::Line;
use crate::{Arguments, Outcome, Report, System};

const CASES: [(&str, Kind); 4] = [
    ("backlog-postgres", Kind::Postgres),
    ("backlog-influxdb", Kind::Influxdb),
    ("backlog-webhook", Kind::Webhook),
    ("backlog-files", Kind::Files),
];
/// The size of the backlog for each of `--seconds`.
const MESSAGES_PER_SECOND: u64 = 200_000;

pub(super) async fn run(arguments: &Arguments, report: &mut Report) -> Outcome<()> {
    let messages = MESSAGES_PER_SECOND * arguments.seconds;
    let line = |case, system: System, measured| Line::of(case, system.name(), system.durability(1), measured);
    for (case, kind) in CASES.into_iter().filter(|(case, _)| arguments.wants(case)) {
        for _ in arguments.turns(case, &[System::Fleetline]) {
            let destination = match Destination::start(kind).await {
                Ok(destination) => destination,
                // A server that can't be installed is no failure of Fleetline.
                Err(error) => {
                    report.print(line(case, System::Direct, Err(error)))?;
                    continue;
                }
            };
            match compare(&destination, messages).await {
                Ok((routed, direct_per_s)) => {
                    let ratio = routed.per_s / direct_per_s;
                    let direct = Measured { per_s: direct_per_s, ..Measured::default() };
                    report.print(line(case, System::Fleetline, Ok(routed)).with_ratio(Some(ratio)))?;
                    report.print(line(case, System::Direct, Ok(direct)))?;
                }
                Err(error) => report.print(line(case, System::Fleetline, Err(error)))?,
            }
        }
    }
    Ok(())
}

/// Measures the hub, and then the rate of the direct client.
async fn compare(destination: &Destination, messages: u64) -> Outcome<(Measured, f64)> {
    let mut hub = Hub::start(1, &destination.node_options()).await?;
    fill(&hub.cluster.client, messages).await?;
    let (cpu_before, begun) = (hub.cluster.servers.cpu_seconds()?, Instant::now());
    hub.set_routing(&destination.routing()).await?;
    hub.wait_delivered(messages).await?;
    let routed = Measured {
        per_s: messages as f64 / begun.elapsed().as_secs_f64(),
        cpu_s_per_million: (hub.cluster.servers.cpu_seconds()? - cpu_before) / messages as f64 * 1e6,
        rss_mib: hub.cluster.servers.rss_mib()?,
        ..Measured::default()
    };
    let arrived = destination.count().await?;
    if arrived != messages {
        return Err(format!("the destination has {arrived} of {messages} messages").into());
    }
    Ok((routed, destination.direct_rate(&hub.cluster.client, messages).await?))
}

/// Stores the messages of [`destinations::reading`].
async fn fill(client: &Client, messages: u64) -> Outcome<()> {
    let producer = client.producer(ProducerOptions::default())?;
    let mut receipts = Vec::new();
    for device in 0..destinations::DEVICES {
        let id = dial::device(device);
        let numbers = (device as u64..messages).step_by(destinations::DEVICES);
        let bodies: Vec<String> = numbers.map(destinations::reading).collect();
        receipts.extend(producer.send_many(bodies.iter().map(|body| Record::new(&id, body))).await?);
    }
    for receipt in receipts {
        receipt.await?;
    }
    Ok(())
}
