//! A feature level that doesn't exist yet: what replicas compute with changes at one entry of the log, on all of them,
//! and a replica of a release that doesn't know the level stops there.

use std::sync::Arc;

use bytes::Bytes;
use fleetline_devices::{
    Condition, DeviceCommand, DeviceKey, DeviceLimits, DeviceQuery, DeviceReply, Op, PutDevice, PutDocument,
    REINDEX_MAX,
};
use fleetline_partition::{Levels, PartitionMachine};
use fleetline_raft_group::{Command, Machine, MachineError};
use fleetline_state::memory::MemState;
use fleetline_state::{KeyKind, StateBatch, StateStore};
use fleetline_streams::{StreamCommand, StreamLimits, StreamQuery, StreamReply};
use fleetline_types::{FEATURE_LEVEL, GroupId, LogId, MemberId, PartitionId};
use prost::Message;

const PARTITION: PartitionId = PartitionId(2);
const NEXT: u32 = FEATURE_LEVEL + 1;

/// The release to come: one checkpoint more a partition, and shorter names of documents.
const COMING: Levels = Levels {
    newest: NEXT,
    stream: |limits, level| StreamLimits { groups_max: if level < NEXT { 1 } else { 2 }, ..limits },
    devices: |level| DeviceLimits {
        document_name_max: if level < NEXT { 512 } else { 4 },
        ..DeviceLimits::at(level)
    },
};

struct Replica {
    store: Arc<MemState>,
    machine: PartitionMachine,
}

fn machine(store: &Arc<MemState>, levels: Levels) -> Result<PartitionMachine, MachineError> {
    let (machine, _) = PartitionMachine::new(PARTITION, 4, StreamLimits::default(), store.clone());
    let mut machine = machine.with_levels(levels);
    machine.load(store.as_ref())?;
    Ok(machine)
}

impl Replica {
    fn new(levels: Levels) -> Replica {
        let store = Arc::new(MemState::new());
        Replica { machine: machine(&store, levels).unwrap(), store }
    }

    /// Applies entries as one round.
    fn round(&mut self, first: u64, entries: &[Command]) -> Result<Vec<Bytes>, MachineError> {
        let mut out = StateBatch::default();
        let mut replies = Vec::new();
        for (index, entry) in (first..).zip(entries) {
            replies.push(self.machine.apply(LogId::new(1, index), entry, &mut out)?.0);
        }
        self.machine.end_of_round(&mut out)?;
        self.store.write(out).unwrap();
        Ok(replies)
    }
}

fn stream(command: &StreamCommand) -> Command {
    Command { head: command.encode(), body: Bytes::new() }
}

fn claim(group: &str) -> Command {
    stream(&StreamCommand::Claim { group: group.to_owned(), member: MemberId(1), epoch: 1 })
}

fn document() -> Command {
    let condition = Condition::upsert();
    let put = PutDocument { name: "a/long".into(), condition, ..PutDocument::default() };
    let (head, body) = DeviceCommand { now_ms: 1, op: Some(Op::PutDocument(put)) }.encode_entry();
    Command { head, body }
}

fn raise(to: u32) -> Command {
    stream(&StreamCommand::RaiseLevel { to })
}

/// Two replicas, one of which ends a round and restarts after each entry.
#[test]
fn replicas_change_at_one_entry() {
    let entries =
        [claim("a"), claim("b"), document(), raise(NEXT), claim("b"), document(), raise(1), claim("c")];
    let mut whole = Replica::new(COMING);
    let mut steps = Replica::new(COMING);
    let replies = whole.round(1, &entries).unwrap();
    for (index, entry) in (1..).zip(&entries) {
        let reply = steps.round(index, std::slice::from_ref(entry)).unwrap();
        assert_eq!(reply, replies[index as usize - 1..index as usize], "entry {index}");
        steps.machine = machine(&steps.store, COMING).unwrap();
    }
    assert_eq!(whole.store.rows(), steps.store.rows());
    assert_eq!(StreamQuery::new(whole.store.as_ref(), PARTITION).level().unwrap(), NEXT);
    let accepted = |index: usize| {
        if entries[index].body.is_empty() {
            !matches!(StreamReply::decode(&replies[index]).unwrap(), StreamReply::Refused(_))
        } else {
            DeviceReply::decode(replies[index].as_ref()).unwrap().error.is_none()
        }
    };
    let accepted: Vec<bool> = (0..entries.len()).map(accepted).collect();
    assert_eq!(accepted, [true, false, true, true, true, false, false, false]);
}

/// A replica of this release stops at the entry, and doesn't start on rows that were written behind it.
#[test]
fn a_level_that_is_not_known() {
    let mut old = Replica::new(Levels::default());
    old.round(1, &[raise(FEATURE_LEVEL)]).unwrap();
    let error = old.round(2, &[raise(NEXT)]).unwrap_err();
    assert!(error.to_string().contains("upgrade this node"), "{error}");

    let mut new = Replica::new(COMING);
    new.round(1, &[claim("a"), raise(NEXT)]).unwrap();
    let error = machine(&new.store, Levels::default()).err().unwrap();
    assert!(error.to_string().contains("upgrade this node"), "{error}");
}

/// At level 1 nothing is written that release 0.1.0 doesn't read: its first row of the stream's ends has version 1.
#[test]
fn level_1_writes_its_own_forms() {
    let mut replica = Replica::new(COMING);
    let head = |replica: &Replica| {
        let row = replica.store.get(GroupId::of_partition(PARTITION), KeyKind::StreamHead, b"").unwrap();
        row.map(|row| row[0])
    };
    replica.round(1, &[raise(1)]).unwrap();
    assert_eq!(head(&replica), None, "nothing has changed");
    replica.round(2, &[raise(NEXT)]).unwrap();
    assert_eq!(head(&replica), Some(2));
}

/// Reaching level 3 builds the indexes of a small partition at once. A larger partition leaves the rest to its leader.
#[test]
fn level_3_starts_the_index_build() {
    for (devices, is_complete) in [(0, true), (REINDEX_MAX - 1, true), (REINDEX_MAX + 1, false)] {
        let put = |number| {
            let key = DeviceKey::device(format!("d{number}"));
            let put = PutDevice { key, tags: r#"{"site":1}"#.into(), ..PutDevice::default() };
            let (head, body) = DeviceCommand::new(Op::PutDevice(put)).encode_entry();
            Command { head, body }
        };
        let mut replica = Replica::new(Levels::default());
        let mut entries: Vec<_> = (0..devices).map(put).collect();
        entries.extend([raise(2), raise(3), raise(3)]);
        replica.round(1, &entries).unwrap();
        let query = DeviceQuery::new(replica.store.as_ref(), PARTITION);
        assert_eq!(query.indexes().unwrap().is_complete(), is_complete, "{devices} devices");
        assert_eq!(query.indexed(&[0], b"", 1000).unwrap().len() as u32, devices.min(REINDEX_MAX));
    }
}
