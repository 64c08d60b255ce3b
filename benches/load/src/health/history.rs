//! The time to read one device's day, from a node with one partition that other devices share.
//!
//! The day's messages are sent in half a minute. Two hubs take turns: the second has ten times as many other devices, and so
//! ten times their messages, in larger batches.

use std::time::{Duration, Instant};

use fleetline_cli::{Call, Rest};
use http::Method;
use serde_json::{Value, json};

use super::hub::{line, reading, wait_for, wait_for_metric, with_devices};
use crate::load::{Measured, Tally};
use crate::mqtt::brokers::Brokers;
use crate::mqtt::dial;
use crate::operations::forget;
use crate::quiet::counts::Counts;
use crate::quiet::devices::Devices;
use crate::report::round;
use crate::routes::hub::{Hub, LISTENERS};
use crate::{Arguments, Outcome, Report, System, fleetline};

const CASES: [&str; 3] = ["history-day", "history-day-x10", "history-day-cold-scaled"];
/// A message for each minute.
const ROWS: usize = 1440;
const OTHER_DEVICES: usize = 30;
const SENDING_SECONDS: usize = 30;
const QUERIES: usize = 51;
const UNINDEXED: &str = "fleetline_history_unindexed_records";

pub(super) async fn run(arguments: &Arguments, report: &mut Report) -> Outcome<()> {
    if !CASES.iter().any(|case| arguments.wants(case)) {
        return Ok(());
    }
    for _ in arguments.turns(CASES[0], &[System::Fleetline]) {
        let results = measure().await;
        for (index, case) in CASES.into_iter().enumerate() {
            report.print(match &results {
                Ok((all, details)) => {
                    line(case, 1, Ok(all[index].clone())).with_details(details[index].clone())
                }
                Err(error) => line(case, 1, Err(error.to_string().into())),
            })?;
        }
    }
    Ok(())
}

/// A hub in which the device 0 and this many others have each sent a day's messages.
async fn filled(others: usize) -> Outcome<(Brokers, Rest)> {
    let hub = Hub::of(fleetline::start(1, 1, &LISTENERS).await?).await?;
    let (brokers, rest) = with_devices(hub, others + 1).await?;
    let mut devices = Devices::connect(&brokers, others + 1, false, &reading(20).to_string()).await?;
    let per_s = (others + 1) * ROWS / SENDING_SECONDS;
    devices.send(per_s as u32, Duration::from_secs(SENDING_SECONDS as u64)).await?;
    wait_for_metric(&brokers.servers, UNINDEXED, 0).await?;
    Ok((brokers, rest))
}

async fn query(rest: &mut Rest, tally: &mut Tally) -> Outcome<()> {
    let device = dial::device(0);
    let call = Call::new(Method::GET, &["hub", "devices", &device, "history"])
        .query("since", "24h")
        .query("field", "temp");
    let begun = Instant::now();
    let reply = rest.call(call).await?;
    tally.acknowledged(begun.elapsed());
    match reply.json()?["rows"].as_array().map_or(0, Vec::len) {
        ROWS => Ok(()),
        rows => Err(format!("the history has {rows} rows instead of {ROWS}").into()),
    }
}

/// What a hub has read for the queries since its start. It shows how much the batches have grown.
fn read_cost(hub: &Brokers, queries: usize) -> Outcome<Value> {
    let bytes = Counts::read(&hub.servers)?.total("fleetline_history_read_bytes_total");
    Ok(json!({ "read_bytes_per_row": round(bytes / (queries * ROWS) as f64) }))
}

/// The results of [`CASES`], and their details.
async fn measure() -> Outcome<([Measured; 3], [Value; 3])> {
    let (small, mut small_rest) = filled(OTHER_DEVICES).await?;
    let (mut large, mut rest) = filled(10 * OTHER_DEVICES).await?;
    let mut tallies = [Tally::new()?, Tally::new()?, Tally::new()?];
    for _ in 0..QUERIES {
        query(&mut small_rest, &mut tallies[0]).await?;
        query(&mut rest, &mut tallies[1]).await?;
    }
    let (small_cost, large_cost) = (read_cost(&small, QUERIES)?, read_cost(&large, QUERIES)?);
    // The restart empties the node's caches, and then the kernel forgets its files.
    large.servers.kill(0)?;
    large.servers.restart(0)?;
    wait_for(&mut rest, Call::new(Method::GET, &["devices", &dial::device(0)]), |_| true).await?;
    wait_for_metric(&large.servers, UNINDEXED, 0).await?;
    forget(large.servers.root())?;
    query(&mut rest, &mut tallies[2]).await?;
    let measured = tallies.map(|tally| Measured {
        p50_ms: tally.millis(0.5),
        p99_ms: tally.millis(0.99),
        ..Measured::default()
    });
    Ok((measured, [small_cost, large_cost, read_cost(&large, 1)?]))
}
