//! Reading records out of a batch, without copying.
//!
//! Used by consumers: the client crate, route evaluation and functions. Each record is fully validated when it is
//! reached. The returned slices keep the batch alive.
//!
//! Invariants: nothing is read of a batch that doesn't verify; a reader takes memory only for the
//! device table and, of a compressed batch, for the uncompressed bytes, and both are bounded by a
//! header that was checked before ([`crate::limits`]).
//!
//! Not here: which record to begin with (offsets are the stream's), what properties mean.

pub(crate) mod trusted;

use std::ops::Range;

use bytes::Bytes;
use fleetline_codec::{DecodeError, Reader};
use fleetline_types::TimestampMs;

use crate::BatchError;
use crate::header::{BatchHeader, Compression, HEADER_BYTES};
use crate::limits::{BATCH_BYTES_MAX, LONG_KEY_BYTES_MAX, PROPERTIES_MAX, PROPERTY_BYTES_MAX};

/// One record of a batch; all parts are slices of it.
#[derive(Clone, Debug)]
pub struct RecordView {
    /// The device (or any other key) that it is of.
    pub device: Bytes,
    /// When it was made, as its producer said.
    pub time: TimestampMs,
    /// Which endpoints its routes chose, one bit each.
    pub endpoints: u64,
    /// The payload.
    pub body: Bytes,
    /// Both property lists as stored; empty when there are none.
    lists: Bytes,
    /// The range of the system properties in `lists`. The application properties follow until the end.
    system: Range<u32>,
    properties_from: u32,
}

impl RecordView {
    /// Reads a standalone record that starts at `at` in `raw`, after its device's name.
    pub(crate) fn alone(raw: Bytes, at: usize, time: TimestampMs) -> Option<RecordView> {
        let mut reader = Reader::new(&raw[at..]);
        let len = reader.varint_u32("record length").ok()? as usize;
        let parts = parse_record(&mut reader.sub("record", len).ok()?).ok()?;
        let start = at + reader.position() - len;
        Some(RecordView::of(&raw, start, &parts, raw.slice(..at), time))
    }

    /// A record that begins at `start`.
    #[inline(always)]
    fn of(raw: &Bytes, start: usize, parts: &Parts, device: Bytes, time: TimestampMs) -> RecordView {
        let base = parts.lists.start;
        let has_none = parts.lists.len() == LISTS_EMPTY;
        RecordView {
            device,
            time,
            endpoints: parts.endpoints,
            body: raw.slice(start + parts.body.start..start + parts.body.end),
            lists: if has_none {
                Bytes::new()
            } else {
                raw.slice(start + parts.lists.start..start + parts.lists.end)
            },
            system: if has_none {
                0..0
            } else {
                (parts.system.start - base) as u32..(parts.system.end - base) as u32
            },
            properties_from: if has_none { 0 } else { (parts.properties_from - base) as u32 },
        }
    }

    /// The system properties, in the order of the producer.
    pub fn system(&self) -> SystemProperties {
        SystemProperties { rest: self.lists.slice(self.system.start as usize..self.system.end as usize) }
    }

    /// The application properties, in the order of the producer.
    pub fn properties(&self) -> Properties {
        Properties { rest: self.lists.slice(self.properties_from as usize..) }
    }

    /// The system properties as borrowed slices, which avoids reference counting.
    #[inline]
    pub fn system_slices(&self) -> impl Iterator<Item = (u8, &[u8])> {
        let mut rest = Reader::new(&self.lists[self.system.start as usize..self.system.end as usize]);
        std::iter::from_fn(move || Some((rest.u8("system property").ok()?, value(&mut rest)?)))
    }

    /// The same of the application properties.
    #[inline]
    pub fn property_slices(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let mut rest = Reader::new(&self.lists[self.properties_from as usize..]);
        std::iter::from_fn(move || Some((value(&mut rest)?, value(&mut rest)?)))
    }
}

/// The next name or value of a list; `None` at its end.
#[inline]
fn value<'a>(rest: &mut Reader<'a>) -> Option<&'a [u8]> {
    rest.prefixed("property", PROPERTY_BYTES_MAX).ok()
}

/// Takes a length-prefixed slice off the front of bytes that were checked when the record was read.
fn take(rest: &mut Bytes) -> Bytes {
    let mut reader = Reader::new(rest);
    let len = reader.varint("property").unwrap_or_default() as usize;
    let start = reader.position().min(rest.len());
    let mut value = rest.split_off(start);
    *rest = value.split_off(len.min(value.len()));
    value
}

/// Iterates over system properties: number and value.
#[derive(Clone, Debug)]
pub struct SystemProperties {
    rest: Bytes,
}

impl Iterator for SystemProperties {
    type Item = (u8, Bytes);

    fn next(&mut self) -> Option<(u8, Bytes)> {
        let id = *self.rest.first()?;
        self.rest = self.rest.slice(1..);
        Some((id, take(&mut self.rest)))
    }
}

/// Iterates over application properties: name and value.
#[derive(Clone, Debug)]
pub struct Properties {
    rest: Bytes,
}

impl Iterator for Properties {
    type Item = (Bytes, Bytes);

    fn next(&mut self) -> Option<(Bytes, Bytes)> {
        if self.rest.is_empty() {
            return None;
        }
        Some((take(&mut self.rest), take(&mut self.rest)))
    }
}

/// The records of a batch, in order. After an error there are no more.
#[derive(Clone, Debug)]
pub struct BatchReader {
    header: BatchHeader,
    pub(crate) devices: Vec<Bytes>,
    /// Device table and records, uncompressed.
    pub(crate) raw: Bytes,
    /// Where the next record begins in `raw`.
    pub(crate) at: usize,
    pub(crate) left: u32,
}

impl BatchReader {
    /// Verifies a batch, uncompresses it when it must be, and reads its device table.
    ///
    /// # Errors
    /// When it isn't an undamaged batch.
    pub fn new(batch: Bytes) -> Result<BatchReader, BatchError> {
        let header = BatchHeader::verify(&batch)?;
        let stored = batch.slice(HEADER_BYTES..);
        let raw = match header.compression {
            Compression::None => stored,
            Compression::Lz4 => unpack(&stored, header.raw_len as usize)?,
        };
        let mut reader = Reader::new(&raw);
        let count = reader.count("devices", header.count as usize, 1)?;
        let mut devices = Vec::with_capacity(count);
        for _ in 0..count {
            let len = reader.prefixed("device id", LONG_KEY_BYTES_MAX)?.len();
            devices.push(raw.slice(reader.position() - len..reader.position()));
        }
        let at = reader.position();
        Ok(BatchReader { header, devices, raw, at, left: header.count })
    }

    /// The batch's header.
    pub fn header(&self) -> &BatchHeader {
        &self.header
    }

    /// The devices that records are of.
    pub fn devices(&self) -> &[Bytes] {
        &self.devices
    }

    /// The bytes of its longest key.
    pub fn longest_key(&self) -> usize {
        self.devices.iter().map(Bytes::len).max().unwrap_or(0)
    }

    /// Whether any remaining readable record satisfies `is`, which gets its endpoints and the numbers of its system
    /// properties. Nothing else is decoded.
    pub fn has(&self, is: impl Fn(u64, &mut dyn Iterator<Item = u8>) -> bool) -> bool {
        let mut reader = Reader::new(&self.raw[self.at..]);
        let mut heads = (0..self.left).map_while(|_| {
            let mut record = Reader::new(reader.prefixed("record", self.raw.len()).ok()?);
            record.varint("record device").and(record.varint("record time")).ok()?;
            let endpoints = record.varint("record endpoints").ok()?;
            let count = record.varint("system properties").ok()?;
            let numbers = (0..count).map_while(move |_| {
                let number = record.u8("system property").ok()?;
                value(&mut record).map(|_| number)
            });
            Some((endpoints, numbers))
        });
        heads.any(|(endpoints, mut numbers)| is(endpoints, &mut numbers))
    }

    /// The record that begins at `at`, and where it ends.
    #[inline(always)]
    pub(crate) fn record(&self, at: usize) -> Result<(RecordView, usize), BatchError> {
        let (parts, Range { start, end }) = record_at(&self.raw, at)?;
        let devices = self.devices.len();
        let index = parts.device;
        let device = usize::try_from(index).ok().and_then(|index| self.devices.get(index));
        let device = device.cloned().ok_or(BatchError::Device { index, devices })?;
        let time = TimestampMs(self.header.base_time.0.wrapping_add_signed(parts.time_delta));
        Ok((RecordView::of(&self.raw, start, &parts, device, time), end))
    }
}

/// Bytes of two property lists without items: a count of zero each.
const LISTS_EMPTY: usize = 2;

/// A record that was checked; places are counted from its beginning.
struct Parts {
    device: u64,
    time_delta: i64,
    endpoints: u64,
    /// Both property lists, from the count of the first on.
    lists: Range<usize>,
    /// The items of the system properties.
    system: Range<usize>,
    /// Where the items of the application properties begin; they go to the end of `lists`.
    properties_from: usize,
    body: Range<usize>,
}

/// Checks the record whose length is at `at`. Returns its parts, and its range without the length.
#[inline(always)]
fn record_at(raw: &[u8], at: usize) -> Result<(Parts, Range<usize>), DecodeError> {
    let mut reader = Reader::new(&raw[at..]);
    let len = reader.varint_u32("record length")? as usize;
    let mut record = reader.sub("record", len)?;
    let end = at + reader.position();
    let parts = parse_record(&mut record)?;
    record.finish("record")?;
    Ok((parts, end - len..end))
}

#[inline(always)]
fn parse_record(r: &mut Reader<'_>) -> Result<Parts, DecodeError> {
    let device = r.varint("record device")?;
    let time_delta = r.varint_signed("record time")?;
    let endpoints = r.varint("record endpoints")?;
    let lists = r.position();
    let count = r.count("system properties", PROPERTIES_MAX, 2)?;
    let system = r.position();
    for _ in 0..count {
        r.u8("system property")?;
        r.prefixed("system property", PROPERTY_BYTES_MAX)?;
    }
    let system = system..r.position();
    let count = r.count("properties", PROPERTIES_MAX, 2)?;
    let properties_from = r.position();
    for _ in 0..count {
        r.prefixed("property name", PROPERTY_BYTES_MAX)?;
        r.prefixed("property value", PROPERTY_BYTES_MAX)?;
    }
    let lists = lists..r.position();
    let len = r.prefixed("record body", BATCH_BYTES_MAX)?.len();
    let body = r.position() - len..r.position();
    Ok(Parts { device, time_delta, endpoints, lists, system, properties_from, body })
}

fn unpack(stored: &[u8], raw_len: usize) -> Result<Bytes, BatchError> {
    // `raw_len` is bounded by the header's check.
    let raw = lz4_flex::block::decompress(stored, raw_len)
        .map_err(|error| BatchError::Compression(error.to_string()))?;
    if raw.len() == raw_len {
        Ok(raw.into())
    } else {
        Err(BatchError::Compression(format!("{} bytes came out instead of {raw_len}", raw.len())))
    }
}

impl Iterator for BatchReader {
    type Item = Result<RecordView, BatchError>;

    // A view is large, and each call that returns it copies it.
    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        if self.left == 0 {
            return None;
        }
        self.left -= 1;
        let mut record = self.record(self.at).map(|(record, end)| {
            self.at = end;
            record
        });
        if self.left == 0 && record.is_ok() && self.at < self.raw.len() {
            let count = self.raw.len() - self.at;
            record = Err(DecodeError::Trailing { what: "batch", count }.into());
        }
        if record.is_err() {
            self.left = 0;
        }
        Some(record)
    }
}
