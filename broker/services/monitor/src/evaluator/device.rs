//! [`Device`], the incidents of one device or topic, and how timers, silence and the registry change them.
//!
//! A silence has no pending state. The registry knows no topics, so an idle incident records that a topic has sent, and roughly
//! when.
//!
//! Invariants:
//! 1. A device has at most one open incident for each rule and series.
//! 2. Work that can change many incidents stops and returns false when the ledger [is full](Ledger::is_full). It can be repeated.

use std::collections::BTreeMap;

use fleetline_hub::alarm_events::AlarmChange;
use fleetline_hub::log_limit::LogLimit;
use fleetline_routes::readings::Series;

use super::incidents::Ledger;
use crate::alarm::{Alarm, ClearReason, Kind, Transition};
use crate::condition::{LatestValues, fingerprint};
use crate::rules::{Facts, Rule, Rules, Test};
use crate::timeline::{GAP_MS_MAX, Timeline};
use crate::topics;

/// The open incidents of one device's rules. Those that can't raise an alarm yet get half of them.
const INCIDENTS_MAX: usize = 2_000;
/// How often the time of a topic's last message is stored.
pub(super) const TOPIC_TIME_INTERVAL_MS: u64 = 300_000;

/// The position of a rule, and the fingerprint of a series.
pub(super) type Key = (usize, u64);

pub(super) fn key_of(position: usize, series: Option<&Series>) -> Key {
    (position, series.map_or(0, fingerprint))
}

/// The rest of the evaluator, for one step of one device.
pub(super) struct Step<'a> {
    pub(super) device: &'a str,
    pub(super) rules: &'a Rules,
    pub(super) timeline: &'a Timeline,
    pub(super) ledger: &'a mut Ledger,
    /// Whether there is room for new incidents.
    pub(super) may_open: bool,
    /// Whether there is also room for those that can't raise an alarm yet.
    pub(super) has_spare_room: bool,
}

#[derive(Default)]
pub(super) struct Device {
    pub(super) facts: Facts,
    /// Whether `facts` have been read from the registry.
    pub(super) is_checked: bool,
    /// Its key among the evaluator's timers. Messages may have postponed its deadlines since.
    pub(super) wake_ms: Option<u64>,
    /// The IDs of the open incidents of the rules.
    pub(super) incidents: BTreeMap<Key, String>,
    /// The IDs of its active manual alarms, and of the open incidents whose rules are gone.
    pub(super) others: Vec<String>,
    pub(super) latest: LatestValues,
    /// When a rule has last begun to target it. No alarm is raised with an earlier time.
    targeted_ms: u64,
    /// When operators have cleared silence alarms since its last message, by the positions of their rules.
    restarts: Vec<(usize, u64)>,
}

impl Device {
    pub(super) fn incident<'a>(&self, key: Key, ledger: &'a Ledger) -> Option<&'a Alarm> {
        ledger.get(self.incidents.get(&key)?)
    }

    /// The IDs of all open incidents.
    pub(super) fn ids(&self) -> impl Iterator<Item = &String> {
        self.incidents.values().chain(&self.others)
    }

    /// The estimated memory of the parts that grow.
    pub(super) fn bytes(&self) -> usize {
        self.facts.twin_bytes + self.latest.bytes()
    }

    /// The rule counts the device's silence from this time on.
    pub(super) fn restart_silence(&mut self, position: usize, at_ms: u64) {
        match self.restarts.iter_mut().find(|(rule, _)| *rule == position) {
            Some((_, known_ms)) => *known_ms = at_ms.max(*known_ms),
            None => self.restarts.push((position, at_ms)),
        }
    }

    /// The running durations, each with the key of its incident.
    fn deadlines(
        &self,
        rules: &Rules,
        timeline: &Timeline,
        ledger: &Ledger,
    ) -> impl Iterator<Item = (Key, u64)> {
        let silences = rules.of(self.facts.targets).filter_map(move |(position, rule)| {
            let Test::Silence { duration_ms, grace_ms } = rule.test else { return None };
            let (key, last_ms) = (key_of(position, None), self.facts.silent_since_ms());
            let is_running = match self.incident(key, ledger) {
                Some(alarm) => alarm.is_idle,
                None => last_ms > 0 && !rules.is_for_topics,
            };
            let restart = self.restarts.iter().find(|(restarted, _)| *restarted == position);
            is_running.then(|| {
                (key, restart.map_or(last_ms, |(_, at_ms)| last_ms.max(*at_ms)), duration_ms, grace_ms)
            })
        });
        let thresholds = self.incidents.iter().filter_map(move |(key, id)| {
            let Test::Threshold(threshold) = &rules.all[key.0].test else { return None };
            let alarm = ledger.get(id).filter(|alarm| !alarm.is_idle && self.facts.is_target_of(key.0))?;
            match alarm.raised {
                None => Some((*key, alarm.since_ms, threshold.for_ms, 0)),
                Some(_) => Some((*key, alarm.clearing_ms?, threshold.clear_for_ms, 0)),
            }
        });
        silences.chain(thresholds).map(move |(key, start_ms, duration_ms, grace_ms)| {
            let start_ms = start_ms.max(rules.all[key.0].since_ms()).max(self.facts.status_changed_ms);
            (key, timeline.deadline(start_ms, duration_ms, grace_ms))
        })
    }

    pub(super) fn next_deadline(&self, rules: &Rules, timeline: &Timeline, ledger: &Ledger) -> Option<u64> {
        self.deadlines(rules, timeline, ledger).map(|(_, deadline)| deadline).min()
    }

    /// Ends the durations whose deadlines have passed.
    pub(super) fn fire(&mut self, step: &mut Step<'_>) -> bool {
        let now_ms = step.timeline.now_ms();
        let deadlines = self.deadlines(step.rules, step.timeline, step.ledger);
        let mut due: Vec<(Key, u64)> = deadlines.filter(|(_, deadline)| *deadline < now_ms).collect();
        due.sort_unstable();
        for (key, deadline) in due {
            if step.ledger.is_full() {
                return false;
            }
            // A much older deadline belongs to a device that has only now been targeted or enabled.
            let at_ms = if now_ms - deadline > GAP_MS_MAX { now_ms } else { deadline };
            let since_ms = self.facts.silent_since_ms().max(self.facts.created_ms);
            match (self.incidents.get(&key).cloned(), &step.rules.all[key.0].test) {
                (Some(id), Test::Threshold(_)) => {
                    self.end_duration(&id, key.0, at_ms.max(self.targeted_ms), step)
                }
                (Some(id), Test::Silence { .. }) => {
                    step.ledger
                        .change(&id, None, |alarm| (alarm.is_idle, alarm.since_ms) = (false, since_ms));
                    self.end_duration(&id, key.0, at_ms, step);
                }
                (None, _) => {
                    let raised = Some(Transition::at(at_ms));
                    self.open(
                        key.0,
                        Alarm { kind: Kind::Silence, since_ms, raised, ..Alarm::default() },
                        step,
                    );
                }
            }
        }
        true
    }

    /// Raises a pending incident, or clears an active alarm.
    pub(super) fn end_duration(&mut self, id: &str, position: usize, at_ms: u64, step: &mut Step<'_>) {
        if step.ledger.get(id).is_some_and(Alarm::is_active) {
            return self.resolve(id, position, at_ms, step);
        }
        let rule = &step.rules.all[position];
        step.ledger.change(id, Some(AlarmChange::Raised), |alarm| {
            (alarm.severity, alarm.raised, alarm.device_start_ms) =
                (rule.severity, Some(Transition::at(at_ms)), None);
            alarm.description.clone_from(&rule.description);
        });
    }

    /// Ends the silence with a message of this time.
    pub(super) fn end_silence(&mut self, at_ms: u64, step: &mut Step<'_>) -> bool {
        self.facts.last_message_ms = self.facts.last_message_ms.max(at_ms);
        self.restarts.retain(|(_, restart_ms)| *restart_ms > at_ms);
        let rules = step.rules;
        for (position, _) in
            rules.of(self.facts.targets).filter(|(_, rule)| matches!(rule.test, Test::Silence { .. }))
        {
            if step.ledger.is_full() {
                return false;
            }
            let key = key_of(position, None);
            if let Some(alarm) = self.incident(key, step.ledger) {
                let (id, stored_ms) = (alarm.id.clone(), alarm.since_ms);
                if !alarm.is_idle {
                    self.close(&id, ClearReason::Resolved, Transition::at(at_ms), step.ledger);
                } else if at_ms > stored_ms + TOPIC_TIME_INTERVAL_MS {
                    step.ledger.change(&id, None, |alarm| alarm.since_ms = at_ms);
                }
            }
            if rules.is_for_topics && !self.incidents.contains_key(&key) {
                let idle = Alarm { kind: Kind::Silence, since_ms: at_ms, is_idle: true, ..Alarm::default() };
                self.open(position, idle, step);
            }
        }
        true
    }

    /// Stores a new incident of a rule, if there is room for it.
    pub(super) fn open(&mut self, position: usize, alarm: Alarm, step: &mut Step<'_>) {
        static LOG: LogLimit = LogLimit::new();
        let rule = &step.rules.all[position];
        let is_needed = self.facts.is_target_of(position) && (alarm.kind == Kind::Silence || !alarm.is_idle);
        if self.incidents.len() >= if is_needed { INCIDENTS_MAX } else { INCIDENTS_MAX / 2 } {
            if let Some(suppressed) = LOG.allow(step.device) {
                let (device, rule) = (step.device, &rule.name);
                tracing::warn!(
                    ?device,
                    rule,
                    suppressed,
                    "a device has too many series, so further series get no alarms"
                );
            }
        } else if if is_needed { step.may_open } else { step.has_spare_room } {
            let key = key_of(position, alarm.series.as_ref());
            let id = step.ledger.create(Alarm {
                device: step.device.to_owned(),
                rule: rule.name.clone(),
                severity: rule.severity,
                description: if alarm.is_idle { String::new() } else { rule.description.clone() },
                conditions: rule.conditions,
                keying: rule.keying,
                ..alarm
            });
            self.incidents.insert(key, id);
        }
    }

    /// Deletes an idle or pending incident.
    pub(super) fn delete(&mut self, id: &str, ledger: &mut Ledger) {
        self.forget(id);
        ledger.delete(id);
    }

    fn forget(&mut self, id: &str) {
        self.incidents.retain(|_, open| open != id);
        self.others.retain(|open| open != id);
    }

    /// Clears an active alarm, or deletes another incident.
    pub(super) fn close(&mut self, id: &str, reason: ClearReason, at: Transition, ledger: &mut Ledger) {
        if !ledger.get(id).is_some_and(Alarm::is_active) {
            return self.delete(id, ledger);
        }
        self.forget(id);
        ledger.change(id, Some(AlarmChange::Cleared), |alarm| {
            alarm.cleared = Some(Transition { at_ms: at.at_ms.max(alarm.raised_ms()), ..at });
            (alarm.clear_reason, alarm.clearing_ms) = (Some(reason), None);
            (alarm.truths, alarm.device_start_ms) = (None, None);
        });
    }

    /// Takes the facts from the registry, which are `None` for a deleted device.
    pub(super) fn set_facts(&mut self, facts: Option<Facts>, at_ms: u64) {
        let facts = facts.unwrap_or(Facts { created_ms: u64::MAX, ..Facts::default() });
        if self.is_checked && facts.targets & !self.facts.targets != 0 {
            self.targeted_ms = at_ms;
        }
        if self.is_checked && facts.created_ms != self.facts.created_ms {
            self.latest = LatestValues::default();
        }
        let last_ms = facts.last_message_ms.max(self.facts.last_message_ms);
        self.facts = Facts { last_message_ms: if last_ms < facts.created_ms { 0 } else { last_ms }, ..facts };
        self.is_checked = true;
    }

    /// Ends the incidents that the facts and the rules rule out.
    pub(super) fn apply_facts(&mut self, at_ms: u64, step: &mut Step<'_>) -> bool {
        let of_rules = self.incidents.iter().map(|(key, id)| (Some(key.0), id.clone()));
        let all: Vec<_> = of_rules.chain(self.others.iter().map(|id| (None, id.clone()))).collect();
        for (position, id) in all {
            if step.ledger.is_full() {
                return false;
            }
            let Some(alarm) = step.ledger.get(&id) else { continue };
            let rule = position.map(|position| (position, &step.rules.all[position]));
            // No message could clear an alarm of a series that the rule no longer has.
            let has_series = |(_, rule): &(usize, &Rule)| {
                rule.keying == alarm.keying
                    && (alarm.series.is_none() || matches!(rule.test, Test::Threshold(_)))
            };
            let reason = match rule.filter(has_series) {
                _ if alarm.since_ms < self.facts.created_ms => ClearReason::DeviceDeleted,
                _ if alarm.kind == Kind::Manual => continue,
                None => ClearReason::RuleRemoved,
                Some(_) if !self.facts.is_enabled => ClearReason::DeviceDisabled,
                Some((position, rule)) if !self.facts.is_target_of(position) => {
                    let is_watched =
                        self.facts.watched & (1 << position) != 0 && alarm.conditions == rule.conditions;
                    if is_watched && !alarm.is_active() {
                        continue;
                    }
                    if is_watched && alarm.clearing_ms.is_none() {
                        let pending = alarm.as_pending();
                        self.close(&id, ClearReason::DeviceUntargeted, Transition::at(at_ms), step.ledger);
                        self.open(position, pending, step);
                        continue;
                    }
                    ClearReason::DeviceUntargeted
                }
                Some((_, rule)) if alarm.conditions == rule.conditions => continue,
                // No message is known to meet the rule's new conditions.
                Some((_, rule)) if !alarm.is_active() && alarm.truths.is_some() => {
                    step.ledger.change(&id, None, |alarm| {
                        (alarm.is_idle, alarm.conditions) = (true, rule.conditions)
                    });
                    continue;
                }
                Some(_) if !alarm.is_active() => ClearReason::Resolved,
                Some((_, rule)) => {
                    step.ledger.change(&id, None, |alarm| {
                        (alarm.clearing_ms, alarm.device_start_ms) = (None, None);
                        alarm.conditions = rule.conditions;
                    });
                    continue;
                }
            };
            self.close(&id, reason, Transition::at(at_ms), step.ledger);
        }
        true
    }

    /// Whether this is a topic about which nothing needs to be kept.
    pub(super) fn is_forgettable(&self, id: &str) -> bool {
        topics::topic_of(id).is_some() && self.ids().next().is_none() && self.latest.is_empty()
    }
}
