//! Sessions: at most one live connection per identity (P12), the state that persists between connections, and the
//! times of last messages.

use fleetline_iothub::bag::{Bag, SystemProperty, parse_into};
use fleetline_iothub::topics::METHODS_FILTER;
use fleetline_state::{KeyKind, StateBatch, StateError};
use fleetline_twins::PropertyNames;
use fleetline_types::{Feature, mutant, situation};

use super::Applied;
use super::events::system;
use super::twins::section;
use crate::command::{CloseSession, DeviceReply, NoteActivity, OpenSession, SessionOpened, Subscribe};
use crate::effect::{Effect, Wake};
use crate::endpoints;
use crate::error::DeviceError;
use crate::rows::{
    ActivityRow, DeviceKey, DisconnectReason, EventRow, Property, SessionRow, SubscriptionRow,
    SystemPropertyRow, TwinRow, WillRow,
};
use crate::state::{DeviceState, missing};

/// The maximum bytes of property names in a reply. The replies to hundreds of logins share one frame between nodes.
const REPLY_NAMES_BYTES_MAX: usize = 4 << 10;

impl DeviceState {
    pub(super) fn open_session(&mut self, open: &OpenSession, out: &mut StateBatch) -> Applied {
        let key = &open.key;
        self.authorize(key, open.auth_version)?;
        // The device may have left the scope since the proof was checked.
        if let Some(grant) = &open.gateway
            && !self.existing(&DeviceKey::device(&key.device))?.is_in_scope(&grant.scope)
        {
            return Err(DeviceError::AuthChanged(key.text()).into());
        }
        if open.continues != 0 {
            let session = SessionRow {
                credential: open.credential,
                gateway: open.gateway.clone(),
                ..self.live_session(key, open.continues)?
            };
            self.put(out, KeyKind::Session, key.row_key(), &session);
            let opened = SessionOpened { session, present: true, ..SessionOpened::default() };
            return Ok(DeviceReply { opened: Some(opened), ..DeviceReply::default() });
        }
        let twin = self.twin(key)?.ok_or_else(|| missing(key))?;
        let desired = section(&twin.desired)?;
        let last = self.session(key)?;
        if let Some(last) = &last {
            self.take_over(key, last, open, out)?;
        }
        // A takeover changes neither whether a session continues, nor the subscriptions that it continues with.
        let is_resumed = |old: &SessionRow| !old.clean && !open.fresh && !old.has_expired(self.now);
        let old = last.filter(is_resumed);
        if old.is_some() {
            situation("a session is taken up again");
        }
        let session = SessionRow {
            epoch: self.at,
            connected: true,
            place: open.place.clone(),
            clean: open.clean,
            subscriptions: old.as_ref().map(|old| old.subscriptions.clone()).unwrap_or_default(),
            changed_ms: self.now,
            active_ms: self.now,
            will: open.will.clone(),
            expiry_secs: open.expiry_secs,
            credential: open.credential,
            gateway: open.gateway.clone(),
            address: open.address.clone(),
            reason: DisconnectReason::Unknown as i32,
        };
        self.put(out, KeyKind::Session, key.row_key(), &session);
        self.count_connected(key, true);
        if !open.model_id.is_empty() && open.model_id != twin.model_id {
            let announced = TwinRow { model_id: open.model_id.clone(), ..twin.clone() };
            self.put_twin(key, Some(&twin), Some(&announced), out)?;
        }
        self.emit_connection(key, &session, out);
        self.announce_if_callable(key, &session.subscriptions);
        let names = if Feature::ExactTwins.is_enabled_at(self.level) {
            PropertyNames::of(&desired.document)
        } else {
            PropertyNames::default()
        };
        let names_omitted = names.text().len() > REPLY_NAMES_BYTES_MAX;
        let opened = SessionOpened {
            session,
            present: old.is_some(),
            desired_version: desired.version,
            desired_names: if names_omitted { String::new() } else { names.text().to_owned() },
            names_omitted,
        };
        Ok(DeviceReply { opened: Some(opened), ..DeviceReply::default() })
    }

    /// Fences the previous connection. Even a closed connection may have left records in its gateway, and they must
    /// not be stored after the records of a new connection at another gateway (P12).
    fn take_over(
        &mut self,
        key: &DeviceKey,
        last: &SessionRow,
        open: &OpenSession,
        out: &mut StateBatch,
    ) -> Result<(), StateError> {
        // [MQTT-3.1.2-8]: the will is published when the connection is closed, unless by DISCONNECT.
        if let (Some(will), true) = (&last.will, last.connected) {
            let event = self.will_event(key, will);
            self.emit(&event, out);
        }
        let place = &open.place;
        let elsewhere = (last.place.node, last.place.incarnation) != (place.node, place.incarnation);
        if last.connected {
            situation(if elsewhere {
                "a device comes by another node"
            } else {
                "a device comes twice by one node"
            });
        }
        if (last.connected || elsewhere) && !mutant("a takeover doesn't fence the last connection") {
            let has_restarted = elsewhere && last.place.node == place.node;
            let is_lost = has_restarted || open.unreachable_nodes.contains(&last.place.node);
            let reason = if is_lost { DisconnectReason::NodeLost } else { DisconnectReason::TakenOver };
            self.record_fence(key, false, Vec::new(), out)?;
            if last.connected {
                self.end_session(key, last.clone(), reason, out);
            }
        }
        Ok(())
    }

    pub(super) fn close_session(&mut self, close: &CloseSession, out: &mut StateBatch) -> Applied {
        let key = &close.key;
        let session = self.live_session(key, close.epoch)?;
        self.withdraw_delivery(key, close.epoch, out)?;
        let graceful = close.graceful && !mutant("a will is sent although its device said good-bye");
        if let (Some(will), false) = (&session.will, graceful) {
            situation("a device goes without a word, and leaves a will");
            let event = self.will_event(key, will);
            self.emit(&event, out);
        }
        let clean = session.clean || close.expiry_secs == Some(0);
        let subscriptions = if clean { Vec::new() } else { session.subscriptions.clone() };
        let expiry_secs = match close.expiry_secs {
            None => session.expiry_secs,
            Some(u32::MAX) => 0,
            Some(seconds) => seconds,
        };
        let closed = SessionRow {
            connected: false,
            clean,
            expiry_secs,
            changed_ms: self.now,
            active_ms: self.now,
            will: None,
            subscriptions,
            reason: close.reason,
            ..session
        };
        self.put(out, KeyKind::Session, key.row_key(), &closed);
        self.count_connected(key, false);
        self.emit_connection(key, &closed, out);
        if close.fence {
            self.fence(key, false, out)?;
            let (place, epoch) = (closed.place, closed.epoch);
            self.effects.push(Effect::Wake { place, key: key.clone(), epoch, wake: Wake::Fenced });
        }
        Ok(DeviceReply::default())
    }

    pub(super) fn note_activity(&mut self, note: &NoteActivity, out: &mut StateBatch) -> Applied {
        for time in &note.times {
            let key = time.key.row_key();
            let stored: Option<ActivityRow> = self.row(KeyKind::Activity, &key)?;
            if time.message_ms <= stored.unwrap_or_default().message_ms {
                continue;
            }
            // A message from before the creation came from a deleted identity of the same name. A stored time has passed this
            // check and is deleted with its identity, so any later time passes too.
            if stored.is_some()
                || self.device(&time.key)?.is_some_and(|row| time.message_ms >= row.created_ms)
            {
                self.put(out, KeyKind::Activity, key, &ActivityRow { message_ms: time.message_ms });
            }
        }
        Ok(DeviceReply::default())
    }

    /// A will is a telemetry message with a property that marks it as a will.
    fn will_event(&self, key: &DeviceKey, will: &WillRow) -> EventRow {
        let mut bag = Bag::default();
        // The gateway parsed the property bag before it accepted the connection.
        let parsed = parse_into(&will.bag, &mut bag).is_ok();
        let row = |(id, value): &(SystemProperty, _)| SystemPropertyRow {
            id: *id as u32,
            value: String::from(AsRef::<str>::as_ref(value)),
        };
        let mut system_properties: Vec<_> = bag.system.iter().filter(|_| parsed).map(row).collect();
        system_properties.push(system(SystemProperty::ConnectionDeviceId, &key.device));
        if key.is_module() {
            system_properties.push(system(SystemProperty::ConnectionModuleId, &key.module));
        }
        system_properties.push(system(SystemProperty::MessageSource, "Telemetry"));
        let application = bag.application.iter().filter(|_| parsed);
        let mut properties: Vec<Property> = application
            .map(|(name, value)| Property { name: name.to_string(), value: value.to_string() })
            .collect();
        properties.push(Property { name: "iothub-MessageType".to_owned(), value: "Will".to_owned() });
        EventRow {
            device: key.device.clone(),
            time_ms: self.now,
            system: system_properties,
            properties,
            body: will.body.clone(),
            endpoints: endpoints::TELEMETRY,
        }
    }

    pub(super) fn subscribe(&mut self, subscribe: &Subscribe, out: &mut StateBatch) -> Applied {
        let key = &subscribe.key;
        let mut session = self.live_session(key, subscribe.epoch)?;
        session.subscriptions.retain(|known| {
            !subscribe.remove.contains(&known.filter)
                && subscribe.add.iter().all(|added| added.filter != known.filter)
        });
        for (index, added) in subscribe.add.iter().enumerate() {
            // If a filter occurs more than once, the last occurrence wins.
            if subscribe.add[index + 1..].iter().all(|later| later.filter != added.filter) {
                session.subscriptions.push(added.clone());
            }
        }
        let most = self.limits.subscriptions_max;
        if session.subscriptions.len() > most {
            let text = format!("a session has at most {most} subscriptions");
            return Err(DeviceError::Limit(text).into());
        }
        self.put(out, KeyKind::Session, key.row_key(), &session);
        self.announce_if_callable(key, &subscribe.add);
        Ok(DeviceReply::default())
    }

    /// `started` has the subscriptions that take effect now.
    fn announce_if_callable(&mut self, key: &DeviceKey, started: &[SubscriptionRow]) {
        if started.iter().any(|subscription| subscription.filter == METHODS_FILTER) {
            self.effects.push(Effect::Callable(key.clone()));
        }
    }
}
