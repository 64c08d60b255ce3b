//! Runs a query on this node, and builds the body of its response.
//!
//! Invariants:
//! 1. A result is never cut silently. It is complete, or it has a continuation, or the query is refused. Only a list of fields
//!    is a sample.
//! 2. The first page covers every record that was acknowledged before the query.

use std::ops::Range;

use fleetline_hub::http::rest::RestError;
use fleetline_hub::stream::{Hub, HubError, ReadFrom};
use fleetline_routes::readings::{EARLY_MS_MAX, LATE_MS_MAX};
use fleetline_types::utc::format_time;
use fleetline_types::{PartitionId, TimestampMs};
use serde_json::json;
use tokio::time::Instant;

use crate::extract::Extractor;
use crate::index::catalog::Catalog;
use crate::limits::{Limit, Limits, READING_TIME, ROWS_MAX};
use crate::listing::Listing;
use crate::order::overlap;
use crate::query::Query;
use crate::reader::{Reader, Record, Target, read_page};
use crate::replicas::Replicas;
use crate::rows;
use crate::subject::Subject;
use crate::table::{Stop, Table};
use crate::time_zone::Calendar;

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

/// Reads the records of a query, within its limits.
struct Scan<'a> {
    query: &'a Query,
    reader: Reader<'a>,
    extractor: Extractor<'a>,
    scan_bytes_max: u64,
    deadline: Instant,
}

impl Scan<'_> {
    /// The records of one step of the reader.
    async fn step(&mut self) -> Result<Vec<Record>, HubError> {
        let mut records = self.reader.step().await?;
        records.retain(|record| self.query.subject.has(record));
        Ok(records)
    }

    /// Whether the query may read no more.
    fn is_exhausted(&self) -> bool {
        self.reader.scanned_bytes >= self.scan_bytes_max || Instant::now() >= self.deadline
    }

    /// Whether the time is up between two records. With `decode` or `each`, even a small record can take long.
    async fn must_pause(&self) -> bool {
        if !self.query.options.replaces_body() {
            return false;
        }
        tokio::task::yield_now().await;
        Instant::now() >= self.deadline
    }

    /// Fills a page. Returns where it stops, unless it is the last page.
    async fn fill(&mut self, table: &mut Table<'_>) -> Result<Option<Stop>, HubError> {
        while !self.reader.rest.is_empty() {
            let records = self.step().await?;
            if let Err(stop) = self.take(records, table).await {
                return Ok(Some(stop));
            }
        }
        Ok(None)
    }

    async fn take(&self, records: Vec<Record>, table: &mut Table<'_>) -> Result<(), Stop> {
        for (at, mut record) in records.into_iter().enumerate() {
            if at > 0 && self.must_pause().await {
                return Err(table.stop_at(Limit::Reading, record.offset));
            }
            table.add(&self.extractor, &mut record)?;
        }
        if self.reader.rest.is_empty() {
            return table.close();
        }
        if let Some(time_ms) = self.reader.reached_ms {
            table.reach(time_ms)?;
        }
        let limit = match () {
            () if table.is_full() => Limit::Rows,
            () if self.is_exhausted() => Limit::Reading,
            () => return Ok(()),
        };
        Err(table.stop(limit, self.reader.rest.clone()))
    }

    async fn list(&mut self) -> Result<Listing, HubError> {
        let root = if self.query.options.each.is_empty() { "$body" } else { "$item" };
        let mut listing = Listing::default();
        while !self.reader.rest.is_empty() && !self.is_exhausted() {
            for mut record in self.step().await? {
                listing.add(&self.extractor, &mut record, root);
                if listing.is_full() || self.must_pause().await {
                    return Ok(listing);
                }
            }
        }
        Ok(listing)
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
        None => offsets(hub, partition, query).await?,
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
    let mut scan = Scan {
        query,
        reader: Reader::new(hub, replicas, catalog, target, range.clone()),
        extractor: Extractor::new(query, partition, hub.memory_pool().parse_limit())?,
        scan_bytes_max: limits.scan_bytes,
        deadline,
    };
    let calendar = Calendar::new(&query.options.time_zone)?;
    let mut table = Table::new(query, &calendar, range, limits.response_bytes);
    let (listing, stop) = if query.options.lists_fields {
        (Some(scan.list().await?), None)
    } else {
        (None, scan.fill(&mut table).await?)
    };
    if let Some(stop) = stop.as_ref().filter(|stop| query.limit.is_none() || table.is_stuck(stop)) {
        return Err(refusal(stop.limit, query));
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
        (has_deleted && starts_earlier) || has_expired_since_last_page || scan.reader.has_skipped;
    let continuation = stop.map(|stop| query.continuation(&stop.offsets, &stop.times));
    Ok(answer(query, listing, &table.text, continuation, retained_from_ms, is_partly_expired))
}

/// The offsets of all records that can have a reading in the query's range.
async fn offsets(hub: &dyn Hub, partition: PartitionId, query: &Query) -> Result<Range<u64>, HubError> {
    let (ahead_ms, behind_ms) = if query.options.has_time() { (LATE_MS_MAX, EARLY_MS_MAX) } else { (0, 0) };
    let start = offset_at(hub, partition, query.since_ms.map(|ms| ms.saturating_sub(ahead_ms))).await?;
    let end = offset_at(hub, partition, query.until_ms.map(|ms| ms.saturating_add(behind_ms))).await?;
    Ok(start.unwrap_or(0)..end.unwrap_or(u64::MAX))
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
        Limit::Message(enqueued_ms) => {
            return RestError::invalid(format!(
                "the message of {} has too many readings, or too large ones; select fewer fields or items",
                format_time(enqueued_ms)
            ));
        }
    };
    RestError::invalid(match (query.limit, limit) {
        (_, Limit::Reading) if query.has_open_steps() => format!(
            "the result {excess}, because steps with the parameter time need all messages from since until now; \
             choose a later since, or leave out time or step"
        ),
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

/// The response for a subject without records.
pub(crate) fn empty_answer(query: &Query, now_ms: u64) -> Answer {
    answer(query, query.options.lists_fields.then(Listing::default), "", None, now_ms, false)
}

/// The response with this list of fields, or else with these rows.
fn answer(
    query: &Query,
    listing: Option<Listing>,
    rows: &str,
    continuation: Option<String>,
    retained_from_ms: u64,
    is_partly_expired: bool,
) -> Answer {
    let text = if let Some(listing) = listing {
        json!(listing).to_string()
    } else if query.is_csv {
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
