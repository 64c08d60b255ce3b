//! The stored values of runs, from feature level 3 on. `keys` lists their keys. Field numbers are never reused.

use bytes::Bytes;
use fleetline_devices::{DeviceReply, strict_decode};
use fleetline_state::{KeyKind, StateError};
use prost::{Enumeration, Message};

use crate::id::RunId;

/// The kind of all rows of runs. Settings exist only in the control group, so the kind is free in a partition. Its rows
/// are encrypted with the data key.
pub const ROW_KIND: KeyKind = KeyKind::Setting;

/// The status of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Enumeration)]
#[repr(i32)]
pub enum RunStatus {
    /// The run computes, or waits for a timer, a call or a callback.
    Running = 0,
    /// The run is queued behind a concurrency limit.
    Waiting = 1,
    /// The run continues only when it is resumed.
    Suspended = 2,
    /// The run has ended with success.
    Succeeded = 3,
    /// The run has ended with an error.
    Failed = 4,
    /// The run was cancelled or terminated.
    Cancelled = 5,
    /// The run has exceeded a time limit.
    TimedOut = 6,
}

impl RunStatus {
    /// The statuses of a run that hasn't ended.
    pub const LIVE: [RunStatus; 3] = [RunStatus::Running, RunStatus::Waiting, RunStatus::Suspended];
    /// The final statuses.
    pub const ENDED: [RunStatus; 4] =
        [RunStatus::Succeeded, RunStatus::Failed, RunStatus::Cancelled, RunStatus::TimedOut];

    /// Whether the status is final.
    pub fn has_ended(self) -> bool {
        RunStatus::ENDED.contains(&self)
    }
}

/// The summary of a run. Each turn replaces it, except for the last five fields, which apply maintains.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RunHead {
    /// The id, which contains the start time.
    #[prost(message, required, tag = "1")]
    pub id: RunId,
    /// The workflow, such as `app/name`. It never changes.
    #[prost(string, tag = "2")]
    pub workflow: String,
    /// The hash of the run's plan, or empty if the run needs no plan. It never changes.
    #[prost(bytes = "bytes", tag = "3")]
    pub plan: Bytes,
    /// The status.
    #[prost(enumeration = "RunStatus", tag = "4")]
    pub status: i32,
    /// The time of the last turn, in milliseconds since 1970. For a run that has ended, this is its end time.
    #[prost(uint64, tag = "5")]
    pub updated_ms: u64,
    /// When the run needs its next turn, if it does without an input. Ignored once the run has ended.
    #[prost(uint64, optional, tag = "6")]
    pub due_ms: Option<u64>,
    /// Finds the run within its workflow until a newer run has the same key. It may be empty, and never changes.
    #[prost(string, tag = "7")]
    pub key: String,
    /// The client's tracking id, or empty.
    #[prost(string, tag = "8")]
    pub tracking_id: String,
    /// The device whose record started the run, or empty.
    #[prost(string, tag = "9")]
    pub device: String,
    /// Further data that the engine needs without reading the journal.
    #[prost(bytes = "bytes", tag = "10")]
    pub detail: Bytes,
    /// The number of turns so far, which is the number of the next turn.
    #[prost(uint64, tag = "11")]
    pub turns: u64,
    /// The first turn in the journal. It is 0 unless the run has restarted.
    #[prost(uint64, tag = "12")]
    pub first_turn: u64,
    /// The stored bytes of the journal.
    #[prost(uint64, tag = "13")]
    pub bytes: u64,
    /// The run's position among the ended runs of its partition, from 1. It is 0 while the run is live.
    #[prost(uint64, tag = "14")]
    pub end_number: u64,
    /// The run that has taken over from this run, set by a [`Link`](crate::Link). It may have been deleted since.
    #[prost(message, optional, tag = "15")]
    pub successor: Option<RunId>,
}

impl RunHead {
    /// The bytes that the run counts as: its journal, and its summary twice to allow for the index rows.
    pub fn stored_bytes(&self) -> u64 {
        self.bytes.saturating_add(2 * self.encoded_len() as u64)
    }
}

/// One turn in a run's journal.
#[derive(Clone, PartialEq, Message)]
pub struct TurnRow {
    /// The events, as the engine has encoded them.
    #[prost(bytes = "bytes", tag = "1")]
    pub events: Bytes,
    /// The reply to each device change of the turn. Only `error`, `number` and `twin` are set, and an error is
    /// stored without its text.
    #[prost(message, repeated, tag = "2")]
    pub replies: Vec<DeviceReply>,
}

/// The counters and the trigger state of one workflow in one partition.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct WorkflowRow {
    /// The workflow.
    #[prost(string, tag = "1")]
    pub workflow: String,
    /// The number of live runs.
    #[prost(uint64, tag = "2")]
    pub live: u64,
    /// The number of ended runs in the history.
    #[prost(uint64, tag = "3")]
    pub ended: u64,
    /// The number of runs in the history that have failed or timed out.
    #[prost(uint64, tag = "4")]
    pub failed: u64,
    /// The sum of [`RunHead::stored_bytes`] of the live runs.
    #[prost(uint64, tag = "5")]
    pub live_bytes: u64,
    /// The same sum for the ended runs.
    #[prost(uint64, tag = "6")]
    pub history_bytes: u64,
    /// The plan of the run that was started last. It stays stored, so that the next run need not bring it.
    #[prost(bytes = "bytes", tag = "7")]
    pub plan: Bytes,
    /// The state of the workflow's triggers, such as the last tick, as the engine has encoded it.
    #[prost(bytes = "bytes", tag = "8")]
    pub trigger_state: Bytes,
    /// The number of `failed` runs that have a successor.
    #[prost(uint64, tag = "9")]
    pub resubmitted: u64,
}

impl WorkflowRow {
    /// Adds a run to the counters with `u64::saturating_add`, or removes it with `u64::saturating_sub`.
    pub(crate) fn count(&mut self, head: &RunHead, change: fn(u64, u64) -> u64) {
        let status = head.status();
        let (runs, bytes) = if status.has_ended() {
            (&mut self.ended, &mut self.history_bytes)
        } else {
            (&mut self.live, &mut self.live_bytes)
        };
        *runs = change(*runs, 1);
        *bytes = change(*bytes, head.stored_bytes());
        if matches!(status, RunStatus::Failed | RunStatus::TimedOut) {
            self.failed = change(self.failed, 1);
            self.resubmitted = change(self.resubmitted, head.successor.is_some().into());
        }
    }

    pub(crate) fn is_unused(&self) -> bool {
        self.live == 0 && self.ended == 0 && self.plan.is_empty() && self.trigger_state.is_empty()
    }
}

/// The engine's claim of a partition.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct EngineRow {
    /// The Raft term of the last claim. Checkpoints must be claimed with this number.
    #[prost(uint64, tag = "1")]
    pub term: u64,
    /// Increases with each claim, also within a term.
    #[prost(uint64, tag = "2")]
    pub epoch: u64,
    /// The number of the last commit of this epoch.
    #[prost(uint64, tag = "3")]
    pub number: u64,
    /// The last [`RunHead::end_number`].
    #[prost(uint64, tag = "4")]
    pub end_number: u64,
}

pub(crate) fn malformed(reason: impl ToString) -> StateError {
    StateError::Malformed { kind: ROW_KIND as u8, reason: reason.to_string() }
}

pub(crate) fn decode<M: Message + Default>(row: &[u8]) -> Result<M, StateError> {
    strict_decode::read("row of a run", row).map_err(malformed)
}
