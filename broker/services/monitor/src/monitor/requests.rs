//! How a [`Monitor`] answers requests.

use fleetline_hub::devices::hub::AskError;

use super::Monitor;
use crate::alarm::{Alarm, Transition};
use crate::alarm_filter::Selection;
use crate::calls::{ACKNOWLEDGED_MAX, Answer, Failure, Remark, Reply, Request};
use crate::sources;

impl Monitor {
    /// Checks that the monitor is current. After an error, the request has had no effect.
    pub(crate) async fn prepare(&mut self, request: &Request) -> Result<(), AskError> {
        // A list mustn't wake a quiescent partition.
        self.confirm_head(!request.is_change()).await?;
        if matches!(request, Request::Device(_)) {
            self.work().await?;
        }
        Ok(())
    }

    pub(crate) async fn answer(&mut self, request: Request) -> Result<Answer, AskError> {
        let clock_ms = self.devices.now_ms();
        let transition = |by, note| Transition { at_ms: clock_ms, by, note };
        let id = match request {
            Request::List(selection) => {
                let (alarms, total) = selection.page(self.evaluator.ledger().all());
                return Ok(Ok(Reply { alarms, total, ..Reply::default() }));
            }
            Request::Device(device) => {
                let alarms = self.evaluator.active_of(&device).cloned().collect();
                let last_message_ms = self.activity.last_ms(&device);
                return Ok(Ok(Reply { alarms, last_message_ms, ..Reply::default() }));
            }
            Request::Rules => {
                let active = self.evaluator.ledger().active_by_rule().clone();
                return Ok(Ok(Reply { counts: self.evaluator.counts(), active, ..Reply::default() }));
            }
            Request::AcknowledgeAll { selection, by, note } => {
                let total = self.acknowledge_all(&selection, &transition(by, note)).await?;
                return Ok(Ok(Reply { total, ..Reply::default() }));
            }
            Request::Get(id) => id,
            Request::Raise(new) => {
                let Some(view) = sources::look_up(&*self.devices, self.home, &new.device).await? else {
                    return Ok(Err(Failure::NotFound(format!("device {}", new.device))));
                };
                // No rule is applied here, because the rules may be outdated without the settings lease.
                let created_ms = view.device.created_ms;
                self.evaluator.clear_manual_before(&new.device, created_ms, clock_ms);
                self.commit_changes().await?;
                self.follow_mutes();
                match self.evaluator.raise(new, clock_ms.max(created_ms)) {
                    Ok(id) => id,
                    Err(failure) => return Ok(Err(failure)),
                }
            }
            Request::Acknowledge(Remark { id, by, note }) => {
                self.evaluator.acknowledge(&id, transition(by, note));
                id
            }
            Request::Clear(Remark { id, by, note }) => {
                self.evaluator.clear(&id, transition(by, note));
                id
            }
            Request::Notified(Remark { id, by, note }) => {
                self.evaluator.note_notification(&id, transition(by, note));
                id
            }
        };
        let is_changed = self.commit_changes().await?;
        Ok(match self.evaluator.ledger().get(&id).filter(|alarm| alarm.raised.is_some()) {
            Some(alarm) => Ok(Reply { alarms: vec![alarm.clone()], is_changed, ..Reply::default() }),
            None => Err(Failure::NotFound(format!("alarm {id}"))),
        })
    }

    /// Returns the number of acknowledged alarms, which is at most [`ACKNOWLEDGED_MAX`].
    async fn acknowledge_all(&mut self, selection: &Selection, at: &Transition) -> Result<u64, AskError> {
        let is_wanted = |alarm: &&Alarm| alarm.acknowledged.is_none() && selection.matches(alarm);
        let alarms = self.evaluator.ledger().all().filter(is_wanted).take(ACKNOWLEDGED_MAX);
        let ids: Vec<String> = alarms.map(|alarm| alarm.id.clone()).collect();
        for id in &ids {
            if self.evaluator.ledger().is_full() {
                self.commit_changes().await?;
            }
            self.evaluator.acknowledge(id, at.clone());
        }
        self.commit_changes().await?;
        Ok(ids.len() as u64)
    }
}
