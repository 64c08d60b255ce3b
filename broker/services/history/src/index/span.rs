//! The index of consecutive batches in memory, and the hashes that it stores.
//!
//! This code sees every batch on every replica. Of a batch from a gateway or a client, it reads only the table of keys.

use std::ops::Range;

use fleetline_batch::{BatchHeader, BatchReader, HEADER_BYTES, TrustedBatch};
use fleetline_codec::checksum;
use fleetline_devices::OUTBOX_PRODUCER;
use fleetline_hub::stream::StoredBatch;
use fleetline_hub::visible::is_hub_event;
use fleetline_types::PartitionId;
use siphasher::sip::SipHasher13;

/// A hash, and the first offset of a batch that has a record with that hash.
pub(crate) type Entry = (u32, u64);

/// The hash of records that were lost before they were indexed. They may have had any key, so every query reads there and
/// notices the loss. A key with the same hash only causes needless reads.
pub(crate) const LOST_HASH: u32 = u32::MAX - 1;

/// Hashes device IDs and topics. Clients choose them, so the seed is random.
#[derive(Clone, Copy)]
pub(crate) struct KeyHasher {
    pub(crate) seed: u64,
    pub(crate) mask: u32,
}

impl KeyHasher {
    /// The hash of a key's messages, or of its events. It is part of the format of files.
    pub(crate) fn hash(self, key: &[u8], is_event: bool) -> u32 {
        SipHasher13::new_with_keys(self.seed, u64::from(is_event)).hash(key) as u32 & self.mask
    }
}

/// Whether the hub has written a batch of a device partition. Only such batches have events.
pub(crate) fn is_from_outbox(partition: PartitionId, stored: &StoredBatch) -> bool {
    partition.is_of_devices()
        && BatchHeader::parse(&stored.batch).is_ok_and(|header| header.producer.id.0 == OUTBOX_PRODUCER)
}

/// Identifies a batch. A log that still has a file's last batch is the log from which the file was built.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Anchor {
    pub(crate) offset: u64,
    pub(crate) enqueued_ms: u64,
    /// The checksum of the batch's header, which has the checksum of its records.
    pub(crate) checksum: u32,
}

impl Anchor {
    pub(crate) fn of(stored: &StoredBatch) -> Anchor {
        let header = &stored.batch[..stored.batch.len().min(HEADER_BYTES)];
        Anchor { offset: stored.base_offset.0, enqueued_ms: stored.enqueued.0, checksum: checksum(header) }
    }
}

/// The entries of a range of offsets, in the order of the log.
#[derive(Clone, Debug, Default)]
pub(crate) struct Span {
    pub(crate) range: Range<u64>,
    pub(crate) entries: Vec<Entry>,
    pub(crate) log_bytes: u64,
    /// The last batch, or the default if there is none.
    pub(crate) anchor: Anchor,
}

impl Span {
    /// A span without records.
    pub(crate) fn empty(range: Range<u64>) -> Span {
        Span { range, ..Span::default() }
    }

    /// A span whose records are lost or deleted.
    pub(crate) fn lost(range: Range<u64>) -> Span {
        Span { entries: vec![(LOST_HASH, range.start)], ..Span::empty(range) }
    }

    /// Indexes the batches of a range. If the first batch starts earlier, the range grows to include it, down to `floor`.
    pub(crate) fn of(
        hasher: KeyHasher,
        partition: PartitionId,
        batches: &[StoredBatch],
        range: Range<u64>,
        floor: u64,
    ) -> Span {
        let batches = &batches[..batches.partition_point(|stored| stored.base_offset.0 < range.end)];
        let mut span =
            Span { anchor: batches.last().map(Anchor::of).unwrap_or_default(), ..Span::empty(range) };
        span.entries.reserve(batches.len());
        for stored in batches {
            let offset = stored.base_offset.0.max(floor);
            span.range.start = span.range.start.min(offset);
            span.log_bytes += stored.batch.len() as u64;
            // An invalid batch is left out, because a query can't read it either.
            if is_from_outbox(partition, stored) {
                let Ok(reader) = BatchReader::new(stored.batch.clone()) else { continue };
                let records = reader.map_while(Result::ok);
                span.entries
                    .extend(records.map(|view| (hasher.hash(&view.device, is_hub_event(&view)), offset)));
            } else if let Ok(batch) = TrustedBatch::new(&stored.batch) {
                span.entries.extend(batch.keys().map(|key| (hasher.hash(key, false), offset)));
            }
        }
        span
    }

    /// Appends the span that follows this span.
    pub(crate) fn append(&mut self, next: &Span) {
        self.range.end = next.range.end;
        self.entries.extend_from_slice(&next.entries);
        self.log_bytes += next.log_bytes;
        if next.log_bytes > 0 {
            self.anchor = next.anchor;
        }
    }
}
