//! How the requests of operators change the [`Evaluator`]. A request that has nothing to do changes nothing.

use fleetline_hub::alarm_events::AlarmChange;

use super::Evaluator;
use crate::alarm::{Alarm, ClearReason, Kind, Transition};
use crate::calls::{Failure, NewAlarm};

/// The active manual alarms of a device.
const MANUAL_ALARMS_MAX: usize = 20;
/// The failed notifications that an alarm keeps.
const FAILED_NOTIFICATIONS_MAX: usize = 4;

impl Evaluator {
    /// Clears the manual alarms from before the device's creation. They belong to a deleted device of the same name.
    pub(crate) fn clear_manual_before(&mut self, device_id: &str, created_ms: u64, clock_ms: u64) {
        let ids: Vec<String> = self
            .active_of(device_id)
            .filter(|alarm| alarm.kind == Kind::Manual && alarm.since_ms < created_ms)
            .map(|alarm| alarm.id.clone())
            .collect();
        self.step(device_id, |device, step| {
            for id in &ids {
                device.close(id, ClearReason::DeviceDeleted, Transition::at(clock_ms), step.ledger);
            }
        });
    }

    /// Returns the ID of the active alarm. Call [`Evaluator::clear_manual_before`] first. `since_ms` must not be before
    /// the device's creation.
    pub(crate) fn raise(&mut self, new: NewAlarm, since_ms: u64) -> Result<String, Failure> {
        let manual = || self.active_of(&new.device).filter(|alarm| alarm.kind == Kind::Manual);
        if let Some(active) = manual().find(|alarm| alarm.rule == new.name) {
            return Ok(active.id.clone());
        }
        if manual().count() >= MANUAL_ALARMS_MAX {
            let text = format!(
                "a device can have at most {MANUAL_ALARMS_MAX} active manual alarms: clear one first"
            );
            return Err(Failure::Invalid(text));
        }
        if let Some(shortage) = self.incident_shortage() {
            return Err(Failure::Busy(shortage.reason.to_owned()));
        }
        let NewAlarm { device, name, severity, description, by } = new;
        let id = self.ledger.create(Alarm {
            device: device.clone(),
            rule: name,
            kind: Kind::Manual,
            severity,
            description,
            since_ms,
            raised: Some(Transition { by, ..Transition::at(since_ms) }),
            ..Alarm::default()
        });
        self.entry(&device).others.push(id.clone());
        Ok(id)
    }

    pub(crate) fn acknowledge(&mut self, id: &str, at: Transition) {
        if self.ledger.get(id).is_some_and(|alarm| alarm.raised.is_some() && alarm.acknowledged.is_none()) {
            self.ledger.change(id, Some(AlarmChange::Acknowledged), |alarm| alarm.acknowledged = Some(at));
        }
    }

    /// Records that a notification by `at.by` has failed with the error `at.note`. Without an error, it has succeeded.
    pub(crate) fn note_notification(&mut self, id: &str, at: Transition) {
        let Some(alarm) = self.ledger.get(id).filter(|alarm| alarm.raised.is_some()) else { return };
        let known = alarm.failed_notifications.iter().find(|failed| failed.by == at.by);
        if known.map_or("", |failed| &failed.note) != at.note {
            self.ledger.change(id, None, |alarm| {
                alarm.failed_notifications.retain(|failed| failed.by != at.by);
                alarm.failed_notifications.splice(..0, Some(at).filter(|at| !at.note.is_empty()));
                alarm.failed_notifications.truncate(FAILED_NOTIFICATIONS_MAX);
            });
        }
    }

    /// The alarm's rule then evaluates the device afresh.
    pub(crate) fn clear(&mut self, id: &str, at: Transition) {
        let Some(alarm) = self.ledger.get(id).filter(|alarm| alarm.is_active()) else { return };
        let device_id = alarm.device.clone();
        let position = self.rules.position(&alarm.rule).filter(|_| alarm.kind != Kind::Manual);
        self.step(&device_id, |device, step| {
            let Some(position) = position else {
                return device.close(id, ClearReason::Manual, at, step.ledger);
            };
            device.restart_silence(position, at.at_ms);
            device.close_keeping(id, position, ClearReason::Manual, at, step);
        });
        self.set_timer(&device_id, self.next_deadline(&device_id));
        self.forget_if_unused(&device_id);
    }
}
