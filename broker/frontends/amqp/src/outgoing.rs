//! Converts stored records and messages to AMQP messages. The sections before the body are encoded here, and bodies
//! are sent as stored.

use fleetline_amqp::Writer;
use fleetline_amqp::message::{MessageWriter, Properties};
use fleetline_amqp::value::Value;
use fleetline_batch::RecordView;
use fleetline_devices::{AckMode, CommandRow};
use fleetline_hub::devices::record_origin::{auth_method, sender};
use fleetline_hub::visible::Last;
use fleetline_iothub::bag::SystemProperty;
use fleetline_values::parse_time;

use crate::original_message::Original;

/// A stored record, where it is, and when its leader took it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stored<'a> {
    pub(crate) record: &'a RecordView,
    pub(crate) offset: u64,
    pub(crate) enqueued_ms: u64,
}

/// A partition's last enqueued record, for receivers that request it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Metric {
    /// The last record for readers.
    pub(crate) last: Last,
    pub(crate) read_ms: u64,
}

impl Metric {
    /// Adjusts a possibly stale value so that it is not before `event`.
    pub(crate) fn at_least(self, event: Last) -> Metric {
        let last = if self.last.offset <= event.offset { event } else { self.last };
        Metric { last, ..self }
    }
}

/// System properties of a record by number; texts that aren't UTF-8 count for nothing.
#[derive(Default)]
struct System {
    texts: Vec<(SystemProperty, String)>,
    original: Vec<u8>,
}

impl System {
    fn of(record: &RecordView) -> System {
        let mut system = System::default();
        for (id, value) in record.system() {
            match (SystemProperty::from_number(id), std::str::from_utf8(&value)) {
                (Some(SystemProperty::Original), _) => system.original.extend_from_slice(&value),
                (Some(property), Ok(text)) => system.texts.push((property, text.to_owned())),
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
pub(crate) fn event_head(out: &mut Vec<u8>, stored: Stored<'_>, metric: Option<Metric>) -> Option<Original> {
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
        for (name, value) in stored.record.properties() {
            w.string(&String::from_utf8_lossy(&name));
            w.string(&String::from_utf8_lossy(&value));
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

fn text_or_null(text: &str) -> Value<'_> {
    if text.is_empty() { Value::Null } else { Value::String(text) }
}

/// The head of a command for a device; the command's body follows it. Types as .NET reads them.
pub(crate) fn command_head(out: &mut Vec<u8>, to: &str, command: &CommandRow, lock_token: &str) {
    let system = |property: SystemProperty| {
        let mut rows = command.system.iter();
        rows.find(|row| row.id == u32::from(property.number())).map(|row| row.value.as_str())
    };
    let ack = match AckMode::try_from(command.ack).unwrap_or(AckMode::None) {
        AckMode::None => None,
        AckMode::Positive => Some("positive"),
        AckMode::Negative => Some("negative"),
        AckMode::Full => Some("full"),
    };
    MessageWriter::new(out)
        .message_annotations(|w| {
            w.symbol("iothub-enqueuedtime");
            w.timestamp(command.enqueued_ms as i64);
            w.symbol("iothub-deliverycount");
            w.ubyte(u8::try_from(command.deliveries).unwrap_or(u8::MAX));
            w.symbol("x-opt-sequence-number");
            w.ulong(command.sequence);
            w.symbol("x-opt-lock-token");
            w.string(lock_token);
        })
        .properties(&Properties {
            message_id: text_or_null(&command.message_id),
            user_id: system(SystemProperty::UserId).map(str::as_bytes),
            to: Some(to),
            correlation_id: text_or_null(system(SystemProperty::CorrelationId).unwrap_or_default()),
            content_type: system(SystemProperty::ContentType),
            content_encoding: system(SystemProperty::ContentEncoding),
            absolute_expiry_time: Some(command.expires_ms as i64).filter(|time| *time > 0),
            ..Properties::default()
        })
        .application_properties(|w| {
            for row in &command.properties {
                w.string(&row.name);
                w.string(&row.value);
            }
            for (name, value) in [
                ("iothub-ack", ack),
                ("iothub-message-schema", system(SystemProperty::Schema)),
                ("iothub-creation-time-utc", system(SystemProperty::CreationTime)),
            ] {
                if let Some(value) = value {
                    w.string(name);
                    w.string(value);
                }
            }
        })
        .data_head(command.body.len());
}
