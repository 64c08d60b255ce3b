//! Puts a device's identity into the chosen hub, and takes it out of its previous hub.
//!
//! Between Fleetline hubs, `handover` moves all data of a device. Any other move uses Azure's service API, and has five steps,
//! each of which can be repeated:
//! 1. Note the move in the registration record.
//! 2. Create the identity in the new hub, disabled.
//! 3. Delete the identity from the old hub, unless its twin has changed since it was copied. See `delete_old`.
//! 4. Enable the identity in the new hub.
//! 5. Note the result in the record.
//!
//! So at most one hub lets the device in, wherever a move stops. The device's next registration finishes the move, on any
//! node. Steps 3 and 4 are conditional on an ETag, and are sent only if the record hasn't changed since step 1. If the
//! hubs support handovers by then, and the old hub still has the device, the move continues as a handover.

use std::sync::Arc;

use fleetline_access::audit::Outcome;
use fleetline_devices::{ARRIVING_REASON, copy_conflict};
use fleetline_dps::DpsError;
use fleetline_dps::enrollment::InitialTwin;
use fleetline_dps::registration::{Operation, RegistrationState, Substatus};
use fleetline_hub::devices::identities::{auth_row, authentication};
use fleetline_hub::provisioning::Registrant;
use fleetline_hub::settings::HubSettings;
use fleetline_iothub::model::{
    Capabilities, DeviceStatus, ExportImportDevice, ExportImportProperties, ImportMode,
};
use fleetline_settings::definitions::linked_hubs::LINKED_HUBS;
use serde_json::value::to_raw_value;

use super::policy::Hub;
use super::registry::Registry;
use super::steps::{Step, StepKind, UPDATE, is_offer};
use super::{cannot_move, conflict, fence, handover};
use crate::Provisioning;
use crate::assignment::{after_reset, count, device_id};
use crate::attestation::Attested;
use crate::documents::{Handover, Move, Place, RECORDS, Record};
use crate::errors::dps_error;

/// One attempt to register a device.
pub(super) struct Placement<'a> {
    service: &'a Provisioning,
    settings: &'a HubSettings,
    device: &'a Registrant,
    attested: &'a Attested,
    pub(super) operation_id: String,
    /// The record as this attempt has last read or written it.
    pub(super) record: Record,
    version: u64,
    /// Whether this attempt has finished a handover to another hub.
    has_moved: bool,
}

impl<'a> Placement<'a> {
    pub(super) async fn begin(
        service: &'a Provisioning,
        settings: &'a HubSettings,
        device: &'a Registrant,
        attested: &'a Attested,
    ) -> Result<Placement<'a>, DpsError> {
        let (operation_id, record) = (service.unique_id(), Record::default());
        let mut placement = Placement {
            service,
            settings,
            device,
            attested,
            operation_id,
            record,
            version: 0,
            has_moved: false,
        };
        placement.read().await?;
        Ok(placement)
    }

    async fn read(&mut self) -> Result<(), DpsError> {
        let registration_id = &self.device.address.registration_id;
        let (partition, key) = self.service.locate(registration_id);
        let stored = RECORDS.get(&*self.service.devices, partition, &key).await.map_err(dps_error)?;
        (self.record, self.version) = (stored.value.unwrap_or_default(), stored.version);
        self.record.state.registration_id.clone_from(registration_id);
        // The record may be newer than the settings of this attempt.
        self.service.learn_hubs_of(&self.record).await.map_err(dps_error)?;
        let current = self.service.devices.settings();
        if current.get(&LINKED_HUBS).hubs == self.settings.get(&LINKED_HUBS).hubs {
            Ok(())
        } else {
            Err(conflict())
        }
    }

    /// The hub of the device's last registration, if the device has registered and that hub is still known.
    pub(super) fn current_hub(&self) -> Option<Hub<'a>> {
        Hub::named(self.settings, self.record.state.assigned_hub.as_deref()?)
    }

    /// Finishes the move that an earlier attempt has begun, if there is one. A move to a hub that is no longer linked is dropped.
    pub(super) async fn resume(&mut self) -> Result<(), DpsError> {
        match self.record.moving.clone() {
            Some(plan) if plan.handover.is_some() => self.hand_over(&plan.to.device_id).await,
            Some(plan) if self.hub_of(&plan.to).is_some() => self.carry_out(plan).await.map(drop),
            _ => self.abandon().await,
        }
    }

    /// Makes `hub` the device's hub. `given_twin` replaces both the enrollment's initial twin and a migrated twin.
    pub(super) async fn place(
        &mut self,
        hub: Hub<'a>,
        given_twin: Option<InitialTwin>,
    ) -> Result<Operation, DpsError> {
        let enrollment = &self.attested.enrollment;
        // A device without a registration can move although its policy keeps the hub, and then keeps its data too.
        let migrates = given_twin.is_none() && !enrollment.reprovision_policy.resets_twin();
        let twin = given_twin.or_else(|| enrollment.initial_twin.clone()).unwrap_or_default();
        let to = place_in(hub, device_id(self.attested, Some(&self.record.state)));
        // A device without a record may have an identity here, for example from an import.
        let current = self.current_hub().unwrap_or(Hub::This);
        let from = place_in(current, self.record.state.device_id.as_deref().unwrap_or(&to.device_id));
        if current == hub
            && let Some(identity) = self.registry(hub).identity(&to.device_id).await?
            && !is_arriving(&identity)
        {
            return self.refresh(hub, identity, &twin).await;
        }
        self.carry_out(Move { from: (current != hub).then_some(from), to, twin, migrates, handover: None })
            .await
    }

    /// Finishes the handover in the record.
    async fn hand_over(&mut self, device_id: &str) -> Result<(), DpsError> {
        let before = self.record.state.assigned_hub.clone();
        let work = self.service.finish_handover(&self.device.address.registration_id);
        self.audited("move device", device_id, work).await?;
        self.read().await?;
        self.has_moved = self.record.state.assigned_hub != before;
        // Another attempt may have begun the next move already.
        if self.record.moving.is_some() { Err(conflict()) } else { Ok(()) }
    }

    async fn move_by_handover(&mut self, hub: Hub<'a>, plan: Move) -> Result<Operation, DpsError> {
        let device_id = plan.to.device_id.clone();
        let handover = Some(Handover { id: self.operation_id.clone(), tickets: None });
        let moving = Some(Move { twin: InitialTwin::default(), handover, ..plan });
        self.store(Record { moving, ..self.record.clone() }).await?;
        self.hand_over(&device_id).await?;
        let identity = self.registry(hub).identity(&device_id).await?;
        let identity = identity.filter(|_| self.current_hub() == Some(hub)).ok_or_else(conflict)?;
        self.refresh(hub, identity, &InitialTwin::default()).await
    }

    /// Brings an identity that stays in its hub in line with the enrollment.
    async fn refresh(
        &mut self,
        hub: Hub<'a>,
        identity: ExportImportDevice,
        twin: &InitialTwin,
    ) -> Result<Operation, DpsError> {
        let device_id = identity.id.clone();
        if is_locked_out(&identity) {
            return Ok(self.disabled(&device_id));
        }
        let registry = self.registry(hub);
        let update = self.update_of(identity, false);
        let mut reset = None;
        if self.attested.enrollment.reprovision_policy.resets_twin() {
            let current = registry.twin(&device_id).await?.content;
            reset = Some(after_reset(twin, &current.properties.desired)).filter(|wanted| *wanted != current);
        }
        let resets = reset.is_some();
        let state = self.state_in(hub, &device_id);
        if update.is_none() && !resets && state == self.record.state {
            count(self.device, if self.has_moved { "moved" } else { "unchanged" });
            return Ok(Operation::new(self.record.operation_id.clone(), state));
        }
        if let Some(update) = update {
            self.audited("register device", &device_id, registry.apply(update)).await?;
        }
        if let Some(twin) = &reset {
            registry.replace_twin(&device_id, twin, None).await?;
        }
        let (substatus, outcome) = match (resets, self.has_moved) {
            (true, _) => (Substatus::DeviceDataReset, "updated"),
            (false, true) => (Substatus::DeviceDataMigrated, "moved"),
            (false, false) => (Substatus::InitialAssignment, "updated"),
        };
        self.finish(state, substatus, outcome).await
    }

    async fn carry_out(&mut self, mut plan: Move) -> Result<Operation, DpsError> {
        let hub = self.hub_of(&plan.to).ok_or_else(conflict)?;
        let target = self.registry(hub);
        if !self.settings.get(&LINKED_HUBS).hubs.is_empty() {
            fence::raise(&*self.service.devices, &plan.to.device_id).await.map_err(dps_error)?;
        }
        let mut old = None;
        if let Some(from) = &plan.from
            && let Some(source) = self.hub_of(from).map(|hub| self.registry(hub))
        {
            old = source.identity(&from.device_id).await?.map(|identity| (source, identity));
        }
        let new = target.identity(&plan.to.device_id).await?;
        let locked_out =
            old.iter().map(|(_, identity)| identity).chain(&new).find(|identity| is_locked_out(identity));
        if let Some(identity) = locked_out {
            self.abandon().await?;
            return Ok(self.disabled(&identity.id));
        }
        if let Some((source, identity)) = old.as_ref().filter(|_| plan.migrates) {
            let is_handover = handover::is_offered_by(&**source, &identity.id).await?
                && handover::is_offered_by(&*target, &plan.to.device_id).await?;
            if let Some(copy) = new.as_ref().filter(|copy| is_handover || !is_arriving(copy))
                && let Some(reason) =
                    obstacle(&**source, &identity.id, &*target, &copy.id, is_handover).await?
            {
                // The copy may be the device itself, which another attempt has just moved.
                self.confirm().await?;
                self.abandon().await?;
                return Err(cannot_move(&reason));
            }
            if is_handover {
                return self.move_by_handover(hub, plan).await;
            }
        }
        if self.record.moving.is_none() {
            plan.from.take_if(|_| old.is_none());
            self.store(Record { moving: Some(plan.clone()), ..self.record.clone() }).await?;
        }
        let (action, substatus, outcome) = match (&plan.from, plan.migrates) {
            (None, _) => ("register device", Substatus::InitialAssignment, "created"),
            (Some(_), true) => ("move device", Substatus::DeviceDataMigrated, "moved"),
            (Some(_), false) => ("move device", Substatus::DeviceDataReset, "moved"),
        };
        self.audited(action, &plan.to.device_id, self.transfer(&plan, old, &*target, new)).await?;
        self.finish(self.state_in(hub, &plan.to.device_id), substatus, outcome).await
    }

    /// Steps 2 to 4. `old` and `new` are the identities that the two hubs have now.
    async fn transfer(
        &self,
        plan: &Move,
        old: Option<(Arc<dyn Registry>, ExportImportDevice)>,
        target: &dyn Registry,
        new: Option<ExportImportDevice>,
    ) -> Result<(), DpsError> {
        let device_id = &plan.to.device_id;
        // The new hub may have an imported copy, or the copy of an interrupted attempt. Its ETag is read before the old twin, so
        // that a slow attempt can't overwrite a newer copy.
        let copy = if old.is_some() && new.is_some() { Some(target.twin(device_id).await?) } else { None };
        let (copied, is_edge) = match &old {
            Some((source, identity)) if plan.migrates => {
                (source.twin(&identity.id).await?.content, identity.capabilities.unwrap_or_default().iot_edge)
            }
            _ => (plan.twin.clone(), false),
        };
        let twin = without_offer(copied.clone());
        if new.is_none() {
            target.apply(self.arriving(device_id, &twin, is_edge)).await?;
        } else if let Some(copy) = copy {
            self.confirm().await?;
            target.replace_twin(device_id, &twin, Some(&copy.etag)).await?;
        }
        if let Some((source, identity)) = old {
            self.confirm().await?;
            delete_old(&*source, identity, plan.migrates.then_some(&copied)).await?;
        }
        let new = target
            .identity(device_id)
            .await?
            .filter(|identity| !is_locked_out(identity))
            .ok_or_else(conflict)?;
        if let Some(update) = self.update_of(new, is_edge) {
            self.confirm().await?;
            target.apply(update).await?;
        }
        Ok(())
    }

    fn arriving(&self, device_id: &str, twin: &InitialTwin, is_edge: bool) -> ExportImportDevice {
        let desired = to_raw_value(&twin.properties.desired).ok();
        ExportImportDevice {
            id: device_id.to_owned(),
            import_mode: Some(ImportMode::Create),
            status: Some(DeviceStatus::Disabled),
            status_reason: Some(ARRIVING_REASON.to_owned()),
            authentication: Some(authentication(&self.attested.auth)),
            capabilities: Some(Capabilities {
                iot_edge: is_edge || self.attested.enrollment.capabilities.iot_edge,
            }),
            tags: to_raw_value(&twin.tags).ok(),
            properties: Some(ExportImportProperties { desired, reported: None }),
            ..ExportImportDevice::default()
        }
    }

    /// The change that gives an identity the enrollment's credential, and enables it after a move; `None` if it needs none.
    fn update_of(&self, mut identity: ExportImportDevice, is_edge: bool) -> Option<ExportImportDevice> {
        let auth = identity.authentication.as_ref().and_then(|given| auth_row(given, String::new).ok());
        let becomes_edge = (is_edge || self.attested.enrollment.capabilities.iot_edge)
            && !identity.capabilities.unwrap_or_default().iot_edge;
        if auth.as_ref() == Some(&self.attested.auth) && !becomes_edge && !is_arriving(&identity) {
            return None;
        }
        if becomes_edge {
            (identity.capabilities, identity.device_scope) = (Some(Capabilities { iot_edge: true }), None);
        }
        if is_arriving(&identity) {
            // An omitted reason would stay, and a later lockout would look like an unfinished move.
            (identity.status, identity.status_reason) = (Some(DeviceStatus::Enabled), Some(String::new()));
        }
        identity.authentication = Some(authentication(&self.attested.auth));
        identity.import_mode = Some(ImportMode::UpdateIfMatchETag);
        Some(identity)
    }

    async fn audited(
        &self,
        action: &'static str,
        device_id: &str,
        work: impl Future<Output = Result<(), DpsError>>,
    ) -> Result<(), DpsError> {
        let trail =
            self.service.begin_audit(self.device, self.attested, action, device_id, &self.operation_id);
        let mut trail = trail.await.map_err(dps_error)?;
        let result = work.await;
        // A failure may come after some of the steps, or after a request whose response was lost.
        let outcome = if result.is_ok() { Outcome::Done } else { Outcome::Unknown };
        trail.finish(self.service.devices.now_ms(), outcome).await;
        result
    }

    fn hub_of(&self, place: &Place) -> Option<Hub<'a>> {
        Hub::of(self.settings, place)
    }

    fn registry(&self, hub: Hub<'_>) -> Arc<dyn Registry> {
        self.service.allocator.registry(self.settings, hub)
    }

    fn disabled(&self, device_id: &str) -> Operation {
        self.service
            .disabled(&self.device.address.registration_id, format!("the device {device_id} is disabled"))
    }

    fn state_in(&self, hub: Hub<'a>, device_id: &str) -> RegistrationState {
        let before = &self.record.state;
        let state =
            self.service.assigned_state(&before.registration_id, device_id, self.attested, Some(before));
        RegistrationState { assigned_hub: Some(hub.host(self.settings).to_owned()), ..state }
    }

    async fn finish(
        &mut self,
        mut state: RegistrationState,
        substatus: Substatus,
        outcome: &'static str,
    ) -> Result<Operation, DpsError> {
        state.substatus = Some(substatus);
        state.last_updated_date_time_utc = Some(self.service.now_text());
        state.etag = Some(self.service.unique_id());
        self.store(Record { operation_id: self.operation_id.clone(), state: state.clone(), moving: None })
            .await?;
        count(self.device, outcome);
        Ok(Operation::new(self.operation_id.clone(), state))
    }

    async fn abandon(&mut self) -> Result<(), DpsError> {
        if self.record.moving.is_none() {
            return Ok(());
        }
        self.store(Record { moving: None, ..self.record.clone() }).await
    }

    async fn store(&mut self, record: Record) -> Result<(), DpsError> {
        let (partition, key) = self.service.locate(&self.device.address.registration_id);
        let put = RECORDS.put(&*self.service.devices, partition, &key, self.version, Some(&record)).await;
        self.version = put.map_err(dps_error)?.version().ok_or_else(conflict)?;
        self.record = record;
        Ok(())
    }

    /// Fails if another attempt has changed the record.
    async fn confirm(&self) -> Result<(), DpsError> {
        let (partition, key) = self.service.locate(&self.device.address.registration_id);
        let stored = RECORDS.get(&*self.service.devices, partition, &key).await.map_err(dps_error)?;
        if stored.version == self.version { Ok(()) } else { Err(conflict()) }
    }
}

/// Deletes an identity unless it has changed, or its twin differs from `copied`. After a conflict, the next attempt copies again.
async fn delete_old(
    source: &dyn Registry,
    identity: ExportImportDevice,
    copied: Option<&InitialTwin>,
) -> Result<(), DpsError> {
    let ExportImportDevice { id, etag, .. } = identity;
    if let Some(copied) = copied {
        let twin_etag = Some(check_unchanged(source, &id, copied).await?);
        let delete = Step { etag: etag.clone(), twin_etag, ..Step::new(StepKind::Delete, "") };
        if let Some(reply) = source.step(&id, delete).await? {
            return if reply.refusal.is_none() { Ok(()) } else { Err(conflict()) };
        }
        // Azure IoT Hub can't make a deletion depend on the twin, so this check must come last.
        check_unchanged(source, &id, copied).await?;
    }
    let import_mode = Some(ImportMode::DeleteIfMatchETag);
    source.apply(ExportImportDevice { id, etag, import_mode, ..ExportImportDevice::default() }).await
}

/// Returns the ETag of a twin that still equals `copied`.
async fn check_unchanged(
    source: &dyn Registry,
    device_id: &str,
    copied: &InitialTwin,
) -> Result<String, DpsError> {
    let twin = source.twin(device_id).await?;
    if twin.content == *copied { Ok(twin.etag) } else { Err(conflict()) }
}

/// Why a device can't replace its copy in the new hub, if it can't. An arrival checks this again, but by then the device has left.
async fn obstacle(
    source: &dyn Registry,
    device_id: &str,
    target: &dyn Registry,
    copy_id: &str,
    is_handover: bool,
) -> Result<Option<String>, DpsError> {
    let mut has_own_data = target.has_own_data(copy_id).await?;
    if has_own_data && !is_handover {
        // An interrupted attempt may have copied the twin already.
        has_own_data =
            target.twin(copy_id).await?.content != without_offer(source.twin(device_id).await?.content);
    }
    let (modules_of_copy, modules) = (target.modules(copy_id).await?, source.modules(device_id).await?);
    Ok(copy_conflict(has_own_data, &modules_of_copy, &modules))
}

fn without_offer(mut twin: InitialTwin) -> InitialTwin {
    twin.properties.desired.retain(|name, value| name != UPDATE || !is_offer(value));
    twin
}

fn place_in(hub: Hub<'_>, device_id: &str) -> Place {
    let hub = if let Hub::Linked(linked) = hub { Some(linked.host.clone()) } else { None };
    Place { hub, device_id: device_id.to_owned() }
}

fn is_arriving(identity: &ExportImportDevice) -> bool {
    identity.status == Some(DeviceStatus::Disabled)
        && identity.status_reason.as_deref() == Some(ARRIVING_REASON)
}

/// Whether an operator has disabled an identity, rather than a move.
fn is_locked_out(identity: &ExportImportDevice) -> bool {
    identity.status == Some(DeviceStatus::Disabled) && !is_arriving(identity)
}
