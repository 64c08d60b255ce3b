//! Gives an attested device its identity in this hub, and records the registration.
//!
//! An attempt reads the identity and the record, and writes only what differs, on the condition that nothing has changed since.
//! It can therefore be repeated after a conflict or a lost answer. If identity and record need separate log entries, the
//! identity is written first.

use bytes::Bytes;
use fleetline_access::audit::{AuditEvent, Kind, Outcome};
use fleetline_access::decision::{AuditTrail, Denied};
use fleetline_access::{Action, Principal, Resource};
use fleetline_devices::{
    Ask, Condition, DeviceAnswer, DeviceKey, DeviceSpec, DeviceView, GuardedBulk, Op, PatchTwin, PutDevice,
    Request, normalize_scopes,
};
use fleetline_dps::enrollment::{AttestationType, InitialTwin};
use fleetline_dps::registration::{AttestationResult, Operation, RegistrationState, Status, Substatus};
use fleetline_hub::devices::hub::{AskError, DeviceHub, answered};
use fleetline_hub::provisioning::Registrant;
use fleetline_hub::stream::HubError;
use fleetline_iothub::errors::ErrorCode;
use fleetline_twins::{DocumentLimits, Section};
use fleetline_types::{PartitionId, mutant, partition_of_key};
use serde_json::{Map, Value};

use crate::allocation::fence;
use crate::allocation::steps::{UPDATE, is_offer};
use crate::attestation::Attested;
use crate::documents::{RECORDS, Record};
use crate::errors::{Failure, contended, dps_error};
use crate::{Provisioning, allocation};

/// How often a registration starts again after a conflict or a lost answer.
const ATTEMPTS: u32 = 5;

/// A registration's changes to the identity and the twin.
struct Changes {
    identity: Option<PutDevice>,
    twin: Option<PatchTwin>,
}

/// Why an attempt must be repeated.
enum Again {
    /// The record has changed during the attempt.
    Changed,
    /// The device was moving when the last hub was unlinked.
    Moving,
}

impl Provisioning {
    pub(crate) async fn assign_here(
        &self,
        device: &Registrant,
        attested: &Attested,
    ) -> Result<Operation, Failure> {
        let mut failure = contended("the registration");
        for _ in 0..ATTEMPTS {
            match self.try_assign(device, attested).await {
                Ok(Ok(operation)) => return Ok(operation),
                Ok(Err(Again::Changed)) => {}
                Ok(Err(Again::Moving)) => {
                    Box::pin(self.finish_handover(&device.address.registration_id)).await?
                }
                Err(AskError::Refused(refusal)) if is_conflict(refusal.code) => {}
                Err(AskError::Hub(error)) if !error.is_definite() => failure = dps_error(error),
                Err(error) => return Err(error.into()),
            }
        }
        Err(failure.into())
    }

    async fn try_assign(
        &self,
        device: &Registrant,
        attested: &Attested,
    ) -> Result<Result<Operation, Again>, AskError> {
        let registration_id = &device.address.registration_id;
        let (partition, key) = self.locate(registration_id);
        let stored = RECORDS.get(&*self.devices, partition, &key).await?;
        if stored.value.as_ref().is_some_and(Record::has_handover) {
            return Ok(Err(Again::Moving));
        }
        let before = stored.value.as_ref().map(|record| &record.state);
        if let Some(record) = &stored.value {
            self.learn_hubs_of(record).await?;
        }
        let device_id = device_id(attested, before);
        let view = identity(&*self.devices, device_id).await?;
        let fence = if view.is_none() { Some(fence::guard(&*self.devices, device_id).await?) } else { None };
        if !allocation::is_local(&self.devices.settings(), &attested.enrollment) {
            // The device's twin may be in that hub, where its next attempt finds it.
            let reason = "this node has only now learned of a linked hub".to_owned();
            return Err(HubError::Busy { reason, retry_after_ms: 1000 }.into());
        }
        // A move that has begun since may have deleted the identity. It would take a new identity for the device.
        if view.is_none() && RECORDS.get(&*self.devices, partition, &key).await?.version != stored.version {
            return Ok(Err(Again::Changed));
        }
        if view.as_ref().is_some_and(|view| view.device.spec.disabled)
            && !mutant("registration enables a disabled device")
        {
            return Ok(Ok(self.disabled(registration_id, format!("the device {device_id} is disabled"))));
        }
        let Changes { identity, twin } = changes(device_id, attested, view.as_ref());
        let mut state = self.assigned_state(registration_id, device_id, attested, before);
        if let Some(record) = stored.value.as_ref().filter(|record| record.state == state)
            && identity.is_none()
            && twin.is_none()
        {
            count(device, "unchanged");
            return Ok(Ok(Operation::new(record.operation_id.clone(), state)));
        }
        state.substatus =
            Some(if twin.is_some() { Substatus::DeviceDataReset } else { Substatus::InitialAssignment });
        state.last_updated_date_time_utc = Some(self.now_text());
        state.etag = Some(self.unique_id());
        let record = Record { operation_id: self.unique_id(), state, moving: None };
        let condition = Condition::at_version(stored.version);
        let put_record = Op::PutDocument(RECORDS.operation(&key, condition, Some(&record)));

        let mut trail = match identity {
            Some(_) => {
                self.begin_audit(device, attested, "register device", device_id, &record.operation_id).await?
            }
            None => AuditTrail::default(),
        };
        let ops = identity.map(Op::PutDevice).into_iter().chain(twin.map(Op::PatchTwin)).collect();
        self.write(self.partition_of(device_id), fence, ops, (partition, put_record), &mut trail).await?;
        count(device, if view.is_some() { "updated" } else { "created" });
        Ok(Ok(Operation::new(record.operation_id, record.state)))
    }

    /// The state after this registration. It equals `before` if the registration has the same result as the previous registration.
    pub(crate) fn assigned_state(
        &self,
        registration_id: &str,
        device_id: &str,
        attested: &Attested,
        before: Option<&RegistrationState>,
    ) -> RegistrationState {
        let before = before.cloned().unwrap_or_default();
        let result = AttestationResult {
            certificate_info: attested.certificate.clone(),
            enrollment_group_id: attested.enrollment.enrollment_group_id.clone(),
        };
        let result_of = |kind| (attested.enrollment.attestation.kind == kind).then(|| result.clone());
        RegistrationState {
            registration_id: registration_id.to_owned(),
            created_date_time_utc: before.created_date_time_utc.or_else(|| Some(self.now_text())),
            assigned_hub: Some(self.devices.settings().host_name.clone()),
            device_id: Some(device_id.to_owned()),
            status: Status::Assigned,
            substatus: before.substatus,
            last_updated_date_time_utc: before.last_updated_date_time_utc,
            etag: before.etag,
            x509: result_of(AttestationType::X509),
            symmetric_key: result_of(AttestationType::SymmetricKey),
            ..RegistrationState::default()
        }
    }

    pub(crate) async fn begin_audit(
        &self,
        device: &Registrant,
        attested: &Attested,
        action: &'static str,
        device_id: &str,
        operation_id: &str,
    ) -> Result<AuditTrail, AskError> {
        let mut trail = AuditTrail::new(self.devices.audit(), self.devices.now_ms(), || AuditEvent {
            kind: Kind::Devices,
            caller: format!("enrollment {}", attested.enrollment.id()),
            address: device.peer.address.ip(),
            action,
            object: device_id.to_owned(),
            request: operation_id.to_owned(),
        });
        let principal = Ok(Principal::Device(device_id.to_owned()));
        match trail.decide(principal, Action::ConnectDevice, Resource::Device(device_id)).await {
            Err(Denied::Unaudited(error)) => Err(error.into()),
            _ => Ok(trail),
        }
    }

    /// Writes the changes of the device and then the record, in one log entry if they share a partition and there is no fence.
    /// An entry has only one guard, so behind a fence the record would be written even if the identity is refused.
    async fn write(
        &self,
        partition: PartitionId,
        fence: Option<Op>,
        mut ops: Vec<Op>,
        (record_partition, record): (PartitionId, Op),
        trail: &mut AuditTrail,
    ) -> Result<(), AskError> {
        let mut later = vec![record];
        if partition == record_partition && fence.is_none() {
            ops.append(&mut later);
        }
        let guard = self.propose(partition, fence, ops).await;
        let outcome = match &guard {
            Ok(_) => Outcome::Done,
            Err(AskError::Refused(_)) => Outcome::Failed,
            Err(AskError::Hub(error)) => Outcome::of(error),
        };
        trail.finish(self.devices.now_ms(), outcome).await;
        guard??;
        self.propose(record_partition, None, later).await?
    }

    /// Proposes changes that depend on the fence, or else on the first change. The outer result is that of the fence and the first
    /// change, and the inner result is that of the others.
    async fn propose(
        &self,
        partition: PartitionId,
        fence: Option<Op>,
        ops: Vec<Op>,
    ) -> Result<Result<(), AskError>, AskError> {
        let first_changes = 1 + usize::from(fence.is_some());
        let mut ops = fence.into_iter().chain(ops);
        let Some(guard) = ops.next() else { return Ok(Ok(())) };
        let reply = self.devices.change(partition, Op::GuardedBulk(GuardedBulk::new(guard, ops))).await?;
        match reply.replies.into_iter().enumerate().find_map(|(at, reply)| Some((at, reply.error?))) {
            Some((at, error)) if at < first_changes => Err(AskError::Refused(error)),
            Some((_, error)) => Ok(Err(AskError::Refused(error))),
            None => Ok(Ok(())),
        }
    }
}

pub(crate) async fn identity(
    devices: &dyn DeviceHub,
    device_id: &str,
) -> Result<Option<DeviceView>, AskError> {
    Ok(look_up(devices, device_id).await?.views.into_iter().next())
}

pub(crate) async fn look_up(devices: &dyn DeviceHub, device_id: &str) -> Result<DeviceAnswer, AskError> {
    let ask = Ask { key: DeviceKey::device(device_id), epoch: 0, after: 0, limit: 1 };
    let partition = partition_of_key(device_id.as_bytes(), devices.partitions());
    answered(devices.ask(partition, Request::Get(ask)).await?)
}

pub(crate) fn count(device: &Registrant, outcome: &'static str) {
    metrics::counter!("fleetline_provisioning_registrations_total", "protocol" => device.protocol, "outcome" => outcome)
        .increment(1);
}

pub(crate) fn is_conflict(code: u32) -> bool {
    [ErrorCode::PreconditionFailed, ErrorCode::DeviceAlreadyExists, ErrorCode::DeviceNotFound]
        .iter()
        .any(|conflict| conflict.number() == code)
}

/// Device IDs are case-sensitive, and registration IDs are not. A device of a group keeps the spelling of its first registration,
/// so that another spelling neither makes a second identity nor evades a disabled identity.
pub(crate) fn device_id<'a>(attested: &'a Attested, before: Option<&'a RegistrationState>) -> &'a str {
    let known = before.and_then(|before| before.device_id.as_deref());
    let is_of_group = attested.enrollment.enrollment_group_id.is_some();
    known
        .filter(|known| is_of_group && known.eq_ignore_ascii_case(&attested.device_id))
        .unwrap_or(&attested.device_id)
}

fn changes(device_id: &str, attested: &Attested, view: Option<&DeviceView>) -> Changes {
    let enrollment = &attested.enrollment;
    let key = DeviceKey::device(device_id);
    let edge = enrollment.capabilities.iot_edge;
    let empty = InitialTwin::default();
    let initial = enrollment.initial_twin.as_ref().unwrap_or(&empty);
    let Some(view) = view else {
        let (tags, desired) = (to_json(&initial.tags), to_json(&initial.properties.desired));
        let spec = DeviceSpec { auth: attested.auth.clone(), edge, ..DeviceSpec::default() };
        let put =
            PutDevice { key, spec, condition: Condition::absent(), tags, desired, ..PutDevice::default() };
        return Changes { identity: Some(put), twin: None };
    };
    let row = &view.device;
    // The identity was enabled when it was read, and the etag refuses this change if it has been disabled since.
    let mut spec = DeviceSpec { auth: attested.auth.clone(), disabled: false, ..row.spec.clone() };
    if edge && !spec.edge {
        spec.edge = true;
        (spec.device_scope, spec.parent_scopes) = normalize_scopes(device_id, true, None, row.parents());
    }
    let identity = (spec != row.spec).then(|| PutDevice {
        key: key.clone(),
        spec,
        condition: Condition::tag(row.etag),
        ..PutDevice::default()
    });
    let twin = enrollment.reprovision_policy.resets_twin().then(|| reset(view, initial)).flatten();
    Changes { identity, twin }
}

pub(crate) fn to_json(document: &Map<String, Value>) -> Bytes {
    Value::Object(document.clone()).to_string().into()
}

/// The change that resets a twin, unless the twin is reset already.
fn reset(view: &DeviceView, initial: &InitialTwin) -> Option<PatchTwin> {
    let tags = serde_json::from_slice::<Map<String, Value>>(&view.twin.tags).ok();
    let desired = Section::decode(&view.twin.desired).ok().map(|section| section.document);
    let wanted = after_reset(initial, desired.as_ref().unwrap_or(&Map::new()));
    let is_reset =
        tags.as_ref() == Some(&wanted.tags) && desired.as_ref() == Some(&wanted.properties.desired);
    (!is_reset).then(|| PatchTwin {
        key: view.device.key.clone(),
        tags: to_json(&wanted.tags),
        desired: to_json(&wanted.properties.desired),
        replace: true,
        condition: Condition::tag(view.twin.version),
    })
}

/// The content that a reset gives a twin with these desired properties. A rollout's offer stays if it fits, because the device
/// may read its twin only once, right after it has registered.
pub(crate) fn after_reset(initial: &InitialTwin, desired: &Map<String, Value>) -> InitialTwin {
    let mut twin = initial.clone();
    if let Some(offer) = desired.get(UPDATE).filter(|update| is_offer(update)) {
        twin.properties.desired.insert(UPDATE.to_owned(), offer.clone());
        if Section::new(0).replace(&twin.properties.desired, 0, &DocumentLimits::DESIRED, true).is_err() {
            return initial.clone();
        }
    }
    twin
}
