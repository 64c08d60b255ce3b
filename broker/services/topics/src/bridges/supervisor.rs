//! Runs the bridges whose home partitions this node leads, and reconnects them.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::cluster::Cluster;
use fleetline_hub::outbound;
use fleetline_hub::stream::HubError;
use fleetline_runtime::cursor::Start;
use fleetline_runtime::health::{Description, Outages};
use fleetline_runtime::leader::supervise;
use fleetline_settings::definitions::mqtt_bridges::MqttBridge;
use fleetline_types::Backoff;
use tokio::time::{Instant, sleep};

use super::context::{BridgeContext, BridgeError};
use super::filters;
use super::forwarding::Bridge;
use crate::first_cursors::FirstCursors;

/// The delays between connection attempts. A bridge is back within a minute after its remote broker.
const RECONNECT_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
/// A connection that has lasted this long resets the backoff.
const STABLE_CONNECTION_AGE: Duration = Duration::from_secs(60);
/// The delay before a new bridge tries again to store its cursors.
const CURSOR_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Resets the gauge `fleetline_mqtt_bridge_connected` and ends the bridge's outage when the bridge's task is cancelled.
struct Running<'a> {
    name: &'a str,
    connected: metrics::Gauge,
    outages: &'a Outages,
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.connected.set(0.0);
        self.outages.succeeded(self.name);
    }
}

/// The outages of this node's bridges. A bridge ends its outage itself, also when it is removed.
pub(crate) fn outages() -> Outages {
    let outages = Outages::new("bridge-down", |bridge, reason| {
        Description::new(
            format!("the MQTT bridge {bridge} is down: {reason}"),
            "repair the remote broker or the network, or correct the setting mqtt-bridges",
        )
    });
    outages.until_success()
}

/// The bridges that should run somewhere in the cluster.
pub(crate) fn enabled_bridges(cluster: &dyn Cluster) -> BTreeMap<String, MqttBridge> {
    if outbound::is_paused(cluster) {
        BTreeMap::new()
    } else {
        cluster.devices().settings().mqtt_bridges.clone()
    }
}

/// Runs this node's bridges until it is cancelled.
pub(crate) async fn run_bridges(context: Arc<BridgeContext>) {
    let wanted = || {
        let mut bridges = enabled_bridges(&*context.cluster);
        bridges.retain(|name, _| context.documents.leads_home_of(name));
        bridges
    };
    let first = FirstCursors::<String>::new(context.cluster.devices());
    let connecting = supervise(&*context.cluster, wanted, |name, setting| {
        keep_connected(context.clone(), name.clone(), setting.clone(), first.start(name))
    });
    let storing = first.run(
        || enabled_bridges(&*context.cluster),
        |name, setting, start| store_cursors(context.clone(), name, setting, start),
    );
    tokio::join!(biased; connecting, storing);
}

async fn store_cursors(
    context: Arc<BridgeContext>,
    name: String,
    setting: MqttBridge,
    start: Start,
) -> Result<(), HubError> {
    context.cursors(&name, &setting, start).await.map(drop)
}

async fn keep_connected(context: Arc<BridgeContext>, name: String, setting: MqttBridge, start: Start) {
    let connected = metrics::gauge!("fleetline_mqtt_bridge_connected", "bridge" => name.clone());
    let running = Running { name: &name, connected, outages: &context.outages };
    // The outage ends when a connection has lasted for a moment (`forwarding`).
    context.outages.expect_success(&name, "it hasn't connected yet");
    // With stored cursors, all messages from now on are forwarded, however long the remote broker is unreachable.
    while let Err(error) = context.cursors(&name, &setting, start).await {
        tracing::debug!(bridge = %name, %error, "the cursors of a bridge can't be stored yet");
        sleep(CURSOR_RETRY_DELAY).await;
    }
    let mut backoff = RECONNECT_BACKOFF;
    loop {
        let started = Instant::now();
        let Err(error) = connect_and_forward(&context, &name, &setting, &running.connected).await;
        running.connected.set(0.0);
        context.outages.failed(&name, &error);
        if started.elapsed() >= STABLE_CONNECTION_AGE {
            backoff.reset();
        }
        sleep(backoff.pause()).await;
    }
}

async fn connect_and_forward(
    context: &BridgeContext,
    name: &str,
    setting: &MqttBridge,
    connected: &metrics::Gauge,
) -> Result<Infallible, BridgeError> {
    let remote = filters::connect(&context.cluster.address_rule(), &context.documents, name, setting).await?;
    tracing::info!(bridge = %name, address = %setting.address, "the MQTT bridge is connected");
    connected.set(1.0);
    Bridge::begin(context, name, setting, remote).await?.run().await
}
