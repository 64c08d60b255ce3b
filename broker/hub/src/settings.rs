//! [`HubSettings`], a node's snapshot of the hub settings.
//!
//! The control group stores each setting as JSON, and the node takes a new snapshot after every change. `protocol/settings` declares
//! the settings. Read one with [`HubSettings::get`]; a new setting needs no change here.
//!
//! Invariant: a stored value that this release can't parse grants no access.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use fleetline_access::device_ca::DeviceAuthority;
use fleetline_access::ip_filter::Access;
use fleetline_access::oidc::{Issuer, SignIn};
use fleetline_access::policy::Policy;
use fleetline_access::settings::{AccessSettings, Versions};
use fleetline_settings::definitions::access::ACCESS;
use fleetline_settings::definitions::app_sign_in::{APP_SETTING_PREFIX, APP_SIGN_IN};
use fleetline_settings::definitions::authorities::AUTHORITIES;
use fleetline_settings::definitions::oidc::OIDC;
use fleetline_settings::definitions::policies::POLICIES;
use fleetline_settings::references::{self, Target};
use fleetline_settings::{LevelRequirement, Problem, SETTINGS, Setting, migration};
use fleetline_types::streams::{CATALOG_SETTING, StreamCatalog};
use serde::de::{DeserializeOwned, IgnoredAny};

/// A snapshot of the hub settings.
///
/// The settings of `broker/access` are fields, because their declarations have no Rust type. Read the others with
/// [`HubSettings::get`].
#[derive(Clone, Default, PartialEq, Eq)]
pub struct HubSettings {
    /// The hub's own name, as in connection strings.
    pub host_name: String,
    /// The names under which the hub is reached, in lower case.
    pub host_names: Vec<String>,
    /// The shared access policies by name.
    pub policies: BTreeMap<String, Policy>,
    /// IP rules and other restrictions on connections.
    pub access: Access,
    /// The device CAs by name.
    pub authorities: BTreeMap<String, DeviceAuthority>,
    /// The private state of this snapshot, including the certificate verifiers of the device CAs.
    pub cache: SettingsCache,
    /// The OIDC setting. OIDC is off if the setting can't be parsed.
    pub sign_in: SignIn,
    /// This node's cache of the OIDC provider's metadata and keys. It outlives the snapshot ([`HubSettings::after`]).
    pub issuer: Issuer,
}

fleetline_types::debug_without_secrets!(HubSettings { host_name, host_names, policies, access });

impl HubSettings {
    /// Takes a snapshot. `stored` returns a setting's version and value by its name.
    pub fn read(
        host_name: &str,
        host_names: &[String],
        stored: impl Fn(&str) -> Option<(u64, Bytes)>,
    ) -> HubSettings {
        let cache = SettingsCache::new(stored);
        HubSettings {
            host_name: host_name.to_owned(),
            host_names: host_names.to_vec(),
            policies: cache.parse(POLICIES.name),
            access: parse(ACCESS.name, &cache.entry(ACCESS.name).bytes).unwrap_or_else(Access::nobody),
            authorities: cache.parse(AUTHORITIES.name),
            sign_in: cache.parse(OIDC.name),
            issuer: Issuer::default(),
            cache,
        }
    }

    /// The value of a setting, parsed once per snapshot. A value that was never stored, or can't be parsed, is the default.
    /// Read restrictions with [`HubSettings::try_get`], because their default restricts nothing.
    ///
    /// # Panics
    /// If the setting is not listed in [`SETTINGS`].
    pub fn get<T: DeserializeOwned + Default + Send + Sync + 'static>(&self, setting: &Setting<T>) -> &T {
        let (Ok(value) | Err(value)) = self.parsed(setting);
        value
    }

    /// Like [`HubSettings::get`], but `None` if the stored value can't be parsed.
    ///
    /// # Panics
    /// If the setting is not listed in [`SETTINGS`].
    pub fn try_get<T: DeserializeOwned + Default + Send + Sync + 'static>(
        &self,
        setting: &Setting<T>,
    ) -> Option<&T> {
        self.parsed(setting).as_ref().ok()
    }

    /// The value of a setting, or the default as the error.
    fn parsed<T: DeserializeOwned + Default + Send + Sync + 'static>(
        &self,
        setting: &Setting<T>,
    ) -> &Result<T, T> {
        let entry = self.cache.entry(setting.name);
        let value = entry
            .parsed
            .get_or_init(|| Box::new(parse::<T>(setting.name, &entry.bytes).ok_or_else(T::default)));
        value.downcast_ref().expect("invariant: a setting has one declaration")
    }

    /// The version of a setting, which is 0 if it was never stored.
    ///
    /// # Panics
    /// If the setting is not listed in [`SETTINGS`].
    pub fn version<T>(&self, setting: &Setting<T>) -> u64 {
        self.cache.entry(setting.name).version
    }

    /// The value of a setting as the REST API returns it.
    ///
    /// # Panics
    /// If the setting is not listed in [`SETTINGS`].
    pub fn json<T>(&self, setting: &Setting<T>) -> serde_json::Value {
        setting.to_json(&self.cache.entry(setting.name).bytes)
    }

    /// Whether the hub has the stream or the policy that a setting names.
    pub fn has_target(&self, target: Target, name: &str) -> bool {
        match target {
            Target::Stream => self.streams().get(name).is_some(),
            Target::Policy => self.policies.contains_key(name),
        }
    }

    /// An error for each name that `value` adds to a setting, and that stands for nothing in this hub.
    pub fn missing_targets<T>(&self, setting: &Setting<T>, value: &serde_json::Value) -> Vec<Problem> {
        references::new_problems(setting.name, value, &self.json(setting), |target, name| {
            self.has_target(target, name)
        })
    }

    /// Whether a function app has an entry in the setting `app-sign-in`, and exists.
    pub fn has_app_with_sign_in(&self, app: &str) -> bool {
        self.cache.apps_with_sign_in.contains(app)
    }

    /// The bytes that replace this snapshot's value of a setting with `value`, in a cluster at this feature level.
    ///
    /// # Errors
    /// The message for the user, if older nodes would give the value another meaning.
    pub fn to_store<T>(
        &self,
        setting: &Setting<T>,
        value: &serde_json::Value,
        level: u32,
    ) -> Result<Bytes, String> {
        let bytes = match setting.unmet_level(value, level) {
            Some(required) => Err(required),
            None => migration::to_store(setting.name, value, &self.cache.entry(setting.name).bytes, level),
        };
        bytes.map(Bytes::from).map_err(|LevelRequirement { level: needed, feature, .. }| {
            format!(
                "{feature} need feature level {needed}, and this cluster is at level {level}: run `fleetline cluster upgrade` to \
                 see when it rises"
            )
        })
    }

    /// The named streams.
    pub fn streams(&self) -> &Arc<StreamCatalog> {
        &self.cache.streams
    }

    /// Carries the cache of the OIDC provider over from the previous snapshot.
    pub fn after(self, former: &HubSettings) -> HubSettings {
        HubSettings { issuer: former.issuer.clone(), ..self }
    }

    /// Whether a token or a user name may use this host name for the hub. Every IP address is accepted, because it can't be the name
    /// of another hub.
    pub fn is_host(&self, host: &str) -> bool {
        let mut names = self.host_names.iter().chain(&self.access.host_names);
        names.any(|name| name.eq_ignore_ascii_case(host))
            || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
    }

    /// Whether the IP rules allow this address.
    pub fn admits(&self, address: IpAddr) -> bool {
        self.access.admits(address)
    }
}

impl AccessSettings for HubSettings {
    fn policies(&self) -> &BTreeMap<String, Policy> {
        &self.policies
    }

    fn access(&self) -> &Access {
        &self.access
    }

    fn sign_in(&self) -> &SignIn {
        &self.sign_in
    }

    fn issuer(&self) -> &Issuer {
        &self.issuer
    }

    fn is_host(&self, host: &str) -> bool {
        HubSettings::is_host(self, host)
    }

    fn versions(&self) -> Versions {
        Versions {
            policies: self.version(&POLICIES),
            access: self.version(&ACCESS),
            authorities: self.version(&AUTHORITIES),
            sign_in: self.version(&OIDC),
        }
    }
}

/// Deserializes a stored setting. An empty value is the default. Logs an error and returns `None` if the value doesn't match `T`.
pub fn parse<T: DeserializeOwned + Default>(name: &str, stored: &[u8]) -> Option<T> {
    if stored.is_empty() {
        return Some(T::default());
    }
    // Values are validated before they are stored, so a later release has written this value.
    let log = |error| tracing::error!(name, %error, "a hub setting can't be parsed, so it grants nothing");
    serde_json::from_slice(&migration::current(name, stored)).map_err(log).ok()
}

/// The private state of a [`HubSettings`]: the stored values, and the certificate verifiers that are built from them.
#[derive(derive_more::Debug)]
#[debug("SettingsCache")]
pub struct SettingsCache {
    /// One entry for each of [`SETTINGS`].
    entries: Arc<[Entry]>,
    streams: Arc<StreamCatalog>,
    apps_with_sign_in: Arc<BTreeSet<String>>,
    /// The TLS listener owns the verifiers' type, and it is in a higher crate.
    verifiers: OnceLock<Arc<dyn Any + Send + Sync>>,
}

struct Entry {
    name: &'static str,
    version: u64,
    bytes: Bytes,
    parsed: OnceLock<Box<dyn Any + Send + Sync>>,
}

impl SettingsCache {
    fn new(stored: impl Fn(&str) -> Option<(u64, Bytes)>) -> SettingsCache {
        let entry = |setting: &Setting| {
            let (version, bytes) = stored(setting.name).unwrap_or_default();
            Entry { name: setting.name, version, bytes, parsed: OnceLock::new() }
        };
        let catalog = stored(CATALOG_SETTING).and_then(|(_, bytes)| StreamCatalog::decode(&bytes));
        let streams = Arc::new(catalog.unwrap_or_default());
        let (_, sign_in) = stored(APP_SIGN_IN.name).unwrap_or_default();
        let apps: BTreeMap<String, IgnoredAny> = serde_json::from_slice(&sign_in).unwrap_or_default();
        let exists = |app: &String| {
            stored(&format!("{APP_SETTING_PREFIX}{app}")).is_some_and(|(_, bytes)| !bytes.is_empty())
        };
        let apps_with_sign_in = Arc::new(apps.into_keys().filter(exists).collect());
        let entries = SETTINGS.iter().map(entry).collect();
        SettingsCache { entries, streams, apps_with_sign_in, verifiers: OnceLock::new() }
    }

    fn entry(&self, name: &str) -> &Entry {
        self.entries
            .iter()
            .find(|entry| entry.name == name)
            .expect("invariant: the setting is listed in SETTINGS")
    }

    fn parse<T: DeserializeOwned + Default>(&self, name: &str) -> T {
        parse(name, &self.entry(name).bytes).unwrap_or_default()
    }

    /// The certificate verifiers, which `make` builds on the first call. Returns `None` if the first call used another type.
    pub fn verifiers<T: Send + Sync + 'static>(&self, make: impl FnOnce() -> T) -> Option<Arc<T>> {
        self.verifiers.get_or_init(|| Arc::new(make())).clone().downcast().ok()
    }
}

impl Default for SettingsCache {
    fn default() -> SettingsCache {
        SettingsCache::new(|_| None)
    }
}

impl Clone for SettingsCache {
    /// Drops the verifiers, because the caller may change the CAs of the copy.
    fn clone(&self) -> SettingsCache {
        SettingsCache {
            entries: self.entries.clone(),
            streams: self.streams.clone(),
            apps_with_sign_in: self.apps_with_sign_in.clone(),
            verifiers: OnceLock::new(),
        }
    }
}

/// Compares what is stored.
impl PartialEq for SettingsCache {
    fn eq(&self, other: &SettingsCache) -> bool {
        let is_same =
            |(own, other): (&Entry, &Entry)| own.version == other.version && own.bytes == other.bytes;
        self.streams == other.streams && self.entries.iter().zip(other.entries.iter()).all(is_same)
    }
}

impl Eq for SettingsCache {}

#[cfg(test)]
mod tests {
    use fleetline_settings::definitions::mqtt::MQTT;
    use fleetline_settings::definitions::mqtt_groups::MQTT_GROUPS;
    use serde::Serialize;
    use serde_json::{Value, json};

    use super::*;

    fn with(name: &str, value: impl Into<Bytes>) -> HubSettings {
        let value = value.into();
        HubSettings::read("hub", &[], |asked| (asked == name).then(|| (3, value.clone())))
    }

    #[test]
    fn own_names_and_ip_addresses_are_hosts() {
        let hub = HubSettings { host_names: vec!["hub.example".into()], ..HubSettings::default() };
        assert!(hub.is_host("HUB.example") && hub.is_host("127.0.0.1") && !hub.is_host("other.example"));
    }

    #[test]
    fn a_setting_without_a_field_is_read_by_its_declaration() {
        let settings = with(MQTT.name, r#"{"maxSubscriptions":7}"#);
        assert_eq!((settings.get(&MQTT).max_subscriptions, settings.version(&MQTT)), (7, 3));
        assert_eq!(settings.json(&MQTT)["receiveMaximum"], 4096);
        let copy = HubSettings { host_name: "other".to_owned(), ..settings.clone() };
        assert_eq!(copy.get(&MQTT), settings.get(&MQTT));
        for settings in [HubSettings::default(), with(MQTT.name, r#"{"maxSubscriptions":"many"}"#)] {
            assert_eq!(settings.get(&MQTT).max_subscriptions, 20_000);
        }
    }

    #[test]
    fn unreadable_settings_allow_nothing() {
        let addresses = ["10.1.2.3".parse().unwrap(), "fd12::1".parse().unwrap()];
        let admitted = |settings: &HubSettings| addresses.map(|address| settings.admits(address));
        assert_eq!(admitted(&with(ACCESS.name, "")), [true; 2]);
        assert_eq!(
            admitted(&with(ACCESS.name, r#"{"ipRules":[{"mask":"10.1.2.3","allow":false}]}"#)),
            [false, true]
        );
        for unreadable in ["{", r#"{"ipRules":"all"}"#, "[1]"] {
            let settings = with(ACCESS.name, unreadable);
            assert_eq!((admitted(&settings), settings.version(&ACCESS)), ([false; 2], 3));
        }
        assert!(with(MQTT_GROUPS.name, "").try_get(&MQTT_GROUPS).is_some());
        assert!(with(MQTT_GROUPS.name, "[1]").try_get(&MQTT_GROUPS).is_none());
        assert!(with(POLICIES.name, r#"{"owner":1}"#).policies.is_empty());
        assert!(with(AUTHORITIES.name, r#"{"one":1}"#).authorities.is_empty());
    }

    #[test]
    fn a_policy_applies_only_with_its_streams() {
        let stored = |streams: Value| {
            let policy = json!({ "rights": [], "primaryKey": "", "secondaryKey": "", "streams": streams });
            with(POLICIES.name, json!({ "app": policy }).to_string())
        };
        let settings = stored(json!(["alarms"]));
        assert_eq!(settings.policies["app"].streams, ["alarms"]);
        assert!(stored(json!("alarms")).policies.is_empty());
    }

    /// These types are declared apart from their schemas. A field that a schema lacked would be dropped by every `PUT`.
    #[test]
    fn the_types_of_the_access_crate_match_their_schemas() {
        fn check<T: DeserializeOwned + Serialize>(setting: &Setting) {
            let mut example: Value = serde_json::from_str(setting.example).unwrap();
            setting.complete(&mut example, &Value::Null, &mut || "a2V5".to_owned());
            for value in [example, json!({})] {
                let typed: T = serde_json::from_value(value.clone()).unwrap();
                let stored = setting.to_stored(value, &Value::Null);
                // A policy omits the lists that are `*`.
                let typed = if setting.name == POLICIES.name {
                    setting.to_stored(json!(typed), &stored)
                } else {
                    json!(typed)
                };
                assert_eq!(typed, stored, "{}", setting.name);
            }
        }
        check::<BTreeMap<String, Policy>>(&POLICIES);
        check::<Access>(&ACCESS);
        check::<BTreeMap<String, DeviceAuthority>>(&AUTHORITIES);
        check::<SignIn>(&OIDC);
    }
}
