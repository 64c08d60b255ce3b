//! Messages that one side doesn't accept are accounted for, and don't block other messages.

use fleetline_batch::limits::BATCH_BYTES_MAX;
use fleetline_delivery::owners::{Batch, Destination, Owner};
use fleetline_delivery::{Delivery, DeliveryOptions};
use fleetline_runtime::{Codec, Service, Table, losses};
use tokio::time::Instant;

use super::*;
use crate::bridges::context::importing_client;
use crate::bridges::exporter::BridgeOwner;
use crate::bridges::link::{Answer, Link, output_of};

/// Longer than the longest pause between two attempts.
const RUN_TIME: Duration = Duration::from_secs(150);

impl World {
    /// Runs the bridge, and reconnects it as often as needed. Returns the payloads that the remote broker has accepted.
    async fn run(&mut self) -> Vec<String> {
        let mut exports = match self.exports.take() {
            Some(exports) => exports,
            None => self.open_exports().await,
        };
        let end = Instant::now() + RUN_TIME;
        while Instant::now() < end {
            exports = self.run_connection(exports, end - Instant::now()).await.0;
            sleep(Duration::from_millis(200)).await;
        }
        self.exports = Some(exports);
        std::mem::take(&mut self.remote.received)
    }

    /// The number of waiting messages and dead letters.
    async fn parked(&self) -> usize {
        let table = Table::new("route/parked/", Codec::RAW);
        let scan = table.scan(&*self.context.documents.devices, PartitionId::of_topics(0), "bridge:cloud/");
        scan.all().await.unwrap().len()
    }

    async fn owner(&self) -> BridgeOwner {
        let exports = self.open_exports().await;
        let (link, _requests) = Link::new(self.context.documents.devices.clone());
        let cursor = &exports.feeds[0].cursor;
        BridgeOwner {
            context: self.context.clone(),
            name: NAME.to_owned(),
            setting: Arc::new(self.setting.clone()),
            client: importing_client(NAME),
            partition: cursor.partition(),
            row: cursor.store.document.clone(),
            outlet: exports.outbox.outlet(link),
        }
    }

    fn issues(&self) -> Vec<String> {
        let delivery = Delivery::new(self.hub.node(1), DeliveryOptions::default());
        delivery.add_owners(self.topics.bridge_owners());
        delivery.health_issues().into_iter().map(|issue| issue.id).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn a_refused_message_blocks_neither_other_topics_nor_its_own_topic() {
    for fault in [Fault::Code(reason::PACKET_TOO_LARGE), Fault::Code(reason::NOT_AUTHORIZED), Fault::Close] {
        for refused_topic in ["camera", "meter"] {
            let mut world = World::new().await;
            world.configure(&["#"], &[]).await;
            world.remote.fault = Some(("odd", fault));
            for (topic, payload) in [("meter", "1"), (refused_topic, "odd"), ("meter", "2"), ("meter", "3")] {
                world.publish(topic, payload, false).await;
            }
            let mut received = world.run().await;
            if fault == Fault::Close {
                // A PUBACK can be lost with its connection.
                received.sort();
                received.dedup();
            }
            assert_eq!(received, ["1", "2", "3"], "{fault:?} {refused_topic}");
            assert_eq!(world.parked().await, 1, "{fault:?} {refused_topic}");

            world.remote.fault = None;
            assert_eq!(world.run().await, ["odd"], "{fault:?} {refused_topic}");
            assert_eq!(world.parked().await, 0, "{fault:?} {refused_topic}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn messages_stay_in_the_log_while_all_are_refused() {
    let mut world = World::new().await;
    world.configure(&["#"], &[]).await;
    world.remote.fault = Some(("", Fault::Code(reason::NOT_AUTHORIZED)));
    for number in 0..30 {
        world.publish(["a", "b"][number % 2], &number.to_string(), true).await;
    }
    assert!(world.run().await.is_empty());
    assert_eq!((world.parked().await, world.issues()), (0, vec!["endpoint-failing".to_owned()]));

    world.remote.fault = None;
    assert_eq!(BTreeSet::from_iter(world.run().await).len(), 30);
    world.assert_both_retain(&[("a", "28"), ("b", "29")]).await;
    assert_eq!((world.parked().await, world.issues().len()), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn exports_respect_the_limits_of_the_remote_broker() {
    let mut world = World::new().await;
    world.configure(&["#"], &["plant/#"]).await;
    let limited =
        RemoteLimits { qos: QoS::AtMostOnce, retains: false, has_wildcards: false, ..RemoteLimits::DEFAULT };
    world.remote.broker_limits = Some(RemoteLimits { window: 2, bytes_max: 100, ..limited });
    world.publish("meter", "1", true).await;
    world.publish("camera", &"x".repeat(100), false).await;
    for payload in ["2", "3", "4"] {
        world.publish("meter", payload, false).await;
    }
    assert_eq!(world.run().await, ["1", "2", "3", "4"]);
    assert_eq!((world.parked().await, world.issues()), (1, vec!["dead-letters".to_owned()]));
    assert_eq!((world.remote.filters.len(), world.context.outages.refused_filter.reported().len()), (0, 1));
}

#[tokio::test(start_paused = true)]
async fn a_late_export_does_not_replace_a_newer_retained_message() {
    let mut world = World::new().await;
    world.configure(&["#"], &[]).await;
    world.remote.fault = Some(("odd", Fault::Code(reason::UNSPECIFIED_ERROR)));
    world.publish("valve", "odd", true).await;
    world.publish("valve", "closed", true).await;
    assert_eq!(world.run().await, ["closed"]);

    world.remote.fault = None;
    assert!(world.run().await.contains(&"odd".to_owned()));
    world.assert_both_retain(&[("valve", "closed")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_remote_copy_does_not_replace_a_parked_retained_message() {
    let mut world = World::new().await;
    world.configure(&["#"], &["site/1/#"]).await;
    world.publish("site/1/valve", "open", true).await;
    world.connect().await;

    world.remote.fault = Some(("closed", Fault::Code(reason::NOT_AUTHORIZED)));
    world.publish("site/1/valve", "closed", true).await;
    world.publish("meter", "1", false).await;
    world.configure(&["#"], &["site/#"]).await;
    assert_eq!(world.run().await, ["1"]);
    world.remote.fault = None;
    world.run().await;
    world.assert_both_retain(&[("site/1/valve", "closed")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_remote_copy_does_not_undo_a_parked_deletion() {
    let mut world = World::new().await;
    world.configure(&["#"], &["site/1/#"]).await;
    world.publish("site/1/valve", "open", true).await;
    world.connect().await;

    world.remote.fault = Some(("site/1/valve", Fault::Code(reason::NOT_AUTHORIZED)));
    world.publish("site/1/valve", "", true).await;
    world.publish("meter", "1", false).await;
    world.configure(&["#"], &["site/#"]).await;
    assert_eq!(world.run().await, ["1"]);
    world.remote.fault = None;
    world.run().await;
    world.assert_both_retain(&[]).await;
}

#[tokio::test(start_paused = true)]
async fn a_refused_retained_message_from_before_the_bridge_is_retried() {
    let mut world = World::new().await;
    world.publish("secret", "odd", true).await;
    world.publish("valve", "open", true).await;
    world.configure(&["#"], &[]).await;
    world.remote.fault = Some(("odd", Fault::Code(reason::NOT_AUTHORIZED)));
    world.publish("meter", "1", false).await;
    assert_eq!(world.run().await, ["1", "open"]);
    assert_eq!(world.issues(), ["endpoint-senders-waiting"]);

    world.remote.fault = None;
    world.run().await;
    world.assert_both_retain(&[("secret", "odd"), ("valve", "open")]).await;
}

#[tokio::test(start_paused = true)]
async fn unusual_imports_are_stored_or_counted_as_lost() {
    let mut world = World::new().await;
    world.configure(&[], &["#"]).await;
    let (many, large) = (vec![("name", "value"); 300], vec![0_u8; BATCH_BYTES_MAX]);
    let none = PublishProperties::default();
    let imports: [(&str, &[u8], PublishProperties<'_>); 5] = [
        ("a", b"many", PublishProperties { user_properties: many.as_slice().into(), ..none }),
        ("a", b"reply", PublishProperties { response_topic: Some("replies/#"), ..none }),
        ("a/#", b"wildcard", none),
        ("a", &large, none),
        ("a", b"last", none),
    ];
    for (topic, payload, properties) in imports {
        let (qos, packet_id) = (QoS::AtLeastOnce, PacketId::new(1));
        let publish = Publish { qos, packet_id, topic, payload, properties, ..Publish::default() };
        encode::publish(&mut world.remote.packets, Version::V5, &publish).unwrap();
    }
    world.connect().await;
    let stored = world.hub.records_in(PartitionId::of_topics(0)).into_iter().map(|record| record.body);
    assert_eq!(stored.collect::<Vec<_>>(), ["many", "reply", "last"]);
    assert_eq!(world.remote.acknowledged, 5);
    let lost = losses::unacknowledged(&*world.context.documents.devices).await.unwrap();
    assert_eq!(Vec::from_iter(lost), [("bridge:cloud".to_owned(), 2)]);
}

#[tokio::test(start_paused = true)]
async fn the_backlog_of_a_topic_can_be_read_after_its_filter_is_replaced() {
    let mut world = World::new().await;
    world.configure(&["site/+"], &[]).await;
    world.publish("site/meter", "1", false).await;
    world.connect().await;
    world.configure(&["site/#"], &[]).await;

    let owner = world.owner().await;
    assert_eq!(owner.outputs_from(Offset(0), Duration::ZERO).await.unwrap().outputs.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_message_of_the_log_is_late_after_a_later_waiting_message() {
    let world = World::new().await;
    let (link, mut requests) = Link::new(world.context.documents.devices.clone());
    let partition = PartitionId::of_topics(0);
    for (offset, is_parked, is_late) in [(9, true, true), (8, false, true), (10, false, false)] {
        let message = retained_deletions::deletion("valve", Offset(offset), world.context.now()).unwrap();
        let outputs = [output_of(partition, &message)];
        let batch = Batch { is_resend: is_parked, is_parked, ..Batch::new(partition, &outputs) };
        let answering = async {
            let request = requests.recv().await.unwrap();
            assert_eq!(request.exports[0].is_late, is_late, "{offset}");
            request.reply.send(vec![Answer::Accepted]).unwrap();
        };
        tokio::join!(biased; link.deliver(batch), answering).0.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_refused_message_is_parked_while_other_topics_continue() {
    for (is_too_large, is_in_log) in [(false, true), (true, true), (true, false)] {
        let mut world = World::new().await;
        if is_too_large {
            world.remote.broker_limits = Some(RemoteLimits { bytes_max: 100, ..RemoteLimits::DEFAULT });
        } else {
            world.remote.fault = Some(("odd", Fault::Code(reason::NOT_AUTHORIZED)));
        }
        if is_in_log {
            world.configure(&["#"], &[]).await;
        }
        world.publish("camera", &"odd".repeat(50), !is_in_log).await;
        world.configure(&["#"], &[]).await;
        world.publish("meter", "1", false).await;
        let mut received = world.run().await;
        world.publish("meter", "2", false).await;
        received.extend(world.run().await);
        received.sort();
        received.dedup();
        assert_eq!(received, ["1", "2"], "{is_too_large} {is_in_log}");
        assert_eq!(world.parked().await, 1, "{is_too_large} {is_in_log}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_backlog_keeps_its_retained_message_beyond_retention() {
    let mut world = World::new().await;
    world.configure(&["#"], &[]).await;
    for (topic, payload) in [("valve", "open"), ("valve", "closed"), ("lamp", "on"), ("meter", "1")] {
        world.publish(topic, payload, true).await;
    }
    world.hub.trim(PartitionId::of_topics(0).0, 3);

    let owner = world.owner().await;
    let senders = |_: Offset| vec!["meter".to_owned(), "valve".to_owned()];
    for (from, expected, next) in [(0, 1, 3), (3, 3, 4)] {
        let page = owner.backlog_from(Offset(from), &senders).await.unwrap();
        let offsets: Vec<u64> = page.outputs.iter().map(|output| output.message.offset.0).collect();
        assert_eq!((offsets, page.next.0), (vec![expected], next));
    }
}

#[tokio::test(start_paused = true)]
async fn a_backlog_keeps_its_deletion_beyond_retention() {
    let mut world = World::new().await;
    world.configure(&["#"], &[]).await;
    for (topic, payload) in [("valve", "open"), ("valve", ""), ("lamp", ""), ("meter", "1")] {
        world.publish(topic, payload, true).await;
    }
    world.connect().await;
    let (devices, partition) = (&*world.context.documents.devices, PartitionId::of_topics(0));
    let owner = world.owner().await;
    let backlog = json!({ "sender": "valve", "offset": 0, "index": 0, "end": 2, "messages": 2 });
    let table = Table::new("route/backlog/", Codec::RAW);
    table.upsert(devices, partition, "bridge:cloud/valve", &backlog.to_string().into()).await.unwrap();
    world.trim(3).await;

    let senders = |_: Offset| vec!["lamp".to_owned(), "valve".to_owned()];
    let page = owner.backlog_from(Offset(0), &senders).await.unwrap();
    let found: Vec<(&[u8], u64)> =
        page.outputs.iter().map(|output| (&output.message.key()[..], output.message.offset.0)).collect();
    assert_eq!(found, [(&b"valve"[..], 1)]);
}

#[tokio::test(start_paused = true)]
async fn a_deletion_outlasts_retention_while_all_exports_are_refused() {
    let mut world = World::new().await;
    world.configure(&["#"], &[]).await;
    world.publish("valve", "open", true).await;
    world.run().await;

    world.remote.fault = Some(("", Fault::Code(reason::NOT_AUTHORIZED)));
    world.publish("valve", "", true).await;
    world.run().await;
    world.publish("meter", "1", false).await;
    world.trim(2).await;
    world.remote.fault = None;
    world.run().await;
    world.assert_both_retain(&[]).await;
}

#[tokio::test(start_paused = true)]
async fn the_last_exports_before_an_outage_are_no_loss_after_a_restart() {
    let mut world = World::new().await;
    world.configure(&["#"], &[]).await;
    world.connect().await;
    // The connection ends within the interval of the cursor's saves.
    let (topics, exports) = (world.topics.clone(), world.open_exports().await);
    let publishing = async {
        for payload in ["1", "2", "end"] {
            sleep(Duration::from_millis(10)).await;
            let message =
                Outgoing { topic: "meter", qos: 1, payload: payload.as_bytes(), ..Outgoing::default() };
            topics.publish("", &message).await.unwrap();
        }
    };
    world.remote.fault = Some(("end", Fault::Close));
    let ((exports, error), ()) = tokio::join!(world.run_connection(exports, CONNECTION_TIME), publishing);
    assert!(error.is_some());
    drop(exports);

    world.remote.fault = None;
    world.publish("meter", "3", false).await;
    world.trim(3).await;
    assert_eq!(world.connect().await, ["1", "2", "3"]);
    let lost = losses::unacknowledged(&*world.context.documents.devices).await.unwrap();
    assert_eq!(Vec::from_iter(lost), [("bridge:cloud".to_owned(), 1)]);
}
