//! `chain-3`: a request starts a run, which calls a local web server three times in sequence and then responds.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use reqwest::Url;
use serde_json::json;

use super::hub::{Hub, STALL_TIMEOUT, post};
use super::peers;
use crate::load::{self, Flight, Load, Measured, Shape, Target};
use crate::process::Servers;
use crate::routes::receiver::Receiver;
use crate::{Outcome, System, fleetline};

const CALLS: usize = 3;
const BODY_BYTES: usize = 200;
const IN_FLIGHT: usize = 32;

/// Posts a JSON array with one element, and expects the response `ok`.
#[derive(Clone)]
pub struct Requests {
    client: reqwest::Client,
    url: Url,
    body: Bytes,
    answered: Arc<AtomicU64>,
}

impl Requests {
    /// Waits until the first request has succeeded. A server may listen before it has loaded its workflow.
    pub async fn connect(url: &str) -> Outcome<Requests> {
        let client = reqwest::Client::builder().no_proxy().timeout(STALL_TIMEOUT).build()?;
        let body = json!(["x".repeat(BODY_BYTES - 4)]).to_string().into();
        let requests = Requests { client, url: url.parse()?, body, answered: Arc::default() };
        let begun = std::time::Instant::now();
        while let Err(error) = requests.send(0).await {
            if begun.elapsed() > load::DRAIN {
                return Err(error);
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        Ok(requests)
    }
}

impl Target for Requests {
    async fn send(&self, _: u64) -> Outcome<()> {
        let request = self.client.post(self.url.clone()).header("content-type", "application/json");
        let response = request.body(self.body.clone()).send().await?;
        let status = response.status();
        let body = response.bytes().await?;
        if status != 200 || body != "ok" {
            return Err(format!("{status}: {}", String::from_utf8_lossy(&body)).into());
        }
        self.answered.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }
}

/// Measures one server with many runs at a time.
pub async fn concurrent(system: System, duration: Duration) -> Outcome<Measured> {
    let load = Load::new(BODY_BYTES, duration, Flight::Eager);
    match system {
        System::Temporal => {
            let (mut server, _worker, url) = peers::temporal().await?;
            load::run(&load, Shape::single(IN_FLIGHT), Requests::connect(&url).await?, &mut server).await
        }
        System::NodeRed => {
            let receiver = Receiver::parsing().await?;
            let (mut server, url) = peers::node_red(&receiver.url, CALLS).await?;
            measure(&load, &url, &receiver, &mut server).await
        }
        _ => on_hub(1, &load).await,
    }
}

/// Measures three nodes with one run at a time. Also returns the median of single appends, in milliseconds.
pub async fn one_at_a_time(duration: Duration) -> Outcome<(Measured, f64)> {
    let load = Load::new(BODY_BYTES, duration, Flight::One);
    Ok((on_hub(3, &load).await?, fleetline::append(3, &load).await?.p50_ms))
}

async fn on_hub(nodes: usize, load: &Load) -> Outcome<Measured> {
    let receiver = Receiver::parsing().await?;
    let mut hub = Hub::start(nodes, fleetline::partitions()).await?;
    let url =
        hub.deploy_responding("chain", vec![post(&receiver.url, json!("@triggerBody()")); CALLS]).await?;
    measure(load, &url, &receiver, &mut hub.cluster.servers).await
}

/// Fails unless the answered runs have made their calls.
async fn measure(load: &Load, url: &str, receiver: &Receiver, servers: &mut Servers) -> Outcome<Measured> {
    let requests = Requests::connect(url).await?;
    let in_flight = if load.flight == Flight::One { 1 } else { IN_FLIGHT };
    let measured = load::run(load, Shape::single(in_flight), requests.clone(), servers).await?;
    let runs = requests.answered.load(Ordering::Relaxed);
    let calls = receiver.received.events.load(Ordering::Relaxed);
    if calls < runs * CALLS as u64 {
        return Err(format!("{runs} runs have made only {calls} calls").into());
    }
    Ok(measured)
}
