//! Workflows that read stored records: the cost of a false trigger condition, and the cost of many waiting runs.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use fleetline_client::{ProducerOptions, Record, partition_of_key};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::hub::{Hub, STALL_TIMEOUT, connector, post};
use crate::load::Measured;
use crate::results::WaitingRuns;
use crate::routes::receiver::Receiver;
use crate::{Outcome, fleetline};

const NODES: usize = 3;
/// A partition allows 100,000 live runs, and a workflow half of that. So two workflows share the waiting runs.
const RUNS_PER_PARTITION: u32 = 90_000;
/// The time for the allocator to return freed memory, before the resident memory is read.
const SETTLE: Duration = Duration::from_secs(5);

/// A trigger for temperatures that are `greater` or `less` than 90.
fn on_temperature(comparison: &str) -> Value {
    let mut trigger = connector("telemetry", json!({}));
    let expression = format!("@{comparison}(triggerBody()?['body']?['temperature'], 90)");
    trigger["conditions"] = json!([{ "expression": expression }]);
    trigger
}

/// Stores readings of about 100 bytes, evenly over the partitions.
async fn store(hub: &Hub, temperature: u32, records: u32) -> Outcome<()> {
    let partitions = hub.cluster.client.metadata().partitions;
    let producer = hub.cluster.client.producer(ProducerOptions::default())?;
    let body = json!({ "temperature": temperature, "humidity": 41.5, "note": "x".repeat(56) }).to_string();
    let mut receipts = Vec::new();
    for partition in 0..partitions.min(records) {
        let mut ids = (0..u32::MAX).map(|number| format!("boiler-{number}"));
        let device =
            ids.find(|id| partition_of_key(id.as_bytes(), partitions).0 == partition).unwrap_or_default();
        let share = (partition..records).step_by(partitions as usize);
        receipts.extend(producer.send_many(share.map(|_| Record::new(&device, &body))).await?);
    }
    for receipt in receipts {
        receipt.await?;
    }
    Ok(())
}

/// Measures how fast one node passes records that start no run. Only the last record of each partition starts a run.
pub async fn false_conditions(records: u32) -> Outcome<Measured> {
    let partitions = fleetline::partitions();
    let mut hub = Hub::start(1, partitions).await?;
    store(&hub, 20, records).await?;
    store(&hub, 95, partitions).await?;
    let cpu_before = hub.cluster.servers.cpu_seconds()?;
    let begun = Instant::now();
    hub.deploy("hot", on_temperature("greater"), vec![json!({ "type": "Compose", "inputs": "hot" })]).await?;
    hub.wait_for_runs("ended", partitions.into()).await?;
    Ok(Measured {
        per_s: f64::from(records) / begun.elapsed().as_secs_f64(),
        cpu_s_per_million: (hub.cluster.servers.cpu_seconds()? - cpu_before) / f64::from(records) * 1e6,
        rss_mib: hub.cluster.servers.rss_mib()?,
        ..Measured::default()
    })
}

/// Starts runs that wait for a day, in two halves, and then kills a node. The rate and the CPU time are those of the starts.
pub async fn waiting(runs: u32) -> Outcome<(Measured, WaitingRuns)> {
    let half = runs / 2;
    let partitions = fleetline::partitions().max(runs.div_ceil(RUNS_PER_PARTITION));
    let mut hub = Hub::start(NODES, partitions).await?;
    let receiver = Receiver::parsing().await?;
    hub.deploy("probe", on_temperature("less"), vec![post(&receiver.url, json!([0]))]).await?;
    let mut memory = vec![settled_memory(&mut hub).await?];
    store(&hub, 95, half).await?;
    probe(&hub, &receiver, partitions).await?;
    hub.wait_for_runs("ended", partitions.into()).await?;

    let cpu_before = hub.cluster.servers.cpu_seconds()?;
    let mut took = Duration::ZERO;
    for (name, live) in [("first", half), ("second", 2 * half)] {
        let begun = Instant::now();
        let wait = json!({ "type": "Wait", "inputs": { "interval": { "count": 1, "unit": "Day" } } });
        hub.deploy(name, on_temperature("greater"), vec![wait]).await?;
        hub.wait_for_runs("live", live.into()).await?;
        took += begun.elapsed();
        memory.push(settled_memory(&mut hub).await?);
    }
    let measured = Measured {
        per_s: f64::from(runs) / took.as_secs_f64(),
        cpu_s_per_million: (hub.cluster.servers.cpu_seconds()? - cpu_before) / f64::from(runs) * 1e6,
        rss_mib: hub.cluster.servers.rss_mib()?,
        ..Measured::default()
    };

    hub.cluster.servers.kill(NODES - 1)?;
    let resumed_ms = probe(&hub, &receiver, partitions).await?.as_millis() as u64;
    hub.wait_for_runs("live", (2 * half).into()).await?;
    let added_since = |before: &[u64]| {
        memory[2].iter().zip(before).map(|(now, before)| now.saturating_sub(*before)).max().unwrap_or(0)
    };
    let waiting = WaitingRuns {
        runs: 2 * half,
        added_rss_mib: added_since(&memory[0]),
        second_half_rss_mib: added_since(&memory[1]),
        resumed_ms,
    };
    Ok((measured, waiting))
}

/// The anonymous resident MiB of each node.
async fn settled_memory(hub: &mut Hub) -> Outcome<Vec<u64>> {
    sleep(SETTLE).await;
    let memory = hub.cluster.servers.anonymous_mib()?;
    eprintln!("  the nodes have {memory:?} MiB");
    Ok(memory)
}

/// Starts a run in each partition. Returns the time from the last acknowledgement of a record until the last run's call.
async fn probe(hub: &Hub, receiver: &Receiver, partitions: u32) -> Outcome<Duration> {
    let calls = || receiver.received.events.load(Ordering::Relaxed);
    let expected = calls() + u64::from(partitions);
    store(hub, 0, partitions).await?;
    let stored = Instant::now();
    while calls() < expected {
        if stored.elapsed() > STALL_TIMEOUT {
            return Err("a partition accepts records, but starts no run".into());
        }
        sleep(Duration::from_millis(2)).await;
    }
    Ok(stored.elapsed())
}
