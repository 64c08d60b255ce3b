//! Commits of workflow runs: turns, checkpoints and device changes take effect together, and once.

use fleetline_devices::after_restore::Wishes;
use fleetline_devices::{DeviceCommand, DeviceKey, PatchTwin, PutDevice, SendCommand};
use fleetline_native::HubError;
use fleetline_partition::{PartitionRenewal, renew_numbers, run_entry, run_result};
use fleetline_runs::{
    AskJournal, Committed, CursorMove, Question, RunAnswer, RunCommit, RunHead, RunId, RunQuery, Turn,
    check_rows,
};
use fleetline_streams::after_restore::Shift;
use fleetline_types::{Feature, Term};

use super::*;

const TERM: u64 = 7;

impl World {
    /// A partition with the device `d`. An engine has claimed it, and the checkpoints `g` and `h`.
    fn with_engine() -> World {
        let mut world = World::new();
        world.stream(&StreamCommand::RaiseLevel { to: Feature::Workflows.level() }, Bytes::new());
        for group in ["g", "h"] {
            world.stream(
                &StreamCommand::Claim { group: group.into(), member: MemberId(1), epoch: TERM },
                Bytes::new(),
            );
        }
        let put = PutDevice {
            key: DeviceKey::device("d"),
            new_primary_key: "ZHJhd24=".into(),
            new_secondary_key: "ZHJhd24y".into(),
            ..PutDevice::default()
        };
        let (head, body) = DeviceCommand::new(Op::PutDevice(put)).encode_entry();
        world.apply(head, body);
        world.commit_runs(&RunCommit::claim(Term(TERM))).unwrap();
        world
    }

    fn commit_runs(&mut self, commit: &RunCommit) -> Result<Committed, HubError> {
        let Command { head, body } = run_entry(commit, 9)?;
        let before = self.store.rows();
        let result = run_result(commit, &self.apply(head, body));
        if !result.as_ref().is_ok_and(|committed| !committed.duplicate) {
            assert_eq!(self.store.rows(), before, "rows have changed: {result:?}");
        }
        check_rows(self.store.as_ref(), PARTITION).unwrap();
        result
    }

    fn journal(&self, run: u64) -> RunAnswer {
        let question = Question::Journal(AskJournal { run: RunId::new(PARTITION, run, 0), from: 0 });
        RunQuery::new(self.store.as_ref(), PARTITION).answer(&question).unwrap()
    }
}

/// Starts a run that sends a command to `d` and to a missing device, and patches the twin of `d`.
fn start(run: u64) -> Turn {
    let send =
        |device| Op::SendCommand(SendCommand { key: DeviceKey::device(device), ..SendCommand::default() });
    let desired = format!(r#"{{"run":{run}}}"#).into();
    let patch = PatchTwin {
        key: DeviceKey::device("d"),
        desired,
        condition: Condition::any(),
        ..PatchTwin::default()
    };
    let changes = [send("d"), send("missing"), Op::PatchTwin(patch)].map(|op| BulkItem { op: Some(op) });
    let head = RunHead {
        id: RunId::new(PARTITION, run, 0),
        workflow: "w".into(),
        due_ms: Some(1),
        ..RunHead::default()
    };
    Turn { head, changes: changes.into(), ..Turn::default() }
}

fn commit(number: u64, runs: &[u64], cursors: &[(&str, u64, u64)]) -> RunCommit {
    let cursors =
        cursors.iter().map(|&(group, first, next)| CursorMove { group: group.into(), first, next }).collect();
    RunCommit {
        epoch: 1,
        number,
        cursors,
        turns: runs.iter().copied().map(start).collect(),
        ..RunCommit::default()
    }
}

#[test]
fn changes_happen_once_and_the_journal_has_their_replies() {
    let mut world = World::with_engine();
    let both = commit(1, &[1, 2], &[("g", 0, 2)]);
    let committed = world.commit_runs(&both).unwrap();
    world.machine = machine(&world.store);
    assert!(world.commit_runs(&both).unwrap().duplicate);
    assert!(committed.turns[0].replies[0].number < committed.turns[1].replies[0].number);
    for (run, mut turn) in (1..).zip(committed.turns) {
        assert_eq!(turn.replies[2].twin.as_ref().unwrap().version, run + 1);
        let text = std::mem::take(&mut turn.replies[1].error.as_mut().unwrap().text);
        assert!(text.contains("missing"), "{text}");
        assert_eq!(world.journal(run).turns[0].replies, turn.replies);
    }
}

#[test]
fn one_refused_cursor_or_turn_refuses_everything() {
    let mut world = World::with_engine();
    world.commit_runs(&commit(1, &[1], &[("g", 0, 2), ("h", 0, 2)])).unwrap();
    let mut refusal =
        |run, cursor| world.commit_runs(&commit(2, &[run], &[("h", 2, 4), cursor])).unwrap_err();
    assert_eq!(refusal(2, ("g", 0, 4)), HubError::OutOfSequence { expected: 2, given: 0 });
    assert!(matches!(refusal(2, ("g", 2, 11)), HubError::Invalid(_)));
    assert!(matches!(refusal(2, ("unclaimed", 0, 4)), HubError::NotFound(_)));
    assert!(matches!(refusal(1, ("g", 2, 4)), HubError::Invalid(_)));
    world.commit_runs(&commit(2, &[2], &[("h", 2, 4), ("g", 2, 4)])).unwrap();
    world.claim(TERM + 1);
    assert!(matches!(world.commit_runs(&commit(3, &[3], &[("g", 4, 5)])), Err(HubError::Fenced { .. })));
}

#[test]
fn runs_need_feature_level_3() {
    let claim = RunCommit::claim(Term(TERM));
    let error = World::new().commit_runs(&claim).unwrap_err();
    assert!(error.to_string().contains("feature level 3"), "{error}");
}

#[test]
fn a_restore_or_recovery_keeps_runs_and_ends_the_claim() {
    const SHIFT: Shift = Shift { start: Offset(0), end: Offset(10), to: Offset(1000), leaves_gap: false };
    let renewals: [fn(&MemState); 2] = [
        |store| renew_numbers(store, PARTITION, SHIFT, 9).unwrap(),
        |store| PartitionRenewal::new(PARTITION, Wishes::default()).in_place(store, SHIFT).unwrap(),
    ];
    for renew in renewals {
        let mut world = World::with_engine();
        world.commit_runs(&commit(1, &[1], &[])).unwrap();
        let before = world.journal(1);
        renew(&world.store);
        world.machine = machine(&world.store);
        assert_eq!(world.journal(1), before);
        assert!(matches!(world.commit_runs(&commit(2, &[2], &[])), Err(HubError::Fenced { .. })));
        world.commit_runs(&RunCommit::claim(Term(1))).unwrap();
        assert_eq!(world.commit_runs(&commit(1, &[2], &[])).unwrap().turns.len(), 1);
    }
}
