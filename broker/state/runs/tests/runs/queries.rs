//! Pages of journals and lists, and the text form of ids. `model` compares the indexes with a model.

use fleetline_runs::RunStatus::{Failed, Running};
use fleetline_runs::{
    AskJournal, PAGE_MAX, Question, ROW_KIND, RunFilter, RunHead, RunId, RunQuery, Turn, check_rows,
};
use fleetline_state::{StateBatch, StateStore};
use fleetline_types::{GroupId, PartitionId};

use crate::integration::kit::{PARTITION, Replica, head, id, times, turn, turns};

#[test]
fn a_large_journal_comes_in_pages() {
    let mut replica = Replica::claimed();
    for number in 0..3 {
        replica.commit(turns([Turn {
            events: vec![number; 600_000].into(),
            ..turn(number.into(), head(1, Running))
        }]));
    }
    let page = |from| {
        let answer = replica.ask(Question::Journal(AskJournal { run: id(1), from }));
        answer.turns.iter().map(|turn| turn.events[0]).collect::<Vec<_>>()
    };
    assert_eq!([page(0), page(2), page(3)], [vec![0, 1], vec![2], vec![]]);
}

#[test]
fn a_missing_turn_is_an_error() {
    let mut replica = Replica::claimed();
    replica.commit(turns([turn(0, head(1, Running))]));
    replica.commit(turns([turn(1, head(1, Running))]));
    let group = GroupId::of_partition(PARTITION);
    let (first_turn, _) = replica.store.scan(group, ROW_KIND, &[6], 1).unwrap().remove(0);
    let mut damage = StateBatch::default();
    damage.delete(group, ROW_KIND, first_turn);
    replica.store.write(damage).unwrap();
    let question = Question::Journal(AskJournal { run: id(1), from: 0 });
    let error = RunQuery::new(replica.store.as_ref(), PARTITION).answer(&question).unwrap_err();
    assert!(error.to_string().contains("turn 0 of run"), "{error}");
    assert!(check_rows(replica.store.as_ref(), PARTITION).is_err());
}

#[test]
fn a_filter_without_an_index_examines_a_limited_number_of_runs() {
    let mut replica = Replica::claimed();
    let start = |run: u64| turn(0, RunHead { tracking_id: run.to_string(), ..head(run, Running) });
    replica.commit(turns((0..u64::from(PAGE_MAX) + 100).map(start)));
    let list = |before| {
        replica.ask(Question::List(RunFilter {
            tracking_id: "3".into(),
            before,
            limit: 5,
            ..RunFilter::default()
        }))
    };
    let first = list(None);
    assert!(first.heads.is_empty());
    let second = list(first.next);
    assert_eq!((times(&second.heads), second.next), (vec![3], None));
}

#[test]
fn an_id_of_another_partition_continues_a_list() {
    let mut replica = Replica::claimed();
    replica.commit(turns((1..=3).map(|run| turn(0, head(run, Failed)))));
    for (partition, expected) in [(1, vec![1]), (3, vec![2, 1])] {
        let filter =
            RunFilter { before: Some(RunId { partition, ..id(2) }), limit: 5, ..RunFilter::default() };
        assert_eq!(times(&replica.ask(Question::List(filter)).heads), expected);
    }
}

#[test]
fn ids_have_a_text_form() {
    let run = RunId::new(PartitionId(3), 0xab, u64::MAX);
    let text = run.to_string();
    assert_eq!(text, "0000000000abffffffffffffffff00000003");
    assert_eq!(RunId::parse(&text.to_uppercase()), Some(run));
    for wrong in [String::new(), text.replacen('0', "+", 1), text.replace("bf", "é"), text + "0"] {
        assert_eq!(RunId::parse(&wrong), None, "{wrong}");
    }
}
