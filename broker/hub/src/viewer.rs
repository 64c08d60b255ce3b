//! [`Viewer`] decides which parts of records and twins a caller gets. Every route and protocol that shows them asks it.
//!
//! - The body of a twin event or a lifecycle event is a twin, so it needs the permission to read twins.
//! - The [secrets in twins](crate::twin_secrets) need the permission to read the keys of devices, or to change twins. A writer often
//!   sends back what it has read.
//!
//! Not here: the native protocol, which delivers records as they are stored.

use bytes::Bytes;
use fleetline_access::oidc::Role;
use fleetline_access::{Action, Principal, Resource};
use fleetline_batch::RecordView;
use fleetline_devices::endpoints;
use fleetline_iothub::bag::SystemProperty;
use serde_json::Value;

use crate::twin_secrets;

/// The message sources of the events whose body is a twin, or a part of a twin.
const TWIN_SOURCES: [&[u8]; 2] = [b"twinChangeEvents", b"deviceLifecycleEvents"];

/// What a caller may see.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Viewer {
    reads_twins: bool,
    sees_secrets: bool,
    /// Whether other records than the hub's events are searched for secrets. A device can repeat the URL of its firmware.
    searches_messages: bool,
}

impl Viewer {
    /// The hub itself, which sees everything.
    pub const HUB: Viewer = Viewer::new(true, true);
    /// A caller with no other permission than reading records.
    pub const ANYONE: Viewer = Viewer::new(false, false);

    /// A viewer whose permissions another node has determined.
    pub const fn new(reads_twins: bool, sees_secrets: bool) -> Viewer {
        Viewer { reads_twins, sees_secrets, searches_messages: true }
    }

    /// A caller of the REST API or the console.
    pub fn of(principal: &Principal) -> Viewer {
        Viewer::allowing(|action| principal.may_for_own_devices(action))
    }

    /// Like [`Viewer::of`], for a response about one device.
    pub fn of_device(principal: &Principal, device: &str) -> Viewer {
        Viewer::allowing(|action| principal.may(action, Resource::Device(device)))
    }

    fn allowing(may: impl Fn(Action) -> bool) -> Viewer {
        Viewer::new(may(Action::ReadTwins), may(Action::ReadDevices) || may(Action::WriteTwins))
    }

    /// An Event Hubs or Kafka consumer. It gets events only if a route has copied them to its stream, and their twins
    /// need `twins/read`.
    ///
    /// A policy gets the secrets in the streams that it lists, and in the twins that it may read. An Event
    /// Hubs role gets whole events, as in Azure.
    pub fn of_consumer(principal: &Principal) -> Viewer {
        let (has_events_role, gets_secrets) = match principal {
            Principal::Oidc { roles, policies, .. } => (
                roles.iter().any(|role| matches!(role, Role::EventsReceiver | Role::EventsOwner)),
                !policies.is_empty() && !principal.may(Action::ReadEvents, Resource::Hub),
            ),
            _ => (false, principal.has_streams() || principal.may(Action::ReadTwins, Resource::Hub)),
        };
        Viewer {
            reads_twins: has_events_role
                || principal.may(Action::ReadRoutedTwins, Resource::AnyStream)
                || principal.may_for_own_devices(Action::ReadTwins),
            sees_secrets: has_events_role || gets_secrets || Viewer::of(principal).sees_secrets,
            searches_messages: false,
        }
    }

    /// Whether it gets the twins in events.
    pub fn reads_twins(self) -> bool {
        self.reads_twins
    }

    /// Whether it gets the secrets in twins.
    pub fn sees_secrets(self) -> bool {
        self.sees_secrets
    }

    /// Whether it may not see the body of this record, or anything that was selected from that body.
    pub fn withholds_body(self, record: &RecordView) -> bool {
        let is_twin = |(number, value)| {
            number == SystemProperty::MessageSource.number() && TWIN_SOURCES.contains(&value)
        };
        !self.reads_twins && record.system_slices().any(is_twin)
    }

    /// Leaves a record as this viewer may see it. A body with nothing to hide keeps its bytes.
    #[inline]
    pub fn redact(self, record: &mut RecordView) {
        if !self.searches_messages && record.endpoints & endpoints::EVENTS == 0 {
            return;
        }
        if self.withholds_body(record) {
            record.body = Bytes::new();
        } else if !self.sees_secrets {
            twin_secrets::hide_in_body(&mut record.body);
        }
    }

    /// A response with twins, configurations or values of messages, as this viewer may see it.
    pub fn json(self, mut value: Value) -> Value {
        if !self.sees_secrets {
            twin_secrets::hide(&mut value);
        }
        value
    }

    /// Like [`Viewer::json`], for JSON text.
    pub fn redact_json_text(self, json: &mut Bytes) {
        if !self.sees_secrets {
            twin_secrets::hide_in_json(json);
        }
    }
}

#[cfg(test)]
mod tests {
    use fleetline_access::policy::default_policies;
    use fleetline_batch::RecordRef;

    use super::*;

    const BODY: &str = r#"{"registryCredentials":{"password":"hunter2"},"wifi":"key"}"#;
    const WITHOUT_SECRET: &str = r#"{"registryCredentials":{},"wifi":"key"}"#;

    /// The bodies of a twin event, a lifecycle event, a connection event and a message.
    fn bodies(viewer: Viewer) -> [Bytes; 4] {
        ["twinChangeEvents", "deviceLifecycleEvents", "deviceConnectionStateEvents", "Telemetry"].map(
            |source| {
                let system = [(SystemProperty::MessageSource.number(), source.as_bytes())];
                let endpoints = if source == "Telemetry" { endpoints::TELEMETRY } else { endpoints::EVENTS };
                let record = RecordRef {
                    device: b"d",
                    endpoints,
                    system: &system,
                    body: BODY.as_bytes(),
                    ..RecordRef::default()
                };
                let mut record = record.alone().unwrap();
                viewer.redact(&mut record);
                record.body
            },
        )
    }

    #[test]
    fn an_exclusion_also_holds_for_the_streams_that_a_policy_lists() {
        let mut policy = default_policies(String::new).remove("service").unwrap();
        policy.streams = vec!["copies".to_owned()];
        let seen =
            |policy| bodies(Viewer::of_consumer(&Principal::Policy { name: "viewer".to_owned(), policy }));
        assert_eq!(seen(policy.clone()), [BODY; 4]);
        policy.actions = vec!["!twins/read".to_owned()];
        assert_eq!(seen(policy), ["", "", BODY, BODY]);
    }

    #[test]
    fn twins_in_events_need_the_permission_to_read_twins() {
        let (all, hidden) = (BODY, WITHOUT_SECRET);
        let rows: [(&[&str], [&str; 4], [&str; 4]); 4] = [
            (&[], [all; 4], [all; 4]),
            (&["events/read", "twins/read"], [hidden; 4], [all; 4]),
            (&["events/read"], ["", "", hidden, hidden], ["", "", hidden, all]),
            (&["events/read", "!twins/read"], ["", "", hidden, hidden], ["", "", hidden, all]),
        ];
        for (actions, over_rest, as_consumer) in rows {
            let mut policy = default_policies(String::new).remove("service").unwrap();
            policy.actions = actions.iter().map(|name| (*name).to_owned()).collect();
            let principal = Principal::of_policy("viewer", &policy);
            assert_eq!(bodies(Viewer::of(&principal)), over_rest, "{actions:?}");
            assert_eq!(bodies(Viewer::of_consumer(&principal)), as_consumer, "{actions:?}");
        }
    }
}
