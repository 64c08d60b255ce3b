//! A partition's devices: proposals and reads of them.

use std::sync::Arc;

use fleetline_devices::{
    Commit, CommitReply, DeviceCommand, DeviceHead, DeviceQuery, DeviceReply, Op, Settle, SettleCommand,
    ShortKeys, Urgency,
};
use fleetline_log::{LogError, Purpose};
use fleetline_native::HubError;
use fleetline_raft_group::Command;
use fleetline_streams::StreamReply;
use prost::Message;

use crate::partition::{Partition, log_error, state_error, stream_error};
use crate::published::Effects;

impl Partition {
    /// Proposes a command, stamped with this node's time, and answers once it is applied here.
    ///
    /// # Errors
    /// `Invalid` before anything is proposed; `NotLeader`, `DiskFull`, `Busy`; `Unknown` once it was
    /// proposed. A refusal by the state, or of a new key that is too short, is in the reply.
    pub async fn change_devices(&self, command: DeviceCommand) -> Result<DeviceReply, HubError> {
        let mut command = DeviceCommand { now_ms: self.parts.clock.wall().0, ..command };
        if let Err(error) = command.check_for(self.id()) {
            return Ok(error.reply());
        }
        let short_keys = self.new_short_keys(&command).await?;
        if let Err(error) = short_keys.remove_from(&mut command) {
            return Ok(error.reply());
        }
        loop {
            let reply = self.propose_change(&command).await?;
            let Some(rejection) = self.rejection_of_inherited(&command, &reply)? else {
                return Ok(short_keys.add_refusals(reply));
            };
            if self.propose_change(&rejection).await?.error.is_some() {
                return Ok(DeviceReply::default());
            }
        }
    }

    async fn propose_change(&self, command: &DeviceCommand) -> Result<DeviceReply, HubError> {
        let (head, body) = command.encode_entry();
        self.admit_change(command, body.len() as u64)?;
        let reply = self.propose_entry(Command { head, body }).await?;
        DeviceReply::decode(reply.as_ref()).map_err(|error| HubError::Internal(error.to_string()))
    }

    /// If `command` has locked a message for a deleted identity of the same name, the command that rejects that message. Only a
    /// deletion below feature level 4 has left such messages.
    fn rejection_of_inherited(
        &self,
        command: &DeviceCommand,
        reply: &DeviceReply,
    ) -> Result<Option<Box<DeviceCommand>>, HubError> {
        let (Some(Op::LockCommand(lock)), Some(message)) = (&command.op, &reply.command) else {
            return Ok(None);
        };
        if message.sequence >= self.devices().first_own_command(&lock.key).map_err(state_error)? {
            return Ok(None);
        }
        let reject = SettleCommand {
            key: lock.key.clone(),
            token: lock.token.clone(),
            settle: Settle::Reject as i32,
            auth_version: lock.auth_version,
            ..SettleCommand::default()
        };
        Ok(Some(Box::new(DeviceCommand { now_ms: command.now_ms, op: Some(Op::SettleCommand(reject)) })))
    }

    async fn new_short_keys(&self, command: &DeviceCommand) -> Result<ShortKeys, HubError> {
        let found = ShortKeys::find(command, self.devices()).map_err(state_error)?;
        if found.is_empty() {
            return Ok(found);
        }
        // A refusal is final, so it must not come from rows that are out of date.
        self.read_barrier().await?;
        ShortKeys::find(command, self.devices()).map_err(state_error)
    }

    /// On a full disk, revocations and stops may use a part of the reserve.
    fn admit_change(&self, command: &DeviceCommand, bytes: u64) -> Result<(), HubError> {
        let log = &self.parts.log;
        let admitted = match log.admit(bytes) {
            Err(full @ LogError::DiskFull { .. }) => {
                match command.urgency(self.devices()).map_err(state_error)? {
                    Urgency::Data => Err(full),
                    Urgency::FollowUp => log.admit_for(Purpose::Readers, bytes),
                    Urgency::Revocation => log.admit_revocation(bytes),
                }
            }
            other => other,
        };
        admitted.map_err(log_error)
    }

    /// Proposes a commit, stamped with this node's time, and answers with what each of its changes
    /// answered once it is applied here.
    ///
    /// # Errors
    /// The errors of a checkpoint: `NotFound` without a claim, `Fenced` for a superseded owner, and `OutOfSequence`
    /// if a record was already committed. Nothing is changed in these cases. After the proposal the outcome can be
    /// `Unknown`; read the checkpoint to resolve it.
    pub async fn commit(&self, commit: Commit) -> Result<DeviceReply, HubError> {
        let commit = Commit { now_ms: self.parts.clock.wall().0, ..commit };
        commit.check().map_err(|error| HubError::Invalid(error.to_string()))?;
        let (head, body) = commit.encode_entry();
        self.parts.log.admit(body.len() as u64).map_err(log_error)?;
        let internal = |error: &dyn std::fmt::Display| HubError::Internal(error.to_string());
        let reply = self.propose_entry(Command { head, body }).await?;
        let reply = CommitReply::decode(reply.as_ref()).map_err(|error| internal(&error))?;
        match StreamReply::decode(&reply.stream).map_err(|error| internal(&error))? {
            StreamReply::Refused(error) => Err(stream_error(error)),
            _ => Ok(reply.changes.unwrap_or_default()),
        }
    }

    /// Reads of the devices, as of the last round.
    pub fn devices(&self) -> DeviceQuery<'_> {
        DeviceQuery::new(self.parts.store.as_ref(), self.parts.partition)
    }

    /// The counters of the devices, as of the last round.
    pub fn device_head(&self) -> DeviceHead {
        *self.parts.published.devices.borrow()
    }

    /// The effects that the leader must perform after commits.
    pub fn effects(&self) -> Arc<Effects> {
        self.parts.published.effects.clone()
    }
}
