//! Fences. A fence invalidates an identity's earlier sessions and its uncommitted telemetry.
//!
//! Fences are numbered. Each batch from a gateway carries the number of the last fence that the gateway has applied.
//! A batch with the current number is accepted without inspection. For an older number, apply reads the batch's
//! device table and refuses the whole batch if it names a device that was fenced since. The gateway then fetches the
//! new fences, drops the affected records and resends the rest. A new connection or the disabling of a device
//! therefore never waits for an unreachable gateway.
//!
//! Fences are stored as a list, and each device's latest fence also has its own row. From feature level 2 on, that
//! row is deleted when the fence leaves the list, so there are never more such rows than listed fences. A batch whose
//! number is older than the whole list is always refused.
//!
//! An IoT Edge gateway also holds sessions in other partitions. A [`Revocation`] is recorded to have those fenced.

use std::collections::BTreeSet;

use bytes::Bytes;
use fleetline_batch::BatchReader;
use fleetline_state::{KeyKind, StateBatch, StateError};
use fleetline_types::{Feature, mutant, situation};
use prost::Message;

use super::edge_gateways::GatewayRules;
use crate::credential_slots::slot_after;
use crate::edge_gateways::Revocation;
use crate::effect::{Effect, Wake};
use crate::fence_numbers::{missed, next};
use crate::rows::{
    AuthRow, DeviceHead, DeviceKey, DeviceRow, DisconnectReason, DocumentRow, FenceRow, SessionRow,
};
use crate::state::{DeviceState, decode};

impl DeviceState {
    /// Fences an identity: ends its session and its modules' sessions, and notifies their gateways. Batches from
    /// gateways that have not seen the fence are inspected from now on.
    pub(crate) fn fence(
        &mut self,
        key: &DeviceKey,
        with_modules: bool,
        out: &mut StateBatch,
    ) -> Result<(), StateError> {
        self.fence_except(key, with_modules, Vec::new(), DisconnectReason::Revoked, out)
    }

    /// Fences an identity whose credentials have changed, and its modules. Sessions whose credential is still valid continue.
    /// The fence is needed even if all of them do, because HTTP requests and closed connections may have records in flight.
    pub(super) fn fence_removed_credentials(
        &mut self,
        key: &DeviceKey,
        old: &AuthRow,
        new: &AuthRow,
        out: &mut StateBatch,
    ) -> Result<(), StateError> {
        let modules = if key.is_module() { Vec::new() } else { self.modules_of(&key.device)? };
        let mut spared = Vec::new();
        for identity in std::iter::once(key).chain(&modules) {
            if let Some(session) = self.session(identity)?.filter(|session| session.connected)
                && let Some(slot) = slot_after(session.credential(), identity == key, old, new)
            {
                spared.push(session.epoch);
                let session = SessionRow { credential: slot as i32, ..session };
                self.put(out, KeyKind::Session, identity.row_key(), &session);
            }
        }
        self.fence_except(key, true, spared, DisconnectReason::Revoked, out)
    }

    /// Ends the sessions that IoT Edge gateways may no longer hold after an identity has changed from `old` to `new`.
    pub(super) fn fence_gateway_sessions(
        &mut self,
        old: &DeviceRow,
        new: &DeviceRow,
        out: &mut StateBatch,
    ) -> Result<(), StateError> {
        let rules = GatewayRules::at(self.level);
        if rules.revokes_gateway(old, new) {
            if !new.key.is_module() {
                self.revoke_gateway(old, out)?;
            } else if let Some(device) = self.device(&DeviceKey::device(&new.key.device))? {
                self.revoke_gateway(&device, out)?;
            }
        }
        if rules.changes_scopes(old, new) {
            self.fence_outside_scope(new, out)?;
        }
        Ok(())
    }

    /// Records a revocation if `device` could open sessions until now. The limit of documents doesn't apply, because a
    /// revocation must not fail.
    pub(super) fn revoke_gateway(
        &mut self,
        device: &DeviceRow,
        out: &mut StateBatch,
    ) -> Result<(), StateError> {
        let Some(scope) = GatewayRules::at(self.level).usable_scope(device) else { return Ok(()) };
        let name = Revocation::name(&device.key.device);
        let mut revocation: Revocation = match self.document(&name)? {
            Some(row) => decode(KeyKind::Document, &row.value)?,
            None => {
                self.change_head(|head| head.documents += 1);
                Revocation::default()
            }
        };
        if !revocation.scopes.contains(&scope) {
            revocation.scopes.push(scope);
        }
        let row =
            DocumentRow { version: self.at, value: revocation.encode_to_vec().into(), changed_ms: self.now };
        self.put(out, KeyKind::Document, name.into_bytes(), &row);
        Ok(())
    }

    /// Fences the sessions of a device and its modules that a gateway holds, if the device is no longer in its scope.
    fn fence_outside_scope(&mut self, device: &DeviceRow, out: &mut StateBatch) -> Result<(), StateError> {
        for key in std::iter::once(device.key.clone()).chain(self.modules_of(&device.key.device)?) {
            let grant =
                self.session(&key)?.filter(|session| session.connected).and_then(|session| session.gateway);
            if grant.is_some_and(|grant| !device.is_in_scope(&grant.scope)) {
                self.fence(&key, false, out)?;
            }
        }
        Ok(())
    }

    /// Raises a fence that ends all sessions except those with the epochs `spared`.
    fn fence_except(
        &mut self,
        key: &DeviceKey,
        with_modules: bool,
        spared: Vec<u64>,
        reason: DisconnectReason,
        out: &mut StateBatch,
    ) -> Result<(), StateError> {
        // A module has no modules of its own, and its sibling modules are not affected.
        let with_modules = with_modules && !key.is_module();
        self.record_fence(key, with_modules, spared.clone(), out)?;
        let mut fenced: BTreeSet<DeviceKey> = BTreeSet::from([key.clone()]);
        if with_modules {
            fenced.extend(self.modules_of(&key.device)?);
        }
        for key in fenced {
            let ends = |session: &SessionRow| session.connected && !spared.contains(&session.epoch);
            if let Some(session) = self.session(&key)?.filter(ends) {
                self.end_session(&key, session, reason, out);
            }
        }
        Ok(())
    }

    /// Adds a fence to the list. The caller must end the sessions that it applies to.
    pub(super) fn record_fence(
        &mut self,
        key: &DeviceKey,
        with_modules: bool,
        spared: Vec<u64>,
        out: &mut StateBatch,
    ) -> Result<(), StateError> {
        let number = next(self.head.fence);
        let row = FenceRow { key: key.clone(), with_modules, index: self.at, number, spared };
        self.put(out, KeyKind::FenceLog, number.to_be_bytes().to_vec(), &row);
        // The row is keyed by device, because batches name devices and not modules.
        self.put(out, KeyKind::Fence, key.device.as_bytes().to_vec(), &row);
        let oldest = self.head.fence_oldest.max(2);
        let forget = missed(oldest, number) >= self.limits.fences_kept;
        if forget {
            situation("the oldest fence is forgotten");
            self.forget_fence(oldest, out)?;
        }
        self.change_head(|head| {
            head.fence = number;
            head.fence_oldest = if forget { next(oldest) } else { oldest };
        });
        Ok(())
    }

    /// Removes a fence from the list. Also deletes its device's row, unless that row holds a later fence.
    fn forget_fence(&mut self, number: u32, out: &mut StateBatch) -> Result<(), StateError> {
        let key = number.to_be_bytes();
        let listed: Option<FenceRow> = self.row(KeyKind::FenceLog, &key)?;
        self.delete(out, KeyKind::FenceLog, key.to_vec());
        if let Some(FenceRow { key: DeviceKey { device, .. }, .. }) =
            listed.filter(|_| self.limits.forgets_fences)
        {
            let last: Option<FenceRow> = self.row(KeyKind::Fence, device.as_bytes())?;
            if last.is_some_and(|last| last.number == number) {
                self.delete(out, KeyKind::Fence, device.into_bytes());
            }
        }
        Ok(())
    }

    /// Ends the connected session of a fenced identity. Its will isn't published, because the identity may no longer
    /// send. In a takeover, `open_session` has already published the will.
    pub(super) fn end_session(
        &mut self,
        key: &DeviceKey,
        session: SessionRow,
        reason: DisconnectReason,
        out: &mut StateBatch,
    ) {
        situation("a fence ends a connection");
        let place = session.place.clone();
        let epoch = session.epoch;
        self.effects.push(Effect::Wake { place, key: key.clone(), epoch, wake: Wake::Fenced });
        let subscriptions = if session.clean { Vec::new() } else { session.subscriptions.clone() };
        let ended = SessionRow {
            connected: false,
            epoch: self.at,
            changed_ms: self.now,
            will: None,
            subscriptions,
            reason: if Feature::DeviceActivity.is_enabled_at(self.level) { reason as i32 } else { 0 },
            ..session
        };
        self.put(out, KeyKind::Session, key.row_key(), &ended);
        self.count_connected(key, false);
        self.emit_connection(key, &ended, out);
    }

    pub(crate) fn count_connected(&mut self, key: &DeviceKey, more: bool) {
        if !key.is_module() {
            self.change_head(|head| {
                if more { head.connected += 1 } else { head.connected = head.connected.saturating_sub(1) }
            });
        }
    }

    /// Whether a batch may be stored. `fence` is the batch's fence number, or 0 if the batch is not from a gateway.
    ///
    /// # Errors
    /// When rows can't be read.
    pub fn batch_passes(&self, fence: u32, batch: &Bytes) -> Result<bool, StateError> {
        let DeviceHead { fence: last, fence_oldest: oldest, .. } = self.head;
        let forgets = self.limits.forgets_fences;
        let behind = |number: u32| if forgets { missed(fence, number) } else { number.saturating_sub(fence) };
        if fence == 0 || behind(last) == 0 {
            return Ok(true);
        }
        if forgets && behind(last) > missed(oldest, last) + 1 {
            situation("a batch is older than all fences that are known");
            return Ok(false);
        }
        let Ok(reader) = BatchReader::new(batch.clone()) else {
            // A leader never proposes such a batch. The stream refuses it and reports the reason.
            return Ok(true);
        };
        // Release 0.3.0 can't read such a batch, and replicas must agree. Its keys are MQTT topics, which have no fences.
        if reader.longest_key() > fleetline_batch::limits::DEVICE_ID_BYTES_MAX {
            return Ok(true);
        }
        for device in reader.devices() {
            let last: Option<FenceRow> = self.row(KeyKind::Fence, device)?;
            if last.is_some_and(|row| behind(row.number) > 0)
                && !mutant("batches aren't looked into for fenced devices")
            {
                situation("a batch holds a device that was fenced meanwhile");
                return Ok(false);
            }
        }
        Ok(true)
    }
}
