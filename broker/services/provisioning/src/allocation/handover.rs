//! Moves a device between two Fleetline hubs without losing an acknowledged write.
//!
//! After `placement` has noted a handover in the registration record:
//! 1. Both hubs reserve a ticket, and the record gets the versions of the tickets.
//! 2. The old hub replaces the device with a parcel in its ticket, in one log entry.
//! 3. The new hub creates the device from the parcel and turns its ticket into a receipt, in one log entry.
//! 4. The old hub deletes its ticket, then the new hub deletes the receipt, and then the record gets the new hub.
//!
//! If the new hub refuses the parcel, the old hub takes its place from step 1 on, and so gets the device back. If the new hub
//! is unlinked, the device may have arrived and lost its access there, so the old hub gets it back disabled.
//!
//! A write to the old hub is in the parcel or is refused, so steady writes can't delay a move. A ticket works once, so any
//! number of nodes can take these steps at the same time, and a late request does nothing.
//!
//! Invariants:
//! 1. A parcel is deleted only after the new hub has named its departure. The ticket's name wouldn't do, because a restored hub
//!    can pack newer data with the same ticket.
//! 2. The receipt outlasts the parcel, so a device that is deleted after its arrival doesn't arrive again.
//! 3. Only this module removes a handover from a record. The record is the only way to find the parcel, so the handover
//!    waits while the old hub is unlinked. Only the deletion of the registration gives it up.
//! 4. A parcel that no record names, for example after a restore, stays in the old hub until an operator returns it.

use std::sync::Arc;

use fleetline_devices::ARRIVAL_SUFFIX;
use fleetline_dps::registration::{RegistrationState, Status, Substatus};
use fleetline_dps::{DpsCode, DpsError};
use fleetline_hub::settings::HubSettings;

use super::outbound::Destination;
use super::policy::Hub;
use super::registry::Registry;
use super::steps::{Step, StepKind, StepReply};
use super::{cannot_move, conflict};
use crate::Provisioning;
use crate::documents::{Handover, Move, Place, RECORDS, Record};
use crate::errors::dps_error;

/// How often one call reads the record. A handover needs two reads if nothing interferes.
const ROUNDS_MAX: usize = 8;
/// Completes a sentence about the old hub of a handover.
const UNLINKED: &str = "was unlinked while a device was moving from it: link it again, or delete the device's registration if \
                        that hub is gone for good";

/// One of the two hubs of a handover.
struct Side {
    registry: Arc<dyn Registry>,
    host: String,
    device_id: String,
    ticket: String,
}

impl Side {
    async fn take(
        &self,
        step: StepKind,
        version: u64,
        parcel: Option<String>,
    ) -> Result<StepReply, DpsError> {
        self.send(Step { version, parcel, ..Step::new(step, &self.ticket) }).await
    }

    async fn send(&self, step: Step) -> Result<StepReply, DpsError> {
        self.registry.step(&self.device_id, step).await?.ok_or_else(|| {
            let text = format!("the hub {} no longer accepts the move that it has begun", self.host);
            DpsError::new(DpsCode::LINKED_HUB_FAILED, text)
        })
    }
}

/// The next change of a record.
enum Next {
    /// The handover continues with the tickets of the old and the new hub. Without tickets, it reserves them again.
    Continue(Option<[u64; 2]>),
    /// The parcel goes back to the old hub, because the new hub has refused it for this reason.
    Return(String),
    /// The device is in the hub with this host name.
    Arrived(String),
    /// The device has not moved, and the old hub may have said why.
    Dropped(Option<String>),
}

/// Whether a hub has the steps of a handover. Azure IoT Hub doesn't.
pub(super) async fn is_offered_by(registry: &dyn Registry, device_id: &str) -> Result<bool, DpsError> {
    Ok(registry.step(device_id, Step::inspection()).await?.is_some())
}

impl Provisioning {
    /// Finishes the handover in a registration record, if there is one. It needs no credential of the device.
    pub(crate) async fn finish_handover(&self, registration_id: &str) -> Result<(), DpsError> {
        self.end_handover(registration_id, false).await
    }

    /// Like [`Self::finish_handover`]. With `may_give_up`, it drops a handover whose old hub is no longer linked.
    pub(crate) async fn end_handover(
        &self,
        registration_id: &str,
        may_give_up: bool,
    ) -> Result<(), DpsError> {
        let (partition, key) = self.locate(registration_id);
        // The hubs that may still have a ticket when the handover is over.
        let mut to_release: Vec<Side> = Vec::new();
        let mut refusal: Option<DpsError> = None;
        let mut has_lost_race = false;
        for _ in 0..ROUNDS_MAX {
            let stored = RECORDS.get(&*self.devices, partition, &key).await.map_err(dps_error)?;
            let record = stored.value.unwrap_or_default();
            let current = record.moving.as_ref().and_then(|plan| plan.handover.as_ref());
            if to_release
                .iter()
                .all(|side| current.is_none_or(|current| !side.ticket.starts_with(&current.id)))
            {
                release(std::mem::take(&mut to_release)).await;
            }
            let Some(plan @ Move { from: Some(from), handover: Some(handover), .. }) = &record.moving else {
                return refusal.map_or(Ok(()), Err);
            };
            // This node may have missed that a hub was linked or unlinked.
            self.cluster.latest_settings().await.map_err(dps_error)?;
            let sides = self.sides(from, &plan.to, handover);
            let next = advance(&sides, handover.tickets).await?;
            if sides[0].is_none() && matches!(next, Next::Dropped(_)) && !may_give_up {
                let old = Destination::LinkedHub(from.hub.as_deref().unwrap_or_default());
                return Err(self.allocator.outbound.note_failure(old, DpsCode::ALLOCATION_FAILED, UNLINKED));
            }
            let changed = self.record_after(&record, plan, &next);
            let put = RECORDS.put(&*self.devices, partition, &key, stored.version, Some(&changed)).await;
            let is_stored = put.map_err(dps_error)?.version().is_some();
            has_lost_race |= !is_stored;
            to_release = sides.into_iter().flatten().collect();
            match next {
                // After a race, one of the attempts may have reserved a ticket again.
                Next::Arrived(_) if is_stored && !has_lost_race => return refusal.map_or(Ok(()), Err),
                Next::Dropped(Some(reason)) | Next::Return(reason) => refusal = Some(cannot_move(&reason)),
                _ => {}
            }
        }
        Err(refusal.unwrap_or_else(conflict))
    }

    /// The old and the new hub, as far as they are linked.
    fn sides(&self, from: &Place, to: &Place, handover: &Handover) -> [Option<Side>; 2] {
        let settings = self.devices.settings();
        let settings: &HubSettings = &settings;
        [(from, "-out"), (to, ARRIVAL_SUFFIX)].map(|(place, suffix)| {
            let hub = Hub::of(settings, place)?;
            Some(Side {
                registry: self.allocator.registry(settings, hub),
                host: hub.host(settings).to_owned(),
                device_id: place.device_id.clone(),
                ticket: format!("{}{suffix}", handover.id),
            })
        })
    }

    fn record_after(&self, record: &Record, plan: &Move, next: &Next) -> Record {
        let continuing = |to: &Place, tickets: Option<[u64; 2]>| {
            let handover = plan.handover.clone().map(|handover| Handover { tickets, ..handover });
            Record { moving: Some(Move { to: to.clone(), handover, ..plan.clone() }), ..record.clone() }
        };
        match next {
            Next::Continue(tickets) => continuing(&plan.to, *tickets),
            Next::Return(_) => continuing(plan.from.as_ref().unwrap_or(&plan.to), None),
            Next::Dropped(_) => Record { moving: None, ..record.clone() },
            Next::Arrived(host) => {
                let now = Some(self.now_text());
                let state = RegistrationState {
                    created_date_time_utc: record.state.created_date_time_utc.clone().or_else(|| now.clone()),
                    assigned_hub: Some(host.clone()),
                    device_id: Some(plan.to.device_id.clone()),
                    status: Status::Assigned,
                    substatus: Some(Substatus::DeviceDataMigrated),
                    error_code: None,
                    error_message: None,
                    last_updated_date_time_utc: now,
                    etag: Some(self.unique_id()),
                    ..record.state.clone()
                };
                Record { operation_id: self.unique_id(), state, moving: None }
            }
        }
    }
}

/// Deletes the tickets of a handover that is over. A ticket that holds a device stays, and `cleanup` deletes unused tickets.
async fn release(sides: Vec<Side>) {
    for side in sides {
        drop(side.take(StepKind::Release, 0, None).await);
    }
}

/// Takes the steps up to the next change of the record.
async fn advance(sides: &[Option<Side>; 2], tickets: Option<[u64; 2]>) -> Result<Next, DpsError> {
    match (sides, tickets) {
        ([Some(old), None], _) => {
            old.take(StepKind::Cancel, 0, None).await?;
            old.take(StepKind::Return, 0, None).await?;
            Ok(Next::Dropped(None))
        }
        ([None, None], _) | ([None, Some(_)], None) => Ok(Next::Dropped(None)),
        ([None, Some(new)], Some(_)) => without_parcel(new).await,
        ([Some(old), Some(new)], None) => {
            let new_ticket = new.take(StepKind::Reserve, 0, None).await?.version;
            let old_ticket = old.take(StepKind::Reserve, 0, None).await?.version;
            Ok(Next::Continue(Some([old_ticket, new_ticket])))
        }
        ([Some(old), Some(new)], Some([old_ticket, new_ticket])) => {
            // While the new hub is down, or this hub is paused after a restore, the device stays usable where it is.
            new.take(StepKind::Inspect, 0, None).await?;
            let StepReply { parcel, refusal, departure, .. } =
                old.take(StepKind::Depart, old_ticket, None).await?;
            if refusal.is_some() {
                return Ok(Next::Dropped(refusal));
            }
            if parcel.is_none() {
                return without_parcel(new).await;
            }
            let refusal = match new.take(StepKind::Arrive, new_ticket, parcel).await {
                Err(error) if error.is_transient() => return Err(error),
                Err(error) => error.message,
                Ok(reply) if reply.departure.is_none() => {
                    // The new hub has lost its ticket, for example in a restore.
                    return Ok(Next::Continue(None));
                }
                Ok(reply) if reply.departure == departure => return arrived(old, new, departure).await,
                Ok(_) => {
                    "it had arrived before its old hub was restored: delete it in the hub that is out of date"
                        .to_owned()
                }
            };
            // Without its ticket, the parcel can't arrive through another attempt after it has gone back.
            let admitted = new.take(StepKind::Cancel, 0, None).await?.departure;
            if admitted.is_some() && admitted == departure {
                return arrived(old, new, departure).await;
            }
            Ok(Next::Return(format!("{} refuses it: {refusal}", new.host)))
        }
    }
}

async fn arrived(old: &Side, new: &Side, departure: Option<String>) -> Result<Next, DpsError> {
    old.send(Step { departure, ..Step::new(StepKind::Release, &old.ticket) }).await?;
    new.take(StepKind::Release, 0, None).await?;
    Ok(Next::Arrived(new.host.clone()))
}

/// Either an earlier attempt has delivered the parcel, or there is no device to move.
async fn without_parcel(new: &Side) -> Result<Next, DpsError> {
    if new.take(StepKind::Inspect, 0, None).await?.departure.is_none() {
        return Ok(Next::Dropped(None));
    }
    new.take(StepKind::Release, 0, None).await?;
    Ok(Next::Arrived(new.host.clone()))
}
