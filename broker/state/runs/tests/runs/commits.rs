//! The rules of commits: epochs, numbers, conflicts, plans, keys and limits.

use fleetline_devices::{BulkItem, DeviceReply, Emit, Op, PutDevice, TwinRow};
use fleetline_runs::RunStatus::{Failed, Running, Succeeded};
use fleetline_runs::{
    AskKey, CHANGES_MAX, COMMIT_BYTES_MAX, CursorMove, NAME_BYTES_MAX, Question, Refusal, RunCommit, RunHead,
    RunId, TriggerState, Turn,
};
use fleetline_types::Term;

use crate::integration::kit::{Replica, drops, head, id, plan, times, turn, turns};

fn with_changes(op: Option<Op>, count: usize) -> RunCommit {
    turns([Turn { changes: vec![BulkItem { op }; count], ..turn(0, head(1, Running)) }])
}

#[test]
fn a_commit_needs_the_current_epoch_and_the_next_number() {
    let mut replica = Replica::claimed();
    let first = replica.numbered(turns([turn(0, head(1, Running))]));
    for number in [0, 2] {
        assert_eq!(
            replica.apply(&RunCommit { number, ..first.clone() }).refusal,
            Some(Refusal::OutOfSequence(1))
        );
    }
    assert_eq!(replica.apply(&first).committed.turns.len(), 1);
    assert!(replica.apply(&first).committed.duplicate);

    let late = replica.numbered(turns([turn(1, head(1, Running))]));
    assert_eq!(replica.apply(&RunCommit::claim(Term(4))).refusal, Some(Refusal::Fenced(5)));
    assert_eq!(replica.apply(&RunCommit::claim(Term(5))).committed.epoch, 2);
    for commit in [first, late] {
        assert_eq!(replica.apply(&commit).refusal, Some(Refusal::Fenced(2)));
    }
    assert_eq!(replica.ask(Question::Head(id(1))).heads[0].turns, 1);
}

#[test]
fn a_conflict_refuses_the_whole_commit() {
    let mut replica = Replica::claimed();
    replica.commit(turns([turn(0, head(1, Running)), turn(0, head(2, Failed))]));
    let with_id = |id| turns([turn(0, RunHead { id, ..head(3, Running) })]);
    let cases = [
        (turns([turn(0, head(1, Running))]), "next turn"),
        (turns([turn(1, head(3, Running))]), "next turn"),
        (turns([turn(1, head(2, Succeeded))]), "after the run's end"),
        (turns([turn(1, head(1, Running)), turn(1, head(1, Failed))]), "two turns"),
        (turns([turn(1, RunHead { key: "k".into(), ..head(1, Running) })]), "workflow, plan or key"),
        (turns([turn(0, RunHead { plan: "p".into(), ..head(3, Running) })]), "is missing"),
        (with_id(RunId { partition: 0, ..id(3) }), "this partition"),
        (with_id(RunId { started_ms: 1 << 48, ..id(3) }), "this partition"),
        (drops(&[2, 1]), "hasn't ended"),
        (RunCommit { cursors: vec![CursorMove::default(); 2], ..RunCommit::default() }, "moved twice"),
    ];
    let before = replica.store.rows();
    for (mut commit, expected) in cases {
        commit.turns.insert(0, turn(0, head(9, Running)));
        let refusal = replica.refusal(commit);
        assert!(
            matches!(&refusal, Some(Refusal::Conflict(text)) if text.contains(expected)),
            "{expected}: {refusal:?}"
        );
        assert_eq!(replica.store.rows(), before, "{expected}");
    }
}

#[test]
fn a_plan_stays_while_a_run_or_its_workflow_uses_it() {
    let mut replica = Replica::claimed();
    let start =
        |run, hash: &'static str| turns([turn(0, RunHead { plan: hash.into(), ..head(run, Succeeded) })]);
    let stored = |replica: &Replica| ["a", "b"].map(|hash| replica.ask(Question::Plan(hash.into())).plan);
    replica.commit(RunCommit { plans: vec![plan("a"), plan("b")], drops: vec![id(1)], ..start(1, "a") });
    assert_eq!(stored(&replica), [Some("A".into()), None]);
    replica.commit(start(2, "a"));
    let triggers = vec![TriggerState { workflow: "w".into(), state: "tick".into() }];
    replica.commit(RunCommit { plans: vec![plan("b")], triggers, ..start(3, "b") });
    assert_eq!(stored(&replica), [Some("A".into()), Some("B".into())]);
    replica.commit(drops(&[2, 3]));
    assert_eq!(stored(&replica), [None, Some("B".into())]);
    assert_eq!(replica.ask(Question::Summary("w".into())).workflows[0].trigger_state, "tick");
    replica.commit(RunCommit { forget: vec!["w".into()], ..RunCommit::default() });
    assert_eq!(replica.store.rows().len(), 1, "only the claim is left");
}

#[test]
fn a_key_finds_the_run_that_was_started_last() {
    let mut replica = Replica::claimed();
    let found = |replica: &Replica| {
        times(&replica.ask(Question::Key(AskKey { workflow: "w".into(), key: "k".into() })).heads)
    };
    for run in [2, 1] {
        replica.commit(turns([turn(0, RunHead { key: "k".into(), ..head(run, Succeeded) })]));
        assert_eq!(found(&replica), [run]);
    }
    replica.commit(drops(&[2]));
    assert_eq!(found(&replica), [1]);
    replica.commit(drops(&[1]));
    assert!(found(&replica).is_empty());
}

#[test]
fn a_link_outlasts_later_turns_and_its_successor() {
    let mut replica = Replica::claimed();
    let failed = fleetline_runs::RunStatus::Failed;
    replica.commit(turns([turn(0, head(1, failed)), turn(0, head(2, Running)), turn(0, head(3, failed))]));
    let links = [1, 2, 9].map(|run| fleetline_runs::Link { run: id(run), successor: id(4) }).into();
    replica.commit(RunCommit { links, ..turns([turn(0, head(4, Succeeded))]) });
    replica.commit(RunCommit { drops: vec![id(4)], ..turns([turn(1, head(2, failed))]) });
    for (has_successor, expected) in [(true, &[2, 1][..]), (false, &[3])] {
        let filter =
            fleetline_runs::RunFilter { has_successor: Some(has_successor), limit: 9, ..Default::default() };
        assert_eq!(times(&replica.ask(Question::List(filter)).heads), expected);
    }
    replica.commit(drops(&[1]));
    let row = &replica.ask(Question::Summary("w".into())).workflows[0];
    assert_eq!((row.failed, row.resubmitted), (2, 1));
}

#[test]
fn the_twins_of_one_turn_have_a_size_limit() {
    let mut replica = Replica::claimed();
    let twin = TwinRow { tags: vec![0; 600_000].into(), version: 4, ..TwinRow::default() };
    replica.changed.replies = vec![DeviceReply { twin: Some(twin), ..DeviceReply::default() }; 2];
    let reply = replica.apply(&replica.numbered(with_changes(Some(Op::Emit(Emit::default())), 2)));
    let twins = reply.committed.turns[0].replies.iter().filter_map(|reply| reply.twin.as_ref());
    assert_eq!(twins.map(|twin| (twin.tags.len(), twin.version)).collect::<Vec<_>>(), [(600_000, 4), (0, 4)]);
}

#[test]
fn limits_are_checked_before_a_proposal() {
    let emit = || Some(Op::Emit(Emit::default()));
    with_changes(emit(), CHANGES_MAX).check().unwrap();
    let cases = [
        (with_changes(emit(), CHANGES_MAX + 1), "257 changes"),
        (with_changes(None, 1), "empty change"),
        (with_changes(Some(Op::PutDevice(PutDevice::default())), 1), "can only"),
        (turns([turn(0, RunHead { status: 7, ..head(1, Running) })]), "unknown status"),
        (turns([turn(0, RunHead { key: "k".repeat(NAME_BYTES_MAX + 1), ..head(1, Running) })]), "in a key"),
        (turns([Turn { events: vec![0; COMMIT_BYTES_MAX].into(), ..Turn::default() }]), "bytes, but"),
        (RunCommit { claim_term: Some(1), ..drops(&[1]) }, "nothing else"),
    ];
    for (commit, expected) in cases {
        let error = commit.check().unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}
