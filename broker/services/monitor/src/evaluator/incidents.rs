//! [`Ledger`], all incidents of a partition in memory, and the operations that store their changes.
//!
//! Invariant: every change yields one write of the document, and at most one event, in the same [`Changes`]. An alarm that is
//! raised during a mute has no events, until it is released with the event of its raising.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use fleetline_devices::level_limits::BULK_MAX;
use fleetline_devices::{Condition, Op};
use fleetline_hub::alarm_events::AlarmChange;
use fleetline_types::PartitionId;

use crate::alarm::{Alarm, Kind};
use crate::documents::ALARMS;
use crate::mutes::Mute;

/// The operations of an entry, without the head and the activity.
const OPS_MAX: usize = BULK_MAX - 2;
/// One reading or timer yields fewer operations for one incident.
const STEP_OPS_MAX: usize = 10;
/// The cleared alarms that a partition keeps.
const CLEARED_MAX: usize = 10_000;
const CLEARED_RETENTION_MS: u64 = 30 * 24 * 60 * 60 * 1000;
/// The estimated memory of an alarm with its index entries, and of its values if it has any.
const ALARM_BYTES: usize = 800;
/// The name under which manual alarms are counted, because anybody can invent their names.
const MANUAL: &str = "$manual";

/// Operations that must be stored in one entry.
#[derive(Default)]
pub(crate) struct Changes {
    pub(crate) ops: Vec<Op>,
    pub(crate) new_documents: u32,
    pub(crate) events: Vec<AlarmChange>,
}

pub(crate) struct Ledger {
    partition: PartitionId,
    /// The random part of the last ID.
    serial: u64,
    by_id: HashMap<String, Alarm>,
    /// The cleared alarms by their time of clearing.
    cleared: BTreeSet<(u64, String)>,
    active_by_rule: BTreeMap<String, u64>,
    mutes: Vec<Mute>,
    /// The active alarms whose events are held back.
    held: BTreeSet<String>,
    /// Whether some of them may have no mute.
    may_release: bool,
    bytes: usize,
    cleared_bytes: usize,
    changes: Changes,
}

impl Ledger {
    /// `seed` must be random, so that a restored hub never reuses an ID.
    pub(crate) fn new(partition: PartitionId, seed: u64) -> Ledger {
        Ledger {
            partition,
            serial: seed,
            by_id: HashMap::new(),
            cleared: BTreeSet::new(),
            active_by_rule: BTreeMap::new(),
            mutes: Vec::new(),
            held: BTreeSet::new(),
            may_release: true,
            bytes: 0,
            cleared_bytes: 0,
            changes: Changes::default(),
        }
    }

    pub(crate) fn get(&self, id: &str) -> Option<&Alarm> {
        self.by_id.get(id)
    }

    /// All incidents in any order, including pending incidents.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Alarm> {
        self.by_id.values()
    }

    /// The number of idle, pending and active incidents.
    pub(crate) fn open_count(&self) -> usize {
        self.by_id.len() - self.cleared.len()
    }

    pub(crate) fn active_by_rule(&self) -> &BTreeMap<String, u64> {
        &self.active_by_rule
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn unstored_ops(&self) -> usize {
        self.changes.ops.len()
    }

    /// Whether the changes must be stored before the next step.
    pub(crate) fn is_full(&self) -> bool {
        self.unstored_ops() + STEP_OPS_MAX > OPS_MAX
    }

    pub(crate) fn has_held(&self) -> bool {
        !self.held.is_empty()
    }

    pub(super) fn set_mutes(&mut self, mutes: Vec<Mute>) {
        (self.mutes, self.may_release) = (mutes, true);
    }

    fn is_muted(&self, alarm: &Alarm) -> bool {
        self.mutes.iter().any(|mute| mute.covers(alarm))
    }

    /// Returns false if it has stopped because the ledger is full.
    pub(super) fn release_held(&mut self) -> bool {
        if self.may_release {
            let is_due = |id: &&String| self.get(id).is_some_and(|alarm| !self.is_muted(alarm));
            let due: Vec<String> = self.held.iter().filter(is_due).take(OPS_MAX).cloned().collect();
            for id in due {
                if self.is_full() {
                    return false;
                }
                self.change(&id, Some(AlarmChange::Raised), |_| ());
            }
        }
        self.may_release = false;
        true
    }

    pub(super) fn take_changes(&mut self) -> Changes {
        std::mem::take(&mut self.changes)
    }

    /// Adds an incident that is stored already.
    pub(super) fn insert(&mut self, alarm: Alarm) {
        let bytes = memory_of(&alarm);
        self.bytes += bytes;
        if let Some(cleared) = &alarm.cleared {
            self.cleared.insert((cleared.at_ms, alarm.id.clone()));
            self.cleared_bytes += bytes;
        } else if alarm.is_active() {
            *self.active_by_rule.entry(label_of(&alarm).to_owned()).or_default() += 1;
            self.held.extend(alarm.is_held.then(|| alarm.id.clone()));
        }
        self.by_id.insert(alarm.id.clone(), alarm);
    }

    fn extract(&mut self, id: &str) -> Option<Alarm> {
        let alarm = self.by_id.remove(id)?;
        let bytes = memory_of(&alarm);
        self.bytes -= bytes;
        if let Some(cleared) = &alarm.cleared {
            self.cleared.remove(&(cleared.at_ms, alarm.id.clone()));
            self.cleared_bytes -= bytes;
        } else if alarm.is_active()
            && let Some(count) = self.active_by_rule.get_mut(label_of(&alarm))
        {
            *count -= 1;
            self.held.remove(id);
        }
        Some(alarm)
    }

    /// Stores a new incident, and returns its ID.
    pub(super) fn create(&mut self, mut alarm: Alarm) -> String {
        // The step is odd, so it repeats no number. It is large, so a typing error doesn't name another alarm.
        self.serial = self.serial.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let id = format!("{}-{:016x}", self.partition.0, self.serial);
        alarm.id.clone_from(&id);
        self.changes.new_documents += 1;
        let event = alarm.raised.is_some().then_some(AlarmChange::Raised);
        self.store(alarm, event);
        id
    }

    pub(super) fn change(&mut self, id: &str, event: Option<AlarmChange>, change: impl FnOnce(&mut Alarm)) {
        if let Some(mut alarm) = self.extract(id) {
            change(&mut alarm);
            self.store(alarm, event);
        }
    }

    pub(super) fn delete(&mut self, id: &str) {
        if self.extract(id).is_some() {
            self.changes.ops.push(Op::PutDocument(ALARMS.operation(id, Condition::upsert(), None)));
        }
    }

    fn store(&mut self, mut alarm: Alarm, event: Option<AlarmChange>) {
        if event == Some(AlarmChange::Raised) {
            alarm.is_held = self.is_muted(&alarm);
        }
        let event = event.filter(|_| !alarm.is_held);
        let write = ALARMS.operation(&alarm.id, Condition::upsert(), Some(&alarm));
        self.changes.ops.push(Op::PutDocument(write));
        self.changes.ops.extend(event.map(|change| Op::Emit(alarm.event(change))));
        self.changes.events.extend(event);
        self.insert(alarm);
    }

    /// Deletes the oldest cleared alarm if it has expired, or if there are too many. Returns whether it did.
    pub(super) fn expire_one(&mut self, clock_ms: u64, cleared_bytes_max: usize) -> bool {
        let Some((cleared_ms, id)) = self.cleared.first() else { return false };
        let is_expired = self.cleared.len() > CLEARED_MAX
            || self.cleared_bytes > cleared_bytes_max
            || cleared_ms.saturating_add(CLEARED_RETENTION_MS) < clock_ms;
        if is_expired {
            let id = id.clone();
            self.delete(&id);
        }
        is_expired
    }
}

fn label_of(alarm: &Alarm) -> &str {
    if alarm.kind == Kind::Manual { MANUAL } else { &alarm.rule }
}

fn memory_of(alarm: &Alarm) -> usize {
    let transitions = alarm.acknowledged.iter().chain(&alarm.cleared).chain(&alarm.failed_notifications);
    let notes: usize = transitions.map(|found| found.note.len()).sum();
    let series = alarm
        .series
        .as_ref()
        .map_or(0, |series| series.module.len() + series.component.len() + series.key.len());
    let values = if alarm.values.is_empty() { 0 } else { ALARM_BYTES };
    ALARM_BYTES + alarm.device.len() + alarm.description.len() + notes + series + values
}
