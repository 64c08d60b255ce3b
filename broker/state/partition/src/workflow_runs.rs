//! Proposes and applies the commits of workflow runs, and reads their rows.
//!
//! A commit changes runs, checkpoints and devices. The runs and all cursors are checked before the first write.

use std::ops::ControlFlow;

use fleetline_devices::DeviceReply;
use fleetline_log::{LogError, NodeLog, Purpose};
use fleetline_native::HubError;
use fleetline_raft_group::{Command, MachineError};
use fleetline_runs::{
    Committed, CursorMove, Question, Refusal, RunAnswer, RunCommit, RunQuery, RunReply, RunRequest, RunState,
    Turn,
};
use fleetline_state::StateStore;
use fleetline_streams::{StreamReply, StreamState};
use fleetline_types::{Feature, Offset};
use prost::Message;

use crate::document_quota::{Documents, Quota};
use crate::partition::{Partition, log_error, state_error, stream_error, unexpected};
use crate::topics;

/// Applies the entry.
pub(crate) fn apply(
    runs: &mut RunState,
    streams: &mut StreamState,
    documents: &mut Documents<'_>,
    quota: Option<&mut Quota>,
    command: &Command,
) -> Result<RunReply, MachineError> {
    let commit = RunCommit::decode_entry(&command.head, &command.body)
        .map_err(|error| MachineError::UnknownEntry { id: documents.id, reason: error.to_string() })?;
    if !Feature::Workflows.is_enabled_at(streams.level()) {
        return Ok(Refusal::Conflict(format!(
            "workflow runs need feature level {needed}",
            needed = Feature::Workflows.level()
        ))
        .into());
    }
    if !commit.links.is_empty() && !Feature::RunRepairs.is_enabled_at(streams.level()) {
        let needed = Feature::RunRepairs.level();
        return Ok(Refusal::Conflict(format!("the successors of runs need feature level {needed}")).into());
    }
    let accepted = match runs.check(&commit)? {
        ControlFlow::Continue(accepted) => accepted,
        ControlFlow::Break(reply) => return Ok(reply),
    };
    for CursorMove { group, first, next } in &commit.cursors {
        if let Err(error) = streams.check_commit(group, accepted.term(), Offset(*first), Offset(*next)) {
            return Ok(Refusal::Cursor(StreamReply::Refused(error).encode()).into());
        }
    }
    for CursorMove { group, first, next } in &commit.cursors {
        let moved =
            streams.commit_checkpoint(group, accepted.term(), Offset(*first), Offset(*next), documents.out);
        debug_assert!(matches!(moved, StreamReply::Done), "invariant: a checked cursor moves");
    }
    let changed = match commit.device_command() {
        Some(changes) => topics::change(documents, quota, &changes)?,
        None => DeviceReply::default(),
    };
    Ok(runs.apply(commit, accepted, changed, documents.out)?.into())
}

/// Checks a commit, and returns its entry with the time `now_ms`.
///
/// # Errors
/// `Invalid` for a commit that exceeds a limit.
pub fn run_entry(commit: &RunCommit, now_ms: u64) -> Result<Command, HubError> {
    commit.check().map_err(|error| HubError::Invalid(error.to_string()))?;
    let (head, body) = commit.encode_entry(now_ms);
    Ok(Command { head, body })
}

/// Reads the state machine's reply to `commit`.
///
/// # Errors
/// The refusal: `Fenced`, `OutOfSequence`, `Invalid`, or `NotFound` for a checkpoint without a claim.
pub fn run_result(commit: &RunCommit, reply: &[u8]) -> Result<Committed, HubError> {
    let reply = RunReply::decode(reply).map_err(|error| HubError::Internal(error.to_string()))?;
    let Some(refusal) = reply.refusal else { return Ok(reply.committed) };
    Err(match refusal {
        Refusal::Fenced(current) => {
            let given = commit.claim_term.unwrap_or(commit.epoch);
            HubError::Fenced { what: "the workflow engine".to_owned(), current, given }
        }
        Refusal::OutOfSequence(expected) => HubError::OutOfSequence { expected, given: commit.number },
        Refusal::Conflict(reason) => HubError::Invalid(reason),
        Refusal::Cursor(reply) => match StreamReply::decode(&reply) {
            Ok(StreamReply::Refused(error)) => stream_error(error),
            Ok(reply) => unexpected(&reply),
            Err(error) => HubError::Internal(error.to_string()),
        },
    })
}

/// Lets a commit use as much of the disk's reserve as it deserves. Deleting history frees space, and needs a claim first.
fn admit(log: &dyn NodeLog, commit: &RunCommit, bytes: u64) -> Result<(), LogError> {
    if !commit.plans.is_empty() || !commit.turns.iter().all(Turn::is_cancellation) {
        log.admit(bytes)
    } else if !commit.turns.is_empty() {
        log.admit_revocation(bytes)
    } else if commit.drops.is_empty() && commit.claim_term.is_none() {
        log.admit_for(Purpose::Readers, bytes)
    } else {
        log.admit_for(Purpose::Replication, bytes)
    }
}

impl Partition {
    /// Proposes a commit of runs, and answers once it is applied here.
    ///
    /// # Errors
    /// Those of [`run_entry`] and [`run_result`]; `NotLeader`, `DiskFull`, `Busy`; `Unknown` once it was proposed.
    pub async fn commit_runs(&self, commit: &RunCommit) -> Result<Committed, HubError> {
        let entry = run_entry(commit, self.parts.clock.wall().0)?;
        admit(self.parts.log.as_ref(), commit, entry.body.len() as u64).map_err(log_error)?;
        run_result(commit, &self.propose_entry(entry).await?)
    }

    /// Answers a question about runs.
    ///
    /// # Errors
    /// Those of a read barrier, unless the request is local. `Invalid` for a question of a later release.
    pub async fn ask_runs(&self, request: RunRequest) -> Result<RunAnswer, HubError> {
        let unknown = || HubError::Invalid("the question about runs is from a later release".to_owned());
        let question = request.question.ok_or_else(unknown)?;
        if !request.local {
            self.read_barrier().await?;
        }
        let is_short = matches!(question, Question::Head(_) | Question::Key(_));
        let read = move |store: &dyn StateStore, partition| {
            RunQuery::new(store, partition).answer(&question).map_err(state_error)
        };
        if is_short { read(self.parts.store.as_ref(), self.id()) } else { self.scan_rows(read).await }
    }
}
