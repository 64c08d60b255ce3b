//! Who may read a partition for a consumer group: receivers with an epoch take it from all others.
//!
//! An epoch that is at least the current one is accepted, and every other receiver is detached. A lower one is
//! refused, and one without an epoch while there is an owner. Without epochs there may be five.
//!
//! The truth is a document in the log of the partition, `amqp/owner/{group}`: it names the one receiver with
//! an epoch, or those without. Who attaches, at whichever node, judges what it says and writes itself into
//! it, on the condition that it has the version that was judged: of two at the same time one judges anew.
//! So it holds over nodes and survives leaders. All others look at it every few seconds, and give up when
//! they aren't named any more. Receivers of one node also meet in [`Local`], where the loser is woken at
//! once.
//!
//! A receiver says every [`REFRESH_MS`] that it is there. One that hasn't for [`LEASE_MS`] counts no more,
//! and one whose node is gone or was started again holds nobody off from then on.
//!
//! Between nodes two receivers may read at the same time for [`crate::AmqpLimits::owner_interval`]: no
//! event is lost by that, and the client's own checkpoint store decides whose progress counts.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Waker;

use fleetline_amqp::{Error, condition};
use fleetline_devices::{AskDocuments, Condition, Op, PutDocument, Request};
use fleetline_hub::devices::hub::{AskError, DeviceHub, answered};
use fleetline_hub::stream::{Hub, HubError};
use fleetline_iothub::errors::ErrorCode;
use fleetline_types::PartitionId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// Receivers without an epoch of one group and partition.
const READERS_MAX: usize = 5;
/// After so long without a word a receiver counts no more. Clocks of nodes may differ by half of it.
const LEASE_MS: u64 = 60_000;
/// How often a receiver says that it is there.
const REFRESH_MS: u64 = 20_000;
/// How often a change of the document is tried when others change it at the same time.
const ATTEMPTS: usize = 8;

type Place = (PartitionId, String);

/// Receivers of this node.
#[derive(Debug, Default)]
pub(crate) struct Local {
    readers: Mutex<HashMap<Place, Vec<Arc<Claim>>>>,
}

/// One receiver's claim.
#[derive(Debug)]
pub(crate) struct Claim {
    place: Place,
    epoch: Option<i64>,
    /// Its name in the document; drawn.
    id: String,
    stolen: AtomicBool,
    waker: Waker,
}

/// A claim that holds as long as this lives.
#[derive(Debug)]
pub(crate) struct Held {
    local: Arc<Local>,
    claim: Arc<Claim>,
}

impl Drop for Held {
    fn drop(&mut self) {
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
    /// Another one has taken its place.
    pub(crate) fn is_stolen(&self) -> bool {
        self.claim.stolen.load(Ordering::Acquire)
    }

    /// Another node's receiver has taken its place.
    pub(crate) fn lose(&self) {
        self.claim.stolen.store(true, Ordering::Release);
    }

    /// Its claim.
    pub(crate) fn claim(&self) -> Arc<Claim> {
        self.claim.clone()
    }
}

fn stolen(text: String) -> Error {
    Error::new(condition::LINK_STOLEN, text)
}

impl Local {
    /// Takes a place among this node's receivers. Those that lose theirs are woken.
    pub(crate) fn claim(
        self: &Arc<Self>,
        partition: PartitionId,
        group: &str,
        epoch: Option<i64>,
        id: String,
        waker: Waker,
    ) -> Result<Held, Error> {
        let place = (partition, group.to_owned());
        let claim =
            Arc::new(Claim { place: place.clone(), epoch, id, stolen: AtomicBool::new(false), waker });
        let mut readers = self.readers.lock();
        let others = readers.entry(place).or_default();
        judge(epoch, others.iter().filter(|other| !other.is_over()).map(|other| other.epoch))?;
        if epoch.is_some() {
            for other in others.iter() {
                other.stolen.store(true, Ordering::Release);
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

    fn is_over(&self) -> bool {
        self.stolen.load(Ordering::Acquire)
    }
}

/// Whether a receiver may attach beside others, of which these are the epochs.
fn judge(epoch: Option<i64>, others: impl Iterator<Item = Option<i64>> + Clone) -> Result<(), Error> {
    match (epoch, others.clone().flatten().max()) {
        (None, Some(current)) => {
            Err(stolen(format!("a receiver with epoch {current} owns the partition for this group")))
        }
        (Some(epoch), Some(current)) if epoch < current => {
            Err(stolen(format!("a receiver with the higher epoch {current} owns the partition")))
        }
        (None, None) if others.clone().count() >= READERS_MAX => {
            let text = format!("{READERS_MAX} receivers without an epoch are attached already");
            Err(Error::new(condition::RESOURCE_LIMIT_EXCEEDED, text))
        }
        _ => Ok(()),
    }
}

/// A receiver as the document names it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Seat {
    id: String,
    epoch: Option<i64>,
    node: u64,
    /// Differs each time the node starts.
    incarnation: u64,
    seen_ms: u64,
}

impl Seat {
    fn of(devices: &dyn DeviceHub, claim: &Claim) -> Seat {
        let place = devices.place();
        Seat {
            id: claim.id.clone(),
            epoch: claim.epoch,
            node: place.node,
            incarnation: place.incarnation,
            seen_ms: devices.now_ms(),
        }
    }

    fn is_fresh(&self, now_ms: u64, within_ms: u64) -> bool {
        self.seen_ms.saturating_add(within_ms) > now_ms
    }
}

/// The start of the documents' names; the consumer group follows.
pub(crate) const PREFIX: &str = "amqp/owner/";

fn name(group: &str) -> String {
    format!("{PREFIX}{group}")
}

/// The document's version and whom it names. One that can't be read names nobody.
async fn seats_of(
    devices: &Arc<dyn DeviceHub>,
    (partition, group): &Place,
) -> Result<(u64, Vec<Seat>), AskError> {
    let ask = AskDocuments::one(name(group));
    let answer = answered(devices.ask(*partition, Request::Documents(ask)).await?)?;
    let Some(document) = answer.documents.into_iter().next() else { return Ok((0, Vec::new())) };
    let seats = serde_json::from_slice(&document.row.value).unwrap_or_default();
    Ok((document.row.version, seats))
}

/// Writes whom the document names, from the version that was read.
async fn put(
    devices: &Arc<dyn DeviceHub>,
    (partition, group): &Place,
    version: u64,
    seats: &[Seat],
) -> Result<(), AskError> {
    let condition = if version == 0 { Condition::absent() } else { Condition::tag(version) };
    let value = serde_json::to_vec(seats).unwrap_or_default();
    let put = PutDocument { name: name(group), value: value.into(), condition, delete: seats.is_empty() };
    devices.change(*partition, Op::PutDocument(put)).await.map(drop)
}

fn is_precondition(error: &AskError) -> bool {
    matches!(error, AskError::Refused(refused) if refused.code == ErrorCode::PreconditionFailed.number())
}

/// Why a place isn't taken.
#[derive(Debug)]
pub(crate) enum Unclaimed {
    /// What the client hears.
    Refused(Error),
    /// The leader has no answer now. It may have done what it was asked; asking again does it once.
    Unanswered(HubError),
}

impl From<Error> for Unclaimed {
    fn from(error: Error) -> Unclaimed {
        Unclaimed::Refused(error)
    }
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
    let (here, nodes) = (devices.place(), hub.metadata().nodes);
    seats.retain(|seat| match seat.node == here.node {
        true => seat.incarnation == here.incarnation,
        false => nodes.iter().any(|node| node.node.0 == seat.node && node.alive),
    });
}

/// Takes the place among receivers of all nodes.
pub(crate) async fn claim(
    hub: &Arc<dyn Hub>,
    devices: &Arc<dyn DeviceHub>,
    claim: &Claim,
) -> Result<(), Unclaimed> {
    for _ in 0..ATTEMPTS {
        let (version, mut seats) = seats_of(devices, &claim.place).await?;
        let now_ms = devices.now_ms();
        seats.retain(|seat| seat.id != claim.id && seat.is_fresh(now_ms, LEASE_MS));
        if judge(claim.epoch, seats.iter().map(|seat| seat.epoch)).is_err() {
            without_gone(&mut seats, hub.as_ref(), devices.as_ref());
            judge(claim.epoch, seats.iter().map(|seat| seat.epoch))?;
        }
        if claim.epoch.is_some() {
            seats.clear();
        }
        seats.push(Seat::of(devices.as_ref(), claim));
        match put(devices, &claim.place, version, &seats).await {
            // Another one attaches at the same time: judge anew.
            Err(error) if is_precondition(&error) => {}
            done => return Ok(done?),
        }
    }
    Err(Error::new(condition::SERVER_BUSY, "many receivers attach at the same time").into())
}

/// Looks whether the place is still its own; `Some`: why not. That nobody can be asked now is no reason.
pub(crate) async fn look(devices: &Arc<dyn DeviceHub>, claim: &Claim) -> Option<Error> {
    let (version, mut seats) = seats_of(devices, &claim.place).await.ok()?;
    let now_ms = devices.now_ms();
    let own = seats.iter().find(|seat| seat.id == claim.id);
    if own.is_some_and(|own| own.is_fresh(now_ms, REFRESH_MS)) {
        return None;
    }
    let is_named = own.is_some();
    seats.retain(|seat| seat.id != claim.id && seat.is_fresh(now_ms, LEASE_MS));
    if !is_named {
        // It was taken for gone, or has lost its place. Of equal epochs the later one has it.
        let current = seats.iter().filter_map(|seat| seat.epoch).max();
        if let Some(current) = current.filter(|current| claim.epoch.is_none_or(|epoch| epoch <= *current)) {
            return Some(stolen(format!("a receiver with epoch {current} has taken the partition")));
        }
        if judge(claim.epoch, seats.iter().map(|seat| seat.epoch)).is_err() {
            // As many as may be have come meanwhile: it reads on, and is named again when there is room.
            return None;
        }
        if claim.epoch.is_some() {
            seats.clear();
        }
    }
    seats.push(Seat::of(devices.as_ref(), claim));
    // Who changes it at this moment is seen at the next look.
    drop(put(devices, &claim.place, version, &seats).await);
    None
}

/// Gives the place back.
pub(crate) async fn release(devices: &Arc<dyn DeviceHub>, claim: &Claim) {
    for _ in 0..ATTEMPTS {
        // What fails here ends with the lease.
        let Ok((version, mut seats)) = seats_of(devices, &claim.place).await else { return };
        let before = seats.len();
        seats.retain(|seat| seat.id != claim.id);
        if seats.len() == before || put(devices, &claim.place, version, &seats).await.is_ok() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(local: &Arc<Local>, epoch: Option<i64>) -> Result<Held, Error> {
        local.claim(PartitionId(1), "g", epoch, "id".into(), Waker::noop().clone())
    }

    /// The table of the public hub.
    #[test]
    fn epochs() {
        let local = Arc::new(Local::default());
        let plain: Vec<Held> = (0..READERS_MAX).map(|_| claim(&local, None).unwrap()).collect();
        assert_eq!(claim(&local, None).unwrap_err().condition, condition::RESOURCE_LIMIT_EXCEEDED);
        let first = claim(&local, Some(0)).unwrap();
        assert!(plain.iter().all(Held::is_stolen) && !first.is_stolen());
        assert_eq!(claim(&local, None).unwrap_err().condition, condition::LINK_STOLEN);
        let equal = claim(&local, Some(0)).unwrap();
        assert!(first.is_stolen());
        let higher = claim(&local, Some(7)).unwrap();
        assert!(equal.is_stolen() && !higher.is_stolen());
        assert_eq!(claim(&local, Some(6)).unwrap_err().condition, condition::LINK_STOLEN);
        // An owner that has left holds nobody off.
        drop(higher);
        assert!(claim(&local, None).is_ok());
        drop((plain, first, equal));
        assert!(local.readers.lock().is_empty());
    }
}
