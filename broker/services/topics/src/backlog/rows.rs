//! The documents of backlogs, and their conversion after a restore.

use std::sync::Arc;

use bytes::Bytes;
use fleetline_devices::after_restore::documents::Offsets;
use fleetline_runtime::{Codec, Table};
use fleetline_topics::backlog::{self, BACKLOG_USAGE, BacklogUsage};
use fleetline_types::PartitionId;
use prost::Message;
use ring::digest::{SHA256, digest};

use crate::positions::restored_position;

/// The prefix of the queues. [`Owner::key`] follows.
pub(crate) const QUEUE: &str = "mqtt/backlog/queue/";
pub(super) const QUEUES: Table<Queue> = Table::new(QUEUE, Codec::new(Queue::encode, Queue::decode));
/// The name of a partition's [`CheckedRow`].
pub(crate) const CHECKED_NAME: &str = "mqtt/backlog/checked";
/// That document, with the empty key.
pub(super) const CHECKED: Table<CheckedRow> = Table::new(CHECKED_NAME, Codec::protobuf());
/// The counters of a partition, with the empty key.
pub(super) const USAGE: Table<BacklogUsage> = Table::new(
    BACKLOG_USAGE,
    Codec::new(BacklogUsage::encode, |bytes| {
        BacklogUsage::decode(&bytes).ok_or_else(|| "not the counters of backlogs".to_owned())
    }),
);
/// The parts of the copied messages, by [`copy_key`].
pub(super) const COPIES: Table<Bytes> = Table::new(backlog::COPIES, Codec::RAW);
/// The size of each part of a copy but the last, which is shorter and may be empty.
pub(super) const PART_BYTES: usize = 512 << 10;

pub(super) fn copy_key(offset: u64, part: usize) -> String {
    format!("{offset:016x}/{part}")
}

pub(super) fn offset_of_copy(key: &str) -> Option<u64> {
    u64::from_str_radix(key.split_once('/')?.0, 16).ok()
}

/// The owner of a queue.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
pub(crate) enum Owner {
    /// The session of a client ID.
    #[display("the session {_0:?}")]
    Session(Arc<str>),
    /// A shared subscription, by `{group}/{filter}`.
    #[display("the shared subscription {_0:?}")]
    Share(Arc<str>),
}

impl Owner {
    /// The key of its queue. It is a hash, because the name may be too long for a key.
    pub(super) fn key(&self) -> String {
        let (kind, name) = match self {
            Owner::Session(client) => ('c', client),
            Owner::Share(share) => ('s', share),
        };
        let mut first = [0; 16];
        first.copy_from_slice(&digest(&SHA256, name.as_bytes()).as_ref()[..16]);
        format!("{kind}{:032x}", u128::from_be_bytes(first))
    }
}

/// As [`Queued::filter`]: the message may wait for any filter, and counts toward the limit of suspended subscriptions.
pub(super) const ANY_SUSPENDED: u32 = u32::MAX;

/// A message in a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Queued {
    pub(super) offset: u64,
    /// When it expires; 0 for never.
    pub(super) expires_ms: u64,
    /// The hash of the filter that it waits for. It is 0 if the owner has only one filter, or if several match. See
    /// also [`ANY_SUSPENDED`].
    pub(super) filter: u32,
}

impl Queued {
    pub(super) fn has_expired(&self, now_ms: u64) -> bool {
        (1..=now_ms).contains(&self.expires_ms)
    }
}

/// The copied messages of one partition that wait for one owner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Queue {
    pub(super) owner: Owner,
    /// In the order of their offsets.
    pub(super) messages: Vec<Queued>,
    /// The offset after a message that was lost because of a limit; 0 for none.
    pub(super) lost_before: u64,
}

#[derive(Clone, PartialEq, Message)]
struct QueueRow {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(bool, tag = "2")]
    is_share: bool,
    /// Each offset minus the one before it.
    #[prost(uint64, repeated, tag = "3")]
    gaps: Vec<u64>,
    /// Each message's expiry. It is empty if no message expires.
    #[prost(uint64, repeated, tag = "4")]
    expires_ms: Vec<u64>,
    #[prost(uint64, tag = "5")]
    lost_before: u64,
    /// Each message's filter. It is empty if all are 0.
    #[prost(fixed32, repeated, tag = "6")]
    filters: Vec<u32>,
}

impl Queue {
    pub(super) fn new(owner: Owner) -> Queue {
        Queue { owner, messages: Vec::new(), lost_before: 0 }
    }

    /// The offset after its last message.
    pub(super) fn end(&self) -> u64 {
        self.messages.last().map_or(0, |last| last.offset + 1)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.messages.is_empty() && self.lost_before == 0
    }

    pub(super) fn encode(&self) -> Bytes {
        let (Owner::Session(name) | Owner::Share(name)) = &self.owner;
        let is_share = matches!(self.owner, Owner::Share(_));
        let mut row = QueueRow {
            name: name.to_string(),
            is_share,
            lost_before: self.lost_before,
            ..QueueRow::default()
        };
        let mut previous = 0;
        for queued in &self.messages {
            row.gaps.push(queued.offset - previous);
            previous = queued.offset;
        }
        if self.messages.iter().any(|queued| queued.expires_ms > 0) {
            row.expires_ms = self.messages.iter().map(|queued| queued.expires_ms).collect();
        }
        if self.messages.iter().any(|queued| queued.filter > 0) {
            row.filters = self.messages.iter().map(|queued| queued.filter).collect();
        }
        row.encode_to_vec().into()
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Queue, String> {
        let row = QueueRow::decode(bytes).map_err(|error| error.to_string())?;
        let name: Arc<str> = row.name.into();
        let owner = if row.is_share { Owner::Share(name) } else { Owner::Session(name) };
        let mut messages = Vec::with_capacity(row.gaps.len());
        let mut offset = 0u64;
        for (index, gap) in row.gaps.into_iter().enumerate() {
            offset = offset.saturating_add(gap);
            let expires_ms = row.expires_ms.get(index).copied().unwrap_or(0);
            messages.push(Queued {
                offset,
                expires_ms,
                filter: row.filters.get(index).copied().unwrap_or(0),
            });
        }
        Ok(Queue { owner, messages, lost_before: row.lost_before })
    }
}

/// The offsets for which the queues are complete: each waiting message there is in its queue, or the queue records a loss.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(super) struct CheckedRow {
    #[prost(uint64, tag = "1")]
    pub(super) from: u64,
    #[prost(uint64, tag = "2")]
    pub(super) to: u64,
    /// Since the first check, records before `from` were deleted without a check.
    #[prost(bool, tag = "3")]
    pub(super) has_gap: bool,
    /// In a device partition: about when the last subscription began, in milliseconds since 1970.
    #[prost(uint64, tag = "4")]
    pub(super) subscribed_ms: u64,
}

/// A restore moves the records that the log still has. If such a record was copied already, its reader would get it twice.
pub(crate) fn restored_queue(value: &Bytes, partition: PartitionId, offsets: &dyn Offsets) -> Option<Bytes> {
    let mut queue = Queue::decode(value.clone()).ok()?;
    let stays = |offset: u64| offsets.record(partition.0, offset) == Some(offset);
    queue.messages.retain(|queued| stays(queued.offset));
    if !queue.lost_before.checked_sub(1).is_some_and(stays) {
        queue.lost_before = 0;
    }
    Some(queue.encode())
}

pub(crate) fn restored_checked(
    value: &Bytes,
    partition: PartitionId,
    offsets: &dyn Offsets,
) -> Option<Bytes> {
    let row = CheckedRow::decode(value.clone()).ok()?;
    let [from, to] = [row.from, row.to].map(|offset| restored_position(offsets, partition.0, offset));
    Some(CheckedRow { from, to, ..row }.encode_to_vec().into())
}
