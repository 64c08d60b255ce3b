//! The publishing API of an Azure Event Grid topic, for events in Event Grid's schema and for CloudEvents 1.0.
//!
//! Each event becomes one record. Its body is the whole event in JSON, and its partition key is the event's subject.
//! The application properties `eventSchema`, `eventType` and `subject` let routes select events without parsing them.

use std::collections::BTreeMap;

use fleetline_batch::limits::DEVICE_ID_BYTES_MAX;
use fleetline_hub::http::rest::RestError;
use fleetline_iothub::bag::SystemProperty;
use http::StatusCode;
use serde_json::value::{RawValue, to_raw_value};

use super::{BODY_BYTES_MAX, Event, Target};
use crate::call::Call;
use crate::errors;
use crate::reply::{self, Answer};

/// The end of a topic's URL.
const SUFFIX: &str = "/api/events";

/// An event's fields. Their values stay as they were written, so that large numbers keep their digits.
type Fields = BTreeMap<String, Box<RawValue>>;

/// The Node SDK appends `/api/events` even to a URL that ends with it.
pub(crate) fn without_repeated_suffix(path: &str) -> &str {
    let once =
        path.strip_suffix(SUFFIX).filter(|once| once.starts_with("/streams/") && once.ends_with(SUFFIX));
    once.unwrap_or(path)
}

pub(super) async fn publish(call: &mut Call) -> Answer {
    let target = Target::named(call).await?;
    let is_cloud = call.media_type().starts_with("application/cloudevents");
    let topic = format!("/hubs/{}/streams/{}", call.settings.host_name, call.params.get("stream"));
    let events = parse(&call.read_json(BODY_BYTES_MAX).await?, is_cloud, &topic)?;
    target.store(call, None, &events).await?;
    Ok(reply::empty(StatusCode::OK))
}

/// Reads a list of events, or one event. `is_cloud` says that the media type requires CloudEvents.
fn parse(body: &[u8], is_cloud: bool, topic: &str) -> Result<Vec<Event>, RestError> {
    let items = if body.trim_ascii_start().starts_with(b"[") {
        serde_json::from_slice::<Vec<&RawValue>>(body)
    } else {
        serde_json::from_slice::<&RawValue>(body).map(|one| vec![one])
    };
    let items = items.map_err(|error| errors::malformed("the list of events", &error))?;
    if items.is_empty() {
        return Err(RestError::invalid("the request has no events"));
    }
    let read = |(position, item): (usize, &RawValue)| {
        event(item, is_cloud, topic)
            .map_err(|reason| RestError::invalid(format!("event {position} {reason}")))
    };
    items.into_iter().enumerate().map(read).collect()
}

fn event(item: &RawValue, is_cloud: bool, topic: &str) -> Result<Event, String> {
    let mut fields: Fields =
        serde_json::from_str(item.get()).map_err(|_| "is not a JSON object".to_owned())?;
    let id = required(&fields, "id")?;
    let (schema, content_type, event_type, body) = if is_cloud || fields.contains_key("specversion") {
        if required(&fields, "specversion")? != "1.0" {
            return Err("has a specversion other than 1.0".to_owned());
        }
        required(&fields, "source")?;
        (
            "CloudEventSchemaV1_0",
            "application/cloudevents+json",
            required(&fields, "type")?,
            item.get().to_owned(),
        )
    } else {
        required(&fields, "subject")?;
        required(&fields, "eventTime")?;
        let event_type = required(&fields, "eventType")?;
        ("EventGridSchema", "application/json", event_type, completed(&mut fields, topic)?)
    };
    let subject = text(&fields, "subject")?;
    let mut properties =
        vec![("eventSchema".to_owned(), schema.to_owned()), ("eventType".to_owned(), event_type)];
    properties.extend(subject.clone().map(|subject| ("subject".to_owned(), subject)));
    let system = vec![
        (SystemProperty::MessageId, id),
        (SystemProperty::ContentType, content_type.to_owned()),
        (SystemProperty::ContentEncoding, "utf-8".to_owned()),
    ];
    let key = subject.filter(|subject| subject.len() <= DEVICE_ID_BYTES_MAX).unwrap_or_default();
    Ok(Event { key, system, properties, body: body.into() })
}

/// The JSON of an event in Event Grid's schema, with the fields that the service sets if the publisher hasn't.
fn completed(fields: &mut Fields, topic: &str) -> Result<String, String> {
    let unwritable = |error: serde_json::Error| format!("can't be stored: {error}");
    for (name, value) in [("topic", topic), ("metadataVersion", "1"), ("dataVersion", "")] {
        if fields.get(name).is_none_or(|given| matches!(given.get(), "null" | "\"\"")) {
            fields.insert(name.to_owned(), to_raw_value(value).map_err(unwritable)?);
        }
    }
    serde_json::to_string(fields).map_err(unwritable)
}

/// A field that is a string. Null and the empty string count as missing.
fn text(fields: &Fields, name: &str) -> Result<Option<String>, String> {
    let Some(value) = fields.get(name) else { return Ok(None) };
    let text: Option<String> =
        serde_json::from_str(value.get()).map_err(|_| format!("has a field {name} that is not a string"))?;
    Ok(text.filter(|text| !text.is_empty()))
}

fn required(fields: &Fields, name: &str) -> Result<String, String> {
    text(fields, name)?.ok_or_else(|| format!("has no {name}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const GRID: &str =
        r#"{"id":"1","subject":"s","eventType":"T","eventTime":"2026-01-02T03:04:05Z","data":1.10}"#;
    const CLOUD: &str =
        r#"{"specversion":"1.0", "id":"2","source":"/a","type":"U","data":123456789012345678901234}"#;

    #[test]
    fn events_keep_their_data_as_it_was_written() {
        let events = parse(format!(" [{GRID},{CLOUD}]").as_bytes(), false, "/t").unwrap();
        let completed = concat!(
            r#"{"data":1.10,"dataVersion":"","eventTime":"2026-01-02T03:04:05Z","eventType":"T","id":"1","#,
            r#""metadataVersion":"1","subject":"s","topic":"/t"}"#
        );
        assert_eq!((events[0].key.as_str(), &events[0].body[..]), ("s", completed.as_bytes()));
        assert_eq!((events[1].key.as_str(), &events[1].body[..]), ("", CLOUD.as_bytes()));
        assert_eq!(parse(CLOUD.as_bytes(), true, "/t").unwrap(), events[1..]);
    }

    #[test]
    fn errors_name_the_event_and_the_field() {
        for (body, is_cloud, expected) in [
            ("[]".to_owned(), false, "the request has no events"),
            (format!("[{GRID},7]"), false, "event 1 is not a JSON object"),
            (GRID.replace("eventType", "type"), false, "event 0 has no eventType"),
            (GRID.replace(r#""1""#, "1"), false, "event 0 has a field id that is not a string"),
            (GRID.to_owned(), true, "event 0 has no specversion"),
            (CLOUD.replace("1.0", "0.3"), true, "event 0 has a specversion other than 1.0"),
        ] {
            assert_eq!(parse(body.as_bytes(), is_cloud, "/t").unwrap_err().text, expected);
        }
    }
}
