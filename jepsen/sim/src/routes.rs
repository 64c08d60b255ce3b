//! Routing under faults: the real delivery service copies device messages to named streams of an in-memory hub.
//!
//! Nodes die, freeze and lose their links, leaders change, and calls to partitions fail, lose their answers or arrive late
//! (`crate::memory_faults`). Meanwhile an operator changes a rule, and deletes and recreates an endpoint with its stream. Each run
//! ends with a replay and a restore. `check` says what each endpoint must have got.
//!
//! The members of a Kafka consumer group meet the same faults (`kafka`).
//!
//! Not here: endpoints outside the hub, and retention. `fleetline-jepsen routes` tests PostgreSQL on real nodes.

mod check;
mod kafka;
mod messages;

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use fleetline_delivery::{Delivery, DeliveryOptions};
use fleetline_hub::memory::MemoryNode;
use fleetline_runtime::Services;
use fleetline_settings::definitions::routing::ROUTING;
use fleetline_types::streams::{CATALOG_SETTING, StreamCatalog};
use serde_json::{Map, Value, json};
use tokio::time::sleep;

use crate::memory_faults::{self, MemoryCluster};
use crate::options::Options;
use crate::report::Report;
use crate::service_cluster::Cluster;
use crate::watch::Watch;
use kafka::FrontEnds;
use messages::{CHANGING, DEVICES, ITEMS, RECREATED, Sender};

/// Fewer than the device partitions, so that two sources write to one partition.
const STREAM_PARTITIONS: u32 = 2;
/// Enough time for a delivery in a calm cluster, and less than the interval between checkpoints.
const DELIVERY_TIME: Duration = Duration::from_millis(300);
/// A late duplicate would arrive within this time.
const QUIET_TIME: Duration = Duration::from_secs(10);

/// Runs the workload and the faults, replays an endpoint, restores the hub, and checks the streams after each step.
pub(crate) async fn run(options: &Options, watch: &Watch) -> Result<Report, String> {
    let front_ends = Rc::new(FrontEnds::default());
    let of_nodes = front_ends.clone();
    let cluster = Cluster::start(options, Rc::new(move |node: Arc<MemoryNode>| services(node, &of_nodes)));
    for stream in [ITEMS, CHANGING, RECREATED] {
        cluster.hub.create_stream(stream, STREAM_PARTITIONS);
    }
    configure(&cluster, false, Some(1));
    let mut sender = Sender::default();
    let faults = async {
        let faults = memory_faults::run(&cluster, options, watch).await;
        cluster.heal();
        cluster.is_calm.set(true);
        Ok(faults)
    };
    let sending = async {
        let mut rng = cluster.rng(90);
        while !cluster.is_calm.get() {
            sender.send(&cluster, 1 + rng.below(3));
            sleep(Duration::from_millis(rng.below(400))).await;
        }
        Ok(())
    };
    let member = |partition| kafka::member(&cluster, &front_ends, partition);
    let (faults, (), (), (), ()) =
        tokio::try_join!(faults, sending, operate(&cluster), member(0), member(1))?;
    check::permanent_endpoints(&cluster, sender.sent).await?;
    check::recreated_endpoint(&cluster, sender.sent, 1).await?;

    let replay = format!("POST /routing/endpoints/{RECREATED}/replay");
    cluster.request_until(&replay, &json!({ "startTime": "2020-01-01T00:00:00Z" }), &[200]).await?;
    check::recreated_endpoint(&cluster, sender.sent, 2).await?;
    configure(&cluster, false, None);

    // The backup has messages that are delivered but not in a checkpoint, and messages that are not delivered.
    for _ in 0..3 {
        sleep(DELIVERY_TIME).await;
        sender.send(&cluster, DEVICES);
    }
    let restored = cluster.restore(options)?;
    sender.send(&restored, DEVICES);
    sleep(QUIET_TIME).await;
    check::permanent_endpoints(&restored, sender.sent).await?;

    let virtual_ms = cluster.begun.elapsed().as_millis() as u64;
    Ok(Report {
        acknowledged: sender.sent,
        faults,
        virtual_ms,
        trace: check::trace(&restored),
        ..Report::default()
    })
}

fn services(node: Arc<MemoryNode>, front_ends: &FrontEnds) -> Services {
    let mut services = Services::default();
    services.add(front_ends.add(node.clone()));
    Delivery::new(node, DeliveryOptions::default())
        .services()
        .into_iter()
        .for_each(|service| services.add(service));
    services
}

/// Stores the setting. Each endpoint writes to the stream of its name, and starts at the oldest message.
///
/// `is_wide` selects the version of the rule of [`CHANGING`]. `recreated` is the generation of [`RECREATED`], if it exists.
fn configure(cluster: &Cluster, is_wide: bool, recreated: Option<u64>) {
    let items = json!({ "each": "$body.items", "select": messages::items_select() });
    let changing = json!({ "condition": if is_wide { "$body.kind <= 1" } else { "$body.kind = 0" } });
    let (mut routes, mut endpoints) = (Vec::new(), Map::new());
    for (name, mut route, generation) in
        [(ITEMS, items, Some(1)), (CHANGING, changing, Some(1)), (RECREATED, json!({}), recreated)]
    {
        let Some(generation) = generation else { continue };
        route["name"] = json!(name);
        route["endpointNames"] = json!([name]);
        routes.push(route);
        endpoints
            .insert(name.to_owned(), json!({ "kind": "stream", "stream": name, "generation": generation }));
    }
    cluster
        .hub
        .put(ROUTING.name, json!({ "routes": routes, "endpoints": Value::Object(endpoints) }).to_string());
}

/// Changes the rule of [`CHANGING`] until the faults are over. Sometimes it deletes and recreates [`RECREATED`].
async fn operate(cluster: &Cluster) -> Result<(), String> {
    let mut rng = cluster.rng(91);
    let mut generation = 1;
    while !cluster.is_calm.get() {
        let is_wide = rng.below(2) == 0;
        if rng.below(4) == 0 {
            configure(cluster, is_wide, None);
            sleep(DELIVERY_TIME).await;
            let mut catalog = StreamCatalog::clone(cluster.hub.settings().streams());
            catalog.remove(RECREATED).map_err(|error| error.to_string())?;
            cluster.hub.put(CATALOG_SETTING, catalog.encode());
            // The new endpoint fails until its stream exists.
            generation += 1;
            configure(cluster, is_wide, Some(generation));
            sleep(Duration::from_millis(rng.below(2000))).await;
            cluster.hub.create_stream(RECREATED, STREAM_PARTITIONS);
        }
        configure(cluster, is_wide, Some(generation));
        sleep(Duration::from_millis(rng.below(3000))).await;
    }
    Ok(())
}
