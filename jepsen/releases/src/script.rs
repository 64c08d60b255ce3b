//! The script that a node of each release runs before its folder is kept: every command, and a row of every kind left
//! behind.
//!
//! The script proposes raw entries, past the guard that raises a partition's level. It starts at level 1 and rises, as an old hub
//! does, so the log has entries on both sides of the rise.
//!
//! A command that is added to one of the enums doesn't compile here until it has a name in [`names`], and the test
//! fails until the script uses it. Times are the script's own, so that rows come out alike.

mod control;
mod devices;
mod fleet;
mod log;
mod runs;
mod stream;

use std::collections::BTreeSet;

use bytes::Bytes;
use fleetline_cluster::{ControlCommand, ControlReply};
use fleetline_devices::{Commit, CommitReply, DeviceCommand, DeviceReply, Op};
use fleetline_streams::{StreamCommand, StreamReply};
use fleetline_types::{GroupId, PartitionId};
use prost::Message;

use crate::node::Node;

pub(crate) use log::LOG_GROUPS;

/// When the script begins.
const START: u64 = 1_700_000_000_000;
/// Where nearly everything happens.
const MAIN: PartitionId = PartitionId(0);

/// The names of an enum's variants, and of a value's: one that is missing here doesn't compile.
macro_rules! names {
    ($all:ident, $of:ident, $type:ident, $($variant:ident)+) => {
        const $all: &[&str] = &[$(concat!(stringify!($type), "::", stringify!($variant))),+];
        fn $of(value: &$type) -> &'static str {
            match value { $($type::$variant { .. } => concat!(stringify!($type), "::", stringify!($variant))),+ }
        }
    };
}

names!(OPS, op_name, Op, PutDevice DeleteDevice PatchTwin PatchReported OpenSession CloseSession Subscribe SendCommand
    LockCommand SettleCommand PurgeCommands ExpireCommands LockFeedback SettleFeedback Bulk BeginUpload FinishUpload
    PutDocument Emit GuardedBulk NoteResult DropJob Configure Report SetIndexes Reindex ImportDevice NoteDelivery
    Depart Arrive SetUpdateToken NoteActivity);
names!(STREAM, stream_name, StreamCommand, Append GroupJoin GroupRelease GroupRemove Claim Checkpoint Trim
    RaiseLevel Mark Compact StartAt);
names!(CONTROL, control_name, ControlCommand, Bootstrap AddNode SetDraining RemoveNode ReplaceNode SetPlacement
    PlacementReached CreateToken RaiseFeatureLevel SetRetention SetReplicas PutHubSetting Drain
    RaiseWithoutRouting);

/// Both forms of a commit, which is a struct.
const COMMITS: [&str; 2] = ["Commit", "Commit that forgets"];

pub(crate) struct Script<'n> {
    node: &'n Node,
    now: u64,
    used: BTreeSet<&'static str>,
}

impl Script<'_> {
    /// Proposes a change of devices. It is accepted or refused, as `good` says.
    async fn device(&mut self, op: Op, good: bool) -> DeviceReply {
        self.used.insert(op_name(&op));
        self.now += 7;
        let (head, body) = DeviceCommand { now_ms: self.now, op: Some(op.clone()) }.encode_entry();
        let reply = self.node.propose(GroupId::of_partition(MAIN), head, body).await;
        let reply = DeviceReply::decode(reply).unwrap();
        assert_eq!(reply.error.is_none(), good, "{op:?}: {:?}", reply.error);
        reply
    }

    async fn commit(&mut self, commit: Commit) -> CommitReply {
        self.used.insert(COMMITS[usize::from(commit.forget)]);
        self.now += 7;
        let (head, body) = Commit { now_ms: self.now, ..commit }.encode_entry();
        CommitReply::decode(self.node.propose(GroupId::of_partition(MAIN), head, body).await).unwrap()
    }

    async fn stream(&mut self, partition: PartitionId, command: StreamCommand, body: Bytes) -> StreamReply {
        self.used.insert(stream_name(&command));
        let reply = self.node.propose(GroupId::of_partition(partition), command.encode(), body).await;
        StreamReply::decode(&reply).unwrap()
    }

    async fn control(&mut self, command: ControlCommand, good: bool) {
        self.used.insert(control_name(&command));
        let reply = self.node.propose(GroupId::CONTROL, command.encode(), Bytes::new()).await;
        let reply = ControlReply::decode(&reply).unwrap();
        assert_eq!(!matches!(reply, ControlReply::Refused(_)), good, "{command:?}: {reply:?}");
    }
}

/// The names of all commands that a log can contain.
pub(crate) fn commands() -> Vec<&'static str> {
    [OPS, STREAM, CONTROL, &COMMITS].concat()
}

/// Runs the script on a new node; gives the names of commands that it doesn't use.
pub(crate) async fn run(node: &Node) -> Vec<&'static str> {
    let mut script = Script { node, now: START, used: BTreeSet::new() };
    control::run(&mut script).await;
    devices::run(&mut script).await;
    stream::run(&mut script).await;
    log::run(node.storage.log.as_ref());
    commands().into_iter().filter(|name| !script.used.contains(name)).collect()
}
