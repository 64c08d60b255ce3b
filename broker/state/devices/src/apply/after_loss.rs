//! Applies an operation that follows a lost change in a recovery.
//!
//! The log also holds refused requests, and doesn't say which. Their outcome may have depended on the lost change.
//!
//! Invariants:
//! 1. The subject of each operation that is refused, and of each conditional operation that is applied, is noted for the operator.
//! 2. If a refused operation would have revoked an identity's access, the identity is disabled. `registry.rs` disables an
//!    identity whose change would grant access. Access includes the scopes of IoT Edge gateways.
//! 3. If a change of an MQTT client or an enrollment is refused, or might undo its deletion, it is disabled. Deleting it wouldn't
//!    be safe, because a device without an enrollment can register through its group.

use bytes::Bytes;
use fleetline_state::{StateBatch, StateError};
use fleetline_types::cause::STATUS_DISABLED_BY_RECOVERY;

use super::Applied;
use super::edge_gateways::GatewayRules;
use crate::command::{BulkItem, Condition, DeleteDevice, DeviceReply, Op, PutDevice};
use crate::credential_documents::disabled;
use crate::document::PutDocument;
use crate::error::DeviceError;
use crate::lost_entries::{Doubt, is_conditional};
use crate::rows::{AuthRow, DeviceKey, DeviceSpec};
use crate::state::{DeviceState, Fail};

impl DeviceState {
    pub(super) fn one_after_loss(&mut self, op: &Op, out: &mut StateBatch) -> Applied {
        // The lost change may have created the document. Or this change has lost a race with its deletion.
        if let Op::PutDocument(put) = op
            && !put.delete
            && put.condition.kind == Condition::TAG
            && put.condition.tag != 0
            && self.document(&put.name)?.is_none()
            && let Some(value) = disabled(&put.name, &put.value)
        {
            return self.put_disabled(put, value, out);
        }
        let result = match self.one(op, out) {
            Err(Fail::Refused(error)) => {
                self.lost.note_doubt(Doubt::Dropped, subject(op));
                self.contain_refusal(op, error, out)
            }
            Ok(reply) => {
                if is_conditional(op) && !matches!(op, Op::PutDocument(put) if put.delete) {
                    self.lost.note_doubt(Doubt::Kept, subject(op));
                }
                if let Some(put) = as_put(op).filter(|_| reply.created) {
                    self.lost.created.insert(put.key.clone());
                }
                Ok(reply)
            }
            failed => failed,
        };
        if let Some(row) = identity(op).map(|key| self.device(key)).transpose()?.flatten()
            && row.spec.disabled
            && row.spec.status_reason == STATUS_DISABLED_BY_RECOVERY
        {
            self.lost.note_doubt(Doubt::Disabled, subject(op));
        }
        result
    }

    /// Limits the harm in case the operation was accepted at its time.
    fn contain_refusal(&mut self, op: &Op, error: DeviceError, out: &mut StateBatch) -> Applied {
        if let Op::PutDocument(put) = op {
            // If a later change expects this change's version, that proves that this change was accepted.
            self.lost.add_dropped(self.at >> 8);
            let value = match self.document(&put.name)? {
                stored if put.delete => stored.map(|row| row.value),
                // A caller repeats a change whose answer was lost.
                Some(stored) if stored.value == put.value => None,
                _ => Some(put.value.clone()),
            };
            if let Some(value) = value.and_then(|value| disabled(&put.name, &value)) {
                return self.put_disabled(put, value, out);
            }
        }
        let Some(key) = identity(op) else { return Err(error.into()) };
        let stored = self.device(key)?;
        let put = as_put(op);
        let gateways = GatewayRules::at(self.level);
        let revokes = matches!(op, Op::DeleteDevice(_))
            || (matches!(op, Op::Depart(_)) && stored.is_some())
            || put.is_some_and(|put| {
                put.spec.disabled
                    || stored.as_ref().is_some_and(|row| {
                        replaces_credentials(put, &row.spec)
                            || gateways.has_scope_only_with(row, &row.spec, &put.spec_after(&row.spec))
                    })
            });
        let is_held = match &error {
            DeviceError::Precondition { .. } | DeviceError::AuthChanged(_) | DeviceError::Disabled(_) => {
                revokes
            }
            // Its deletion may be lost, and its old keys would work again.
            DeviceError::Exists(_) | DeviceError::ModuleExists(_) => {
                revokes && !self.lost.created.contains(key)
            }
            // Its creation may be lost. Without an identity, it could register again through its enrollment group.
            DeviceError::NotFound(_) | DeviceError::Departed(_) | DeviceError::Expected(_) => {
                !key.is_module() && put.is_some() && revokes
            }
            _ => false,
        };
        if !is_held {
            return Err(error.into());
        }
        let put = put.cloned().unwrap_or_default();
        let status_reason = STATUS_DISABLED_BY_RECOVERY.to_owned();
        let spec = DeviceSpec {
            disabled: true,
            status_reason,
            ..stored.map_or_else(|| put.spec.clone(), |row| row.spec)
        };
        let held = PutDevice {
            key: key.clone(),
            spec,
            condition: Condition::upsert(),
            keeps_status: false,
            partial: None,
            auth_version: 0,
            ..put
        };
        let reply = self.put_device(&held, out)?;
        debug_assert!(
            reply.device.is_some_and(|row| row.spec.disabled),
            "invariant: a refused revocation disables its identity"
        );
        Ok(DeviceReply::default())
    }

    /// Stores the disabled `value` instead of applying `put`. It gets the version that `put` would have set, so a later change
    /// that expects this version, and thereby proves that `put` was accepted, still applies.
    fn put_disabled(&mut self, put: &PutDocument, value: Bytes, out: &mut StateBatch) -> Applied {
        self.lost.note_doubt(Doubt::Disabled, document_subject(put));
        let name = put.name.clone();
        self.put_document(&PutDocument { name, value, condition: Condition::upsert(), delete: false }, out)
    }

    /// Answers a bulk whose guard was refused. After a loss, its changes are noted, and a device that it would delete is disabled.
    pub(super) fn refuse_bulk(
        &mut self,
        ops: &[BulkItem],
        mut reply: DeviceReply,
        out: &mut StateBatch,
    ) -> Result<DeviceReply, StateError> {
        if !self.lost.any() {
            return Ok(reply);
        }
        for op in ops.iter().filter_map(|item| item.op.as_ref()) {
            self.lost.note_doubt(Doubt::Dropped, subject(op));
            if let Op::DeleteDevice(delete) = op {
                // No identity has the ETag 0, so this is handled like any other refused deletion.
                let refused = DeleteDevice { key: delete.key.clone(), condition: Condition::tag(0) };
                if self.answered(&Op::DeleteDevice(refused), out)?.error.is_none() {
                    reply = DeviceReply::default();
                }
            }
        }
        Ok(reply)
    }
}

/// Omitted keys stay as they are, except in a creation, which draws new keys.
fn replaces_credentials(put: &PutDevice, stored: &DeviceSpec) -> bool {
    let omitted = AuthRow { kind: stored.auth.kind, ..AuthRow::default() };
    let is_omitted = put.keeps_auth || put.spec.auth == omitted;
    put.spec.auth != stored.auth && (!is_omitted || put.condition.kind == Condition::ABSENT)
}

fn as_put(op: &Op) -> Option<&PutDevice> {
    match op {
        Op::PutDevice(put) => Some(put),
        Op::ImportDevice(import) => Some(&import.put),
        _ => None,
    }
}

fn identity(op: &Op) -> Option<&DeviceKey> {
    match op {
        Op::PatchReported(patch) => Some(&patch.key),
        Op::OpenSession(open) => Some(&open.key),
        Op::CloseSession(close) => Some(&close.key),
        Op::Subscribe(subscribe) => Some(&subscribe.key),
        Op::SendCommand(send) => Some(&send.key),
        Op::LockCommand(lock) => Some(&lock.key),
        Op::NoteDelivery(note) => Some(&note.key),
        Op::SettleCommand(settle) => Some(&settle.key),
        Op::PurgeCommands(purge) => Some(&purge.key),
        Op::BeginUpload(begin) => Some(&begin.key),
        Op::FinishUpload(finish) => Some(&finish.key),
        Op::Depart(depart) => Some(&depart.key),
        Op::Arrive(arrive) => Some(&arrive.key),
        _ => op.job_key(),
    }
}

/// The object that the operation changes, in the operator's words.
fn subject(op: &Op) -> String {
    match (identity(op), op) {
        (Some(key), _) => format!("device {:?}", key.text()),
        (None, Op::PutDocument(put)) => document_subject(put),
        (None, _) => "the feedback, events and jobs of this partition".to_owned(),
    }
}

fn document_subject(put: &PutDocument) -> String {
    format!("document {:?}", put.name)
}
