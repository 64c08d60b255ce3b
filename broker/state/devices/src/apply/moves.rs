//! Takes a device out of this hub, or into it, with its twin, its modules and its queued messages.
//!
//! Invariants:
//! 1. A departure reads and deletes the device in one entry. So each write is either in the parcel or refused.
//! 2. An arrival is one entry too. It replaces a copy of the device, and is refused if the copy has data of its own.
//! 3. An arrival never enables a disabled identity, and the versions of a twin never fall.
//! 4. A change of a moving device's identities is refused as such. It never succeeds beside the parcel, and never finds no device.

use std::collections::BTreeSet;

use bytes::Bytes;
use fleetline_state::{KeyKind, StateBatch};
use fleetline_types::Feature;
use serde_json::Value;

use super::Applied;
use super::registry::{EDGE_MODULES, WaitingMessages, check_ids};
use super::twins::refused;
use crate::command::moves::{MESSAGES_FORBIDDEN, MovedTwin, copy_conflict, moving_error, tickets_prefix};
use crate::command::{
    ARRIVING_REASON, Arrive, Condition, DeleteDevice, Depart, MovedIdentity, Op, Parcel, PatchTwin,
    PutDevice, Ticket,
};
use crate::document::PutDocument;
use crate::edge_scopes::scope_owner;
use crate::error::DeviceError;
use crate::rows::{Arrival, CommandRow, DeviceKey, DeviceSpec, TwinRow};
use crate::state::{DeviceState, Fail, missing};

impl DeviceState {
    pub(super) fn depart(&mut self, depart: &Depart, out: &mut StateBatch) -> Applied {
        let Depart { key, ticket, refuses_messages } = depart;
        self.check_move(key, ticket)?;
        let mut parcel = Parcel {
            device: key.device.clone(),
            identities: self.pack(key)?,
            refusal: String::new(),
            departure: self.generation(),
        };
        if !parcel.identities.is_empty() {
            let checked = if *refuses_messages && parcel.has_messages() {
                Err(MESSAGES_FORBIDDEN.to_owned())
            } else {
                // It must be able to arrive after a restore too, which can make it larger.
                let checked = parcel.check(&self.limits);
                checked
                    .and_then(|()| parcel.clone().after_restore().check(&self.limits))
                    .map_err(|error| error.to_string())
            };
            match checked {
                Ok(()) => {
                    let delete = DeleteDevice { key: key.clone(), condition: Condition::any() };
                    self.remove_device(&delete, WaitingMessages::Moved, out)?;
                }
                Err(refusal) => (parcel.identities, parcel.refusal) = (Vec::new(), refusal),
            }
        }
        self.use_ticket(ticket, &parcel, out)
    }

    /// The command's check has validated the parcel.
    pub(super) fn arrive(&mut self, arrive: &Arrive, out: &mut StateBatch) -> Applied {
        let Arrive { key: device, ticket, parcel } = arrive;
        self.check_move(device, ticket)?;
        self.check_modules(&device.device, parcel)?;
        self.check_copy(device, parcel)?;
        let departure = parcel.departure.clone();
        let mut arrival =
            Some(Box::new(Arrival { ticket: ticket.name.clone(), departure: departure.clone() }));
        let mut sequence = self.at;
        for moved in &parcel.identities {
            let key = DeviceKey::module(&device.device, &moved.module);
            let mut spec = moved.spec.clone();
            if spec.edge && parcel.device != device.device {
                spec.device_scope.clear();
            }
            // The first identity is the device.
            let twin = TwinRow { arrival: arrival.take(), ..portable(moved.twin.clone()) };
            if let Some(stored) = self.device(&key)? {
                let spec = merged_spec(&stored.spec, &spec);
                debug_assert!(
                    spec.disabled || !stored.spec.disabled,
                    "invariant: an arrival never enables an identity"
                );
                if spec != stored.spec {
                    self.change_device(stored, spec, out)?;
                }
                self.replace_copied_twin(&key, twin, out)?;
            } else {
                let put = PutDevice { key: key.clone(), ..PutDevice::default() };
                self.make_device(&put, spec, Some(twin), out)?;
            }
            self.adopt_commands(&key, &moved.messages, sequence, out)?;
            sequence += moved.messages.len() as u64;
        }
        self.use_ticket(
            ticket,
            &Parcel { device: device.device.clone(), departure, ..Parcel::default() },
            out,
        )
    }

    /// Refuses a change of an identity whose device is moving. The new hub still lets a caller create a copy of the device.
    pub(super) fn check_not_moving(&self, op: &Op) -> Result<(), Fail> {
        let (key, condition) = match op {
            Op::PutDevice(put) => (&put.key, put.condition.kind),
            Op::ImportDevice(import) => (&import.put.key, import.put.condition.kind),
            Op::DeleteDevice(delete) => (&delete.key, Condition::ANY),
            Op::SetUpdateToken(set) => (&set.key, Condition::ANY),
            _ => return Ok(()),
        };
        if !Feature::DeviceMoves.is_enabled_at(self.level)
            || self.device(&DeviceKey::device(&key.device))?.is_some()
        {
            return Ok(());
        }
        let creates = !key.is_module() && matches!(condition, Condition::ABSENT | Condition::UPSERT);
        match moving_error(&key.device, &self.documents(&tickets_prefix(&key.device), "", usize::MAX)?) {
            Some(DeviceError::Expected(_)) if creates => Ok(()),
            Some(error) => Err(error.into()),
            None => Ok(()),
        }
    }

    fn check_move(&self, key: &DeviceKey, ticket: &Ticket) -> Result<(), Fail> {
        check_ids(key)?;
        if key.is_module() {
            return Err(DeviceError::invalid("a module moves only with its device").into());
        }
        let unused = self.document(&ticket.name)?.filter(|row| row.value.is_empty());
        let (current, expected) = (unused.map_or(0, |row| row.version), ticket.version);
        if current == 0 || current != expected {
            return Err(DeviceError::Precondition { what: "version of the ticket", current, expected }.into());
        }
        Ok(())
    }

    /// A parcel may exceed the size of other documents.
    fn use_ticket(&mut self, ticket: &Ticket, parcel: &Parcel, out: &mut StateBatch) -> Applied {
        let (name, value) = (ticket.name.clone(), parcel.to_bytes());
        self.put_document(&PutDocument { name, value, condition: Condition::any(), delete: false }, out)
    }

    /// The device and its modules; nothing if the device doesn't exist.
    fn pack(&self, device: &DeviceKey) -> Result<Vec<MovedIdentity>, Fail> {
        let mut identities = Vec::new();
        for key in std::iter::once(device.clone()).chain(self.modules_of(&device.device)?) {
            let Some(row) = self.device(&key)? else { break };
            let twin = self.twin(&key)?.ok_or_else(|| missing(&key))?;
            // Earlier messages were sent to a deleted identity of the same name.
            let first_own = row.created_at().unwrap_or(0);
            identities.push(MovedIdentity {
                spec: DeviceSpec { device_scope: row.scope(), ..row.spec.clone() },
                twin: portable(twin),
                messages: self
                    .scan::<CommandRow>(KeyKind::Command, &key.numbered_prefix(), usize::MAX)?
                    .into_iter()
                    .map(|(_, message)| message)
                    .filter(|message| message.sequence >= first_own)
                    .collect(),
                module: key.module,
            });
        }
        Ok(identities)
    }

    /// Checks the IDs of the arriving modules, and that they fit beside the system modules.
    fn check_modules(&self, device: &str, parcel: &Parcel) -> Result<(), Fail> {
        let mut all: BTreeSet<DeviceKey> = BTreeSet::new();
        for moved in &parcel.identities {
            let key = DeviceKey::module(device, &moved.module);
            check_ids(&key)?;
            if key.is_module() {
                all.insert(key);
            } else if moved.spec.edge {
                all.extend(EDGE_MODULES.map(|module| DeviceKey::module(device, module)));
            }
        }
        let most = self.limits.modules_max;
        if all.len() > most {
            let text = format!("the device would have more than {most} modules");
            return Err(DeviceError::Limit(text).into());
        }
        Ok(())
    }

    /// Refuses an arrival that would destroy data of this hub, or give the device a module that it doesn't have.
    fn check_copy(&self, device: &DeviceKey, parcel: &Parcel) -> Result<(), Fail> {
        let modules = self.modules_of(&device.device)?;
        let mut has_own_data = false;
        for key in std::iter::once(device).chain(&modules) {
            has_own_data |= self.twin(key)?.is_some_and(|twin| twin.has_own_data());
        }
        let local: Vec<String> = modules.into_iter().map(|key| key.module).collect();
        let moved: Vec<String> = parcel.identities.iter().map(|moved| moved.module.clone()).collect();
        match copy_conflict(has_own_data, &local, &moved) {
            Some(reason) => Err(DeviceError::invalid(reason).into()),
            None => Ok(()),
        }
    }

    fn replace_copied_twin(
        &mut self,
        key: &DeviceKey,
        moved: TwinRow,
        out: &mut StateBatch,
    ) -> Result<(), Fail> {
        let old = self.twin(key)?.ok_or_else(|| missing(key))?;
        let (mut local, arriving_twin) = (MovedTwin::decode(&old)?, MovedTwin::decode(&moved)?);
        local.desired.version = local.desired.version.max(arriving_twin.desired.version);
        local.reported.version = local.reported.version.max(arriving_twin.reported.version);
        local
            .reported
            .replace(&arriving_twin.reported.document, self.now, &self.limits.reported, false)
            .map_err(refused)?;
        // The patch replaces this hub's desired properties, so that a connected device learns of the removals.
        let twin = TwinRow {
            desired: local.desired.encode().into(),
            reported: local.reported.encode().into(),
            version: old.version.max(moved.version),
            assignments: old.assignments.clone(),
            ..moved
        };
        let [tags, desired] = [arriving_twin.tags, arriving_twin.desired.document]
            .map(|document| Bytes::from(Value::Object(document).to_string()));
        let patch = PatchTwin { key: key.clone(), tags, desired, replace: true, condition: Condition::any() };
        self.write_patch(&patch, &old, twin, out).map(drop)
    }
}

/// A twin without the fields that have a meaning only in its own hub.
fn portable(twin: TwinRow) -> TwinRow {
    TwinRow { assignments: Vec::new(), recent: Vec::new(), arrival: None, copied_changes: 0, ..twin }
}

/// The fields of an identity that both hubs have. The live identity decides, so an older copy can't undo a revocation.
fn merged_spec(stored: &DeviceSpec, moved: &DeviceSpec) -> DeviceSpec {
    let mut spec = moved.clone();
    let disabled = [stored, moved].into_iter().filter(|spec| spec.disabled);
    if let Some(disabled) = disabled.min_by_key(|spec| spec.status_reason == ARRIVING_REASON) {
        (spec.disabled, spec.status_reason) = (true, disabled.status_reason.clone());
    }
    // An export has no token, so this hub's token is not part of a copy.
    if spec.update_token_hash.is_empty() {
        spec.update_token_hash.clone_from(&stored.update_token_hash);
    }
    // A gateway can have another scope in each hub. The devices of this hub refer to the scope that it has here.
    let gateways = |spec: &DeviceSpec| -> Vec<String> {
        spec.parents().iter().map(|scope| scope_owner(scope).unwrap_or(scope).to_owned()).collect()
    };
    if gateways(&spec) == gateways(stored) {
        spec.parent_scopes = stored.parents();
    }
    if spec.edge && stored.edge {
        spec.device_scope.clone_from(&stored.device_scope);
    } else if !spec.edge
        && !spec.device_scope.is_empty()
        && let [parent] = &spec.parent_scopes[..]
    {
        spec.device_scope.clone_from(parent);
    }
    spec
}
