//! Replicated state of streams and of the control group: any commands in any order.
//!
//! Two replicas apply the same commands, one round each or many in a round. They answer the same, a refusal
//! changes nothing, and what is read from the rows afterwards is the state that wrote them.

use std::collections::BTreeSet;

use bytes::Bytes;
use fleetline_batch::{BatchBuilder, Compression, Producer, RecordRef};
use fleetline_cluster::{ControlCommand, ControlReply, ControlState, placement, reconcile};
use fleetline_state::memory::MemState;
use fleetline_state::{StateBatch, StateStore};
use fleetline_streams::{StreamCommand, StreamLimits, StreamQuery, StreamReply, StreamState, TrimPoint};
use fleetline_types::{LogId, LogIndex, MemberId, NodeId, Offset, PartitionId, ProducerId, TimestampMs};

use crate::input::{Input, plans};
use crate::{Seen, Target};

pub(crate) const COMMANDS: Target = Target {
    name: "stream-commands",
    about: "replicas of a stream agree, refusals change nothing, rows hold all of it",
    run: commands,
    seeds: plans,
    len_max: 1024,
    quick: 12_000,
};

pub(crate) const CONTROL: Target = Target {
    name: "control-commands",
    about: "the same for members, placement and settings; placement can always be planned",
    run: control,
    seeds: plans,
    len_max: 1024,
    quick: 1_500,
};

const PARTITION: PartitionId = PartitionId(1);
const PARTITIONS: u32 = 4;
/// Small, so that a short plan reaches them.
const LIMITS: StreamLimits =
    StreamLimits { producers_max: 3, producer_idle_ms: 30, groups_max: 3, members_max: 3 };

struct Replica {
    store: MemState,
    state: StreamState,
    round: StateBatch,
}

impl Replica {
    fn new() -> Replica {
        let store = MemState::new();
        let state = StreamState::load(&store, PARTITION, PARTITIONS, LIMITS).unwrap();
        Replica { store, state, round: StateBatch::default() }
    }

    fn end_round(&mut self) {
        self.state.end_of_round(&mut self.round);
        self.store.write(std::mem::take(&mut self.round)).unwrap();
    }

    /// A restart finds what was there.
    fn check_restart(&mut self) {
        self.end_round();
        let read = StreamState::load(&self.store, PARTITION, PARTITIONS, LIMITS).unwrap();
        assert!(read == self.state, "read\n{read:?}\nwas\n{:?}", self.state);
    }
}

fn commands(data: &[u8], seen: &mut Seen) {
    let mut input = Input::new(data);
    let mut short = Replica::new();
    let mut long = Replica::new();
    let mut index = 0;
    while !input.is_empty() {
        index += 1 + input.below(3) as u64;
        let (command, body) = match input.below(12) {
            0 => (retention(&short, &mut input), Bytes::new()),
            _ => command(&mut input),
        };
        let command =
            if command.check().is_ok() { StreamCommand::decode(&command.encode()).unwrap() } else { command };
        let id = LogId::new(1, index);
        let before = short.state.clone();
        let rows = short.round.ops.len();
        let reply = short.state.apply(id, &command, &body, &mut short.round).unwrap();
        if let StreamReply::Refused(error) = &reply {
            assert!(short.state == before && short.round.ops.len() == rows, "{error} has changed something");
        }
        assert_eq!(StreamReply::decode(&reply.encode()).as_ref(), Ok(&reply));
        assert_eq!(long.state.apply(id, &command, &body, &mut long.round).unwrap(), reply);
        seen.note("reply", &reply);
        short.end_round();
        match input.below(12) {
            0 => short.check_restart(),
            1 | 2 => long.check_restart(),
            _ => {}
        }
    }
    short.check_restart();
    long.check_restart();
    assert!(short.state == long.state);
    reads(&short, &mut input);
}

/// Every record is found where the index says, and no reading fails.
fn reads(replica: &Replica, input: &mut Input<'_>) {
    let query = StreamQuery::new(&replica.store, PARTITION);
    let head = query.head().unwrap();
    for offset in head.start.0..head.next.0.min(head.start.0 + 50) {
        let found = query.locate(Offset(offset)).unwrap();
        let first = found.first().expect("a retained record is not in the index");
        assert!(first.base_offset.0 <= offset && offset < first.end().0);
    }
    let _ = (
        query.locate(Offset(input.number())).unwrap(),
        query.locate_time(TimestampMs(input.number())).unwrap(),
    );
    query.trim_point(TimestampMs(input.number()), input.number()).unwrap();
    query.sweep().unwrap();
    query.consumer_groups().unwrap();
}

/// The command that a leader proposes when retention has something to delete.
fn retention(replica: &Replica, input: &mut Input<'_>) -> StreamCommand {
    let query = StreamQuery::new(&replica.store, PARTITION);
    let point = query.trim_point(TimestampMs(input.number()), input.number()).unwrap();
    let point = point.unwrap_or(TrimPoint {
        expected_start: Offset(0),
        first_kept: Offset(0),
        first_kept_entry: LogIndex(0),
        freed_bytes: 0,
    });
    StreamCommand::Trim {
        expected_start: point.expected_start,
        first_kept: point.first_kept,
        first_kept_entry: point.first_kept_entry,
        freed_bytes: point.freed_bytes,
    }
}

fn command(input: &mut Input<'_>) -> (StreamCommand, Bytes) {
    let group = input.pick(&["g", "h", "i", "j", ""]).to_owned();
    let member = MemberId(input.below(24) as u64);
    let command = match input.below(16) {
        0..=5 => return (StreamCommand::Append { time: TimestampMs(input.number()) }, batch(input)),
        6 | 7 => StreamCommand::GroupJoin {
            group,
            member: input.flag().then_some(member),
            client_name: input.text(9).to_owned(),
            session_timeout_ms: input.number(),
        },
        8 => {
            let released = (0..input.below(5)).map(|_| PartitionId(input.number() as u32)).collect();
            StreamCommand::GroupRelease { group, member, released }
        }
        9 => {
            let members = (0..input.below(5)).map(|_| MemberId(input.below(24) as u64)).collect();
            StreamCommand::GroupRemove { group, members }
        }
        10 | 11 => StreamCommand::Claim { group, member, epoch: input.number() },
        12 | 13 => StreamCommand::Checkpoint { group, epoch: input.number(), next: Offset(input.number()) },
        _ => StreamCommand::Trim {
            expected_start: Offset(input.number()),
            first_kept: Offset(input.number()),
            first_kept_entry: LogIndex(input.number()),
            freed_bytes: input.number(),
        },
    };
    (command, Bytes::new())
}

fn batch(input: &mut Input<'_>) -> Bytes {
    let producer = Producer {
        id: ProducerId(input.below(5) as u64),
        epoch: input.below(3) as u32,
        first_sequence: input.number(),
    };
    let mut builder = BatchBuilder::default();
    for _ in 0..=input.below(4) {
        builder.push(&RecordRef { device: b"d", body: b"{}", ..RecordRef::default() }).unwrap();
    }
    builder.finish(producer, Compression::None).unwrap_or_default()
}

fn control(data: &[u8], seen: &mut Seen) {
    let mut input = Input::new(data);
    let store = MemState::new();
    let mut state = ControlState::load(&store).unwrap();
    while !input.is_empty() {
        let command = control_command(&mut input);
        assert_eq!(ControlCommand::decode(&command.encode()).as_ref(), Ok(&command));
        let before = state.clone();
        let mut rows = StateBatch::default();
        let reply = state.apply(&command, &mut rows);
        seen.note("reply", &reply);
        if let ControlReply::Refused(error) = &reply {
            assert!(state == before && rows.ops.is_empty(), "{error} has changed something");
        }
        store.write(rows).unwrap();
        let read = ControlState::load(&store).unwrap();
        assert!(read == state, "read\n{read:?}\nwas\n{state:?}");
        plan(&state, &mut input);
    }
}

/// Whatever the state, placement can be planned, and what it plans can be decided.
fn plan(state: &ControlState, input: &mut Input<'_>) {
    let lost: BTreeSet<NodeId> = state.nodes.keys().copied().filter(|_| input.below(4) == 0).collect();
    let seen = placement::Observations { lost: lost.clone(), ..Default::default() };
    for change in placement::plan(state, &seen, 4) {
        let mut next = state.clone();
        let command = ControlCommand::SetPlacement {
            partition: change.partition,
            replicas: change.replicas.clone(),
            expected_epoch: change.expected_epoch,
        };
        let reply = next.apply(&command, &mut StateBatch::default());
        assert!(!matches!(reply, ControlReply::Refused(_)), "{command:?}: {reply:?}");
    }
    let voters = placement::control_voters(state, &lost, &BTreeSet::new(), &BTreeSet::new());
    assert!(voters.iter().all(|node| state.nodes.contains_key(node)));
    let observed = reconcile::Observed::default();
    let desired: Vec<NodeId> = voters.iter().copied().collect();
    let _ = reconcile::next_step(&desired, &lost, &observed);
}

fn control_command(input: &mut Input<'_>) -> ControlCommand {
    let node = |input: &mut Input<'_>| NodeId(input.below(9) as u64);
    let text = |input: &mut Input<'_>| input.pick(&["a", "b", "c", "d", ""]).to_owned();
    match input.below(20) {
        0..=2 => ControlCommand::Bootstrap {
            cluster: text(input),
            partitions: input.number() as u32 % 9,
            replicas: input.number() as u32 % 9,
            authority_pem: text(input),
            authority_key_pem: text(input),
        },
        3..=7 => ControlCommand::AddNode {
            disk_id: format!("{}{}", text(input), input.below(3)),
            client_address: text(input),
            peer_address: text(input),
            zone: text(input),
            feature_level: input.number() as u32,
        },
        8 if input.flag() => ControlCommand::Drain { node: node(input), fewer_replicas: input.flag() },
        8 => ControlCommand::SetDraining { node: node(input), draining: input.flag() },
        9 | 10 => ControlCommand::RemoveNode { node: node(input), force: input.flag() },
        11 => ControlCommand::ReplaceNode { old: node(input), new: node(input) },
        12..=14 => ControlCommand::SetPlacement {
            partition: PartitionId(input.below(9) as u32),
            replicas: (0..input.below(6)).map(|_| node(input)).collect(),
            expected_epoch: input.number(),
        },
        15 => ControlCommand::PlacementReached {
            partition: PartitionId(input.below(9) as u32),
            epoch: input.number(),
        },
        16 => ControlCommand::CreateToken {
            id: text(input),
            secret_hash: Bytes::copy_from_slice(input.bytes(9)),
            expires: TimestampMs(input.number()),
            now: TimestampMs(input.number()),
        },
        17 if input.flag() => ControlCommand::RaiseWithoutRouting { to: input.number() as u32 },
        17 => ControlCommand::RaiseFeatureLevel { to: input.number() as u32 },
        18 if input.flag() => ControlCommand::SetReplicas { replicas: input.number() as u32 % 9 },
        18 => ControlCommand::SetRetention { time_ms: input.number(), bytes: input.number() },
        _ => ControlCommand::PutHubSetting {
            name: text(input),
            value: Bytes::copy_from_slice(input.bytes(9)),
            expected_version: input.number(),
        },
    }
}
