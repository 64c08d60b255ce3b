//! The steps that a hub takes for a move, as the old or the new hub of a device. See `handover` and `placement`.
//!
//! The provisioning hub calls them directly in its own hub, and through `POST /hub/provisioning/moves/{id}` in a linked hub.
//! Each step can be repeated.

use bytes::Bytes;
use data_encoding::BASE64;
use fleetline_devices::{
    Arrive, Condition, Configure, DeleteDevice, Depart, DeviceKey, DeviceView, GuardedBulk, List,
    MESSAGES_FORBIDDEN, Op, Parcel, Request, Ticket, TwinRow,
};
use fleetline_dps::{DpsCode, DpsError};
use fleetline_hub::devices::hub::{AskError, DeviceHub, answered};
use fleetline_hub::http::rest::RestError;
use fleetline_iothub::errors::ErrorCode;
use fleetline_iothub::model::{parse_etag, parse_twin_etag};
use fleetline_iothub::names::check_device_id;
use fleetline_twins::{DocumentLimits, Section};
use fleetline_types::{PartitionId, partition_of_key};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::conflict;
use crate::assignment::{identity, is_conflict};
use crate::documents::TICKETS;
use crate::errors::{Failure, dps_error};

/// The maximum size of a step and of its reply as JSON: a parcel in Base64.
pub(crate) const STEP_BYTES_MAX: usize = fleetline_devices::PARCEL_BYTES_MAX / 3 * 4 + 4096;
const TICKET_NAME_MAX: usize = 64;
/// The property through which a rollout talks to a device, in both sections of its twin.
pub(crate) const UPDATE: &str = "update";

/// The kinds of step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum StepKind {
    /// Reads the ticket's version. It also shows that the hub supports handovers.
    Inspect,
    /// Creates the ticket unless it exists.
    Reserve,
    /// Replaces the device with a parcel in the ticket, and returns that parcel.
    Depart,
    /// Creates the device from the parcel, unless the ticket is used up.
    Arrive,
    /// Deletes the ticket unless it has been used.
    Cancel,
    /// Deletes the ticket or its receipt. A ticket that holds a device stays, unless the step names its departure.
    Release,
    /// Unpacks the device in its old hub, disabled, because nobody will finish its move. An operator omits the ticket.
    Return,
    /// Deletes the device if its identity and its twin have the step's ETags. It is for moves without a handover.
    Delete,
}

/// A request to a hub. It has no `Debug`, because a parcel holds keys.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Step {
    pub(crate) step: StepKind,
    #[serde(default)]
    pub(crate) ticket: String,
    /// The version that the ticket had when it was reserved.
    #[serde(default)]
    pub(crate) version: u64,
    /// In Base64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) parcel: Option<String>,
    /// For `Release`: the departure that the new hub has named.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) departure: Option<String>,
    /// For `Delete`: the ETag of the identity.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) etag: Option<String>,
    /// For `Delete`: the ETag of the twin.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) twin_etag: Option<String>,
}

impl Step {
    pub(crate) fn new(step: StepKind, ticket: &str) -> Step {
        Step {
            step,
            ticket: ticket.to_owned(),
            version: 0,
            parcel: None,
            departure: None,
            etag: None,
            twin_etag: None,
        }
    }

    /// A step that concerns no move.
    pub(super) fn inspection() -> Step {
        Step::new(StepKind::Inspect, "none")
    }
}

/// A hub's reply to a step.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct StepReply {
    /// The ticket's version after the step; 0 if there is no ticket.
    pub(crate) version: u64,
    /// The ID of the departure whose parcel has left or has arrived with this ticket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) departure: Option<String>,
    /// For `Inspect`: whether a twin of the device or of its modules has data that a move must not replace.
    #[serde(default)]
    pub(crate) has_own_data: bool,
    /// The device that has departed, in Base64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) parcel: Option<String>,
    /// Why the device hasn't departed, and never will with this ticket. For `Delete`: why nothing was deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) refusal: Option<String>,
}

/// Whether a response to a step shows a Fleetline hub that has the route, and doesn't let the caller use it.
pub(crate) fn is_unauthorized(response: &str) -> bool {
    response.contains(&RestError::unauthorized().text)
}

/// Takes a step in this hub. `may_send` says whether the caller may send cloud-to-device messages.
pub(crate) async fn take(
    devices: &dyn DeviceHub,
    device_id: &str,
    step: Step,
    may_send: bool,
) -> Result<StepReply, DpsError> {
    check(device_id, &step)?;
    match step.step {
        StepKind::Return => bring_back(devices, device_id, &step.ticket).await,
        StepKind::Delete => delete_unchanged(devices, device_id, &step).await,
        _ => use_ticket(devices, device_id, step, may_send).await,
    }
}

/// Compares the ETags and deletes the device in one log entry.
async fn delete_unchanged(
    devices: &dyn DeviceHub,
    device_id: &str,
    step: &Step,
) -> Result<StepReply, DpsError> {
    let (Some(etag), Some(if_version @ 1..)) =
        (step.etag.as_deref().and_then(parse_etag), step.twin_etag.as_deref().and_then(parse_twin_etag))
    else {
        return Err(DpsError::invalid("the step delete needs a valid etag and twinEtag"));
    };
    let key = DeviceKey::device(device_id);
    // An empty `Configure` only checks the twin's version.
    let guard = Op::Configure(Configure { key: key.clone(), if_version, ..Configure::default() });
    let delete = Op::DeleteDevice(DeleteDevice { key, condition: Condition::tag(etag) });
    let partition = partition_of_key(device_id.as_bytes(), devices.partitions());
    let refusal = match devices.change(partition, Op::GuardedBulk(GuardedBulk::new(guard, [delete]))).await {
        Ok(reply) => reply.replies.into_iter().find_map(|reply| reply.error),
        Err(AskError::Refused(refusal)) if is_conflict(refusal.code) => Some(refusal),
        Err(error) => return Err(dps_error(error)),
    };
    Ok(StepReply { refusal: refusal.map(|refusal| refusal.text), ..StepReply::default() })
}

/// The device comes back disabled, because it may have arrived in its new hub too, and only that hub would know of a revocation.
async fn bring_back(devices: &dyn DeviceHub, device_id: &str, ticket: &str) -> Result<StepReply, DpsError> {
    let partition = partition_of_key(device_id.as_bytes(), devices.partitions());
    let tickets =
        TICKETS.scan(devices, partition, &format!("{device_id}/{ticket}")).all().await.map_err(dps_error)?;
    let parcels = tickets.into_iter().filter_map(|entry| Some((Parcel::with_device(&entry.value)?, entry)));
    let Some((parcel, entry)) = parcels.max_by_key(|(_, entry)| entry.version) else {
        if ticket.is_empty() {
            return Err(DpsError::invalid(format!(
                "this hub has not packed the device {device_id} for a move"
            )));
        }
        return Ok(StepReply::default());
    };
    let (ticket, departure) = (format!("{}-back", parcel.departure), Some(parcel.departure.clone()));
    let version = use_ticket(devices, device_id, Step::new(StepKind::Reserve, &ticket), true).await?.version;
    let parcel = Some(BASE64.encode(&parcel.after_restore().to_bytes()));
    let arrive = Step { version, parcel, ..Step::new(StepKind::Arrive, &ticket) };
    if use_ticket(devices, device_id, arrive, true).await?.departure != departure {
        return Err(conflict());
    }
    TICKETS.put(devices, partition, &entry.key, entry.version, None).await.map_err(dps_error)?;
    use_ticket(devices, device_id, Step::new(StepKind::Release, &ticket), true).await
}

async fn use_ticket(
    devices: &dyn DeviceHub,
    device_id: &str,
    step: Step,
    may_send: bool,
) -> Result<StepReply, DpsError> {
    let partition = partition_of_key(device_id.as_bytes(), devices.partitions());
    let key = DeviceKey::device(device_id);
    let name = format!("{device_id}/{}", step.ticket);
    let ticket = Ticket { name: TICKETS.name(&name), version: step.version };
    match step.step {
        StepKind::Inspect | StepKind::Return | StepKind::Delete => {}
        StepKind::Reserve => {
            let create = |stored: Option<&Bytes>| Ok::<_, Failure>(Some(stored.cloned().unwrap_or_default()));
            TICKETS.update(devices, partition, &name, create).await.map_err(Failure::into_error)?;
        }
        StepKind::Depart => {
            let depart = Depart { key, ticket, refuses_messages: !may_send };
            change_once(devices, partition, Op::Depart(depart)).await?;
        }
        StepKind::Arrive => {
            let parcel = unpack(step.parcel.as_deref().unwrap_or_default(), devices.now_ms())?;
            if !may_send && parcel.has_messages() {
                return Err(DpsError::new(DpsCode::FORBIDDEN, MESSAGES_FORBIDDEN));
            }
            change_once(devices, partition, Op::Arrive(Box::new(Arrive { key, ticket, parcel }))).await?;
        }
        StepKind::Cancel => {
            let keep_if_used =
                |stored: Option<&Bytes>| Ok::<_, Failure>(stored.filter(|value| !value.is_empty()).cloned());
            TICKETS.update(devices, partition, &name, keep_if_used).await.map_err(Failure::into_error)?;
        }
        StepKind::Release => {
            let stored = TICKETS.get(devices, partition, &name).await.map_err(dps_error)?;
            let held = stored.value.as_deref().and_then(Parcel::with_device).map(|parcel| parcel.departure);
            if stored.value.is_some() && (held.is_none() || held == step.departure) {
                // A ticket that has changed since may hold a device.
                TICKETS.put(devices, partition, &name, stored.version, None).await.map_err(dps_error)?;
            }
        }
    }
    let stored = TICKETS.get(devices, partition, &name).await.map_err(dps_error)?;
    let mut reply = StepReply { version: stored.version, ..StepReply::default() };
    if let Some(bytes) = stored.value.filter(|bytes| !bytes.is_empty()) {
        let parcel = Parcel::from_bytes(&bytes).map_err(|error| DpsError::invalid(error.to_string()))?;
        let has_device = step.step == StepKind::Depart && !parcel.identities.is_empty();
        reply.parcel = has_device.then(|| BASE64.encode(&bytes));
        reply.refusal = Some(parcel.refusal).filter(|text| !text.is_empty());
        reply.departure = Some(parcel.departure);
    } else {
        // The twin remembers the arrival after the receipt has been deleted.
        let arrival =
            identity(devices, device_id).await.map_err(dps_error)?.and_then(|view| view.twin.arrival);
        reply.departure =
            arrival.filter(|arrival| arrival.ticket == TICKETS.name(&name)).map(|arrival| arrival.departure);
    }
    if step.step == StepKind::Inspect {
        reply.has_own_data = has_own_data(devices, device_id).await?;
    }
    Ok(reply)
}

/// Whether a twin of the device or of its modules has data that a move must not replace.
pub(super) async fn has_own_data(devices: &dyn DeviceHub, device_id: &str) -> Result<bool, DpsError> {
    let device = identity(devices, device_id).await.map_err(dps_error)?;
    let Some(device) = device else { return Ok(false) };
    Ok(device.twin.has_own_data()
        || modules(devices, device_id).await?.iter().any(|view| view.twin.has_own_data()))
}

pub(super) async fn modules(devices: &dyn DeviceHub, device_id: &str) -> Result<Vec<DeviceView>, DpsError> {
    let partition = partition_of_key(device_id.as_bytes(), devices.partitions());
    let (mut views, mut from) = (Vec::new(), Bytes::new());
    loop {
        let list = List { from, limit: 100, device: device_id.to_owned() };
        let answer = devices.ask(partition, Request::List(list)).await.map_err(dps_error)?;
        let answer = answered(answer).map_err(dps_error)?;
        views.extend(answer.views);
        from = answer.next;
        if from.is_empty() {
            return Ok(views);
        }
    }
}

fn check(device_id: &str, step: &Step) -> Result<(), DpsError> {
    check_device_id(device_id).map_err(|error| DpsError::invalid(error.to_string()))?;
    let is_plain = step.ticket.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    let shortest = usize::from(!matches!(step.step, StepKind::Return | StepKind::Delete));
    if !is_plain || !(shortest..=TICKET_NAME_MAX).contains(&step.ticket.len()) {
        return Err(DpsError::invalid(format!(
            "ticket must have 1 to {TICKET_NAME_MAX} letters, digits and hyphens"
        )));
    }
    Ok(())
}

/// Proposes a change that needs a ticket. If the ticket is used up, the step was taken earlier.
async fn change_once(devices: &dyn DeviceHub, partition: PartitionId, op: Op) -> Result<(), DpsError> {
    match devices.change(partition, op).await {
        Err(AskError::Refused(refusal)) if refusal.code == ErrorCode::PreconditionFailed.number() => Ok(()),
        result => result.map(drop).map_err(dps_error),
    }
}

fn unpack(text: &str, now_ms: u64) -> Result<Parcel, DpsError> {
    let bytes = BASE64.decode(text.as_bytes()).map_err(|_| DpsError::invalid("parcel is not Base64"))?;
    let mut parcel = Parcel::from_bytes(&bytes).map_err(|error| DpsError::invalid(error.to_string()))?;
    if let Some(device) = parcel.identities.first_mut() {
        leave_rollout(&mut device.twin, now_ms);
    }
    Ok(parcel)
}

/// Removes the offer of the old hub's rollout, and the device's report about it. The offer's URL no longer works, and a
/// rollout of this hub may have the same ID.
fn leave_rollout(twin: &mut TwinRow, now_ms: u64) {
    let removal = Map::from_iter([(UPDATE.to_owned(), Value::Null)]);
    let remove = |stored: &mut Bytes,
                  is_of_rollout: fn(&Value) -> bool,
                  limits: DocumentLimits,
                  with_versions: bool| {
        // The hub refuses a parcel whose twin can't be decoded.
        if let Ok(mut section) = Section::decode(stored)
            && section.version < u64::MAX
            && section.document.get(UPDATE).is_some_and(is_of_rollout)
            && section.merge(&removal, now_ms, &limits, with_versions).is_ok()
        {
            *stored = section.encode().into();
        }
    };
    remove(&mut twin.desired, is_offer, DocumentLimits::DESIRED, true);
    remove(&mut twin.reported, is_report, DocumentLimits::REPORTED, false);
}

/// Whether the desired property `update` is a rollout's offer, rather than a property of the user.
pub(crate) fn is_offer(update: &Value) -> bool {
    let is_signed = |url: &str| url.contains("/updates/") && url.contains("?sig=");
    update["id"].is_u64() && update["sha256"].is_string() && update["url"].as_str().is_some_and(is_signed)
}

fn is_report(update: &Value) -> bool {
    let has_number =
        update["id"].is_u64() || update["id"].as_str().is_some_and(|id| id.parse::<u32>().is_ok());
    let state = update["state"].as_str().unwrap_or_default();
    has_number && ["started", "done", "failed"].iter().any(|known| known.eq_ignore_ascii_case(state))
}
