//! [`Runs`], the typed access of the workflow service to the runs of a partition.
//!
//! Any node can read. Only the partition's leader can claim and commit. Not here: the rules of commits
//! (`broker/state/runs`).

use std::sync::Arc;

use bytes::Bytes;
use fleetline_iothub::errors::ErrorCode;
use fleetline_runs::{
    AskDue, AskEnded, AskJournal, AskKey, Committed, Due, EngineRow, Question, RunAnswer, RunCommit,
    RunFilter, RunHead, RunId, RunRequest, TurnRow, WorkflowRow,
};
use fleetline_types::{PartitionId, Term};

use super::hub::DeviceHub;
use crate::stream::HubError;

/// The runs of one partition. Every read fails if the partition can't be reached.
#[derive(Clone)]
pub struct Runs {
    devices: Arc<dyn DeviceHub>,
    partition: PartitionId,
    local: bool,
}

impl Runs {
    /// Reads at the partition's leader. Reads are linearizable.
    pub fn new(devices: Arc<dyn DeviceHub>, partition: PartitionId) -> Runs {
        Runs { devices, partition, local: false }
    }

    /// Reads this node's replica without a read barrier. After a claim, reads are current while the epoch is.
    pub fn local(devices: Arc<dyn DeviceHub>, partition: PartitionId) -> Runs {
        Runs { devices, partition, local: true }
    }

    /// Starts a new epoch and returns it. Commits of earlier epochs are refused from now on. May be repeated.
    ///
    /// # Errors
    /// As [`DeviceHub::commit_runs`]. `Fenced` if the leader of a later term has claimed.
    pub async fn claim(&self, term: Term) -> Result<u64, HubError> {
        Ok(self.commit(&RunCommit::claim(term)).await?.epoch)
    }

    /// Proposes a commit, and waits until it is applied on this node.
    ///
    /// # Errors
    /// As [`DeviceHub::commit_runs`].
    pub async fn commit(&self, commit: &RunCommit) -> Result<Committed, HubError> {
        self.devices.commit_runs(self.partition, commit).await
    }

    async fn ask(&self, question: Question) -> Result<RunAnswer, HubError> {
        self.devices
            .ask_runs(self.partition, RunRequest { question: Some(question), local: self.local })
            .await
    }

    /// The engine's claim, and the workflows whose names start with `prefix`.
    pub async fn summary(&self, prefix: &str) -> Result<(EngineRow, Vec<WorkflowRow>), HubError> {
        let answer = self.ask(Question::Summary(prefix.to_owned())).await?;
        Ok((answer.engine, answer.workflows))
    }

    /// The summary of a run.
    pub async fn head(&self, run: RunId) -> Result<Option<RunHead>, HubError> {
        Ok(self.ask(Question::Head(run)).await?.heads.pop())
    }

    /// A run and its whole journal, as they were at one moment.
    pub async fn journal(&self, run: RunId) -> Result<Option<(RunHead, Vec<TurnRow>)>, HubError> {
        let mut turns = Vec::new();
        let mut first_turn = 0;
        loop {
            let from = first_turn + turns.len() as u64;
            let mut answer = self.ask(Question::Journal(AskJournal { run, from })).await?;
            let Some(head) = answer.heads.pop() else { return Ok(None) };
            if head.first_turn != first_turn {
                // The run has restarted after the turns that were read so far.
                first_turn = head.first_turn;
                turns.clear();
            }
            answer.turns.iter_mut().for_each(describe_errors);
            turns.append(&mut answer.turns);
            if first_turn + turns.len() as u64 >= head.turns {
                return Ok(Some((head, turns)));
            }
        }
    }

    /// The content of a plan.
    pub async fn plan(&self, hash: Bytes) -> Result<Option<Bytes>, HubError> {
        Ok(self.ask(Question::Plan(hash)).await?.plan)
    }

    /// The run that was started last with this key, whether or not it has ended.
    pub async fn by_key(&self, workflow: &str, key: &str) -> Result<Option<RunHead>, HubError> {
        let ask = AskKey { workflow: workflow.to_owned(), key: key.to_owned() };
        Ok(self.ask(Question::Key(ask)).await?.heads.pop())
    }

    /// Live runs in the order of their due times.
    pub async fn due(&self, ask: AskDue) -> Result<Vec<Due>, HubError> {
        Ok(self.ask(Question::Due(ask)).await?.due)
    }

    /// A page of runs, newest first, and the `before` of the next page. A page can be short or empty before the end.
    pub async fn list(&self, filter: RunFilter) -> Result<(Vec<RunHead>, Option<RunId>), HubError> {
        let answer = self.ask(Question::List(filter)).await?;
        Ok((answer.heads, answer.next))
    }

    /// Ended runs, in the order in which they ended.
    pub async fn ended(&self, ask: AskEnded) -> Result<Vec<RunHead>, HubError> {
        Ok(self.ask(Question::Ended(ask)).await?.heads)
    }
}

/// A journal has only the codes of errors.
fn describe_errors(turn: &mut TurnRow) {
    for error in turn.replies.iter_mut().filter_map(|reply| reply.error.as_mut()) {
        error.text = match ErrorCode::from_number(error.code) {
            Some(code) => format!("the hub refused the change: {code:?}"),
            None => format!("the hub refused the change with error {}", error.code),
        };
    }
}
