//! Feedback: the delivery outcomes of cloud-to-device messages, for services that requested them.

use std::collections::BTreeMap;

use fleetline_state::{KeyKind, StateBatch, StateError};
use fleetline_types::mutant;

use super::Applied;
use crate::command::{DeviceReply, LockFeedback, Settle, SettleFeedback};
use crate::effect::Discard;
use crate::error::DeviceError;
use crate::rows::{AckMode, CommandRow, DeviceKey, FeedbackRow, Outcome};
use crate::state::DeviceState;

impl DeviceState {
    pub(super) fn feedback_of(
        &mut self,
        key: &DeviceKey,
        command: &CommandRow,
        outcome: Outcome,
        out: &mut StateBatch,
    ) -> Result<(), StateError> {
        let wanted = match AckMode::try_from(command.ack).unwrap_or(AckMode::None) {
            AckMode::None => false,
            AckMode::Positive => outcome == Outcome::Success,
            AckMode::Negative => outcome != Outcome::Success,
            AckMode::Full => true,
        };
        if !wanted {
            return Ok(());
        }
        if self.head.feedback >= self.limits.feedback_max {
            for (row_key, _) in self.scan::<FeedbackRow>(KeyKind::Feedback, b"", 1)? {
                self.drop_feedback(row_key, out);
                self.report_dropped("full", 1);
            }
        }
        let always = mutant("feedback tells of success whatever became of the command");
        let outcome = if always { Outcome::Success } else { outcome };
        let generation = self.device(key)?.map(|row| row.generation).unwrap_or_default();
        let row = FeedbackRow {
            key: key.clone(),
            generation,
            message_id: command.message_id.clone(),
            outcome: outcome as i32,
            time_ms: self.now,
            ..FeedbackRow::default()
        };
        // A message ends only once, so its sequence number is a unique key for this row.
        let number = [self.at.to_be_bytes(), command.sequence.to_be_bytes()].concat();
        self.put(out, KeyKind::Feedback, number, &row);
        self.feedback = None;
        self.change_head(|head| head.feedback += 1);
        Ok(())
    }

    /// Deletes the feedback on an identity's commands, as a deletion does below feature level 6. An entry that deletes many
    /// identities reads all feedback once.
    pub(super) fn delete_feedback(
        &mut self,
        key: &DeviceKey,
        out: &mut StateBatch,
    ) -> Result<(), StateError> {
        let mut all = match self.feedback.take() {
            Some(all) => all,
            None => {
                let mut all: BTreeMap<DeviceKey, Vec<Vec<u8>>> = BTreeMap::new();
                for (row_key, row) in self.scan::<FeedbackRow>(KeyKind::Feedback, b"", usize::MAX)? {
                    all.entry(row.key).or_default().push(row_key);
                }
                all
            }
        };
        for row_key in all.remove(key).unwrap_or_default() {
            self.drop_feedback(row_key, out);
        }
        self.feedback = Some(all);
        Ok(())
    }

    fn drop_feedback(&mut self, row_key: Vec<u8>, out: &mut StateBatch) {
        self.feedback = None;
        self.delete(out, KeyKind::Feedback, row_key);
        self.change_head(|head| head.feedback = head.feedback.saturating_sub(1));
    }

    fn report_dropped(&mut self, reason: &'static str, records: u64) {
        if records > 0 {
            self.discards.push(Discard::FeedbackDropped { reason, records });
        }
    }

    pub(super) fn lock_feedback(&mut self, lock: &LockFeedback, out: &mut StateBatch) -> Applied {
        if self.lost.any() {
            return Ok(DeviceReply::default());
        }
        let mut locked = Vec::new();
        let (mut expired, mut exhausted) = (0, 0);
        for (row_key, row) in self.scan::<FeedbackRow>(KeyKind::Feedback, b"", usize::MAX)? {
            if !row.lock_token.is_empty() && row.locked_until_ms > self.now {
                continue;
            }
            let too_old = row.time_ms.saturating_add(self.limits.feedback_ttl_ms) <= self.now;
            if too_old || row.deliveries >= self.limits.feedback_deliveries_max {
                self.drop_feedback(row_key, out);
                expired += u64::from(too_old);
                exhausted += u64::from(!too_old);
                continue;
            }
            if locked.len() == self.limits.feedback_lock_max {
                break;
            }
            let row = FeedbackRow {
                lock_token: lock.token.clone(),
                locked_until_ms: self.now.saturating_add(lock.lock_ms),
                deliveries: row.deliveries + 1,
                ..row
            };
            self.put(out, KeyKind::Feedback, row_key, &row);
            locked.push(row);
        }
        self.report_dropped("expired", expired);
        self.report_dropped("deliveries", exhausted);
        Ok(DeviceReply { feedback: locked, ..DeviceReply::default() })
    }

    pub(super) fn settle_feedback(&mut self, settle: &SettleFeedback, out: &mut StateBatch) -> Applied {
        let rows = self.scan::<FeedbackRow>(KeyKind::Feedback, b"", usize::MAX)?;
        let now = self.now;
        let locked_rows: Vec<_> = rows
            .into_iter()
            .filter(|(_, row)| row.lock_token == settle.token && row.locked_until_ms > now)
            .collect();
        if locked_rows.is_empty() || settle.token.is_empty() {
            return Err(DeviceError::LockLost(settle.token.clone()).into());
        }
        let settled = Settle::try_from(settle.settle)
            .map_err(|_| DeviceError::invalid(format!("outcome {}", settle.settle)))?;
        let number = locked_rows.len() as u64;
        for (row_key, row) in locked_rows {
            match settled {
                Settle::Abandon => {
                    let free = FeedbackRow { lock_token: String::new(), locked_until_ms: 0, ..row };
                    self.put(out, KeyKind::Feedback, row_key, &free);
                }
                Settle::Complete | Settle::Reject => self.drop_feedback(row_key, out),
            }
        }
        Ok(DeviceReply { number, ..DeviceReply::default() })
    }
}
