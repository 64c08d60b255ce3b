//! Changes of topic rules on a hub in memory with two nodes.

use std::collections::BTreeSet;
use std::sync::Arc;

use fleetline_devices::ConnectionPlace;
use fleetline_hub::devices::connections::Connections;
use fleetline_hub::memory::{MemoryHub, MemoryOptions};
use fleetline_topics::message::Outgoing;
use fleetline_topics::partitioning::PARTITIONS_SETTING;

use super::*;
use crate::clients::Rights;
use crate::delivery::tail::Subscriber;
use crate::service::{Topics, TopicsOptions};
use crate::sessions::open::{OpenRequest, Opened};
use crate::sessions::rows::{SubscriptionRow, WillRow};

fn cluster() -> (Arc<MemoryHub>, [Arc<Topics>; 2]) {
    let hub =
        MemoryHub::new(MemoryOptions { partitions: 1, topics: 4, nodes: 2, ..MemoryOptions::default() });
    hub.put(PARTITIONS_SETTING, "4".to_owned());
    let nodes = [1, 2].map(|node| Topics::new(hub.node(node), Connections::new(1), TopicsOptions::default()));
    (hub, nodes)
}

fn plant(levels: Option<usize>) -> Change {
    Change { prefix: "acme/plant1".to_owned(), levels }
}

fn partitions(node: &Topics) -> Vec<PartitionId> {
    let broker = node.opened().unwrap();
    (0..40).map(|device| broker.partition_of(&format!("acme/plant1/dev{device}/temp"))).collect()
}

fn subscriber() -> Subscriber {
    Subscriber { mailbox: Arc::default(), number: 1 }
}

async fn publish(node: &Topics, payload: &[u8], retain: bool) -> Result<(), TopicsError> {
    node.publish("", &Outgoing { topic: "acme/plant1/dev7/temp", payload, retain, ..Outgoing::default() })
        .await
}

async fn assert_refused(node: &Arc<Topics>, ignore_stored: bool, reason: &str) {
    let error = node.change_rule(plant(Some(3)), ignore_stored).await.unwrap_err().to_string();
    assert!(error.contains(reason), "{error}");
    assert_eq!(node.opened().unwrap().placement.refresh().stored, RulesSetting::default());
}

#[tokio::test(start_paused = true)]
async fn a_rule_spreads_a_tree_on_all_nodes_until_it_is_removed() {
    let (hub, [one, two]) = cluster();
    let before = partitions(&two);
    let wide = subscriber();
    let narrow = subscriber();
    assert_eq!(BTreeSet::from_iter(&before).len(), 1);
    let broker = two.opened().unwrap();
    broker.subscribe("#", &wide).await.unwrap();
    one.change_rule(plant(Some(3)), false).await.unwrap();
    sleep(SETTLE_DELAY).await;
    assert_eq!((BTreeSet::from_iter(partitions(&one)).len(), partitions(&one)), (4, partitions(&two)));

    assert_eq!(broker.subscribe("acme/plant1/dev7/#", &narrow).await.unwrap().len(), 1);
    publish(&one, b"21", false).await.unwrap();
    sleep(SETTLE_DELAY).await;
    assert!(wide.mailbox.take().is_some() && narrow.mailbox.take().is_some());

    hub.advance(2 * QUIET_MS);
    assert!(one.change_rule(plant(None), true).await.is_err());
    broker.unsubscribe("acme/plant1/dev7/#", &narrow);
    one.change_rule(plant(None), true).await.unwrap();
    assert_eq!(partitions(&one), before);
}

#[tokio::test(start_paused = true)]
async fn whatever_depends_on_the_old_placement_is_named() {
    let (hub, [one, two]) = cluster();
    let broker = two.opened().unwrap();
    let listener = subscriber();
    broker.subscribe("acme/plant1/+/temp", &listener).await.unwrap();
    assert_refused(&one, true, "node 2 is subscribed to \"acme/plant1/+/temp\"").await;
    broker.unsubscribe("acme/plant1/+/temp", &listener);

    let will = Outgoing { topic: "acme/plant1/dev7", ..Outgoing::default() }.batch(TimestampMs(1)).unwrap();
    let will = Some(WillRow { batch: will, ..WillRow::default() });
    let opening = OpenRequest { client: "pump".to_owned(), expiry_secs: 60, will, ..OpenRequest::default() };
    let Opened { mut session, mut journal, .. } =
        broker.sessions.open(&opening, &Rights::all(), &ConnectionPlace::default(), || true).await.unwrap();
    assert_refused(&one, true, "\"pump\" has a will").await;
    session.row.will = None;
    session.row.subscriptions =
        vec![SubscriptionRow { filter: "acme/plant1/#".to_owned(), ..Default::default() }];
    broker.sessions.save(&mut session, &mut journal).await.unwrap();
    assert_refused(&one, true, "the session of \"pump\"").await;
    session.row.subscriptions.clear();
    broker.sessions.save(&mut session, &mut journal).await.unwrap();

    publish(&one, b"21", true).await.unwrap();
    assert_refused(&one, true, "stop its publishers").await;
    hub.advance(2 * QUIET_MS);
    assert_refused(&one, true, "has a retained message").await;
    publish(&one, b"", true).await.unwrap();
    hub.advance(2 * QUIET_MS);
    assert_refused(&one, false, "--ignore-stored").await;

    hub.link(1, 2, false);
    assert_refused(&one, true, "node 2 doesn't").await;
    hub.link(1, 2, true);
    one.change_rule(plant(Some(3)), true).await.unwrap();
}

/// This is the state of a node that hears of the new rule late, and of all nodes when the one that began the change has died.
#[tokio::test(start_paused = true)]
async fn a_closed_prefix_takes_nothing_until_the_change_is_cancelled() {
    let (hub, [one, _]) = cluster();
    let broker = one.opened().unwrap();
    let before = partitions(&one);
    hub.put(SETTING, RulesSetting { change: Some(plant(Some(3))), ..RulesSetting::default() }.encode());
    sleep(SETTLE_DELAY).await;
    assert!(publish(&one, b"21", false).await.is_err());
    assert!(broker.subscribe("acme/plant1/dev7/#", &subscriber()).await.is_err());
    assert_eq!(broker.subscriptions(), 0);
    for unaffected in ["#", "acme/+/dev7/temp", "acme/plant2/#"] {
        broker.subscribe(unaffected, &subscriber()).await.unwrap();
    }
    sleep(Duration::from_secs(60)).await;
    publish(&one, b"21", false).await.unwrap();
    assert_eq!(partitions(&one), before);
}

#[test]
fn the_stored_form_is_pinned() {
    let stored = RulesSetting {
        rules: [("a".to_owned(), 4)].into(),
        change: Some(plant(None)),
        changes: 1,
        changed_ms: 2,
    };
    assert_eq!(
        stored.encode(),
        r#"{"rules":{"a":4},"change":{"prefix":"acme/plant1","levels":null},"changes":1,"changed_ms":2}"#
    );
}
