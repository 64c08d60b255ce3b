//! The latency that MQTT devices see: from a message to the command that it causes, and beside a busy workflow.

use std::time::Duration;

use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use super::chain::Requests;
use super::hub::{Hub, STALL_TIMEOUT, connector};
use crate::load::{Measured, Phases, Tally, Units};
use crate::mqtt::dial;
use crate::mqtt::link::{Link, Pace, run_all};
use crate::mqtt::packet::{Publish, remaining};
use crate::mqtt::subscriber::{Answers, join};
use crate::ratios::median;
use crate::{Outcome, fleetline};

const MESSAGE_BYTES: usize = 100;
/// The devices that take turns to get a command. They are spread over the partitions and their leaders.
const COMMANDED: usize = 12;
const PUBLISHERS: usize = 64;
/// The looping runs at any time, and the iterations of each.
const LOOPS: usize = 4;
const ITERATIONS: u32 = 1000;
/// The length of a phase with or without loops. Phases are short, so that a slow period of the machine hits both kinds.
const PHASE: Duration = Duration::from_secs(1);
const WARM_UP: Duration = Duration::from_secs(1);

fn measured(tally: &Tally, duration: Duration, hub: &mut Hub) -> Outcome<Measured> {
    Ok(Measured {
        per_s: tally.done() as f64 / duration.as_secs_f64(),
        p50_ms: tally.millis(0.5),
        p99_ms: tally.millis(0.99),
        rss_mib: hub.cluster.servers.rss_mib()?,
        errors: tally.errors().0,
        ..Measured::default()
    })
}

/// Measures the time from a message to its command. Also returns the median time to its PUBACK, in milliseconds.
pub async fn record_to_command(duration: Duration) -> Outcome<(Measured, f64)> {
    let mut hub = Hub::start(3, fleetline::partitions()).await?;
    let command =
        connector("sendCommand", json!({ "deviceId": "@triggerBody()['deviceId']", "body": "stop" }));
    hub.deploy("command", connector("telemetry", json!({})), vec![command]).await?;
    let mut streams = hub.connect_devices(COMMANDED).await?;
    for (number, stream) in streams.iter_mut().enumerate() {
        join(stream, &format!("devices/{}/messages/devicebound/#", dial::device(number)), 1).await?;
        exchange(stream, number).await?;
    }
    let mut pubacks = Tally::new()?;
    let mut commands = Tally::new()?;
    let begun = Instant::now();
    for number in (0..COMMANDED).cycle().take_while(|_| begun.elapsed() < duration) {
        let (puback, command) = exchange(&mut streams[number], number).await?;
        pubacks.acknowledged(puback);
        commands.acknowledged(command);
    }
    Ok((measured(&commands, begun.elapsed(), &mut hub)?, pubacks.millis(0.5)))
}

/// Publishes a message and completes its command. Returns the times until the PUBACK and until the command.
async fn exchange(stream: &mut TcpStream, device: usize) -> Outcome<(Duration, Duration)> {
    let mut bytes = Vec::with_capacity(1024);
    Publish::new(&dial::topic(device), MESSAGE_BYTES)?.append(&mut bytes, 1, Instant::now());
    let sent = Instant::now();
    stream.write_all(&bytes).await?;
    bytes.clear();
    let mut puback = None;
    let mut command = None;
    loop {
        if let Some(times) = puback.zip(command) {
            return Ok(times);
        }
        let length = bytes.get(1..).and_then(remaining).map(|(length, digits)| 1 + digits + length);
        let Some(length) = length.filter(|length| *length <= bytes.len()) else {
            if timeout(STALL_TIMEOUT, stream.read_buf(&mut bytes)).await?? == 0 {
                return Err("the hub closed the connection".into());
            }
            continue;
        };
        match bytes[0] >> 4 {
            3 => command = Some(sent.elapsed()),
            4 => puback = Some(sent.elapsed()),
            other => return Err(format!("the hub sent a packet of type {other}").into()),
        }
        stream.write_all(Answers::default().to(&bytes[..length])).await?;
        bytes.drain(..length);
    }
}

/// Measures publishing while runs loop without a pause. Also returns the 99th percentile without runs, in milliseconds.
/// Both percentiles are medians over the phases, because one stall of the disk would otherwise decide the result.
pub async fn beside_loop(per_s: f64, duration: Duration) -> Outcome<(Measured, f64)> {
    let mut hub = Hub::start(1, fleetline::partitions()).await?;
    let counter = json!({ "name": "n", "type": "integer", "value": 0 });
    let initialize = json!({ "type": "InitializeVariable", "inputs": { "variables": [counter] } });
    let until = json!({
        "type": "Until",
        "expression": format!("@equals(variables('n'), {ITERATIONS})"),
        "limit": { "count": ITERATIONS + 1, "timeout": "PT1H" },
        "actions": { "Count": { "type": "IncrementVariable", "inputs": { "name": "n", "value": 1 } } },
    });
    let url = hub.deploy_responding("loop", vec![initialize, until]).await?;
    let mut loops = Units { target: Requests::connect(&url).await?, in_flight: LOOPS };
    let mut links = Vec::new();
    for (number, stream) in hub.connect_devices(PUBLISHERS).await?.into_iter().enumerate() {
        links.push(Link::new(stream, Publish::new(&dial::topic(number), MESSAGE_BYTES)?));
    }
    let pace = |duration| Pace::shares(PUBLISHERS, per_s, duration);
    run_all(&mut links, pace(WARM_UP)).await?;
    let mut alone = Tally::new()?;
    let mut beside = Tally::new()?;
    let (mut alone_p99s, mut beside_p99s) = (Vec::new(), Vec::new());
    let (mut iterations, mut looped) = (0, Duration::ZERO);
    let rounds = (3 * duration).div_duration_f64(PHASE).ceil() as u32;
    for _ in 0..rounds {
        let baseline = run_all(&mut links, pace(PHASE)).await?;
        let begun = Instant::now();
        let (runs, published) = tokio::try_join!(loops.closed(PHASE), run_all(&mut links, pace(PHASE)))?;
        if let Some(error) = runs.errors().1.or(baseline.errors().1) {
            return Err(format!("a looping run or a message of the baseline has failed: {error}").into());
        }
        looped += begun.elapsed();
        iterations += runs.done() * u64::from(ITERATIONS);
        alone_p99s.push(baseline.millis(0.99));
        beside_p99s.push(published.millis(0.99));
        alone.add(baseline)?;
        beside.add(published)?;
    }
    eprintln!(
        "  {:.0} iterations a second; the p99 of all messages is {:.1} ms with loops and {:.1} ms without",
        iterations as f64 / looped.as_secs_f64(),
        beside.millis(0.99),
        alone.millis(0.99)
    );
    let measured = Measured { p99_ms: median(&beside_p99s), ..measured(&beside, PHASE * rounds, &mut hub)? };
    Ok((measured, median(&alone_p99s)))
}
