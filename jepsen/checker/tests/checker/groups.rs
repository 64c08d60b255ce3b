//! The checker of consumer groups finds each kind of violation, and accepts the nearest behavior that is correct.

use std::ops::Range;

use fleetline_checker::groups::{
    GroupAccount, GroupChecker, GroupFailure, GroupHistory, GroupStep, check_group,
};

const PARTITION: u32 = 3;

/// A history of one partition, in which the record at an offset has the ID `100 + offset`.
struct Script(GroupHistory);

impl Script {
    fn earliest() -> Script {
        Script(GroupHistory::default())
    }

    fn latest() -> Script {
        Script(GroupHistory { starts_at_latest: true, ..GroupHistory::default() })
    }

    fn then(mut self, event: GroupStep) -> Script {
        self.0.events.push(event);
        self
    }

    fn sending(self, id: u64) -> Script {
        self.then(GroupStep::Sending { id, partition: PARTITION })
    }

    fn store(self, offsets: Range<u64>) -> Script {
        offsets.fold(self, |script, offset| {
            script.sending(100 + offset).then(GroupStep::Stored { id: 100 + offset, offset })
        })
    }

    fn assign(self, member: u32, next: Option<u64>) -> Script {
        self.then(GroupStep::Assigned { member, partition: PARTITION, next })
    }

    fn deliver_id(self, member: u32, offset: u64, id: u64) -> Script {
        self.then(GroupStep::Delivered { member, partition: PARTITION, offset, id })
    }

    fn deliver(self, member: u32, offsets: Range<u64>) -> Script {
        offsets.fold(self, |script, offset| script.deliver_id(member, offset, 100 + offset))
    }

    fn gap(self, member: u32, offsets: Range<u64>) -> Script {
        self.then(GroupStep::Gap { member, partition: PARTITION, offsets })
    }

    fn awaited(self, end: u64) -> Script {
        self.then(GroupStep::Awaited { ends: [(PARTITION, end)].into() })
    }

    fn retained(self, start: u64) -> Script {
        self.then(GroupStep::Retained { partition: PARTITION, start })
    }

    #[track_caller]
    fn passes(self, delivered: u64, in_gaps: u64) {
        assert_eq!(check_group(&self.0), Ok(GroupAccount { delivered, in_gaps }));
    }

    #[track_caller]
    fn violates(self, expected: GroupFailure) {
        assert!(expected.is_violation());
        assert_eq!(check_group(&self.0), Err(expected));
    }

    #[track_caller]
    fn leaves_open(self, expected: GroupFailure) {
        assert!(!expected.is_violation());
        assert_eq!(check_group(&self.0), Err(expected));
    }
}

fn skipped(offsets: Range<u64>) -> GroupFailure {
    GroupFailure::Skipped { partition: PARTITION, offsets }
}

fn wrong(offset: u64, id: u64) -> GroupFailure {
    GroupFailure::WrongRecord { partition: PARTITION, offset, id }
}

#[test]
fn a_new_owner_may_repeat_records_but_not_skip_them() {
    let first = || Script::earliest().store(0..9).assign(1, None).deliver(1, 0..4);
    first().assign(2, Some(2)).deliver(2, 2..9).passes(9, 0);
    first().assign(2, Some(6)).deliver(2, 6..9).violates(skipped(4..6));
}

#[test]
fn a_quiet_partition_keeps_the_start_of_a_group_from_latest() {
    let away = || Script::latest().store(0..2).assign(1, None).store(2..4);
    away().assign(2, Some(2)).deliver(2, 2..4).passes(2, 0);
    away().assign(2, None).store(4..5).deliver(2, 4..5).violates(skipped(2..4));
}

#[test]
fn a_send_that_began_before_the_first_assignment_may_precede_the_start() {
    let stored = GroupStep::Stored { id: 100, offset: 0 };
    let script = Script::latest().sending(100).assign(1, None).then(stored);
    script.store(1..2).deliver(1, 1..2).passes(1, 0);
}

#[test]
fn records_that_retention_deleted_need_a_gap() {
    let trimmed = || Script::earliest().store(0..9).assign(1, None);
    trimmed().gap(1, 0..5).deliver(1, 5..9).retained(5).passes(4, 5);
    trimmed().deliver(1, 5..9).violates(skipped(0..5));
}

#[test]
fn a_gap_covers_only_records_that_are_gone() {
    let script = Script::earliest().store(0..9).assign(1, None).gap(1, 0..6).retained(5);
    script.violates(GroupFailure::FalseGap { partition: PARTITION, offsets: 0..6, start: 5 });
}

#[test]
fn without_retention_the_reported_start_excuses_no_gap() {
    let script = Script(GroupHistory { kept_bytes: u64::MAX, ..GroupHistory::default() });
    let script = script.store(0..9).assign(1, None).gap(1, 0..5).deliver(1, 5..9).retained(5);
    script.violates(GroupFailure::DeletedEarly { partition: PARTITION, offset: 4 });
}

#[test]
fn retention_deletes_only_what_exceeds_its_size() {
    let logged = |script: Script, id, bytes| script.then(GroupStep::Logged { id, bytes });
    let stored = || {
        let script = Script(GroupHistory { kept_bytes: 40, ..GroupHistory::default() });
        (100..109).fold(script.store(0..9), |script, id| logged(script, id, 10)).assign(1, None)
    };
    let trim = |script: Script, start| script.gap(1, 0..start).deliver(1, start..9).retained(start);
    let early = || GroupFailure::DeletedEarly { partition: PARTITION, offset: 5 };
    trim(stored(), 5).passes(4, 5);
    trim(stored(), 6).violates(early());
    stored().deliver(1, 0..9).retained(6).violates(early());
    // Resent copies and open sends take room too, but not those of older records or of other partitions.
    trim(logged(stored(), 108, 20), 6).passes(3, 6);
    trim(stored().sending(7), 6).passes(3, 6);
    trim(logged(stored(), 104, 20), 6).violates(early());
    trim(stored().then(GroupStep::Sending { id: 7, partition: 0 }), 6).violates(early());
}

#[test]
fn a_send_with_an_unknown_outcome_may_be_stored_or_not() {
    let unknown = || Script::earliest().assign(1, None).store(0..1).deliver(1, 0..1).sending(7);
    unknown().store(1..2).deliver(1, 1..2).awaited(2).passes(2, 0);
    unknown().store(2..3).deliver_id(1, 1, 7).deliver(1, 2..3).passes(3, 0);
    // The next offset shows that it was stored.
    unknown().store(2..3).assign(2, Some(2)).deliver(2, 2..3).violates(skipped(1..2));
}

#[test]
fn a_delivered_record_was_stored_at_its_offset() {
    let script = || Script::earliest().assign(1, None).sending(7);
    let refused = GroupStep::Refused { id: 7 };
    script().deliver_id(1, 0, 8).violates(wrong(0, 8));
    script().then(refused.clone()).deliver_id(1, 0, 7).violates(wrong(0, 7));
    script().deliver_id(1, 0, 7).then(refused).violates(wrong(0, 7));
    script().deliver_id(1, 0, 7).deliver_id(1, 1, 7).violates(wrong(1, 7));
    script().store(0..1).deliver_id(1, 0, 7).violates(wrong(0, 7));
    script().then(GroupStep::Sending { id: 8, partition: 0 }).deliver_id(1, 0, 8).violates(wrong(0, 8));
}

#[test]
fn an_owner_reads_in_order() {
    let script = Script::earliest().store(0..4).assign(1, Some(0)).deliver(1, 0..3).deliver(1, 1..4);
    script.violates(GroupFailure::OutOfOrder { member: 1, partition: PARTITION, offset: 1, expected: 3 });
}

#[test]
fn only_an_owner_gets_records() {
    let lost = GroupStep::Unassigned { member: 1, partition: PARTITION };
    let script = Script::earliest().store(0..1).assign(1, None).then(lost).deliver(1, 0..1);
    script.violates(GroupFailure::NotOwned { member: 1, partition: PARTITION, offset: 0 });
}

#[test]
fn a_group_that_is_behind_is_unfinished() {
    let script = || Script::earliest().store(0..4).awaited(4).store(4..5).assign(1, None);
    script().deliver(1, 0..4).passes(4, 0);
    script().deliver(1, 0..3).leaves_open(GroupFailure::Behind { partition: PARTITION, offset: 4 });
}

#[test]
fn members_learn_of_a_deletion_and_not_before() {
    let script = || Script::earliest().assign(1, None).then(GroupStep::Ended { member: 1 }).assign(2, None);
    let not_found = GroupStep::NotFound { member: 2 };
    script().then(GroupStep::Deleting).then(not_found.clone()).passes(0, 0);
    script().then(GroupStep::Deleting).leaves_open(GroupFailure::NotNotified { member: 2 });
    script().then(not_found).violates(GroupFailure::FalseDeletion { member: 2 });
}

/// Feeds a checker with a window of 10 while one member reads 1,000 records. Every second send is refused.
fn long_run() -> GroupChecker {
    let mut checker = GroupChecker::new(10);
    checker.apply(&GroupStep::Assigned { member: 1, partition: PARTITION, next: None }).unwrap();
    for offset in 0..1000 {
        for step in [
            GroupStep::Sending { id: 5000 + offset, partition: PARTITION },
            GroupStep::Refused { id: 5000 + offset },
            GroupStep::Sending { id: offset, partition: PARTITION },
            GroupStep::Stored { id: offset, offset },
            GroupStep::Delivered { member: 1, partition: PARTITION, offset, id: offset },
        ] {
            checker.apply(&step).unwrap();
        }
        assert!(checker.remembered() < 20);
    }
    checker
}

#[test]
fn a_long_run_is_checked_in_limited_memory() {
    let resume = |offset, id| {
        let mut checker = long_run();
        checker.apply(&GroupStep::Sending { id: 1001, partition: PARTITION })?;
        checker.apply(&GroupStep::Assigned { member: 2, partition: PARTITION, next: Some(offset) })?;
        checker.apply(&GroupStep::Delivered { member: 2, partition: PARTITION, offset, id })?;
        checker.finish()
    };
    let wrong = |offset, id| Err(GroupFailure::WrongRecord { partition: PARTITION, offset, id });
    assert_eq!(resume(5, 5), Ok(GroupAccount { delivered: 1000, in_gaps: 0 }));
    assert_eq!(resume(1001, 1001), Err(GroupFailure::Skipped { partition: PARTITION, offsets: 1000..1001 }));
    assert_eq!(resume(995, 996), wrong(995, 996));
    assert_eq!(resume(1000, 5001), wrong(1000, 5001));
    assert_eq!(resume(1000, 5), wrong(1000, 5));
}
