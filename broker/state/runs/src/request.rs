//! The questions that any node can ask a partition's leader about its runs, and the answers. They are never stored.

use bytes::Bytes;
use prost::{Message, Oneof};

use crate::id::RunId;
use crate::rows::{EngineRow, RunHead, RunStatus, TurnRow, WorkflowRow};

/// The maximum number of runs in one answer. A higher limit is reduced to it.
pub const PAGE_MAX: u32 = 10_000;

/// A question with its consistency.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RunRequest {
    /// The question.
    #[prost(oneof = "Question", tags = "1, 2, 3, 4, 5, 6, 7, 8")]
    pub question: Option<Question>,
    /// Reads this node's replica without a read barrier. The answer includes every commit that this node has confirmed.
    #[prost(bool, tag = "15")]
    pub local: bool,
}

/// A question about the runs of a partition.
#[derive(Clone, PartialEq, Eq, Oneof)]
pub enum Question {
    /// Answered by `engine` and `workflows`. The value is a prefix of the workflows' names.
    #[prost(string, tag = "1")]
    Summary(String),
    /// Answered by at most one run in `heads`.
    #[prost(message, tag = "2")]
    Head(RunId),
    /// Answered by at most one run in `heads`, and a page of its `turns`.
    #[prost(message, tag = "3")]
    Journal(AskJournal),
    /// Answered by `plan`. The value is its hash.
    #[prost(bytes = "bytes", tag = "4")]
    Plan(Bytes),
    /// Answered by at most one run in `heads`.
    #[prost(message, tag = "5")]
    Key(AskKey),
    /// Answered by `due`.
    #[prost(message, tag = "6")]
    Due(AskDue),
    /// Answered by `heads` and `next`.
    #[prost(message, tag = "7")]
    List(RunFilter),
    /// Answered by `heads`.
    #[prost(message, tag = "8")]
    Ended(AskEnded),
}

/// Asks for a page of a journal.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct AskJournal {
    /// The run.
    #[prost(message, required, tag = "1")]
    pub run: RunId,
    /// The page starts at this turn, or at the journal's first turn if that is later.
    #[prost(uint64, tag = "2")]
    pub from: u64,
}

/// Asks for the run that was started last with a key.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct AskKey {
    /// The workflow.
    #[prost(string, tag = "1")]
    pub workflow: String,
    /// The key.
    #[prost(string, tag = "2")]
    pub key: String,
}

/// An entry of the index by due time. Entries sort as the index does.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct Due {
    /// The due time, in milliseconds since 1970.
    #[prost(uint64, tag = "1")]
    pub due_ms: u64,
    /// The run.
    #[prost(message, required, tag = "2")]
    pub run: RunId,
}

/// Asks for live runs in the order of their due times.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct AskDue {
    /// Only entries after this entry. Without it, the store has to skip all recently deleted entries.
    #[prost(message, optional, tag = "1")]
    pub after: Option<Due>,
    /// Only runs that are due at this time or earlier.
    #[prost(uint64, tag = "2")]
    pub until_ms: u64,
    /// The maximum number of entries.
    #[prost(uint32, tag = "3")]
    pub limit: u32,
}

/// Selects runs, newest first. An empty field matches every run.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct RunFilter {
    /// The workflow.
    #[prost(string, tag = "1")]
    pub workflow: String,
    /// A prefix of the workflow's name, such as `app/`.
    #[prost(string, tag = "2")]
    pub workflow_prefix: String,
    /// The statuses.
    #[prost(enumeration = "RunStatus", repeated, tag = "3")]
    pub statuses: Vec<i32>,
    /// The device.
    #[prost(string, tag = "4")]
    pub device: String,
    /// The client's tracking id.
    #[prost(string, tag = "5")]
    pub tracking_id: String,
    /// Only runs that were started at this time or later.
    #[prost(uint64, tag = "6")]
    pub since_ms: u64,
    /// Only runs with a lower id. The id may be that of any partition, so one id continues a merged list.
    #[prost(message, optional, tag = "7")]
    pub before: Option<RunId>,
    /// The maximum number of runs.
    #[prost(uint32, tag = "8")]
    pub limit: u32,
    /// Only runs that have a successor, or only runs that have none. Leaders apply it from feature level 5 on.
    #[prost(bool, optional, tag = "9")]
    pub has_successor: Option<bool>,
    /// Only runs that have ended at this time or later, unless it is 0. Leaders apply it from feature level 5 on.
    #[prost(uint64, tag = "10")]
    pub ended_since_ms: u64,
}

/// Asks for a workflow's ended runs in the order in which they ended.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct AskEnded {
    /// The workflow.
    #[prost(string, tag = "1")]
    pub workflow: String,
    /// Selects the runs that have succeeded, or else all other ended runs.
    #[prost(bool, tag = "2")]
    pub succeeded: bool,
    /// Only runs with a higher [`RunHead::end_number`].
    #[prost(uint64, tag = "3")]
    pub after: u64,
    /// The maximum number of runs.
    #[prost(uint32, tag = "4")]
    pub limit: u32,
}

/// An answer. The question determines which fields are set.
#[derive(Clone, PartialEq, Message)]
pub struct RunAnswer {
    /// The engine's claim.
    #[prost(message, required, tag = "1")]
    pub engine: EngineRow,
    /// The workflows that have runs or trigger state here, by name.
    #[prost(message, repeated, tag = "2")]
    pub workflows: Vec<WorkflowRow>,
    /// Runs.
    #[prost(message, repeated, tag = "3")]
    pub heads: Vec<RunHead>,
    /// Consecutive turns of a journal.
    #[prost(message, repeated, tag = "4")]
    pub turns: Vec<TurnRow>,
    /// The content of a plan.
    #[prost(bytes = "bytes", optional, tag = "5")]
    pub plan: Option<Bytes>,
    /// Runs by due time.
    #[prost(message, repeated, tag = "6")]
    pub due: Vec<Due>,
    /// The `before` of a list's next page, or `None` at the end. A page can be short or empty before the end.
    #[prost(message, optional, tag = "7")]
    pub next: Option<RunId>,
}
