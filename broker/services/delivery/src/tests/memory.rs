//! The memory that a selection takes before its outputs pass the gate.

use fleetline_hub::cluster::Cluster;
use fleetline_hub::memory_pool::Purpose;
use fleetline_routes::{Origin, Rules};
use fleetline_runtime::page::Page;
use fleetline_types::Offset;
use tokio::time::timeout;

use super::*;
use crate::route_matching::{Selection, Selector};

/// Evaluates a route for the first page of the topic partition.
async fn select(node: &dyn Cluster, mut route: Value) -> Selection {
    (route["source"], route["filter"]) = (json!("Topics"), json!("#"));
    let rules = Rules::new(&serde_json::from_value(routing(route)).unwrap(), "out", "hub").unwrap();
    let (hub, devices) = (node.hub(), node.devices());
    let page =
        Page::read(&*hub, PartitionId::of_topics(0), Offset(0), 1 << 20, Duration::ZERO).await.unwrap();
    Selector::new(&*devices, &rules, &Origin::Topics).select(&page, page.first).await.unwrap()
}

fn publish(hub: &MemoryHub, payload: &[u8]) {
    let message = Outgoing { topic: "t", payload, ..Outgoing::default() };
    hub.store(PartitionId::of_topics(0), message.batch(TimestampMs(1)).unwrap()).unwrap();
}

#[tokio::test(start_paused = true)]
async fn large_bodies_take_turns_and_keep_the_memory_limit() {
    let hub = memory_hub(1, 1);
    publish(&hub, format!("[{}]", vec![r#"{"v":0}"#; 10_000].join(",")).as_bytes());
    let (node, route) = (hub.node(1), json!({ "condition": "$body[0].v = 0" }));
    assert_eq!(select(&*node, route.clone()).await.outputs[0].defect, None);

    let pool = node.devices().memory_pool();
    pool.set_limit(Purpose::RouteBodies, 1024);
    let other = pool.account(Purpose::RouteBodies).reserve(1024).await;
    assert!(timeout(Duration::from_secs(60), select(&*node, route.clone())).await.is_err());
    drop(other);
    let defect = select(&*node, route).await.outputs.remove(0).defect.unwrap();
    assert!(defect.contains("memory limit"), "{defect}");
    assert_eq!(pool.account(Purpose::RouteBodies).used(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_selection_that_decodes_ends_early() {
    let hub = memory_hub(1, 1);
    // A text of 100,000 bytes in CBOR.
    let body = [vec![0x7a], 100_000_u32.to_be_bytes().to_vec(), vec![b'x'; 100_000]].concat();
    (0..8).for_each(|_| publish(&hub, &body));
    assert_eq!(select(&*hub.node(1), json!({})).await.next, Offset(8));
    assert_eq!(select(&*hub.node(1), json!({ "decode": "cbor" })).await.next, Offset(3));
}
