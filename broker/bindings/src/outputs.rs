//! Parses the outputs for the hub, in all the forms that workers and workflows use.
//!
//! | binding | value |
//! |---|---|
//! | `signalR` | a message `{"target","arguments",…}` or a group action `{"action",…}`; with `"endpoints":[]` for nobody |
//! | `twin` | `{"deviceId","moduleId"?,"tags"?,"properties":{"desired":{…}}}`, merged; `"replace":true` replaces |
//! | `command` | `{"deviceId","body"\|"bodyBase64",…}`; with `deviceId` in the binding, the value is the body |
//! | `eventHub` | a body; an object with `bodyBase64` is an event with `deviceId`, `properties`, `contentType` |
//! | `mqtt` | a payload; an object with `payload` or `payloadBase64` is a message with `topic`, `retain` |
//!
//! Each value may be a list. Node sends JSON, Python sends text, and WebAssembly components send both. Numbers keep
//! their exact digits.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use fleetline_worker::Value;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;

use crate::InvalidOutput::{self, Malformed, NotJson};
use crate::mqtt_api::TopicMessage;
use crate::signalr_api::{Destination, GroupAction, Member};

/// The most effects of one invocation, so that a function that loops doesn't fill the memory.
pub const EFFECTS_MAX: usize = 10_000;

/// One parsed output.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// Calls a method of SignalR clients.
    Message {
        /// The SignalR hub.
        hub: String,
        /// The clients.
        destination: Destination,
        /// The method.
        target: String,
        /// A JSON array.
        arguments: Bytes,
    },
    /// Changes SignalR groups.
    Group {
        /// The SignalR hub.
        hub: String,
        /// The change.
        action: GroupAction,
    },
    /// Changes a twin.
    Twin(TwinEffect),
    /// Sends a cloud-to-device message.
    Command(Box<CommandEffect>),
    /// Appends a record.
    Event(EventEffect),
    /// Publishes an MQTT message.
    Publish(TopicMessage),
}

/// Changes a twin.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TwinEffect {
    /// The device ID.
    pub device: String,
    /// The module ID; empty for the device itself.
    pub module: String,
    /// JSON; empty for none.
    pub tags: Bytes,
    /// JSON; empty for none.
    pub desired: Bytes,
    /// Whether the sections are replaced instead of merged.
    pub replace: bool,
}

/// Sends a cloud-to-device message.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct CommandEffect {
    /// The device ID.
    pub device: String,
    /// The module ID; empty for the device itself.
    pub module: String,
    /// The body.
    pub body: Bytes,
    /// The application properties.
    pub properties: Vec<(String, String)>,
    /// The message ID. By default, it is derived from the invocation.
    pub message_id: Option<String>,
    /// The correlation ID.
    pub correlation_id: Option<String>,
    /// The media type of the body.
    pub content_type: Option<String>,
    /// The character encoding of the body.
    pub content_encoding: Option<String>,
    /// The lifetime, if it differs from the default.
    pub ttl_seconds: Option<u64>,
    /// The feedback: `none`, `positive`, `negative` or `full`.
    pub ack: Option<String>,
}

/// Appends a record to the stream.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct EventEffect {
    /// The device that the record belongs to, which selects the partition.
    pub device: Option<String>,
    /// The partition key of an event that names no device.
    pub partition_key: Option<String>,
    /// The name of the event hub, as the binding has it.
    pub hub: String,
    /// The application properties.
    pub properties: Vec<(String, String)>,
    /// The media type of the body.
    pub content_type: Option<String>,
    /// The body.
    pub body: Bytes,
}

/// One element of an output.
pub enum Item {
    /// A JSON value.
    Json(Box<RawValue>),
    /// Text, which may hold JSON.
    Text(String),
    /// Binary data.
    Bytes(Bytes),
}

/// The elements of a value. With `bodies`, a value that isn't JSON is one element.
pub fn items(value: Value, bodies: bool) -> Result<Vec<Item>, InvalidOutput> {
    Ok(match value {
        Value::Null => Vec::new(),
        Value::Text(text) => text_items(text, bodies)?,
        Value::Json(found) => {
            let raw: Box<RawValue> = serde_json::from_slice(&found).map_err(NotJson)?;
            elements(raw)?
        }
        Value::Bytes(found) if bodies => vec![Item::Bytes(found)],
        Value::Bytes(found) => {
            let text = String::from_utf8(found.into()).map_err(|_| Malformed("bytes that are not UTF-8"))?;
            text_items(text, bodies)?
        }
        Value::TextList(list) if bodies => list.into_iter().map(Item::Text).collect(),
        Value::TextList(list) => {
            let lists =
                list.into_iter().map(|text| text_items(text, bodies)).collect::<Result<Vec<_>, _>>()?;
            lists.into_iter().flatten().collect()
        }
        Value::BytesList(list) if bodies => list.into_iter().map(Item::Bytes).collect(),
        Value::IntList(list) if bodies => list.iter().map(|number| Item::Text(number.to_string())).collect(),
        Value::DoubleList(list) if bodies => {
            list.iter().map(|number| Item::Text(number.to_string())).collect()
        }
        Value::Int(number) if bodies => vec![Item::Text(number.to_string())],
        Value::Double(number) if bodies => vec![Item::Text(number.to_string())],
        other => return Err(InvalidOutput::WrongType(format!("{other:?}"))),
    })
}

/// Text that holds a JSON object or list is parsed, even where it could be a body, because Python sends lists and
/// envelopes as text (`Out[str]`).
fn text_items(text: String, bodies: bool) -> Result<Vec<Item>, InvalidOutput> {
    if bodies && !text.trim_start().starts_with(['[', '{']) {
        return Ok(vec![Item::Text(text)]);
    }
    match RawValue::from_string(text.clone()) {
        Ok(raw) => elements(raw),
        Err(_) if bodies => Ok(vec![Item::Text(text)]),
        Err(error) => Err(NotJson(error)),
    }
}

fn elements(raw: Box<RawValue>) -> Result<Vec<Item>, InvalidOutput> {
    match raw.get() {
        "null" => return Ok(Vec::new()),
        text if !text.starts_with('[') => return Ok(vec![Item::Json(raw)]),
        _ => {}
    }
    let list: Vec<Box<RawValue>> = serde_json::from_str(raw.get())?;
    Ok(list.into_iter().filter(|item| item.get() != "null").map(Item::Json).collect())
}

/// How one binding's elements are read.
pub enum Reader {
    /// The binding `signalR`.
    SignalR {
        /// The SignalR hub.
        hub: String,
    },
    /// The binding `twin`.
    Twin {
        /// The device of elements that name none.
        device: Option<String>,
    },
    /// The binding `command`.
    Command {
        /// The device of elements that name none.
        device: Option<String>,
    },
    /// The binding `eventHub`.
    EventHub {
        /// The device of elements that name neither a device nor a partition key.
        device: Option<String>,
        /// The partition key of such elements.
        partition_key: Option<String>,
        /// The name of the event hub.
        hub: String,
    },
    /// The binding `mqtt`.
    Mqtt {
        /// The topic of elements that name none.
        topic: Option<String>,
        /// The default of the retain flag.
        retain: bool,
    },
}

impl Reader {
    /// Reads a JSON value, which may be a list.
    pub(crate) fn read_json(&self, json: Bytes) -> Result<Vec<Effect>, InvalidOutput> {
        let items = items(Value::Json(json), false)?;
        if items.len() > EFFECTS_MAX {
            return Err(InvalidOutput::TooMany(EFFECTS_MAX));
        }
        items.into_iter().filter_map(|item| self.read(item).transpose()).collect()
    }

    /// Reads one element. `None` means that nothing is to be done.
    pub fn read(&self, item: Item) -> Result<Option<Effect>, InvalidOutput> {
        let effect = match self {
            Reader::SignalR { hub } => return signalr(hub, &json(item)?),
            Reader::Twin { device } => twin(device.as_deref(), &json(item)?),
            Reader::Command { device } => command(device.as_deref(), item),
            Reader::EventHub { device, partition_key, hub } => {
                event(device.clone(), partition_key.clone(), item)
                    .map(|event| Effect::Event(EventEffect { hub: hub.clone(), ..event }))
            }
            Reader::Mqtt { topic, retain } => publish(topic.as_deref(), *retain, item).map(Effect::Publish),
        };
        effect.map(Some)
    }
}

/// The element as JSON.
pub fn json(item: Item) -> Result<Box<RawValue>, InvalidOutput> {
    match item {
        Item::Json(raw) => {
            // Python may give JSON inside of a JSON text.
            match serde_json::from_str::<String>(raw.get()) {
                Ok(inner) => RawValue::from_string(inner).map_err(NotJson),
                Err(_) => Ok(raw),
            }
        }
        Item::Text(text) => RawValue::from_string(text).map_err(NotJson),
        Item::Bytes(_) => Err(InvalidOutput::WrongType("bytes".to_owned())),
    }
}

fn parsed<'a, T: Deserialize<'a>>(raw: &'a RawValue) -> Result<T, InvalidOutput> {
    Ok(serde_json::from_str(raw.get())?)
}

/// Treats an empty string as missing.
fn some(text: Option<String>) -> Option<String> {
    text.filter(|text| !text.is_empty())
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct SignalRItem<'a> {
    #[serde(alias = "Target")]
    target: Option<String>,
    #[serde(borrow, alias = "Arguments")]
    arguments: Option<&'a RawValue>,
    #[serde(borrow, alias = "Action")]
    action: Option<&'a RawValue>,
    #[serde(alias = "UserId")]
    user_id: Option<String>,
    #[serde(alias = "GroupName")]
    group_name: Option<String>,
    #[serde(alias = "ConnectionId")]
    connection_id: Option<String>,
    /// The endpoints, from the input `signalREndpoints`, that get the message. There is only one, and a function may
    /// choose none.
    #[serde(alias = "Endpoints")]
    endpoints: Option<Vec<IgnoredAny>>,
}

fn signalr(hub: &str, raw: &RawValue) -> Result<Option<Effect>, InvalidOutput> {
    let item: SignalRItem<'_> = parsed(raw)?;
    if item.endpoints.is_some_and(|chosen| chosen.is_empty()) {
        return Ok(None);
    }
    let user = some(item.user_id);
    let group = some(item.group_name);
    let connection = some(item.connection_id);
    let hub = hub.to_owned();
    // A message has a target and arguments; whatever else comes is a group action.
    if let (Some(target), Some(arguments)) = (item.target, item.arguments) {
        if !arguments.get().starts_with('[') {
            return Err(Malformed("arguments is not a list"));
        }
        // In the extension's order: connection, user, group, all.
        let destination = match (connection, user, group) {
            (Some(connection), _, _) => Destination::Connection(connection),
            (None, Some(user), _) => Destination::User(user),
            (None, None, Some(group)) => Destination::Group(group),
            (None, None, None) => Destination::All,
        };
        let arguments = Bytes::copy_from_slice(arguments.get().as_bytes());
        return Ok(Some(Effect::Message { hub, destination, target, arguments }));
    }
    let action = item.action.ok_or(Malformed("neither a message (target, arguments) nor a group action"))?;
    let member = match (connection, user) {
        (Some(connection), _) => Member::Connection(connection),
        (None, Some(user)) => Member::User(user),
        (None, None) => return Err(Malformed("a group action has neither userId nor connectionId")),
    };
    let action = match (action.get().trim_matches('"').to_ascii_lowercase().as_str(), group) {
        // .NET's enum as a number, too.
        ("add" | "0", Some(group)) => GroupAction::Add(member, group),
        ("remove" | "1", Some(group)) => GroupAction::Remove(member, group),
        ("removeall" | "2", _) => GroupAction::RemoveAll(member),
        ("add" | "remove" | "0" | "1", None) => return Err(Malformed("a group action without groupName")),
        (other, _) => return Err(InvalidOutput::UnknownGroupAction(other.to_owned())),
    };
    Ok(Some(Effect::Group { hub, action }))
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct TwinItem<'a> {
    device_id: Option<String>,
    module_id: Option<String>,
    #[serde(borrow)]
    tags: Option<&'a RawValue>,
    #[serde(borrow)]
    properties: Option<TwinProperties<'a>>,
    #[serde(borrow)]
    desired: Option<&'a RawValue>,
    #[serde(default)]
    replace: bool,
}

#[derive(Deserialize)]
struct TwinProperties<'a> {
    #[serde(borrow, alias = "Desired")]
    desired: Option<&'a RawValue>,
}

fn twin(device: Option<&str>, raw: &RawValue) -> Result<Effect, InvalidOutput> {
    let item: TwinItem<'_> = parsed(raw)?;
    let device = some(item.device_id)
        .or(device.map(str::to_owned))
        .ok_or(Malformed("a twin change without deviceId"))?;
    let section = |name: &'static str, raw: Option<&RawValue>| match raw {
        None => Ok(Bytes::new()),
        Some(raw) if raw.get().starts_with('{') => Ok(Bytes::copy_from_slice(raw.get().as_bytes())),
        Some(_) => Err(InvalidOutput::NotAnObject(name)),
    };
    let tags = section("tags", item.tags)?;
    let desired =
        section("desired", item.properties.and_then(|properties| properties.desired).or(item.desired))?;
    if tags.is_empty() && desired.is_empty() {
        return Err(Malformed("a twin change with neither tags nor properties.desired"));
    }
    let module = item.module_id.unwrap_or_default();
    Ok(Effect::Twin(TwinEffect { device, module, tags, desired, replace: item.replace }))
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct CommandItem<'a> {
    device_id: Option<String>,
    module_id: Option<String>,
    #[serde(borrow)]
    body: Option<&'a RawValue>,
    body_base64: Option<String>,
    #[serde(default)]
    properties: BTreeMap<String, serde_json::Value>,
    message_id: Option<String>,
    correlation_id: Option<String>,
    content_type: Option<String>,
    content_encoding: Option<String>,
    ttl_seconds: Option<u64>,
    ack: Option<String>,
}

fn command(device: Option<&str>, item: Item) -> Result<Effect, InvalidOutput> {
    let raw = match item {
        Item::Bytes(body) => return whole_body(device, body),
        Item::Text(text) => return whole_body(device, text.into()),
        Item::Json(raw) => raw,
    };
    let found: Option<CommandItem<'_>> = if raw.get().starts_with('{') { Some(parsed(&raw)?) } else { None };
    let Some(found) =
        found.filter(|found| device.is_none() || found.body.is_some() || found.body_base64.is_some())
    else {
        return whole_body(device, body_of(&raw));
    };
    let device =
        some(found.device_id).or(device.map(str::to_owned)).ok_or(Malformed("a command without deviceId"))?;
    let body = match (found.body_base64, found.body) {
        (Some(text), _) => decode(&text)?,
        (None, Some(raw)) => body_of(raw),
        (None, None) => Bytes::new(),
    };
    Ok(Effect::Command(Box::new(CommandEffect {
        device,
        module: found.module_id.unwrap_or_default(),
        body,
        properties: pairs(found.properties)?,
        message_id: some(found.message_id),
        correlation_id: some(found.correlation_id),
        content_type: some(found.content_type),
        content_encoding: some(found.content_encoding),
        ttl_seconds: found.ttl_seconds,
        ack: some(found.ack),
    })))
}

fn whole_body(device: Option<&str>, body: Bytes) -> Result<Effect, InvalidOutput> {
    let device = device.ok_or(Malformed("a command without deviceId"))?.to_owned();
    Ok(Effect::Command(Box::new(CommandEffect { device, body, ..CommandEffect::default() })))
}

/// The content of a JSON string, or else the JSON itself.
pub fn body_of(raw: &RawValue) -> Bytes {
    match serde_json::from_str::<String>(raw.get()) {
        Ok(text) => text.into(),
        Err(_) => Bytes::copy_from_slice(raw.get().as_bytes()),
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct EventItem {
    body_base64: Option<String>,
    device_id: Option<String>,
    partition_key: Option<String>,
    content_type: Option<String>,
    properties: Option<BTreeMap<String, serde_json::Value>>,
}

fn event(
    device: Option<String>,
    partition_key: Option<String>,
    item: Item,
) -> Result<EventEffect, InvalidOutput> {
    let plain = |body: Bytes, content_type: Option<&str>| {
        let content_type = content_type.map(str::to_owned);
        let device = device.clone();
        let partition_key = partition_key.clone();
        Ok(EventEffect { device, partition_key, body, content_type, ..EventEffect::default() })
    };
    let raw = match item {
        Item::Bytes(body) => return plain(body, None),
        Item::Text(text) => return plain(text.into(), None),
        Item::Json(raw) => raw,
    };
    if !raw.get().starts_with('{') {
        return plain(body_of(&raw), None);
    }
    // An app's own object may use these names for fields of other types. Then the whole object is the body.
    let envelope = serde_json::from_str::<EventItem>(raw.get()).ok();
    let Some((text, found)) = envelope.and_then(|mut found| Some((found.body_base64.take()?, found))) else {
        return plain(body_of(&raw), Some("application/json"));
    };
    let (device, partition_key) = match (some(found.device_id), some(found.partition_key)) {
        (None, None) => (device, partition_key),
        own => own,
    };
    let properties = pairs(found.properties.unwrap_or_default())?;
    let content_type = some(found.content_type);
    let body = decode(&text)?;
    Ok(EventEffect { device, partition_key, properties, content_type, body, ..EventEffect::default() })
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct TopicItem<'a> {
    topic: Option<String>,
    retain: Option<bool>,
    #[serde(borrow)]
    payload: Option<&'a RawValue>,
    payload_base64: Option<String>,
}

fn publish(topic: Option<&str>, retain: bool, item: Item) -> Result<TopicMessage, InvalidOutput> {
    let whole = |payload: Bytes| -> Result<TopicMessage, InvalidOutput> {
        let topic = topic.ok_or(Malformed("a message without a topic"))?.to_owned();
        Ok(TopicMessage { topic, retain, payload })
    };
    let raw = match item {
        Item::Bytes(payload) => return whole(payload),
        Item::Text(text) => return whole(text.into()),
        Item::Json(raw) => raw,
    };
    // An app's own object may use these names for fields of other types. Then the whole object is the payload.
    let found = serde_json::from_str::<TopicItem<'_>>(raw.get()).ok().filter(|_| raw.get().starts_with('{'));
    let payload = match found.as_ref().map(|found| (&found.payload_base64, found.payload)) {
        Some((Some(text), _)) => decode(text)?,
        Some((None, Some(payload))) => body_of(payload),
        _ => return whole(body_of(&raw)),
    };
    let found = found.map(|found| (some(found.topic), found.retain)).unwrap_or_default();
    let topic = found.0.or(topic.map(str::to_owned)).ok_or(Malformed("a message without a topic"))?;
    Ok(TopicMessage { topic, retain: found.1.unwrap_or(retain), payload })
}

fn decode(text: &str) -> Result<Bytes, InvalidOutput> {
    Ok(BASE64.decode(text)?.into())
}

/// Properties are strings, so numbers and booleans are converted.
fn pairs(map: BTreeMap<String, serde_json::Value>) -> Result<Vec<(String, String)>, InvalidOutput> {
    let pair = |(name, value): (String, serde_json::Value)| match value {
        serde_json::Value::String(text) => Ok((name, text)),
        serde_json::Value::Number(number) => Ok((name, number.to_string())),
        serde_json::Value::Bool(flag) => Ok((name, flag.to_string())),
        _ => Err(InvalidOutput::PropertyNotText(name)),
    };
    map.into_iter().map(pair).collect()
}
