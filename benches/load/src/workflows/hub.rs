//! A hub in the workflows benchmark: its cluster, the REST requests for workflows, and parts of definitions.

use std::time::{Duration, Instant};

use fleetline_cli::{Call, ContextArgs, HubArgs, Rest};
use http::{Method, Uri};
use serde_json::{Value, json};
use tokio::net::TcpStream;

use crate::Outcome;
use crate::fleetline::{self, Cluster};
use crate::mqtt::{self, dial};

/// The listeners of each node, and their positions in that list.
const LISTENERS: [&str; 3] = ["--https-listen", "--http-plain-listen", "--mqtt-plain-listen"];
const HTTPS: usize = 0;
const HTTP: usize = 1;
const MQTT: usize = 2;
const APP: &str = "bench";
const TRIGGER: &str = "Start";
/// How long the hub may make no progress.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A trigger or an action of the hub's connector.
pub fn connector(operation: &str, parameters: Value) -> Value {
    let provider = json!({ "serviceProviderId": "/serviceProviders/iotHub", "operationId": operation });
    json!({ "type": "ServiceProvider", "inputs": { "serviceProviderConfiguration": provider, "parameters": parameters } })
}

/// An action that posts to `url`.
pub fn post(url: &str, body: Value) -> Value {
    json!({ "type": "Http", "inputs": { "method": "POST", "uri": url, "body": body } })
}

/// A running hub.
pub struct Hub {
    pub cluster: Cluster,
    rest: Rest,
}

impl Hub {
    pub async fn start(nodes: usize, partitions: u32) -> Outcome<Hub> {
        let mut cluster = fleetline::start(nodes, partitions, &LISTENERS).await?;
        // This waits for the file with the policy's key.
        mqtt::hub::owner(&mut cluster).await?;
        let hub = HubArgs { https: Some(cluster.listeners[0][HTTPS].clone()), ..HubArgs::default() };
        let rest = Rest::new(hub.find(&ContextArgs { context: cluster.context.clone() })?);
        Ok(Hub { cluster, rest })
    }

    /// Deploys a workflow whose actions run in sequence. A stream trigger starts at the oldest record.
    pub async fn deploy(&mut self, name: &str, trigger: Value, steps: Vec<Value>) -> Outcome<()> {
        let mut actions = json!({});
        for (number, mut action) in steps.into_iter().enumerate() {
            if number > 0 {
                action["runAfter"][format!("Step{}", number - 1)] = json!(["Succeeded"]);
            }
            actions[format!("Step{number}")] = action;
        }
        let definition = json!({ "triggers": { TRIGGER: trigger }, "actions": actions });
        let workflow = json!({ "properties": { "definition": definition, "state": "Disabled" } });
        self.rest.call(Call::new(Method::PUT, &["workflows", APP, name]).json(&workflow)).await?;
        let enable = Call::new(Method::POST, &["workflows", APP, name, "enable"]);
        self.rest.call(enable.query("from", "2020-01-01T00:00:00Z")).await?;
        Ok(())
    }

    /// Deploys a workflow that responds to a request after these actions. Returns its URL at the first node, without TLS.
    pub async fn deploy_responding(&mut self, name: &str, mut steps: Vec<Value>) -> Outcome<String> {
        steps.push(json!({ "type": "Response", "inputs": { "statusCode": 200, "body": "ok" } }));
        self.deploy(name, json!({ "type": "Request", "kind": "Http" }), steps).await?;
        let call = Call::new(Method::POST, &["workflows", APP, name, "triggers", TRIGGER, "listCallbackUrl"]);
        let url: Uri = self.rest.call(call).await?.json()?["value"].as_str().unwrap_or_default().parse()?;
        let path = url.path_and_query().ok_or("the trigger's URL has no path")?;
        Ok(format!("http://{}{path}", self.cluster.listeners[0][HTTP]))
    }

    /// Creates devices, and connects them to the first node.
    pub async fn connect_devices(&mut self, count: usize) -> Outcome<Vec<TcpStream>> {
        let https = self.cluster.listeners[0][HTTPS].parse()?;
        let (login, _) = mqtt::hub::make_devices(&mut self.cluster, https, count).await?;
        let mut streams = Vec::new();
        for number in 0..count {
            streams.push(dial::tcp(self.cluster.listeners[0][MQTT].parse()?, &login.connect(number)?).await?);
        }
        Ok(streams)
    }

    /// Waits until all workflows together have exactly this many runs that are `live` or `ended`.
    pub async fn wait_for_runs(&mut self, state: &str, expected: u64) -> Outcome<()> {
        let mut progress = (0, Instant::now());
        loop {
            let status = self.rest.call(Call::new(Method::GET, &["workflows", "$status"])).await?.json()?;
            let workflows = status["value"].as_array().into_iter().flatten();
            let runs: u64 = workflows.filter_map(|workflow| workflow[state].as_u64()).sum();
            if runs == expected {
                return Ok(());
            }
            if runs > progress.0 {
                progress = (runs, Instant::now());
            } else if progress.1.elapsed() > STALL_TIMEOUT {
                return Err(format!("{runs} runs are {state} instead of {expected}: {status}").into());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
