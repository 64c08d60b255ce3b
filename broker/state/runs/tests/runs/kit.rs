//! A replica of one partition's runs, and builders for commits.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use fleetline_devices::DeviceReply;
use fleetline_runs::{
    Plan, Question, Refusal, RunAnswer, RunCommit, RunHead, RunId, RunQuery, RunReply, RunState, RunStatus,
    Turn, check_rows,
};
use fleetline_state::memory::MemState;
use fleetline_state::{StateBatch, StateStore};
use fleetline_types::{PartitionId, Term};

pub(crate) const PARTITION: PartitionId = PartitionId(2);

pub(crate) struct Replica {
    pub(crate) store: Arc<MemState>,
    /// The reply of the devices to the next commit.
    pub(crate) changed: DeviceReply,
    state: RunState,
    round: StateBatch,
}

impl Replica {
    /// A replica that was claimed in term 5, so its epoch is 1.
    pub(crate) fn claimed() -> Replica {
        let store = Arc::new(MemState::new());
        let state = RunState::new(store.clone(), PARTITION);
        let mut replica =
            Replica { store, state, changed: DeviceReply::default(), round: StateBatch::default() };
        assert_eq!(replica.apply(&RunCommit::claim(Term(5))).committed.epoch, 1);
        replica
    }

    /// Applies a commit without ending the round.
    pub(crate) fn apply_in_round(&mut self, commit: &RunCommit) -> RunReply {
        let (head, body) = commit.encode_entry(9);
        let commit = RunCommit::decode_entry(&head, &body).unwrap();
        match self.state.check(&commit).unwrap() {
            ControlFlow::Break(reply) => reply,
            ControlFlow::Continue(accepted) => self
                .state
                .apply(commit, accepted, std::mem::take(&mut self.changed), &mut self.round)
                .unwrap()
                .into(),
        }
    }

    pub(crate) fn end_round(&mut self) {
        self.store.write(std::mem::take(&mut self.round)).unwrap();
        self.state.published();
        check_rows(self.store.as_ref(), PARTITION).unwrap();
    }

    pub(crate) fn apply(&mut self, commit: &RunCommit) -> RunReply {
        let reply = self.apply_in_round(commit);
        self.end_round();
        reply
    }

    /// Gives the commit the current epoch and the next number.
    pub(crate) fn numbered(&self, commit: RunCommit) -> RunCommit {
        let engine = self.ask(Question::Summary(String::new())).engine;
        RunCommit { epoch: engine.epoch, number: engine.number + 1, ..commit }
    }

    pub(crate) fn refusal(&mut self, commit: RunCommit) -> Option<Refusal> {
        self.apply(&self.numbered(commit)).refusal
    }

    pub(crate) fn commit(&mut self, commit: RunCommit) {
        assert_eq!(self.refusal(commit), None);
    }

    pub(crate) fn ask(&self, question: Question) -> RunAnswer {
        RunQuery::new(self.store.as_ref(), PARTITION).answer(&question).unwrap()
    }
}

/// The run that was started at the time `run`.
pub(crate) fn id(run: u64) -> RunId {
    RunId::new(PARTITION, run, 7)
}

pub(crate) fn times(heads: &[RunHead]) -> Vec<u64> {
    heads.iter().map(|head| head.id.started_ms).collect()
}

/// A run of the workflow `w` without a plan.
pub(crate) fn head(run: u64, status: RunStatus) -> RunHead {
    RunHead { id: id(run), workflow: "w".into(), status: status.into(), ..RunHead::default() }
}

pub(crate) fn turn(number: u64, head: RunHead) -> Turn {
    Turn { head, number, events: number.to_string().into(), ..Turn::default() }
}

pub(crate) fn turns(turns: impl IntoIterator<Item = Turn>) -> RunCommit {
    RunCommit { turns: turns.into_iter().collect(), ..RunCommit::default() }
}

pub(crate) fn drops(runs: &[u64]) -> RunCommit {
    RunCommit { drops: runs.iter().copied().map(id).collect(), ..RunCommit::default() }
}

pub(crate) fn plan(hash: &'static str) -> Plan {
    Plan { hash: Bytes::from(hash), content: hash.to_uppercase().into() }
}
