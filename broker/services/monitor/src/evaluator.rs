//! [`Evaluator`], the state machine of one partition's alarms. It has no clock and does no I/O.
//!
//! Its inputs are time, messages, facts from the registry and the requests of operators. Its output is [`Changes`]. A driver
//! calls [`Evaluator::advance`], fires the devices that are [due](Evaluator::due), and only then passes the message of that time.
//!
//! Invariants:
//! 1. The state follows from the stored incidents, the [`Timeline`], the registry and the times of the last messages.
//! 2. The changes fit into one entry. A method that returns false has stopped early for that reason. The driver stores the changes,
//!    and calls it again.

mod device;
mod incidents;
mod operator_actions;
mod threshold;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use fleetline_routes::Message;

use self::device::{Device, Step, TOPIC_TIME_INTERVAL_MS, key_of};
pub(crate) use self::incidents::{Changes, Ledger};
use crate::alarm::{Alarm, ClearReason, Kind};
use crate::condition::LatestValues;
use crate::mutes::Mute;
use crate::observation::{self, Observation};
use crate::rules::{Count, Facts, RuleSet, Rules, Test};
use crate::timeline::Timeline;

/// The open incidents of a partition. Those that can't raise an alarm yet get half of them.
pub(crate) const INCIDENTS_MAX: usize = 100_000;
/// The estimated memory of a device and its timer, without its ID and its twin.
const DEVICE_BYTES: usize = 256;
/// A silence alarm that has found no room is tried again after this time.
const RETRY_MS: u64 = 60_000;

/// Why no incident or no device can be added, and what an operator can do about it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shortage {
    pub(crate) reason: &'static str,
    pub(crate) remedy: &'static str,
}

const MEMORY_IS_FULL: Shortage = Shortage {
    reason: "the node's memory for alarms is full",
    remedy: "clear alarms, narrow the alarm rules, or raise memory_limit",
};
const TOO_MANY_INCIDENTS: Shortage = Shortage {
    reason: "the partition has too many open incidents",
    remedy: "clear alarms, or narrow the alarm rules",
};
const PARTITION_IS_FULL: Shortage = Shortage {
    reason: "the partition has no room for more documents",
    remedy: "delete documents that you don't need, such as dead letters or the state keys of functions",
};

/// What the evaluator may use. The driver can change this between steps.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// Beyond this memory, no further device or incident is added.
    pub(crate) bytes_max: usize,
    /// The part of that memory that further devices leave to the incidents of the others.
    pub(crate) reserved_bytes: usize,
    /// The part of that memory for cleared alarms.
    pub(crate) cleared_bytes_max: usize,
    /// The memory for one parsed message.
    pub(crate) parse_bytes_max: usize,
    /// Whether the partition has room for new documents.
    pub(crate) has_documents: bool,
}

pub(crate) struct Evaluator {
    pub(crate) limits: Limits,
    pub(crate) timeline: Timeline,
    rules: Rules,
    ledger: Ledger,
    /// With rules, all registered devices. Otherwise only those with alarms.
    devices: HashMap<Arc<str>, Device>,
    device_bytes: usize,
    /// Each device with a deadline, at a time that is not after that deadline.
    timers: BTreeSet<(u64, Arc<str>)>,
    /// The messages of each rule.
    counts: Vec<Count>,
    /// The skipped messages of each rule that the metrics don't have yet.
    skipped: Vec<u64>,
}

/// A message or a twin whose observations are being applied.
#[derive(Default)]
pub(crate) struct Progress {
    /// The observations that are left, the next one last.
    rest: Vec<Observation>,
    /// The rules about which an observation has said something.
    evaluated: RuleSet,
}

impl Progress {
    /// The position of the next observation's rule, and the index of its reading.
    pub(crate) fn next(&self) -> Option<(usize, u32)> {
        self.rest.last().map(|seen| (seen.position, seen.index))
    }

    /// Leaves out the observations that an earlier monitor has applied.
    pub(crate) fn skip(&mut self, is_applied: impl Fn(usize, u32) -> bool) {
        while let Some(seen) = self.rest.pop_if(|seen| is_applied(seen.position, seen.index)) {
            self.evaluated |= 1 << seen.position;
        }
    }
}

/// Loading and observing.
impl Evaluator {
    pub(crate) fn new(rules: Rules, timeline: Timeline, ledger: Ledger, limits: Limits) -> Evaluator {
        let (counts, skipped) = (vec![Count::default(); rules.all.len()], vec![0; rules.all.len()]);
        let (devices, timers) = (HashMap::new(), BTreeSet::new());
        Evaluator { limits, timeline, rules, ledger, devices, device_bytes: 0, timers, counts, skipped }
    }

    /// Adds a stored incident. Its device is [unchecked](Evaluator::unchecked) until it is updated.
    pub(crate) fn load(&mut self, alarm: Alarm) {
        let position = self.rules.position(&alarm.rule).filter(|_| alarm.kind != Kind::Manual);
        match (&alarm.cleared, position) {
            (None, None) => self.entry(&alarm.device).others.push(alarm.id.clone()),
            (None, Some(position)) => {
                let now_ms = self.timeline.now_ms();
                let device = self.entry(&alarm.device);
                device.others.extend(
                    device.incidents.insert(key_of(position, alarm.series.as_ref()), alarm.id.clone()),
                );
                if alarm.is_idle && alarm.kind == Kind::Silence {
                    // The topic's last message can't be later.
                    let last_ms = now_ms.clamp(alarm.since_ms, alarm.since_ms + TOPIC_TIME_INTERVAL_MS);
                    device.facts.last_message_ms = device.facts.last_message_ms.max(last_ms);
                }
            }
            (Some(cleared), Some(position))
                if alarm.clear_reason == Some(ClearReason::Manual) && alarm.topic().is_none() =>
            {
                self.entry(&alarm.device).restart_silence(position, cleared.at_ms);
            }
            _ => {}
        }
        self.ledger.insert(alarm);
    }

    fn entry(&mut self, id: &str) -> &mut Device {
        if !self.devices.contains_key(id) {
            self.device_bytes += DEVICE_BYTES + id.len();
        }
        self.devices.entry(id.into()).or_default()
    }

    /// Continues the stored counts of the rules whose conditions are unchanged.
    pub(crate) fn load_counts(&mut self, stored: &BTreeMap<String, Count>) {
        for (rule, count) in self.rules.all.iter().zip(&mut self.counts) {
            let initial = Count { conditions: rule.conditions, ..Count::default() };
            *count = stored
                .get(&rule.name)
                .copied()
                .filter(|stored| stored.conditions == rule.conditions)
                .unwrap_or(initial);
        }
    }

    pub(crate) fn counts(&self) -> BTreeMap<String, Count> {
        self.rules.all.iter().map(|rule| rule.name.clone()).zip(self.counts.iter().copied()).collect()
    }

    /// Takes out the values that aren't stored, each with its device and that device's time of creation.
    pub(crate) fn take_latest(&mut self) -> Vec<(Arc<str>, u64, LatestValues)> {
        let devices = self.devices.iter_mut().filter(|(_, device)| !device.latest.is_empty());
        devices
            .map(|(id, device)| (id.clone(), device.facts.created_ms, std::mem::take(&mut device.latest)))
            .collect()
    }

    /// Puts back a result of [`Evaluator::take_latest`], after the devices are loaded.
    pub(crate) fn load_latest(&mut self, all: Vec<(Arc<str>, u64, LatestValues)>) {
        for (id, created_ms, latest) in all {
            self.admit_topic(&id);
            self.step(&id, |device, _| {
                device.latest =
                    if device.facts.created_ms == created_ms { latest } else { LatestValues::default() }
            });
        }
    }

    /// The devices whose facts haven't been read.
    pub(crate) fn unchecked(&self) -> BTreeSet<Arc<str>> {
        self.devices.iter().filter(|(_, device)| !device.is_checked).map(|(id, _)| id.clone()).collect()
    }

    pub(crate) fn rules(&self) -> &Rules {
        &self.rules
    }

    pub(crate) fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    /// Whether there are rules or open alarms.
    pub(crate) fn is_in_use(&self) -> bool {
        !self.rules.is_empty() || self.ledger.open_count() > 0
    }

    /// Whether the facts of this device matter.
    pub(crate) fn follows(&self, id: &str) -> bool {
        self.devices.contains_key(id) || (!self.rules.is_empty() && self.has_room_for_device())
    }

    /// Whether this device has neither sent nor connected, so that its first connection starts its silence.
    pub(crate) fn is_unused(&self, id: &str) -> bool {
        self.devices.get(id).is_some_and(|device| device.facts.silent_since_ms() == 0)
    }

    /// Whether a message of this device shows that its facts are missing or out of date.
    pub(crate) fn lacks_facts(&self, id: &str) -> bool {
        self.devices.get(id).map_or_else(|| self.has_room_for_device(), |device| !device.facts.is_enabled)
    }

    /// The active alarms of a device.
    pub(crate) fn active_of(&self, id: &str) -> impl Iterator<Item = &Alarm> {
        let open = self.devices.get(id).into_iter().flat_map(Device::ids);
        open.filter_map(|id| self.ledger.get(id)).filter(|alarm| alarm.is_active())
    }

    /// The estimated memory.
    pub(crate) fn bytes(&self) -> usize {
        self.device_bytes + self.ledger.bytes()
    }

    fn has_room_for_device(&self) -> bool {
        self.bytes() + self.limits.reserved_bytes < self.limits.bytes_max
    }

    /// Why no incident or no device can be added now.
    pub(crate) fn shortage(&self) -> Option<Shortage> {
        self.incident_shortage().or_else(|| (!self.has_room_for_device()).then_some(MEMORY_IS_FULL))
    }

    fn incident_shortage(&self) -> Option<Shortage> {
        if !self.limits.has_documents {
            Some(PARTITION_IS_FULL)
        } else if self.ledger.open_count() >= INCIDENTS_MAX {
            Some(TOO_MANY_INCIDENTS)
        } else {
            (self.bytes() >= self.limits.bytes_max).then_some(MEMORY_IS_FULL)
        }
    }

    pub(crate) fn take_changes(&mut self) -> Changes {
        self.ledger.take_changes()
    }

    /// The rules that have skipped messages since the last call, with their counts.
    pub(crate) fn take_skipped(&mut self) -> Vec<(String, u64)> {
        let counts = self.rules.all.iter().zip(&mut self.skipped).filter(|(_, count)| **count > 0);
        counts.map(|(rule, count)| (rule.name.clone(), std::mem::take(count))).collect()
    }
}

/// Time, messages and the registry.
impl Evaluator {
    pub(crate) fn has_timers(&self) -> bool {
        !self.timers.is_empty()
    }

    /// No timer ends before this time.
    pub(crate) fn next_wake_ms(&self) -> Option<u64> {
        self.timers.first().map(|(wake_ms, _)| *wake_ms)
    }

    /// Whether a timer may have ended before this time.
    pub(crate) fn is_due_at(&self, time_ms: u64) -> bool {
        !self.timeline.is_suspended() && self.next_wake_ms().is_some_and(|wake_ms| wake_ms < time_ms)
    }

    /// Whether a timer would fire at this time. Moves the timers whose deadlines messages have postponed.
    pub(crate) fn has_deadline_before(&mut self, time_ms: u64) -> bool {
        let time_ms = time_ms.max(self.timeline.now_ms());
        while self.is_due_at(time_ms) {
            let Some((_, id)) = self.timers.first().cloned() else { break };
            match self.next_deadline(&id) {
                Some(deadline) if deadline < time_ms => return true,
                deadline => self.set_timer(&id, deadline),
            }
        }
        false
    }

    /// All messages before this time have been passed.
    pub(crate) fn advance(&mut self, to_ms: u64) {
        self.timeline.has_heartbeat &= self.has_timers();
        self.timeline.advance(to_ms);
        self.timeline.has_heartbeat = self.has_timers();
    }

    /// Takes at most `limit` devices whose timers have ended. The driver must [fire](Evaluator::fire) each of them.
    pub(crate) fn due(&mut self, limit: usize) -> Vec<Arc<str>> {
        let now_ms = self.timeline.now_ms();
        let mut due = Vec::new();
        while due.len() < limit && self.is_due_at(now_ms) {
            let Some((_, id)) = self.timers.first().cloned() else { break };
            let deadline = self.next_deadline(&id);
            self.set_timer(&id, deadline.filter(|deadline| *deadline >= now_ms));
            if deadline.is_some_and(|deadline| deadline < now_ms) {
                due.push(id);
            }
        }
        due
    }

    #[must_use]
    pub(crate) fn fire(&mut self, id: &str) -> bool {
        if self.step(id, |device, step| device.fire(step)) == Some(false) {
            return false;
        }
        let now_ms = self.timeline.now_ms();
        let postpone = |deadline: u64| if deadline < now_ms { now_ms + RETRY_MS } else { deadline };
        self.set_timer(id, self.next_deadline(id).map(postpone));
        self.forget_if_unused(id);
        true
    }

    /// Follows a topic from its first message on, if a rule reads it.
    fn admit_topic(&mut self, id: &str) {
        if self.rules.is_for_topics && !self.devices.contains_key(id) && self.has_room_for_device() {
            let facts = self.rules.topic_facts(id);
            if facts.targets != 0 {
                self.entry(id).set_facts(Some(facts), 0);
            }
        }
    }

    fn forget_if_unused(&mut self, id: &str) {
        if self.rules.is_for_topics && self.devices.get(id).is_some_and(|device| device.is_forgettable(id)) {
            self.forget(id);
        }
    }

    fn forget(&mut self, id: &str) {
        self.set_timer(id, None);
        if let Some(device) = self.devices.remove(id) {
            self.device_bytes -= DEVICE_BYTES + id.len() + device.bytes();
        }
    }

    /// Reads a message of a topic, of a device, or of one of its modules. Pass the result to [`Evaluator::on_message`].
    pub(crate) fn read(&mut self, id: &str, message: &Message) -> Option<Progress> {
        self.admit_topic(id);
        let parse_bytes_max = self.limits.parse_bytes_max;
        self.step(id, |device, step| {
            if message.enqueued.0 < device.facts.created_ms {
                return None;
            }
            let (observations, added) =
                observation::of_message(step.rules, &device.facts, &device.latest, message, parse_bytes_max);
            device.latest.merge(added, step.has_spare_room);
            Some(progress_of(observations, device, step))
        })?
    }

    /// Applies a message of this time.
    #[must_use]
    pub(crate) fn on_message(&mut self, id: &str, at_ms: u64, progress: &mut Progress) -> bool {
        let ops = self.ledger.unstored_ops();
        let Some((is_done, has_timer, targets)) = self.step(id, |device, step| {
            let is_done = device.end_silence(at_ms, step) && apply(progress, device, step);
            (is_done, device.wake_ms.is_some(), device.facts.targets)
        }) else {
            return true;
        };
        // Without a transition, a message only postpones deadlines. That is noticed when the timer is due.
        if !has_timer || self.ledger.unstored_ops() > ops {
            self.set_timer(id, self.next_deadline(id));
        }
        self.timeline.has_heartbeat |= self.has_timers();
        if is_done {
            for (position, rule) in self.rules.of(targets) {
                if progress.evaluated & (1 << position) != 0 || matches!(rule.test, Test::Silence { .. }) {
                    self.counts[position].evaluated += 1;
                } else {
                    self.counts[position].skipped += 1;
                    self.skipped[position] += 1;
                }
            }
            self.forget_if_unused(id);
        }
        is_done
    }

    /// Takes the current facts of a device, or `None` if it doesn't exist. Call [`Evaluator::apply_facts`] next.
    pub(crate) fn set_facts(&mut self, id: &str, facts: Option<Facts>, clock_ms: u64) {
        if facts.is_some() && self.follows(id) {
            self.entry(id);
        }
        self.step(id, |device, _| device.set_facts(facts, clock_ms));
    }

    /// Ends the incidents that a device's facts rule out, and tests its twin. `clock_ms` is the time of the changes.
    #[must_use]
    pub(crate) fn apply_facts(&mut self, id: &str, clock_ms: u64) -> bool {
        let outcome = self.step(id, |device, step| {
            let is_done = device.apply_facts(clock_ms, step) && {
                let observations =
                    observation::of_twin(step.rules, &device.facts, clock_ms.max(device.facts.created_ms));
                apply(&mut progress_of(observations, device, step), device, step)
            };
            (is_done, device.facts.created_ms == u64::MAX)
        });
        let Some((true, is_deleted)) = outcome else { return outcome.is_none() };
        self.set_timer(id, self.next_deadline(id));
        if is_deleted {
            self.forget(id);
        }
        self.forget_if_unused(id);
        true
    }

    /// Takes the mutes that are in effect.
    pub(crate) fn set_mutes(&mut self, mutes: Vec<Mute>) {
        self.ledger.set_mutes(mutes);
    }

    /// Writes the events of the active alarms whose mutes have ended.
    #[must_use]
    pub(crate) fn release_held(&mut self) -> bool {
        self.ledger.release_held()
    }

    /// Deletes one cleared alarm that is too old, or that exceeds a limit. Returns whether there was such an alarm.
    pub(crate) fn expire_one(&mut self, clock_ms: u64) -> bool {
        self.ledger.expire_one(clock_ms, self.limits.cleared_bytes_max)
    }

    fn step<T>(&mut self, id: &str, work: impl FnOnce(&mut Device, &mut Step<'_>) -> T) -> Option<T> {
        let may_open = self.incident_shortage().is_none();
        let has_spare_room = may_open
            && self.ledger.open_count() < INCIDENTS_MAX / 2
            && self.bytes() + 2 * self.limits.reserved_bytes < self.limits.bytes_max;
        let device = self.devices.get_mut(id)?;
        let (rules, timeline, ledger) = (&self.rules, &self.timeline, &mut self.ledger);
        self.device_bytes -= device.bytes();
        let result =
            work(device, &mut Step { device: id, rules, timeline, ledger, may_open, has_spare_room });
        self.device_bytes += device.bytes();
        Some(result)
    }

    fn next_deadline(&self, id: &str) -> Option<u64> {
        self.devices.get(id)?.next_deadline(&self.rules, &self.timeline, &self.ledger)
    }

    fn set_timer(&mut self, id: &str, wake_ms: Option<u64>) {
        let Some((key, device)) = self.devices.get_key_value(id) else { return };
        if device.wake_ms == wake_ms {
            return;
        }
        if let Some(old_ms) = device.wake_ms {
            self.timers.remove(&(old_ms, key.clone()));
        }
        self.timers.extend(wake_ms.map(|new_ms| (new_ms, key.clone())));
        if let Some(device) = self.devices.get_mut(id) {
            device.wake_ms = wake_ms;
        }
    }
}

fn progress_of(observations: Vec<Observation>, device: &Device, step: &Step<'_>) -> Progress {
    let mut rest = Vec::with_capacity(observations.len());
    observations.into_iter().for_each(|seen| device.spread(seen, step, &mut rest));
    rest.reverse();
    Progress { rest, evaluated: 0 }
}

fn apply(progress: &mut Progress, device: &mut Device, step: &mut Step<'_>) -> bool {
    while let Some(seen) = progress.rest.pop_if(|_| !step.ledger.is_full()) {
        progress.evaluated |= RuleSet::from(device.observe(&seen, step)) << seen.position;
    }
    progress.rest.is_empty()
}
