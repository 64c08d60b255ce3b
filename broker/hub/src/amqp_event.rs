//! Encodes a stored record as the AMQP message that an Event Hubs consumer receives. The AMQP front end sends that message, and
//! functions in C# get it as their event.
//!
//! The sections before the body are encoded here, and bodies are sent as stored.
//!
//! Not here: how a producer's message is preserved (`broker/frontends/amqp/src/original_message.rs`, which describes the format).

use fleetline_amqp::Writer;
use fleetline_amqp::message::{MessageWriter, Properties};
use fleetline_amqp::value::{Map, Value};
use fleetline_batch::RecordView;
use fleetline_iothub::bag::internal::KAFKA_KEY;
use fleetline_iothub::bag::{KafkaParts, SystemProperty};
use fleetline_values::parse_time;

use crate::devices::record_origin::{auth_method, sender};
use crate::visible::Last;

/// The first byte of the preserved parts of an event.
pub const ORIGINAL_VERSION: u8 = 1;

/// A stored record, where it is, and when its leader took it.
#[derive(Clone, Copy, Debug)]
pub struct Stored<'a> {
    /// The record.
    pub record: &'a RecordView,
    /// Its offset.
    pub offset: u64,
    /// The time of its append, in milliseconds since 1970.
    pub enqueued_ms: u64,
}

/// A partition's last enqueued record, for receivers that request it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Metric {
    /// The last record for readers.
    pub last: Last,
    /// When this value was read, in milliseconds since 1970.
    pub read_ms: u64,
}

impl Metric {
    /// Adjusts a possibly stale value so that it is not before `event`.
    pub fn at_least(self, event: Last) -> Metric {
        let last = if self.last.offset <= event.offset { event } else { self.last };
        Metric { last, ..self }
    }
}

/// System properties of a record by number; texts that aren't UTF-8 count for nothing.
#[derive(Default)]
struct System {
    texts: Vec<(SystemProperty, String)>,
    original: Vec<u8>,
    /// A Kafka key that is too long for the record's own key.
    long_key: Vec<u8>,
}

impl System {
    fn of(record: &RecordView) -> System {
        let mut system = System::default();
        for (id, value) in record.system() {
            match (SystemProperty::from_number(id), std::str::from_utf8(&value)) {
                (Some(SystemProperty::Original), _) => system.original.extend_from_slice(&value),
                (Some(property), Ok(text)) => system.texts.push((property, text.to_owned())),
                _ if id == KAFKA_KEY => system.long_key.extend_from_slice(&value),
                _ => {}
            }
        }
        system
    }

    fn get(&self, property: SystemProperty) -> Option<&str> {
        self.texts.iter().find(|(found, _)| *found == property).map(|(_, value)| value.as_str())
    }
}

fn symbol_and_text(w: &mut Writer<'_>, name: &str, text: Option<&str>) {
    if let Some(text) = text {
        w.symbol(name);
        w.string(text);
    }
}

/// A stored record as the AMQP message that an Event Hubs consumer receives.
pub fn encode_event(record: &RecordView, offset: u64, enqueued_ms: u64) -> Vec<u8> {
    let mut message = Vec::with_capacity(512 + record.body.len());
    if let Some(original) = event_head(&mut message, Stored { record, offset, enqueued_ms }, None) {
        return original.parts(&message, &record.body).concat();
    }
    message.extend_from_slice(&record.body);
    message
}

/// Writes the sections before the body of an event for an Event Hubs consumer. The record's body follows, in its
/// original encoding if that was preserved.
pub fn event_head(out: &mut Vec<u8>, stored: Stored<'_>, metric: Option<Metric>) -> Option<Original> {
    let mut system = System::of(stored.record);
    let original = Original::of(std::mem::take(&mut system.original));
    let device = std::str::from_utf8(&stored.record.device).unwrap_or_default();
    let module = system.get(SystemProperty::ConnectionModuleId);
    let auth = system.get(SystemProperty::ConnectionAuthMethod);
    let sender = sender(stored.record);
    let sender = sender.as_deref().and_then(|sender| std::str::from_utf8(sender).ok());
    let mut writer = MessageWriter::new(out);
    if let Some(original) = &original {
        writer.section(original.header());
    }
    if let Some(metric) = metric {
        writer.delivery_annotations(|w| metrics(w, metric));
    }
    writer.message_annotations(|w| {
        w.symbol("x-opt-sequence-number");
        w.long(stored.offset as i64);
        w.symbol("x-opt-offset");
        w.string(&stored.offset.to_string());
        w.symbol("x-opt-enqueued-time");
        w.timestamp(stored.enqueued_ms as i64);
        symbol_and_text(w, "x-opt-partition-key", Some(device).filter(|key| !key.is_empty()));
        let key: &[u8] = if system.long_key.is_empty() { &stored.record.device } else { &system.long_key };
        // A partition key is a short text. Azure Event Hubs has this annotation for the bytes of a Kafka key.
        if device.is_empty() && !key.is_empty() {
            w.symbol("x-opt-kafka-key");
            w.binary(key);
        }
        if let Some(original) = &original {
            original.annotations(w);
        }
        let source = system.get(SystemProperty::MessageSource);
        if sender.is_none() && source.is_none() {
            return;
        }
        w.symbol("iothub-enqueuedtime");
        w.timestamp(stored.enqueued_ms as i64);
        symbol_and_text(w, "iothub-connection-device-id", sender);
        symbol_and_text(w, "iothub-connection-module-id", module);
        if let Some(auth) = auth {
            symbol_and_text(w, "iothub-connection-auth-method", Some(&auth_method(auth, module.is_some())));
        }
        let generation = system.get(SystemProperty::ConnectionGenerationId);
        symbol_and_text(w, "iothub-connection-auth-generation-id", generation);
        symbol_and_text(w, "iothub-message-source", source.or(Some("Telemetry")));
        symbol_and_text(w, "dt-dataschema", system.get(SystemProperty::ModelId));
        symbol_and_text(w, "dt-subject", system.get(SystemProperty::Component));
        symbol_and_text(w, "iothub-interface-id", system.get(SystemProperty::InterfaceId));
    });
    if let Some(original) = original {
        writer.section(original.head());
        if original.is_data() {
            writer.data_head(stored.record.body.len());
        }
        return Some(original);
    }
    let to = match module {
        _ if sender.is_none() || device.is_empty() => None,
        Some(module) => Some(format!("/devices/{device}/modules/{module}/messages/events")),
        None => Some(format!("/devices/{device}/messages/events")),
    };
    let time = |property| system.get(property).and_then(|text| parse_time(text).ok()).map(|ms| ms as i64);
    let id = |property| system.get(property).map_or(Value::Null, Value::String);
    writer.properties(&Properties {
        message_id: id(SystemProperty::MessageId),
        user_id: system.get(SystemProperty::UserId).map(str::as_bytes),
        to: to.as_deref(),
        correlation_id: id(SystemProperty::CorrelationId),
        content_type: system.get(SystemProperty::ContentType),
        content_encoding: system.get(SystemProperty::ContentEncoding),
        absolute_expiry_time: time(SystemProperty::Expiry),
        ..Properties::default()
    });
    let named = [
        (SystemProperty::CreationTime, "iothub-creation-time-utc"),
        (SystemProperty::Schema, "iothub-message-schema"),
    ];
    writer.application_properties(|w| {
        for (name, value) in
            KafkaParts::new(stored.record.system_slices()).whole_properties(stored.record.properties())
        {
            w.string(&String::from_utf8_lossy(&name));
            match std::str::from_utf8(&value) {
                Ok(text) => w.string(text),
                Err(_) => w.binary(&value),
            }
        }
        for (property, name) in named {
            if let Some(value) = system.get(property) {
                w.string(name);
                w.string(value);
            }
        }
    });
    writer.data_head(stored.record.body.len());
    None
}

fn metrics(w: &mut Writer<'_>, metric: Metric) {
    w.symbol("last_enqueued_sequence_number");
    w.long(metric.last.offset as i64);
    w.symbol("last_enqueued_offset");
    w.string(&metric.last.offset.to_string());
    w.symbol("last_enqueued_time_utc");
    w.timestamp(metric.last.enqueued_ms as i64);
    w.symbol("runtime_info_retrieval_time_utc");
    w.timestamp(metric.read_ms as i64);
}

/// Writes the pairs of a map whose names are wanted.
pub fn write_pairs(w: &mut Writer<'_>, pairs: Map<'_>, wanted: impl Fn(&Value<'_>) -> bool) {
    for (name, value) in pairs.iter().filter(|(name, _)| wanted(name)) {
        w.value(&name);
        w.value(&value);
    }
}

/// The preserved parts of an event.
#[derive(Debug)]
pub struct Original(Vec<u8>);

impl Original {
    /// Decodes the bytes of the properties. `None` if there are none, or if a later release wrote them.
    pub fn of(kept: Vec<u8>) -> Option<Original> {
        let is_known = kept.first() == Some(&ORIGINAL_VERSION)
            && matches!(Value::read_all(&kept[1..]), Ok(Value::List(_)));
        is_known.then_some(Original(kept))
    }

    fn field(&self, at: usize) -> Value<'_> {
        match Value::read_all(&self.0[1..]) {
            Ok(Value::List(fields)) => fields.iter().nth(at).unwrap_or(Value::Null),
            _ => Value::Null,
        }
    }

    fn bytes(&self, at: usize) -> &[u8] {
        match self.field(at) {
            Value::Binary(bytes) => bytes,
            _ => &[],
        }
    }

    /// The header's section, if it had one.
    fn header(&self) -> &[u8] {
        self.bytes(0)
    }

    /// Appends its own annotations.
    fn annotations(&self, w: &mut Writer<'_>) {
        write_pairs(w, self.field(1).as_map().unwrap_or_default(), |_| true);
    }

    /// The sections between annotations and body.
    fn head(&self) -> &[u8] {
        self.bytes(2)
    }

    /// Whether the record's body is its one data section.
    fn is_data(&self) -> bool {
        self.field(3).is_null()
    }

    /// The payload: what was written before the body, then the body as it was sent.
    pub fn parts<'a>(&'a self, before: &'a [u8], mut body: &'a [u8]) -> Vec<&'a [u8]> {
        let mut parts = vec![before];
        let Value::List(pieces) = self.field(3) else {
            parts.push(body);
            return parts;
        };
        let mut pieces = pieces.iter();
        while let (Some(Value::Binary(before)), Some(Value::Ulong(count))) = (pieces.next(), pieces.next()) {
            let (piece, rest) = body.split_at(body.len().min(count as usize));
            parts.extend([before, piece]);
            body = rest;
        }
        parts
    }
}
