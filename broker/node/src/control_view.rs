//! The control state that the rest of the node reads.
//!
//! The control group's state machine publishes each state that it has applied. A node that the log doesn't reach can also get
//! newer credential settings from a peer (`settings_lease`). They replace its own until the log has caught up, and are never
//! stored. The same holds for a higher feature level, except for the rise to [`LEVEL_MIN`], which must come from the log
//! together with its migrations. The catalog of named streams is leased too, so it can be newer than the placements.
//!
//! Invariant: the credential settings of the view are those of one committed log index, and that index never decreases.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use fleetline_cluster::{ControlState, HubSetting};
use fleetline_settings::definitions::{
    access, alarm_rules, app_sign_in, authorities, fleet, mqtt, mqtt_anonymous, mqtt_auth_service,
    mqtt_groups, oidc, policies, signalr,
};
use fleetline_types::streams::CATALOG_SETTING;
use fleetline_types::{FEATURE_LEVEL, LEVEL_MIN};
use parking_lot::Mutex;
use tokio::sync::watch;

/// The settings that decide who has access. Enrollment groups are missing, because each registration refreshes them.
const CREDENTIAL_SETTINGS: [&str; 12] = [
    access::ACCESS.name,
    app_sign_in::APP_SIGN_IN.name,
    authorities::AUTHORITIES.name,
    fleet::FLEET.name,
    mqtt_anonymous::MQTT_ANONYMOUS.name,
    mqtt_auth_service::MQTT_AUTH_SERVICE.name,
    mqtt_groups::MQTT_GROUPS.name,
    oidc::OIDC.name,
    policies::POLICIES.name,
    signalr::SIGNALR.name,
    // The CA of the cluster, and its revoked certificates.
    "authority",
    "credentials",
];
/// Each app has a setting with its keys.
const CREDENTIAL_PREFIXES: [&str; 2] =
    [fleetline_functions::APP_SETTING_PREFIX, fleetline_workflows::APP_SETTING_PREFIX];
/// The settings that decide which messages are forwarded. They are leased like credentials, because a node that misses a
/// change skips messages.
const FORWARDING_SETTINGS: [&str; 3] = ["mqtt-bridges", "routing", "topic-streams"];

/// Whether the lease covers this setting: a change can revoke access, add a destination or an alarm rule for messages, mute alarms, or raise a
/// limit beyond which MQTT messages and sessions are dropped. The start time of the monitors keeps alarm rules from seeing old messages.
/// With an outdated catalog, a node would acknowledge writes to a deleted stream whose name a new stream has taken.
pub(crate) fn is_leased(name: &str) -> bool {
    CREDENTIAL_SETTINGS.contains(&name)
        || FORWARDING_SETTINGS.contains(&name)
        || name == alarm_rules::ALARM_RULES.name
        || name == fleetline_monitor::START_SETTING
        || name == fleetline_monitor::MUTES_SETTING
        || name == mqtt::MQTT.name
        || name == CATALOG_SETTING
        || CREDENTIAL_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

/// All settings that hold credentials, as of one index of the control group's log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CredentialSettings {
    pub(crate) index: u64,
    pub(crate) settings: BTreeMap<String, HubSetting>,
}

/// Publishes the control state.
pub(crate) struct ControlView {
    state: watch::Sender<Arc<ControlState>>,
    /// The log index of the published credential settings. The lock orders all changes of `state`.
    index: Mutex<u64>,
    /// The highest feature level that a peer has reported ahead of the log. Used only under the lock of `index`.
    learned_level: AtomicU32,
}

impl ControlView {
    pub(crate) fn new() -> (Arc<ControlView>, watch::Receiver<Arc<ControlState>>) {
        let (state, receiver) = watch::channel(Arc::default());
        (Arc::new(ControlView { state, index: Mutex::new(0), learned_level: AtomicU32::new(0) }), receiver)
    }

    /// Publishes the state that this node has applied up to `index`.
    pub(crate) fn publish(&self, index: u64, applied: &ControlState) {
        let mut known = self.index.lock();
        if index >= *known {
            *known = index;
            self.replace(applied);
        } else {
            self.replace(&with_credentials(applied, self.credential_settings()));
        }
    }

    /// Publishes the credential settings of a peer, if they are newer.
    pub(crate) fn learn(&self, newer: CredentialSettings) {
        let mut known = self.index.lock();
        if newer.index > *known {
            *known = newer.index;
            let state = self.state.borrow().clone();
            self.replace(&with_credentials(&state, newer.settings));
        }
    }

    /// Publishes the cluster's feature level as a peer knows it, if that is higher and this release supports it.
    pub(crate) fn learn_level(&self, level: u32) {
        let _ordered = self.index.lock();
        let state = self.state.borrow().clone();
        if (LEVEL_MIN..level).contains(&state.settings.feature_level) && level <= FEATURE_LEVEL {
            self.learned_level.store(level, Ordering::Relaxed);
            self.replace(&state);
        }
    }

    pub(crate) fn credentials(&self) -> CredentialSettings {
        let index = self.index.lock();
        CredentialSettings { index: *index, settings: self.credential_settings() }
    }

    fn credential_settings(&self) -> BTreeMap<String, HubSetting> {
        let state = self.state.borrow();
        let held = state.hub.iter().filter(|(name, _)| is_leased(name));
        held.map(|(name, setting)| (name.clone(), setting.clone())).collect()
    }

    fn replace(&self, next: &ControlState) {
        let mut next = Cow::Borrowed(next);
        let level = self.learned_level.load(Ordering::Relaxed);
        if next.settings.feature_level < level {
            next.to_mut().settings.feature_level = level;
        }
        self.state.send_if_modified(|seen| {
            let changed = **seen != *next;
            if changed {
                *seen = Arc::new(next.into_owned());
            }
            changed
        });
    }
}

fn with_credentials(state: &ControlState, credentials: BTreeMap<String, HubSetting>) -> ControlState {
    let mut state = state.clone();
    state.hub.retain(|name, _| !is_leased(name));
    state.hub.extend(credentials);
    state
}

#[cfg(test)]
mod tests {
    use fleetline_types::streams::{StreamCatalog, StreamRetention};

    use super::*;
    use crate::pki::{ca_rotation, credentials};

    fn state(versions: &[(&str, u64)]) -> ControlState {
        let setting = |version| HubSetting { version, value: "{}".into() };
        let mut state = ControlState::default();
        state.hub.extend(versions.iter().map(|(name, version)| ((*name).to_owned(), setting(*version))));
        state
    }

    #[test]
    fn the_log_never_brings_back_older_credentials() {
        let (view, seen) = ControlView::new();
        view.publish(5, &state(&[("policies", 1), ("limits", 1), ("function-app/old", 1)]));
        view.learn(CredentialSettings { index: 9, settings: state(&[("policies", 3)]).hub });
        assert_eq!(**seen.borrow(), state(&[("policies", 3), ("limits", 1)]));

        view.publish(7, &state(&[("policies", 2), ("limits", 2), ("function-app/old", 1)]));
        view.learn(CredentialSettings { index: 8, settings: state(&[("policies", 2)]).hub });
        assert_eq!(**seen.borrow(), state(&[("policies", 3), ("limits", 2)]));
        assert_eq!(view.credentials().index, 9);

        view.publish(10, &state(&[("policies", 4), ("limits", 2)]));
        let latest = CredentialSettings { index: 10, settings: state(&[("policies", 4)]).hub };
        assert_eq!(view.credentials(), latest);
    }

    #[test]
    fn a_learned_feature_level_never_falls_and_is_supported() {
        let (view, seen) = ControlView::new();
        let mut applied = state(&[]);
        applied.settings.feature_level = LEVEL_MIN;
        view.publish(4, &applied);
        for level in [FEATURE_LEVEL, FEATURE_LEVEL + 1, 0] {
            view.learn_level(level);
            view.publish(5, &applied);
            assert_eq!(seen.borrow().settings.feature_level, FEATURE_LEVEL);
        }
    }

    /// Otherwise a node that has missed the rise would start its services with settings that aren't migrated.
    #[test]
    fn the_rise_to_the_lowest_supported_level_is_never_learned() {
        let (view, seen) = ControlView::new();
        let mut applied = state(&[]);
        applied.settings.feature_level = LEVEL_MIN - 1;
        view.publish(4, &applied);
        for level in [LEVEL_MIN, FEATURE_LEVEL] {
            view.learn_level(level);
            assert_eq!(**seen.borrow(), applied);
        }
    }

    #[test]
    fn a_renewal_brings_the_limits_of_mqtt() {
        let (peer, _) = ControlView::new();
        peer.publish(9, &state(&[("mqtt", 2)]));
        let (view, seen) = ControlView::new();
        view.publish(5, &state(&[("mqtt", 1)]));
        view.learn(peer.credentials());
        assert_eq!(**seen.borrow(), state(&[("mqtt", 2)]));
    }

    #[test]
    fn a_renewal_brings_a_recreated_stream() {
        let with_catalog = |version, catalog: &StreamCatalog| {
            let setting = HubSetting { version, value: catalog.encode().into() };
            ControlState { hub: [(CATALOG_SETTING.to_owned(), setting)].into(), ..ControlState::default() }
        };
        let mut catalog = StreamCatalog::default();
        catalog.add("alarms", 1, StreamRetention::default()).unwrap();
        let (view, seen) = ControlView::new();
        view.publish(5, &with_catalog(1, &catalog));

        catalog.remove("alarms").unwrap();
        let recreated = catalog.add("alarms", 1, StreamRetention::default()).unwrap();
        let (peer, _) = ControlView::new();
        peer.publish(9, &with_catalog(3, &catalog));
        view.learn(peer.credentials());
        assert_eq!(seen.borrow().streams().get("alarms"), Some(&recreated));
    }

    #[test]
    fn the_certificates_of_the_cluster_are_credentials() {
        assert!([ca_rotation::SETTING, credentials::SETTING].into_iter().all(is_leased));
        assert!(!is_leased("limits"));
    }

    #[test]
    fn the_lease_covers_alarm_rules() {
        assert!(is_leased("alarm-rules"));
        assert!(is_leased("monitor-start"));
    }

    #[test]
    fn the_lease_covers_the_destinations_of_messages() {
        use fleetline_settings::definitions::{mqtt_bridges::MQTT_BRIDGES, topic_streams::TOPIC_STREAMS};
        assert!([MQTT_BRIDGES.name, TOPIC_STREAMS.name, "routing"].into_iter().all(is_leased));
    }
}
