//! Epoch receivers: decides which receivers may read a partition for a consumer group. A receiver with an epoch
//! (owner level) reads exclusively.
//!
//! An epoch that is at least the current epoch is accepted, and every other receiver is detached. A lower epoch is
//! refused, and so is a receiver without an epoch while there is an owner. Up to five receivers without an epoch may
//! read at once.
//!
//! Ownership is stored in the partition's document `amqp/owner/{group}`, which lists either the epoch receiver or the
//! receivers without an epoch. An attaching receiver on any node checks the document and adds itself by
//! compare-and-set, so ownership holds across nodes and leader changes. Attached receivers poll the document every
//! few seconds, and detach when they are no longer listed. Receivers on the same node are also tracked in [`Local`],
//! which wakes the loser immediately.
//!
//! A receiver renews its lease every [`REFRESH_MS`]. The lease expires after [`LEASE_MS`], or as soon as the
//! receiver's node is gone or has restarted.
//!
//! Two receivers on different nodes may overlap for [`crate::AmqpLimits::owner_interval`]. That loses no event, and
//! the client's own checkpoint store decides whose progress counts.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock, Weak};
use std::task::Waker;

use fleetline_amqp::{Error, condition};
use fleetline_hub::devices::hub::{AskError, DeviceHub};
use fleetline_hub::stream::{Hub, HubError};
use fleetline_runtime::{Codec, Table};
use fleetline_types::PartitionId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// The maximum number of receivers without an epoch, per group and partition.
const READERS_MAX: usize = 5;
/// How long a lease lasts without a renewal. The nodes' clocks may differ by half of it.
const LEASE_MS: u64 = 60_000;
/// How often a receiver renews its lease.
const REFRESH_MS: u64 = 20_000;
/// Characters of a receiver's name that are kept.
const NAME_MAX: usize = 128;

type Place = (PartitionId, String);

/// Receivers of this node.
#[derive(Debug, Default)]
pub(crate) struct Local {
    readers: Mutex<HashMap<Place, Vec<Arc<Claim>>>>,
    /// The claims of closed receivers, which live until the document has been updated.
    closed: Mutex<Vec<Weak<Claim>>>,
}

/// A receiver of a partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Receiver {
    /// Random; identifies the receiver in the document.
    id: String,
    epoch: Option<i64>,
    /// The name that the client has given, for error messages.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    name: String,
}

impl Receiver {
    pub(crate) fn new(id: String, name: Option<&str>, epoch: Option<i64>) -> Receiver {
        Receiver { id, epoch, name: name.unwrap_or_default().chars().take(NAME_MAX).collect() }
    }
}

impl std::fmt::Display for Receiver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.name.as_str() {
            "" => write!(f, "an unnamed receiver")?,
            name => write!(f, "receiver '{name}'")?,
        }
        match self.epoch {
            Some(epoch) => write!(f, " with epoch {epoch}"),
            None => write!(f, " without an epoch"),
        }
    }
}

/// One receiver's claim.
#[derive(Debug)]
pub(crate) struct Claim {
    place: Place,
    receiver: Receiver,
    /// Set when another receiver has taken its place.
    stolen: OnceLock<Error>,
    waker: Waker,
    /// The IDs of this node's receivers that had closed before it attached. The document may still list them.
    closed_before: Vec<String>,
}

/// A claim that holds as long as this lives.
#[derive(Debug)]
pub(crate) struct Held {
    local: Arc<Local>,
    claim: Arc<Claim>,
}

impl Drop for Held {
    fn drop(&mut self) {
        {
            let mut closed = self.local.closed.lock();
            closed.retain(|claim| claim.strong_count() > 0);
            closed.push(Arc::downgrade(&self.claim));
        }
        let mut readers = self.local.readers.lock();
        if let Some(claims) = readers.get_mut(&self.claim.place) {
            claims.retain(|known| !Arc::ptr_eq(known, &self.claim));
            if claims.is_empty() {
                readers.remove(&self.claim.place);
            }
        }
    }
}

impl Held {
    /// The error for the client, if another receiver has taken its place.
    pub(crate) fn stolen(&self) -> Option<Error> {
        self.claim.stolen.get().cloned()
    }

    /// Another node's receiver has taken its place.
    pub(crate) fn lose(&self, error: Error) {
        self.claim.stolen.get_or_init(|| error);
    }

    /// Its claim.
    pub(crate) fn claim(&self) -> Arc<Claim> {
        self.claim.clone()
    }
}

fn taken(by: &Receiver, from: &Receiver) -> Error {
    Error::new(condition::LINK_STOLEN, format!("{by} has taken the partition from {from}"))
}

impl Local {
    /// Takes a place among this node's receivers. Those that lose theirs are woken.
    pub(crate) fn claim(
        self: &Arc<Self>,
        partition: PartitionId,
        group: &str,
        receiver: Receiver,
        waker: Waker,
    ) -> Result<Held, Error> {
        let place = (partition, group.to_owned());
        let closed: Vec<Arc<Claim>> = self.closed.lock().iter().filter_map(Weak::upgrade).collect();
        let closed_before =
            closed.iter().filter(|old| old.place == place).map(|old| old.receiver.id.clone()).collect();
        let claim =
            Arc::new(Claim { place: place.clone(), receiver, stolen: OnceLock::new(), waker, closed_before });
        let mut readers = self.readers.lock();
        let others = readers.entry(place).or_default();
        check_attach(
            &claim.receiver,
            others.iter().filter(|other| !other.is_over()).map(|other| &other.receiver),
        )?;
        if claim.receiver.epoch.is_some() {
            for other in others.iter() {
                other.stolen.get_or_init(|| taken(&claim.receiver, &other.receiver));
                other.waker.wake_by_ref();
            }
        }
        others.push(claim.clone());
        drop(readers);
        Ok(Held { local: self.clone(), claim })
    }
}

impl Claim {
    /// Of which partition.
    pub(crate) fn partition(&self) -> PartitionId {
        self.place.0
    }

    /// The consumer group.
    pub(crate) fn group(&self) -> &str {
        &self.place.1
    }

    fn is_over(&self) -> bool {
        self.stolen.get().is_some()
    }
}

/// The receiver with the highest epoch, if any has an epoch.
fn owner<'a>(receivers: impl Iterator<Item = &'a Receiver>) -> Option<&'a Receiver> {
    receivers.filter(|receiver| receiver.epoch.is_some()).max_by_key(|receiver| receiver.epoch)
}

/// Whether a receiver may attach beside these others.
fn check_attach<'a>(new: &Receiver, others: impl Iterator<Item = &'a Receiver> + Clone) -> Result<(), Error> {
    match owner(others.clone()) {
        Some(owner) if new.epoch < owner.epoch => {
            let text = format!("{owner} owns the partition for this consumer group, so {new} can't read it");
            Err(Error::new(condition::LINK_STOLEN, text))
        }
        None if new.epoch.is_none() && others.count() >= READERS_MAX => {
            let text = format!("{READERS_MAX} receivers without an epoch are attached already");
            Err(Error::new(condition::RESOURCE_LIMIT_EXCEEDED, text))
        }
        _ => Ok(()),
    }
}

/// A receiver as the document names it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Seat {
    #[serde(flatten)]
    receiver: Receiver,
    node: u64,
    /// Differs each time the node starts.
    incarnation: u64,
    seen_ms: u64,
}

impl Seat {
    fn of(devices: &dyn DeviceHub, claim: &Claim) -> Seat {
        let place = devices.place();
        Seat {
            receiver: claim.receiver.clone(),
            node: place.node,
            incarnation: place.incarnation,
            seen_ms: devices.now_ms(),
        }
    }

    fn is_fresh(&self, now_ms: u64, within_ms: u64) -> bool {
        self.seen_ms.saturating_add(within_ms) > now_ms
    }
}

/// The receivers of a partition, by consumer group.
pub(crate) const OWNERS: Table<Vec<Seat>> = Table::new("amqp/owner/", Codec::json()).ignoring_undecodable();

/// Changes the list of receivers with compare-and-set. An empty list deletes the document.
async fn update_seats(
    devices: &dyn DeviceHub,
    claim: &Claim,
    change: impl Fn(&mut Vec<Seat>) -> Result<(), Error>,
) -> Result<(), Unclaimed> {
    let (partition, group) = &claim.place;
    let apply = |stored: Option<&Vec<Seat>>| {
        let mut seats = stored.cloned().unwrap_or_default();
        change(&mut seats)?;
        Ok((!seats.is_empty()).then_some(seats))
    };
    OWNERS.update(devices, *partition, group, apply).await.map(drop)
}

/// Why a place isn't taken.
#[derive(Debug, derive_more::From)]
pub(crate) enum Unclaimed {
    /// The error for the client.
    #[from]
    Refused(Error),
    /// The leader did not respond, and may have applied the request. Repeating the request is safe.
    Unanswered(HubError),
}

impl From<AskError> for Unclaimed {
    fn from(error: AskError) -> Unclaimed {
        match error {
            AskError::Hub(error) => Unclaimed::Unanswered(error),
            refused => Unclaimed::Refused(crate::errors::of_ask(&refused)),
        }
    }
}

/// Leaves out receivers whose node is gone, as this node sees it, or was started again.
fn without_gone(seats: &mut Vec<Seat>, hub: &dyn Hub, devices: &dyn DeviceHub) {
    let here = devices.place();
    let nodes = hub.metadata().nodes;
    seats.retain(|seat| {
        if seat.node == here.node {
            seat.incarnation == here.incarnation
        } else {
            nodes.iter().any(|node| node.node.0 == seat.node && node.alive)
        }
    });
}

/// Takes the place among receivers of all nodes.
pub(crate) async fn claim(
    hub: &Arc<dyn Hub>,
    devices: &Arc<dyn DeviceHub>,
    claim: &Claim,
) -> Result<(), Unclaimed> {
    let attach = |seats: &mut Vec<Seat>| {
        keep_other_live_seats(seats, claim, devices.now_ms());
        if check_attach(&claim.receiver, seats.iter().map(|seat| &seat.receiver)).is_err() {
            without_gone(seats, hub.as_ref(), devices.as_ref());
            check_attach(&claim.receiver, seats.iter().map(|seat| &seat.receiver))?;
        }
        take_seat(seats, devices.as_ref(), claim);
        Ok(())
    };
    update_seats(devices.as_ref(), claim, attach).await
}

fn keep_other_live_seats(seats: &mut Vec<Seat>, claim: &Claim, now_ms: u64) {
    let is_other = |id: &String| *id != claim.receiver.id && !claim.closed_before.contains(id);
    seats.retain(|seat| is_other(&seat.receiver.id) && seat.is_fresh(now_ms, LEASE_MS));
}

/// Adds the receiver. A receiver with an epoch replaces all others.
fn take_seat(seats: &mut Vec<Seat>, devices: &dyn DeviceHub, claim: &Claim) {
    if claim.receiver.epoch.is_some() {
        seats.clear();
    }
    seats.push(Seat::of(devices, claim));
}

/// Renews the receiver's lease. Returns the error for the client if another receiver has taken the partition. A leader
/// that doesn't answer is no reason to detach.
pub(crate) async fn look(devices: &Arc<dyn DeviceHub>, claim: &Claim) -> Option<Error> {
    let renew = |seats: &mut Vec<Seat>| {
        let now_ms = devices.now_ms();
        let own = seats.iter().find(|seat| seat.receiver.id == claim.receiver.id);
        if own.is_some_and(|own| own.is_fresh(now_ms, REFRESH_MS)) {
            return Ok(());
        }
        let is_listed = own.is_some();
        keep_other_live_seats(seats, claim, now_ms);
        if is_listed {
            seats.push(Seat::of(devices.as_ref(), claim));
            return Ok(());
        }
        // The receiver's lease has expired, or it has been replaced. Of two equal epochs, the later receiver wins.
        let owner = owner(seats.iter().map(|seat| &seat.receiver));
        if let Some(owner) = owner.filter(|owner| claim.receiver.epoch <= owner.epoch) {
            return Err(taken(owner, &claim.receiver));
        }
        // If the list is full, the receiver continues to read, and is listed again when there is room.
        if check_attach(&claim.receiver, seats.iter().map(|seat| &seat.receiver)).is_ok() {
            take_seat(seats, devices.as_ref(), claim);
        }
        Ok(())
    };
    match update_seats(devices.as_ref(), claim, renew).await {
        Err(Unclaimed::Refused(error)) if error.condition == condition::LINK_STOLEN => Some(error),
        _ => None,
    }
}

/// Removes the receiver from the list. If that fails, its entry ends with the lease.
pub(crate) async fn release(devices: &Arc<dyn DeviceHub>, claim: &Claim) {
    let detach = |seats: &mut Vec<Seat>| {
        seats.retain(|seat| seat.receiver.id != claim.receiver.id);
        Ok(())
    };
    drop(update_seats(devices.as_ref(), claim, detach).await);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(local: &Arc<Local>, epoch: Option<i64>) -> Result<Held, Error> {
        local.claim(PartitionId(1), "g", Receiver::new("id".into(), None, epoch), Waker::noop().clone())
    }

    /// The documents of release 0.2.0 have no names.
    #[test]
    fn stored_form() {
        let old = r#"{"id":"i","epoch":3,"node":1,"incarnation":2,"seen_ms":5}"#;
        let mut seat: Seat = serde_json::from_str(old).unwrap();
        assert_eq!(serde_json::to_string(&seat).unwrap(), old);
        seat.receiver.name = "a".into();
        assert_eq!(serde_json::to_string(&seat).unwrap(), old.replace(r#""node""#, r#""name":"a","node""#));
    }

    /// The epoch rules of Azure IoT Hub.
    #[test]
    fn epochs() {
        let local = Arc::new(Local::default());
        let plain: Vec<Held> = (0..READERS_MAX).map(|_| claim(&local, None).unwrap()).collect();
        assert_eq!(claim(&local, None).unwrap_err().condition, condition::RESOURCE_LIMIT_EXCEEDED);
        let first = claim(&local, Some(0)).unwrap();
        assert!(plain.iter().all(|held| held.stolen().is_some()) && first.stolen().is_none());
        assert_eq!(claim(&local, None).unwrap_err().condition, condition::LINK_STOLEN);
        let equal = claim(&local, Some(0)).unwrap();
        assert!(first.stolen().is_some());
        let higher = claim(&local, Some(7)).unwrap();
        assert!(equal.stolen().is_some() && higher.stolen().is_none());
        assert_eq!(claim(&local, Some(6)).unwrap_err().condition, condition::LINK_STOLEN);
        // An owner that has left holds nobody off.
        drop(higher);
        assert!(claim(&local, None).is_ok());
        drop((plain, first, equal));
        assert!(local.readers.lock().is_empty());
    }

    #[test]
    fn a_closed_owner_whose_release_is_under_way_holds_nobody_off() {
        let local = Arc::new(Local::default());
        let releasing = claim(&local, Some(1)).unwrap().claim();
        let mut seats =
            vec![Seat { receiver: releasing.receiver.clone(), node: 1, incarnation: 1, seen_ms: 0 }];
        let receiver = Receiver::new("next".into(), None, None);
        let next = local.claim(PartitionId(1), "g", receiver, Waker::noop().clone()).unwrap();
        drop(releasing);
        keep_other_live_seats(&mut seats, &next.claim(), 0);
        assert!(seats.is_empty());
    }
}
