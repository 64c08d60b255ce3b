//! Runs the bridges whose home partitions this node leads, and reconnects them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fleetline_delivery::owners::{Failure, Outbox};
use fleetline_hub::cluster::Cluster;
use fleetline_hub::outbound;
use fleetline_hub::stream::HubError;
use fleetline_mqtt::{QoS, Version, reason};
use fleetline_runtime::cursor::Start;
use fleetline_runtime::leader::{leading_term, supervise};
use fleetline_runtime::retry::Retry;
use fleetline_settings::definitions::mqtt_bridges::{BridgeProtocol, MQTT_BRIDGES, MqttBridge};
use fleetline_types::Term;
use futures::future::join_all;
use tokio::time::{Instant, sleep};

use super::client_id_and_filters::RemoteSession;
use super::connection::{Protocol, RemoteConnection, RemoteError};
use super::context::{BridgeContext, BridgeError};
use super::cursors::{delete_unused_cursors, open_cursors};
use super::feeds::Exports;
use super::forwarding::Bridge;
use super::health::BridgeOutages;
use crate::first_cursors::FirstCursors;

/// The delays between connection attempts. A bridge is back within a minute after its remote broker.
const RECONNECT_RETRY: Retry = Retry::backoff(Duration::from_secs(1), Duration::from_secs(30));
/// The delay after a connection that an export may have ended. The exporter's own pauses limit how often that repeats.
const QUICK_RECONNECT_DELAY: Duration = Duration::from_millis(200);
/// A connection that has lasted this long resets the backoff.
const STABLE_CONNECTION_AGE: Duration = Duration::from_secs(60);
/// The delay before a new bridge tries again to store its cursors.
const CURSOR_RETRY_DELAY: Duration = Duration::from_millis(200);
/// A takeover is reported after this many short connections in a row have ended like a takeover.
const TAKEOVERS_MIN: u32 = 3;

/// Resets the gauge `fleetline_mqtt_bridge_connected` and ends the bridge's outages when the bridge's task is cancelled.
struct Running<'a> {
    name: &'a str,
    connected: metrics::Gauge,
    outages: &'a BridgeOutages,
    outbox: Arc<Outbox>,
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.connected.set(0.0);
        self.outages.forget(self.name);
        self.outbox.set_unreachable(None);
    }
}

/// The configuration of a bridge's task. A change restarts it.
#[derive(Clone, PartialEq)]
struct Plan {
    setting: MqttBridge,
    /// The term in which this node leads the bridge's home partition.
    term: Term,
}

/// Counts the connections that have ended as if another client had logged in with the bridge's client ID.
#[derive(Default)]
struct Takeovers(u32);

impl Takeovers {
    /// Notes the end of a connection, and returns whether to report takeovers. Many brokers close the connection without a
    /// reason. That counts if they have kept the session, and no export can have caused it: `is_unexplained`.
    fn note(&mut self, error: &BridgeError, is_unexplained: bool) -> bool {
        let is_takeover = match error {
            BridgeError::RemoteConnection(RemoteError::Disconnected(code)) => {
                *code == reason::SESSION_TAKEN_OVER
            }
            BridgeError::RemoteConnection(RemoteError::Closed | RemoteError::Io(_)) => is_unexplained,
            _ => false,
        };
        self.0 = self.0.saturating_add(is_takeover.into());
        is_takeover && self.0 >= TAKEOVERS_MIN
    }
}

/// The bridges that should run somewhere in the cluster.
pub(crate) fn enabled_bridges(cluster: &dyn Cluster) -> BTreeMap<String, MqttBridge> {
    if outbound::is_paused(cluster) {
        BTreeMap::new()
    } else {
        cluster.devices().settings().get(&MQTT_BRIDGES).clone()
    }
}

/// Runs this node's bridges until it is cancelled.
pub(crate) async fn run_bridges(context: Arc<BridgeContext>) {
    let wanted = || {
        let devices = &context.documents.devices;
        let mut plans = BTreeMap::new();
        for (name, setting) in enabled_bridges(&*context.cluster) {
            if let Some(term) = leading_term(&**devices, context.documents.home(&name)) {
                plans.insert(name, Plan { setting, term });
            }
        }
        plans
    };
    let first = FirstCursors::<String>::new(context.cluster.devices());
    let connecting = supervise(&*context.cluster, wanted, |name, plan| {
        run_bridge(context.clone(), name.clone(), plan.clone(), first.start(name))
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
    open_cursors(&context, &name, &setting, start).await.map(drop)
}

async fn run_bridge(context: Arc<BridgeContext>, name: String, plan: Plan, start: Start) {
    tokio::join!(delete_cursors_of_removed_filters(&context), keep_connected(&context, &name, &plan, start));
}

/// The periodic sweep does this too, but a removed filter may be added again before it runs.
async fn delete_cursors_of_removed_filters(context: &BridgeContext) {
    let devices = &*context.documents.devices;
    let mut deletions = Vec::new();
    for partition in context.partitions() {
        deletions.push(delete_unused_cursors(devices, &context.tails, partition));
    }
    if let Some(error) = join_all(deletions).await.into_iter().find_map(Result::err) {
        tracing::debug!(%error, "unused cursors of bridges can't be deleted now");
    }
}

async fn keep_connected(context: &BridgeContext, name: &str, plan: &Plan, start: Start) {
    let connected = metrics::gauge!("fleetline_mqtt_bridge_connected", "bridge" => name.to_owned());
    let running = Running { name, connected, outages: &context.outages, outbox: context.owners.outbox(name) };
    // The outage ends when a connection has lasted for a moment (`forwarding`).
    context.outages.down.expect_success(name, "it hasn't connected yet");
    let mut exports = open_exports(context, name, plan, start).await;
    let mut retry = RECONNECT_RETRY;
    let mut takeovers = Takeovers::default();
    let mut pause = Duration::ZERO;
    let mut protocol = None;
    // Whether an export may have ended the last connection, and the remote broker has been reachable since.
    let mut is_export_suspected = false;
    loop {
        sleep(pause).await;
        let (session, remote) = loop {
            match connect(context, name, plan, &mut protocol).await {
                Ok(connected) => break connected,
                Err(error) => {
                    running.outbox.set_unreachable(Some(&Failure::endpoint(&error)));
                    context.outages.down.failed(name, error);
                }
            }
            takeovers = Takeovers::default();
            is_export_suspected = false;
            retry.wait().await;
        };
        running.connected.set(1.0);
        running.outbox.set_unreachable(None);
        if !is_export_suspected {
            // The remote broker may have been repaired or restarted.
            exports.is_in_sync = false;
            running.outbox.retry_now();
        }
        let has_session = remote.has_session;
        let mut bridge = Bridge::new(context, name, &plan.setting, session, remote, exports);
        let started = Instant::now();
        let Err(error) = bridge.run().await;
        let has_unacknowledged = bridge.has_unacknowledged();
        exports = bridge.end(&error).await;
        running.connected.set(0.0);
        context.outages.down.failed(name, &error);
        if started.elapsed() >= STABLE_CONNECTION_AGE {
            retry.reset();
            takeovers = Takeovers::default();
        }
        if takeovers.note(&error, has_session && !has_unacknowledged) {
            context.outages.taken_over.failed(name, "the remote broker keeps ending its connections");
        }
        is_export_suspected = match error {
            BridgeError::RemoteConnection(RemoteError::Disconnected(reason::SESSION_TAKEN_OVER)) => false,
            BridgeError::RemoteConnection(_) => has_unacknowledged,
            BridgeError::Here(_) | BridgeError::Replaced => {
                // The stored cursors may have changed.
                drop(exports);
                exports = open_exports(context, name, plan, start).await;
                false
            }
        };
        pause = if is_export_suspected { QUICK_RECONNECT_DELAY } else { retry.next_delay() };
    }
}

/// With stored cursors, all messages from now on are forwarded, however long the remote broker is unreachable.
async fn open_exports(context: &BridgeContext, name: &str, plan: &Plan, start: Start) -> Exports {
    loop {
        match Exports::open(context, name, &plan.setting, start, plan.term).await {
            Ok(exports) => return exports,
            Err(error) => {
                tracing::debug!(bridge = %name, %error, "the cursors of a bridge can't be stored yet")
            }
        }
        sleep(CURSOR_RETRY_DELAY).await;
    }
}

async fn connect<'a>(
    context: &'a BridgeContext,
    name: &'a str,
    plan: &'a Plan,
    protocol: &mut Option<Protocol>,
) -> Result<(RemoteSession<'a>, RemoteConnection), BridgeError> {
    let setting = &plan.setting;
    let mut session = RemoteSession::claim(&context.documents, name, setting).await?;
    let remote =
        RemoteConnection::open(&context.cluster.address_rule(), session.client_id(), setting, protocol)
            .await?;
    session.confirm(remote.has_session).await?;
    let version = if remote.version == Version::V5 { "5" } else { "3.1.1" };
    tracing::info!(bridge = %name, address = %setting.address, client_id = ?session.client_id(), version, "the MQTT bridge is connected");
    if remote.version == Version::V311 && setting.protocol == BridgeProtocol::Auto {
        tracing::warn!(
            bridge = %name,
            "the remote broker hasn't accepted MQTT 5, so messages lose their properties and their expiry; to choose the version, set the bridge's protocol"
        );
    }
    let broker_limits = remote.broker_limits;
    if !setting.to.is_empty() && (!broker_limits.retains || broker_limits.qos == QoS::AtMostOnce) {
        tracing::warn!(
            bridge = %name,
            retains = broker_limits.retains,
            qos = broker_limits.qos.bits(),
            "the remote broker limits the retain flag or the QoS of exports"
        );
    }
    Ok((session, remote))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_repeated_takeovers_are_reported() {
        let closed = BridgeError::from(RemoteError::Closed);
        let taken_over = BridgeError::from(RemoteError::Disconnected(reason::SESSION_TAKEN_OVER));
        let other = BridgeError::from(RemoteError::Disconnected(reason::UNSPECIFIED_ERROR));
        let mut takeovers = Takeovers::default();
        let ends = [(&taken_over, false), (&closed, false), (&other, true), (&closed, true), (&closed, true)];
        let reports = ends.map(|(error, is_unexplained)| takeovers.note(error, is_unexplained));
        assert_eq!(reports, [false, false, false, false, true]);
    }
}
