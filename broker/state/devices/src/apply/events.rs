//! The hub's own events, such as connection changes. They wait in order in the outbox until the leader appends them
//! to the stream as records. One entry appends the records and advances the outbox, so each event becomes a record
//! exactly once.

use fleetline_iothub::bag::{SystemProperty, format_time};
use fleetline_state::{KeyKind, StateBatch};
use fleetline_types::{Feature, mutant};
use serde_json::{Value, json};

use crate::effect::Effect;
use crate::endpoints;
use crate::error::DeviceError;
use crate::rows::{
    ADDRESS_PROPERTY, DeviceKey, DisconnectReason, EventRow, Outcome, Property, SessionRow, SystemPropertyRow,
};
use crate::state::DeviceState;

/// The source and type of an event.
pub(crate) struct EventKind {
    pub(crate) source: &'static str,
    pub(crate) operation: &'static str,
    pub(crate) schema: &'static str,
}

impl EventKind {
    pub(crate) const fn lifecycle(operation: &'static str) -> EventKind {
        EventKind { source: "deviceLifecycleEvents", operation, schema: "deviceLifecycleNotification" }
    }

    pub(crate) const fn connection(operation: &'static str) -> EventKind {
        EventKind {
            source: "deviceConnectionStateEvents",
            operation,
            schema: "deviceConnectionStateNotification",
        }
    }

    pub(crate) const fn command(outcome: Outcome) -> EventKind {
        EventKind {
            source: Outcome::SOURCE,
            operation: outcome.event_type(),
            schema: "commandOutcomeNotification",
        }
    }

    pub(crate) const fn twin(operation: &'static str) -> EventKind {
        EventKind { source: "twinChangeEvents", operation, schema: "twinChangeNotification" }
    }
}

pub(crate) fn system(id: SystemProperty, value: impl Into<String>) -> SystemPropertyRow {
    SystemPropertyRow { id: id as u32, value: value.into() }
}

impl DeviceState {
    /// Puts an event into the outbox.
    pub(crate) fn emit(&mut self, event: &EventRow, out: &mut StateBatch) {
        let sequence = self.head.outbox_next;
        self.change_head(|head| head.outbox_next += 1);
        self.put(out, KeyKind::Outbox, sequence.to_be_bytes().to_vec(), event);
        if self.effects.last() != Some(&Effect::Outbox) {
            self.effects.push(Effect::Outbox);
        }
    }

    /// Puts an event of the hub into the outbox.
    pub(crate) fn emit_about(
        &mut self,
        key: &DeviceKey,
        kind: &EventKind,
        body: &Value,
        out: &mut StateBatch,
    ) {
        let event = self.event_about(key, kind, body);
        self.emit(&event, out);
    }

    fn event_about(&self, key: &DeviceKey, kind: &EventKind, body: &Value) -> EventRow {
        let mut properties = vec![("opType", kind.operation), ("deviceId", key.device.as_str())];
        if key.is_module() {
            properties.push(("moduleId", key.module.as_str()));
        }
        let time = format_time(self.now);
        properties.push(("operationTimestamp", &time));
        properties.push(("iothub-message-schema", kind.schema));
        let property =
            |(name, value): &(&str, &str)| Property { name: (*name).into(), value: (*value).into() };
        let mut system_properties = vec![
            system(SystemProperty::ConnectionDeviceId, &key.device),
            system(SystemProperty::MessageSource, kind.source),
            system(SystemProperty::ContentType, "application/json"),
            system(SystemProperty::ContentEncoding, "utf-8"),
        ];
        if key.is_module() {
            system_properties.push(system(SystemProperty::ConnectionModuleId, &key.module));
        }
        EventRow {
            device: key.device.clone(),
            time_ms: self.now,
            system: system_properties,
            properties: properties.iter().map(property).collect(),
            body: body.to_string().into_bytes().into(),
            endpoints: endpoints::EVENTS,
        }
    }

    /// Emits the connected or disconnected event of a session's new state. Each event has its own sequence number, so the two
    /// events of a session takeover are ordered too. The address and the reason are properties, because Event Grid copies the body.
    pub(crate) fn emit_connection(&mut self, key: &DeviceKey, session: &SessionRow, out: &mut StateBatch) {
        let body = json!({ "sequenceNumber": format!("{:064X}", self.head.outbox_next) });
        let operation = if session.connected { "deviceConnected" } else { "deviceDisconnected" };
        let mut event = self.event_about(key, &EventKind::connection(operation), &body);
        let mut add = |name: &str, value: &str| {
            event.properties.push(Property { name: name.to_owned(), value: value.to_owned() });
        };
        if !session.address.is_empty() {
            add(ADDRESS_PROPERTY, &session.address);
        }
        if !session.connected && Feature::DeviceActivity.is_enabled_at(self.level) {
            add(DisconnectReason::PROPERTY, session.reason().name());
        }
        self.emit(&event, out);
    }

    /// Removes events from the outbox after their append was stored.
    ///
    /// # Errors
    /// When the append doesn't begin where the outbox does.
    pub fn outbox_appended(
        &mut self,
        first: u64,
        count: u64,
        out: &mut StateBatch,
    ) -> Result<(), DeviceError> {
        self.outbox_fits(first, count)?;
        for sequence in first..first + count {
            self.delete(out, KeyKind::Outbox, sequence.to_be_bytes().to_vec());
        }
        self.change_head(|head| head.outbox_done = first + count);
        Ok(())
    }

    /// Whether these events are the next ones in the outbox.
    ///
    /// # Errors
    /// When they aren't.
    pub fn outbox_fits(&self, first: u64, count: u64) -> Result<(), DeviceError> {
        let current = self.head.outbox_done;
        let next = self.head.outbox_next;
        if first != current && !mutant("events may leave the outbox twice") {
            return Err(DeviceError::Precondition { what: "start of the outbox", current, expected: first });
        }
        if first.checked_add(count).is_some_and(|end| end <= next) {
            Ok(())
        } else {
            Err(DeviceError::invalid(format!("{count} events of an outbox from {current} to {next}")))
        }
    }
}
