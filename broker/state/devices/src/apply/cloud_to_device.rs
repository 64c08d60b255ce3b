//! Cloud-to-device messages, called commands in the code. Each device has a queue, and each message ends in exactly
//! one way (P13). From feature level 5 on, an event reports that outcome.
//!
//! ```text
//! stored --lock--> locked --complete / reject--> ended          stored --too old, purge--> ended
//!    ^               |
//!    +-- abandon, lock over --+        delivered too often --> ended
//! ```
//!
//! A delivery is counted when it is abandoned. A delivery that nobody settles leaves its token in the row, and is counted
//! before the next delivery. A session that is closed takes its token back.

use fleetline_iothub::bag::format_time;
use fleetline_state::{KeyKind, StateBatch, StateError};
use fleetline_types::{Feature, mutant, situation};
use serde_json::json;

use super::Applied;
use super::events::EventKind;
use crate::command::{
    DeviceReply, LockCommand, NoteDelivery, PurgeCommands, SendCommand, Settle, SettleCommand,
};
use crate::effect::{Discard, Effect, Wake};
use crate::error::DeviceError;
use crate::rows::{CommandRow, DeviceKey, Outcome, QueueRow};
use crate::state::DeviceState;

impl DeviceState {
    /// How many messages at the front of a queue a command sees. A recovery can leave more than the limit. Release 0.3.0 sees
    /// those only as they move up, and replicas must agree with it. No other replica applies the entries of a recovery.
    pub(super) fn queue_window(&self) -> usize {
        if Feature::LongQueues.is_enabled_at(self.level) || self.lost.any() {
            usize::MAX
        } else {
            self.limits.queue_max as usize
        }
    }

    pub(super) fn send_command(&mut self, send: &SendCommand, out: &mut StateBatch) -> Applied {
        let key = &send.key;
        let mut disabled = self.existing(key)?.spec.disabled;
        if key.is_module() {
            disabled |= self.existing(&DeviceKey::device(&key.device))?.spec.disabled;
        }
        if disabled {
            return Err(DeviceError::TakesNothing(key.text()).into());
        }
        let given = &send.command;
        let latest = self.now.saturating_add(self.limits.command_ttl_ms_max);
        if given.expires_ms != 0 && given.expires_ms <= self.now {
            return Err(DeviceError::invalid("the message's expiry time has passed").into());
        }
        self.expire_queue(key, out)?;
        if self.queue(key)?.count >= self.lost.queue_limit(self.limits.queue_max) {
            return Err(DeviceError::QueueFull(key.text()).into());
        }
        let default = self.now.saturating_add(self.limits.command_ttl_ms);
        let expires = if given.expires_ms == 0 { default } else { given.expires_ms };
        let row = CommandRow {
            sequence: self.at,
            enqueued_ms: self.now,
            expires_ms: expires.min(latest),
            deliveries: 0,
            lock_token: String::new(),
            locked_until_ms: 0,
            ..given.clone()
        };
        self.put_command(key, &row, out);
        self.queue_changed(key, out)?;
        self.wake_for_commands(key)?;
        Ok(DeviceReply { command: Some(row), ..DeviceReply::default() })
    }

    /// Appends the messages that a device brings from another hub, even beyond the queue's limit. Their locks end.
    pub(super) fn adopt_commands(
        &mut self,
        key: &DeviceKey,
        commands: &[CommandRow],
        first_sequence: u64,
        out: &mut StateBatch,
    ) -> Result<(), StateError> {
        if commands.is_empty() {
            return Ok(());
        }
        let latest = self.now.saturating_add(self.limits.command_ttl_ms_max);
        for (sequence, command) in (first_sequence..).zip(commands) {
            let row = CommandRow {
                sequence,
                expires_ms: command.expires_ms.min(latest),
                deliveries: command.deliveries.min(self.limits.deliveries_max),
                lock_token: String::new(),
                locked_until_ms: 0,
                ..command.clone()
            };
            self.put_command(key, &row, out);
        }
        self.queue_changed(key, out)?;
        self.wake_for_commands(key)
    }

    fn wake_for_commands(&mut self, key: &DeviceKey) -> Result<(), StateError> {
        if let Some(session) = self.session(key)?.filter(|session| session.connected) {
            let place = session.place;
            let epoch = session.epoch;
            self.effects.push(Effect::Wake { place, key: key.clone(), epoch, wake: Wake::Commands });
        }
        Ok(())
    }

    fn commands_of(&self, key: &DeviceKey) -> Result<Vec<CommandRow>, StateError> {
        let rows = self.scan(KeyKind::Command, &key.numbered_prefix(), self.queue_window())?;
        Ok(rows.into_iter().map(|(_, row)| row).collect())
    }

    fn put_command(&mut self, key: &DeviceKey, row: &CommandRow, out: &mut StateBatch) {
        self.put(out, KeyKind::Command, key.numbered(row.sequence), row);
        self.expiries.stored(&key.numbered_prefix(), row.sequence, row.expires_ms);
    }

    /// Rewrites the queue's counters. Reads the queue's rows only if their expiry times are not cached.
    fn queue_changed(&mut self, key: &DeviceKey, out: &mut StateBatch) -> Result<(), StateError> {
        let prefix = key.numbered_prefix();
        if self.expiries.of(&prefix).is_none() {
            let rows = self.scan::<CommandRow>(KeyKind::Command, &prefix, usize::MAX)?;
            let queue = rows.iter().map(|(_, row)| (row.sequence, row.expires_ms)).collect();
            self.expiries.cache_queue(prefix.clone(), queue);
        }
        let queue = self.expiries.of(&prefix).map(Vec::as_slice).unwrap_or_default();
        let queue = &queue[..queue.len().min(self.queue_window())];
        let Some(next_expiry_ms) = queue.iter().map(|(_, expires_ms)| *expires_ms).min() else {
            self.expiries.forget(&prefix);
            self.delete(out, KeyKind::CommandQueue, key.row_key());
            return Ok(());
        };
        let queue = QueueRow { count: queue.len() as u32, next_expiry_ms };
        self.put(out, KeyKind::CommandQueue, key.row_key(), &queue);
        Ok(())
    }

    /// Ends expired messages. A message whose lock is still valid is left for its receiver to settle.
    fn expire_queue(&mut self, key: &DeviceKey, out: &mut StateBatch) -> Result<(), StateError> {
        if self.queue(key)?.next_expiry_ms > self.now {
            return Ok(());
        }
        let now = self.now;
        let rows = self.commands_of(key)?;
        let expired: Vec<_> =
            rows.iter().filter(|row| row.expires_ms <= now && !is_locked(row, now)).collect();
        for row in &expired {
            situation("a command expires");
            self.end_command(key, row, Outcome::Expired, out)?;
        }
        if !expired.is_empty() {
            self.queue_changed(key, out)?;
        }
        Ok(())
    }

    fn end_command(
        &mut self,
        key: &DeviceKey,
        row: &CommandRow,
        outcome: Outcome,
        out: &mut StateBatch,
    ) -> Result<(), StateError> {
        if !mutant("a command that has ended stays in its queue") {
            self.delete(out, KeyKind::Command, key.numbered(row.sequence));
            self.expiries.removed(&key.numbered_prefix(), row.sequence);
        }
        if Feature::WaitingWork.is_enabled_at(self.level) {
            let body = json!({
                "enqueuedTimeUtc": format_time(row.enqueued_ms),
                "expiryTimeUtc": format_time(row.expires_ms),
                "messageId": row.message_id,
            });
            self.emit_about(key, &EventKind::command(outcome), &body, out);
        }
        self.feedback_of(key, row, outcome, out)
    }

    pub(super) fn lock_command(&mut self, lock: &LockCommand, out: &mut StateBatch) -> Applied {
        let key = &lock.key;
        self.authorize(key, lock.auth_version)?;
        if self.lost.any() {
            return Ok(DeviceReply::default());
        }
        self.expire_queue(key, out)?;
        let now = self.now;
        let rows = self.commands_of(key)?;
        let free = |row: &CommandRow| !is_locked(row, now) || mutant("a command is given to two at a time");
        for row in rows.into_iter().filter(|row| free(row) && row.expires_ms > now) {
            if !row.lock_token.is_empty() {
                situation("the lock of a command runs out, and it is given anew");
            }
            let command = self.deliver(key, row, &lock.token, now.saturating_add(lock.lock_ms), out)?;
            if command.is_some() {
                return Ok(DeviceReply { command, ..DeviceReply::default() });
            }
        }
        Ok(DeviceReply::default())
    }

    /// Replies with the message if the session may deliver it.
    pub(super) fn note_delivery(&mut self, note: &NoteDelivery, out: &mut StateBatch) -> Applied {
        let key = &note.key;
        if !note.session_ended {
            self.live_session(key, note.epoch)?;
        }
        let Some(row) = self.row::<CommandRow>(KeyKind::Command, &key.numbered(note.sequence))? else {
            return Ok(DeviceReply::default());
        };
        let token = session_token(note.epoch);
        let command = if note.session_ended {
            // Another receiver may have the message, so only the next delivery can end it.
            self.put_command(key, &CommandRow { deliveries: row.deliveries.saturating_add(1), ..row }, out);
            None
        } else if row.lock_token == token || is_locked(&row, self.now) {
            Some(row)
        } else {
            self.deliver(key, row, &token, 0, out)?
        };
        Ok(DeviceReply { command, ..DeviceReply::default() })
    }

    /// Withdraws the [`NoteDelivery`] of a session that its gateway closes. The gateway has abandoned the message before, if
    /// the delivery counts. Gateways note only the first message of a queue.
    pub(super) fn withdraw_delivery(
        &mut self,
        key: &DeviceKey,
        epoch: u64,
        out: &mut StateBatch,
    ) -> Result<(), StateError> {
        if !Feature::DeliveryCounts.is_enabled_at(self.level) || self.queue(key)?.count == 0 {
            return Ok(());
        }
        let first = self.scan::<CommandRow>(KeyKind::Command, &key.numbered_prefix(), 1)?.pop();
        if let Some((_, row)) = first.filter(|(_, row)| row.lock_token == session_token(epoch)) {
            self.put_command(key, &CommandRow { lock_token: String::new(), ..row }, out);
        }
        Ok(())
    }

    /// Begins a delivery of an unlocked message. Ends the message instead if it has had all its deliveries.
    fn deliver(
        &mut self,
        key: &DeviceKey,
        mut row: CommandRow,
        token: &str,
        locked_until_ms: u64,
        out: &mut StateBatch,
    ) -> Result<Option<CommandRow>, StateError> {
        if Feature::DeliveryCounts.is_enabled_at(self.level) {
            row.deliveries = row.deliveries.saturating_add(u32::from(!row.lock_token.is_empty()));
            if row.deliveries >= self.limits.deliveries_max {
                self.dead_letter(key, &row, out)?;
                self.queue_changed(key, out)?;
                return Ok(None);
            }
        }
        let row = CommandRow { lock_token: token.to_owned(), locked_until_ms, ..row };
        self.put_command(key, &row, out);
        Ok(Some(row))
    }

    fn dead_letter(
        &mut self,
        key: &DeviceKey,
        row: &CommandRow,
        out: &mut StateBatch,
    ) -> Result<(), StateError> {
        self.discards.push(Discard::DeadLettered { key: key.clone(), message_id: row.message_id.clone() });
        self.end_command(key, row, Outcome::DeliveryCountExceeded, out)
    }

    pub(super) fn settle_command(&mut self, settle: &SettleCommand, out: &mut StateBatch) -> Applied {
        self.lost.note_settlement();
        let key = &settle.key;
        let now = self.now;
        let found = if settle.token.is_empty() {
            self.live_session(key, settle.epoch)?;
            let row: Option<CommandRow> = self.row(KeyKind::Command, &key.numbered(settle.sequence))?;
            row.filter(|row| !is_locked(row, now))
        } else {
            self.authorize(key, settle.auth_version)?;
            let holds = |row: &CommandRow| is_locked(row, now) || mutant("a lock is good after its time");
            let rows = self.commands_of(key)?;
            rows.into_iter().find(|row| row.lock_token == settle.token && holds(row))
        };
        let lost = || {
            if settle.token.is_empty() {
                DeviceError::LockLost(settle.sequence.to_string())
            } else {
                DeviceError::LockLost(settle.token.clone())
            }
        };
        let row = found.ok_or_else(lost)?;
        match Settle::try_from(settle.settle) {
            Ok(Settle::Complete) => self.end_command(key, &row, Outcome::Success, out)?,
            Ok(Settle::Reject) => self.end_command(key, &row, Outcome::Rejected, out)?,
            Ok(Settle::Abandon) => self.abandon_command(key, row, out)?,
            Err(_) => return Err(DeviceError::invalid(format!("outcome {}", settle.settle)).into()),
        }
        self.queue_changed(key, out)?;
        Ok(DeviceReply::default())
    }

    fn abandon_command(
        &mut self,
        key: &DeviceKey,
        row: CommandRow,
        out: &mut StateBatch,
    ) -> Result<(), StateError> {
        let deliveries = row.deliveries + u32::from(!mutant("deliveries aren't counted"));
        situation("a command is given back");
        if deliveries >= self.limits.deliveries_max {
            situation("a command was given back too often");
            return self.dead_letter(key, &row, out);
        }
        let free = CommandRow { deliveries, lock_token: String::new(), locked_until_ms: 0, ..row };
        self.put_command(key, &free, out);
        self.wake_for_commands(key)
    }

    pub(super) fn purge_commands(&mut self, purge: &PurgeCommands, out: &mut StateBatch) -> Applied {
        let key = &purge.key;
        self.existing(key)?;
        let mut rows = self.commands_of(key)?;
        rows.retain(|row| purge.sequence.is_none_or(|sequence| sequence == row.sequence));
        for row in &rows {
            self.end_command(key, row, Outcome::Purged, out)?;
        }
        self.queue_changed(key, out)?;
        Ok(DeviceReply { number: rows.len() as u64, ..DeviceReply::default() })
    }

    /// Gives the messages of an identity that is about to be deleted their outcome. The caller deletes the queue.
    pub(super) fn purge_before_deletion(
        &mut self,
        key: &DeviceKey,
        out: &mut StateBatch,
    ) -> Result<(), StateError> {
        if !Feature::CommandWithdrawal.is_enabled_at(self.level) {
            return Ok(());
        }
        // Earlier messages were sent to a deleted identity of the same name.
        let first_own = self.device(key)?.and_then(|row| row.created_at()).unwrap_or(0);
        for row in self.commands_of(key)?.iter().filter(|row| row.sequence >= first_own) {
            self.end_command(key, row, Outcome::Purged, out)?;
        }
        Ok(())
    }

    pub(super) fn expire_commands(&mut self, keys: &[DeviceKey], out: &mut StateBatch) -> Applied {
        for key in keys {
            self.expire_queue(key, out)?;
        }
        Ok(DeviceReply::default())
    }
}

/// The token that a [`NoteDelivery`] leaves in a message's row.
fn session_token(epoch: u64) -> String {
    format!("session-{epoch}")
}

/// Whether a receiver holds a lock on the message.
pub(crate) fn is_locked(row: &CommandRow, now: u64) -> bool {
    !row.lock_token.is_empty() && row.locked_until_ms > now
}
