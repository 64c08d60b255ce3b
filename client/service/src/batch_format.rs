//! Builds, stamps, validates and parses batches. No other module of the client knows the batch format
//! (`fleetline-batch`).

use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use fleetline_batch::limits::{DEVICE_ID_BYTES_MAX, PROPERTIES_MAX, PROPERTY_BYTES_MAX};
use fleetline_batch::{BatchHeader, BatchReader, HEADER_BYTES, RecordRef, RecordView};
use fleetline_types::{ProducerId, TimestampMs};

use crate::record::Record;

pub use fleetline_batch::Compression;

pub(crate) use fleetline_batch::limits::BATCH_BYTES_MAX;
pub(crate) use fleetline_batch::{BatchBuilder as Filler, Producer as Stamp, PushError};

/// The most that a record needs in a batch beyond its own bytes, for lengths and its time.
const ROOM_PER_RECORD: usize = 64;

/// Adds a record to a batch that fills.
pub(crate) fn push(filler: &mut Filler, record: &Record<'_>) -> Result<(), PushError> {
    let record = RecordRef {
        device: record.device.as_bytes(),
        time: record.time.unwrap_or_else(now),
        endpoints: 0,
        system: &[],
        properties: record.properties,
        body: record.body,
    };
    filler.push(&record)
}

/// Refuses a record that readers would refuse.
pub(crate) fn check(record: &Record<'_>) -> Result<(), String> {
    let bytes = record.device.len();
    if bytes > DEVICE_ID_BYTES_MAX {
        return Err(format!("device id or key of {bytes} bytes is over the limit of {DEVICE_ID_BYTES_MAX}"));
    }
    let count = record.properties.len();
    if count > PROPERTIES_MAX {
        return Err(format!("record has {count} properties, the limit is {PROPERTIES_MAX}"));
    }
    for (name, value) in record.properties {
        let bytes = name.len().max(value.len());
        if bytes > PROPERTY_BYTES_MAX {
            return Err(format!("property of {bytes} bytes is over the limit of {PROPERTY_BYTES_MAX}"));
        }
    }
    Ok(())
}

/// Whether a record with this [`room_of`] is sure to fit into an empty batch of `batch_bytes`.
pub(crate) fn fits(room: usize, batch_bytes: usize) -> bool {
    room + HEADER_BYTES <= batch_bytes
}

/// Builds a batch of one record, which must be restamped before it is sent. `bytes_max` limits its size after compression.
pub(crate) fn build_alone(
    record: &Record<'_>,
    compression: Compression,
    bytes_max: usize,
) -> Result<Bytes, String> {
    let mut filler = Filler::new(BATCH_BYTES_MAX);
    let stamp = Stamp { id: ProducerId(0), epoch: 0, first_sequence: 0 };
    let batch = push(&mut filler, record).ok().and_then(|()| filler.finish(stamp, compression));
    batch.filter(|batch| batch.len() <= bytes_max).ok_or_else(|| {
        let bytes = room_of(record) + HEADER_BYTES;
        format!("record of {bytes} bytes with its headers is over the limit of {bytes_max}")
    })
}

fn now() -> TimestampMs {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    TimestampMs(since.map_or(0, |since| since.as_millis() as u64))
}

/// Room that a record takes in a producer's buffer, in bytes: at least what it takes in its batch.
pub(crate) fn room_of(record: &Record<'_>) -> usize {
    let properties: usize = record.properties.iter().map(|(name, value)| name.len() + value.len() + 8).sum();
    ROOM_PER_RECORD + record.device.len() + record.body.len() + properties
}

/// The same batch under this stamp.
pub(crate) fn restamp(batch: &Bytes, stamp: Stamp) -> Result<Bytes, String> {
    fleetline_batch::restamp(batch, stamp).map_err(|error| error.to_string())
}

/// How many records a batch holds, after checking it whole.
pub(crate) fn count_of(batch: &Bytes) -> Result<u32, String> {
    BatchHeader::verify(batch).map(|header| header.count).map_err(|error| error.to_string())
}

/// A batch whose header and checksum are sound.
#[derive(Clone, Debug)]
pub(crate) struct Opened {
    batch: Bytes,
    count: u32,
    /// The reader after skipped records. With it, the pieces of a batch uncompress it only once.
    rest: Option<Arc<RawRecords>>,
}

impl Opened {
    pub(crate) fn verify(batch: Bytes) -> Result<Opened, String> {
        let count = count_of(&batch)?;
        Ok(Opened { batch, count, rest: None })
    }

    pub(crate) fn count(&self) -> u32 {
        self.count
    }

    /// Makes [`Opened::records`] start `count` records later.
    pub(crate) fn skip(&mut self, count: u32) {
        let mut records = self.records();
        let error = records.by_ref().take(count as usize).find_map(Result::err);
        self.rest = Some(Arc::new(if error.is_some() { RawRecords::Broken(error) } else { records }));
    }

    pub(crate) fn records(&self) -> RawRecords {
        if let Some(rest) = &self.rest {
            return RawRecords::clone(rest);
        }
        match BatchReader::new(self.batch.clone()) {
            Ok(reader) => RawRecords::Reading(reader),
            Err(error) => RawRecords::Broken(Some(error.to_string())),
        }
    }
}

/// The records of a batch; after an error there are no more.
#[derive(Clone, Debug)]
pub(crate) enum RawRecords {
    Reading(BatchReader),
    Broken(Option<String>),
}

impl Iterator for RawRecords {
    type Item = Result<RecordView, String>;

    fn next(&mut self) -> Option<Self::Item> {
        match self {
            RawRecords::Reading(reader) => Some(reader.next()?.map_err(|error| error.to_string())),
            RawRecords::Broken(error) => error.take().map(Err),
        }
    }
}
