//! The newest records of one device.
//!
//! A partition has no index by device, so the scan steps backward from the end of the partition, within limits on records
//! and bytes. It skips a batch whose device table doesn't list the device. The answer says where the next request
//! continues, so the records of a device that has been silent for long take several requests.

use std::collections::VecDeque;
use std::time::Duration;

use fleetline_batch::{BatchReader, RecordView};
use fleetline_hub::devices::record_origin::sender;
use fleetline_hub::http::rest::{RestError, RestRequest};
use fleetline_hub::stream::{Hub, HubError, StoredBatch};
use fleetline_hub::viewer::Viewer;
use fleetline_types::{Offset, PartitionId, partition_of_key};
use serde_json::{Value, json};

use super::record;
use crate::console::Console;
use crate::error;
use crate::limits::{SCAN_BYTES_MAX, SCAN_RECORDS_MAX, SCAN_STEP_RECORDS, TELEMETRY_DEFAULT, TELEMETRY_MAX};

/// Bytes that one read asks for.
const READ_BYTES: u64 = 1 << 20;
/// The target size of one backward step.
const STEP_BYTES: u64 = 4 << 20;
/// A step that exceeds this size is repeated with fewer records. It is half of the bytes of a whole scan.
const STEP_BYTES_MAX: u64 = 2 * STEP_BYTES;

/// `GET devices/{id}/telemetry?before=&limit=`: newest first.
///
/// `next` is the value of `before` for older records, and null at the start of the partition.
pub(crate) async fn get(console: &Console, call: &RestRequest) -> Result<Value, RestError> {
    let device = call.params.get("device");
    let limit = super::limit(call, TELEMETRY_DEFAULT, TELEMETRY_MAX)?;
    let before = call.query.number::<u64>("before")?.unwrap_or(u64::MAX);
    let _permit = console.start_scan()?;
    let partition = partition_of_key(device.as_bytes(), console.devices.partitions());
    let mut scan = Scan { device: device.as_bytes(), limit, records: Vec::new(), scanned: 0, bytes: 0 };
    let next = scan.run(console.hub.as_ref(), partition, before).await?;
    let Scan { mut records, scanned, bytes, .. } = scan;
    let viewer = Viewer::of_device(&call.principal, device);
    records.iter_mut().for_each(|(_, record)| viewer.redact(record));
    let shown: Vec<Value> = records.iter().map(|(offset, record)| record::whole(*offset, record)).collect();
    Ok(json!({
        "records": shown,
        "partition": partition.0,
        "scanned": { "records": scanned, "bytes": bytes },
        "complete": next.is_none() || records.len() >= limit,
        "next": next,
    }))
}

/// The number of records that fill a step, estimated from the average record size.
fn step_of(bytes: u64, records: u64) -> u64 {
    let average = (bytes / records.max(1)).max(1);
    (STEP_BYTES / average).clamp(1, SCAN_STEP_RECORDS)
}

/// A record of the device, with its offset.
type Found = (u64, RecordView);

/// The result of one backward step.
enum Step {
    /// The device's newest records in the step, oldest first.
    Whole(VecDeque<Found>),
    /// The step was too large. A step of this many records should fit.
    Cut(u64),
}

/// A running scan.
struct Scan<'a> {
    device: &'a [u8],
    limit: usize,
    /// Found so far, newest first; at most `limit`.
    records: Vec<Found>,
    scanned: u64,
    bytes: u64,
}

impl Scan<'_> {
    /// Steps backward from the offset `before`. Returns the offset before which the device may have more records.
    async fn run(
        &mut self,
        hub: &dyn Hub,
        partition: PartitionId,
        before: u64,
    ) -> Result<Option<u64>, RestError> {
        let info = hub.partition_info(partition).await?;
        let gaps = hub.gaps(partition, info.high_watermark).await?;
        let mut step_records = step_of(info.bytes, gaps.count(info.start..info.high_watermark));
        let mut end = info.high_watermark.0.min(before);
        while end > info.start.0 {
            if self.scanned >= SCAN_RECORDS_MAX || self.bytes >= SCAN_BYTES_MAX {
                return Ok(Some(end));
            }
            let from = gaps.back(Offset(end), step_records).max(info.start).0;
            let span = gaps.count(Offset(from)..Offset(end));
            match self.step(hub, partition, from, end).await? {
                Step::Whole(found) => self.records.extend(found.into_iter().rev()),
                // The newest records are at the end of the step, so try a shorter step with the same end.
                Step::Cut(_) if span <= 1 => return Ok(Some(end)),
                Step::Cut(records) => {
                    step_records = records.min(span / 2).max(1);
                    continue;
                }
            }
            self.scanned += span;
            // The step may have had older records than the limit let it keep.
            if self.records.len() >= self.limit {
                return Ok(self.records.last().map(|(offset, _)| *offset));
            }
            end = from;
        }
        Ok(None)
    }

    /// Scans the records from `from` to before `end`.
    async fn step(
        &mut self,
        hub: &dyn Hub,
        partition: PartitionId,
        from: u64,
        end: u64,
    ) -> Result<Step, RestError> {
        let mut next = from;
        let mut found = VecDeque::new();
        let before = self.bytes;
        while next < end {
            let reply = match hub.read(partition, Offset(next), READ_BYTES, Duration::ZERO).await {
                Err(HubError::OffsetGone { start, .. }) if start.0 > next => {
                    next = start.0;
                    continue;
                }
                reply => reply?,
            };
            let read: u64 = reply.batches.iter().map(|stored| stored.batch.len() as u64).sum();
            for stored in &reply.batches {
                self.bytes += stored.batch.len() as u64;
                self.take(stored, next, end, &mut found)?;
                // A batch has up to a megabyte, so let other tasks run.
                tokio::task::yield_now().await;
            }
            let came = reply.next.0.saturating_sub(next);
            next = next.max(reply.next.0);
            // A read without progress would loop forever, and records may be much larger than the average.
            if next < end && (came == 0 || self.bytes - before >= STEP_BYTES_MAX) {
                return Ok(Step::Cut(step_of(read, came)));
            }
        }
        Ok(Step::Whole(found))
    }

    fn take(
        &self,
        stored: &StoredBatch,
        from: u64,
        end: u64,
        found: &mut VecDeque<Found>,
    ) -> Result<(), RestError> {
        let broken = |error| error::stored("batch", error);
        let reader = BatchReader::new(stored.batch.clone()).map_err(broken)?;
        if !reader.devices().iter().any(|device| device == self.device) {
            return Ok(());
        }
        for (offset, record) in (stored.base_offset.0..).zip(reader) {
            let record = record.map_err(broken)?;
            let is_wanted = (from..end).contains(&offset)
                && record.device == self.device
                // A back end may have used the device's id as its key.
                && sender(&record).is_some();
            if is_wanted && record::is_telemetry(&record) {
                if found.len() >= self.limit - self.records.len() {
                    found.pop_front();
                }
                found.push_back((offset, record));
            }
        }
        Ok(())
    }
}
