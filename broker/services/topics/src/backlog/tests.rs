//! Backlogs on the hub in memory, with stored sessions and without connections.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_devices::ConnectionPlace;
use fleetline_hub::devices::connections::Connections;
use fleetline_hub::devices::hub::LeaseState;
use fleetline_hub::memory::{Fate, MemoryHub, MemoryOptions};
use fleetline_hub::stream::HubError;
use fleetline_iothub::bag::SystemProperty;
use fleetline_runtime::{Codec, Table};
use fleetline_topics::message::{Outgoing, property};
use fleetline_topics::partitioning::PARTITIONS_SETTING;
use fleetline_types::{Offset, PartitionId, TimestampMs};
use prost::Message as _;
use serde_json::{Value, json};

use super::limit_warnings::{ends_of_logs, forecast};
use super::rows::{CheckedRow, Owner, PART_BYTES, QUEUES, Queue, Queued};
use super::telemetry::{FORCED_COPY_TIME, WAIT_MAX, WATCHED_MIN_MS};
use super::trim::{ReviewHistory, review};
use crate::broker::Broker;
use crate::clients::rows::ClientRow;
use crate::delivery::tail::Subscriber;
use crate::documents::DOCUMENTS;
use crate::http::sessions::Listing;
use crate::positions::{CursorRow, PositionRow};
use crate::service::{Topics, TopicsOptions};
use crate::sessions::rows::{Extension, SESSION, SessionRow, SubscriptionRow, encode};
use crate::sessions::{InFlightRow, NEVER_EXPIRES, ScopeRow, WithheldRow};
use crate::shared_subscriptions::rows::{SHARES, ShareRow};
use crate::topic_rules::placement::Change;

const PARTITION: PartitionId = PartitionId(PartitionId::TOPICS);
const OF_DEVICES: PartitionId = PartitionId(0);
const TELEMETRY: &str = "$hub/devices/#";
const SESSIONS: Table<Bytes> = Table::new(SESSION, Codec::RAW);
const NO_ISSUES: [&str; 0] = [];

struct World {
    hub: Arc<MemoryHub>,
    topics: Arc<Topics>,
}

fn at(next: u64) -> Vec<CursorRow> {
    vec![CursorRow { partition: PARTITION.0, next, done: Vec::new() }]
}

/// An offline session that has subscribed at offset 0, and continues at `next`.
fn session(filters: &[&str], next: u64) -> SessionRow {
    let subscription = |filter: &&str| SubscriptionRow {
        filter: (*filter).to_owned(),
        qos: 1,
        since: if filter.starts_with('$') { Vec::new() } else { at(0) },
        ..SubscriptionRow::default()
    };
    let subscriptions = filters.iter().map(subscription).collect();
    SessionRow { expiry_secs: NEVER_EXPIRES, subscriptions, cursors: at(next), ..SessionRow::default() }
}

/// An offline session that has subscribed to all telemetry, and continues at `next`.
fn telemetry_session(next: u64) -> SessionRow {
    let cursors = vec![CursorRow { partition: OF_DEVICES.0, next, done: Vec::new() }];
    let mut row = session(&[TELEMETRY], 0);
    row.subscriptions[0].since.clone_from(&cursors);
    SessionRow { cursors, ..row }
}

impl World {
    fn new(limits: &str) -> World {
        let hub = MemoryHub::new(MemoryOptions { partitions: 1, topics: 1, ..MemoryOptions::default() });
        hub.put(PARTITIONS_SETTING, "1".to_owned());
        hub.put("mqtt", limits.to_owned());
        World::on(hub)
    }

    fn on(hub: Arc<MemoryHub>) -> World {
        World { topics: Topics::new(hub.node(1), Connections::new(1), TopicsOptions::default()), hub }
    }

    fn without_lease() -> World {
        let hub = World::new("{}").hub;
        let node = hub.node(1);
        node.set_lease(LeaseState::Lost);
        World { topics: Topics::new(node, Connections::new(1), TopicsOptions::default()), hub }
    }

    fn broker(&self) -> &Broker {
        self.topics.opened().unwrap()
    }

    async fn put(&self, client: &str, row: &SessionRow) {
        let value = encode(row, &Extension { login_is_identity: true, ..Extension::default() });
        SESSIONS.upsert(&*self.broker().devices, PARTITION, client, &value).await.unwrap();
    }

    fn store(&self, message: Outgoing<'_>) {
        self.hub.store(PARTITION, message.batch(TimestampMs(1)).unwrap()).unwrap();
    }

    fn publish(&self, topic: &str, count: usize) {
        (0..count).for_each(|_| self.store(Outgoing { topic, qos: 1, ..Outgoing::default() }));
    }

    fn send_telemetry(&self, payload: &[u8], count: usize) {
        let system: [(u8, &[u8]); 1] = [(SystemProperty::ConnectionDeviceId.number(), b"pump")];
        // The flag of QoS 1 is also that of telemetry.
        let record = Outgoing { topic: "pump", qos: 1, system: &system, payload, ..Outgoing::default() };
        for _ in 0..count {
            self.hub.store(OF_DEVICES, record.batch(TimestampMs(1)).unwrap()).unwrap();
        }
    }

    /// Deletes the telemetry before `end`, as a node's retention does. `false`: the trim has to wait.
    async fn trim_telemetry(&self, end: u64) -> bool {
        let due = [(OF_DEVICES, self.hub.streams(OF_DEVICES).head().unwrap().start..Offset(end))];
        let is_ready = !self.topics.may_telemetry_wait(OF_DEVICES, Offset(end)).await
            || self.topics.before_telemetry_trim(&due).await == [OF_DEVICES];
        if is_ready {
            self.hub.trim(OF_DEVICES.0, end);
        }
        is_ready
    }

    /// Stores one more message, and returns the offsets before it.
    fn due(&self) -> Range<Offset> {
        self.publish("other", 1);
        let head = self.hub.streams(PARTITION).head().unwrap();
        head.start..Offset(head.next.0 - 1)
    }

    async fn keep(&self, due: Range<Offset>) {
        assert_eq!(self.topics.before_trim(&[(PARTITION, due)]).await, [PARTITION]);
    }

    async fn trim(&self) {
        let due = self.due();
        self.keep(due.clone()).await;
        self.hub.trim(1, due.end.0);
    }

    /// The offsets of a session's backlog from its cursor on, and whether its reader reports a loss.
    async fn backlog(&self, client: &str) -> (Vec<u64>, bool) {
        let stored = self.broker().sessions.find(client).await.unwrap().unwrap();
        let start = self.hub.streams(PARTITION).head().unwrap().start;
        let mut at = Offset(stored.row.cursors[0].next);
        let (mut offsets, mut has_lost) = (Vec::new(), false);
        while at < start {
            let (page, is_lost) = self.broker().read_backlog(client, PARTITION, at..start).await.unwrap();
            offsets.extend(page.messages.iter().map(|message| message.offset.0));
            has_lost |= is_lost;
            at = page.next;
        }
        (offsets, has_lost)
    }

    /// Reviews the backlogs, and returns the IDs of the health issues.
    async fn issues(&self) -> Vec<String> {
        self.issues_after(&mut ReviewHistory::default()).await
    }

    async fn issues_after(&self, history: &mut ReviewHistory) -> Vec<String> {
        let found = review(&self.broker().backlogs, PARTITION, history).await.unwrap();
        found.into_iter().map(|issue| issue.id).collect()
    }

    /// The IDs of the warnings that include the messages in the log.
    async fn warnings(&self) -> Vec<String> {
        let backlogs = &self.broker().backlogs;
        let found = forecast(backlogs, &ends_of_logs(backlogs).await).await.unwrap();
        found.into_values().flatten().map(|issue| issue.id).collect()
    }

    /// Reviews the backlogs, and returns the number of copies.
    async fn copies(&self) -> u64 {
        self.issues().await;
        self.broker().backlogs.usage(PARTITION).await.unwrap().messages
    }

    /// One field of each row of `mqtt sessions`.
    async fn listed(&self, field: &str) -> Value {
        let text = Listing::new("").next_piece(self.broker()).await.unwrap();
        let rows: Vec<Value> = serde_json::from_slice(&text).unwrap();
        rows.iter().map(|row| row[field].clone()).collect()
    }
}

#[test]
fn the_stored_forms_are_pinned() {
    let messages =
        vec![Queued { offset: 5, expires_ms: 0, filter: 2 }, Queued { offset: 7, expires_ms: 9, filter: 0 }];
    let queue = Queue { owner: Owner::Share("a".into()), messages, lost_before: 9 };
    let [queue_sample, checked_sample] = [0, 1].map(|at| super::samples::DOCUMENTS[at].1.as_bytes());
    assert_eq!(queue.encode(), queue_sample);
    assert_eq!(queue.owner.key(), "sca978112ca1bbdcafac231b39a23dc4d");
    assert_eq!(Queue::decode(queue.encode()), Ok(queue));
    let checked = CheckedRow { from: 1, to: 2, has_gap: true, subscribed_ms: 3 };
    assert_eq!(checked.encode_to_vec(), checked_sample);
}

#[tokio::test(start_paused = true)]
async fn a_message_is_copied_once_and_kept_until_all_sessions_have_received_it() {
    let world = World::new("{}");
    world.put("a", &session(&["orders/#", "orders/new"], 0)).await;
    world.put("b", &session(&["orders/+"], 1)).await;
    world.put("idle", &session(&["quiet"], 0)).await;
    world.publish("orders/new", 3);
    world.store(Outgoing { topic: "orders/new", qos: 0, ..Outgoing::default() });
    // An earlier leader has done the same work, and failed before its trim.
    world.keep(Offset(0)..Offset(2)).await;
    world.trim().await;
    world.trim().await;
    assert_eq!(world.backlog("a").await, (vec![0, 1, 2], false));
    assert_eq!(world.backlog("b").await, (vec![1, 2], false));
    assert_eq!(world.backlog("idle").await, (vec![], false));
    assert_eq!(world.issues().await, NO_ISSUES);
    assert_eq!(world.copies().await, 3);

    let open = InFlightRow { id: 1, partition: PARTITION.0, offset: 0, ..InFlightRow::default() };
    world.put("a", &SessionRow { open: vec![open], ..session(&[], 9) }).await;
    assert_eq!(world.copies().await, 3);
    world.broker().sessions.delete("b").await.unwrap();
    assert_eq!(world.copies().await, 1);
    assert!(world.broker().read_one(PARTITION, Offset(0)).await.unwrap().is_some());
    assert!(matches!(world.broker().read_one(PARTITION, Offset(1)).await, Err(HubError::OffsetGone { .. })));
    world.put("a", &session(&["orders/#"], 9)).await;
    assert_eq!(world.copies().await, 0);
    assert_eq!(world.broker().backlogs.usage(PARTITION).await.unwrap().documents, 2, "no queue is left");
}

#[tokio::test(start_paused = true)]
async fn the_queues_of_many_sessions_share_log_entries() {
    let world = World::new("{}");
    for number in 0..300 {
        world.put(&number.to_string(), &session(&["notice"], 0)).await;
    }
    world.publish("notice", 1);
    let due = world.due();
    let before = *world.hub.steps.borrow();
    world.keep(due.clone()).await;
    let entries = *world.hub.steps.borrow() - before;
    assert!(entries < 30, "{entries}");
    world.hub.trim(1, due.end.0);
    for client in ["0", "150", "299"] {
        assert_eq!(world.backlog(client).await, (vec![0], false));
    }
}

#[tokio::test(start_paused = true)]
async fn a_queue_that_changes_during_the_copying_gets_its_messages() {
    let world = World::new("{}");
    world.put("pump", &session(&["orders"], 0)).await;
    world.publish("orders", 1);
    // The first write has the copy, and the second has the queue.
    world.hub.asks.next(Fate::done());
    let held = world.hub.asks.hold(Fate::done());
    let interfering = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let queue = Queue::new(Owner::Session("pump".into()));
        QUEUES.upsert(&*world.broker().devices, PARTITION, &queue.owner.key(), &queue).await.unwrap();
        drop(held);
    };
    tokio::join!(biased; world.trim(), interfering);
    assert_eq!(world.backlog("pump").await, (vec![0], false));
}

#[tokio::test(start_paused = true)]
async fn health_warns_before_the_limit_and_reports_a_loss_until_the_client_returns() {
    let world = World::new(r#"{"maxQueuedMessages":5}"#);
    world.put("pump", &session(&["orders"], 0)).await;
    world.put("valve", &session(&["valve"], 0)).await;
    world.publish("orders", 4);
    world.trim().await;
    assert_eq!(world.issues().await, ["mqtt-backlog-limit"]);
    world.publish("orders", 3);
    world.publish("valve", 1);
    world.trim().await;
    assert_eq!(world.issues().await, ["mqtt-backlog-lost"]);
    assert_eq!(world.listed("lostMessages").await, json!([true, false]));
    assert_eq!(world.backlog("pump").await, (vec![0, 1, 2, 3, 5], true));
    assert_eq!(world.backlog("valve").await, (vec![8], false));
    world.put("pump", &session(&["orders"], 10)).await;
    assert_eq!(world.issues().await, NO_ISSUES);
}

#[tokio::test(start_paused = true)]
async fn the_warning_counts_the_copies_and_the_messages_in_the_log() {
    let world = World::new(r#"{"maxQueuedMessages":5}"#);
    world.put("pump", &session(&["orders"], 0)).await;
    world.put("fast", &SessionRow { owner: Some(ConnectionPlace::default()), ..session(&["news"], 0) }).await;
    world.publish("orders", 2);
    world.trim().await;
    world.publish("news", 9);
    world.publish("orders", 1);
    assert_eq!(world.warnings().await, NO_ISSUES);
    world.publish("orders", 1);
    assert_eq!(world.warnings().await, ["mqtt-backlog-limit"]);
    world.put("pump", &session(&["orders"], 14)).await;
    assert_eq!(world.warnings().await, NO_ISSUES);
}

#[tokio::test(start_paused = true)]
async fn the_byte_warning_counts_each_message_in_the_log_once() {
    let world = World::new(r#"{"maxQueuedBytes":100000}"#);
    for client in ["a", "b"] {
        world.put(client, &session(&["firmware"], 0)).await;
    }
    let payload = vec![7; 45_000];
    let message = Outgoing { topic: "firmware", qos: 1, payload: &payload, ..Outgoing::default() };
    world.store(message);
    assert_eq!(world.warnings().await, NO_ISSUES);
    world.store(message);
    assert_eq!(world.warnings().await, ["mqtt-backlog-bytes"]);
}

/// A session is saved only every few seconds, so a fast client seems to be behind.
#[tokio::test(start_paused = true)]
async fn a_connected_client_causes_no_health_issue() {
    let world = World::new(r#"{"maxQueuedMessages":1}"#);
    world.put("fast", &SessionRow { owner: Some(ConnectionPlace::default()), ..session(&["a"], 0) }).await;
    world.publish("a", 3);
    world.trim().await;
    assert_eq!(world.issues().await, NO_ISSUES);
    world.put("fast", &session(&["a"], 3)).await;
    assert_eq!(world.issues().await, NO_ISSUES);
    assert_eq!(world.copies().await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_connected_client_that_stays_behind_is_reported() {
    let world = World::new(r#"{"maxQueuedMessages":1}"#);
    let connected = |next| SessionRow { owner: Some(ConnectionPlace::default()), ..session(&["a"], next) };
    let mut history = ReviewHistory::default();
    world.put("slow", &connected(0)).await;
    world.publish("a", 1);
    world.trim().await;
    assert_eq!(world.issues_after(&mut history).await, NO_ISSUES);
    assert_eq!(world.issues_after(&mut history).await, ["mqtt-backlog-limit"]);
    world.publish("a", 1);
    world.trim().await;
    assert_eq!(world.issues_after(&mut history).await, ["mqtt-backlog-lost"]);
    world.put("slow", &connected(3)).await;
    assert_eq!(world.issues_after(&mut history).await, NO_ISSUES);
}

/// A node that was frozen finds the next offset of its tail deleted. Its subscribers must not move past their backlogs.
#[tokio::test(start_paused = true)]
async fn a_tail_behind_retention_sends_its_subscribers_to_their_backlogs() {
    let world = World::new("{}");
    let subscriber = Subscriber { mailbox: Arc::default(), number: 1 };
    world.broker().subscribe("orders/#", &subscriber).await.unwrap();
    // The tail doesn't run before the next `await`.
    world.publish("orders/new", 3);
    world.hub.trim(1, 2);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(subscriber.mailbox.behind(), Some((PARTITION, Offset(0))));
    assert_eq!(world.broker().position(PARTITION, &subscriber.mailbox), Some(Offset(0)));
}

#[tokio::test(start_paused = true)]
async fn a_copy_prevents_the_change_of_its_topic_rule() {
    let world = World::new("{}");
    world.put("archive", &session(&["#"], 0)).await;
    world.publish("acme/plant1/pump", 1);
    world.trim().await;
    let change = Change { prefix: "acme/plant1".to_owned(), levels: Some(3) };
    let error = world.broker().change_rule(change, false).await.unwrap_err().to_string();
    assert!(error.contains("waits for a session"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn telemetry_is_stored_once_and_within_the_limits() {
    let world = World::new(r#"{"maxQueuedMessages":2}"#);
    let backlogs = &world.broker().backlogs;
    let issues = async || -> Vec<String> {
        let found = review(backlogs, OF_DEVICES, &mut ReviewHistory::default()).await.unwrap();
        found.into_iter().map(|issue| issue.id).collect()
    };
    world.broker().keep_telemetry_for(&[TELEMETRY]).await;
    world.put("a", &telemetry_session(0)).await;
    world.put("b", &telemetry_session(1)).await;
    // This is larger than any other document of a device partition.
    let payload = vec![7; 100 << 10];
    world.send_telemetry(&payload, 4);
    assert!(world.trim_telemetry(3).await);
    assert_eq!(issues().await, ["mqtt-backlog-lost", "mqtt-backlog-limit"]);
    assert_eq!(backlogs.usage(OF_DEVICES).await.unwrap().messages, 3);
    assert_eq!(world.listed("behind").await, json!([3, 3]));
    assert_eq!(world.listed("lostMessages").await, json!([true, false]));
    let (page, has_lost) = world.broker().read_backlog("b", OF_DEVICES, Offset(1)..Offset(3)).await.unwrap();
    assert_eq!((page.messages.len(), has_lost), (2, false));
    let kept = world.broker().read_one(OF_DEVICES, Offset(0)).await.unwrap().unwrap();
    assert!(kept.topic() == "$hub/devices/pump/messages" && kept.payload()[..] == payload[..]);
    assert_eq!(world.issues().await, NO_ISSUES);

    world.put("a", &telemetry_session(4)).await;
    world.put("b", &telemetry_session(4)).await;
    assert_eq!(issues().await, NO_ISSUES);
    assert_eq!(backlogs.usage(OF_DEVICES).await.unwrap().messages, 0);
}

#[tokio::test(start_paused = true)]
async fn a_device_partition_reads_sessions_only_if_a_subscriber_may_need_its_records() {
    let world = World::new("{}");
    let may_wait = async |end| world.topics.may_telemetry_wait(OF_DEVICES, Offset(end)).await;
    world.broker().keep_telemetry_for(&["#"]).await;
    world.send_telemetry(b"x", 9);
    assert!(!may_wait(1).await);

    world.broker().keep_telemetry_for(&[TELEMETRY]).await;
    world.put("archive", &telemetry_session(4)).await;
    assert!(world.trim_telemetry(1).await);
    assert_eq!([may_wait(4).await, may_wait(5).await], [false, true]);

    // A recent subscription may not be stored yet.
    world.broker().sessions.delete("archive").await.unwrap();
    assert!(world.trim_telemetry(5).await);
    world.send_telemetry(b"x", 9);
    assert_eq!([may_wait(9).await, may_wait(10).await], [false, true]);
    world.hub.advance(WATCHED_MIN_MS);
    assert!(world.trim_telemetry(10).await);
    assert!(!may_wait(u64::MAX).await);
}

#[tokio::test(start_paused = true)]
async fn a_device_partition_waits_for_topic_partitions_for_a_limited_time() {
    let world = World::new("{}");
    world.put("archive", &telemetry_session(0)).await;
    // The subscription hasn't watched its partition, so the review makes the partition wait for it.
    assert_eq!(world.issues().await, NO_ISSUES);
    world.send_telemetry(b"x", 3);
    world.hub.lead(PARTITION, None);
    assert!(!world.trim_telemetry(1).await);
    tokio::time::sleep(WAIT_MAX).await;
    assert!(world.trim_telemetry(1).await);
    world.hub.lead(PARTITION, Some(1));
    assert_eq!(world.issues().await, ["mqtt-backlog-missed"]);

    world.hub.questions.held.send_replace(true);
    let due = [(OF_DEVICES, Offset(1)..Offset(2))];
    assert_eq!(world.topics.before_telemetry_trim(&due).await, [OF_DEVICES], "no leader answers");
}

#[tokio::test(start_paused = true)]
async fn deleted_telemetry_of_an_offline_session_is_reported() {
    let world = World::new("{}");
    world.put("archive", &telemetry_session(0)).await;
    world.send_telemetry(b"x", 2);
    assert_eq!(world.issues().await, NO_ISSUES);
    world.hub.trim(0, 1);
    assert_eq!(world.issues().await, ["mqtt-backlog-missed"]);
    world.put("archive", &telemetry_session(1)).await;
    assert_eq!(world.issues().await, NO_ISSUES);
}

#[tokio::test(start_paused = true)]
async fn a_trim_without_copies_is_a_health_issue_until_the_client_reconnects() {
    let world = World::new("{}");
    world.put("pump", &session(&["orders"], 0)).await;
    world.publish("orders", 1);
    world.trim().await;
    world.publish("orders", 1);
    world.hub.trim(1, world.due().end.0);
    assert_eq!(world.issues().await, ["mqtt-backlog-missed"]);
    world.trim().await;
    assert_eq!(world.issues().await, ["mqtt-backlog-missed"]);
    world.put("pump", &session(&["orders"], 4)).await;
    assert_eq!(world.issues().await, NO_ISSUES);
}

#[tokio::test(start_paused = true)]
async fn a_first_trim_without_copies_is_a_health_issue() {
    let world = World::new("{}");
    world.put("pump", &session(&["orders"], 0)).await;
    world.publish("orders", 1);
    assert_eq!(world.issues().await, NO_ISSUES);
    world.hub.trim(1, world.due().end.0);
    assert_eq!(world.issues().await, ["mqtt-backlog-missed"]);
    world.trim().await;
    assert_eq!(world.issues().await, ["mqtt-backlog-missed"]);
}

#[tokio::test(start_paused = true)]
async fn large_messages_are_kept_up_to_the_byte_limit() {
    let payload = vec![7; 3 * PART_BYTES];
    let world = World::new(&json!({ "maxQueuedBytes": payload.len() + 1000 }).to_string());
    world.put("pump", &session(&["firmware"], 0)).await;
    let message = Outgoing { topic: "firmware", qos: 1, payload: &payload, ..Outgoing::default() };
    world.store(message);
    world.trim().await;
    assert_eq!(world.issues().await, ["mqtt-backlog-bytes"]);
    world.store(message);
    world.trim().await;
    assert_eq!(world.issues().await, ["mqtt-backlog-lost", "mqtt-backlog-bytes"]);
    let kept = world.broker().read_one(PARTITION, Offset(0)).await.unwrap().unwrap();
    assert!(kept.payload()[..] == payload[..]);
}

#[tokio::test(start_paused = true)]
async fn expired_and_forbidden_messages_take_no_room() {
    let world = World::new(r#"{"maxQueuedMessages":1}"#);
    let login = ClientRow { subscribe: vec!["orders/#".to_owned()], ..ClientRow::default() };
    world.broker().clients.put("plant", Some(&login)).await.unwrap();
    let mut row = SessionRow { login: "plant".to_owned(), ..session(&["#"], 0) };
    row.subscriptions[0].scopes = vec![ScopeRow { allow: login.subscribe, deny: Vec::new() }];
    world.put("pump", &row).await;
    let system: [(u8, &[u8]); 1] = [(property::EXPIRY, &[10, 0, 0, 0])];
    world.store(Outgoing { topic: "orders/old", qos: 1, system: &system, ..Outgoing::default() });
    world.trim().await;
    assert_eq!(world.backlog("pump").await, (vec![0], false));
    world.hub.advance(10_000);
    world.publish("orders/new", 1);
    world.trim().await;
    assert_eq!(world.backlog("pump").await, (vec![2], false));
    assert_eq!(world.copies().await, 1);
}

#[tokio::test(start_paused = true)]
async fn a_suspended_subscription_keeps_its_backlog_and_displaces_no_other() {
    let world = World::new(r#"{"maxQueuedMessages":2}"#);
    let row = |next| {
        let mut row = session(&["secret", "orders"], next);
        row.subscriptions[0].suspended = true;
        row
    };
    world.publish("secret", 3);
    world.publish("orders", 2);
    world.put("pump", &row(3)).await;
    world.trim().await;
    assert_eq!(world.backlog("pump").await, (vec![3, 4], false));
    world.put("pump", &row(5)).await;
    assert_eq!(world.copies().await, 2);
    world.put("pump", &session(&["secret"], 0)).await;
    assert_eq!(world.backlog("pump").await, (vec![0, 1], true));
}

#[tokio::test(start_paused = true)]
async fn topics_that_have_become_forbidden_keep_their_messages_and_displace_no_other() {
    let world = World::new(r#"{"maxQueuedMessages":2}"#);
    let login = ClientRow { subscribe: vec!["orders".to_owned()], ..ClientRow::default() };
    world.broker().clients.put("plant", Some(&login)).await.unwrap();
    let row = |next| {
        let mut row = SessionRow { login: "plant".to_owned(), ..session(&["#"], next) };
        let allow = vec!["orders".to_owned(), "lost".to_owned()];
        row.subscriptions[0].scopes = vec![ScopeRow { allow, deny: Vec::new() }];
        row
    };
    world.put("pump", &row(0)).await;
    world.publish("never", 1);
    world.publish("lost", 2);
    world.trim().await;
    world.publish("orders", 2);
    world.trim().await;
    assert_eq!(world.backlog("pump").await, (vec![1, 2, 4, 5], false));

    let messages = vec![PositionRow { partition: PARTITION.0, offset: 2 }];
    let withheld = Some(Box::new(WithheldRow { messages, forbidden_by: 0 }));
    world.put("pump", &SessionRow { withheld, ..row(6) }).await;
    assert_eq!(world.copies().await, 1);
}

#[tokio::test(start_paused = true)]
async fn topics_that_were_never_permitted_take_no_room_from_a_wholly_forbidden_subscription() {
    for suspended in [false, true] {
        let world = World::new(r#"{"maxQueuedMessages":2}"#);
        world.broker().clients.put("plant", Some(&ClientRow::default())).await.unwrap();
        let mut row = SessionRow { login: "plant".to_owned(), ..session(&["#"], 0) };
        row.subscriptions[0].scopes = vec![ScopeRow { allow: vec!["orders".to_owned()], deny: Vec::new() }];
        row.subscriptions[0].suspended = suspended;
        world.put("pump", &row).await;
        world.publish("never", 2);
        world.publish("orders", 2);
        world.trim().await;
        assert_eq!(world.backlog("pump").await, (vec![2, 3], false));
    }
}

#[tokio::test(start_paused = true)]
async fn a_subscription_without_scopes_keeps_its_forbidden_messages() {
    let world = World::new("{}");
    let login = ClientRow { subscribe: vec!["orders".to_owned()], ..ClientRow::default() };
    world.broker().clients.put("plant", Some(&login)).await.unwrap();
    world.put("pump", &SessionRow { login: "plant".to_owned(), ..session(&["+"], 0) }).await;
    world.publish("valve", 2);
    world.trim().await;
    assert_eq!(world.backlog("pump").await, (vec![0, 1], false));
}

#[tokio::test(start_paused = true)]
async fn the_session_list_counts_waiting_messages() {
    let world = World::new("{}");
    world.put("idle", &session(&["quiet"], 0)).await;
    world.put("pump", &session(&["orders/#", "orders/+"], 0)).await;
    world.put("worker", &session(&["$share/all/jobs"], 0)).await;
    let share = ShareRow { cursors: at(0), ..ShareRow::default() };
    world.broker().documents.put(SHARES, "all/jobs", 0, &share).await.unwrap();
    world.publish("orders/new", 2);
    world.publish("jobs", 1);
    world.trim().await;
    world.publish("orders/new", 3);
    world.publish("jobs", 2);
    assert_eq!(world.listed("behind").await, json!([0, 5, 3]));
    assert_eq!(world.listed("behindShared").await, json!([0, 0, 3]));
    assert_eq!(world.listed("behindIncomplete").await, json!([false, false, false]));
}

#[tokio::test(start_paused = true)]
async fn a_trim_waits_for_the_copies_and_a_forced_trim_is_reported() {
    let world = World::new("{}");
    world.put("pump", &session(&["orders"], 0)).await;
    world.publish("orders", 1);
    let due = world.due();
    world.hub.lead(PARTITION, None);
    assert!(world.topics.before_trim(&[(PARTITION, due.clone())]).await.is_empty());
    world.hub.lead(PARTITION, Some(1));
    world.hub.trim(1, due.end.0);
    world.publish("orders", 1);
    world.trim().await;
    assert_eq!(world.backlog("pump").await, (vec![2], true));
}

/// The backup is taken between the copy of the second message and its trim.
#[tokio::test(start_paused = true)]
async fn a_restore_neither_loses_nor_repeats_a_message() {
    let world = World::new("{}");
    world.put("pump", &session(&["orders"], 0)).await;
    world.publish("orders", 1);
    world.trim().await;
    world.publish("orders", 1);
    world.keep(world.due()).await;
    let backup: Vec<_> = world.hub.partition_ids().into_iter().map(|id| world.hub.back_up(id)).collect();
    let hub = world.hub.restore(&backup, DOCUMENTS).unwrap();
    hub.start(1);
    hub.partition_ids().into_iter().for_each(|id| hub.lead(id, Some(1)));
    let world = World::on(hub);
    let start = world.hub.streams(PARTITION).head().unwrap().start.0;
    assert_eq!(world.backlog("pump").await, (vec![0], false));
    world.trim().await;
    assert_eq!(world.backlog("pump").await, (vec![0, start + 1], false));
    assert_eq!(world.copies().await, 2);
}

#[tokio::test(start_paused = true)]
async fn outdated_limits_drop_no_waiting_message() {
    let hub = World::new(r#"{"maxQueuedMessages":1}"#).hub;
    let node = hub.node(1);
    let world =
        World { topics: Topics::new(node.clone(), Connections::new(1), TopicsOptions::default()), hub };
    world.put("a", &session(&["orders"], 0)).await;
    node.fall_behind();
    node.set_lease(LeaseState::Lost);
    world.hub.put("mqtt", "{}");
    world.publish("orders", 3);
    assert!(world.topics.before_trim(&[(PARTITION, world.due())]).await.is_empty());

    node.set_lease(LeaseState::Expired);
    world.trim().await;
    assert_eq!(world.backlog("a").await, (vec![0, 1, 2], false));
}

#[tokio::test(start_paused = true)]
async fn a_forced_trim_copies_without_the_lease() {
    let world = World::without_lease();
    world.put("a", &session(&["orders"], 0)).await;
    world.publish("orders", 3);
    assert_eq!(world.topics.before_forced_trim(&[(PARTITION, world.due())]).await, [PARTITION]);
    world.hub.trim(1, 3);
    assert_eq!(world.backlog("a").await, (vec![0, 1, 2], false));
}

#[tokio::test(start_paused = true)]
async fn telemetry_is_copied_without_the_lease_before_its_wait_ends() {
    let world = World::without_lease();
    world.put("a", &telemetry_session(0)).await;
    world.send_telemetry(b"1", 4);
    let due = [(OF_DEVICES, Offset(0)..Offset(3))];
    assert!(world.topics.before_telemetry_trim(&due).await.is_empty());
    tokio::time::sleep(WAIT_MAX - FORCED_COPY_TIME).await;
    assert_eq!(world.topics.before_telemetry_trim(&due).await, [OF_DEVICES]);
    assert_eq!(world.broker().backlogs.usage(OF_DEVICES).await.unwrap().messages, 3);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_has_missed_the_topic_partitions_keeps_waiting_telemetry() {
    let hub = MemoryHub::new(MemoryOptions { partitions: 1, topics: 1, ..MemoryOptions::default() });
    let node = hub.node(1);
    node.fall_behind();
    node.set_refresh_failing(true);
    hub.put(PARTITIONS_SETTING, "1".to_owned());
    let world = World::on(hub.clone());
    let behind =
        World { topics: Topics::new(node.clone(), Connections::new(1), TopicsOptions::default()), hub };
    world.send_telemetry(b"1", 5);
    assert!(behind.trim_telemetry(1).await, "there is no subscriber");

    world.broker().keep_telemetry_for(&[TELEMETRY]).await;
    world.put("a", &telemetry_session(1)).await;
    assert!(!behind.trim_telemetry(4).await);
    tokio::time::sleep(2 * WAIT_MAX).await;
    assert!(!behind.trim_telemetry(4).await);

    node.set_refresh_failing(false);
    assert!(behind.trim_telemetry(4).await);
    assert_eq!(world.broker().backlogs.usage(OF_DEVICES).await.unwrap().messages, 3);
}
