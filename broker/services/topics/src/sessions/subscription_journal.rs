//! The subscription journal, which keeps the cost of saving a session independent of the number of its subscriptions.
//!
//! ```text
//! segment first .. segment end - 1        documents that never change once the session names them
//! the session's document                  first, end, and the changes since the last segment
//! ```
//!
//! When the changes in the session's document exceed [`INLINE_BYTES_MAX`], a save moves them to new segments. When most records
//! in the segments are outdated, the connection writes all its subscriptions once more, and `first` moves past the old segments.
//!
//! Invariants:
//! 1. Writing the session's document commits its segments, so subscriptions and cursors change atomically.
//! 2. Only the session's current connection overwrites a segment, and only a segment that was never committed.
//! 3. A segment of an ended session, or one before `first`, is never needed again. A sweep deletes those that a crash left.

use std::collections::BTreeMap;
use std::mem::take;
use std::ops::Range;

use bytes::Bytes;
use fleetline_devices::level_limits::BULK_MAX;
use fleetline_devices::{Condition, Op};
use fleetline_hub::stream::HubError;
use fleetline_runtime::{Codec, Table};
use fleetline_types::{PartitionId, situation};
use futures::{StreamExt, TryStreamExt, stream};
use prost::Message;

use super::rows::{Extension, SessionRow, StoredSession, SubscriptionRow};
use super::store::{ATTEMPTS, Session, Sessions};
use crate::clients::permissions::Rights;
use crate::error::{TopicsError, hub_error};

/// The start of the names of segments. The client id, a NUL, the session's number and the segment's number follow.
pub(crate) const SEGMENT: &str = "mqtt/subscriptions/";
/// The encoded segments.
const SEGMENTS: Table<Bytes> = Table::new(SEGMENT, Codec::RAW);
/// Bytes of subscription changes that stay in the session's document, which every save rewrites.
const INLINE_BYTES_MAX: usize = 1 << 10;
/// A segment is full at this size.
const SEGMENT_BYTES: usize = 48 << 10;
/// Bytes of the tag and the length of a record, at most.
const FRAME_BYTES: usize = 4;
/// Outdated records that never cause a rewrite.
const OUTDATED_MIN: usize = 64;
/// Segments that are written at the same time.
const WRITES_AT_ONCE: usize = 8;

/// Changes of a session's subscriptions. Removals apply first.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct SegmentRow {
    /// Filters whose subscriptions have ended.
    #[prost(string, repeated, tag = "1")]
    pub(crate) unsubscribed: Vec<String>,
    /// New and changed subscriptions.
    #[prost(message, repeated, tag = "2")]
    pub(crate) subscriptions: Vec<SubscriptionRow>,
}

/// A connection's record of how its session is stored. It goes with the [`Session`] into each save.
#[derive(Debug, Default)]
pub struct Journal {
    pub(super) extension: Extension,
    /// Records in the segments, including outdated ones.
    records: usize,
    /// Segments from here to the first one are still to be deleted.
    undeleted: u64,
    in_segments: usize,
}

impl Journal {
    pub(super) fn new(extension: Extension) -> Journal {
        Journal { undeleted: extension.first_segment, extension, ..Journal::default() }
    }

    /// How many of the subscriptions that the session was opened with are in segments. They come first. The others have to be in
    /// the row of each save, until a save moves them to a segment.
    pub fn in_segments(&self) -> usize {
        self.in_segments
    }

    /// Records the end of a subscription for the next save.
    pub fn unsubscribed(&mut self, filter: String) {
        if !self.extension.segments().is_empty() {
            self.extension.unsubscribed.push(filter);
        }
    }

    /// Gives up the segments if most of their records are outdated. If it returns `true`, the next save needs all subscriptions.
    pub fn restart_if_outdated(&mut self, subscriptions: usize) -> bool {
        let is_outdated = self.records > 2 * subscriptions + OUTDATED_MIN;
        if is_outdated {
            (self.extension.first_segment, self.records) = (self.extension.end_segment, 0);
            self.extension.unsubscribed.clear();
        }
        is_outdated
    }

    /// The topics of unacknowledged retained messages, by packet id.
    pub fn retained_topics(&mut self) -> &mut BTreeMap<u32, String> {
        &mut self.extension.retained_topics
    }

    /// Makes the next save store what the authentication service grants now. That decides which messages wait for the session.
    pub fn set_grant(&mut self, rights: &Rights) {
        self.extension.grant = rights.grant().map(|grant| Box::new((*grant).clone()));
    }

    /// All segments that may exist.
    pub(super) fn written(&self) -> Range<u64> {
        self.undeleted..self.extension.end_segment
    }
}

/// The prefix of the keys of one session's segments. A client ID can't contain NUL.
fn prefix(client: &str, session: u64) -> String {
    format!("{client}\0{session:016x}/")
}

fn name(client: &str, session: u64, segment: u64) -> String {
    format!("{}{segment:016x}", prefix(client, session))
}

/// The client id, session number and segment number of a name.
fn parse(name: &str) -> Option<(&str, u64, u64)> {
    let (client, numbers) = name.rsplit_once('\0')?;
    let (session, segment) = numbers.split_once('/')?;
    Some((client, u64::from_str_radix(session, 16).ok()?, u64::from_str_radix(segment, 16).ok()?))
}

/// Divides changes into segments.
fn divide(unsubscribed: &[String], subscriptions: &[SubscriptionRow]) -> Vec<Bytes> {
    let removal =
        |filter: &String| SegmentRow { unsubscribed: vec![filter.clone()], ..SegmentRow::default() };
    let change =
        |row: &SubscriptionRow| SegmentRow { subscriptions: vec![row.clone()], ..SegmentRow::default() };
    let mut segments = Vec::new();
    let mut last = Vec::new();
    // Concatenated protobuf messages read as one message with the records of all.
    for record in unsubscribed.iter().map(removal).chain(subscriptions.iter().map(change)) {
        if last.len() + record.encoded_len() > SEGMENT_BYTES && !last.is_empty() {
            segments.push(take(&mut last).into());
        }
        last.extend(record.encode_to_vec());
    }
    segments.push(last.into());
    segments
}

/// The subscriptions that result from a series of changes, in the order of their last change.
#[derive(Default)]
struct Replay {
    rows: Vec<Option<SubscriptionRow>>,
    positions: BTreeMap<String, usize>,
}

impl Replay {
    fn apply(&mut self, changes: SegmentRow) {
        for filter in &changes.unsubscribed {
            if let Some(position) = self.positions.remove(filter) {
                self.rows[position] = None;
            }
        }
        for row in changes.subscriptions {
            if let Some(position) = self.positions.insert(row.filter.clone(), self.rows.len()) {
                self.rows[position] = None;
            }
            self.rows.push(Some(row));
        }
    }
}

impl Sessions {
    /// Completes the subscriptions of `row` with those in its segments. Returns the number of records in the segments, or `None`
    /// if a segment is missing because the session has changed since it was read. `row` is then unchanged.
    pub(crate) async fn read_segments(
        &self,
        client: &str,
        row: &mut SessionRow,
        extension: &Extension,
    ) -> Result<Option<usize>, HubError> {
        let mut wanted = extension.segments();
        if wanted.is_empty() {
            return Ok(Some(0));
        }
        let scan = SEGMENTS.scan(&*self.devices, self.documents.home(client), &prefix(client, row.since));
        let mut scan = scan.starting_at(&name(client, row.since, wanted.start));
        let mut replay = Replay::default();
        let mut records = 0;
        while !wanted.is_empty() {
            let Some(documents) = scan.next_page().await.map_err(hub_error)? else {
                return Ok(None);
            };
            for (document, number) in documents.into_iter().zip(&mut wanted) {
                if document.key != name(client, row.since, number) {
                    return Ok(None);
                }
                let segment = SegmentRow::decode(document.value);
                let segment = segment.map_err(|error| HubError::Internal(error.to_string()))?;
                records += segment.unsubscribed.len() + segment.subscriptions.len();
                replay.apply(segment);
            }
        }
        let unsubscribed = extension.unsubscribed.clone();
        replay.apply(SegmentRow { unsubscribed, subscriptions: take(&mut row.subscriptions) });
        row.subscriptions = replay.rows.into_iter().flatten().collect();
        Ok(Some(records))
    }

    /// The session with all its subscriptions. If it has changed meanwhile, it is read again. `None`: it has ended.
    pub(crate) async fn complete(
        &self,
        mut stored: StoredSession,
    ) -> Result<Option<StoredSession>, HubError> {
        for _ in 0..ATTEMPTS {
            if self.read_segments(&stored.client, &mut stored.row, &stored.extension).await?.is_some() {
                return Ok(Some(stored));
            }
            match self.find(&stored.client).await? {
                Some(newer) if newer.version != stored.version => stored = newer,
                // A segment is lost for good, so the session can't be resumed.
                _ => return Ok(None),
            }
        }
        Err(HubError::Unavailable("a session that keeps changing its subscriptions".to_owned()))
    }

    /// Gives a session that was just opened all its subscriptions.
    pub(super) async fn load(&self, session: &mut Session, journal: &mut Journal) -> Result<(), HubError> {
        let inline = session.row.subscriptions.len();
        let records = self.read_segments(&session.client, &mut session.row, &journal.extension).await?;
        let missing = || HubError::Unavailable("a part of this session's subscriptions".to_owned());
        journal.records = records.ok_or_else(missing)?;
        journal.in_segments = session.row.subscriptions.len().saturating_sub(inline);
        Ok(())
    }

    /// Moves the subscription changes of a session to new segments if they are large. `false`: another connection has the session.
    pub(super) async fn append(
        &self,
        session: &mut Session,
        journal: &mut Journal,
    ) -> Result<bool, TopicsError> {
        let unsubscribed = &journal.extension.unsubscribed;
        let subscriptions = &session.row.subscriptions;
        let records = unsubscribed.len() + subscriptions.len();
        let bytes =
            unsubscribed.iter().map(String::len).chain(subscriptions.iter().map(Message::encoded_len));
        if bytes.sum::<usize>() + records * FRAME_BYTES <= INLINE_BYTES_MAX {
            return Ok(true);
        }
        let segments = divide(unsubscribed, subscriptions);
        let numbers = journal.extension.end_segment..journal.extension.end_segment + segments.len() as u64;
        let writes =
            numbers.clone().zip(segments).map(|(number, value)| self.write_segment(session, number, value));
        let writes: Vec<_> = writes.collect();
        let written: Vec<bool> = stream::iter(writes).buffer_unordered(WRITES_AT_ONCE).try_collect().await?;
        if written.contains(&false) {
            return Ok(false);
        }
        journal.extension.end_segment = numbers.end;
        journal.records += records;
        (journal.extension.unsubscribed, session.row.subscriptions) = (Vec::new(), Vec::new());
        Ok(true)
    }

    /// `false`: another connection has the session.
    async fn write_segment(&self, session: &Session, number: u64, value: Bytes) -> Result<bool, TopicsError> {
        let home = self.documents.home(&session.client);
        let name = name(&session.client, session.row.since, number);
        let mut expected = 0;
        while SEGMENTS.put(&*self.devices, home, &name, expected, Some(&value)).await?.version().is_none() {
            situation("two connections of a session write the same segment");
            // The order matters. If the session is still ours after this read, no later connection has written that version.
            expected = SEGMENTS.get(&*self.devices, home, &name).await?.version;
            if self.find(&session.client).await?.is_none_or(|stored| stored.version != session.version) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Deletes the segments that the saved session no longer names.
    pub(super) async fn delete_outdated(&self, session: &Session, journal: &mut Journal) {
        let outdated = journal.undeleted..journal.extension.first_segment;
        journal.undeleted = outdated.end;
        self.delete_segments(&session.client, session.row.since, outdated).await;
    }

    /// Deletes segments. After a failure [`Sessions::delete_orphans`] finds the rest.
    pub(super) async fn delete_segments(&self, client: &str, session: u64, numbers: Range<u64>) {
        let names = numbers.map(|number| name(client, session, number)).collect();
        self.delete_all(self.documents.home(client), names).await;
    }

    async fn delete_all(&self, partition: PartitionId, names: Vec<String>) {
        for names in names.chunks(BULK_MAX) {
            let delete = |name: &String| Op::PutDocument(SEGMENTS.operation(name, Condition::upsert(), None));
            if let Err(error) = self.devices.change(partition, Op::bulk(names.iter().map(delete))).await {
                return tracing::debug!(%partition, %error, "segments of subscriptions can't be deleted now");
            }
        }
    }

    /// Deletes the segments of a partition that no session needs.
    pub(crate) async fn delete_orphans(&self, partition: PartitionId) -> Result<(), HubError> {
        let mut scan = SEGMENTS.scan(&*self.devices, partition, "");
        while let Some(documents) = scan.next_page().await.map_err(hub_error)? {
            let segments: Vec<_> = documents.iter().filter_map(|document| parse(&document.key)).collect();
            let mut orphans = Vec::new();
            for of_client in segments.chunk_by(|one, next| one.0 == next.0) {
                // The session is read after its segments, so it is at least as new as they are.
                let stored = self.find(of_client[0].0).await?;
                for &(client, session, number) in of_client {
                    let is_needed = stored.as_ref().is_some_and(|stored| {
                        stored.row.since == session && number >= stored.extension.first_segment
                    });
                    orphans.extend((!is_needed).then(|| name(client, session, number)));
                }
            }
            self.delete_all(partition, orphans).await;
        }
        Ok(())
    }
}
