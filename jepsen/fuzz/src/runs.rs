//! `RunCommit`: its decoder, and the replicated state of workflow runs. Not here: the effects of cursors and device changes.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use fleetline_devices::{BulkItem, DeviceReply};
use fleetline_runs::{
    CursorMove, Plan, Question, RunCommit, RunHead, RunId, RunQuery, RunReply, RunState, TriggerState, Turn,
    check_rows,
};
use fleetline_state::memory::MemState;
use fleetline_state::{StateBatch, StateStore};
use fleetline_types::{PartitionId, Term};

use crate::input::{Input, plans};
use crate::{Seen, Target};

pub(crate) const COMMITS: Target = Target {
    name: "run-commits",
    about: "a commit applies once, indexes and counters match the runs, and replicas agree whatever their rounds",
    run: commits,
    seeds: plans,
    len_max: 768,
    quick: 500,
};

const PARTITION: PartitionId = PartitionId(0);
/// The names are prefixes of each other, and become parts of row keys.
const NAMES: [&str; 4] = ["w", "w2", "w\0", ""];

struct Replica {
    store: Arc<MemState>,
    state: RunState,
    round: StateBatch,
}

impl Replica {
    fn claimed() -> Replica {
        let store = Arc::new(MemState::new());
        let mut replica =
            Replica { state: RunState::new(store.clone(), PARTITION), store, round: StateBatch::default() };
        replica.apply(&RunCommit::claim(Term(1)));
        replica.end_round();
        replica
    }

    fn apply(&mut self, commit: &RunCommit) -> RunReply {
        match self.state.check(commit).unwrap() {
            ControlFlow::Break(reply) => reply,
            ControlFlow::Continue(accepted) => self
                .state
                .apply(commit.clone(), accepted, DeviceReply::default(), &mut self.round)
                .unwrap()
                .into(),
        }
    }

    fn end_round(&mut self) {
        self.store.write(std::mem::take(&mut self.round)).unwrap();
        self.state.published();
        check_rows(self.store.as_ref(), PARTITION).unwrap();
    }
}

fn commits(data: &[u8], seen: &mut Seen) {
    let mut input = Input::new(data);
    let (mut replica, mut in_one_round) = (Replica::claimed(), Replica::claimed());
    while !input.is_empty() {
        let planned = commit(&mut input, &RunQuery::new(replica.store.as_ref(), PARTITION));
        let Some(commit) = through_log(&planned, &mut input) else { continue };
        seen.mark("within the limits", commit.check().is_ok().into());
        let reply = replica.apply(&commit);
        seen.note("refusal", &reply.refusal);
        seen.mark("turns", reply.committed.turns.len());
        assert_eq!(in_one_round.apply(&commit), reply);
        replica.end_round();
        if commit.claim_term.is_none() {
            assert_eq!(replica.apply(&commit).committed.duplicate, reply.refusal.is_none());
        }
    }
    in_one_round.end_round();
    assert_eq!(in_one_round.store.rows(), replica.store.rows());
}

/// Encodes and decodes a commit, and sometimes overwrites bytes in between.
fn through_log(commit: &RunCommit, input: &mut Input<'_>) -> Option<RunCommit> {
    let (head, body) = commit.encode_entry(0);
    let mut body = body.to_vec();
    if input.below(4) == 3 {
        let at = input.below(body.len());
        let length = 1 + input.below(4);
        body[at..].iter_mut().zip(input.bytes(length)).for_each(|(old, new)| *old = *new);
    }
    let decoded = RunCommit::decode_entry(&head, &body).ok()?;
    assert_eq!(RunCommit::decode_entry(&head, &decoded.encode_entry(0).1).unwrap(), decoded);
    Some(decoded)
}

fn commit(input: &mut Input<'_>, query: &RunQuery<'_>) -> RunCommit {
    let engine = query.answer(&Question::Summary(String::new())).unwrap().engine;
    let mut commit = RunCommit { epoch: engine.epoch, number: engine.number + 1, ..RunCommit::default() };
    for _ in 0..=input.below(4) {
        let name = input.pick(&NAMES);
        let id = RunId::new(PARTITION, input.below(6) as u64, 0);
        match input.below(16) {
            0..8 => {
                let turn = turn(input, query, id, name);
                let plan = Plan { hash: turn.head.plan.clone(), content: "plan".into() };
                commit.plans.extend((input.below(4) < 3).then_some(plan));
                commit.turns.push(turn);
            }
            8..11 => commit.drops.push(id),
            11 => {
                commit.triggers.push(TriggerState { workflow: name.into(), state: input.pick(&NAMES).into() })
            }
            12 => commit.forget.push(name.into()),
            13 => commit.cursors.push(CursorMove { group: name.into(), first: 0, next: input.number() }),
            14 => commit.number = input.number(),
            _ => return RunCommit::claim(Term(input.number())),
        }
    }
    commit
}

fn turn(input: &mut Input<'_>, query: &RunQuery<'_>, id: RunId, workflow: &str) -> Turn {
    let stored = query.answer(&Question::Head(id)).unwrap().heads.pop();
    let mut head = stored.unwrap_or_else(|| RunHead {
        id,
        workflow: workflow.into(),
        plan: input.pick(&NAMES).into(),
        key: input.pick(&NAMES).into(),
        device: input.pick(&NAMES).into(),
        ..RunHead::default()
    });
    head.status = input.pick(&[0, 0, 0, 1, 2, 3, 4, 5, 6]);
    head.due_ms = input.flag().then(|| input.number());
    let change = (input.below(8) == 7).then(|| BulkItem { op: Some(crate::devices::op(input, 1)) });
    Turn {
        number: head.turns,
        head,
        events: Bytes::copy_from_slice(input.bytes(3)),
        changes: Vec::from_iter(change),
        restart: input.below(8) == 7,
    }
}
