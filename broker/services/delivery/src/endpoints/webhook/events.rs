//! Encodes outputs as the body of a webhook's request: plain JSON, CloudEvents 1.0 or Event Grid's schema.

use fleetline_hub::grid::{HUB_DATA_VERSION, event_data, event_type, guid_of};
use fleetline_routes::grid::message_data;
use fleetline_routes::setting::{Source, Webhook, WebhookFormat};
use fleetline_routes::{Origin, Output};
use fleetline_types::utc::format_time;
use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};

use crate::destination::Context;

pub(super) const JSON: &str = "application/json; charset=utf-8";

/// The longest `dataVersion` of a publisher that is repeated in a header.
const DATA_VERSION_BYTES_MAX: usize = 64;

/// The attributes that both event schemas have. It can be read from either schema.
#[derive(Deserialize)]
pub(super) struct Event {
    pub(super) id: String,
    #[serde(alias = "topic")]
    pub(super) source: String,
    pub(super) subject: Option<String>,
    #[serde(rename = "type", alias = "eventType")]
    pub(super) kind: String,
    #[serde(alias = "eventTime")]
    pub(super) time: Option<String>,
    #[serde(alias = "data_base64")]
    pub(super) data: Option<Box<RawValue>>,
}

#[derive(Serialize)]
struct CloudEvent<'a> {
    specversion: &'static str,
    id: &'a str,
    source: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    subject: Option<&'a str>,
    #[serde(rename = "type")]
    kind: &'a str,
    time: Option<&'a str>,
    datacontenttype: &'static str,
    data: Option<&'a RawValue>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct GridEvent<'a> {
    id: &'a str,
    topic: &'a str,
    subject: &'a str,
    event_type: &'a str,
    event_time: Option<&'a str>,
    data: Option<&'a RawValue>,
    data_version: &'static str,
    metadata_version: &'static str,
}

impl Event {
    fn as_cloud_event(&self) -> CloudEvent<'_> {
        CloudEvent {
            specversion: "1.0",
            id: &self.id,
            source: &self.source,
            subject: self.subject.as_deref().filter(|subject| !subject.is_empty()),
            kind: &self.kind,
            time: self.time.as_deref(),
            datacontenttype: "application/json",
            data: self.data.as_deref(),
        }
    }

    pub(super) fn as_grid_event(&self, data_version: &'static str) -> GridEvent<'_> {
        GridEvent {
            id: &self.id,
            topic: &self.source,
            subject: self.subject.as_deref().unwrap_or_default(),
            event_type: &self.kind,
            event_time: self.time.as_deref(),
            data: self.data.as_deref(),
            data_version,
            metadata_version: "1",
        }
    }
}

/// Encodes the requests of one webhook.
pub(super) struct Encoder<'a> {
    context: &'a Context,
    host: String,
    format: WebhookFormat,
    /// Whether a body is an array. That depends only on the setting, so a receiver always gets the same shape.
    is_array: bool,
}

impl<'a> Encoder<'a> {
    pub(super) fn new(context: &'a Context, setting: &Webhook) -> Encoder<'a> {
        Encoder {
            context,
            host: context.cluster.devices().settings().host_name.clone(),
            format: setting.format,
            is_array: setting.max_events_per_batch > 1 || setting.format == WebhookFormat::Eventgrid,
        }
    }

    pub(super) fn content_type(&self) -> &'static str {
        match self.format {
            WebhookFormat::Cloudevents if self.is_array => {
                "application/cloudevents-batch+json; charset=utf-8"
            }
            WebhookFormat::Cloudevents => "application/cloudevents+json; charset=utf-8",
            WebhookFormat::Json | WebhookFormat::Eventgrid => JSON,
        }
    }

    /// A body with the first outputs, and their number. It has at least one output, and as many as fit into `bytes_max`.
    pub(super) fn body(&self, outputs: &[Output], bytes_max: usize) -> serde_json::Result<(Vec<u8>, usize)> {
        let mut body = Vec::new();
        if !self.is_array {
            self.write(&outputs[0], &mut body)?;
            return Ok((body, 1));
        }
        let mut count = 0;
        for output in outputs {
            let end = body.len();
            body.push(if count == 0 { b'[' } else { b',' });
            self.write(output, &mut body)?;
            if count > 0 && body.len() >= bytes_max {
                body.truncate(end);
                break;
            }
            count += 1;
        }
        body.push(b']');
        Ok((body, count))
    }

    fn write(&self, output: &Output, body: &mut Vec<u8>) -> serde_json::Result<()> {
        if self.format == WebhookFormat::Json {
            return serde_json::to_writer(body, &output.json_form());
        }
        let converted = match published(output) {
            Some((format, event)) if format == self.format => return serde_json::to_writer(body, event),
            Some((_, event)) => serde_json::from_str::<Event>(event.get()).ok(),
            None => None,
        };
        let mut event = converted.map_or_else(|| self.event(output), Ok)?;
        event.time.get_or_insert_with(|| format_time(output.message.enqueued.0));
        if self.format == WebhookFormat::Cloudevents {
            serde_json::to_writer(body, &event.as_cloud_event())
        } else {
            serde_json::to_writer(body, &event.as_grid_event(own_data_version(output)))
        }
    }

    /// The event for a message or for an event of the hub. Its time is the enqueued time, which the caller fills in.
    fn event(&self, output: &Output) -> serde_json::Result<Event> {
        let message = &output.message;
        let (kind, is_hub_event) = match message.source() {
            Some(Source::DeviceMessages) => ("Microsoft.Devices.DeviceTelemetry", false),
            Some(Source::Topics) => ("Fleetline.MqttMessage", false),
            Some(Source::Stream) => ("Fleetline.StreamRecord", false),
            _ => (event_type(&message.record).unwrap_or("Microsoft.Devices.Event"), true),
        };
        let data = if is_hub_event && output.selected.is_none() {
            to_raw_value(&event_data(&self.host, &message.record))?
        } else {
            to_raw_value(&message_data(output))?
        };
        let subject = match message.sender() {
            Some((device, module)) if module.is_empty() => format!("devices/{device}"),
            Some((device, module)) => format!("devices/{device}/modules/{module}"),
            None => String::from_utf8_lossy(message.key()).into_owned(),
        };
        let source = match &message.origin {
            Origin::Stream(stream) => format!("/hubs/{}/streams/{stream}", self.host),
            Origin::Devices | Origin::Topics => format!("/hubs/{}", self.host),
        };
        let id = guid_of(&[&self.context.cluster_id, &self.context.name, &output.id()]);
        Ok(Event { id, source, subject: Some(subject), kind: kind.to_owned(), time: None, data: Some(data) })
    }
}

/// The `dataVersion` of an event that the hub makes or converts.
fn own_data_version(output: &Output) -> &'static str {
    match output.message.source() {
        Some(Source::DeviceMessages | Source::Topics | Source::Stream) => "",
        _ => HUB_DATA_VERSION,
    }
}

/// The value of the header `aeg-data-version`. It is empty if a publisher's version has unusual characters.
pub(super) fn data_version(output: &Output) -> String {
    let Some((WebhookFormat::Eventgrid, event)) = published(output) else {
        return own_data_version(output).to_owned();
    };
    version_in(event)
}

/// The other members of an event are skipped, so their number doesn't matter.
#[derive(Deserialize)]
struct Versioned<'a> {
    #[serde(rename = "dataVersion", borrow)]
    version: &'a RawValue,
}

fn version_in(event: &RawValue) -> String {
    let json = serde_json::from_str::<Versioned<'_>>(event.get()).map_or("", |event| event.version.get());
    // A number keeps its text.
    let version = serde_json::from_str::<Option<String>>(json)
        .map_or_else(|_| json.to_owned(), Option::unwrap_or_default);
    let is_plain = version.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
    if is_plain && version.len() <= DATA_VERSION_BYTES_MAX { version } else { String::new() }
}

/// The schema and the JSON of an event that an Event Grid publisher has sent to a named stream.
///
/// A routed copy of a device's or MQTT client's message doesn't count, or these clients could send events of any type.
fn published(output: &Output) -> Option<(WebhookFormat, &RawValue)> {
    let message = &output.message;
    if !matches!(message.origin, Origin::Stream(_)) || output.selected.is_some() {
        return None;
    }
    let format = match &*message.property("eventSchema")? {
        "CloudEventSchemaV1_0" => WebhookFormat::Cloudevents,
        "EventGridSchema" => WebhookFormat::Eventgrid,
        _ => return None,
    };
    let is_copy =
        message.system().iter().any(|(name, _)| matches!(*name, "connectionDeviceId" | "messageSource"));
    let event = output.json_body().filter(|event| !is_copy && event.get().starts_with('{'))?;
    Some((format, event))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_data_version_of_an_event_is_read() {
        let others = r#""other":[{"dataVersion":"9"}],"#.repeat(1000);
        for (json, expected) in
            [(r#""2.0""#, "2.0"), ("1.10", "1.10"), ("null", ""), ("[1]", ""), (r#""a b""#, "")]
        {
            let event = RawValue::from_string(format!(r#"{{{others}"dataVersion":{json}}}"#)).unwrap();
            assert_eq!(version_in(&event), expected, "{json}");
        }
    }
}
