//! The limits of a partition of topics, on the real state machine with small numbers.

use std::sync::Arc;

use fleetline_devices::{Bulk, BulkItem, Commit, DeviceQuery, Once};
use fleetline_raft_group::Machine;
use fleetline_state::StateStore;
use fleetline_state::memory::MemState;
use fleetline_streams::{StreamCommand, StreamLimits};
use fleetline_topics::message::{Outgoing, property};
use fleetline_types::{Feature, GroupId, MemberId, TimestampMs};
use prost::Message as _;

use super::*;
use crate::{Levels, PartitionMachine, Published};

const P: PartitionId = PartitionId(PartitionId::TOPICS);
const DOCUMENTS_MAX: u64 = 4;

struct Replica {
    store: Arc<MemState>,
    machine: PartitionMachine,
    published: Published,
    index: u64,
    round: StateBatch,
    /// Entries share one round until `end_round` is called.
    has_long_rounds: bool,
}

impl Replica {
    fn at(level: u32, devices: fn(u32) -> DeviceLimits) -> Replica {
        Replica::of(P, level, devices)
    }

    fn of(partition: PartitionId, level: u32, devices: fn(u32) -> DeviceLimits) -> Replica {
        let store = Arc::new(MemState::new());
        let (machine, published) =
            PartitionMachine::new(partition, 1, StreamLimits::default(), store.clone());
        let mut machine = machine.with_levels(Levels { devices, ..Levels::default() });
        machine.load(store.as_ref()).unwrap();
        let round = StateBatch::default();
        let mut replica = Replica { store, machine, published, index: 0, round, has_long_rounds: false };
        replica.raise(level);
        replica
    }

    fn small(messages: u64, bytes: u64) -> Replica {
        let devices = |level| DeviceLimits { documents_max: DOCUMENTS_MAX, ..DeviceLimits::at(level) };
        let mut replica = Replica::at(Feature::TopicQuotas.level(), devices);
        replica.upkeep(RetainedLimits { messages, bytes }, 0);
        replica
    }

    fn apply(&mut self, head: Bytes, body: Bytes) -> Bytes {
        self.index += 1;
        let reply = self.machine.apply(LogId::new(1, self.index), &Command { head, body }, &mut self.round);
        if !self.has_long_rounds {
            self.end_round();
        }
        reply.unwrap().0
    }

    fn end_round(&mut self) {
        self.machine.end_of_round(&mut self.round).unwrap();
        self.store.write(std::mem::take(&mut self.round)).unwrap();
        self.machine.published(LogId::new(1, self.index));
    }

    fn raise(&mut self, to: u32) {
        self.apply(StreamCommand::RaiseLevel { to }.encode(), Bytes::new());
    }

    fn upkeep(&mut self, limits: RetainedLimits, now_ms: u64) {
        self.apply(Upkeep { limits, now_ms }.encode(), Bytes::new());
    }

    fn retain_for(&mut self, topic: &str, payload: &str, seconds: Option<u32>) {
        let expiry = seconds.map(u32::to_le_bytes);
        let connection = 1u64.to_le_bytes();
        let mut system: Vec<(u8, &[u8])> =
            vec![(property::CLIENT, b"pump"), (property::CONNECTION, &connection)];
        system.extend(expiry.as_ref().map(|seconds| (property::EXPIRY, &seconds[..])));
        let payload = payload.as_bytes();
        let message = Outgoing { topic, payload, retain: true, system: &system, ..Outgoing::default() };
        let time = TimestampMs(1000);
        self.apply(StreamCommand::Append { time }.encode(), message.batch(time).unwrap());
    }

    fn retain(&mut self, topic: &str, payload: &str) {
        self.retain_for(topic, payload, None);
    }

    /// Publishes one message under a name: with a fence as QoS 2 does, or without as a function does.
    fn once(&mut self, name: &str, has_fence: bool) -> DeviceReply {
        let fence = if has_fence { format!("{ONCE}pump/fence") } else { String::new() };
        let once = Once { names: vec![format!("{ONCE}{name}")], fence, ..Once::default() };
        let batch = Outgoing { topic: "a", ..Outgoing::default() }.batch(TimestampMs(1)).unwrap();
        DeviceReply::decode(self.apply(once.encode_head(), batch)).unwrap()
    }

    fn release(&mut self, names: impl Iterator<Item = String>) {
        let once = Once { released: names.map(|name| format!("{ONCE}{name}")).collect(), ..Once::default() };
        self.apply(once.encode_head(), Bytes::new());
    }

    fn opens_session(&mut self, client: u64) -> bool {
        self.puts(format!("mqtt/session/{client}"))
    }

    fn puts(&mut self, name: String) -> bool {
        let condition = Condition::upsert();
        let put = PutDocument { name, value: Bytes::new(), condition, delete: false };
        let (head, body) = DeviceCommand::new(Op::PutDocument(put)).encode_entry();
        DeviceReply::decode(self.apply(head, body)).unwrap().error.is_none()
    }

    fn names(&self, prefix: &str) -> Vec<String> {
        let found = DeviceQuery::new(self.store.as_ref(), P).documents(prefix, "", 100_000).unwrap();
        found.into_iter().map(|(name, _)| name[prefix.len()..].to_owned()).collect()
    }

    fn records(&self) -> u64 {
        self.published.head.borrow().next.0
    }

    /// The stored counters. Once they cover everything, they are compared with the documents.
    fn usage(&self) -> Usage {
        let query = DeviceQuery::new(self.store.as_ref(), P);
        let usage = decode_usage(query.document(USAGE).unwrap().map(|row| row.value)).unwrap();
        if usage.uncounted_from.is_none() {
            let retained = query.documents(RETAINED, "", 100_000).unwrap();
            let bytes = retained.iter().map(|(_, row)| Footprint::of_document(&row.value).size).sum();
            let counts = [RETAINED, EXPIRES, ONCE].map(|prefix| self.names(prefix).len() as u64);
            assert_eq!(([usage.messages, usage.expiring, usage.names], usage.bytes), (counts, bytes));
        }
        usage
    }
}

#[test]
fn the_entry_is_pinned() {
    let upkeep = Upkeep { limits: RetainedLimits { messages: 2, bytes: 3 }, now_ms: 4 };
    let numbers = [2, 3, 4].map(|number| [number, 0, 0, 0, 0, 0, 0, 0]).concat();
    assert_eq!(upkeep.encode(), [&[0x43, 1][..], &numbers].concat());
    assert_eq!(Upkeep::decode(&upkeep.encode()).unwrap(), upkeep);
    assert!(Upkeep::decode(&[&[0x43, 2][..], &numbers].concat()).is_err());
}

#[test]
fn backlogs_leave_sessions_their_room() {
    let mut replica = Replica::small(6, u64::MAX);
    replica.raise(Feature::MqttBacklogs.level());
    assert!((0..9).all(|offset| replica.puts(format!("mqtt/backlog/copy/{offset}/0"))));
    replica.machine.load(replica.store.as_ref()).unwrap();
    assert!((0..DOCUMENTS_MAX).all(|client| replica.opens_session(client)));
    assert!(!replica.opens_session(DOCUMENTS_MAX));
    assert!(replica.puts("mqtt/backlog/queue/a".to_owned()), "sessions leave backlogs their room");
}

#[test]
fn backlogs_take_no_room_in_a_device_partition() {
    for is_restarted in [false, true] {
        let devices = |level| DeviceLimits { documents_max: DOCUMENTS_MAX, ..DeviceLimits::at(level) };
        let mut replica = Replica::of(PartitionId(0), Feature::MqttBacklogs.level() - 1, devices);
        assert!(!replica.puts("mqtt/backlog/checked".to_owned()));
        replica.raise(Feature::MqttBacklogs.level());
        assert!((0..9).all(|offset| replica.puts(format!("mqtt/backlog/copy/{offset}/0"))));
        if is_restarted {
            replica.machine.load(replica.store.as_ref()).unwrap();
        }
        assert!((0..DOCUMENTS_MAX).all(|key| replica.puts(format!("fn/s/{key}"))));
        assert!(replica.puts("mqtt/backlog/queue/a".to_owned()));
        assert!(!replica.puts("fn/s/more".to_owned()));
    }
}

#[test]
fn retained_messages_stop_neither_sessions_nor_deduplication() {
    let mut replica = Replica::small(6, u64::MAX);
    (0..9).for_each(|number| replica.retain(&number.to_string(), "on"));
    assert_eq!((replica.usage().messages, replica.records()), (6, 9));
    assert!((0..DOCUMENTS_MAX).all(|client| replica.opens_session(client)));
    assert!(!replica.opens_session(DOCUMENTS_MAX), "sessions keep their own limit");
    replica.once("1", true);
    replica.once("1", true);
    assert_eq!(replica.records(), 10);
}

#[test]
fn a_full_partition_accepts_the_documents_of_the_hub_from_level_4_on() {
    let names = [
        "route/from/out/0",
        "route/file/out",
        "route/claim/out/1",
        "route/parked/out/0-0",
        "route-history/index",
        "route-births/position",
        "twin-history/watch",
        "mqtt/bridge/cloud",
        "mqtt/changed-clients",
        "monitor/head/0",
        "audit/logs/1",
    ];
    let devices = |level| DeviceLimits { documents_max: DOCUMENTS_MAX, ..DeviceLimits::at(level) };
    let of_devices = Replica::of(PartitionId(0), Feature::TopicQuotas.level(), devices);
    for mut replica in [of_devices, Replica::small(6, u64::MAX)] {
        assert!((0..DOCUMENTS_MAX).all(|client| replica.opens_session(client)));
        for name in names {
            assert!(!replica.puts(name.to_owned()), "release 0.3.0 refuses {name}");
        }
        replica.raise(Feature::DocumentRoom.level());
        for name in names {
            assert!(replica.puts(name.to_owned()), "{name}");
        }
        assert!(!replica.opens_session(DOCUMENTS_MAX));
        assert!(!replica.puts("fn/s/route/key".to_owned()));
    }
}

#[test]
fn retained_messages_leave_commits_their_room_from_level_4_on() {
    let level = Feature::DocumentRoom.level();
    for (level, expected) in [(level - 1, 0), (level, DOCUMENTS_MAX)] {
        let mut replica = Replica::small(6, u64::MAX);
        replica.raise(level);
        (0..6).for_each(|number| replica.retain(&number.to_string(), "on"));
        let claim = StreamCommand::Claim { group: "g".into(), member: MemberId(1), epoch: 1 };
        replica.apply(claim.encode(), Bytes::new());
        let ops = (0..=DOCUMENTS_MAX).map(|key| {
            let name = format!("fn/s/{key}");
            let put = PutDocument { name, condition: Condition::upsert(), ..PutDocument::default() };
            BulkItem { op: Some(Op::PutDocument(put)) }
        });
        let changes = Bulk { ops: ops.collect() };
        let commit = Commit { group: "g".into(), epoch: 1, next: 6, changes, ..Commit::default() };
        let (head, body) = commit.encode_entry();
        replica.apply(head, body);
        assert_eq!(replica.names("fn/s/").len() as u64, expected, "level {level}");
    }
}

#[test]
fn removing_and_replacing_work_at_the_limit() {
    let mut replica = Replica::small(2, u64::MAX);
    for (topic, payload) in [("a", "1"), ("b", "1"), ("c", "1"), ("a", "longer"), ("b", ""), ("d", "1")] {
        replica.retain(topic, payload);
    }
    assert_eq!(replica.names(RETAINED), ["a", "d"]);
    let two = replica.usage().bytes;

    let mut replica = Replica::small(u64::MAX, two);
    for (topic, payload) in [("a", "longer"), ("b", "12"), ("c", "1"), ("a", "1234567890")] {
        replica.retain(topic, payload);
    }
    assert_eq!((replica.names(RETAINED), replica.usage().bytes), (vec!["a".into(), "c".into()], two + 4));
}

#[test]
fn names_of_functions_leave_room_for_qos_2_and_sessions() {
    let mut replica = Replica::small(9, u64::MAX);
    (0..20).for_each(|number| assert!(replica.once(&format!("function/{number}"), false).error.is_none()));
    assert_eq!((replica.usage().names, replica.records()), (2 * DOCUMENTS_MAX, 20));
    // The fence takes one name.
    let room = 2 * DOCUMENTS_MAX - 1;
    let stored = (0..20).filter(|id| replica.once(&id.to_string(), true).error.is_none()).count() as u64;
    assert_eq!((stored, replica.records()), (room, 20 + room), "no message is stored without its packet id");
    assert_eq!(replica.once("0", true).replies.len(), 1, "a repetition is still recognized");
    assert!(replica.opens_session(1));
    // More than the 256 changes that other entries may have.
    replica.release((0..400).map(|id| id.to_string()));
    assert!(replica.once("9", true).error.is_none());
    assert_eq!(replica.usage().names, 2 * DOCUMENTS_MAX + 2);
}

#[test]
fn expired_messages_are_removed() {
    let mut replica = Replica::small(9, u64::MAX);
    let limits = replica.usage().limits;
    for topic in ["soon", "renewed", "for-ever"] {
        replica.retain_for(topic, "on", Some(5));
    }
    replica.retain_for("renewed", "on", Some(60));
    replica.retain("for-ever", "on");
    replica.upkeep(limits, 5_999);
    assert_eq!(replica.usage().messages, 3);
    replica.upkeep(limits, 6_000);
    assert_eq!(replica.names(RETAINED), ["for-ever", "renewed"]);
    replica.upkeep(limits, 61_000);
    assert_eq!((replica.names(RETAINED), replica.usage().expiring), (vec!["for-ever".to_owned()], 0));
}

/// Documents from level 2 change while they are counted. The result doesn't depend on where rounds end, or on a restart.
#[test]
fn older_documents_are_counted_alike_on_all_replicas() {
    let rows = [false, true].map(|has_long_rounds| {
        let mut replica = Replica::at(2, DeviceLimits::at);
        replica.has_long_rounds = has_long_rounds;
        let topic = |number: usize| format!("t/{number:04}");
        for number in 0..2 * STEP + 100 {
            replica.retain_for(&topic(number), "old", (number % 100 == 0).then_some(5));
        }
        replica.once("1", true);
        replica.end_round();
        assert!(replica.names(fleetline_topics::quota::QUOTA).is_empty(), "level 2 has no new form");
        replica.raise(Feature::TopicQuotas.level());
        for step in 0..3 {
            for number in (step..2 * STEP + 200).step_by(37) {
                replica.retain(&topic(number), if number % 2 == 0 { "" } else { "a newer one" });
            }
            replica.upkeep(RetainedLimits::NONE, 0);
            if !has_long_rounds {
                assert_eq!(replica.usage().uncounted_from.is_some(), step < 2);
                replica.machine.load(replica.store.as_ref()).unwrap();
            }
        }
        replica.end_round();
        assert!(replica.usage().expiring > 10);
        replica.store.scan(GroupId::of_partition(P), KeyKind::Document, b"", 100_000).unwrap()
    });
    assert!(rows[0] == rows[1]);
}

#[test]
fn a_recovery_continues_after_a_lost_raise_of_the_level() {
    let mut replica = Replica::at(Feature::TopicQuotas.level() - 1, DeviceLimits::at);
    let upkeep = Upkeep { limits: RetainedLimits { messages: 1, bytes: 1 }, now_ms: 0 };
    let command = Command { head: upkeep.encode(), body: Bytes::new() };
    let apply = |machine: &mut PartitionMachine| {
        machine.apply(LogId::new(1, 3), &command, &mut StateBatch::default()).is_ok()
    };
    assert!(!apply(&mut replica.machine));
    replica.machine.entries_lost(fleetline_types::LogIndex(2)..fleetline_types::LogIndex(3));
    assert!(apply(&mut replica.machine));
}
