//! Replicated state of devices: any commands in any order.
//!
//! Two replicas apply the same commands, one round each or many in a round. They answer the same and end with
//! the same rows, a refusal changes nothing, and the counters are what is there.

use std::sync::Arc;

use bytes::Bytes;
use fleetline_devices::{
    ActivityTime, Arrive, AssignmentChange, AuthRow, BeginUpload, Bulk, BulkItem, CloseSession, CommandRow,
    Condition, Configure, ConnectionPlace, DeleteDevice, Depart, DeviceCommand, DeviceKey, DeviceQuery,
    DeviceReply, DeviceSpec, DeviceState, DropJob, Emit, EventRow, ExpireCommands, FinishUpload, GuardedBulk,
    IndexPath, InstalledUpdate, LockCommand, LockFeedback, NoteActivity, NoteResult, Op, OpenSession, Parcel,
    PatchReported, PatchTwin, Property, PurgeCommands, PutDevice, PutDocument, Reindex, Report, SendCommand,
    SetIndexes, SetUpdateToken, SettleCommand, SettleFeedback, Subscribe, SubscriptionRow, Ticket, UploadRow,
    WillRow, check_derived_rows,
};
use fleetline_state::memory::MemState;
use fleetline_state::{KeyKind, StateBatch, StateStore};
use fleetline_types::{Feature, GroupId, LogId, PartitionId};

use crate::input::{Input, plans};
use crate::{Seen, Target};

pub(crate) const COMMANDS: Target = Target {
    name: "device-commands",
    about: "replicas of devices agree to the last row, refusals change nothing, counters are right",
    run: commands,
    seeds: plans,
    len_max: 2048,
    quick: 3_000,
};

pub(crate) const MOVES: Target = Target {
    name: "device-moves",
    about: "the same at feature level 4, with devices that depart and arrive, also from damaged parcels",
    run: moves,
    seeds: plans,
    len_max: 2048,
    quick: 1_000,
};

const PARTITION: PartitionId = PartitionId(0);
/// The choices of an operation that isn't a bulk.
const SINGLE_KINDS: usize = 48;

/// A replica, and the changes of its round.
pub(crate) struct Replica {
    pub(crate) store: Arc<MemState>,
    state: DeviceState,
    round: StateBatch,
}

impl Replica {
    pub(crate) fn load(store: Arc<MemState>) -> Option<Replica> {
        let mut state = DeviceState::load(store.clone(), PARTITION).ok()?;
        state.set_level(Feature::Fleet.level());
        Some(Replica { store, state, round: StateBatch::default() })
    }

    /// `None` when rows can't be read, which stops a replica.
    pub(crate) fn apply(&mut self, index: u64, command: &DeviceCommand) -> Option<DeviceReply> {
        let rows = self.round.ops.len();
        let reply = self.state.apply(LogId::new(1, index), command, &mut self.round).ok()?;
        if let Some(error) = &reply.error {
            assert_eq!(self.round.ops.len(), rows, "{error:?} has changed something by {command:?}");
        }
        Some(reply)
    }

    pub(crate) fn end_round(&mut self) {
        self.state.end_of_round(&mut self.round);
        self.store.write(std::mem::take(&mut self.round)).unwrap();
        self.state.published();
    }
}

fn commands(data: &[u8], seen: &mut Seen) {
    compare_replicas(data, seen, Feature::Fleet.level(), |input, index, _| op(input, index));
}

fn moves(data: &[u8], seen: &mut Seen) {
    compare_replicas(data, seen, Feature::DeviceMoves.level(), |input, index, store| {
        if input.below(3) == 0 { move_step(input, store) } else { op(input, index) }
    });
}

/// The next step that the tickets of a move allow. One partition plays both hubs.
fn move_step(input: &mut Input<'_>, store: &MemState) -> Op {
    let query = DeviceQuery::new(store, PARTITION);
    let [(old, parcel), (new, receipt)] = ["out", "in"].map(|name| {
        let row = query.document(name).unwrap().unwrap_or_default();
        (Ticket { name: name.to_owned(), version: row.version }, row.value)
    });
    let reserve = |Ticket { name, .. }: Ticket| {
        Op::PutDocument(PutDocument { name, condition: Condition::upsert(), ..PutDocument::default() })
    };
    if new.version == 0 || !receipt.is_empty() {
        return reserve(new);
    }
    if old.version == 0 || input.below(4) == 0 {
        return reserve(old);
    }
    if parcel.is_empty() {
        return Op::Depart(Depart { key: key(input), ticket: old, refuses_messages: false });
    }
    let mut bytes = parcel.to_vec();
    if input.flag() {
        let at = input.below(256) * bytes.len() / 256;
        bytes[at] = input.byte();
    }
    let parcel = Parcel::from_bytes(&bytes).unwrap_or_default();
    Op::Arrive(Box::new(Arrive { key: key(input), ticket: new, parcel }))
}

fn compare_replicas(
    data: &[u8],
    seen: &mut Seen,
    level: u32,
    next: impl Fn(&mut Input<'_>, u64, &MemState) -> Op,
) {
    let mut input = Input::new(data);
    let mut short = Replica::load(Arc::new(MemState::new())).unwrap();
    let mut long = Replica::load(Arc::new(MemState::new())).unwrap();
    short.state.set_level(level);
    long.state.set_level(level);
    let mut index = 0;
    let mut now_ms = 1_000_000;
    while !input.is_empty() {
        index += 1 + input.below(3) as u64;
        now_ms += [0, 1, 1_000, 3_600_000][input.below(4)];
        let command = DeviceCommand { now_ms, op: Some(next(&mut input, index, &short.store)) };
        let (head, body) = command.encode_entry();
        let command = DeviceCommand::decode_entry(&head, &body).unwrap();
        let reply = short.apply(index, &command).unwrap();
        seen.note("op", &format_args!("{}", name(&command)));
        seen.mark("error", reply.error.as_ref().map_or(0, |error| error.code as usize));
        assert_eq!(long.apply(index, &command), Some(reply));
        short.end_round();
        if input.below(6) == 0 {
            long.end_round();
        }
    }
    long.end_round();
    assert!(short.store.rows() == long.store.rows(), "replicas differ by where their rounds end");
    counters(&short.store);
    let rows: Vec<_> =
        short.store.rows().into_iter().map(|(row, value)| (row.kind, row.key, value)).collect();
    assert_eq!(check_derived_rows(&rows), Ok(()));
}

/// A command's kind.
fn name(command: &DeviceCommand) -> String {
    format!("{:?}", command.op).chars().skip(5).take_while(|letter| letter.is_alphanumeric()).collect()
}

/// The partition's counters are what can be counted.
fn counters(store: &MemState) {
    let query = DeviceQuery::new(store, PARTITION);
    let rows = |kind| store.scan(GroupId::of_partition(PARTITION), kind, b"", 10_000).unwrap();
    let head = query.head().unwrap();
    let identities = query.devices(b"", 1000).unwrap().rows;
    let devices = || identities.iter().filter(|row| !row.key.is_module());
    assert_eq!(head.devices, devices().count() as u64);
    assert_eq!(head.disabled, devices().filter(|row| row.spec.disabled).count() as u64);
    let sessions = devices().filter_map(|row| query.session(&row.key).unwrap());
    assert_eq!(head.connected, sessions.filter(|session| session.connected).count() as u64);
    assert_eq!(head.feedback, rows(KeyKind::Feedback).len() as u64);
    assert_eq!(head.documents, rows(KeyKind::Document).len() as u64);
    let waiting = rows(KeyKind::Command);
    let mut counted = 0;
    for row in &identities {
        let prefix = row.key.numbered_prefix();
        let found = waiting.iter().filter(|(key, _)| key.starts_with(&prefix)).count();
        assert_eq!(query.command_count(&row.key).unwrap() as usize, found, "commands of {:?}", row.key);
        counted += found;
    }
    assert_eq!(counted, waiting.len(), "commands of nobody");
    // Nothing outlives its identity.
    for kind in [KeyKind::Twin, KeyKind::Session, KeyKind::CommandQueue, KeyKind::Activity] {
        for (key, _) in rows(kind) {
            assert!(identities.iter().any(|row| row.key.row_key() == key), "{kind:?} of nobody: {key:?}");
        }
    }
}

fn key(input: &mut Input<'_>) -> DeviceKey {
    let device = input.pick(&["a", "b", "ab"]);
    match input.below(5) {
        0 => DeviceKey::module(device, input.pick(&["m", "n"])),
        _ => DeviceKey::device(device),
    }
}

fn condition(input: &mut Input<'_>) -> Condition {
    let kind = input.pick(&[
        Condition::ABSENT,
        Condition::ANY,
        Condition::ANY,
        Condition::TAG,
        Condition::UPSERT,
        9,
    ]);
    Condition { kind, tag: input.below(6) as u64 }
}

fn document(input: &mut Input<'_>) -> Bytes {
    let texts: [&str; 8] = [
        "{\"a\":1}",
        "{\"a\":{\"b\":[1]}}",
        "{\"a\":null}",
        "",
        "{}",
        "[]",
        "{\"a\":",
        "{\"$metadata\":1,\"x\":\"y\"}",
    ];
    Bytes::from_static(input.pick(&texts).as_bytes())
}

/// A session's epoch is made of the entry's number: guess a recent one.
fn epoch(input: &mut Input<'_>, index: u64) -> u64 {
    let back = input.below(12) as u64;
    index.saturating_sub(back) << 8 | input.pick(&[0, 0, 0, 1])
}

/// An operation; `index` is that of its entry.
pub(crate) fn op(input: &mut Input<'_>, index: u64) -> Op {
    match input.below(SINGLE_KINDS + 4) {
        kind @ SINGLE_KINDS.. => {
            let ops =
                (0..input.below(5)).map(|_| BulkItem { op: Some(single(input, kind, index)) }).collect();
            if kind % 2 == 0 {
                Op::Bulk(Bulk { ops })
            } else {
                Op::GuardedBulk(GuardedBulk { ops, job: number(input), new_documents: 0 })
            }
        }
        kind => single(input, kind, index),
    }
}

/// The number of a job or a configuration.
fn number(input: &mut Input<'_>) -> u64 {
    input.pick(&[1, 2, u64::MAX, 0])
}

fn fleet(input: &mut Input<'_>, key: DeviceKey, kind: usize, index: u64) -> Op {
    let state = |input: &mut Input<'_>| input.pick(&[1, 2, 0, 4, 255, 256]);
    match kind {
        0 | 1 => {
            let expected = input.flag().then(|| state(input));
            Op::NoteResult(NoteResult::new(number(input), key, expected, state(input)))
        }
        2 if input.flag() => Op::SetUpdateToken(SetUpdateToken { key, hash: document(input) }),
        2 if input.flag() => {
            let message_ms = input.pick(&[0, 1, u64::MAX]);
            Op::NoteActivity(NoteActivity { times: vec![ActivityTime { key, message_ms }] })
        }
        2 => Op::DropJob(DropJob { job: number(input) }),
        3..=5 => {
            let assignments = (0..input.below(3)).map(|_| AssignmentChange {
                expected: input.flag().then(|| state(input)),
                ..AssignmentChange::set(number(input), state(input))
            });
            let assignments = assignments.collect();
            let update = InstalledUpdate { offer_id: input.below(3) as u32, ..InstalledUpdate::default() };
            let installed = (input.below(4) == 3).then(|| Box::new(update));
            let desired = document(input);
            Op::Configure(Configure { key, assignments, desired, installed, ..Configure::default() })
        }
        6 => {
            let auth_version = input.flag().then(|| epoch(input, index));
            Op::Report(Report { key, auth_version, patch: document(input) })
        }
        7 => {
            let texts = ["properties.desired.a", "properties.desired.a.b", "properties.reported.a", "tags.a"];
            let paths = (0..input.below(3))
                .map(|_| IndexPath { segments: input.pick(&texts).split('.').map(str::to_owned).collect() });
            Op::SetIndexes(SetIndexes { paths: paths.collect() })
        }
        _ => Op::Reindex(Reindex { twins: input.below(3) as u32 }),
    }
}

fn single(input: &mut Input<'_>, kind: usize, index: u64) -> Op {
    let key = key(input);
    match if kind >= SINGLE_KINDS { input.below(SINGLE_KINDS) } else { kind } {
        0..=6 => Op::PutDevice(PutDevice {
            key,
            spec: DeviceSpec {
                disabled: input.below(4) == 0,
                device_scope: input.pick(&["", "s", "t"]).into(),
                auth: AuthRow { kind: input.pick(&[0, 0, 1, 2, 3, 77]), ..AuthRow::default() },
                ..DeviceSpec::default()
            },
            condition: condition(input),
            new_primary_key: "a2V5".into(),
            new_secondary_key: "a2V5".into(),
            tags: document(input),
            desired: document(input),
            ..PutDevice::default()
        }),
        7 => Op::DeleteDevice(DeleteDevice { key, condition: condition(input) }),
        8..=10 => Op::PatchTwin(PatchTwin {
            key,
            tags: document(input),
            desired: document(input),
            replace: input.flag(),
            condition: condition(input),
        }),
        11 | 12 => Op::PatchReported(PatchReported {
            key,
            epoch: epoch(input, index),
            patch: document(input),
            if_version: input.below(4) as u64,
        }),
        13..=16 => Op::OpenSession(OpenSession {
            key,
            auth_version: epoch(input, index),
            place: ConnectionPlace { node: 1, incarnation: 1, connection: input.below(4) as u64 },
            clean: input.flag(),
            will: input.flag().then(|| WillRow { bag: "k=v".into(), body: Bytes::from_static(b"gone") }),
            model_id: String::new(),
            fresh: input.flag(),
            expiry_secs: input.below(3) as u32,
            ..OpenSession::default()
        }),
        17 | 18 => Op::CloseSession(CloseSession {
            key,
            epoch: epoch(input, index),
            graceful: input.flag(),
            expiry_secs: input.flag().then(|| input.below(3) as u32),
            ..CloseSession::default()
        }),
        19 => {
            let filter = |input: &mut Input<'_>| input.pick(&["x/#", "y", "z"]).to_owned();
            let add =
                (0..input.below(3)).map(|_| SubscriptionRow { filter: filter(input), qos: 1 }).collect();
            let remove = (0..input.below(3)).map(|_| filter(input)).collect();
            Op::Subscribe(Subscribe { key, epoch: epoch(input, index), add, remove })
        }
        20..=23 => Op::SendCommand(SendCommand {
            key,
            command: CommandRow {
                body: Bytes::copy_from_slice(input.bytes(20)),
                expires_ms: input.number(),
                ack: input.pick(&[0, 1, 2, 3, 9]),
                message_id: input.pick(&["", "m1", "m2"]).into(),
                properties: vec![Property { name: "k".into(), value: "v".into() }],
                ..CommandRow::default()
            },
        }),
        24 | 25 => Op::LockCommand(LockCommand {
            key,
            auth_version: epoch(input, index),
            token: input.pick(&["t1", "t2", "t3", ""]).into(),
            lock_ms: input.number(),
        }),
        26..=28 => Op::SettleCommand(SettleCommand {
            key,
            token: input.pick(&["t1", "t2", "t3", ""]).into(),
            epoch: epoch(input, index),
            sequence: epoch(input, index),
            settle: input.pick(&[0, 1, 2, 2, 9]),
            auth_version: epoch(input, index),
        }),
        29 => Op::PurgeCommands(PurgeCommands { key, sequence: None }),
        30 => Op::ExpireCommands(ExpireCommands { keys: vec![key, DeviceKey::device("a")] }),
        31 => Op::LockFeedback(LockFeedback {
            token: input.pick(&["f1", "f2", ""]).into(),
            lock_ms: input.number(),
        }),
        32 => Op::SettleFeedback(SettleFeedback {
            token: input.pick(&["f1", "f2", ""]).into(),
            settle: input.pick(&[0, 1, 2, 9]),
        }),
        33 => Op::BeginUpload(BeginUpload {
            key,
            auth_version: epoch(input, index),
            upload: UploadRow {
                correlation_id: input.pick(&["u1", "u2", ""]).into(),
                blob: "b".into(),
                started_ms: 0,
                expires_ms: input.number(),
            },
        }),
        34 => Op::FinishUpload(FinishUpload {
            key,
            auth_version: epoch(input, index),
            correlation_id: input.pick(&["u1", "u2", ""]).into(),
            event: event(input),
        }),
        35 | 36 => Op::PutDocument(PutDocument {
            name: input.pick(&["f/a", "f/b", ""]).into(),
            value: Bytes::copy_from_slice(input.bytes(9)),
            condition: condition(input),
            delete: input.below(3) == 0,
        }),
        37 => Op::Emit(Emit { event: event(input) }),
        kind => fleet(input, key, kind - 38, index),
    }
}

fn event(input: &mut Input<'_>) -> EventRow {
    let body = Bytes::copy_from_slice(input.bytes(20));
    EventRow { device: "a".into(), time_ms: input.number(), body, endpoints: 2, ..EventRow::default() }
}
