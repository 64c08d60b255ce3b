//! [`Output`], a message as one endpoint gets it, and its plain JSON form.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use fleetline_query::JsonText;
use fleetline_types::utc::format_time;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;

use crate::budget::{FLATTENED, VALUE, within};
use crate::message::header_text;
use crate::setting::Decode;
use crate::stored::StoredOutput;
use crate::{Message, Origin, body};

/// A body may be this many times as large as its JSON, and still be repeated for each of its outputs. UTF-32 takes half of that.
const PADDING_FACTOR: usize = 8;
/// A body up to this size is stored with each item of its message, even if nothing reads it.
const REPEATED_BYTES_MAX: usize = 4 << 10;
/// EMQX's name for the body. In a template, `payload.a` is `$body.a`, unless the route selects a value of this name.
pub(crate) const PAYLOAD: &str = "payload";

/// The output that a route sends to an endpoint. Its serde form is the stored form of a parked message.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(into = "StoredOutput", try_from = "StoredOutput")]
pub struct Output {
    /// The message that it was made from.
    pub message: Message,
    /// Its position among the outputs of this message for this endpoint, from 0.
    pub index: u32,
    /// A hash of the routes and array elements that all outputs of this message come from. It is 0 for a message's only output.
    pub fingerprint: u32,
    /// Whether this is the message's last output.
    pub is_last: bool,
    /// The name of the route that made it.
    pub route: Arc<str>,
    /// The part of the message that it stands for.
    pub scope: Scope,
    /// The JSON object that replaces the body, if the route has `select`.
    pub selected: Option<Bytes>,
    /// The names in that `select`, also those without a value. In a template, no property of the sender stands in for them.
    pub declared: Arc<[String]>,
    /// The decoder of its route, whose result is `$body` in templates.
    pub decode: Option<Decode>,
    /// That result, which the outputs of a message share. It isn't stored, so a template decodes a stored output again.
    pub decoded: Option<Bytes>,
    /// As in [`Inputs`](crate::Inputs). It isn't stored, because a stored output is small.
    pub parse_bytes_max: usize,
    /// Whether a template of the endpoint may read `$body`. If not, the stored form of an item of `each` omits a large body.
    pub needs_body: bool,
    /// Added application properties. They replace the message's properties of the same name.
    pub enrichments: Vec<(String, String)>,
    /// The tags that keep its point apart from other points, if its endpoint is InfluxDB with `timeField`.
    pub tags: Vec<(String, String)>,
    /// Whether its point may replace the values of another message, as the updated result of a window does.
    pub replaces_point: bool,
    /// Whether `selected` or `enrichments` can have values of the sender's twin.
    pub has_twin_values: bool,
    /// Why the output can't be delivered. It must then become a dead letter.
    pub defect: Option<String>,
}

/// The part of a message that an output stands for. When a parked output is resent, the outputs of that part replace it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Scope {
    /// The item with this number among those that the route's `each` names, from 0.
    Element(u32),
    /// Everything that its route makes from the message.
    #[default]
    Route,
    /// Everything that all routes of the endpoint make from the message.
    Message,
}

impl Output {
    /// The unchanged message, from a route without a name.
    pub fn new(message: Message) -> Output {
        Output {
            message,
            index: 0,
            fingerprint: 0,
            is_last: true,
            route: Arc::default(),
            scope: Scope::Route,
            selected: None,
            declared: Arc::default(),
            decode: None,
            decoded: None,
            parse_bytes_max: usize::MAX,
            needs_body: true,
            enrichments: Vec::new(),
            tags: Vec::new(),
            replaces_point: false,
            has_twin_values: false,
            defect: None,
        }
    }

    /// The selected object, or else the message's body.
    pub fn body(&self) -> &Bytes {
        self.selected.as_ref().unwrap_or(&self.message.record.body)
    }

    /// The message's body in the stored form. A thousand items would otherwise store a large body a thousand times.
    pub(crate) fn stored_body(&self) -> Bytes {
        let body = &self.message.record.body;
        let is_item = matches!(self.scope, Scope::Element(_)) && self.fingerprint != 0;
        // No selected field stands for such a body, as `is_whole_body` shows.
        let is_large = body.len() > REPEATED_BYTES_MAX.max(PADDING_FACTOR * self.body().len());
        if is_item && is_large && !self.needs_body { Bytes::new() } else { body.clone() }
    }

    /// The declared names in the stored form. Only those matter for which a property or the body could stand in.
    pub(crate) fn stored_names(&self) -> Vec<String> {
        let has_property = |name: &&String| {
            let is_alike = |property: &[u8]| {
                property.get(..name.len()).is_some_and(|start| start.eq_ignore_ascii_case(name.as_bytes()))
            };
            self.message.record.property_slices().any(|(property, _)| is_alike(property))
        };
        self.declared.iter().filter(|name| *name == PAYLOAD || has_property(name)).cloned().collect()
    }

    /// The body, if it is JSON in UTF-8 and the message declares no other content type. It can contain line breaks.
    pub fn json_body(&self) -> Option<&RawValue> {
        match &self.selected {
            Some(selected) => serde_json::from_slice(selected).ok(),
            None => body::raw(&self.message),
        }
    }

    /// Gives `read` the selected object or the JSON body, with the memory to make a field of every value in it.
    ///
    /// # Errors
    /// The node's memory limit is too low for that. `read` isn't called then.
    pub fn with_fields<T>(&self, mut read: impl FnMut(Option<&JsonText>) -> T) -> Result<T, String> {
        within(self.parse_bytes_max, |budget| {
            let text = self.selected.clone().or_else(|| body::text(&self.message));
            let text = text.filter(|text| body::reserve(text, &FLATTENED, budget).is_ok());
            budget.check().map(|()| read(text.as_ref().and_then(JsonText::parse).as_ref()))
        })
    }

    /// Whether a selected field stands for the message's whole body, as that of `$body AS payload` does.
    ///
    /// In a message with several outputs, that doesn't hold for a body that is mostly white space.
    pub fn is_whole_body(&self, field: &JsonText) -> bool {
        let (message, json) = (&self.message, field.as_str());
        let length = message.record.body.len();
        if self.fingerprint != 0 && length > PADDING_FACTOR * json.len() {
            return false;
        }
        // A wrapped body is longer than the body.
        body::has_text(message, json)
            || (json.len() > length
                && !body::is_json(message)
                && body::wrapped(message).is_some_and(|whole| whole.as_str() == json))
    }

    /// Whether a selected field stands for a body that is neither JSON nor text.
    pub fn is_binary_body(&self, field: &JsonText) -> bool {
        // Only one length can match, so a body with many similar fields isn't read again for each of them.
        let encoded =
            field.as_str().strip_prefix(body::BINARY_PREFIX).and_then(|rest| rest.strip_suffix("\"}"));
        encoded.is_some_and(|encoded| encoded.len() == self.message.record.body.len().div_ceil(3) * 4)
            && !body::is_json(&self.message)
            && self.is_whole_body(field)
    }

    /// The enrichment with this name in any case.
    pub fn enrichment(&self, name: &str) -> Option<&str> {
        let found = self.enrichments.iter().find(|(key, _)| key.eq_ignore_ascii_case(name));
        found.map(|(_, value)| value.as_str())
    }

    /// The application properties as they are stored, followed by the enrichments. A long Kafka header has only its first part.
    pub fn properties(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let added = self.enrichments.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes()));
        let own = self.message.record.property_slices();
        own.filter(|(name, _)| !self.is_enrichment(name)).chain(added)
    }

    /// Like [`Output::properties`], with whole Kafka headers. `None` is a header whose value is null.
    pub fn headers(&self) -> impl Iterator<Item = (&[u8], Option<Cow<'_, [u8]>>)> {
        let added = self
            .enrichments
            .iter()
            .map(|(name, value)| (name.as_bytes(), Some(Cow::Borrowed(value.as_bytes()))));
        self.message.headers().filter(|(name, _)| !self.is_enrichment(name)).chain(added)
    }

    /// Whether an enrichment replaces the property with this name.
    pub fn is_enrichment(&self, name: &[u8]) -> bool {
        self.enrichments.iter().any(|(key, _)| key.as_bytes().eq_ignore_ascii_case(name))
    }

    /// The application properties and enrichments as text. Of two properties with the same name, the first counts.
    pub fn text_properties(&self) -> BTreeMap<Cow<'_, str>, Cow<'_, str>> {
        let mut properties = BTreeMap::new();
        for (name, value) in self.headers() {
            properties.entry(String::from_utf8_lossy(name)).or_insert_with(|| header_text(value));
        }
        properties
    }

    /// [`Message::system`], with the content type and encoding of a selected object.
    pub fn system(&self) -> Vec<(&'static str, String)> {
        let mut system = self.message.system();
        if self.selected.is_some() {
            system.retain(|(name, _)| !matches!(*name, "contentType" | "contentEncoding"));
            system.extend([
                ("contentType", "application/json".to_owned()),
                ("contentEncoding", "utf-8".to_owned()),
            ]);
        }
        system
    }

    /// An ID that is the same for every attempt, and unique among the outputs for one endpoint.
    pub fn id(&self) -> String {
        let (partition, offset, index) = (self.message.partition.0, self.message.offset.0, self.index);
        match self.fingerprint {
            0 => format!("{partition}-{offset}-{index}"),
            fingerprint => format!("{partition}-{offset}-{index}-{fingerprint:08x}"),
        }
    }

    /// The bytes of its key, body and application properties.
    pub fn size(&self) -> usize {
        let properties: usize =
            self.headers().map(|(name, value)| name.len() + value.map_or(0, |value| value.len())).sum();
        self.message.key().len() + self.body().len() + properties
    }

    /// The plain JSON form that webhooks get. Serializing it copies a JSON body unchanged.
    pub fn json_form(&self) -> impl Serialize {
        let (device_id, module_id) = self.message.sender().unzip();
        let body = self.json_body();
        let body_text = if body.is_none() { std::str::from_utf8(self.body()).ok() } else { None };
        JsonForm {
            id: self.id(),
            route: &self.route,
            enqueued_time: format_time(self.message.enqueued.0),
            device_id,
            module_id: module_id.filter(|module| !module.is_empty()),
            topic: self.message.topic(),
            stream: if let Origin::Stream(name) = &self.message.origin { Some(&**name) } else { None },
            system_properties: self.system().into_iter().collect(),
            properties: self.text_properties(),
            body,
            body_text,
            body_base64: (body.is_none() && body_text.is_none()).then(|| STANDARD.encode(self.body())),
        }
    }

    /// The estimated memory of the body in [`Output::to_json`].
    pub fn parsed_bytes(&self) -> usize {
        self.body().len() + self.json_body().map_or(0, |json| VALUE.sum(json.get().as_bytes()))
    }

    /// [`Output::json_form`] as a value. It is null for a body that is nested too deeply to be parsed.
    pub fn to_json(&self) -> Value {
        serde_json::to_value(self.json_form()).unwrap_or_default()
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct JsonForm<'a> {
    id: String,
    route: &'a str,
    enqueued_time: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    device_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    module_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    topic: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    stream: Option<&'a str>,
    system_properties: BTreeMap<&'static str, String>,
    properties: BTreeMap<Cow<'a, str>, Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    body: Option<&'a RawValue>,
    #[serde(skip_serializing_if = "Option::is_none")]
    body_text: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    body_base64: Option<String>,
}
