//! What the cases of `health` share: their messages, their requests, and waiting for the hub's background work.

use std::time::{Duration, Instant};

use fleetline_cli::{Call, Rest};
use http::Method;
use serde_json::{Value, json};

use crate::load::Measured;
use crate::mqtt::brokers::{Brokers, Store};
use crate::mqtt::dial;
use crate::mqtt::hub::make_devices;
use crate::process::Servers;
use crate::quiet::counts::Counts;
use crate::report::Line;
use crate::routes::hub::{HTTPS, Hub, MQTT};
use crate::{Outcome, System};

const WAIT_LIMIT: Duration = Duration::from_secs(900);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub fn line(case: &str, nodes: usize, measured: Outcome<Measured>) -> Line {
    Line::of(case, System::Fleetline.name(), System::Fleetline.durability(nodes), measured)
}

/// A message of about 100 bytes.
pub fn reading(temp: u32) -> Value {
    json!({ "temp": temp, "humidity": 41.5, "note": "x".repeat(63) })
}

/// The request that sends a [`reading`] for a device.
pub fn telemetry(device: usize, temp: u32) -> Call {
    Call::new(Method::POST, &["devices", &dial::device(device), "messages", "events"]).json(&reading(temp))
}

/// Creates devices for the MQTT load generators.
pub async fn with_devices(mut hub: Hub, devices: usize) -> Outcome<(Brokers, Rest)> {
    let https = hub.cluster.listeners[0][HTTPS].parse()?;
    let (login, _) = make_devices(&mut hub.cluster, https, devices).await?;
    let Hub { cluster, rest } = hub;
    let addresses = cluster.listeners.iter().map(|node| node[MQTT].parse()).collect::<Result<_, _>>()?;
    let store = Store::Fleetline(cluster.client);
    Ok((Brokers { servers: cluster.servers, addresses, login, authority_pem: None, store }, rest))
}

pub async fn set_rules(rest: &mut Rest, rules: &Value) -> Outcome<()> {
    rest.call(Call::new(Method::PUT, &["hub", "settings", "alarm-rules"]).json(rules).if_match("*")?).await?;
    Ok(())
}

/// Repeats a request until it succeeds, and `is_done` is true of its response. An empty response is null.
pub async fn wait_for(rest: &mut Rest, call: Call, is_done: impl Fn(&Value) -> bool) -> Outcome<()> {
    let begun = Instant::now();
    loop {
        match rest.call(call.clone()).await.map(|reply| reply.json().unwrap_or_default()) {
            Ok(response) if is_done(&response) => return Ok(()),
            last if begun.elapsed() > WAIT_LIMIT => {
                return Err(format!("{call:?} still gives {last:?}").into());
            }
            _ => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

/// Waits until a rule has this many active alarms.
pub async fn wait_for_alarms(rest: &mut Rest, rule: &str, count: usize) -> Outcome<()> {
    let call = Call::new(Method::GET, &["hub", "alarms"]).query("state", "active").query("rule", rule);
    wait_for(rest, call, |page| page["total"] == count).await
}

/// Waits until the sum of a metric over all nodes has this value.
pub async fn wait_for_metric(servers: &Servers, metric: &str, value: usize) -> Outcome<()> {
    let begun = Instant::now();
    loop {
        let found = Counts::read(servers)?.total(metric) as usize;
        if found == value {
            return Ok(());
        }
        if begun.elapsed() > WAIT_LIMIT {
            return Err(format!("{metric} is {found} instead of {value}").into());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
