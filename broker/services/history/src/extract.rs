//! [`Extractor`], which gets the readings of a record as the caller may see them.
//!
//! Invariant: secrets are removed before any expression runs, because an expression can take a secret apart.
//!
//! Not here: what a field, a series and a time are (`fleetline_routes::readings`).

use std::borrow::Cow;

use bytes::Bytes;
use fleetline_batch::{RecordRef, RecordView};
use fleetline_hub::http::rest::RestError;
use fleetline_hub::twin_secrets;
use fleetline_iothub::bag::SystemProperty;
use fleetline_routes::readings::{Field, Mapping, Reading, Readings};
use fleetline_routes::{Inputs, Message, Origin};
use fleetline_types::{Offset, PartitionId, TimestampMs};
use serde_json::{Value, json};

use crate::query::Query;
use crate::reader::Record;
use crate::subject::Subject;

/// What a row or a step needs of a reading.
pub(crate) struct Point {
    pub(crate) time_ms: u64,
    /// Empty unless the query asks for series.
    pub(crate) series: String,
    /// The JSON text of each selected field.
    pub(crate) values: Vec<Option<String>>,
    /// The item or the decoded body, for a row without fields.
    pub(crate) json: Option<String>,
}

impl Point {
    fn bytes(&self) -> usize {
        let texts: usize = self.values.iter().chain([&self.json]).flatten().map(String::len).sum();
        size_of::<Point>() + size_of_val(&self.values[..]) + self.series.len() + texts
    }
}

/// Reads the records of one query.
pub(crate) struct Extractor<'a> {
    query: &'a Query,
    partition: PartitionId,
    mapping: Mapping,
    /// The mapping for a record whose body was decoded to remove a secret.
    after_decoding: Mapping,
    fields: Vec<Field>,
    /// Whether the query can read more of a record than its stored body.
    has_expressions: bool,
    inputs: Inputs<'static>,
}

impl<'a> Extractor<'a> {
    pub(crate) fn new(
        query: &'a Query,
        partition: PartitionId,
        parse_bytes_max: usize,
    ) -> Result<Extractor<'a>, RestError> {
        let Query { options, subject, .. } = query;
        let fields: Vec<Field> = query.fields.iter().map(|name| Field::new(name)).collect();
        Ok(Extractor {
            query,
            partition,
            mapping: options.mapping(subject, options.decode)?,
            after_decoding: options.mapping(subject, None)?,
            has_expressions: !options.is_default() || fields.iter().any(Field::is_expression),
            fields,
            inputs: Inputs { parse_bytes_max, ..Inputs::default() },
        })
    }

    /// Removes what the caller may not see from the record, and runs `work` on its readings, possibly twice. Returns `None` if
    /// a property without its secret is too long for a record.
    pub(crate) fn read<T>(&self, record: &mut Record, work: impl FnMut(&Readings<'_>) -> T) -> Option<T> {
        let viewer = self.query.subject.viewer();
        let is_topic = matches!(self.query.subject, Subject::Topic(_));
        let mut message = Message {
            origin: if is_topic { Origin::Topics } else { Origin::Devices },
            partition: self.partition,
            offset: Offset(record.offset),
            enqueued: TimestampMs(record.enqueued_ms),
            record: record.view.clone(),
        };
        let mut mapping = &self.mapping;
        viewer.redact(&mut record.view);
        if self.has_expressions && !viewer.sees_secrets() {
            // Redacting the stored bytes would miss a secret in gzip or UTF-16, and would damage CBOR.
            let text = mapping.read(&message, self.inputs, |readings| readings.text());
            let hidden = text.filter(|_| !viewer.withholds_body(&record.view)).and_then(|text| {
                let mut hidden = text.clone();
                twin_secrets::hide_in_body(&mut hidden);
                (hidden != text || record.view.body != message.record.body).then_some(hidden)
            });
            if hidden.is_some() {
                mapping = &self.after_decoding;
            }
            record.view = without_secrets(&record.view, hidden)?;
        }
        message.record.clone_from(&record.view);
        Some(mapping.read(&message, self.inputs, work))
    }

    /// The readings that are in the query's range and have one of its fields. Returns `None` if they exceed `bytes_max`, or the
    /// limits of a route.
    pub(crate) fn points(&self, record: &mut Record, bytes_max: usize) -> Option<Vec<Point>> {
        let enqueued_ms = record.enqueued_ms;
        self.read(record, |readings| {
            let (mut points, mut bytes) = (Vec::new(), 0);
            readings.for_each(|reading| {
                if bytes <= bytes_max
                    && let Some(point) = self.point(reading, enqueued_ms)
                {
                    bytes += point.bytes();
                    points.push(point);
                }
            });
            (bytes <= bytes_max && readings.is_complete()).then_some(points)
        })?
    }

    /// The time of a reading, if it is in the query's range. Without `time`, the offsets have decided that.
    pub(crate) fn time_in_range(&self, reading: &Reading<'_>, enqueued_ms: u64) -> Option<u64> {
        if !self.query.options.has_time() {
            return Some(enqueued_ms);
        }
        Some(reading.plausible_time_ms().unwrap_or(enqueued_ms)).filter(|ms| self.query.times().contains(ms))
    }

    fn point(&self, reading: &Reading<'_>, enqueued_ms: u64) -> Option<Point> {
        let Query { options, step_ms, .. } = self.query;
        let time_ms = self.time_in_range(reading, enqueued_ms)?;
        let values: Vec<Option<String>> =
            self.fields.iter().map(|field| reading.field(field).map(Cow::into_owned)).collect();
        if !values.is_empty() && values.iter().all(Option::is_none) {
            return None;
        }
        let shows_json = values.is_empty() && step_ms.is_none() && options.replaces_body();
        Some(Point {
            time_ms,
            series: if options.is_by_series { reading.series().name() } else { String::new() },
            values,
            json: shows_json.then(|| reading.json_text().map(Cow::into_owned)).flatten(),
        })
    }
}

/// A device's record without the secrets in its properties. `json` replaces the body, with its content type and encoding.
fn without_secrets(view: &RecordView, json: Option<Bytes>) -> Option<RecordView> {
    let replaced = [SystemProperty::ContentType, SystemProperty::ContentEncoding].map(SystemProperty::number);
    let system: Vec<(u8, Cow<'_, [u8]>)> = view
        .system_slices()
        .filter(|(number, _)| json.is_none() || !replaced.contains(number))
        .filter_map(|(number, value)| Some((number, shown(b"", value)?)))
        .collect();
    let properties: Vec<(&[u8], Cow<'_, [u8]>)> =
        view.property_slices().filter_map(|(name, value)| Some((name, shown(name, value)?))).collect();
    let system: Vec<(u8, &[u8])> = system.iter().map(|(number, value)| (*number, &**value)).collect();
    let properties: Vec<(&[u8], &[u8])> = properties.iter().map(|(name, value)| (*name, &**value)).collect();
    let RecordView { device, time, endpoints, .. } = view;
    let record = RecordRef {
        device,
        time: *time,
        endpoints: *endpoints,
        system: &system,
        properties: &properties,
        body: b"",
    };
    let mut rebuilt = record.alone()?;
    rebuilt.body = json.unwrap_or_else(|| view.body.clone());
    Some(rebuilt)
}

/// The value of a property without secrets, or `None` if it is a password.
fn shown<'v>(name: &[u8], value: &'v [u8]) -> Option<Cow<'v, [u8]>> {
    let (name, text) = (String::from_utf8_lossy(name), String::from_utf8_lossy(value));
    let mut property = json!({ &*name: text });
    twin_secrets::hide(&mut property);
    let shown = property.get(&*name).and_then(Value::as_str)?;
    Some(if shown == text { Cow::Borrowed(value) } else { Cow::Owned(shown.into()) })
}
