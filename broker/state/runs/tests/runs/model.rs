//! Random commits against a simple model. A second replica applies all of them in one round, and must get the same rows.

use std::collections::BTreeMap;

use bytes::Bytes;
use fleetline_runs::{
    AskDue, AskEnded, AskJournal, Due, Question, RunCommit, RunFilter, RunHead, RunStatus, Turn,
};
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;

use crate::integration::kit::{Replica, head, id, plan, times, turn};

const RUNS: u64 = 12;
/// One name is a prefix of the other.
const WORKFLOWS: [&str; 2] = ["w", "w2"];
const PLANS: [&str; 3] = ["a", "b", "c"];

#[derive(Clone, Debug)]
enum Step {
    Turn { status: i32, due_ms: Option<u64>, restart: bool, discard: bool },
    Drop,
}

#[derive(Clone, Default)]
struct Run {
    head: RunHead,
    turns: u64,
    journal: Vec<Bytes>,
}

#[derive(Clone, Default)]
struct Model {
    runs: BTreeMap<u64, Run>,
    /// The stored runs in the order in which they ended.
    ended: Vec<u64>,
}

impl Model {
    /// Adds the step to the commit and to the model. Returns whether it is allowed.
    fn step(&mut self, number: u64, step: &Step, commit: &mut RunCommit) -> bool {
        let Step::Turn { status, due_ms, restart, discard } = *step else {
            commit.drops.push(id(number));
            self.ended.retain(|ended| *ended != number);
            return self.runs.remove(&number).is_none_or(|run| run.head.status().has_ended());
        };
        let run = self.runs.entry(number).or_default();
        let was_live = !run.head.status().has_ended();
        run.head = RunHead {
            workflow: WORKFLOWS[number as usize % 2].into(),
            plan: PLANS[number as usize % 3].into(),
            key: "k".repeat(number as usize % 4),
            device: "d".repeat(number as usize % 3),
            due_ms,
            ..head(number, status.try_into().unwrap())
        };
        let turn = Turn { restart, ..turn(run.turns, run.head.clone()) };
        run.turns += 1;
        if restart {
            run.journal.clear();
        }
        run.journal.push(turn.events.clone());
        commit.turns.push(turn);
        if run.head.status().has_ended() {
            self.ended.push(number);
        }
        was_live && (!discard || self.step(number, &Step::Drop, commit))
    }

    fn newest(&self, wanted: impl Fn(&RunHead) -> bool) -> Vec<u64> {
        self.runs.iter().rev().filter(|(_, run)| wanted(&run.head)).map(|(number, _)| *number).collect()
    }

    fn compare(&self, replica: &Replica) {
        for number in 0..RUNS {
            let turns = replica.ask(Question::Journal(AskJournal { run: id(number), from: 0 })).turns;
            let journal: Vec<Bytes> = turns.into_iter().map(|turn| turn.events).collect();
            assert_eq!(journal, self.runs.get(&number).cloned().unwrap_or_default().journal);
        }
        let live = self.runs.values().map(|run| &run.head).filter(|head| !head.status().has_ended());
        let mut due: Vec<Due> =
            live.filter_map(|head| Some(Due { due_ms: head.due_ms?, run: head.id })).collect();
        due.retain(|due| due.due_ms <= 2);
        due.sort();
        let first = replica.ask(Question::Due(AskDue { after: None, until_ms: 2, limit: 1 })).due;
        let rest =
            replica.ask(Question::Due(AskDue { after: first.first().copied(), until_ms: 2, limit: 99 })).due;
        assert_eq!([first, rest].concat(), due);

        for succeeded in [true, false] {
            let wanted = self
                .newest(|head| head.workflow == "w" && (head.status() == RunStatus::Succeeded) == succeeded);
            let expected: Vec<u64> = self.ended.iter().copied().filter(|run| wanted.contains(run)).collect();
            let page = |after, limit| {
                replica.ask(Question::Ended(AskEnded { workflow: "w".into(), succeeded, after, limit })).heads
            };
            let first = page(0, 1);
            let rest = page(first.first().map_or(0, |head| head.end_number), 99);
            assert_eq!(times(&[first, rest].concat()), expected);
        }
        for row in replica.ask(Question::Summary(String::new())).workflows {
            let count = |ended| {
                self.newest(|head| head.workflow == row.workflow && head.status().has_ended() == ended).len()
                    as u64
            };
            assert_eq!((row.live, row.ended), (count(false), count(true)));
        }
        let all = RunFilter::default;
        let same =
            |filter, wanted: fn(&RunHead) -> bool| assert_eq!(list(replica, filter), self.newest(wanted));
        same(all(), |_| true);
        same(RunFilter { workflow: "w".into(), since_ms: 4, ..all() }, |head| {
            head.workflow == "w" && head.id >= id(4)
        });
        same(RunFilter { workflow: "w".into(), statuses: vec![0, 4], ..all() }, |head| {
            head.workflow == "w" && [0, 4].contains(&head.status)
        });
        same(RunFilter { device: "d".into(), workflow_prefix: "w2".into(), ..all() }, |head| {
            head.device == "d" && head.workflow == "w2"
        });
    }
}

/// Reads a list in pages of two runs.
fn list(replica: &Replica, mut filter: RunFilter) -> Vec<u64> {
    let mut runs = Vec::new();
    loop {
        let page = replica.ask(Question::List(RunFilter { limit: 2, ..filter.clone() }));
        assert!(page.heads.len() <= 2);
        runs.extend(times(&page.heads));
        filter.before = page.next;
        if page.next.is_none() {
            return runs;
        }
    }
}

fn step() -> impl Strategy<Value = Step> {
    let rarely = || prop::bool::weighted(0.15);
    let turn = (prop_oneof![0..3, 0..7], prop::option::of(0..4u64), rarely(), rarely())
        .prop_map(|(status, due_ms, restart, discard)| Step::Turn { status, due_ms, restart, discard });
    prop_oneof![3 => turn, 1 => Just(Step::Drop)]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn replicas_match_the_model(commits in vec((btree_map(0..RUNS, step(), 1..4), any::<bool>()), 1..60)) {
        let mut replica = Replica::claimed();
        let mut in_one_round = Replica::claimed();
        let mut model = Model::default();
        for (steps, forgets) in commits {
            let mut commit = replica.numbered(RunCommit { plans: PLANS.map(plan).into(), ..RunCommit::default() });
            commit.forget.extend(forgets.then(|| "w".to_owned()));
            let mut changed = model.clone();
            let is_allowed = steps.iter().all(|(number, step)| changed.step(*number, step, &mut commit));
            let reply = replica.apply(&commit);
            prop_assert_eq!(reply.refusal.is_none(), is_allowed, "{:?}", reply);
            prop_assert_eq!(in_one_round.apply_in_round(&commit), reply);
            if is_allowed {
                model = changed;
            }
        }
        model.compare(&replica);
        in_one_round.end_round();
        prop_assert_eq!(in_one_round.store.rows(), replica.store.rows());
    }
}
