//! [`TrustedBatch`], for the services that look at every batch of the log but need little of it.
//!
//! The history index and the monitors use it. It doesn't compute the CRC, because the leader has verified the batch, and the log
//! verifies the bytes that it reads from the disk. Don't use it for a client's bytes, or to deliver records.
//!
//! Invariant: apart from the CRC, it accepts exactly the keys and records that [`BatchReader`](crate::BatchReader) accepts.

use std::borrow::Cow;
use std::ops::Range;

use bytes::Bytes;
use fleetline_codec::Reader;
use fleetline_types::TimestampMs;

use super::{Parts, RecordView, record_at, unpack};
use crate::BatchError;
use crate::header::{BatchHeader, Compression, HEADER_BYTES};
use crate::limits::LONG_KEY_BYTES_MAX;

/// A batch that was read from the log.
#[derive(Debug)]
pub struct TrustedBatch<'a> {
    header: BatchHeader,
    /// The whole batch, or the uncompressed body of a compressed batch.
    raw: Cow<'a, Bytes>,
    /// The keys in `raw`. The records follow them.
    table: Range<usize>,
}

/// The last record of a run so far.
struct Run<'a> {
    key: &'a [u8],
    lists: &'a [u8],
    place: u64,
    start: usize,
    parts: Parts,
}

impl<'a> TrustedBatch<'a> {
    /// Checks the header and the keys. Unless the batch is compressed, this allocates nothing and touches no record.
    ///
    /// # Errors
    /// When the header, the length, the compression or the table of keys is invalid.
    pub fn new(batch: &'a Bytes) -> Result<TrustedBatch<'a>, BatchError> {
        let header = BatchHeader::parse(batch)?;
        if header.total_len as usize != batch.len() {
            return Err(BatchError::Length { claimed: header.total_len as usize, found: batch.len() });
        }
        let (raw, body): (Cow<'a, Bytes>, usize) = match header.compression {
            Compression::None => (Cow::Borrowed(batch), HEADER_BYTES),
            Compression::Lz4 => (Cow::Owned(unpack(&batch[HEADER_BYTES..], header.raw_len as usize)?), 0),
        };
        let mut reader = Reader::new(&raw[body..]);
        let count = reader.count("devices", header.count as usize, 1)?;
        let start = body + reader.position();
        for _ in 0..count {
            reader.prefixed("device id", LONG_KEY_BYTES_MAX)?;
        }
        let table = start..body + reader.position();
        Ok(TrustedBatch { header, raw, table })
    }

    /// The keys of the records, such as device IDs.
    pub fn keys(&self) -> impl Iterator<Item = &[u8]> {
        let mut reader = Reader::new(&self.raw[self.table.clone()]);
        std::iter::from_fn(move || reader.prefixed("device id", LONG_KEY_BYTES_MAX).ok())
    }

    /// The last record of each *run* among the records at `places`, with its place. The batch's first record has place 0.
    ///
    /// A run is a series of one key's records that have the same system and application properties. Records of other keys don't
    /// interrupt it. The runs are in the order of their first records. Reading ends before an invalid record.
    pub fn last_of_runs(&self, places: Range<u64>) -> Vec<(u64, RecordView)> {
        let raw: &[u8] = &self.raw;
        // Each key, with the position of its current run.
        let mut keys: Vec<(&[u8], Option<usize>)> = self.keys().map(|key| (key, None)).collect();
        let mut runs: Vec<Run<'_>> = Vec::with_capacity(keys.len());
        let (count, mut at) = (u64::from(self.header.count), self.table.end);
        for place in 0..count.min(places.end) {
            let Ok((parts, Range { start, end })) = record_at(raw, at) else { break };
            let Ok(index) = usize::try_from(parts.device) else { break };
            let Some(&(key, current)) = keys.get(index) else { break };
            if place + 1 == count && end < raw.len() {
                break;
            }
            at = end;
            if place < places.start {
                continue;
            }
            let lists = &raw[start + parts.lists.start..start + parts.lists.end];
            let run = Run { key, lists, place, start, parts };
            match current {
                Some(current) if runs[current].lists == lists => runs[current] = run,
                _ => {
                    keys[index].1 = Some(runs.len());
                    runs.push(run);
                }
            }
        }
        runs.iter().map(|run| (run.place, self.view(run))).collect()
    }

    fn view(&self, run: &Run<'_>) -> RecordView {
        let time = TimestampMs(self.header.base_time.0.wrapping_add_signed(run.parts.time_delta));
        RecordView::of(&self.raw, run.start, &run.parts, self.raw.slice_ref(run.key), time)
    }
}
