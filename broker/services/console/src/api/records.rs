//! The records of one partition from a time or an offset on, with an optional text search.
//!
//! A request reads forward within the scan limits, and its answer has the offset at which the next request continues.

use std::time::Duration;

use fleetline_batch::{BatchReader, RecordView};
use fleetline_hub::http::rest::{RestError, RestRequest};
use fleetline_hub::stream::ReadFrom;
use fleetline_hub::viewer::Viewer;
use fleetline_runtime::page::Page;
use fleetline_types::{Offset, PartitionId, TimestampMs};
use serde_json::{Value, json};

use super::record;
use crate::console::Console;
use crate::error;
use crate::limits::{SCAN_BYTES_MAX, SCAN_RECORDS_MAX, SEARCH_BYTES_MAX, TELEMETRY_DEFAULT, TELEMETRY_MAX};

/// Bytes that one read asks for.
const READ_BYTES: u64 = 1 << 20;

/// `GET records?partition=&time=&offset=&q=&limit=`: oldest first. `next` is the offset of the next page, and null at the end.
pub(crate) async fn search(console: &Console, call: &RestRequest) -> Result<Value, RestError> {
    let limit = super::limit(call, TELEMETRY_DEFAULT, TELEMETRY_MAX)?;
    let text = search_text(call)?;
    let viewer = Viewer::of(&call.principal);
    let partition = partition(console, call.query.number::<u64>("partition")?.unwrap_or(0))?;
    let _permit = console.start_scan()?;
    let hub = console.hub.as_ref();
    let mut next = match call.query.number::<u64>("offset")? {
        Some(offset) => Offset(offset),
        None => {
            let time = TimestampMs(call.query.number::<u64>("time")?.unwrap_or(0));
            hub.resolve(partition, ReadFrom::Time(time)).await?
        }
    };
    let mut found = Vec::new();
    let mut scanned = 0;
    let mut bytes = 0;
    let mut is_end = false;
    while !is_end && found.len() < limit && scanned < SCAN_RECORDS_MAX && bytes < SCAN_BYTES_MAX {
        let page = Page::read(hub, partition, next, READ_BYTES, Duration::ZERO).await?;
        next = page.first;
        is_end = page.batches.is_empty();
        for stored in &page.batches {
            bytes += stored.batch.len() as u64;
            let broken = |error| error::stored("batch", error);
            for (offset, one) in
                (stored.base_offset.0..).zip(BatchReader::new(stored.batch.clone()).map_err(broken)?)
            {
                let mut one = one.map_err(broken)?;
                if offset < next.0 || found.len() == limit || scanned == SCAN_RECORDS_MAX {
                    continue;
                }
                next = Offset(offset + 1);
                scanned += 1;
                // A series of searches would reveal hidden parts.
                viewer.redact(&mut one);
                if contains(&one, text.as_bytes()) {
                    found.push(shown(partition, offset, &one));
                }
            }
            // A batch has up to a megabyte, so let other tasks run.
            tokio::task::yield_now().await;
        }
    }
    Ok(json!({
        "records": found,
        "next": (!is_end).then_some(next.0),
        "scanned": { "records": scanned, "bytes": bytes },
    }))
}

/// The parameter `q`.
pub(super) fn search_text(call: &RestRequest) -> Result<String, RestError> {
    let text = call.query.form("q").unwrap_or_default();
    if text.len() > SEARCH_BYTES_MAX {
        return Err(RestError::invalid(format!("the search text has more than {SEARCH_BYTES_MAX} bytes")));
    }
    Ok(text.to_owned())
}

/// The partition with this number, if the hub has it.
pub(super) fn partition(console: &Console, number: u64) -> Result<PartitionId, RestError> {
    let known = u32::try_from(number).ok().filter(|number| *number < console.devices.partitions());
    known.map(PartitionId).ok_or_else(|| error::not_found(&format!("partition {number}")))
}

/// Whether the record's body, key or a property contains the text.
pub(super) fn contains(record: &RecordView, text: &[u8]) -> bool {
    let has = |bytes: &[u8]| bytes.windows(text.len()).any(|part| part == text);
    text.is_empty()
        || has(&record.device)
        || has(&record.body)
        || record.properties().any(|(name, value)| has(&name) || has(&value))
}

/// A record with its key and partition.
pub(super) fn shown(partition: PartitionId, offset: u64, one: &RecordView) -> Value {
    let mut json = record::whole(offset, one);
    json["partition"] = partition.0.into();
    json["key"] = String::from_utf8_lossy(&one.device).into();
    json["isEvent"] = (!record::is_telemetry(one)).into();
    json
}
