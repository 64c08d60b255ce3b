//! Commands that a recovery applies after it has skipped an entry.

use fleetline_devices::{DeleteDevice, DeviceCommand, DeviceKey, DeviceReply, GuardedAppend, PutDevice};
use fleetline_streams::StreamQuery;
use fleetline_types::{Feature, ProducerId};

use super::*;

impl World {
    fn lose(&mut self, is_batch: bool) {
        self.index += 1;
        let lost = LogIndex(self.index)..LogIndex(self.index + 1);
        if is_batch { self.machine.batches_lost(lost) } else { self.machine.entries_lost(lost) }
    }

    fn rows(&self) -> StreamQuery<'_> {
        StreamQuery::new(self.store.as_ref(), PARTITION)
    }

    fn change(&mut self, op: Op) {
        let (head, body) = DeviceCommand::new(op).encode_entry();
        assert_eq!(DeviceReply::decode(self.apply(head, body)).unwrap().error, None);
    }

    /// Appends the first batch of a gateway that knows no fence.
    fn send_first(&mut self, device: &[u8]) -> StreamReply {
        self.send(device, 0)
    }

    fn send(&mut self, device: &[u8], first_sequence: u64) -> StreamReply {
        let mut builder = BatchBuilder::default();
        builder.set_fence(1);
        builder.push(&RecordRef { device, body: b"x", ..RecordRef::default() }).unwrap();
        let producer = Producer { id: ProducerId(77), epoch: 1, first_sequence };
        let append = StreamCommand::Append { time: TimestampMs(5) };
        self.stream(&append, builder.finish(producer, Compression::None).unwrap())
    }
}

#[test]
fn a_fenced_batch_does_not_displace_the_batch_that_reuses_its_sequence() {
    for is_batch in [true, false] {
        let mut world = World::new();
        world.lose(is_batch);
        let key = DeviceKey::device("stolen");
        world.change(Op::PutDevice(PutDevice { key: key.clone(), ..PutDevice::default() }));
        world.change(Op::DeleteDevice(DeleteDevice { key, condition: Condition::any() }));
        assert_eq!(matches!(world.send_first(b"stolen"), StreamReply::Refused(_)), is_batch);
        assert!(matches!(world.send_first(b"other"), StreamReply::Appended { duplicate: false, .. }));
    }
}

/// The batch of `a` was refused, because the batch before it was fenced. The gateway has renumbered it.
#[test]
fn a_batch_after_a_gap_does_not_displace_the_batch_that_reuses_its_sequence() {
    let mut world = World::new();
    world.lose(true);
    world.send(b"a", 1);
    world.send(b"a", 0);
    assert!(matches!(world.send(b"b", 1), StreamReply::Appended { duplicate: false, .. }));
    assert!(matches!(world.send(b"b", 1), StreamReply::Appended { duplicate: true, .. }));
}

#[test]
fn only_commits_pass_the_end_of_the_stream() {
    let mut world = World::new();
    world.lose(true);
    world
        .stream(&StreamCommand::Checkpoint { group: "g".into(), epoch: 1, next: Offset(9999) }, Bytes::new());
    assert_eq!(world.rows().checkpoint("g").unwrap().next, None);
    world.commit(1, 0, 12).unwrap();
    assert_eq!(world.count(), 12);
}

#[test]
fn a_failed_guard_drops_no_batch() {
    let mut world = World::new();
    let guard =
        PutDocument { name: "t/guard".into(), condition: Condition::tag(1), ..PutDocument::default() };
    let (head, body) = GuardedAppend { guard, now_ms: 9, batch: ten_records() }.into_entry();
    world.apply(head.clone(), body.clone());
    assert_eq!(world.rows().head().unwrap().next, Offset(10));
    world.lose(true);
    world.apply(head, body);
    assert_eq!(world.rows().head().unwrap().next, Offset(20));
}

#[test]
fn an_entry_restores_the_level_that_a_lost_change_has_raised() {
    let claim = fleetline_runs::RunCommit::claim(fleetline_types::Term(1));
    for is_batch in [true, false] {
        let mut world = World::new();
        world.lose(is_batch);
        let (head, body) = claim.encode_entry(9);
        assert_eq!(fleetline_partition::run_result(&claim, &world.apply(head, body)).is_err(), is_batch);
    }
    let mut world = World::new();
    world.lose(false);
    world.change(Op::Reindex(fleetline_devices::Reindex { twins: 1 }));
    assert_eq!(world.rows().level().unwrap(), Feature::Fleet.level());
}
