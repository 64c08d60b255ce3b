//! Scripted histories: each violation is found, and the nearest correct behavior passes.

use fleetline_checker::Outcome;

use super::*;
use crate::event::{FORMAT, SendResult, TwinEvent, TwinRequest, TwinState, VERSION};
use crate::summary::{Summary, Verdict};

pub fn header() -> Header {
    let text = || "<text>".to_owned();
    Header {
        history: FORMAT.to_owned(),
        version: VERSION,
        run: text(),
        hub: text(),
        started: text(),
        devices: true,
    }
}

/// The events of partition 0, device 0 and twin 0.
struct Script(Checks);

impl Script {
    fn new() -> Script {
        let mut script = Script(Checks::new(header()));
        script.add(Event::Twin(0, TwinEvent::Initial(TwinState { version: 1, value: 0, rest: 0 })));
        script.stream(StreamEvent::Assigned { member: 0, next: None });
        script
    }

    fn try_add(&mut self, event: Event) -> bool {
        self.0.apply(&Entry { at: self.0.last_at + 1, event })
    }

    fn add(&mut self, event: Event) -> u64 {
        assert!(self.try_add(event.clone()), "{event:?}");
        self.0.last_at
    }

    fn stream(&mut self, event: StreamEvent) {
        self.add(Event::Stream(0, event));
    }

    fn send(&mut self, count: u8, result: SendResult) {
        self.stream(StreamEvent::Sending { count });
        self.stream(StreamEvent::Sent { count, invoke: 0, result });
    }

    /// Both readers and the group get these records.
    fn read(&mut self, offset: u64, records: impl IntoIterator<Item = u64>) {
        let records: Vec<_> = records.into_iter().map(Some).collect();
        self.stream(StreamEvent::Read { offset, records: records.clone() });
        self.stream(StreamEvent::Reread { offset, records: records.clone() });
        self.stream(StreamEvent::Delivered { member: 0, offset, records });
    }

    fn twin(&mut self, request: TwinRequest, state: Option<(u64, u64, u64)>) {
        let invoke = self.add(Event::Twin(0, TwinEvent::Request));
        let outcome = if state.is_some() { Outcome::Ok } else { Outcome::Unknown };
        let state = state.map(|(version, value, rest)| TwinState { version, value, rest });
        self.add(Event::Twin(0, TwinEvent::Response { invoke, request, outcome, state }));
    }

    /// Reads the twin for several epochs, and after the end of the run.
    fn twin_stays(&mut self, state: (u64, u64, u64)) -> Status {
        self.add(Event::Stopping);
        (0..100).for_each(|_| self.twin(TwinRequest::Get, Some(state)));
        self.0.twins[0].status(self.0.stopped_at)
    }
}

#[track_caller]
fn assert_invalid(status: Status, expected: &str) {
    assert!(matches!(&status, Status::Invalid(reason) if reason.contains(expected)), "{status:?}");
}

#[test]
fn a_partition_is_valid_only_when_it_was_read_to_its_end() {
    let mut script = Script::new();
    script.send(1, SendResult::Stored(0));
    script.send(1, SendResult::Unknown);
    script.send(1, SendResult::Stored(1));
    script.read(0, [0]);
    script.stream(StreamEvent::End { offset: 2 });
    let statuses =
        |script: &Script| [script.0.partitions[0].stream_status(), script.0.partitions[0].group_status()];
    assert!(matches!(statuses(&script), [Status::Unknown(_), Status::Unknown(_)]));
    script.read(1, [2]);
    assert_eq!(statuses(&script), [Status::Valid, Status::Valid]);
    assert!(!script.0.is_decided(), "the other partitions are unchecked");
}

#[test]
fn a_lost_last_record_is_found() {
    let mut script = Script::new();
    script.send(2, SendResult::Stored(0));
    script.read(0, [0]);
    script.stream(StreamEvent::End { offset: 1 });
    assert_invalid(script.0.status(Workload::Stream), "lost");
    assert!(script.0.is_decided());
}

#[test]
fn a_group_that_skips_a_record_is_found() {
    let mut script = Script::new();
    script.send(3, SendResult::Stored(0));
    script.read(0, [0]);
    script.stream(StreamEvent::Assigned { member: 1, next: Some(2) });
    script.stream(StreamEvent::Delivered { member: 1, offset: 2, records: vec![Some(2)] });
    assert_invalid(script.0.status(Workload::Group), "skipped the offsets 1..2");
}

/// Four records were acknowledged and read, and record 4 follows. The readers then get `records` from offset 1 on.
fn read_again(is_recovered: bool, records: &[u64]) -> [Status; 2] {
    let mut script = Script::new();
    script.send(4, SendResult::Stored(0));
    let first: Vec<_> = (0..4).map(Some).collect();
    script.stream(StreamEvent::Read { offset: 0, records: first.clone() });
    script.stream(StreamEvent::Delivered { member: 0, offset: 0, records: first.clone() });
    script.stream(StreamEvent::Reread { offset: 0, records: first[..1].to_vec() });
    if is_recovered {
        script.stream(StreamEvent::Recovered { offset: 1 });
    }
    script.send(1, SendResult::Unknown);
    script.read(1, records[..1].iter().copied());
    script.read(2, records[1..].iter().copied());
    script.stream(StreamEvent::End { offset: 1 + records.len() as u64 });
    [script.0.partitions[0].stream_status(), script.0.partitions[0].group_status()]
}

#[test]
fn a_recovery_may_repeat_records_but_not_lose_them() {
    assert_eq!(read_again(true, &[1, 2, 3, 4]), [Status::Valid, Status::Valid]);
    let [stream, _] = read_again(true, &[1, 4]);
    assert_invalid(stream, "a recovery has lost the records of offsets 2 to 3");
    let [stream, group] = read_again(false, &[1, 2, 3, 4]);
    assert_invalid(stream, "gap");
    assert_invalid(group, "got offset 1 of partition 0 instead of 4");
}

#[test]
fn a_recovery_excuses_no_skipped_record() {
    let mut script = Script::new();
    script.send(3, SendResult::Stored(0));
    script.read(0, [0]);
    script.stream(StreamEvent::Recovered { offset: 2 });
    script.read(2, [2]);
    assert_invalid(script.0.status(Workload::Stream), "gap");
    assert_invalid(script.0.status(Workload::Group), "instead of 1");
}

#[test]
fn a_recovery_may_repeat_telemetry_but_not_lose_it() {
    let read_again = |messages: &[u64]| {
        let mut script = Script::new();
        let mut add = |event| script.add(Event::Device(0, event));
        add(DeviceEvent::Publishing { connection: 0, count: 5 });
        add(DeviceEvent::Published { acknowledged: 4 });
        for message in 0..4 {
            add(DeviceEvent::Read { message, offset: 10 + message });
        }
        add(DeviceEvent::Recovered { offset: 11 });
        for (&message, offset) in messages.iter().zip(500..) {
            add(DeviceEvent::Read { message, offset });
        }
        add(DeviceEvent::End);
        script.0.devices[0].status()
    };
    assert_eq!(read_again(&[1, 2, 3, 4]), Status::Valid);
    assert_invalid(read_again(&[1, 4]), "a recovery has lost the messages 2 to 3");
    assert_invalid(read_again(&[]), "a recovery has lost the messages 1 to 3");
    assert_invalid(read_again(&[1, 2, 3, 3]), "message 3 at offset 503");
}

#[test]
fn a_restore_is_not_reported_as_another_writer() {
    let mut script = Script::new();
    script.twin(TwinRequest::Get, Some((900, 0, 7)));
    assert_eq!(Summary::of(&script.0).notes.len(), 1);
    script.add(Event::Restored);
    assert_eq!(Summary::of(&script.0).notes, [""; 0]);
}

#[test]
fn a_run_without_a_success_ends_as_unknown_once_everything_was_read() {
    let mut script = Script::new();
    script.add(Event::Stopping);
    for index in 0..PARTITIONS {
        script.add(Event::Stream(index, StreamEvent::End { offset: 0 }));
    }
    for index in 0..DEVICES {
        script.add(Event::Device(index, DeviceEvent::End));
    }
    for index in 0..TWINS {
        assert!(!script.0.is_decided());
        let (request, state) = (TwinRequest::Get, TwinState { version: 1, value: 0, rest: 0 });
        script.add(Event::Twin(index, TwinEvent::Initial(state)));
        let invoke = script.add(Event::Twin(index, TwinEvent::Request));
        script.add(Event::Twin(
            index,
            TwinEvent::Response { invoke, request, outcome: Outcome::Ok, state: Some(state) },
        ));
    }
    assert!(script.0.is_decided());
    let summary = Summary::of(&script.0);
    assert_eq!((summary.verdict, summary.reasons.len()), (Verdict::Unknown, 4));
}

#[test]
fn senders_wait_for_readers_that_are_stuck() {
    let mut script = Script::new();
    (0..WINDOW / 2).step_by(128).for_each(|offset| script.send(128, SendResult::Stored(offset)));
    assert!(!script.try_add(Event::Stream(0, StreamEvent::Sending { count: 1 })));
    script.read(0, [0]);
    script.send(1, SendResult::Failed);
    let mut publish = |_: &u32| {
        script.try_add(Event::Device(0, DeviceEvent::Publishing { connection: 0, count: 2 }))
            && script.try_add(Event::Device(0, DeviceEvent::Published { acknowledged: 2 }))
    };
    assert_eq!((0..10_000).take_while(&mut publish).count(), 2048);
}

/// Messages 0 and 2 to 3 are acknowledged. Message 1 was in flight when its connection broke.
fn telemetry(stored: &[u64]) -> Status {
    let mut script = Script::new();
    for (connection, acknowledged) in [(0, 1), (1, 2)] {
        script.add(Event::Device(0, DeviceEvent::Publishing { connection, count: 2 }));
        script.add(Event::Device(0, DeviceEvent::Published { acknowledged }));
    }
    for (message, offset) in stored.iter().zip((500..).step_by(100)) {
        script.add(Event::Device(0, DeviceEvent::Read { message: *message, offset }));
    }
    assert_ne!(script.0.devices[0].status(), Status::Valid);
    script.add(Event::Device(0, DeviceEvent::End));
    script.0.devices[0].status()
}

#[test]
fn acknowledged_telemetry_must_be_stored_once_and_in_order() {
    assert_eq!(telemetry(&[0, 1, 2, 3]), Status::Valid);
    assert_eq!(telemetry(&[0, 2, 3]), Status::Valid);
    assert_invalid(telemetry(&[0, 1, 3]), "lost: message 2");
    assert_invalid(telemetry(&[0, 1, 2]), "lost: message 3");
    assert_invalid(telemetry(&[0, 2, 1, 3]), "message 1 at offset 700");
    assert_invalid(telemetry(&[0, 2, 2, 3]), "message 2 at offset 700");
}

#[test]
fn an_unknown_change_of_a_twin_may_happen_epochs_later_but_only_once() {
    let mut script = Script::new();
    script.twin(TwinRequest::Write { value: 7 }, None);
    script.twin(TwinRequest::Write { value: 8 }, Some((2, 8, 0)));
    assert_eq!(script.twin_stays((2, 8, 0)), Status::Valid);
    assert_eq!(script.twin_stays((3, 7, 0)), Status::Valid);
    script.twin(TwinRequest::Swap { value: 9, version: 3 }, Some((4, 9, 0)));
    assert!(matches!(script.0.twins[0].status(script.0.stopped_at), Status::Unknown(_)));
    assert_eq!(script.twin_stays((4, 9, 0)), Status::Valid);
    assert_invalid(script.twin_stays((5, 7, 0)), "nobody wrote");
}

#[test]
fn a_stale_twin_is_found_across_epochs() {
    let mut script = Script::new();
    script.twin(TwinRequest::Write { value: 7 }, Some((2, 7, 0)));
    assert_eq!(script.twin_stays((2, 7, 0)), Status::Valid);
    assert_invalid(script.twin_stays((1, 0, 0)), "version 1 after version 2");
}

#[test]
fn a_recovery_is_named_as_the_cause_of_a_lost_twin_change() {
    let recovered_with = |value| {
        let mut script = Script::new();
        script.twin(TwinRequest::Write { value: 7 }, Some((2, 7, 0)));
        script.twin(TwinRequest::Write { value: 8 }, Some((3, 8, 0)));
        assert_eq!(script.twin_stays((3, 8, 0)), Status::Valid);
        script.twin_stays((10_000_002, value, 0))
    };
    assert_eq!(recovered_with(8), Status::Valid);
    assert_invalid(recovered_with(7), "a recovery has lost the twin's last changes");
}

#[test]
fn a_condition_that_is_refused_without_cause_is_found() {
    for (after, is_valid) in [((2, 7, 0), false), ((3, 7, 99), true)] {
        let mut script = Script::new();
        script.twin(TwinRequest::Write { value: 7 }, Some((2, 7, 0)));
        let invoke = script.add(Event::Twin(0, TwinEvent::Request));
        script.add(Event::Twin(0, TwinEvent::Mismatch { invoke, version: 2 }));
        assert!(!script.0.is_decided());
        assert_eq!(script.twin_stays(after) == Status::Valid, is_valid);
    }
}

#[test]
fn a_twin_that_others_change_too_is_still_checked_by_its_value() {
    let mut script = Script::new();
    script.twin(TwinRequest::Write { value: 7 }, Some((3, 7, 99)));
    script.twin(TwinRequest::Write { value: 8 }, Some((5, 8, 98)));
    assert_eq!(script.twin_stays((6, 8, 97)), Status::Valid);
    assert!(script.0.has_shared_twins());
    assert_invalid(script.twin_stays((3, 7, 99)), "not linearizable");
}

#[test]
fn the_report_escapes_texts_from_outside() {
    let mut script = Script::new();
    script.add(Event::error(Workload::Twins, "<script>"));
    script.add(Event::Vanished("<script>".to_owned()));
    let outcome = crate::Outcome::of(&script.0);
    assert_eq!(outcome.verdict(), crate::Verdict::Invalid);
    let html = outcome.html();
    assert!(
        html.contains("&lt;script&gt;") && !html.contains("<script>") && !html.contains("<text>"),
        "{html}"
    );
}

#[test]
fn an_update_of_somebody_else_that_changes_no_value_is_no_violation() {
    for (written_at, read_at) in [(2, 3), (3, 3)] {
        let mut script = Script::new();
        script.twin(TwinRequest::Write { value: 7 }, Some((written_at, 7, 0)));
        assert_eq!(script.twin_stays((read_at, 7, 0)), Status::Valid);
        assert!(script.0.has_shared_twins());
        assert_invalid(script.twin_stays((1, 0, 0)), "not linearizable");
    }
}
