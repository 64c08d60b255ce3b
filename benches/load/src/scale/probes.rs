//! Checks twins, direct methods and commands of connected devices through the REST API, as a service does.
//!
//! Each probe carries a random value, which must come back from the right device. No request is retried.

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use fleetline_cli::{Call, Rest};
use http::Method;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, sleep_until};

use crate::Outcome;
use crate::load::{DRAIN, Tally};
use crate::mqtt::dial;

/// The shortest time between the probes of two devices.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Probes random devices for this long, and returns the figures to print.
///
/// # Errors
/// When a probe fails.
pub async fn run(rest: &mut Rest, devices: usize, duration: Duration) -> Outcome<Value> {
    let (mut twins, mut methods, mut commands) = (Tally::new()?, Tally::new()?, Tally::new()?);
    let end = Instant::now() + duration;
    while Instant::now() < end {
        let next = Instant::now() + PROBE_INTERVAL;
        let value = RandomState::new().hash_one(twins.done()) as u32;
        let device = value as usize % devices;
        let id = dial::device(device);
        twins.acknowledged(timed("twin", &id, twin(rest, &id, value)).await?);
        methods.acknowledged(timed("method", &id, method(rest, device, value)).await?);
        commands.acknowledged(timed("command", &id, command(rest, &id, value)).await?);
        sleep_until(next).await;
    }
    Ok(json!({
        "count": twins.done(),
        "twin_p99_ms": twins.millis(0.99),
        "method_p99_ms": methods.millis(0.99),
        "command_p99_ms": commands.millis(0.99),
    }))
}

/// Checks that the hub, too, counts this many connected devices.
pub async fn check_connected(rest: &mut Rest, devices: usize) -> Outcome<()> {
    wait_for(rest, &["statistics", "service"], |found| found["connectedDeviceCount"] == devices).await
}

/// The hub's count of connected devices.
pub async fn count_connected(rest: &mut Rest) -> Outcome<u64> {
    let found = rest.call(Call::new(Method::GET, &["statistics", "service"])).await?.json()?;
    Ok(found["connectedDeviceCount"].as_u64().ok_or("the statistics have no count of connected devices")?)
}

async fn timed(kind: &str, id: &str, probe: impl Future<Output = Outcome<()>>) -> Outcome<Duration> {
    let begun = Instant::now();
    probe.await.map_err(|error| format!("the {kind} probe of {id} failed: {error}"))?;
    Ok(begun.elapsed())
}

async fn twin(rest: &mut Rest, id: &str, value: u32) -> Outcome<()> {
    let patch = json!({ "properties": { "desired": { "probe": value } } });
    rest.call(Call::new(Method::PATCH, &["twins", id]).json(&patch)).await?;
    wait_for(rest, &["twins", id], |twin| twin["properties"]["reported"]["twin"] == value).await
}

async fn method(rest: &mut Rest, device: usize, value: u32) -> Outcome<()> {
    let body =
        json!({ "methodName": "probe", "payload": value, "responseTimeoutInSeconds": DRAIN.as_secs() });
    let call = Call::new(Method::POST, &["twins", &dial::device(device), "methods"]).json(&body);
    let response = rest.call(call.hub_waits(DRAIN)).await?.json()?;
    if response["status"] == 200 && response["payload"] == json!([device, value]) {
        Ok(())
    } else {
        Err(format!("the response is {response}").into())
    }
}

async fn command(rest: &mut Rest, id: &str, value: u32) -> Outcome<()> {
    let call = Call::new(Method::POST, &["devices", id, "messages", "devicebound"]);
    rest.call(call.json(&json!({ "probe": value }))).await?;
    let is_completed = |twin: &Value| {
        twin["properties"]["reported"]["command"] == value && twin["cloudToDeviceMessageCount"] == 0
    };
    wait_for(rest, &["twins", id], is_completed).await
}

async fn wait_for(rest: &mut Rest, path: &[&str], is_done: impl Fn(&Value) -> bool) -> Outcome<()> {
    let begun = Instant::now();
    loop {
        let found = rest.call(Call::new(Method::GET, path)).await?.json()?;
        if is_done(&found) {
            return Ok(());
        }
        if begun.elapsed() > DRAIN {
            return Err(format!("/{} is still {found}", path.join("/")).into());
        }
        sleep(POLL_INTERVAL).await;
    }
}
