//! The stored messages and events of one device or MQTT topic. The calls are in `monitoring`.
//!
//! Invariant: a device's values keep their text, and are never parsed with their page. So `1.10` stays `1.10`, and a value
//! such as `1e999` can't make a page unreadable.

use std::collections::BTreeMap;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use fleetline_types::{Offset, TimestampMs};
use fleetline_values::parse_time;
use http::Method;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::error::RestError;
use super::past_time::PastTime;
use super::request::{Request, Response};

const DEFAULT_PAGE_SIZE: u32 = 1000;
/// How long the hub may queue and run the query of one page.
const PAGE_TIME_MAX: Duration = Duration::from_secs(60);

/// Selects the history of a device or topic. By default, it has all stored messages, from the oldest.
///
/// ```no_run
/// use std::time::Duration;
///
/// use fleetline_client::TryStreamExt;
/// use fleetline_client::rest::{HistoryQuery, RestClient, RestError};
///
/// async fn print_means(hub: &RestClient) -> Result<(), RestError> {
///     let day = HistoryQuery::device("boiler-7").since(Duration::from_secs(86_400));
///     let mut steps = hub.history(&day.field("temp").step(Duration::from_secs(300)));
///     while let Some(step) = steps.try_next().await? {
///         println!("{:?}: {:?}", step.time(), step.aggregate("temp").and_then(|temp| temp.avg));
///     }
///     Ok(())
/// }
/// ```
#[derive(Clone, Debug)]
pub struct HistoryQuery(Request);

impl HistoryQuery {
    /// The messages of a device and its modules.
    pub fn device(device: &str) -> HistoryQuery {
        HistoryQuery(Request::with_ids(Method::GET, &["hub", "devices", device, "history"]))
            .page_size(DEFAULT_PAGE_SIZE)
    }

    /// The messages of one MQTT topic, without wildcards. Messages with QoS 0 are usually not stored.
    pub fn topic(topic: &str) -> HistoryQuery {
        let request = Request::new(Method::GET, &["hub", "mqtt", "history"]).query("topic", topic);
        HistoryQuery(request).page_size(DEFAULT_PAGE_SIZE)
    }

    /// Starts at this time. That is an enqueue time, unless the query has a [`time`](HistoryQuery::time).
    pub fn since(self, time: impl Into<PastTime>) -> HistoryQuery {
        self.set("since", &time.into().to_string())
    }

    /// Ends before this time.
    pub fn until(self, time: impl Into<PastTime>) -> HistoryQuery {
        self.set("until", &time.into().to_string())
    }

    /// Adds a field of JSON bodies, such as `gps.lat`, or an expression such as `$dt-subject`. Rows then have the fields instead of
    /// the body, and messages without any of the fields are left out.
    pub fn field(self, path: &str) -> HistoryQuery {
        HistoryQuery(self.0.query("field", path))
    }

    /// Returns one row for each step that has messages, with an [`Aggregate`] of each field.
    pub fn step(self, step: Duration) -> HistoryQuery {
        self.set("step", &format!("{}ms", step.as_millis()))
    }

    /// Decodes bodies as a route does: `cbor`, `gzip` or `sparkplug`.
    pub fn decode(self, format: &str) -> HistoryQuery {
        self.set("decode", format)
    }

    /// Makes a reading of each item of an array, such as `$body.readings`. Fields are then those of the item.
    pub fn each(self, expression: &str) -> HistoryQuery {
        self.set("each", expression)
    }

    /// Keeps modules and components apart. Each row then has a [`series`](HistoryRow::series).
    pub fn by_series(self) -> HistoryQuery {
        self.set("bySeries", "true")
    }

    /// Like [`HistoryQuery::by_series`], and also keeps the values of an expression apart, such as `$body.tag`.
    pub fn series(self, expression: &str) -> HistoryQuery {
        self.set("series", expression)
    }

    /// Uses the device's time for the range, rows and steps: `device` for the creation time, or an expression such as `$item.ts`.
    /// A reading without a plausible time has its enqueue time.
    pub fn time(self, expression: &str) -> HistoryQuery {
        self.set("time", expression)
    }

    /// Sets the time zone of steps of whole days, and of the times in a spreadsheet, such as `Europe/Berlin`.
    pub fn time_zone(self, zone: &str) -> HistoryQuery {
        self.set("timeZone", zone)
    }

    /// Makes steps count booleans and quoted numbers too.
    pub fn all_numbers(self) -> HistoryQuery {
        self.set("numbers", "all")
    }

    /// Starts with the newest row.
    pub fn newest_first(self) -> HistoryQuery {
        self.set("order", "newest")
    }

    /// Returns a device's events instead of its messages: those of the kinds `connection`, `twin`, `lifecycle`, `alarm` and `command` that
    /// are listed. An empty list selects all kinds that the caller may read.
    pub fn events(self, kinds: &[&str]) -> HistoryQuery {
        self.set("kind", &if kinds.is_empty() { "events".to_owned() } else { kinds.join(",") })
    }

    /// Selects one module of the device. An empty ID selects the device without its modules.
    pub fn module(self, module: &str) -> HistoryQuery {
        self.set("module", module)
    }

    /// Includes deleted devices that had this ID.
    pub fn include_deleted(self) -> HistoryQuery {
        self.set("includeDeleted", "true")
    }

    /// Sets the most rows of a page, from 1 to 10,000. The default is 1,000.
    pub fn page_size(self, rows: u32) -> HistoryQuery {
        self.set("limit", &rows.to_string())
    }

    fn set(self, name: &str, value: &str) -> HistoryQuery {
        HistoryQuery(self.0.replace_query(name, value))
    }

    pub(super) fn request(&self) -> Request {
        self.0.clone().hub_waits(PAGE_TIME_MAX)
    }
}

/// What the newest messages of a history contain.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct HistoryFields {
    /// The fields.
    pub fields: Vec<HistoryField>,
    /// The names of the series. That of the device itself is empty.
    pub series: Vec<String>,
    /// Whether a reading has a plausible time for the query's [`time`](HistoryQuery::time), or else for `device`.
    pub has_device_time: bool,
    /// The arrays of objects, as expressions for [`HistoryQuery::each`].
    pub arrays: Vec<String>,
}

/// A field that a query can select.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[non_exhaustive]
pub struct HistoryField {
    /// The name for [`HistoryQuery::field`].
    pub name: String,
    /// `number`, `numericText`, `boolean` or `text`.
    pub r#type: String,
}

/// How far back the hub's records reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Retained {
    /// The enqueue time of the oldest record in the partition of the device or topic.
    pub from: Option<TimestampMs>,
    /// Whether retention has deleted a part of the requested period.
    pub is_partly_expired: bool,
}

impl Retained {
    fn read(response: &Response) -> Retained {
        Retained {
            from: response.header("x-retained-from").and_then(|text| parse_time(text).ok()).map(TimestampMs),
            is_partly_expired: response.header("x-partly-expired") == Some("true"),
        }
    }
}

/// One page of a history. It can be empty although more pages follow.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct HistoryPage {
    /// The rows.
    pub rows: Vec<HistoryRow>,
    /// How far back the records reach.
    pub retained: Retained,
}

impl HistoryPage {
    pub(super) fn read(response: &Response) -> Result<HistoryPage, RestError> {
        #[derive(Deserialize)]
        struct Body {
            rows: Vec<Box<RawValue>>,
        }
        let rows: Result<Vec<HistoryRow>, String> =
            response.json::<Body>()?.rows.into_iter().map(HistoryRow::read).collect();
        let rows =
            rows.map_err(|error| RestError::Unreadable(format!("the hub's answer can't be read: {error}")))?;
        Ok(HistoryPage { rows, retained: Retained::read(response) })
    }
}

/// One page of a history as CSV. Each line ends with CRLF.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CsvPage {
    /// The line with the names of the columns. It is the same on all pages.
    pub header: String,
    /// The other lines.
    pub rows: String,
    /// How far back the records reach.
    pub retained: Retained,
}

impl CsvPage {
    pub(super) fn read(response: &Response) -> CsvPage {
        let text = String::from_utf8_lossy(&response.body);
        let mut is_quoted = false;
        let end = text.bytes().position(|byte| {
            is_quoted ^= byte == b'"';
            byte == b'\n' && !is_quoted
        });
        let (header, rows) = text.split_at(end.map_or(text.len(), |end| end + 1));
        CsvPage { header: header.to_owned(), rows: rows.to_owned(), retained: Retained::read(response) }
    }
}

/// A message, an event, the selected fields of a message, or a step.
#[derive(Clone, Debug)]
pub struct HistoryRow {
    json: Box<RawValue>,
    time: TimestampMs,
    binary: Vec<u8>,
    members: Members,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Members {
    time: String,
    series: Option<String>,
    offset: Option<u64>,
    module_id: Option<String>,
    r#type: Option<String>,
    properties: BTreeMap<String, String>,
    body: Option<String>,
    base64: String,
    count: Option<u64>,
    values: BTreeMap<String, Box<RawValue>>,
}

impl HistoryRow {
    fn read(json: Box<RawValue>) -> Result<HistoryRow, String> {
        let mut members: Members = serde_json::from_str(json.get()).map_err(|error| error.to_string())?;
        let time = TimestampMs(parse_time(&members.time).map_err(|error| error.to_string())?);
        let binary =
            STANDARD.decode(std::mem::take(&mut members.base64)).map_err(|error| error.to_string())?;
        Ok(HistoryRow { json, time, binary, members })
    }

    /// The row as the hub has written it, with the names of the REST API.
    pub fn json_text(&self) -> &str {
        self.json.get()
    }

    /// The enqueue time, the device's [`time`](HistoryQuery::time), or the start of the step.
    pub fn time(&self) -> TimestampMs {
        self.time
    }

    /// The name of its series, if the query keeps series apart. That of the device itself is empty.
    pub fn series(&self) -> Option<&str> {
        self.members.series.as_deref()
    }

    /// The offset in its partition. A step has none.
    pub fn offset(&self) -> Option<Offset> {
        self.members.offset.map(Offset)
    }

    /// The module that has sent the message, or that the event concerns.
    pub fn module_id(&self) -> Option<&str> {
        self.members.module_id.as_deref()
    }

    /// The type of an event, such as `deviceDisconnected`.
    pub fn event_type(&self) -> Option<&str> {
        self.members.r#type.as_deref()
    }

    /// The application properties.
    pub fn properties(&self) -> &BTreeMap<String, String> {
        &self.members.properties
    }

    /// The body. It is empty if the query has fields or a step.
    pub fn body(&self) -> &[u8] {
        self.text().map_or(self.binary.as_slice(), str::as_bytes)
    }

    /// The body, unless it is binary.
    pub fn text(&self) -> Option<&str> {
        self.members.body.as_deref()
    }

    /// The JSON text of a selected field, exactly as the device has sent it. In a step, it is the text of the aggregate.
    pub fn value(&self, field: &str) -> Option<&str> {
        self.members.values.get(field).map(|value| value.get())
    }

    /// A selected field, if it is a number.
    pub fn number(&self, field: &str) -> Option<f64> {
        self.value(field)?.parse().ok()
    }

    /// The number of messages in a step.
    pub fn count(&self) -> Option<u64> {
        self.members.count
    }

    /// The aggregate of a selected field in a step.
    pub fn aggregate(&self, field: &str) -> Option<Aggregate> {
        serde_json::from_str(self.count().and(self.value(field))?).ok()
    }
}

/// The values of one field in one step.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
#[non_exhaustive]
pub struct Aggregate {
    /// How many values are numbers.
    pub count: u64,
    /// How many values aren't numbers.
    pub skipped: u64,
    /// The least number.
    pub min: Option<f64>,
    /// The mean.
    pub avg: Option<f64>,
    /// The greatest number.
    pub max: Option<f64>,
}
