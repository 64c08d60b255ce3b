//! Runs a query on this node, and builds the body of its response.
//!
//! Invariants:
//! 1. A result is never cut silently. It is complete, or it has a continuation, or the query is refused.
//! 2. A step of a downsampled history is never split between pages.
//! 3. The first page covers every record that was acknowledged before the query.

use std::ops::Range;

use fleetline_hub::http::rest::RestError;
use fleetline_hub::stream::{Hub, HubError, ReadFrom};
use fleetline_types::utc::format_time;
use fleetline_types::{PartitionId, TimestampMs};
use serde_json::json;
use tokio::time::Instant;

use crate::bucket::Bucket;
use crate::index::catalog::Catalog;
use crate::limits::{Limits, READING_TIME, ROWS_MAX};
use crate::order::overlap;
use crate::query::{Query, continuation};
use crate::reader::{Reader, Record, Target, read_page};
use crate::replicas::Replicas;
use crate::subject::Subject;
use crate::{fields, rows};

const TOPIC_NOTE: &str = "Messages with QoS 0 are usually not stored, so they can be missing.";

/// The result of a query. It is also the response to a query from another node.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct Answer {
    /// The HTTP status of an error, or 0.
    #[prost(uint32, tag = "1")]
    pub(crate) error_status: u32,
    /// The response's body, or the text of the error.
    #[prost(string, tag = "2")]
    pub(crate) text: String,
    #[prost(string, optional, tag = "3")]
    pub(crate) continuation: Option<String>,
    #[prost(uint64, tag = "4")]
    pub(crate) retained_from_ms: u64,
    #[prost(bool, tag = "5")]
    pub(crate) is_partly_expired: bool,
}

/// The limit that has ended a page.
#[derive(Clone, Copy)]
enum Limit {
    Rows,
    ResponseBytes,
    Reading,
}

/// The limit that has ended a page, and the offsets that remain.
type Stop = (Limit, Range<u64>);

/// The rows of one response.
struct Table<'a> {
    query: &'a Query,
    /// The offsets that the page starts with.
    range: Range<u64>,
    bytes_max: usize,
    text: String,
    count: usize,
    open: Option<Bucket>,
}

impl Table<'_> {
    /// Adds a row, or stops the page before the row's first record.
    fn push(&mut self, row: &str, first_offset: u64) -> Result<(), Stop> {
        let stop = |limit: Limit| Err((limit, self.query.order.starting_at(&self.range, first_offset)));
        if self.count == self.query.limit.unwrap_or(ROWS_MAX) {
            return stop(Limit::Rows);
        }
        let bytes_max = if self.count == 0 { 2 * self.bytes_max } else { self.bytes_max };
        if self.text.len() + row.len() >= bytes_max {
            return stop(Limit::ResponseBytes);
        }
        if self.count > 0 && !self.query.is_csv {
            self.text.push(',');
        }
        self.text.push_str(row);
        self.count += 1;
        Ok(())
    }

    fn add(&mut self, record: &Record) -> Result<(), Stop> {
        let query = self.query;
        let values = if query.fields.is_empty() {
            Vec::new()
        } else {
            let Some(values) = fields::select(&record.view.body, &query.fields) else { return Ok(()) };
            values
        };
        match query.step_ms {
            Some(step_ms) => {
                self.reach(record.enqueued_ms)?;
                let start_ms = record.enqueued_ms - record.enqueued_ms % step_ms;
                self.open
                    .get_or_insert_with(|| Bucket::new(start_ms, record.offset, values.len()))
                    .add(&values);
                Ok(())
            }
            None if values.is_empty() => self.push(&rows::whole(query, record), record.offset),
            None => self.push(&rows::selected(query, record, &values), record.offset),
        }
    }

    /// Closes the open bucket if this time comes after it.
    fn reach(&mut self, time_ms: u64) -> Result<(), Stop> {
        let is_past = self.open.as_ref().zip(self.query.step_ms).is_some_and(|(open, step_ms)| {
            self.query.order.is_after(time_ms - time_ms % step_ms, open.start_ms)
        });
        if is_past { self.close() } else { Ok(()) }
    }

    fn close(&mut self) -> Result<(), Stop> {
        let Some(bucket) = self.open.take() else { return Ok(()) };
        self.push(&rows::aggregated(self.query, &bucket), bucket.first_offset)
    }

    /// Takes the records of one step of the reader. `is_exhausted` says that the query may read no more.
    fn take(&mut self, records: Vec<Record>, reader: &Reader<'_>, is_exhausted: bool) -> Result<(), Stop> {
        let query = self.query;
        for record in records.into_iter().filter_map(|record| query.subject.select(record)) {
            self.add(&record)?;
        }
        if reader.rest.is_empty() {
            return self.close();
        }
        if let Some(time_ms) = reader.reached_ms {
            self.reach(time_ms)?;
        }
        let limit = match query.limit {
            Some(limit) if self.count == limit => Limit::Rows,
            _ if is_exhausted => Limit::Reading,
            _ => return Ok(()),
        };
        let unfinished =
            self.open.as_ref().map(|open| query.order.starting_at(&self.range, open.first_offset));
        Err((limit, unfinished.unwrap_or_else(|| reader.rest.clone())))
    }
}

/// Runs a query on a partition, wherever its replicas are.
pub(crate) async fn execute(
    hub: &dyn Hub,
    replicas: &dyn Replicas,
    catalog: &Catalog,
    limits: &Limits,
    partition: PartitionId,
    query: &Query,
    now_ms: u64,
) -> Result<Answer, RestError> {
    let deadline = Instant::now() + READING_TIME;
    let info = hub.partition_info(partition).await?;
    let retained = info.start.0..info.high_watermark.0;
    let asked = match &query.rest {
        Some(rest) => rest.clone(),
        None => {
            let start = offset_at(hub, partition, query.since_ms).await?.unwrap_or(0);
            start..offset_at(hub, partition, query.until_ms).await?.unwrap_or(u64::MAX)
        }
    };
    let range = overlap(&asked, &retained);
    let target = Target {
        partition,
        name: query.subject.name(),
        is_events: query.subject.is_events(),
        order: query.order,
        gaps: hub.gaps(partition, info.high_watermark).await?,
        read_bytes: limits.read_bytes,
    };
    let mut reader = Reader::new(hub, replicas, catalog, target, range.clone());
    let mut table =
        Table { query, range, bytes_max: limits.response_bytes, text: String::new(), count: 0, open: None };
    let mut stop = None;
    while stop.is_none() && !reader.rest.is_empty() {
        let records = reader.step().await?;
        let is_exhausted = reader.scanned_bytes >= limits.scan_bytes || Instant::now() >= deadline;
        stop = table.take(records, &reader, is_exhausted).err();
    }
    if let Some((limit, rest)) = &stop
        && (query.limit.is_none() || *rest == table.range)
    {
        return Err(refusal(*limit, query));
    }

    // Retention may have deleted records during the query, so this comes last.
    let mut oldest = None;
    if !retained.is_empty() {
        oldest = read_page(hub, partition, retained.start, 1).await?.batches.into_iter().next();
    }
    let retained_from_ms = oldest.as_ref().map_or(now_ms, |oldest| oldest.enqueued.0);
    let has_deleted = oldest.map_or(retained.end, |oldest| oldest.base_offset.0) > 0;
    let starts_earlier = query.since_ms.is_none_or(|since_ms| since_ms < retained_from_ms);
    // An age such as 24h moves with the retention, so only the offsets show what has expired between two pages.
    let has_expired_since_last_page = query.rest.is_some() && asked.start < retained.start;
    let is_partly_expired =
        (has_deleted && starts_earlier) || has_expired_since_last_page || reader.has_skipped;
    Ok(answer(
        query,
        &table.text,
        stop.map(|(_, rest)| continuation(&rest)),
        retained_from_ms,
        is_partly_expired,
    ))
}

/// The first record that was enqueued at or after a time.
async fn offset_at(
    hub: &dyn Hub,
    partition: PartitionId,
    time_ms: Option<u64>,
) -> Result<Option<u64>, HubError> {
    let Some(time_ms) = time_ms else { return Ok(None) };
    Ok(Some(hub.resolve(partition, ReadFrom::Time(TimestampMs(time_ms))).await?.0))
}

fn refusal(limit: Limit, query: &Query) -> RestError {
    let excess = match limit {
        Limit::Rows => format!("has more than {ROWS_MAX} rows"),
        Limit::ResponseBytes => "has more than 4 MiB".to_owned(),
        Limit::Reading => {
            format!("needs more than {} s, or a scan of more than 256 MiB", READING_TIME.as_secs())
        }
    };
    RestError::invalid(match (query.limit, limit) {
        (None, Limit::Reading) => {
            format!("the result {excess}; shorten the range, or page with the parameter limit")
        }
        (None, _) => format!(
            "the result {excess}; shorten the range, use a longer step, or page with the parameter limit"
        ),
        (Some(_), Limit::Reading) => format!("one row {excess}; use a shorter step"),
        (Some(_), _) => format!("one row {excess}; select fewer fields"),
    })
}

/// The response with these rows.
pub(crate) fn answer(
    query: &Query,
    rows: &str,
    continuation: Option<String>,
    retained_from_ms: u64,
    is_partly_expired: bool,
) -> Answer {
    let text = if query.is_csv {
        rows::csv_header(query) + rows
    } else {
        let of_subject = match &query.subject {
            Subject::Device(device) => {
                format!(
                    r#""kinds":{}"#,
                    json!(device.kinds.iter().map(|kind| kind.name()).collect::<Vec<_>>())
                )
            }
            Subject::Topic(_) => format!(r#""note":"{TOPIC_NOTE}""#),
        };
        let (from, next) = (format_time(retained_from_ms), json!(continuation));
        format!(
            r#"{{{of_subject},"retainedFrom":"{from}","partlyExpired":{is_partly_expired},"continuation":{next},"rows":[{rows}]}}"#
        )
    };
    Answer { error_status: 0, text, continuation, retained_from_ms, is_partly_expired }
}
