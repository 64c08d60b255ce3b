//! A hub in the benchmarks `routes` and `health`: its cluster, and the REST requests that configure and watch routing.

use std::time::{Duration, Instant};

use fleetline_cli::{Call, ContextArgs, HubArgs, Rest};
use http::Method;
use serde_json::{Value, json};

use crate::Outcome;
use crate::fleetline::{self, Cluster};

/// The listeners of each node, and their positions in that list.
pub const LISTENERS: [&str; 2] = ["--https-listen", "--mqtt-plain-listen"];
pub const HTTPS: usize = 0;
pub const MQTT: usize = 1;
/// The endpoint of the cases that have a single endpoint.
const ENDPOINT: &str = "bench";
/// How long an endpoint may deliver nothing.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A running hub.
pub struct Hub {
    pub cluster: Cluster,
    pub rest: Rest,
}

/// A setting that sends all stored telemetry to one endpoint. An empty `select` leaves the messages unchanged.
pub fn everything_to(mut endpoint: Value, select: &str) -> Value {
    endpoint["startTime"] = json!("2020-01-01T00:00:00Z");
    let mut route = json!({ "name": "all", "source": "DeviceMessages", "endpointNames": [ENDPOINT] });
    if !select.is_empty() {
        route["select"] = json!(select);
    }
    json!({ "routes": [route], "endpoints": { ENDPOINT: endpoint } })
}

pub async fn set_routing(rest: &mut Rest, routing: &Value) -> Outcome<()> {
    rest.call(
        Call::new(Method::PUT, &["hub", "settings", "routing"]).json(routing).if_match("*")?.confirmed()?,
    )
    .await?;
    Ok(())
}

impl Hub {
    /// Starts a hub. `options` are further arguments of `fleetline serve`.
    pub async fn start(nodes: usize, options: &[String]) -> Outcome<Hub> {
        Hub::of(fleetline::start_with(nodes, fleetline::partitions(), &LISTENERS, options).await?).await
    }

    /// The hub of a cluster that was started with [`LISTENERS`].
    pub async fn of(mut cluster: Cluster) -> Outcome<Hub> {
        // This waits for the file with the policy's key.
        crate::mqtt::hub::owner(&mut cluster).await?;
        let hub = HubArgs { https: Some(cluster.listeners[0][HTTPS].clone()), ..HubArgs::default() };
        let rest = Rest::new(hub.find(&ContextArgs { context: cluster.context.clone() })?);
        Ok(Hub { cluster, rest })
    }

    pub async fn set_routing(&mut self, routing: &Value) -> Outcome<()> {
        set_routing(&mut self.rest, routing).await
    }

    /// Creates a named stream with as many partitions as the device stream has.
    pub async fn create_stream(&mut self, name: &str) -> Outcome<()> {
        let stream = json!({ "partitions": fleetline::partitions() });
        self.rest.call(Call::new(Method::PUT, &["hub", "streams", name]).json(&stream)).await?;
        Ok(())
    }

    /// Waits until the endpoint of [`everything_to`] has delivered this many messages.
    pub async fn wait_delivered(&mut self, messages: u64) -> Outcome<()> {
        let mut progress = (0, Instant::now());
        loop {
            let status =
                self.rest.call(Call::new(Method::GET, &["routing", "endpoints", ENDPOINT])).await?.json()?;
            let delivered = status["delivered"].as_u64().unwrap_or_default();
            if delivered >= messages {
                return Ok(());
            }
            if delivered > progress.0 {
                progress = (delivered, Instant::now());
            } else if progress.1.elapsed() > STALL_TIMEOUT {
                return Err(
                    format!("delivery stopped at {delivered} of {messages} messages: {status}").into()
                );
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
