//! The identity registry: creates, updates and deletes identities, each by compare-and-set on the etag (P10). A
//! change that revokes access raises a fence (P11).

use bytes::Bytes;
use fleetline_iothub::names::{check_device_id, check_module_id};
use fleetline_state::{KeyKind, StateBatch, StateError};
use fleetline_twins::Section;
use fleetline_types::cause::STATUS_DISABLED_BY_RECOVERY;
use fleetline_types::{Feature, mutant};
use serde_json::{Value, json};

use super::Applied;
use super::edge_gateways::GatewayRules;
use super::events::EventKind;
use super::twins::twin_body;
use crate::command::{ARRIVING_REASON, Condition, DeleteDevice, DeviceReply, PutDevice, SetUpdateToken};
use crate::error::DeviceError;
use crate::identity_etags::EtagRules;
use crate::rows::{AuthKind, AuthRow, CommandRow, DeviceKey, DeviceRow, DeviceSpec, TwinRow, UploadRow};
use crate::state::{DeviceState, Fail, missing};

/// Modules that every edge device has from the start.
pub const EDGE_MODULES: [&str; 2] = ["$edgeAgent", "$edgeHub"];

/// The fate of the cloud-to-device messages of an identity that is removed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WaitingMessages {
    Purged,
    /// They move with their device, and get their only outcome in its new hub.
    Moved,
}

impl DeviceState {
    pub(super) fn put_device(&mut self, put: &PutDevice, out: &mut StateBatch) -> Applied {
        self.put_device_with(put, None, out)
    }

    /// A new identity gets `twin`, or else the twin that `put` describes.
    pub(super) fn put_device_with(
        &mut self,
        put: &PutDevice,
        twin: Option<TwinRow>,
        out: &mut StateBatch,
    ) -> Applied {
        let key = &put.key;
        check_ids(key)?;
        if put.auth_version != 0 {
            self.authorize(&DeviceKey::device(&key.device), put.auth_version)?;
        }
        let old = self.device(key)?;
        let mut etag = 0;
        match (&old, put.condition.kind) {
            (None, _) if is_hub_module(key) => return Err(DeviceError::HubModule(key.text()).into()),
            (None, Condition::ABSENT | Condition::UPSERT) => {}
            (None, _) => return Err(missing(key).into()),
            (Some(_), Condition::ABSENT) => {
                return Err(if key.is_module() {
                    DeviceError::ModuleExists(key.text())
                } else {
                    DeviceError::Exists(key.text())
                }
                .into());
            }
            (Some(row), _) => etag = EtagRules::at(self.level).check(&put.condition, row, &self.lost)?,
        }
        let mut spec = old.as_ref().map_or_else(|| put.spec.clone(), |row| put.spec_after(&row.spec));
        fill_keys(&mut spec.auth, old.as_ref().map(|row| &row.spec.auth), put)?;
        let created = old.is_none();
        let row = match old {
            Some(old) => {
                let is_arriving = [&old.spec, &spec].iter().all(|spec| spec.status_reason == ARRIVING_REASON);
                if is_arriving && !put.keeps_status && Feature::DeviceMoves.is_enabled_at(self.level) {
                    spec.status_reason.clear();
                }
                // After lost entries, nobody knows whether a conditional change was accepted. So it must not grant access.
                let is_unsure = self.lost.any() && put.condition.kind != Condition::UPSERT;
                // The ETag of a lost successor shows that this identity was deleted, so its credentials must not work.
                let was_deleted = etag != old.etag && !self.lost.explain_counter(old.etag, etag);
                let grants = is_unsure
                    && !spec.disabled
                    && (old.spec.disabled
                        || was_deleted
                        || spec.auth != old.spec.auth
                        || GatewayRules::at(self.level).has_scope_only_with(&old, &spec, &old.spec));
                // Only the operator enables such a device again, because the log's later changes assumed another history.
                let is_held = self.lost.any() && old.spec.status_reason == STATUS_DISABLED_BY_RECOVERY;
                if grants || is_held {
                    spec.disabled = true;
                    STATUS_DISABLED_BY_RECOVERY.clone_into(&mut spec.status_reason);
                }
                self.change_device(DeviceRow { etag, ..old }, spec, out)?
            }
            None => {
                spec.update_token_hash.clear();
                self.make_device(put, spec, twin, out)?
            }
        };
        Ok(DeviceReply { device: Some(row), created, ..DeviceReply::default() })
    }

    /// Sessions never use such a token, so none of them ends.
    pub(super) fn set_update_token(&mut self, set: &SetUpdateToken, out: &mut StateBatch) -> Applied {
        let old = self.existing(&set.key)?;
        if old.spec.update_token_hash != set.hash[..] {
            let mut row = DeviceRow { etag: old.etag + 1, ..old.clone() };
            row.spec.update_token_hash = set.hash.to_vec();
            if !old.spec.update_token_hash.is_empty() {
                row.auth_version = self.at;
            }
            self.put_identity(&set.key, Some(&old), Some(&row), out);
        }
        Ok(DeviceReply::default())
    }

    pub(super) fn change_device(
        &mut self,
        old: DeviceRow,
        spec: DeviceSpec,
        out: &mut StateBatch,
    ) -> Result<DeviceRow, Fail> {
        let key = old.key.clone();
        let status = spec.disabled != old.spec.disabled;
        let proof = spec.auth != old.spec.auth;
        let row = DeviceRow {
            etag: old.etag + 1,
            status_changed_ms: if status { self.now } else { old.status_changed_ms },
            auth_version: if status || proof { self.at } else { old.auth_version },
            spec,
            ..old.clone()
        };
        if !key.is_module() && status {
            let disabled = row.spec.disabled;
            self.change_head(|head| {
                if disabled { head.disabled += 1 } else { head.disabled = head.disabled.saturating_sub(1) }
            });
        }
        self.put_identity(&key, Some(&old), Some(&row), out);
        if ((status && row.spec.disabled) || proof) && !mutant("a disabled device isn't fenced") {
            if row.spec.disabled {
                self.fence(&key, true, out)?;
            } else {
                self.fence_removed_credentials(&key, &old.spec.auth, &row.spec.auth, out)?;
            }
        }
        self.fence_gateway_sessions(&old, &row, out)?;
        if row.spec.edge != old.spec.edge && !key.is_module() {
            self.change_edge(&row, out)?;
        }
        Ok(row)
    }

    /// A device has become an edge device, or is no longer one. Configurations can target this capability, so from feature
    /// level 3 on the change always emits an event.
    fn change_edge(&mut self, row: &DeviceRow, out: &mut StateBatch) -> Result<(), Fail> {
        let events = self.head.outbox_next;
        if row.spec.edge {
            self.make_edge_modules(&row.key.device, out)?;
        }
        if self.has_fleet_level() && self.head.outbox_next == events {
            let version = self.twin(&row.key)?.map_or(0, |twin| twin.shown_version());
            let body = json!({ "version": version, "capabilities": { "iotEdge": row.spec.edge } });
            self.emit_about(&row.key, &EventKind::twin("updateTwin"), &body, out);
        }
        Ok(())
    }

    pub(super) fn make_device(
        &mut self,
        put: &PutDevice,
        spec: DeviceSpec,
        twin: Option<TwinRow>,
        out: &mut StateBatch,
    ) -> Result<DeviceRow, Fail> {
        let key = put.key.clone();
        if key.is_module() {
            self.existing(&DeviceKey::device(&key.device))?;
            let most = self.limits.modules_max;
            if self.modules_of(&key.device)?.len() >= most {
                return Err(DeviceError::Limit(format!("a device has at most {most} modules")).into());
            }
        }
        let twin = twin.map_or_else(|| self.new_twin(&put.tags, &put.desired), Ok)?;
        let body = self.lifecycle_body(&key, &twin, &spec)?;
        let row = DeviceRow {
            key: key.clone(),
            generation: self.generation(),
            etag: EtagRules::at(self.level).first(&self.head, self.now),
            status_changed_ms: 0,
            auth_version: self.at,
            created_ms: self.now,
            spec,
        };
        self.put_identity(&key, None, Some(&row), out);
        self.put_twin(&key, None, Some(&twin), out)?;
        if !key.is_module() {
            let disabled = u64::from(row.spec.disabled);
            self.change_head(|head| {
                head.devices += 1;
                head.disabled += disabled;
            });
        }
        self.emit_about(&key, &EventKind::lifecycle("createDeviceIdentity"), &body, out);
        if row.spec.edge && !key.is_module() {
            self.make_edge_modules(&key.device, out)?;
        }
        Ok(row)
    }

    /// The body of the event for a created or deleted identity.
    fn lifecycle_body(&self, key: &DeviceKey, twin: &TwinRow, spec: &DeviceSpec) -> Result<Value, Fail> {
        let mut body = twin_body(key, twin)?;
        if Feature::LifecycleStatus.is_enabled_at(self.level) && !key.is_module() {
            body["status"] = json!(if spec.disabled { "disabled" } else { "enabled" });
        }
        Ok(body)
    }

    /// Creates the missing system modules of an edge device.
    fn make_edge_modules(&mut self, device: &str, out: &mut StateBatch) -> Result<(), Fail> {
        for module in EDGE_MODULES {
            let key = DeviceKey::module(device, module);
            if self.device(&key)?.is_none() {
                self.make_edge_module(key, out)?;
            }
        }
        Ok(())
    }

    fn make_edge_module(&mut self, key: DeviceKey, out: &mut StateBatch) -> Result<(), Fail> {
        let auth = AuthRow { kind: AuthKind::None as i32, ..AuthRow::default() };
        let row = DeviceRow {
            key: key.clone(),
            generation: self.generation(),
            etag: EtagRules::at(self.level).first(&self.head, self.now),
            status_changed_ms: 0,
            auth_version: self.at,
            created_ms: self.now,
            spec: DeviceSpec { auth, managed_by: "iotEdge".to_owned(), ..DeviceSpec::default() },
        };
        let twin = self.new_twin(&Bytes::new(), &Bytes::new())?;
        self.put_identity(&key, None, Some(&row), out);
        self.put_twin(&key, None, Some(&twin), out)?;
        if self.has_fleet_level() {
            self.emit_about(
                &key,
                &EventKind::lifecycle("createDeviceIdentity"),
                &twin_body(&key, &twin)?,
                out,
            );
        }
        Ok(())
    }

    pub(super) fn delete_device(&mut self, delete: &DeleteDevice, out: &mut StateBatch) -> Applied {
        self.remove_device(delete, WaitingMessages::Purged, out)
    }

    pub(super) fn remove_device(
        &mut self,
        delete: &DeleteDevice,
        messages: WaitingMessages,
        out: &mut StateBatch,
    ) -> Applied {
        let key = &delete.key;
        let row = self.existing(key)?;
        if is_hub_module(key) {
            return Err(DeviceError::HubModule(key.text()).into());
        }
        let etag = EtagRules::at(self.level).check(&delete.condition, &row, &self.lost)?;
        if etag != row.etag {
            // After lost entries, nobody knows whether this deletion was accepted. Disabling is safe in both cases.
            let spec = DeviceSpec {
                disabled: true,
                status_reason: STATUS_DISABLED_BY_RECOVERY.to_owned(),
                ..row.spec.clone()
            };
            self.change_device(row, spec, out)?;
            return Ok(DeviceReply::default());
        }
        let body = self.lifecycle_body(key, &self.twin(key)?.ok_or_else(|| missing(key))?, &row.spec)?;
        self.revoke_gateway(&row, out)?;
        // Fence before deleting the rows, because the fence ends only the sessions that it finds.
        self.fence(key, true, out)?;
        let modules = if key.is_module() { Vec::new() } else { self.modules_of(&key.device)? };
        for identity in modules.iter().chain([key]) {
            if messages == WaitingMessages::Purged {
                self.purge_before_deletion(identity, out)?;
            }
            self.delete_rows(identity, out)?;
        }
        if !key.is_module() {
            self.change_head(|head| {
                head.devices = head.devices.saturating_sub(1);
                head.disabled = head.disabled.saturating_sub(u64::from(row.spec.disabled));
            });
        }
        self.emit_about(key, &EventKind::lifecycle("deleteDeviceIdentity"), &body, out);
        Ok(DeviceReply::default())
    }

    fn delete_rows(&mut self, key: &DeviceKey, out: &mut StateBatch) -> Result<(), StateError> {
        let (identity, twin) = (self.device(key)?, self.twin(key)?);
        if let Some(identity) = &identity
            && let Some(etag) = EtagRules::at(self.level).retired(&self.head, identity)
        {
            self.change_head(|head| head.deleted_etag = etag);
        }
        self.put_identity(key, identity.as_ref(), None, out);
        self.put_twin(key, twin.as_ref(), None, out)?;
        if let Some(twin) = &twin {
            self.keep_verdicts(twin, out)?;
        }
        for kind in [KeyKind::Session, KeyKind::CommandQueue] {
            self.delete(out, kind, key.row_key());
        }
        if Feature::DeviceActivity.is_enabled_at(self.level) {
            self.delete(out, KeyKind::Activity, key.row_key());
        }
        let most = self.queue_window();
        for (row_key, _) in self.scan::<CommandRow>(KeyKind::Command, &key.numbered_prefix(), most)? {
            self.delete(out, KeyKind::Command, row_key);
        }
        self.expiries.forget(&key.numbered_prefix());
        for (row_key, _) in self.scan::<UploadRow>(KeyKind::Upload, &key.numbered_prefix(), usize::MAX)? {
            self.delete(out, KeyKind::Upload, row_key);
        }
        if self.head.feedback > 0 && !Feature::CommandWithdrawal.is_enabled_at(self.level) {
            self.delete_feedback(key, out)?;
        }
        Ok(())
    }

    pub(crate) fn modules_of(&self, device: &str) -> Result<Vec<DeviceKey>, StateError> {
        let prefix = [device.as_bytes(), &[0]].concat();
        let rows = self.scan::<DeviceRow>(KeyKind::Device, &prefix, usize::MAX)?;
        Ok(rows.into_iter().map(|(_, row)| row.key).collect())
    }

    fn new_twin(&self, tags: &Bytes, desired: &Bytes) -> Result<TwinRow, DeviceError> {
        let tags = self.tags_after(b"{}", tags, true)?;
        let mut section = Section::new(self.now);
        if !desired.is_empty() {
            self.change_desired(&mut section, desired, true)?;
        }
        Ok(TwinRow {
            tags,
            desired: section.encode().into(),
            reported: Section::new(self.now).encode().into(),
            version: 1,
            ..TwinRow::default()
        })
    }

    /// The time makes the id readable, and the entry's index makes it unique.
    pub(super) fn generation(&self) -> String {
        format!("{}{:05}", self.now, self.at)
    }
}

/// Whether this is a system module, which is created and deleted with its device.
pub(crate) fn is_hub_module(key: &DeviceKey) -> bool {
    EDGE_MODULES.contains(&key.module.as_str())
}

pub(super) fn check_ids(key: &DeviceKey) -> Result<(), DeviceError> {
    check_device_id(&key.device).map_err(|error| DeviceError::invalid(error.to_string()))?;
    if key.is_module() && !is_hub_module(key) {
        check_module_id(&key.module).map_err(|error| DeviceError::invalid(error.to_string()))
    } else {
        Ok(())
    }
}

/// An empty symmetric key keeps the stored key. A new identity gets generated keys.
fn fill_keys(auth: &mut AuthRow, old: Option<&AuthRow>, put: &PutDevice) -> Result<(), DeviceError> {
    if AuthKind::try_from(auth.kind).is_err() {
        return Err(DeviceError::invalid(format!("authentication of kind {}", auth.kind)));
    }
    if auth.kind != AuthKind::Sas as i32 {
        (auth.primary_key, auth.secondary_key) = (String::new(), String::new());
        return Ok(());
    }
    let old = old.filter(|old| old.kind == AuthKind::Sas as i32);
    let keep = |given: &mut String, kept: Option<&String>, drawn: &String| {
        if given.is_empty() {
            given.clone_from(kept.filter(|kept| !kept.is_empty()).unwrap_or(drawn));
        }
    };
    keep(&mut auth.primary_key, old.map(|old| &old.primary_key), &put.new_primary_key);
    keep(&mut auth.secondary_key, old.map(|old| &old.secondary_key), &put.new_secondary_key);
    (auth.primary_thumbprint, auth.secondary_thumbprint) = (String::new(), String::new());
    Ok(())
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;

    /// The size of an identity's row, as `docs/reference/deployment.md` states it.
    #[test]
    fn a_row_is_small() {
        let key = DeviceKey::device("sensor-000001");
        let auth =
            AuthRow { primary_key: "k".repeat(44), secondary_key: "k".repeat(44), ..AuthRow::default() };
        let spec = DeviceSpec { auth, ..DeviceSpec::default() };
        let row =
            DeviceRow { key, spec, generation: "17000000000000001".into(), etag: 1, ..DeviceRow::default() };
        assert!(row.encoded_len() < 200, "{}", row.encoded_len());
    }
}
