//! Alarms and windows on three nodes, for many devices that have each sent one message.
//!
//! The cases are scaled down from a million devices, so that two cores can run them. Rates and sizes are per device.

use std::time::{Duration, Instant};

use fleetline_client::partition_of_key;
use futures::future::try_join_all;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::hub::{line, set_rules, telemetry, wait_for, wait_for_alarms, wait_for_metric};
use crate::fleet::hub::{connect, import};
use crate::fleet::twins::Twins;
use crate::load::Measured;
use crate::mqtt::dial;
use crate::quiet::counts::Counts;
use crate::report::round;
use crate::routes::hub::{Hub, everything_to};
use crate::{Arguments, Outcome, Report, System, fleetline, stamp};

const ALARMS: &str = "alarms-scaled";
const WINDOWS: &str = "windows-scaled";
const NODES: usize = 3;
const TWIN_BYTES: usize = 300;
/// The HTTPS connections that send for the devices.
const CONNECTIONS: usize = 64;
const SILENT_FOR: Duration = Duration::from_secs(10);
/// A window closes this long after its end.
const CLOSE_DELAY: Duration = Duration::from_secs(5);

pub(super) async fn run(arguments: &Arguments, devices: usize, report: &mut Report) -> Outcome<()> {
    let rounds = |case| arguments.turns(case, if arguments.wants(case) { &[System::Fleetline] } else { &[] });
    for _ in rounds(ALARMS) {
        report.print(match alarms(devices).await {
            Ok((measured, details)) => line(ALARMS, NODES, Ok(measured)).with_details(details),
            Err(error) => line(ALARMS, NODES, Err(error)),
        })?;
    }
    for _ in rounds(WINDOWS) {
        report.print(
            line(WINDOWS, NODES, windows(devices).await).with_details(json!({ "devices": devices })),
        )?;
    }
    Ok(())
}

async fn filled(devices: usize) -> Outcome<Hub> {
    let hub = Hub::start(NODES, &[]).await?;
    let (cluster, twins, key) = (&hub.cluster, Twins { count: devices, bytes: TWIN_BYTES }, dial::key());
    import(cluster, 0..devices, |number| twins.line(number, &key)).await?;
    let senders = (0..CONNECTIONS).map(|first| async move {
        let mut rest = connect(cluster, first)?;
        for device in (first..devices).step_by(CONNECTIONS) {
            rest.call(telemetry(device, 20)).await?;
        }
        Outcome::Ok(())
    });
    try_join_all(senders).await?;
    Ok(hub)
}

/// The rate and the CPU time of one result for each device, since `begun`.
fn per_device(hub: &mut Hub, devices: usize, begun: Instant, cpu_before: f64) -> Outcome<Measured> {
    Ok(Measured {
        per_s: devices as f64 / begun.elapsed().as_secs_f64(),
        cpu_s_per_million: (hub.cluster.servers.cpu_seconds()? - cpu_before) / devices as f64 * 1e6,
        rss_mib: hub.cluster.servers.rss_mib()?,
        ..Measured::default()
    })
}

/// All devices fall silent at once. Then a node is killed, and each partition must raise one more alarm.
async fn alarms(devices: usize) -> Outcome<(Measured, Value)> {
    let mut hub = filled(devices).await?;
    let resident_before: u64 = hub.cluster.servers.anonymous_mib()?.iter().sum();
    let cpu_before = hub.cluster.servers.cpu_seconds()?;
    let silent = json!({ "silentFor": SILENT_FOR.as_secs(), "grace": 0 });
    let due = Instant::now() + SILENT_FOR;
    set_rules(&mut hub.rest, &json!({ "silent": silent, "hot": { "when": "$body.temp > 80" } })).await?;
    wait_for_metric(&hub.cluster.servers, "fleetline_alarms_active", devices).await?;
    let measured = per_device(&mut hub, devices, due, cpu_before)?;
    let reserved =
        Counts::read(&hub.cluster.servers)?.total(r#"fleetline_memory_pool_bytes{service="alarms"}"#);
    if reserved < 1.0 {
        return Err("the nodes report no memory for alarms".into());
    }
    let resident: u64 = hub.cluster.servers.anonymous_mib()?.iter().sum();

    let partitions = fleetline::partitions();
    let killed = Instant::now();
    hub.cluster.servers.kill(NODES - 1)?;
    for partition in 0..partitions {
        let is_there =
            |device: &usize| partition_of_key(dial::device(*device).as_bytes(), partitions).0 == partition;
        let device = (0..devices).find(is_there).ok_or("a partition has no device")?;
        wait_for(&mut hub.rest, telemetry(device, 90), |_| true).await?;
    }
    wait_for_alarms(&mut hub.rest, "hot", partitions as usize).await?;
    let details = json!({
        "devices": devices,
        "monitor_bytes_per_device": round(reserved / devices as f64),
        "added_bytes_per_device": (resident.saturating_sub(resident_before) << 20) / devices as u64,
        "resumed_s": round(killed.elapsed().as_secs_f64()),
    });
    Ok((measured, details))
}

/// A new route aggregates closed windows into a named stream.
async fn windows(devices: usize) -> Outcome<Measured> {
    let mut hub = filled(devices).await?;
    hub.create_stream("means").await?;
    sleep(Duration::from_secs(60 - stamp::now() / 1_000_000 % 60) + CLOSE_DELAY).await;
    let select = "$windowStart AS time, $connectionDeviceId AS device, AVG($body.temp) AS temp";
    let mut routing = everything_to(json!({ "kind": "stream", "stream": "means" }), select);
    routing["routes"][0]["window"] = json!("1m");
    let (cpu_before, begun) = (hub.cluster.servers.cpu_seconds()?, Instant::now());
    hub.set_routing(&routing).await?;
    hub.wait_delivered(devices as u64).await?;
    per_device(&mut hub, devices, begun, cpu_before)
}
