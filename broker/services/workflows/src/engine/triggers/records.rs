//! Decides which records a trigger gets, and converts them to the trigger's outputs.
//!
//! A record is parsed at most once for all workflows, and only if a trigger's filter matches it.

use std::sync::OnceLock;

use fleetline_bindings::records::{RecordKind, is_sent_by_workflow, record_kind};
use fleetline_bindings::twins::twin_change;
use fleetline_expression::Value;
use fleetline_expression::time::format_ms;
use fleetline_hub::alarm_events::{AlarmChange, ID_PROPERTY, RULE_PROPERTY, SEVERITY_PROPERTY};
use fleetline_hub::grid::{GridSource, grid_event};
use fleetline_iothub::bag::KafkaParts;
use fleetline_routes::{Message, Origin};
use fleetline_runtime::page::Record;
use fleetline_topics::matching::matches;
use fleetline_topics::message::property;
use fleetline_types::PartitionId;
use fleetline_workflow::connectors::HubTrigger;
use fleetline_workflow::{Trigger, TriggerKind};

use crate::apps::kind_of_records;
use crate::calls::stream::trigger_body;
use crate::engine::resources::{Deployed, Resources};

/// A workflow's triggers on the partitions of devices and topics.
pub(super) fn hub_triggers(deployed: &Deployed) -> impl Iterator<Item = &Trigger> {
    let triggers = deployed.workflow.compiled.triggers.iter();
    triggers.filter(move |trigger| {
        kind_of_records(&trigger.kind).is_some() && deployed.app.stream_of(trigger).is_none()
    })
}

/// Whether a workflow has a position in the partition's records. It may be disabled.
pub(super) fn reads(deployed: &Deployed, partition: PartitionId) -> bool {
    let mut sources = hub_triggers(deployed).filter_map(|trigger| kind_of_records(&trigger.kind));
    let has_topics = partition.number_of_topics().is_some();
    deployed.workflow.state.has_positions()
        && sources.any(|source| (source == HubTrigger::MqttMessage) == has_topics)
}

/// The topic filters of all MQTT triggers. The messages for a disabled workflow must be stored too.
pub(in crate::engine) fn topic_filters(resources: &Resources) -> Vec<String> {
    let workflows = resources.with_positions();
    let triggers = workflows.iter().flat_map(|deployed| &deployed.workflow.compiled.triggers);
    let filters = triggers.filter_map(|trigger| match &trigger.kind {
        TriggerKind::Hub { trigger: HubTrigger::MqttMessage, filter, .. } => filter.clone(),
        _ => None,
    });
    filters.collect()
}

/// A record that triggers can get.
pub(super) struct Event {
    pub(super) message: Message,
    source: HubTrigger,
    body: OnceLock<Value>,
}

impl Event {
    pub(super) fn new(partition: PartitionId, record: Record) -> Option<Event> {
        let (origin, source) = match partition.number_of_topics().is_none().then(|| record_kind(&record.view))
        {
            None => (Origin::Topics, HubTrigger::MqttMessage),
            Some(RecordKind::Telemetry) => (Origin::Devices, HubTrigger::Telemetry),
            Some(RecordKind::TwinChange) => (Origin::Devices, HubTrigger::TwinChanged),
            Some(RecordKind::DeviceEvent) => (Origin::Devices, HubTrigger::DeviceEvent),
            Some(RecordKind::Alarm) => (Origin::Devices, HubTrigger::Alarm),
            Some(RecordKind::Other) => return None,
        };
        let message = Message {
            origin,
            partition,
            offset: record.offset,
            enqueued: record.enqueued,
            record: record.view,
        };
        Some(Event { message, source, body: OnceLock::new() })
    }

    /// A record of a named stream, which a `stream` connection presents like telemetry.
    pub(super) fn of_stream(stream: &str, partition: PartitionId, record: Record) -> Event {
        let Record { offset, enqueued, view } = record;
        let message =
            Message { origin: Origin::Stream(stream.into()), partition, offset, enqueued, record: view };
        Event { message, source: HubTrigger::Telemetry, body: OnceLock::new() }
    }

    /// The device that the record is from or about.
    pub(super) fn device(&self) -> Option<String> {
        self.message.sender().map(|(device, _)| device)
    }

    /// The outputs for a trigger of `workflow`, or `None` if the trigger doesn't get this record.
    pub(super) fn outputs(&self, kind: &TriggerKind, workflow: &str, host: &str) -> Option<Value> {
        if kind_of_records(kind) != Some(self.source) || self.is_sent_by(workflow) {
            return None;
        }
        let body = || self.body.get_or_init(|| self.convert(host));
        let body = match kind {
            TriggerKind::Hub { filter: Some(filter), .. } if !self.passes(filter) => return None,
            TriggerKind::Stream { shape, .. } => trigger_body(*shape, body(), &self.message.record.body),
            _ => body().clone(),
        };
        Some(Value::object([("body", body)]))
    }

    fn is_sent_by(&self, workflow: &str) -> bool {
        let record = &self.message.record;
        if self.source != HubTrigger::MqttMessage {
            return is_sent_by_workflow(record, workflow);
        }
        record.system().any(|(id, client)| {
            id == property::CLIENT && client.strip_prefix(b"$workflow/") == Some(workflow.as_bytes())
        })
    }

    fn passes(&self, filter: &str) -> bool {
        match self.message.topic() {
            Some(topic) => matches(filter, topic),
            None => matches_pattern(filter, &self.device().unwrap_or_default()),
        }
    }

    fn convert(&self, host: &str) -> Value {
        let Message { record, partition, offset, enqueued, .. } = &self.message;
        if self.source == HubTrigger::DeviceEvent {
            let source = GridSource { host, partition: partition.0, offset: offset.0 };
            let mut event = Value::from(grid_event(source, record));
            event.insert("deviceId", self.device());
            return event;
        }
        if self.source == HubTrigger::Alarm {
            let text = |name: &str| Value::from(self.message.property(name));
            return Value::object([
                ("type", Value::from(AlarmChange::of(record).map(AlarmChange::name))),
                ("deviceId", Value::from(self.device())),
                ("alarmId", text(ID_PROPERTY)),
                ("rule", text(RULE_PROPERTY)),
                ("severity", text(SEVERITY_PROPERTY)),
                ("time", Value::from(format_ms(record.time.0 as i64))),
                ("alarm", parse_body(&record.body)),
            ]);
        }
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let properties = KafkaParts::new(record.system_slices())
            .whole_properties(record.properties())
            .map(|(name, value)| (text(&name), Value::from(text(&value))));
        let system =
            self.message.system().into_iter().map(|(name, value)| (name.to_owned(), Value::from(value)));
        let body = if self.source == HubTrigger::TwinChanged {
            twin_change(record).into()
        } else {
            parse_body(&record.body)
        };
        Value::object([
            self.message
                .topic()
                .map_or_else(|| ("deviceId", Value::from(self.device())), |topic| ("topic", topic.into())),
            ("body", body),
            ("properties", properties.collect::<fleetline_expression::Object>().into()),
            ("systemProperties", system.collect::<fleetline_expression::Object>().into()),
            ("enqueuedTime", format_ms(enqueued.0 as i64).into()),
        ])
    }
}

/// JSON if possible, or else text, or else binary content.
fn parse_body(body: &[u8]) -> Value {
    match std::str::from_utf8(body) {
        // Some firmware sends the terminator of its C string.
        Ok(text) => Value::from_json(text.trim_start_matches('\u{feff}').trim_end_matches('\0'))
            .unwrap_or_else(|_| text.into()),
        Err(_) => Value::binary("application/octet-stream", body),
    }
}

/// Whether a text matches a pattern in which `*` stands for any text.
fn matches_pattern(pattern: &str, text: &str) -> bool {
    let Some((prefix, pattern)) = pattern.split_once('*') else { return pattern == text };
    let (middle, suffix) = pattern.rsplit_once('*').unwrap_or(("", pattern));
    let inner = text.strip_prefix(prefix).and_then(|rest| rest.strip_suffix(suffix));
    inner
        .and_then(|inner| middle.split('*').try_fold(inner, |rest, part| Some(rest.split_once(part)?.1)))
        .is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_patterns() {
        for pattern in ["boiler-12", "*", "boiler-*", "*-12", "b*l*-*2", "boiler-12**"] {
            assert!(matches_pattern(pattern, "boiler-12"), "{pattern}");
        }
        for pattern in ["boiler", "Boiler-*", "*-1", "boiler-1*12", "b*-*l*"] {
            assert!(!matches_pattern(pattern, "boiler-12"), "{pattern}");
        }
    }

    #[test]
    fn bodies_are_json_text_or_binary() {
        assert_eq!(parse_body(b"{\"a\":1}\0")["a"], Value::Int(1));
        assert_eq!(parse_body(b"hot"), Value::from("hot"));
        assert_eq!(parse_body(b"\xff").as_binary().unwrap().1, [0xff]);
    }
}
