//! The commits of workflow runs. They leave rows in every table of runs.

use fleetline_runs::{Plan, RunCommit, RunHead, RunId, RunReply, RunStatus, TriggerState, Turn};
use fleetline_types::{GroupId, Term};
use prost::Message;

use super::{MAIN, START, Script};

const WORKFLOW: &str = "app/workflow";

fn turn(run: u64, number: u64, status: RunStatus) -> Turn {
    let head = RunHead {
        id: RunId::new(MAIN, START, run),
        workflow: WORKFLOW.into(),
        plan: "hash".into(),
        status: status.into(),
        due_ms: Some(START + number),
        key: run.to_string(),
        device: "d".into(),
        ..RunHead::default()
    };
    Turn { head, number, events: "events".into(), ..Turn::default() }
}

pub(super) async fn run(script: &mut Script<'_>) {
    let start = RunCommit {
        epoch: 1,
        number: 1,
        plans: vec![Plan { hash: "hash".into(), content: "plan".into() }],
        turns: (1..=3).map(|run| turn(run, 0, RunStatus::Running)).collect(),
        triggers: vec![TriggerState { workflow: WORKFLOW.into(), state: "tick".into() }],
        ..RunCommit::default()
    };
    let restart = Turn { restart: true, ..turn(1, 1, RunStatus::Running) };
    let end = RunCommit {
        epoch: 1,
        number: 2,
        turns: vec![restart, turn(2, 1, RunStatus::Failed), turn(3, 1, RunStatus::Succeeded)],
        drops: vec![RunId::new(MAIN, START, 3)],
        ..RunCommit::default()
    };
    for commit in [RunCommit::claim(Term(1)), start.clone(), start, end] {
        script.now += 7;
        let (head, body) = commit.encode_entry(script.now);
        let reply = script.node.propose(GroupId::of_partition(MAIN), head, body).await;
        assert_eq!(RunReply::decode(reply).unwrap().refusal, None);
    }
}
