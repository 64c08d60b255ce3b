//! The streaming checker finds each kind of violation, accepts correct histories, and uses limited memory.

use std::ops::Range;

use fleetline_checker::streaming::SendOutcome::{Acknowledged, Failed, Unknown};
use fleetline_checker::streaming::{Anomaly, BODY_BYTES, SendOutcome, StreamingChecker, body, sequence_of};

const WINDOW: u64 = 80;

fn records(sequences: Range<u64>) -> Vec<Option<u64>> {
    sequences.map(Some).collect()
}

/// Sends a batch of two records for each outcome, and reads `log`. Outcomes may come before or after the read.
#[track_caller]
fn check(outcomes: &[SendOutcome], log: &[u64], expected: Option<Anomaly>) {
    let log: Vec<_> = log.iter().copied().map(Some).collect();
    for early in 0..=outcomes.len() {
        let mut checker = StreamingChecker::new(WINDOW);
        checker.send(2 * outcomes.len() as u64).unwrap();
        outcomes[..early].iter().for_each(|outcome| checker.settle(2, *outcome));
        checker.read(0, &log);
        outcomes[early..].iter().for_each(|outcome| checker.settle(2, *outcome));
        checker.reread(0, &log);
        assert_eq!(checker.is_verified(), expected.is_none(), "{early} outcomes before the read");
        checker.ends_at(log.len() as u64);
        assert_eq!(checker.anomaly(), expected, "{early} outcomes before the read");
    }
}

/// A checker whose whole window is acknowledged and has been read once.
fn full_window() -> StreamingChecker {
    let mut checker = StreamingChecker::new(WINDOW);
    while let Some(batch) = checker.send(10) {
        checker.settle(10, Acknowledged(batch.start));
        checker.read(batch.start, &records(batch));
    }
    assert_eq!((checker.required(), checker.anomaly()), (0..WINDOW, None));
    checker
}

fn anomaly_after(step: impl FnOnce(&mut StreamingChecker)) -> Option<Anomaly> {
    let mut checker = full_window();
    step(&mut checker);
    assert!(!checker.is_verified());
    checker.anomaly()
}

#[test]
fn a_batch_with_an_unknown_outcome_may_be_stored_or_not() {
    check(&[Unknown, Failed, Acknowledged(2)], &[0, 1, 4, 5], None);
    check(&[Unknown, Failed, Acknowledged(0), Unknown], &[4, 5], None);
}

#[test]
fn lost_records_are_found() {
    let both = [Acknowledged(0), Acknowledged(2)];
    check(&both, &[2, 3], Some(Anomaly::Lost(0)));
    check(&both, &[0, 2, 3], Some(Anomaly::Lost(1)));
    check(&both, &[0, 1, 2], Some(Anomaly::Lost(3)));
    check(&[Unknown, Acknowledged(0)], &[0, 1, 2, 3], Some(Anomaly::Lost(0)));
    // The log was truncated after the read, and its offsets were used again.
    check(&[Acknowledged(0), Unknown, Acknowledged(0)], &[0, 1], Some(Anomaly::Lost(0)));
}

#[test]
fn duplicate_reordered_and_phantom_records_are_found() {
    check(&[Acknowledged(0)], &[0, 1, 0, 1], Some(Anomaly::Duplicate(2)));
    check(&[Unknown], &[0, 1, 1], Some(Anomaly::Duplicate(2)));
    check(&[Acknowledged(2), Acknowledged(0)], &[2, 3, 0, 1], Some(Anomaly::Reordered(2)));
    check(&[Acknowledged(0)], &[0, 1, 2], Some(Anomaly::Phantom(2)));
    check(&[Acknowledged(0), Failed], &[0, 1, 2], Some(Anomaly::Phantom(2)));
}

#[test]
fn damaged_bodies_are_found() {
    let sound = body(3, 77);
    assert_eq!(sequence_of(3, &sound), Some(77));
    for bit in 0..BODY_BYTES * 8 {
        let mut damaged = sound;
        damaged[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(sequence_of(3, &damaged), None, "bit {bit}");
    }
    assert_eq!(sequence_of(4, &sound), None);
    assert_eq!(sequence_of(3, &sound[..BODY_BYTES - 1]), None);
    assert_eq!(sequence_of(0, &[0; BODY_BYTES]), None);
    assert_eq!(anomaly_after(|checker| checker.read(WINDOW, &[None])), Some(Anomaly::Corrupt(WINDOW)));
}

#[test]
fn skipped_offsets_are_found() {
    assert_eq!(anomaly_after(|checker| checker.read(81, &[Some(81)])), Some(Anomaly::Gap(80)));
    assert_eq!(anomaly_after(|checker| checker.reread(1, &[Some(1)])), Some(Anomaly::Gap(0)));
}

#[test]
fn a_first_read_does_not_hide_what_happens_later() {
    assert_eq!(anomaly_after(|checker| checker.reread(0, &records(0..WINDOW - 1))), None);
    assert_eq!(anomaly_after(|checker| checker.reread(0, &[Some(0), Some(2)])), Some(Anomaly::Changed(1)));
    assert_eq!(anomaly_after(|checker| checker.reread(0, &[Some(0), None])), Some(Anomaly::Corrupt(1)));
    assert_eq!(anomaly_after(|checker| checker.ends_at(79)), Some(Anomaly::Lost(79)));
    let one_replica_differs = |checker: &mut StreamingChecker| {
        checker.reread(0, &records(0..WINDOW));
        assert!(checker.is_verified());
        checker.reread(5, &[Some(6)]);
        checker.reread(0, &records(0..WINDOW));
    };
    assert_eq!(anomaly_after(one_replica_differs), Some(Anomaly::Changed(5)));
}

#[test]
fn loss_is_not_mistaken_for_retention() {
    assert_eq!(anomaly_after(|checker| checker.starts_at(1)), Some(Anomaly::DeletedEarly(0)));
    let mut checker = full_window();
    assert_eq!((checker.send(1), checker.reread_until()), (None, 10));
    checker.reread(0, &records(0..10));
    assert_eq!(checker.send(5), Some(80..85));
    checker.starts_at(5);
    assert_eq!((checker.anomaly(), checker.counts().deleted), (None, 5));
    // Offset 5 was read twice, but it is still in the window.
    checker.starts_at(6);
    assert_eq!(checker.anomaly(), Some(Anomaly::DeletedEarly(5)));
}

/// The worst case: every other record is not stored, so no two runs merge.
#[test]
fn memory_does_not_grow_with_the_history() {
    let memory_after = |stored: u64| {
        let mut checker = StreamingChecker::new(WINDOW);
        for offset in 0..stored {
            checker.send(2).unwrap();
            checker.settle(1, Acknowledged(offset));
            checker.settle(1, [Failed, Unknown][offset as usize % 2]);
            checker.read(offset, &[Some(2 * offset)]);
            for old in checker.counts().reread..checker.reread_until() {
                checker.reread(old, &[Some(2 * old)]);
            }
        }
        checker.required().for_each(|offset| checker.reread(offset, &[Some(2 * offset)]));
        assert!(checker.is_verified(), "{:?}", checker.anomaly());
        checker.memory_bytes()
    };
    assert!(memory_after(10) < memory_after(200));
    assert_eq!(memory_after(200), memory_after(100_000));
}
