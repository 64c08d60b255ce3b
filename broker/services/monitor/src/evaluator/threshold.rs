//! How a reading changes the incident of one threshold rule and one series.
//!
//! ```text
//! none or idle ─when─► pending ─for─► active ─clear─► active and clearing ─clearFor─► cleared
//! ```
//!
//! A reading that contradicts a running duration takes the incident one state back. An idle incident only keeps the results of
//! clauses. The incident of a device that the rule doesn't target stays pending.
//!
//! A duration ends by the hub's clock, or when the device times of two readings are far enough apart. So a device's clock can
//! shorten a duration, but can't prolong it.
//!
//! Invariant: applying the same observation again changes nothing.

use super::device::{Device, Step, key_of};
use crate::alarm::{Alarm, ClearReason, Kind, Transition, Truths};
use crate::observation::Observation;
use crate::rules::{Test, Threshold};

/// A longer step between two device times is a correction of the clock.
const DEVICE_STEP_MS_MAX: u64 = 365 * 24 * 60 * 60 * 1000;

/// What a reading says about a threshold. `None` means that it says nothing.
struct Verdict {
    holds: Option<bool>,
    clears: Option<bool>,
    /// The results of the clauses after the reading. `None` if the rule doesn't need them.
    truths: Option<Truths>,
}

impl Verdict {
    fn new(threshold: &Threshold, seen: &Observation, incident: Option<&Alarm>) -> Verdict {
        let nothing = Truths::default();
        let stored = incident.map_or(Some(&nothing), |alarm| alarm.truths.as_ref());
        let guessed = incident.filter(|_| stored.is_none() && threshold.has_memory());
        let guessed =
            guessed.map(|alarm| Truths { when: threshold.when.truths_of(&alarm.values), clear: Vec::new() });
        // A change of the twin must not end an alarm whose readings are unknown.
        let earlier = if seen.is_of_twin { stored } else { stored.or(guessed.as_ref()).or(Some(&nothing)) };
        let holds = threshold.when.result(&seen.when, earlier.map(|truths| &truths.when[..]));
        let holds = holds.filter(|_| seen.when.is_concerned || threshold.when.tests_presence());
        let clear = threshold.clear.as_ref().zip(seen.clear.as_ref());
        let clears = match clear {
            _ if holds == Some(true) => Some(false),
            _ if holds.is_none() && seen.is_of_twin => None,
            Some((clear, _)) if seen.is_of_twin && !clear.reads_twin() => None,
            Some((clear, tested)) => clear.result(tested, earlier.map(|truths| &truths.clear[..])),
            None => holds.map(|holds| !holds),
        };
        let truths = earlier.filter(|_| threshold.has_memory()).map(|earlier| Truths {
            when: threshold.when.truths_after(&seen.when, &earlier.when),
            clear: clear
                .map(|(clear, tested)| clear.truths_after(tested, &earlier.clear))
                .unwrap_or_default(),
        });
        let has_incident = incident.is_some_and(|alarm| !alarm.is_idle);
        let truths = truths.map(|truths| if has_incident { truths } else { threshold.lasting(truths) });
        Verdict { holds, clears, truths }
    }

    fn is_known(&self) -> bool {
        self.holds.is_some() || self.clears.is_some()
    }
}

impl Device {
    /// Applies an observation, and returns whether it has said anything about its rule.
    pub(super) fn observe(&mut self, seen: &Observation, step: &mut Step<'_>) -> bool {
        let rules = step.rules;
        let Test::Threshold(threshold) = &rules.all[seen.position].test else { return false };
        let key = key_of(seen.position, Some(&seen.series));
        // An incident that release 0.4.0 stored has no series, so it follows all of them until a reading confirms it.
        let found = self
            .incident(key, step.ledger)
            .or_else(|| self.incident(key_of(seen.position, None), step.ledger));
        let verdict = Verdict::new(threshold, seen, found);
        let Some(alarm) = found else {
            self.start(threshold, seen, &verdict, step);
            return verdict.is_known();
        };
        let id = alarm.id.clone();
        if alarm.series.is_none() {
            if verdict.holds == Some(true) {
                self.incidents.remove(&key_of(seen.position, None));
                self.incidents.insert(key, id.clone());
                step.ledger.change(&id, None, |alarm| {
                    (alarm.series, alarm.truths) = (Some(seen.series.clone()), verdict.truths.clone())
                });
            }
        } else if alarm.is_idle
            && (verdict.holds == Some(true) || verdict.truths.as_ref().is_none_or(Truths::is_empty))
        {
            self.delete(&id, step.ledger);
        } else if alarm.truths != verdict.truths {
            step.ledger.change(&id, None, |alarm| alarm.truths.clone_from(&verdict.truths));
        }
        if verdict.is_known() {
            self.pass_device_time(&id, threshold, seen, step);
        }
        match step.ledger.get(&id).filter(|alarm| alarm.cleared.is_none()) {
            Some(alarm) if alarm.is_idle => {}
            Some(_) => self.follow(&id, threshold, seen, &verdict, step),
            None => self.start(threshold, seen, &verdict, step),
        }
        verdict.is_known()
    }

    /// Handles a reading of a series that has no incident, or whose incident has just ended.
    fn start(&mut self, threshold: &Threshold, seen: &Observation, verdict: &Verdict, step: &mut Step<'_>) {
        let (series, truths) = (Some(seen.series.clone()), verdict.truths.clone());
        let alarm = Alarm { kind: Kind::Threshold, since_ms: seen.at_ms, series, truths, ..Alarm::default() };
        if verdict.holds != Some(true) {
            return self.keep_truths(seen.position, alarm, step);
        }
        if let Some(idle) = self.incidents.get(&key_of(seen.position, Some(&seen.series))).cloned() {
            self.delete(&idle, step.ledger);
        }
        let is_raised = threshold.for_ms == 0 && self.facts.is_target_of(seen.position);
        let alarm = Alarm {
            values: seen.values.clone(),
            raised: is_raised.then(|| Transition::at(seen.at_ms)),
            measured_ms: seen.device_ms,
            device_start_ms: seen.device_ms.filter(|_| !is_raised),
            ..alarm
        };
        self.open(seen.position, alarm, step);
    }

    /// Ends the running duration if it has passed on the device's clock before this reading.
    fn pass_device_time(&mut self, id: &str, threshold: &Threshold, seen: &Observation, step: &mut Step<'_>) {
        let (Some(alarm), Some(device_ms)) = (step.ledger.get(id), seen.device_ms) else { return };
        let duration_ms = match alarm.raised {
            None if !alarm.is_idle && self.facts.is_target_of(seen.position) => threshold.for_ms,
            Some(_) if alarm.clearing_ms.is_some() => threshold.clear_for_ms,
            _ => return,
        };
        let passed_ms = alarm.device_start_ms.and_then(|start_ms| device_ms.checked_sub(start_ms));
        match passed_ms.filter(|passed_ms| *passed_ms <= DEVICE_STEP_MS_MAX) {
            Some(passed_ms) if passed_ms > duration_ms => {
                self.end_duration(id, seen.position, seen.at_ms, step)
            }
            Some(_) => {}
            None => step.ledger.change(id, None, |alarm| alarm.device_start_ms = Some(device_ms)),
        }
    }

    /// Applies a verdict to a pending or active incident.
    fn follow(
        &mut self,
        id: &str,
        threshold: &Threshold,
        seen: &Observation,
        verdict: &Verdict,
        step: &mut Step<'_>,
    ) {
        let Some(alarm) = step.ledger.get(id) else { return };
        let is_resolved = match (alarm.is_active(), verdict.clears) {
            (false, clears) => verdict.holds == Some(false) || clears == Some(true),
            (true, clears) => clears == Some(true) && threshold.clear_for_ms == 0,
        };
        if is_resolved {
            self.resolve(id, seen.position, seen.at_ms, step);
        } else if alarm.is_active() && verdict.clears == Some(alarm.clearing_ms.is_none()) {
            step.ledger.change(id, None, |alarm| {
                alarm.clearing_ms = alarm.clearing_ms.is_none().then_some(seen.at_ms);
                alarm.device_start_ms = alarm.clearing_ms.and(seen.device_ms);
            });
        }
    }

    /// Ends an incident whose condition has ended.
    pub(super) fn resolve(&mut self, id: &str, position: usize, at_ms: u64, step: &mut Step<'_>) {
        self.close_keeping(id, position, ClearReason::Resolved, Transition::at(at_ms), step);
    }

    /// Like [`Device::close`], but keeps the results of the clauses.
    pub(super) fn close_keeping(
        &mut self,
        id: &str,
        position: usize,
        reason: ClearReason,
        at: Transition,
        step: &mut Step<'_>,
    ) {
        let Some(alarm) = step.ledger.get(id) else { return };
        let truths = match &step.rules.all[position].test {
            // The next reading of the twin would raise the alarm again, without any message.
            Test::Threshold(threshold) if reason == ClearReason::Manual && threshold.when.reads_twin() => {
                None
            }
            Test::Threshold(threshold) => alarm.truths.clone().map(|truths| threshold.lasting(truths)),
            Test::Silence { .. } => None,
        };
        let idle =
            Alarm { since_ms: alarm.since_ms, series: alarm.series.clone(), truths, ..Alarm::default() };
        self.close(id, reason, at, step.ledger);
        self.keep_truths(position, idle, step);
    }

    /// Opens an idle incident if it has results to keep, unless the series has an incident.
    fn keep_truths(&mut self, position: usize, alarm: Alarm, step: &mut Step<'_>) {
        let is_needed = alarm.truths.as_ref().is_some_and(|truths| !truths.is_empty());
        if is_needed && !self.incidents.contains_key(&key_of(position, alarm.series.as_ref())) {
            self.open(position, Alarm { is_idle: true, ..alarm }, step);
        }
    }

    /// Adds a copy of an observation for each other series of the device that it concerns. The twin concerns all series, and so
    /// does a reading of the device itself that only meets `clear`.
    pub(super) fn spread(&self, seen: Observation, step: &Step<'_>, all: &mut Vec<Observation>) {
        let Test::Threshold(threshold) = &step.rules.all[seen.position].test else { return };
        let is_common_clear = || {
            let (clear, tested) = threshold.clear.as_ref().zip(seen.clear.as_ref())?;
            let is_of_device = seen.series.name().is_empty();
            Some((is_of_device || clear.names_series()) && clear.result(tested, None)?)
        };
        if seen.is_of_twin || (!seen.when.is_concerned && is_common_clear() == Some(true)) {
            let incidents = self.incidents.range((seen.position, 0)..=(seen.position, u64::MAX));
            let others = incidents.filter_map(|(_, id)| step.ledger.get(id)?.series.clone());
            let others = others.filter(|series| *series != seen.series);
            all.extend(others.map(|series| Observation { series, ..seen.clone() }));
        }
        all.push(seen);
    }
}
