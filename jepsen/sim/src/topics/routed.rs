//! A QoS 0 message on a topic that a route reads must be in the log, because routes read only the log.
//!
//! This runs on a new hub of one node without faults, where a QoS 0 message would otherwise bypass the log.

use fleetline_mqtt::QoS;
use fleetline_session::{Event, Session};
use fleetline_settings::definitions::routing::ROUTING;
use serde_json::json;
use tokio::time::timeout;

use super::LIVENESS_TIMEOUT;
use super::cluster::{Balancer, Cluster};
use crate::memory_faults::MemoryCluster;
use crate::options::Options;

const TOPIC: &str = "routed/meter";

pub(super) async fn check(options: &Options) -> Result<(), String> {
    let cluster = Cluster::start(&Options { nodes: 1, ..options.clone() });
    let route =
        json!({ "name": "meters", "source": "Topics", "filter": "routed/+", "endpointNames": ["copy"] });
    let routing =
        json!({ "routes": [route], "endpoints": { "copy": { "kind": "stream", "stream": "copy" } } });
    cluster.hub.put(ROUTING.name, routing.to_string());
    let mut session = Session::new("routed".to_owned(), "", Balancer(cluster.clone()));
    // The first acknowledgement shows that the client is connected. The second comes after the QoS 0 message was handled.
    acknowledged(&mut session, "before").await?;
    session.publish(TOPIC, QoS::AtMostOnce, false, "routed".to_owned());
    acknowledged(&mut session, "after").await?;
    let stored = cluster.stored(TOPIC);
    cluster.kill(1);
    if stored == 3 {
        Ok(())
    } else {
        Err(format!("the log has {stored} of the 3 messages on a routed topic"))
    }
}

async fn acknowledged(session: &mut Session<Balancer>, text: &str) -> Result<(), String> {
    session.publish(TOPIC, QoS::AtLeastOnce, false, text.to_owned());
    match timeout(LIVENESS_TIMEOUT, session.next()).await {
        Ok(Event::Done(_)) => Ok(()),
        other => Err(format!("liveness: a calm hub answers a message with {other:?}")),
    }
}
