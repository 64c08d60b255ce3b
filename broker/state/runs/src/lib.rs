//! Workflow runs as replicated state: journals, indexes and plans.
//!
//! The workflow engine on a partition's leader proposes a [`RunCommit`]. `broker/state/partition` applies it with
//! [`RunState`], together with its checkpoints and device changes. [`RunQuery`] reads the rows.
//!
//! Invariants:
//! 1. A commit is applied completely or not at all, and at most once.
//! 2. A run that has ended never changes, except for its successor. Only such a run can be deleted.
//! 3. A run's plan is stored for as long as the run is.
//! 4. The indexes and counters follow from the runs ([`check_rows`]).
//! 5. Apply uses no clock and no randomness, and keeps no run in memory.
//!
//! Not here: the meaning of events and plans, timers, and the policies for admission and retention.
#![deny(missing_docs)]

mod apply;
mod commit;
mod consistency;
mod id;
mod keys;
mod query;
mod request;
mod rows;

pub use apply::{Accepted, RunState, reset_claim};
pub use commit::{
    CHANGES_MAX, COMMIT_BYTES_MAX, Committed, CursorMove, DROPS_MAX, Link, NAME_BYTES_MAX, Plan, Refusal,
    RunCommit, RunReply, TriggerState, Turn, TurnReplies, check_change,
};
pub use consistency::check_rows;
pub use id::RunId;
pub use query::RunQuery;
pub use request::{
    AskDue, AskEnded, AskJournal, AskKey, Due, PAGE_MAX, Question, RunAnswer, RunFilter, RunRequest,
};
pub use rows::{EngineRow, ROW_KIND, RunHead, RunStatus, TurnRow, WorkflowRow};

#[cfg(test)]
extern crate self as fleetline_runs;
#[cfg(test)]
#[path = "../tests/runs/main.rs"]
mod integration;
