//! Parses a function's outputs, in all the forms that workers use.
//!
//! | binding | value |
//! |---|---|
//! | `signalR` | a message `{"target","arguments",…}` or a group action `{"action",…}`; with `"endpoints":[]` for nobody |
//! | `twin` | `{"deviceId","moduleId"?,"tags"?,"properties":{"desired":{…}}}`, merged; `"replace":true` replaces |
//! | `command` | `{"deviceId","body"\|"bodyBase64",…}`; with `deviceId` in the binding, the value is the body |
//! | `eventHub` | a body; an object with `bodyBase64` is an event with `deviceId`, `properties`, `contentType` |
//! | `mqtt` | a payload; an object with `payload` or `payloadBase64` is a message with `topic`, `retain` |
//! | `blob`, `queue`, `table`, `cosmosDB`, `eventGrid` | see `outputs/external.rs` |
//! | `http`, `$return` | the response |
//!
//! Each value may be a list. Node sends JSON, Python sends text, and WebAssembly components send both. Numbers keep
//! their exact digits.
//!
//! A value that can't be parsed fails the invocation, and none of its outputs is delivered.

mod external;

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use fleetline_worker::{Binding, HttpMessage, InvocationResult, Value};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;

use crate::bindings::writes::Write;
use crate::config::expression::Scope;
use crate::config::spec::FunctionSpec;
use crate::mqtt_api::TopicMessage;
use crate::options::EFFECTS_MAX;
use crate::signalr_api::{Destination, GroupAction, Member};

/// Name of the output that carries state (`broker/services/wasm`).
pub(crate) const STATE: &str = "$state";
const RETURN: &str = "$return";

/// One parsed output.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Effect {
    Message { hub: String, destination: Destination, target: String, arguments: Bytes },
    Group { hub: String, action: GroupAction },
    Twin(TwinEffect),
    Command(Box<CommandEffect>),
    Event(EventEffect),
    Publish(TopicMessage),
}

/// Changes a twin.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct TwinEffect {
    pub(crate) device: String,
    pub(crate) module: String,
    /// JSON; empty for none.
    pub(crate) tags: Bytes,
    pub(crate) desired: Bytes,
    pub(crate) replace: bool,
}

/// Sends a cloud-to-device message.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct CommandEffect {
    pub(crate) device: String,
    pub(crate) module: String,
    pub(crate) body: Bytes,
    pub(crate) properties: Vec<(String, String)>,
    pub(crate) message_id: Option<String>,
    pub(crate) correlation_id: Option<String>,
    pub(crate) content_type: Option<String>,
    pub(crate) content_encoding: Option<String>,
    pub(crate) ttl_seconds: Option<u64>,
    pub(crate) ack: Option<String>,
}

/// Appends a record to the stream.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct EventEffect {
    /// The device that the record belongs to, which selects the partition.
    pub(crate) device: Option<String>,
    /// The partition key of an event that names no device.
    pub(crate) partition_key: Option<String>,
    /// The name of the event hub, as the binding has it.
    pub(crate) hub: String,
    pub(crate) properties: Vec<(String, String)>,
    pub(crate) content_type: Option<String>,
    pub(crate) body: Bytes,
}

/// The outputs of an invocation.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Produced {
    pub(crate) effects: Vec<Effect>,
    /// The outputs for external services.
    pub(crate) writes: Vec<Write>,
    pub(crate) response: Option<HttpMessage>,
    /// Changes of the function's state; `None` in it removes a key.
    pub(crate) state: BTreeMap<String, Option<Bytes>>,
    /// The value of `$return` if no binding takes it: the result for a SignalR client.
    pub(crate) returned: Option<Value>,
}

/// Reads the outputs of an invocation.
pub(crate) fn produced(
    spec: &FunctionSpec,
    scope: &Scope,
    result: InvocationResult,
) -> Result<Produced, String> {
    let mut all = Produced::default();
    for (name, value) in result.outputs {
        if name == STATE {
            all.state = crate::bindings::state::changes(&value)?;
            continue;
        }
        // Outputs without a binding are dropped, as in the Azure Functions host.
        if let Some(binding) = spec.outputs().find(|binding| binding.name == name) {
            take(&mut all, spec, binding, scope, value)?;
        }
    }
    if let Some(value) = result.returned {
        match spec.outputs().find(|binding| binding.name == RETURN) {
            Some(binding) => take(&mut all, spec, binding, scope, value)?,
            // The answer to a request may come without a binding (Node).
            None => match value {
                Value::Http(message) => all.response = Some(*message),
                value => all.returned = Some(value),
            },
        }
    }
    Ok(all)
}

fn too_many() -> String {
    format!("more than {EFFECTS_MAX} effects")
}

fn take(
    all: &mut Produced,
    spec: &FunctionSpec,
    binding: &Binding,
    scope: &Scope,
    value: Value,
) -> Result<(), String> {
    let failed = |reason: String| format!("output {} ({}): {reason}", binding.name, binding.kind);
    if binding.is("http") {
        all.response = Some(response(value));
        return Ok(());
    }
    if let Some(output) = spec.external.get(&binding.name) {
        let output = output.as_ref().map_err(|reason| failed(reason.clone()))?;
        let room = EFFECTS_MAX.saturating_sub(all.effects.len() + all.writes.len());
        all.writes.extend(external::writes(output, scope, value, room).map_err(&failed)?);
        return Ok(());
    }
    let reader = Reader::of(binding, scope).map_err(&failed)?;
    let items = items(value, binding.is("eventHub") || binding.is("mqtt")).map_err(&failed)?;
    for item in items {
        if all.effects.len() + all.writes.len() >= EFFECTS_MAX {
            return Err(failed(too_many()));
        }
        all.effects.extend(reader.read(item).map_err(&failed)?);
    }
    Ok(())
}

/// An HTTP response. Any other value becomes the body of a response.
pub(crate) fn response(value: Value) -> HttpMessage {
    match value {
        Value::Http(message) => *message,
        Value::Null => HttpMessage { status: Some(204), ..HttpMessage::default() },
        value => HttpMessage { body: Some(value), ..HttpMessage::default() },
    }
}

/// One element of an output.
enum Item {
    Json(Box<RawValue>),
    Text(String),
    Bytes(Bytes),
}

/// The elements of a value. With `bodies`, a value that isn't JSON is one element.
fn items(value: Value, bodies: bool) -> Result<Vec<Item>, String> {
    Ok(match value {
        Value::Null => Vec::new(),
        Value::Text(text) => text_items(text, bodies)?,
        Value::Json(found) => {
            let raw: Box<RawValue> =
                serde_json::from_slice(&found).map_err(|error| format!("not JSON: {error}"))?;
            elements(raw)?
        }
        Value::Bytes(found) if bodies => vec![Item::Bytes(found)],
        Value::Bytes(found) => {
            let text = String::from_utf8(found.into()).map_err(|_| "bytes that are not UTF-8".to_owned())?;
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
        other => return Err(format!("this output doesn't accept {other:?}")),
    })
}

/// Text that holds a JSON object or list is parsed, even where it could be a body, because Python sends lists and
/// envelopes as text (`Out[str]`).
fn text_items(text: String, bodies: bool) -> Result<Vec<Item>, String> {
    if bodies && !text.trim_start().starts_with(['[', '{']) {
        return Ok(vec![Item::Text(text)]);
    }
    match RawValue::from_string(text.clone()) {
        Ok(raw) => elements(raw),
        Err(_) if bodies => Ok(vec![Item::Text(text)]),
        Err(error) => Err(format!("not JSON: {error}")),
    }
}

fn elements(raw: Box<RawValue>) -> Result<Vec<Item>, String> {
    match raw.get() {
        "null" => return Ok(Vec::new()),
        text if !text.starts_with('[') => return Ok(vec![Item::Json(raw)]),
        _ => {}
    }
    let list: Vec<Box<RawValue>> = serde_json::from_str(raw.get()).map_err(|error| error.to_string())?;
    Ok(list.into_iter().filter(|item| item.get() != "null").map(Item::Json).collect())
}

/// How one binding's elements are read.
pub(crate) enum Reader {
    SignalR { hub: String },
    Twin { device: Option<String> },
    Command { device: Option<String> },
    EventHub { device: Option<String>, partition_key: Option<String>, hub: String },
    Mqtt { topic: Option<String>, retain: bool },
}

impl Reader {
    fn of(binding: &Binding, scope: &Scope) -> Result<Reader, String> {
        let expanded = |key: &str| -> Result<Option<String>, String> {
            let text = binding.text(key).filter(|text| !text.is_empty());
            text.map(|text| scope.expand(text).map_err(|error| error.to_string())).transpose()
        };
        if binding.is("signalR") {
            let hub = expanded("hubName")?.ok_or("the binding has no hubName")?;
            return Ok(Reader::SignalR { hub });
        }
        let device = expanded("deviceId")?;
        if binding.is("twin") {
            return Ok(Reader::Twin { device });
        }
        if binding.is("command") {
            return Ok(Reader::Command { device });
        }
        if binding.is("eventHub") {
            let partition_key = if device.is_some() { None } else { expanded("partitionKey")? };
            return Ok(Reader::EventHub {
                device,
                partition_key,
                hub: expanded("eventHubName")?.unwrap_or_default(),
            });
        }
        if binding.is("mqtt") {
            let retain = expanded("retain")?.is_some_and(|text| text.eq_ignore_ascii_case("true"));
            return Ok(Reader::Mqtt { topic: expanded("topic")?, retain });
        }
        Err("outputs of this type are not supported".to_owned())
    }

    /// Reads a JSON value, which may be a list.
    pub(crate) fn read_json(&self, json: Bytes) -> Result<Vec<Effect>, String> {
        let items = items(Value::Json(json), false)?;
        if items.len() > EFFECTS_MAX {
            return Err(too_many());
        }
        items.into_iter().filter_map(|item| self.read(item).transpose()).collect()
    }

    /// `None`: nothing is to be done.
    fn read(&self, item: Item) -> Result<Option<Effect>, String> {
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

fn json(item: Item) -> Result<Box<RawValue>, String> {
    match item {
        Item::Json(raw) => {
            // Python may give JSON inside of a JSON text.
            match serde_json::from_str::<String>(raw.get()) {
                Ok(inner) => RawValue::from_string(inner).map_err(|error| format!("not JSON: {error}")),
                Err(_) => Ok(raw),
            }
        }
        Item::Text(text) => RawValue::from_string(text).map_err(|error| format!("not JSON: {error}")),
        Item::Bytes(_) => Err("this output doesn't accept bytes".to_owned()),
    }
}

fn parsed<'a, T: Deserialize<'a>>(raw: &'a RawValue) -> Result<T, String> {
    serde_json::from_str(raw.get()).map_err(|error| error.to_string())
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

fn signalr(hub: &str, raw: &RawValue) -> Result<Option<Effect>, String> {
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
            return Err("arguments is not a list".to_owned());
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
    let action = item.action.ok_or("neither a message (target, arguments) nor a group action")?;
    let member = match (connection, user) {
        (Some(connection), _) => Member::Connection(connection),
        (None, Some(user)) => Member::User(user),
        (None, None) => return Err("a group action has neither userId nor connectionId".to_owned()),
    };
    let action = match (action.get().trim_matches('"').to_ascii_lowercase().as_str(), group) {
        // .NET's enum as a number, too.
        ("add" | "0", Some(group)) => GroupAction::Add(member, group),
        ("remove" | "1", Some(group)) => GroupAction::Remove(member, group),
        ("removeall" | "2", _) => GroupAction::RemoveAll(member),
        ("add" | "remove" | "0" | "1", None) => return Err("a group action without groupName".to_owned()),
        (other, _) => return Err(format!("group action {other} is not known")),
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

fn twin(device: Option<&str>, raw: &RawValue) -> Result<Effect, String> {
    let item: TwinItem<'_> = parsed(raw)?;
    let device =
        some(item.device_id).or(device.map(str::to_owned)).ok_or("a twin change without deviceId")?;
    let section = |name: &str, raw: Option<&RawValue>| match raw {
        None => Ok(Bytes::new()),
        Some(raw) if raw.get().starts_with('{') => Ok(Bytes::copy_from_slice(raw.get().as_bytes())),
        Some(_) => Err(format!("{name} is not an object")),
    };
    let tags = section("tags", item.tags)?;
    let desired =
        section("desired", item.properties.and_then(|properties| properties.desired).or(item.desired))?;
    if tags.is_empty() && desired.is_empty() {
        return Err("a twin change with neither tags nor properties.desired".to_owned());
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

fn command(device: Option<&str>, item: Item) -> Result<Effect, String> {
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
    let device = some(found.device_id).or(device.map(str::to_owned)).ok_or("a command without deviceId")?;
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

fn whole_body(device: Option<&str>, body: Bytes) -> Result<Effect, String> {
    let device = device.ok_or("a command without deviceId")?.to_owned();
    Ok(Effect::Command(Box::new(CommandEffect { device, body, ..CommandEffect::default() })))
}

/// The content of a JSON string, or else the JSON itself.
fn body_of(raw: &RawValue) -> Bytes {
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

fn event(device: Option<String>, partition_key: Option<String>, item: Item) -> Result<EventEffect, String> {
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

fn publish(topic: Option<&str>, retain: bool, item: Item) -> Result<TopicMessage, String> {
    let whole = |payload: Bytes| {
        let topic = topic.ok_or("a message without a topic")?.to_owned();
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
    let topic = found.0.or(topic.map(str::to_owned)).ok_or("a message without a topic")?;
    Ok(TopicMessage { topic, retain: found.1.unwrap_or(retain), payload })
}

fn decode(text: &str) -> Result<Bytes, String> {
    BASE64.decode(text).map(Bytes::from).map_err(|error| format!("not Base64: {error}"))
}

/// Properties are strings, so numbers and booleans are converted.
fn pairs(map: BTreeMap<String, serde_json::Value>) -> Result<Vec<(String, String)>, String> {
    let pair = |(name, value): (String, serde_json::Value)| match value {
        serde_json::Value::String(text) => Ok((name, text)),
        serde_json::Value::Number(number) => Ok((name, number.to_string())),
        serde_json::Value::Bool(flag) => Ok((name, flag.to_string())),
        _ => Err(format!("property {name} is not a text")),
    };
    map.into_iter().map(pair).collect()
}

#[cfg(test)]
mod tests;
