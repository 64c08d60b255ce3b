//! Tests of a bridge between an in-memory hub and a mock remote MQTT broker, in virtual time.

mod failures;
mod missed_values;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::devices::connections::Connections;
use fleetline_hub::memory::{MemoryHub, MemoryOptions};
use fleetline_mqtt::{
    Limits, Packet, PacketId, Publish, PublishProperties, QoS, RetainHandling, Sender, Version, decode,
    encode, frame_len, reason,
};
use fleetline_runtime::cursor::Start;
use fleetline_settings::definitions::mqtt_bridges::{MQTT_BRIDGES, MqttBridge};
use fleetline_topics::matching::matches;
use fleetline_topics::message::Outgoing;
use fleetline_topics::partitioning::PARTITIONS_SETTING;
use fleetline_types::{Offset, PartitionId, Term};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::time::sleep;

use super::client_id_and_filters::RemoteSession;
use super::connection::{RemoteConnection, RemoteLimits};
use super::context::{BridgeContext, BridgeError};
use super::cursors::open_cursors;
use super::feeds::Exports;
use super::forwarding::Bridge;
use super::retained_deletions;
use crate::service::{Topics, TopicsOptions};

const NAME: &str = "cloud";
/// Long enough for a connection to finish all its stages and retries.
const CONNECTION_TIME: Duration = Duration::from_secs(45);
/// 64 kbit.
const SLOW_LINK_BYTES: usize = 8000;

/// The golden sample of the documents with this prefix.
pub(super) fn sample(prefix: &str) -> &'static [u8] {
    super::samples::DOCUMENTS.iter().find(|(name, _)| name.starts_with(prefix)).unwrap().1.as_bytes()
}

/// How the remote broker refuses a message.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Code(u8),
    Close,
}

/// The remote broker. The messages of its own clients are retained.
#[derive(Default)]
struct Remote {
    retained: BTreeMap<String, String>,
    is_v311: bool,
    has_session: bool,
    /// The filters of the bridge's session.
    filters: BTreeSet<String>,
    /// The messages that wait in the bridge's session.
    queued: Vec<(String, String)>,
    /// The payloads that the bridge has exported. Those that begin with "qos 0" must come with that QoS.
    received: Vec<String>,
    /// A filter, and how many more times it is refused.
    refusal: (&'static str, u32),
    /// The most retained messages that it sends copies of.
    copies_max: Option<usize>,
    /// What happens to the exports whose payload contains this text, or that have it as their topic.
    fault: Option<(&'static str, Fault)>,
    broker_limits: Option<RemoteLimits>,
    /// Further packets for the next connection.
    packets: Vec<u8>,
    /// The number of imports that the bridge has acknowledged.
    acknowledged: usize,
    is_closing: bool,
    /// The link carries [`SLOW_LINK_BYTES`] in a second.
    is_slow: bool,
    /// The connection ends at the next SUBSCRIBE that brings copies, and they stay in the session.
    closes_before_copies: bool,
}

fn send(output: &mut Vec<u8>, version: Version, topic: &str, payload: &str) {
    let publish = Publish {
        dup: false,
        qos: QoS::AtLeastOnce,
        retain: true,
        topic,
        packet_id: PacketId::new(1),
        payload: payload.as_bytes(),
        properties: PublishProperties::default(),
    };
    encode::publish(output, version, &publish).unwrap();
}

impl Remote {
    fn version(&self) -> Version {
        if self.is_v311 { Version::V311 } else { Version::V5 }
    }

    fn retain(&mut self, topic: &str, payload: &str) {
        self.retained.insert(topic.to_owned(), payload.to_owned());
        self.retained.retain(|_, payload| !payload.is_empty());
    }

    /// A client of the remote broker publishes while the bridge is down.
    fn publish(&mut self, topic: &str, payload: &str) {
        self.retain(topic, payload);
        self.queued.push((topic.to_owned(), payload.to_owned()));
    }

    async fn wait_for_link(&self) {
        if self.is_slow {
            sleep(Duration::from_secs(1)).await;
        }
    }

    /// Returns when it closes the connection.
    async fn serve(&mut self, mut stream: DuplexStream) {
        let limits = Limits::of_size(1 << 20, Sender::Client);
        let (mut input, mut output) = (Vec::new(), std::mem::take(&mut self.packets));
        let version = self.version();
        self.is_closing = false;
        self.has_session = true;
        self.queued.drain(..).for_each(|(topic, payload)| send(&mut output, version, &topic, &payload));
        loop {
            for part in output.chunks(SLOW_LINK_BYTES) {
                stream.write_all(part).await.unwrap();
                self.wait_for_link().await;
            }
            output.clear();
            if self.is_closing {
                return;
            }
            assert!(stream.read_buf(&mut input).await.unwrap() > 0);
            self.wait_for_link().await;
            while let Some(length) =
                frame_len(&input, &limits).unwrap().filter(|length| *length <= input.len())
            {
                self.answer(decode(&input[..length], Some(version), &limits).unwrap(), &mut output);
                input.drain(..length);
            }
        }
    }

    fn answer(&mut self, packet: Packet<'_>, output: &mut Vec<u8>) {
        let version = self.version();
        match packet {
            _ if self.is_closing => {}
            Packet::PubAck(_) => self.acknowledged += 1,
            Packet::Publish(publish) => {
                let payload = std::str::from_utf8(publish.payload).unwrap();
                let broker_limits = self.broker_limits.unwrap_or(RemoteLimits::DEFAULT);
                let qos = if payload.starts_with("qos 0") { QoS::AtMostOnce } else { broker_limits.qos };
                assert!(publish.qos == qos && (broker_limits.retains || !publish.retain));
                let code =
                    match self.fault.filter(|(part, _)| payload.contains(*part) || publish.topic == *part) {
                        Some((_, Fault::Code(code))) => code,
                        Some((_, Fault::Close)) => {
                            self.is_closing = true;
                            return;
                        }
                        None => {
                            if publish.retain {
                                self.retain(publish.topic, payload);
                            }
                            self.received.push(payload.to_owned());
                            reason::SUCCESS
                        }
                    };
                if let Some(id) = publish.packet_id {
                    encode::puback(output, version, id, code);
                }
            }
            Packet::Subscribe(subscribe) => {
                let (mut codes, mut copies) = (Vec::new(), Vec::new());
                for (filter, options) in subscribe.filters {
                    if filter == self.refusal.0 && self.refusal.1 > 0 {
                        self.refusal.1 -= 1;
                        codes.push(reason::NOT_AUTHORIZED);
                        continue;
                    }
                    codes.push(1);
                    self.filters.insert(filter.to_owned());
                    for (topic, payload) in self.retained.iter().take(self.copies_max.unwrap_or(usize::MAX)) {
                        if options.retain_handling == RetainHandling::Send && matches(filter, topic) {
                            send(&mut copies, version, topic, payload);
                        }
                    }
                }
                encode::suback(output, version, subscribe.packet_id, &codes).unwrap();
                if !copies.is_empty() && std::mem::take(&mut self.closes_before_copies) {
                    (self.packets, self.is_closing) = (copies, true);
                } else {
                    output.extend(copies);
                }
            }
            Packet::Unsubscribe(unsubscribe) => {
                for filter in unsubscribe.filters {
                    self.filters.remove(filter);
                }
                assert!(!self.filters.is_empty(), "a message that is published now would be lost");
            }
            Packet::PingReq => encode::pingresp(output),
            _ => {}
        }
    }
}

/// A hub with one topic partition, and its remote broker.
pub(super) struct World {
    pub(super) hub: Arc<MemoryHub>,
    pub(super) context: BridgeContext,
    topics: Arc<Topics>,
    setting: MqttBridge,
    /// The option `restoreImports` of the next change.
    restores_imports: bool,
    /// The prefix of the entries of `from` in the next change.
    import_prefix: &'static str,
    remote: Remote,
    /// The exports of a bridge that has run, and can go on.
    exports: Option<Exports>,
}

impl World {
    pub(super) async fn new() -> World {
        let hub = MemoryHub::new(MemoryOptions { partitions: 1, topics: 1, ..MemoryOptions::default() });
        hub.put(PARTITIONS_SETTING, "1".to_owned());
        let topics = Topics::new(hub.node(1), Connections::new(1), TopicsOptions::default());
        let context = topics.bridge_context(topics.ensure().await.unwrap());
        World {
            hub,
            context,
            topics,
            setting: MqttBridge::default(),
            restores_imports: false,
            import_prefix: "",
            remote: Remote::default(),
            exports: None,
        }
    }

    /// Changes the bridge while it is down.
    async fn configure(&mut self, to: &[&str], from: &[&str]) {
        let routes = |filters: &[&str], prefix: &str| {
            Vec::from_iter(filters.iter().map(|filter| json!({ "filter": filter, "prefix": prefix })))
        };
        let mut bridge = json!({ "address": "mqtt://broker.example", "to": routes(to, ""), "from": routes(from, self.import_prefix) });
        bridge["restoreImports"] = self.restores_imports.into();
        self.hub.put(MQTT_BRIDGES.name, json!({ NAME: bridge }).to_string());
        self.setting = self.hub.settings().get(&MQTT_BRIDGES)[NAME].clone();
        open_cursors(&self.context, NAME, &self.setting, Start::Latest).await.unwrap();
    }

    async fn publish(&self, topic: &str, payload: &str, retain: bool) {
        let message = Outgoing { topic, qos: 1, retain, payload: payload.as_bytes(), ..Outgoing::default() };
        self.topics.publish("", &message).await.unwrap();
    }

    /// Deletes the records before `end`, as a node's retention does.
    async fn trim(&self, end: u64) {
        let partition = PartitionId::of_topics(0);
        assert_eq!(self.topics.before_trim(&[(partition, Offset(0)..Offset(end))]).await, [partition]);
        self.hub.trim(partition.0, end);
    }

    /// The length of the first page of the bridge's list.
    async fn listed_deletions(&self) -> usize {
        let devices = &*self.context.documents.devices;
        retained_deletions::page_after(devices, PartitionId::of_topics(0), NAME, None).await.unwrap().len()
    }

    async fn open_exports(&self) -> Exports {
        Exports::open(&self.context, NAME, &self.setting, Start::Latest, Term(1)).await.unwrap()
    }

    /// Starts the bridge for one connection, which must not fail. Returns the payloads that it has exported.
    async fn connect(&mut self) -> Vec<String> {
        let exports = self.open_exports().await;
        let (_, error) = self.run_connection(exports, CONNECTION_TIME).await;
        assert!(error.is_none(), "{error:?}");
        std::mem::take(&mut self.remote.received)
    }

    /// Runs one connection until it fails, or the time is over.
    async fn run_connection(&mut self, exports: Exports, time: Duration) -> (Exports, Option<BridgeError>) {
        let (here, there) = duplex(if self.remote.is_slow { SLOW_LINK_BYTES } else { 1 << 20 });
        let mut connection = RemoteConnection::accepted(here, self.remote.has_session);
        connection.version = self.remote.version();
        connection.broker_limits = self.remote.broker_limits.unwrap_or(RemoteLimits::DEFAULT);
        let mut session = RemoteSession::claim(&self.context.documents, NAME, &self.setting).await.unwrap();
        session.confirm(connection.has_session).await.unwrap();
        let mut bridge = Bridge::new(&self.context, NAME, &self.setting, session, connection, exports);
        let remote = &mut self.remote;
        let serving = async move {
            remote.serve(there).await;
            pending::<Infallible>().await
        };
        let error = tokio::select! {
            failure = bridge.run() => failure.err(),
            never = serving => match never {},
            () = sleep(time) => None,
        };
        (bridge.end(error.as_ref().unwrap_or(&BridgeError::Replaced)).await, error)
    }

    async fn assert_both_retain(&self, expected: &[(&str, &str)]) {
        let mut here = BTreeMap::new();
        let mut cursor = self.context.retained.cursor("#");
        while let Some((_, message)) = self.context.retained.next_retained(&mut cursor).await.unwrap() {
            here.insert(message.topic().to_owned(), String::from_utf8(message.payload().to_vec()).unwrap());
        }
        let expected: BTreeMap<String, String> =
            expected.iter().map(|(topic, payload)| ((*topic).to_owned(), (*payload).to_owned())).collect();
        assert_eq!((&here, &self.remote.retained), (&expected, &expected));
    }

    fn stored(&self) -> usize {
        self.hub.records_in(PartitionId::of_topics(0)).len()
    }
}

#[tokio::test(start_paused = true)]
async fn a_wider_import_filter_does_not_restore_old_retained_values() {
    for is_v311 in [false, true] {
        let mut world = World::new().await;
        world.remote.is_v311 = is_v311;
        world.configure(&["site/#"], &["site/1/#"]).await;
        world.publish("site/1/valve", "open", true).await;
        world.publish("site/1/lamp", "on", true).await;
        assert_eq!(world.connect().await, ["open", "on"]);

        world.publish("site/1/valve", "closed", true).await;
        world.publish("site/1/lamp", "", true).await;
        world.remote.retain("site/2/valve", "remote");
        world.configure(&["site/#"], &["site/#"]).await;
        assert_eq!(world.connect().await, ["closed", ""]);
        world.assert_both_retain(&[("site/1/valve", "closed"), ("site/2/valve", "remote")]).await;
        assert_eq!(Vec::from_iter(&world.remote.filters), ["site/#"]);
        assert_eq!(world.connect().await, ["closed"]);
        assert_eq!(world.stored(), 5, "the hub's own values don't come back");
    }
}

#[tokio::test(start_paused = true)]
async fn retained_values_converge_after_both_brokers_change_them_during_an_outage() {
    let mut world = World::new().await;
    world.configure(&["#"], &["#"]).await;
    world.connect().await;
    for (topic, here, there) in [("a", "hub", "remote"), ("b", "", "remote"), ("c", "hub", "")] {
        world.publish(topic, here, true).await;
        world.remote.publish(topic, "outdated");
        world.remote.publish(topic, there);
    }
    world.remote.publish("d", "uncontested");
    assert_eq!(world.connect().await, ["hub", "", "hub", "remote", "remote", ""]);
    world.assert_both_retain(&[("a", "remote"), ("b", "remote"), ("d", "uncontested")]).await;
    assert!(world.connect().await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn an_added_filter_exports_retained_messages_but_no_old_commands() {
    let mut world = World::new().await;
    world.configure(&["site/#", "orders/#"], &[]).await;
    world.configure(&["site/#"], &[]).await;
    world.publish("orders/door", "old", false).await;
    world.publish("orders/mode", "retained", true).await;
    world.publish("site/meter", "backlog", false).await;
    world.configure(&["site/#", "orders/#"], &[]).await;
    world.publish("orders/door", "new", false).await;
    assert_eq!(world.connect().await, ["backlog", "new", "retained"]);
}

#[tokio::test(start_paused = true)]
async fn a_remote_broker_that_has_lost_its_state_gets_all_values_again() {
    let mut world = World::new().await;
    world.restores_imports = true;
    world.configure(&["#"], &["#"]).await;
    world.publish("own", "hub", true).await;
    world.remote.retain("lost", "remote");
    world.remote.retain("renewed", "remote");
    assert_eq!(world.connect().await, ["hub"]);

    world.remote = Remote::default();
    world.remote.retain("renewed", "newer");
    assert_eq!(world.connect().await, ["hub", "remote"]);
    world.assert_both_retain(&[("lost", "remote"), ("own", "hub"), ("renewed", "newer")]).await;
}

#[tokio::test(start_paused = true)]
async fn changes_and_deletions_outlast_retention() {
    let mut world = World::new().await;
    world.configure(&["site/#"], &[]).await;
    for topic in ["site/changed", "site/deleted", "site/renewed"] {
        world.publish(topic, "old", true).await;
    }
    world.connect().await;

    for (topic, payload) in
        [("site/changed", "new"), ("site/deleted", ""), ("site/renewed", ""), ("site/renewed", "new")]
    {
        world.publish(topic, payload, true).await;
    }
    world.publish("other", "traffic", false).await;
    world.trim(7).await;
    assert_eq!(world.connect().await, ["", "new", "new"]);
    world.assert_both_retain(&[("site/changed", "new"), ("site/renewed", "new")]).await;
    assert_eq!(world.listed_deletions().await, 0);
}

#[tokio::test(start_paused = true)]
async fn several_pages_of_deletions_outlast_retention() {
    let mut world = World::new().await;
    world.configure(&["#"], &[]).await;
    for number in 0..300 {
        let topic = format!("site/{number:0300}");
        world.remote.retain(&topic, "old");
        world.publish(&topic, "", true).await;
    }
    world.publish("other", "traffic", false).await;
    world.trim(300).await;
    world.connect().await;
    world.assert_both_retain(&[]).await;
    assert_eq!(world.listed_deletions().await, 0);
}

#[tokio::test(start_paused = true)]
async fn the_list_of_deletions_has_the_limit_of_the_retained_messages() {
    let mut world = World::new().await;
    world.hub.put("mqtt", json!({ "maxRetainedMessages": 2 }).to_string());
    world.configure(&["#"], &[]).await;
    for topic in ["a", "b", "a", "c"] {
        world.publish(topic, "", true).await;
    }
    world.trim(2).await;
    assert_eq!(world.listed_deletions().await, 2);
    let partition = PartitionId::of_topics(0);
    retained_deletions::keep(&world.context, partition, &(Offset(2)..Offset(4))).await.unwrap();
    assert_eq!(world.listed_deletions().await, 2);
    let found = retained_deletions::find(&world.context, partition, NAME, "a").await.unwrap();
    assert_eq!(found.unwrap().offset, Offset(2));
}

#[tokio::test(start_paused = true)]
async fn a_refused_filter_is_reported_and_tried_again() {
    let mut world = World::new().await;
    world.configure(&[], &["secret/#", "plant/#"]).await;
    world.remote.retain("plant/1", "on");
    world.remote.retain("secret/1", "on");
    world.remote.refusal = ("secret/#", u32::MAX);
    world.connect().await;
    assert_eq!((world.stored(), world.context.outages.refused_filter.reported().len()), (1, 1));

    world.remote.refusal.1 = 1;
    world.connect().await;
    assert_eq!((world.stored(), world.context.outages.refused_filter.reported().len()), (2, 0));
}

#[tokio::test(start_paused = true)]
async fn an_undelivered_copy_is_not_treated_as_a_lost_retained_value() {
    let refusing = Remote { is_v311: true, refusal: ("#", u32::MAX), ..Remote::default() };
    let mut overflowing = Remote { copies_max: Some(1000), ..Remote::default() };
    for number in 0..1000 {
        overflowing.retain(&format!("lamp/{number}"), "on");
    }
    // Nothing shows that this broker's ACL hides the topic, so only the default is safe.
    let hiding = Remote { copies_max: Some(0), ..Remote::default() };
    for (remote, restores_imports) in [(refusing, true), (overflowing, true), (hiding, false)] {
        let mut world = World::new().await;
        world.restores_imports = restores_imports;
        world.configure(&["#"], &["#"]).await;
        world.remote.retain("valve", "old");
        world.connect().await;

        world.remote = remote;
        world.remote.retain("valve", "new");
        assert!(world.connect().await.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn a_refused_two_way_filter_does_not_reimport_exports() {
    for is_v311 in [false, true] {
        let mut world = World::new().await;
        world.remote = Remote { is_v311, refusal: ("#", 2), ..Remote::default() };
        world.configure(&["#"], &["#"]).await;
        world.publish("valve", "open", true).await;
        assert_eq!(world.connect().await, ["open"]);
        assert_eq!((world.remote.filters.len(), world.stored()), (1, 1), "{is_v311}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_export_keeps_qos_0() {
    let mut world = World::new().await;
    world.configure(&["#"], &[]).await;
    for (qos, payload) in [(0, "qos 0, first"), (1, "alarm"), (0, "qos 0, second"), (2, "order")] {
        let message = Outgoing { topic: "machine", qos, payload: payload.as_bytes(), ..Outgoing::default() };
        world.topics.publish("", &message).await.unwrap();
    }
    assert_eq!(world.connect().await, ["qos 0, first", "alarm", "qos 0, second", "order"]);
    assert!(world.connect().await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_large_message_crosses_a_slow_link_in_one_connection() {
    let picture = "x".repeat(100 * SLOW_LINK_BYTES);
    for is_import in [false, true] {
        let mut world = World::new().await;
        world.remote.is_slow = true;
        world.configure(&["out"], &["in"]).await;
        if is_import {
            // The answer to the export waits behind it.
            world.remote.publish("in", &picture);
            world.remote.retained.clear();
        }
        world.publish("out", if is_import { "small" } else { &picture }, false).await;
        let exports = world.open_exports().await;
        let (_, error) = world.run_connection(exports, Duration::from_secs(300)).await;
        assert!(error.is_none(), "{is_import}: {error:?}");
        assert_eq!((world.remote.received.len(), world.stored()), (1, 1 + usize::from(is_import)));
    }
}
