//! Two replicas must have equal replies, rows and effects, although their rounds end at different entries and one of
//! them restarts repeatedly. `kit` checks the invariants of each single entry.

use fleetline_batch::{BatchBuilder, Compression, Producer, RecordRef};
use fleetline_devices::*;
use fleetline_state::memory::MemState;
use fleetline_state::{StateBatch, StateStore};
use fleetline_types::{Feature, LogId};
use proptest::prelude::*;

use crate::integration::firmware_model::firmware_step;
use crate::integration::fleet_steps::fleet_step;
use crate::integration::kit::*;
use crate::integration::moves::move_step;
use crate::integration::steps::{Step, resolve, step, with_setup};

/// An entry of the log.
#[derive(Clone, Debug)]
enum Entry {
    Change(Box<DeviceCommand>),
    /// Events that became records.
    Outbox(u64, u64),
}

/// A replica with rounds of its own.
struct Replica {
    level: u32,
    store: MemState,
    state: DeviceState,
    pending: StateBatch,
    /// Entries that are in the store.
    stored: usize,
    applied: usize,
    effects: Vec<Effect>,
    discards: Vec<Discard>,
}

impl Replica {
    fn new(level: u32) -> Replica {
        let store = MemState::new();
        let state = load_at(&store, level);
        let pending = StateBatch::default();
        Replica {
            level,
            store,
            state,
            pending,
            stored: 0,
            applied: 0,
            effects: Vec::new(),
            discards: Vec::new(),
        }
    }

    fn apply(&mut self, index: u64, entry: &Entry) -> Option<DeviceReply> {
        self.applied += 1;
        match entry {
            Entry::Change(command) => {
                Some(self.state.apply(LogId::new(1, index), command, &mut self.pending).unwrap())
            }
            Entry::Outbox(first, count) => {
                self.state.outbox_appended(*first, *count, &mut self.pending).unwrap();
                None
            }
        }
    }

    fn end_round(&mut self) {
        self.state.end_of_round(&mut self.pending);
        self.store.write(std::mem::take(&mut self.pending)).unwrap();
        self.stored = self.applied;
        self.discards.extend(self.state.take_discards());
        // The number of outbox notifications depends on the rounds.
        self.effects.extend(self.state.published().into_iter().filter(|effect| *effect != Effect::Outbox));
        check_head(&self.store);
    }

    /// State that isn't stored is lost with the process, and applied again.
    fn restart(&mut self, log: &[(u64, Entry, Option<DeviceReply>)]) {
        self.state = load_at(&self.store, self.level);
        self.pending = StateBatch::default();
        self.applied = self.stored;
        for (index, entry, reply) in &log[self.stored..] {
            assert_eq!(self.apply(*index, entry), *reply, "{entry:?} again");
        }
    }
}

fn passes(state: &DeviceState, fence: u32, device: &str) -> bool {
    let mut builder = BatchBuilder::default();
    builder.push(&RecordRef { device: device.as_bytes(), ..RecordRef::default() }).unwrap();
    let batch = builder.finish(Producer::default(), Compression::None).unwrap();
    state.batch_passes(fence, &batch).unwrap()
}

fn run(level: u32, steps: &[Step], rounds: &[u8]) {
    let mut hub = Hub::new();
    hub.state.set_level(level);
    let mut other = Replica::new(level);
    let mut effects = Vec::new();
    let mut discards = Vec::new();
    let mut log = Vec::new();
    for (step, round) in steps.iter().zip(rounds) {
        let op = resolve(&mut hub, step);
        let entry = Entry::Change(Box::new(DeviceCommand { now_ms: hub.now, op: Some(op.clone()) }));
        let reply = Some(hub.apply(op));
        let index = hub.index;
        effects.extend(hub.effects.iter().filter(|effect| **effect != Effect::Outbox).cloned());
        discards.extend(hub.discards.iter().cloned());
        assert_eq!(other.apply(index, &entry), reply, "{entry:?}");
        log.push((index, entry, reply));
        if round % 8 == 7 {
            let (first, events) = hub.query().outbox(usize::from(*round / 8)).unwrap();
            let entry = Entry::Outbox(first, events.len() as u64);
            let mut out = StateBatch::default();
            hub.state.outbox_appended(first, events.len() as u64, &mut out).unwrap();
            hub.end_round(out);
            other.apply(index, &entry);
            log.push((index, entry, None));
        }
        for (fence, device) in [(1, "d0"), (u32::from(*round), "d1"), (hub.state.head().fence, "d0")] {
            assert_eq!(passes(&other.state, fence, device), passes(&hub.state, fence, device));
        }
        assert_eq!(other.state.head(), hub.state.head());
        match round % 5 {
            0 => other.end_round(),
            1 => other.restart(&log),
            2 => {
                other.end_round();
                assert_eq!(other.store.rows(), hub.store.rows());
            }
            _ => {}
        }
    }
    other.end_round();
    assert_eq!(other.store.rows(), hub.store.rows());
    assert_eq!(other.effects, effects);
    assert_eq!(other.discards, discards);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn replicas_agree(steps in with_setup(step(), 120), rounds in prop::collection::vec(any::<u8>(), 136)) {
        run(1, &steps, &rounds);
    }

    #[test]
    fn replicas_agree_at_level_3(steps in with_setup(fleet_step(), 60), rounds in prop::collection::vec(any::<u8>(), 76)) {
        run(Feature::Fleet.level(), &steps, &rounds);
    }

    #[test]
    fn replicas_agree_on_moves(steps in with_setup(move_step(), 60), rounds in prop::collection::vec(any::<u8>(), 76)) {
        run(Feature::DeviceMoves.level(), &steps, &rounds);
    }

    #[test]
    fn replicas_agree_on_firmware(steps in with_setup(firmware_step(), 40), rounds in prop::collection::vec(any::<u8>(), 56)) {
        run(Feature::RolloutOperations.level(), &steps, &rounds);
    }
}
