//! Parked messages: outputs that a destination didn't accept, stored as documents in their source partition.
//!
//! A parked message with a time for its next attempt is waiting. Without that time it is a dead letter. Its key comes from its
//! position in the log, so parking the same output again after a failover replaces the document.
//!
//! Invariant: a dead letter is deleted only after its delivery, by an operator, or with its owner.
//!
//! Not here: delivering parked messages (`scheduler`).

pub(crate) mod amount;
pub(crate) mod backlog;
mod index;
pub(crate) mod needed_records;
pub(crate) mod owner_access;
pub(crate) mod resend;
pub(crate) mod settlement;
mod store;
pub(crate) mod takeover;

use std::borrow::Cow;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use bytes::Bytes;
use fleetline_devices::after_restore::documents::Offsets;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::stream::HubError;
use fleetline_routes::{LEFT_OUT, Output, Scope};
use fleetline_runtime::documents::hub_error;
use fleetline_runtime::{Codec, Table};
use fleetline_types::{Offset, PartitionId};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};

pub(crate) use self::index::{Cursor, Queue};
pub(crate) use self::store::{Change, Parking, Sorted, budget, delete_all};
use crate::failure::{Failure, RETRY, printable};

const CODEC: Codec<Parked> = Codec::json();
/// The key is `<owner>/<offset>-<index>`, with leading zeros.
pub(crate) const PARKED: Table<Parked> = Table::new("route/parked/", CODEC);
/// The leader that may park messages. The key is `<owner>/<term>`, and the value is that term.
pub(crate) const CLAIMS: Table<u64> = Table::new("route/claim/", Codec::json());
/// How far the clocks of two nodes can differ.
const CLOCK_SKEW_MS: u64 = 60_000;
/// The pause has reached its limit after this many retries.
const GROWING_RETRIES: usize = 16;
/// Release 0.5.0 stored a value that didn't fit its column in a file as a defect. The column's current type decides instead.
const FORMER_TYPE_DEFECT: &str = "the column \"";

/// The device ID, topic or partition key. The outputs of one sender keep their order.
pub(crate) fn sender_of(output: &Output) -> Cow<'_, str> {
    String::from_utf8_lossy(output.message.key())
}

/// The hash of a sender's name. It is the same in every process, so simulations can be repeated.
pub(crate) fn sender_hash(sender: &[u8]) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(sender)
}

/// The stored form of a parked message.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Parked<O = Output> {
    /// The offset of the source record. A restore converts it, and removes it if the record was lost.
    pub(crate) offset: Option<u64>,
    /// The output's position among the outputs of that record.
    pub(crate) index: u32,
    pub(crate) route: String,
    #[serde(default)]
    scope: Scope,
    /// The device ID, topic or partition key.
    pub(crate) key: String,
    pub(crate) enqueued_ms: u64,
    pub(crate) parked_ms: u64,
    /// The reason and the time of the latest failure.
    pub(crate) reason: String,
    pub(crate) failed_ms: u64,
    /// The attempts since it was parked, including the attempt that parked it.
    pub(crate) attempts: u32,
    /// Its failures since it was parked or resent.
    pub(crate) retries: usize,
    pub(crate) next_attempt_ms: Option<u64>,
    /// It waits for its first delivery, and its sender's later messages wait behind it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_held: bool,
    /// The generation of the endpoint that has last written it. Other owners and earlier releases store none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    generation: Option<u64>,
    /// The number of the latest [`resend::Resend`] that has included it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    resend: Option<u64>,
    /// `None` for a large output that was parked below feature level 6. Retention by time keeps its record until the scheduler adds it.
    pub(crate) output: Option<O>,
}

/// A parked message whose output isn't decoded.
pub(crate) type Outline = Parked<IgnoredAny>;

/// Decodes a document, whole or as an [`Outline`].
pub(crate) fn decode<O: DeserializeOwned>(key: &str, value: &[u8]) -> Result<Parked<O>, HubError> {
    serde_json::from_slice(value).map_err(|error| {
        HubError::Internal(format!("the document {:?} can't be decoded: {error}", PARKED.name(key)))
    })
}

impl<O> Parked<O> {
    /// Whether it is a message or an item that the results of its window lack. Only a replay can add it to them.
    fn is_left_out(&self) -> bool {
        !self.is_held && self.reason.starts_with(LEFT_OUT)
    }

    /// Whether it was last written before the replay that has started this generation. A generation is the time of its replay.
    fn precedes(&self, generation: u64) -> bool {
        match self.generation {
            Some(written_in) => written_in < generation,
            None => self.failed_ms.saturating_add(CLOCK_SKEW_MS) < generation,
        }
    }
}

impl Parked {
    fn new(output: &Output, now_ms: u64) -> Parked {
        Parked {
            offset: Some(output.message.offset.0),
            index: output.index,
            route: output.route.to_string(),
            scope: output.scope,
            key: sender_of(output).into_owned(),
            enqueued_ms: output.message.enqueued.0,
            parked_ms: now_ms,
            reason: String::new(),
            failed_ms: now_ms,
            attempts: 0,
            retries: 0,
            next_attempt_ms: None,
            is_held: false,
            generation: None,
            resend: None,
            output: Some(output.clone()),
        }
    }

    /// A message in its sender's queue. It may have failed already.
    fn held(output: &Output, failure: Option<Failure>, now_ms: u64) -> Parked {
        let reason = "a message of this sender has failed".to_owned();
        let mut parked =
            Parked { reason, next_attempt_ms: Some(now_ms), is_held: true, ..Parked::new(output, now_ms) };
        if let Some(failure) = failure {
            parked.retry(&failure, now_ms);
        }
        parked
    }

    /// An output with a defect has that defect as its reason.
    fn dead(output: &Output, reason: &str, now_ms: u64) -> Parked {
        let mut parked = Parked::new(output, now_ms);
        parked.give_up(output.defect.as_deref().unwrap_or(reason), now_ms);
        parked
    }

    /// The outputs to send. `rebuilt` has the outputs that the owner makes of the record now. They are preferred, so that a
    /// corrected route repairs its parked messages.
    pub(crate) fn outputs(&self, id: ParkedId, rebuilt: &[Output]) -> Vec<Output> {
        // Such a letter stands for all items that its message lacks, and they can belong to the results of other messages.
        if self.is_left_out() && self.output.is_some() {
            return self.output.iter().cloned().collect();
        }
        let mut rebuilt: Vec<Output> =
            rebuilt.iter().filter(|output| self.stands_for(&output.route, output.scope)).cloned().collect();
        if self.is_held && rebuilt.len() > 1 {
            rebuilt.retain(|output| output.index == self.index);
        }
        if rebuilt.is_empty() {
            rebuilt.extend(self.output.clone().map(|mut stored| {
                stored.defect.take_if(|defect| defect.starts_with(FORMER_TYPE_DEFECT));
                stored
            }));
        }
        for output in &mut rebuilt {
            // A restore can move the record. Its ID, and its order among the messages that the destination has, must stay.
            output.message.offset = Offset(id.offset);
        }
        if let (true, [output]) = (self.is_held, &mut rebuilt[..]) {
            // The sender's position in the destination must follow the order of the queue.
            output.index = id.index;
            output.is_last = false;
            output.fingerprint = self.output.as_ref().map_or(output.fingerprint, |stored| stored.fingerprint);
        }
        rebuilt
    }

    /// Whether this parked message stands for an output of a new evaluation. The index can't tell, because a changed route or
    /// twin shifts it.
    fn stands_for(&self, route: &str, scope: Scope) -> bool {
        match self.scope {
            Scope::Element(_) => scope == self.scope && route == self.route,
            Scope::Route => route == self.route,
            Scope::Message => true,
        }
    }

    /// Records a failed attempt, and schedules the next attempt.
    pub(crate) fn retry(&mut self, failure: &Failure, now_ms: u64) {
        let mut retry = RETRY;
        let pauses = (0..=self.retries.min(GROWING_RETRIES)).map(|_| failure.pause(&mut retry));
        self.next_attempt_ms = Some(now_ms + pauses.max().unwrap_or_default().as_millis() as u64);
        self.fail(&failure.reason(), now_ms);
        self.retries += 1;
    }

    /// Records a failed attempt, and makes this a dead letter.
    pub(crate) fn give_up(&mut self, reason: &str, now_ms: u64) {
        self.fail(reason, now_ms);
        self.next_attempt_ms = None;
        self.is_held = false;
    }

    fn fail(&mut self, reason: &str, now_ms: u64) {
        self.attempts = self.attempts.saturating_add(1);
        self.reason = printable(reason);
        self.failed_ms = now_ms;
    }

    /// Makes the message due now, with a new schedule of retries.
    fn requeue(&mut self, resend: Option<u64>, now_ms: u64) {
        self.resend = resend;
        self.next_attempt_ms = Some(now_ms);
        self.retries = 0;
    }
}

/// Converts the offset in a document after a restore. The key and the output keep the original offset, so IDs don't change.
pub(crate) fn after_restore(value: &Bytes, partition: PartitionId, offsets: &dyn Offsets) -> Option<Bytes> {
    let mut parked = CODEC.decode(value.clone()).ok()?;
    parked.offset = parked.offset.and_then(|offset| offsets.record(partition.0, offset));
    Some(CODEC.encode(&parked))
}

/// Identifies a parked message of an endpoint. Its text is `<partition>-<offset>-<index>`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[display("{}-{offset}-{index}", partition.0)]
pub(crate) struct ParkedId {
    pub(crate) partition: PartitionId,
    pub(crate) offset: u64,
    pub(crate) index: u32,
}

impl ParkedId {
    pub(crate) fn parse(text: &str) -> Option<ParkedId> {
        let (partition, rest) = text.split_once('-')?;
        ParkedId::in_partition(PartitionId(partition.parse().ok()?), rest)
    }

    /// The ID of the document with this key.
    pub(crate) fn of_key(partition: PartitionId, key: &str) -> Option<ParkedId> {
        ParkedId::in_partition(partition, key.rsplit_once('/')?.1)
    }

    fn in_partition(partition: PartitionId, text: &str) -> Option<ParkedId> {
        let (offset, index) = text.split_once('-')?;
        Some(ParkedId { partition, offset: offset.parse().ok()?, index: index.parse().ok()? })
    }

    /// The key of its document. Keys have the order of the log.
    pub(crate) fn key(self, endpoint: &str) -> String {
        format!("{endpoint}/{:020}-{:07}", self.offset, self.index)
    }
}

/// Whether a partition has a backlog, a parked message or a resend whose key starts with `prefix`.
pub(crate) async fn has_documents(
    devices: &dyn DeviceHub,
    partition: PartitionId,
    prefix: &str,
    needs_quorum: bool,
) -> Result<bool, HubError> {
    // Backlogs are read first, because a message enters its queue before it leaves its backlog.
    for table in [backlog::BACKLOGS.raw(), PARKED.raw(), resend::RESENDS.raw()] {
        let scan = table.scan(devices, partition, prefix).page_size(1);
        let mut scan = if needs_quorum { scan } else { scan.unconfirmed() };
        if scan.next_page().await.map_err(hub_error)?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The start of the keys of an endpoint's documents.
pub(crate) fn key_prefix(endpoint: &str) -> String {
    format!("{endpoint}/")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testkit::output;

    #[test]
    fn pauses_grow_to_a_minute() {
        let mut parked = Parked::held(&output(0, "d", "{}"), None, 0);
        parked.retry(&Failure::endpoint("500"), 0);
        assert_eq!(parked.next_attempt_ms, Some(250));
        (1..100).for_each(|_| parked.retry(&Failure::endpoint("500"), 0));
        assert_eq!(parked.next_attempt_ms, Some(60_000));
        parked.give_up("500", 2);
        assert_eq!((parked.attempts, parked.next_attempt_ms), (101, None));
    }

    #[test]
    fn a_letter_of_an_earlier_release_precedes_a_replay_only_if_no_clock_could_explain_that() {
        let mut letter = Parked::dead(&output(0, "d", "{}"), "400", 5000);
        assert_eq!([5001, 5001 + CLOCK_SKEW_MS].map(|replay_ms| letter.precedes(replay_ms)), [false, true]);
        letter.generation = Some(900_000);
        assert_eq!([900_000, 900_001].map(|replay_ms| letter.precedes(replay_ms)), [false, true]);
    }

    /// With its new offset, it would replace the row of a later message from the same millisecond in an upsert.
    #[test]
    fn a_dead_letter_keeps_its_offset_when_a_restore_has_moved_its_record() {
        let letter = Parked::dead(&output(7, "d", "stored"), "400", 0);
        let resent = letter.outputs(ParkedId::parse("0-7-0").unwrap(), &[output(1007, "d", "rebuilt")]);
        assert_eq!((resent[0].message.offset, &resent[0].body()[..]), (Offset(7), &b"rebuilt"[..]));
    }

    #[test]
    fn a_type_error_that_an_earlier_release_has_stored_is_no_defect() {
        for (defect, stays) in
            [("the column \"v\" can't hold its value", false), ("the body is not JSON", true)]
        {
            let letter =
                Parked::dead(&Output { defect: Some(defect.to_owned()), ..output(0, "d", "{}") }, "", 0);
            assert_eq!(letter.outputs(ParkedId::default(), &[])[0].defect.is_some(), stays);
        }
    }

    #[test]
    fn ids_and_keys() {
        let id = ParkedId::parse("3-1207-2").unwrap();
        assert_eq!(id.key("db"), "db/00000000000000001207-0000002");
        assert_eq!(ParkedId::of_key(PartitionId(3), &id.key("db")).unwrap().to_string(), "3-1207-2");
        for wrong in ["", "3", "3-1207", "3-1207-2-1", "a-b-c", "-1-2-3"] {
            assert_eq!(ParkedId::parse(wrong), None, "{wrong}");
        }
    }
}
