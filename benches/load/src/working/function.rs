//! The two Python apps of the group `working`. Both take the records in batches, and start at the end of the stream.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use fleetline_cli::Rest;
use fleetline_client::Client;
use serde_json::json;

use crate::Outcome;
use crate::live::hub::{HUB, TARGET};
use crate::load::DRAIN;

/// The app without outputs.
pub const SILENT: &str = "silent";
const FORWARDING: &str = "forwarding";

const HEAD: &str = r#"import collections
import json

import azure.functions as func

app = func.FunctionApp(http_auth_level=func.AuthLevel.ANONYMOUS)

@app.event_hub_message_trigger(
    arg_name="events", event_hub_name="messages/events", connection="Hub", cardinality=func.Cardinality.MANY
)
"#;

const SILENT_CODE: &str = r#"def take(events):
    bodies.extend([event.get_body() for event in events])

bodies = collections.deque()

@app.route(route="bodies", methods=["POST"])
def hand_over(req):
    return func.HttpResponse(b"".join([bodies.popleft() for _ in range(len(bodies))]))
"#;

const FORWARDING_CODE: &str = r#"@app.generic_output_binding(arg_name="browsers", type="signalR", hubName="HUB")
def take(events, browsers):
    browsers.set(json.dumps([{"target": "TARGET", "arguments": [json.loads(event.get_body())]} for event in events]))
"#;

/// The message bodies that the workers of the app without outputs keep in memory.
pub struct Memory {
    client: reqwest::Client,
    nodes: Vec<SocketAddr>,
}

impl Memory {
    /// Removes the bodies from the worker of each node, and returns them.
    pub async fn take(&self) -> Outcome<Vec<u8>> {
        let mut bodies = Vec::new();
        for node in &self.nodes {
            let response = self.client.post(format!("http://{node}/apps/{SILENT}/api/bodies")).send().await?;
            bodies.extend_from_slice(&response.error_for_status()?.bytes().await?);
        }
        Ok(bodies)
    }
}

/// Deploys the app without outputs. `nodes` are the HTTP listeners of all nodes.
pub async fn deploy_silent(
    rest: &mut Rest,
    client: &Client,
    root: &Path,
    nodes: &[SocketAddr],
) -> Outcome<Memory> {
    deploy(rest, client, root, SILENT, SILENT_CODE).await?;
    let client = reqwest::Client::builder().no_proxy().timeout(DRAIN).build()?;
    Ok(Memory { client, nodes: nodes.to_vec() })
}

/// Deploys the app that sends each message to all SignalR clients.
pub async fn deploy_forwarding(rest: &mut Rest, client: &Client, root: &Path) -> Outcome<()> {
    deploy(rest, client, root, FORWARDING, &FORWARDING_CODE.replace("HUB", HUB).replace("TARGET", TARGET))
        .await
}

async fn deploy(rest: &mut Rest, client: &Client, root: &Path, app: &str, code: &str) -> Outcome<()> {
    let folder = root.join(app);
    std::fs::create_dir_all(&folder)?;
    let event_hubs = json!({ "initialOffsetOptions": { "type": "FromEnd" } });
    let host = json!({ "version": "2.0", "extensions": { "eventHubs": event_hubs } });
    std::fs::write(folder.join("host.json"), host.to_string())?;
    std::fs::write(folder.join("function_app.py"), format!("{HEAD}{code}"))?;
    fleetline_cli::deploy(rest, app, &folder, false, &[], |_| ()).await?;
    let started = tokio::time::timeout(DRAIN, wait_started(client, &format!("$fn-{app}-take"))).await;
    started.map_err(|_| format!("the app {app} doesn't start in all partitions"))?
}

/// A function finds the end of a partition after the deployment, and stores it as its first checkpoint.
async fn wait_started(client: &Client, group: &str) -> Outcome<()> {
    for partition in client.partitions() {
        while client.admin().checkpoint(partition, group).await?.next.is_none() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
    Ok(())
}
