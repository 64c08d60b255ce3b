//! The command that changes runs, and its reply.
//!
//! ```text
//! entry head = 0x45, version u8 = 1     entry body = RunCommit (prost)
//! ```
//!
//! An engine first claims the partition, which starts a new epoch. It then numbers its commits from 1. A commit with an
//! unknown outcome can be sent again unchanged. After a refusal, the engine claims again and rereads the rows.

use bytes::Bytes;
use fleetline_codec::DecodeError;
use fleetline_devices::{Bulk, BulkItem, DeviceCommand, DeviceError, DeviceReply, Op, strict_decode};
use fleetline_types::Term;
use prost::{Message, Oneof};

use crate::id::RunId;
use crate::rows::{RunHead, RunStatus};

const HEAD_KIND: u8 = 0x45;
const VERSION: u8 = 1;

/// The maximum encoded bytes of a commit. It has room for 4 MiB of turns and for their plans.
pub const COMMIT_BYTES_MAX: usize = 8 << 20;
/// The maximum number of device changes in all turns of a commit.
pub const CHANGES_MAX: usize = 256;
/// The maximum number of runs that a commit deletes, in addition to runs that end in it.
pub const DROPS_MAX: usize = 4096;
/// The maximum bytes of a workflow's name, a key, a device id and a plan's hash, which become parts of row keys.
pub const NAME_BYTES_MAX: usize = 2048;
/// The most bytes of events in a turn that counts as a cancellation. A larger turn also holds the results of calls.
const CANCELLATION_BYTES_MAX: usize = 64 << 10;

/// Changes runs, checkpoints and devices atomically.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RunCommit {
    /// The epoch that the engine's claim has returned.
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
    /// The number of the previous commit of this epoch, plus 1.
    #[prost(uint64, tag = "2")]
    pub number: u64,
    /// The checkpoints to move, each at most once.
    #[prost(message, repeated, tag = "3")]
    pub cursors: Vec<CursorMove>,
    /// The plans of new runs. A plan that is already stored, or that no run uses, is ignored.
    #[prost(message, repeated, tag = "4")]
    pub plans: Vec<Plan>,
    /// The turns, at most one for each run.
    #[prost(message, repeated, tag = "5")]
    pub turns: Vec<Turn>,
    /// The runs to delete. Each must have ended, at the latest in this commit. A missing run is ignored.
    #[prost(message, repeated, tag = "6")]
    pub drops: Vec<RunId>,
    /// The trigger states to replace.
    #[prost(message, repeated, tag = "7")]
    pub triggers: Vec<TriggerState>,
    /// Deleted workflows. Each loses its trigger state and its current plan, and its row is deleted with its last run.
    #[prost(string, repeated, tag = "8")]
    pub forget: Vec<String>,
    /// Makes the commit a claim by the leader of this term. A claim contains nothing else.
    #[prost(uint64, optional, tag = "9")]
    pub claim_term: Option<u64>,
    /// The proposing leader's time. The partition sets it.
    #[prost(uint64, tag = "10")]
    pub now_ms: u64,
    /// The successors to set, after the turns and deletions. They exist from feature level 5 on.
    #[prost(message, repeated, tag = "11")]
    pub links: Vec<Link>,
}

/// Sets or replaces the successor of a run, whether or not it has ended. A missing run is ignored.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Link {
    /// A run of this partition.
    #[prost(message, required, tag = "1")]
    pub run: RunId,
    /// A run of any partition.
    #[prost(message, required, tag = "2")]
    pub successor: RunId,
}

/// Moves a checkpoint that was claimed in the term of the engine's claim.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct CursorMove {
    /// The consumer group.
    #[prost(string, tag = "1")]
    pub group: String,
    /// The stored checkpoint. Ignored if the group has none yet.
    #[prost(uint64, tag = "2")]
    pub first: u64,
    /// The first record that hasn't been processed.
    #[prost(uint64, tag = "3")]
    pub next: u64,
}

/// A definition that runs refer to.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Plan {
    /// Identifies the content.
    #[prost(bytes = "bytes", tag = "1")]
    pub hash: Bytes,
    /// The content, as the engine has encoded it.
    #[prost(bytes = "bytes", tag = "2")]
    pub content: Bytes,
}

/// Everything that a run has done since it last waited.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Turn {
    /// The run after this turn.
    #[prost(message, required, tag = "1")]
    pub head: RunHead,
    /// The number of the run's earlier turns. Turn 0 creates the run.
    #[prost(uint64, tag = "2")]
    pub number: u64,
    /// The events to append to the journal.
    #[prost(bytes = "bytes", tag = "3")]
    pub events: Bytes,
    /// Changes of devices in this partition. Each must pass [`check_change`]. A refused change stops nothing else.
    #[prost(message, repeated, tag = "4")]
    pub changes: Vec<BulkItem>,
    /// Deletes the earlier turns from the journal. The numbering continues.
    #[prost(bool, tag = "5")]
    pub restart: bool,
}

impl Turn {
    /// Whether the turn does nothing but cancel a stored run. A full disk still accepts such a turn.
    pub fn is_cancellation(&self) -> bool {
        self.head.status() == RunStatus::Cancelled
            && self.number > 0
            && self.changes.is_empty()
            && self.events.len() <= CANCELLATION_BYTES_MAX
    }
}

/// The new state of a workflow's triggers.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct TriggerState {
    /// The workflow.
    #[prost(string, tag = "1")]
    pub workflow: String,
    /// The state, as the engine has encoded it. It must hold no offset, because a restore doesn't convert it.
    #[prost(bytes = "bytes", tag = "2")]
    pub state: Bytes,
}

/// Checks that a turn may contain this change. Otherwise, the change would make its whole commit invalid.
///
/// # Errors
/// The change exceeds a limit, or isn't a twin patch, a cloud-to-device message or an event.
pub fn check_change(op: &Op) -> Result<(), DeviceError> {
    match op {
        Op::PatchTwin(_) | Op::SendCommand(_) | Op::Emit(_) => DeviceCommand::new(op.clone()).check(),
        _ => Err(DeviceError::invalid("a run can only patch twins, send commands and emit events")),
    }
}

fn at_most(what: &str, found: usize, limit: usize) -> Result<(), DeviceError> {
    if found > limit {
        return Err(DeviceError::TooLarge(format!(
            "a run commit has {found} {what}, but the limit is {limit}"
        )));
    }
    Ok(())
}

impl RunCommit {
    /// The claim of the partition by its leader in `term`.
    pub fn claim(term: Term) -> RunCommit {
        RunCommit { claim_term: Some(term.0), ..RunCommit::default() }
    }

    /// Checks the limits before a proposal. Apply doesn't depend on them, so a release may change them.
    ///
    /// # Errors
    /// A value exceeds its limit, or couldn't be read from the log again.
    pub fn check(&self) -> Result<(), DeviceError> {
        at_most("bytes", self.encoded_len(), COMMIT_BYTES_MAX)?;
        at_most("changes", self.changes().count(), CHANGES_MAX)?;
        at_most("runs to delete", self.drops.len(), DROPS_MAX + self.turns.len())?;
        for Turn { head, .. } in &self.turns {
            at_most("bytes in a workflow's name", head.workflow.len(), NAME_BYTES_MAX)?;
            at_most("bytes in a key", head.key.len(), NAME_BYTES_MAX)?;
            at_most("bytes in a device id", head.device.len(), NAME_BYTES_MAX)?;
            at_most("bytes in a plan's hash", head.plan.len(), NAME_BYTES_MAX)?;
        }
        for trigger in &self.triggers {
            at_most("bytes in a workflow's name", trigger.workflow.len(), NAME_BYTES_MAX)?;
        }
        if !self.is_known() {
            return Err(DeviceError::invalid("a run commit has an empty change or an unknown status"));
        }
        if let Some(term) = self.claim_term
            && *self != (RunCommit { now_ms: self.now_ms, ..RunCommit::claim(Term(term)) })
        {
            return Err(DeviceError::invalid("a claim must contain nothing else"));
        }
        self.changes().filter_map(|item| item.op.as_ref()).try_for_each(check_change)
    }

    fn changes(&self) -> impl Iterator<Item = &BulkItem> {
        self.turns.iter().flat_map(|turn| &turn.changes)
    }

    fn is_known(&self) -> bool {
        self.changes().all(|item| item.op.is_some())
            && self.turns.iter().all(|turn| RunStatus::try_from(turn.head.status).is_ok())
    }

    /// The changes of all turns as one command, so that each gets its own sequence number. `None` if there are none.
    pub fn device_command(&self) -> Option<DeviceCommand> {
        let ops: Vec<BulkItem> = self.changes().cloned().collect();
        (!ops.is_empty()).then_some(DeviceCommand { now_ms: self.now_ms, op: Some(Op::Bulk(Bulk { ops })) })
    }

    /// The head and the body of the entry. A commit without a time gets `now_ms`.
    pub fn encode_entry(&self, now_ms: u64) -> (Bytes, Bytes) {
        // Concatenated messages decode as one message, so the turns need not be cloned to set the time.
        let time = RunCommit { now_ms: if self.now_ms == 0 { now_ms } else { 0 }, ..RunCommit::default() };
        let mut body = Vec::with_capacity(self.encoded_len() + time.encoded_len());
        for part in [self, &time] {
            part.encode(&mut body).expect("invariant: a vector has room");
        }
        (Bytes::from_static(&[HEAD_KIND, VERSION]), body.into())
    }

    /// Whether an entry with this head is a run commit.
    pub fn is_head(head: &[u8]) -> bool {
        head.first() == Some(&HEAD_KIND)
    }

    /// Reads an entry.
    ///
    /// # Errors
    /// For a version, field, change or status that this release doesn't know, and for bytes of another form.
    pub fn decode_entry(head: &[u8], body: &[u8]) -> Result<RunCommit, DecodeError> {
        let what = "run commit";
        match head {
            [HEAD_KIND, VERSION] => {
                let commit: RunCommit = strict_decode::read(what, body)?;
                if commit.is_known() { Ok(commit) } else { Err(DecodeError::UnknownField { what }) }
            }
            [HEAD_KIND, found, ..] => Err(DecodeError::unknown_version(what, *found, VERSION)),
            _ => Err(DecodeError::Invalid { what, reason: "of another kind" }),
        }
    }
}

/// The result of a commit that has taken effect.
#[derive(Clone, PartialEq, Message)]
pub struct Committed {
    /// The current epoch. After a claim, this is the new epoch.
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
    /// An earlier attempt has taken effect. `turns` is then empty, and the replies are in the journals.
    #[prost(bool, tag = "2")]
    pub duplicate: bool,
    /// The result of each turn, in order.
    #[prost(message, repeated, tag = "3")]
    pub turns: Vec<TurnReplies>,
}

/// The result of one turn.
#[derive(Clone, PartialEq, Message)]
pub struct TurnReplies {
    /// The replies to the turn's changes, as in the journal, but with the texts of errors.
    #[prost(message, repeated, tag = "1")]
    pub replies: Vec<DeviceReply>,
}

/// The state machine's reply to a commit. It is never stored.
#[derive(Clone, PartialEq, Message)]
pub struct RunReply {
    /// The result, unless the commit was refused.
    #[prost(message, required, tag = "1")]
    pub committed: Committed,
    /// Why nothing was changed.
    #[prost(oneof = "Refusal", tags = "2, 3, 4, 5")]
    pub refusal: Option<Refusal>,
}

/// Why a commit has changed nothing.
#[derive(Clone, PartialEq, Eq, Oneof)]
pub enum Refusal {
    /// There is a newer claim. The value is its epoch, or its term if a claim was refused.
    #[prost(uint64, tag = "2")]
    Fenced(u64),
    /// An earlier commit is missing. The value is the expected number.
    #[prost(uint64, tag = "3")]
    OutOfSequence(u64),
    /// The commit doesn't match the stored runs.
    #[prost(string, tag = "4")]
    Conflict(String),
    /// A cursor was refused. The value is the stream's encoded reply.
    #[prost(bytes = "bytes", tag = "5")]
    Cursor(Bytes),
}

impl From<Refusal> for RunReply {
    fn from(refusal: Refusal) -> RunReply {
        RunReply { committed: Committed::default(), refusal: Some(refusal) }
    }
}

impl From<Committed> for RunReply {
    fn from(committed: Committed) -> RunReply {
        RunReply { committed, refusal: None }
    }
}
