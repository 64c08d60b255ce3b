//! The permissions of one connection, from its client and that client's groups, or from the setting `mqtt-anonymous`. For a
//! client of the authentication service, its grant and the setting `mqtt-auth-service` take the place of the stored client.
//!
//! Invariant: a stored value that this release can't read grants nothing, and lifts no deny rule.

use std::borrow::Cow;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;
use std::sync::Arc;

use fleetline_access::ip_filter::mask_contains;
use fleetline_acl::filter::Subject;
use fleetline_acl::{Permissions, Rules};
use fleetline_hub::settings::HubSettings;
use fleetline_mqtt::split_shared;
use fleetline_query::parse_condition;
use fleetline_settings::definitions::mqtt_anonymous::MQTT_ANONYMOUS;
use fleetline_settings::definitions::mqtt_auth_service::MQTT_AUTH_SERVICE;
use fleetline_settings::definitions::mqtt_groups::MQTT_GROUPS;
use serde_json::{Map, Value, json};
use tokio::time::Instant;

use super::admission::Admission;
use super::grant::{Acl, GrantRow};
use super::inclusion::{deny_first, includes};
use super::rows::Client;

/// Why a connection was accepted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum Origin {
    /// The option `mqtt_open`.
    #[default]
    Open,
    /// The setting `mqtt-anonymous`, for this address.
    Anonymous(IpAddr),
    /// A stored client, or a client of the authentication service.
    Client {
        name: String,
        /// The node's count of changes before the client was read.
        changes: u64,
        /// Until then, no call that changes the client returns without this node having seen the change.
        lease: Instant,
    },
}

/// The permissions of a connection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rights {
    permissions: Permissions,
    /// Takes the place of `permissions` for a client of the authentication service.
    acl: Option<Arc<Acl>>,
    pub(super) origin: Origin,
    /// Set if the authentication service has accepted the client.
    pub(super) admission: Option<Arc<Admission>>,
    /// Changes when the client's credentials or its permissions change.
    pub(super) fingerprint: u64,
    /// Changes when the client's credentials change, or it is disabled.
    pub(super) credentials: u64,
    /// The login relies on a certificate authority of the hub.
    pub by_authority: bool,
    /// The login relies on a token that expires then, in seconds since 1970.
    pub until_secs: Option<u64>,
}

const QOS_LEVELS: [u8; 3] = [0, 1, 2];

fn hash_of(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// Adds the rules of a client's groups to its own rules. `None` if the groups can't be read.
fn with_groups(mut rules: Rules, subject: Subject<'_>, settings: &HubSettings) -> Option<Rules> {
    let facts =
        json!({ "name": subject.name, "clientId": subject.client_id, "attributes": subject.attributes? });
    for group in settings.try_get(&MQTT_GROUPS)?.values() {
        let is_member = parse_condition(&group.r#where).ok().map(|condition| condition.matches(&facts));
        if is_member == Some(true) {
            rules.publish.extend_from_slice(&group.publish);
            rules.subscribe.extend_from_slice(&group.subscribe);
        }
        if is_member != Some(false) {
            rules.deny_publish.extend_from_slice(&group.deny_publish);
            rules.deny_subscribe.extend_from_slice(&group.deny_subscribe);
        }
    }
    Some(rules)
}

impl Rights {
    fn new(rules: &Rules, subject: Subject<'_>, credentials: u64) -> Rights {
        let permissions = Permissions::new(rules, subject);
        let fingerprint = hash_of((credentials, &permissions));
        Rights { permissions, fingerprint, credentials, ..Rights::default() }
    }

    /// The permission to publish and subscribe to all topics.
    pub fn all() -> Rights {
        let subscribe = ["#", "$SYS/#", "$hub/#", "$sparkplug/#"].map(str::to_owned).into();
        let rules = Rules { publish: vec!["#".to_owned()], subscribe, ..Rules::default() };
        Rights::new(&rules, Subject::default(), 0)
    }

    /// The permissions of a stored client and its groups.
    pub(crate) fn of(client: &Client, name: &str, client_id: &str, settings: &HubSettings) -> Rights {
        let attributes = client.row.try_attributes();
        let subject =
            Subject { name: Some(name), client_id: Some(client_id), attributes: attributes.as_ref() };
        let rules = with_groups(client.rules(), subject, settings).unwrap_or_default();
        Rights::new(&rules, subject, client.row.credentials_digest())
    }

    /// The permissions of a client of the authentication service; `None` if the hub has no such service.
    pub(crate) fn granted(
        grant: &GrantRow,
        name: &str,
        client_id: &str,
        settings: &HubSettings,
    ) -> Option<Rights> {
        let service = Some(settings.get(&MQTT_AUTH_SERVICE)).filter(|service| service.is_enabled())?;
        let attributes: Option<Map<String, Value>> = if grant.attributes.is_empty() {
            Some(Map::new())
        } else {
            serde_json::from_str(&grant.attributes).ok()
        };
        let subject =
            Subject { name: Some(name), client_id: Some(client_id), attributes: attributes.as_ref() };
        let common = Rules {
            publish: service.publish.clone(),
            subscribe: service.subscribe.clone(),
            deny_publish: service.deny_publish.clone(),
            deny_subscribe: service.deny_subscribe.clone(),
        };
        let acl =
            with_groups(common, subject, settings).map(|rules| Arc::new(Acl::new(grant, &rules, subject)));
        Some(Rights { fingerprint: hash_of(&acl), acl, ..Rights::default() })
    }

    /// The current permissions of a name that has logged in earlier, with `grant` if that was through the authentication service.
    /// `stored` is the stored client of this name. Neither kind of login ever gets the permissions of the other.
    pub(crate) fn of_login(
        stored: Option<&Client>,
        grant: Option<&GrantRow>,
        name: &str,
        client_id: &str,
        settings: &HubSettings,
    ) -> Option<Rights> {
        match (stored, grant) {
            (Some(client), None) => Some(Rights::of(client, name, client_id, settings)),
            (None, Some(grant)) => Rights::granted(grant, name, client_id, settings),
            (Some(_), Some(_)) | (None, None) => None,
        }
    }

    /// What the authentication service has granted; `None` for other clients.
    pub fn grant(&self) -> Option<Arc<GrantRow>> {
        Some(self.admission.as_ref()?.consent().grant)
    }

    /// Whether the login has ended because the authentication service has neither renewed nor refused it.
    pub fn is_overdue(&self) -> bool {
        self.admission.as_deref().is_some_and(Admission::is_overdue)
    }

    /// Whether these permissions are for the same credentials as `other`, and certainly permit everything that it permits.
    pub(super) fn includes(&self, other: &Rights) -> bool {
        let (now, before) = (self.permissions.filters(), other.permissions.filters());
        self.credentials == other.credentials
            && match (&self.acl, &other.acl) {
                (Some(now), Some(before)) => now.includes(before),
                (None, None) => {
                    includes(
                        &deny_first(&now.publish, &now.deny_publish),
                        &deny_first(&before.publish, &before.deny_publish),
                    ) && includes(
                        &deny_first(&now.subscribe, &now.deny_subscribe),
                        &deny_first(&before.subscribe, &before.deny_subscribe),
                    )
                }
                (Some(_), None) | (None, Some(_)) => false,
            }
    }

    /// Takes the permissions of `now`, and keeps the facts about the login.
    pub(super) fn replace_permissions(&mut self, now: Rights) {
        (self.permissions, self.acl, self.fingerprint) = (now.permissions, now.acl, now.fingerprint);
    }

    /// The longest delay of a will, if the connection ends now. `None` if the client's revocation time has passed, so that it
    /// leaves no will. Nobody can ask the authentication service about a client that is gone.
    pub fn will_delay_max_secs(&self) -> Option<u32> {
        let Some(admission) = &self.admission else { return Some(u32::MAX) };
        let left = admission.consent().trusted_until.saturating_duration_since(Instant::now());
        let delay = u32::try_from(left.min(admission.will_delay_max).as_secs()).unwrap_or(u32::MAX);
        (!left.is_zero()).then_some(delay)
    }

    /// The permissions of a client without credentials; `None` if the hub accepts none from this address.
    pub fn anonymous(settings: &HubSettings, address: IpAddr, client_id: &str) -> Option<Rights> {
        let mut rules = Rules::default();
        let mut is_admitted = false;
        for rule in settings.get(&MQTT_ANONYMOUS).values() {
            let matches = || rule.networks.iter().map(|mask| mask_contains(mask, address));
            if matches().any(|found| found == Some(true)) {
                is_admitted = true;
                rules.publish.extend_from_slice(&rule.publish);
                rules.subscribe.extend_from_slice(&rule.subscribe);
            }
            if matches().any(|found| found != Some(false)) {
                rules.deny_publish.extend_from_slice(&rule.deny_publish);
                rules.deny_subscribe.extend_from_slice(&rule.deny_subscribe);
            }
        }
        let subject = Subject { client_id: Some(client_id), ..Subject::default() };
        is_admitted.then(|| Rights { origin: Origin::Anonymous(address), ..Rights::new(&rules, subject, 0) })
    }

    /// The name of the client that has logged in.
    pub fn name(&self) -> Option<&str> {
        match &self.origin {
            Origin::Client { name, .. } => Some(name),
            Origin::Open | Origin::Anonymous(_) => None,
        }
    }

    /// The digest of the credentials that the login was checked against; `None` unless it is that of a stored client.
    pub(crate) fn credentials_digest(&self) -> Option<u64> {
        (self.name().is_some() && self.admission.is_none()).then_some(self.credentials)
    }

    /// The address of a client that the setting `mqtt-anonymous` has admitted.
    pub fn anonymous_from(&self) -> Option<IpAddr> {
        match self.origin {
            Origin::Anonymous(address) => Some(address),
            Origin::Open | Origin::Client { .. } => None,
        }
    }

    /// Whether the client may have been changed without this node knowing. See [`super::Clients::renew`].
    #[inline]
    pub fn is_stale(&self) -> bool {
        matches!(self.origin, Origin::Client { lease, .. } if lease <= Instant::now())
    }

    /// A number that differs for different permissions. Another release may compute another number.
    pub fn fingerprint(&self) -> u64 {
        self.fingerprint
    }

    /// The topics that a subscription with this QoS may receive, in parts. In each part, a deny rule wins.
    pub(crate) fn receivable(&self, qos: u8) -> Cow<'_, [Rules]> {
        match &self.acl {
            None => std::slice::from_ref(self.permissions.filters()).into(),
            Some(acl) => acl.receivable(qos).into(),
        }
    }

    /// Whether it may publish to this topic with every QoS, retained or not.
    pub fn may_publish(&self, topic: &str) -> bool {
        QOS_LEVELS
            .iter()
            .all(|qos| [false, true].iter().all(|retain| self.may_publish_with(topic, *qos, *retain)))
    }

    /// Whether it may publish a message with this topic, QoS and retain flag.
    #[inline]
    pub fn may_publish_with(&self, topic: &str, qos: u8, retain: bool) -> bool {
        match &self.acl {
            None => self.permissions.may_publish(topic),
            Some(acl) => acl.may_publish(topic, qos, retain),
        }
    }

    /// Whether it may receive every topic that this filter matches, with every QoS.
    pub fn may_subscribe(&self, filter: &str) -> bool {
        match &self.acl {
            None => self.permissions.may_receive_all(filter),
            Some(acl) => QOS_LEVELS.iter().all(|qos| acl.may_receive_all(filter, *qos)),
        }
    }

    /// Whether it may receive some topics that this filter matches, with some QoS.
    pub fn may_have_part(&self, filter: &str) -> bool {
        match &self.acl {
            None => self.permissions.may_receive_some(filter),
            Some(acl) => QOS_LEVELS.iter().any(|qos| acl.may_receive_some(filter, *qos)),
        }
    }

    /// Whether it may have a subscription with this filter, with some QoS.
    pub fn may_use_filter(&self, filter: &str) -> bool {
        QOS_LEVELS.iter().any(|qos| self.may_use_filter_with(filter, *qos))
    }

    /// Whether it may subscribe with this filter and QoS. A filter that is wider than its permissions gets only the permitted
    /// topics. That doesn't work for a shared subscription, because no other member would get the skipped messages.
    pub fn may_use_filter_with(&self, filter: &str, qos: u8) -> bool {
        match (split_shared(filter), &self.acl) {
            (Ok(Some((_, filter))), None) => self.permissions.may_receive_all(filter),
            (Ok(Some((_, filter))), Some(acl)) => acl.may_receive_all(filter, qos),
            (_, None) => self.permissions.may_receive_some(filter),
            (_, Some(acl)) => acl.may_receive_some(filter, qos),
        }
    }

    /// Whether it may receive the messages of this topic, with some QoS.
    pub fn may_have(&self, topic: &str) -> bool {
        match &self.acl {
            None => self.permissions.may_receive(topic),
            Some(acl) => QOS_LEVELS.iter().any(|qos| acl.may_receive(topic, *qos)),
        }
    }

    /// Whether a subscription with this QoS may receive the messages of this topic.
    #[inline]
    pub fn may_have_with(&self, topic: &str, qos: u8) -> bool {
        match &self.acl {
            None => self.permissions.may_receive(topic),
            Some(acl) => acl.may_receive(topic, qos),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clients::rows::ClientRow;

    fn settings(name: &str, value: &Value) -> HubSettings {
        HubSettings::read("hub", &[], |asked| (asked == name).then(|| (1, value.to_string().into())))
    }

    #[test]
    fn groups_allow_and_deny() {
        let groups = json!({
            "pumps": { "where": "attributes.kind = 'pump'", "publish": ["site/%{site}/%u"], "denyPublish": ["own/lock"] },
            "screens": { "where": "attributes.kind = 'screen'", "publish": ["screens/#"], "denyPublish": ["own/#"] },
            "broken": { "where": "attributes.kind", "publish": ["all/#"] },
        });
        let settings = settings("mqtt-groups", &groups);
        let allowed = |attributes: Value| {
            let publish = vec!["own/#".to_owned()];
            let attributes = attributes.to_string();
            let client = Client {
                row: ClientRow { publish, attributes, ..ClientRow::default() },
                ..Client::default()
            };
            let rights = Rights::of(&client, "p7", "x", &settings);
            let topics = ["site/17/p7", "screens/1", "all/1", "own/lamp", "own/lock"];
            topics.into_iter().filter(|topic| rights.may_publish(topic)).collect::<Vec<_>>()
        };
        assert_eq!(allowed(json!({ "kind": "pump", "site": 17 })), ["site/17/p7", "own/lamp"]);
        assert_eq!(allowed(json!({ "kind": "pump", "site": "+" })), ["own/lamp"]);
        assert_eq!(allowed(json!({ "kind": "pump" })), ["own/lamp"]);
        assert_eq!(allowed(json!({})), ["own/lamp", "own/lock"]);
        assert!(!Rights::all().may_publish("$SYS/broker/version"));
    }

    #[test]
    fn anonymous_clients_get_the_rules_of_their_network() {
        let rules = json!({
            "plant": { "networks": ["10.0.0.0/8"], "publish": ["sensors/%c", "users/%u"] },
            "guests": { "networks": ["10.9.0.0/16", "fd00::/8"], "denyPublish": ["#"] },
        });
        let settings = settings("mqtt-anonymous", &rules);
        let from = |address: &str| Rights::anonymous(&settings, address.parse().unwrap(), "s1");
        let plant = from("::ffff:10.1.2.3").unwrap();
        assert!(
            plant.may_publish("sensors/s1")
                && !plant.may_publish("sensors/s2")
                && !plant.may_publish("users/")
        );
        assert!(!from("10.9.0.1").unwrap().may_publish("sensors/s1"));
        assert_eq!(from("192.168.0.1"), None);
        assert_eq!(Rights::anonymous(&HubSettings::default(), "10.1.2.3".parse().unwrap(), "s1"), None);
    }

    #[test]
    fn unreadable_values_lift_no_deny_rule() {
        let allowed = |groups: Value, attributes: &str| {
            let row = ClientRow {
                publish: vec!["#".to_owned()],
                attributes: attributes.to_owned(),
                ..ClientRow::default()
            };
            let rights = Rights::of(
                &Client { row, ..Client::default() },
                "p7",
                "x",
                &settings("mqtt-groups", &groups),
            );
            ["lamp", "lock"].map(|topic| rights.may_publish(topic))
        };
        assert_eq!(allowed(json!({}), ""), [true, true]);
        assert_eq!(allowed(json!({}), "{"), [false, false]);
        assert_eq!(allowed(json!({ "a": { "where": "name = 'p7'", "denyPublish": 7 } }), ""), [false, false]);
        assert_eq!(
            allowed(json!({ "a": { "where": "name = = (", "denyPublish": ["lock"] } }), ""),
            [true, false]
        );

        let rules = json!({
            "plant": { "networks": ["10.0.0.0/8"], "publish": ["#"] },
            "guests": { "networks": ["guest-network"], "denyPublish": ["lock"] },
        });
        let settings = settings("mqtt-anonymous", &rules);
        let from = |address: &str| Rights::anonymous(&settings, address.parse().unwrap(), "s1");
        let plant = from("10.1.2.3").unwrap();
        assert!(plant.may_publish("lamp") && !plant.may_publish("lock"));
        assert_eq!(from("192.0.2.1"), None);
    }
}
