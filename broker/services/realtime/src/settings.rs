//! The service's keys, upstreams and bridges, as JSON in the hub setting [`SETTING`].
//!
//! ```json
//! { "accessKeys": { "primary": "…", "secondary": "…" }, "connectionSecret": "…",
//!   "endpoints": ["https://other.name"], "allowedOrigins": ["https://app.example"],
//!   "hubs": { "chat": { "transports": ["WebSockets"] } },
//!   "upstreams": [ { "UrlTemplate": "https://f/{hub}/{category}/{event}", "HubPattern": "*" } ],
//!   "bridges": [ { "source": "twins", "hub": "fleet", "group": "device/{deviceId}", "target": "twinChanged" } ] }
//! ```
//!
//! The first node that finds no setting generates the keys, with compare-and-set. Unknown fields are ignored, so that
//! an older release can read a newer release's value. An invalid part is logged and left out, and the other parts
//! still apply. An invalid list of origins allows none. Without a `connectionSecret`, the console's hub stays closed,
//! because every back end knows the primary key that substitutes for it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use fleetline_bindings::hashes::number_of;
use fleetline_hub::cluster::{Cluster, RawSetting};
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_outbound::Scope;
use fleetline_realtime_protocol::access_key::{AccessKey, AccessKeys};
use fleetline_realtime_protocol::connection_id::ConnectionKey;
use fleetline_realtime_protocol::limits::{MESSAGE_BYTES_MAX, MESSAGE_BYTES_MIN};
use fleetline_realtime_protocol::negotiate::Transport;
use fleetline_realtime_protocol::upstream::{UpstreamSettings, Upstreams};
use parking_lot::{RwLock, RwLockUpgradableReadGuard};
use ring::hmac;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use crate::bridge_rule::{Bridge, BridgeSettings};
use crate::console_hub::{CONSOLE_HUB, ConsoleKey};

/// The name of the setting.
pub const SETTING: &str = "realtime";

/// Bridges of a hub: each looks at every record.
const BRIDGES_MAX: usize = 64;
/// Other names of the service.
const ENDPOINTS_MAX: usize = 64;

/// Selects the handler of a hub's clients. A hub without a mode is serverless until an app server connects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Mode {
    /// App servers.
    Default,
    /// Functions and upstreams.
    Serverless,
}

/// The options of one hub.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct HubOptions {
    /// Names of transports that its clients may use; none: all.
    pub transports: Vec<String>,
}

/// The stored fields, read one by one.
struct Stored(Map<String, Value>);

impl Stored {
    /// A field's value; the default if it is missing, and `None` if it is invalid.
    fn take<T: DeserializeOwned + Default>(&mut self, name: &str) -> Option<T> {
        let Some(value) = self.0.remove(name) else { return Some(T::default()) };
        read_part(name, value)
    }
}

fn read_part<T: DeserializeOwned>(name: &str, value: Value) -> Option<T> {
    let log = |error| tracing::warn!(name, %error, "a part of the realtime setting can't be read");
    serde_json::from_value(value).map_err(log).ok()
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct StoredKeys {
    primary: String,
    secondary: String,
}

/// Identifies an access key, whether it is the primary or the secondary key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct KeyId(pub(crate) [u8; 8]);

/// One access key, for finding out which key has signed a token.
#[derive(Clone)]
pub(crate) struct SigningKey {
    pub(crate) id: KeyId,
    /// Contains only this key.
    pub(crate) keys: AccessKeys,
}

impl SigningKey {
    fn new(text: &str) -> Option<SigningKey> {
        let id = KeyId(number_of(format!("fleetline realtime key id 1 {text}").as_bytes()).to_le_bytes());
        Some(SigningKey { id, keys: AccessKeys { primary: AccessKey::new(text).ok()?, secondary: None } })
    }
}

/// The settings, prepared.
#[derive(Clone, Default)]
pub(crate) struct Settings {
    /// The version that they were read from.
    pub(crate) version: u64,
    /// Without keys, all callers are rejected.
    pub(crate) keys: Option<AccessKeys>,
    /// The same keys one by one, the primary key first.
    pub(crate) signing_keys: Vec<SigningKey>,
    /// The text of the primary key, for the connection string.
    pub(crate) primary: String,
    pub(crate) connection_key: Option<ConnectionKey>,
    /// Opens the console's hub.
    pub(crate) console_key: Option<ConsoleKey>,
    pub(crate) endpoints: Vec<String>,
    /// Origins whose pages may call; empty: all. `None` as long as there are no settings that say it.
    pub(crate) allowed_origins: Option<Vec<String>>,
    /// The largest message from a client, if the setting says it.
    pub(crate) message_bytes_max: Option<usize>,
    pub(crate) hubs: BTreeMap<String, HubOptions>,
    pub(crate) modes: BTreeMap<String, Mode>,
    pub(crate) upstreams: Upstreams,
    /// The addresses that upstreams may have.
    pub(crate) upstream_scope: Scope,
    pub(crate) bridges: Vec<Bridge>,
}

fleetline_types::debug_without_secrets!(Settings { version, endpoints, hubs, modes });

impl Settings {
    /// Parses the stored form. A malformed value gives settings that reject all callers.
    pub(crate) fn read(raw: &RawSetting) -> Settings {
        let mut settings = Settings { version: raw.version, ..Settings::default() };
        if raw.value.is_empty() {
            return settings;
        }
        match serde_json::from_slice(&raw.value) {
            Ok(fields) => settings.fill(Stored(fields)),
            Err(error) => {
                tracing::warn!(%error, "the realtime setting can't be read, so all callers are rejected")
            }
        }
        settings
    }

    fn fill(&mut self, mut stored: Stored) {
        let keys: StoredKeys = stored.take("accessKeys").unwrap_or_default();
        let secondary = AccessKey::new(&keys.secondary).ok();
        self.keys = AccessKey::new(&keys.primary).ok().map(|primary| AccessKeys { primary, secondary });
        if self.keys.is_some() {
            let texts = [keys.primary.as_str(), keys.secondary.as_str()];
            self.signing_keys = texts.into_iter().filter_map(SigningKey::new).collect();
        }
        // A secret of its own outlives the rotation of keys; without one the primary key stands in.
        let own: String = stored.take("connectionSecret").unwrap_or_default();
        let secret = if own.is_empty() { &keys.primary } else { &own };
        self.connection_key = self.keys.is_some().then(|| connection_key(secret));
        self.console_key = (!own.is_empty()).then(|| ConsoleKey::new(&own));
        self.primary = keys.primary;
        self.endpoints = stored.take("endpoints").unwrap_or_default();
        self.endpoints.truncate(ENDPOINTS_MAX);
        self.allowed_origins = stored.take("allowedOrigins");
        let message_bytes: Option<usize> = stored.take("maxMessageBytes").flatten();
        self.message_bytes_max = message_bytes.map(|bytes| bytes.clamp(MESSAGE_BYTES_MIN, MESSAGE_BYTES_MAX));
        let hubs: BTreeMap<String, Value> = stored.take("hubs").unwrap_or_default();
        let mode = |(name, value): (&String, &Value)| {
            Some((name.to_lowercase(), read_part::<Option<Mode>>(name, value["mode"].clone())??))
        };
        self.modes = hubs.iter().filter_map(mode).collect();
        self.modes.remove(CONSOLE_HUB);
        let hub = |(name, value): (String, Value)| Some((name.to_lowercase(), read_part(&name, value)?));
        let names: BTreeSet<String> = hubs.keys().map(|name| name.to_lowercase()).collect();
        if names.len() < hubs.len() {
            tracing::warn!(
                "the setting `signalr` names a hub in several spellings: where they disagree, lower case wins"
            );
        }
        // An entry with only a mode, which an app server has stored, must not hide the options under another spelling.
        let has_options = |(_, options): &(String, HubOptions)| *options != HubOptions::default();
        self.hubs = hubs.into_iter().filter_map(hub).filter(has_options).collect();
        self.upstreams = upstreams(stored.take("upstreams").unwrap_or_default());
        self.upstream_scope = crate::upstream::scope(stored.take("internalUpstreams").unwrap_or(Some(false)));
        self.bridges = bridges(stored.take("bridges").unwrap_or_default());
    }

    /// Whether every client of the hub needs an app server.
    pub(crate) fn is_default_mode(&self, hub: &str) -> bool {
        self.modes.get(hub) == Some(&Mode::Default)
    }

    /// Transports that clients of a hub may use, the best first.
    pub(crate) fn transports(&self, hub: &str) -> Vec<Transport> {
        let names = self.hubs.get(hub).map(|hub| &hub.transports[..]).unwrap_or_default();
        let is_allowed = |transport: &Transport| {
            names.is_empty() || names.iter().any(|name| name.eq_ignore_ascii_case(transport.name()))
        };
        Transport::ALL.into_iter().filter(is_allowed).collect()
    }

    /// Whether a page of this origin may call.
    pub(crate) fn allows_origin(&self, origin: &str) -> bool {
        let fits = |allowed: &String| allowed == "*" || allowed.eq_ignore_ascii_case(origin);
        let allows = |allowed: &Vec<String>| allowed.is_empty() || allowed.iter().any(fits);
        self.allowed_origins.as_ref().is_some_and(allows)
    }
}

/// The current settings, shared by all parts of the service.
pub(crate) struct Live {
    pub(crate) cluster: Arc<dyn Cluster>,
    pub(crate) devices: Arc<dyn DeviceHub>,
    read: RwLock<Arc<Settings>>,
}

impl Live {
    pub(crate) fn new(cluster: Arc<dyn Cluster>) -> Live {
        let read = RwLock::new(Arc::new(Settings::read(&cluster.setting(SETTING))));
        Live { devices: cluster.devices(), cluster, read }
    }

    /// The current settings.
    pub(crate) fn now(&self) -> Arc<Settings> {
        self.read.read().clone()
    }

    /// Follows the setting; the first node that finds none makes it.
    pub(crate) async fn reload(&self) {
        let raw = self.cluster.setting(SETTING);
        if raw.value.is_empty() {
            // Another node may be faster: then its keys are there soon.
            let keys = fresh(&*self.devices).into();
            if let Err(error) = self.devices.put_setting(SETTING, keys, raw.version).await {
                tracing::debug!(%error, "the SignalR access keys couldn't be stored");
            }
        }
        self.refresh();
    }

    /// Reads the setting again if it has changed.
    pub(crate) fn refresh(&self) {
        // The lock keeps a concurrent caller from replacing newer settings with older settings.
        let current = self.read.upgradable_read();
        let raw = self.cluster.setting(SETTING);
        if raw.version != current.version {
            let settings = Arc::new(Settings::read(&raw));
            *RwLockUpgradableReadGuard::upgrade(current) = settings;
        }
    }
}

fn connection_key(secret: &str) -> ConnectionKey {
    let key = hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes());
    let tag = hmac::sign(&key, b"fleetline realtime connection key 1");
    let mut bytes = [0; 32];
    bytes.copy_from_slice(tag.as_ref());
    ConnectionKey::new(&bytes)
}

fn upstreams(stored: Vec<Value>) -> Upstreams {
    let read = |value: Value| {
        let settings: UpstreamSettings = read_part("upstreams", pascal(value))?;
        // Validate each upstream alone first, so that an invalid upstream doesn't disable the others.
        let log = |error| tracing::warn!(%error, "an upstream can't be used, it is not called");
        Upstreams::new(vec![settings.clone()]).map_err(log).ok().map(|_| settings)
    };
    let log = |error| tracing::warn!(%error, "upstreams can't be read, none is called");
    Upstreams::new(stored.into_iter().filter_map(read).collect()).map_err(log).unwrap_or_default()
}

/// Converts field names to the spelling of Azure SignalR Service, so that `urlTemplate` is accepted too.
fn pascal(value: Value) -> Value {
    let Value::Object(fields) = value else { return value };
    let name = |name: String| {
        let mut chars = name.chars();
        chars.next().map_or(String::new(), |first| first.to_uppercase().chain(chars).collect())
    };
    Value::Object(fields.into_iter().map(|(field, value)| (name(field), value)).collect())
}

fn bridges(stored: Vec<Value>) -> Vec<Bridge> {
    let read = |value: Value| {
        let settings: BridgeSettings = serde_json::from_value(value).map_err(|error| error.to_string())?;
        Bridge::new(settings).map_err(|error| error.to_string())
    };
    let mut bridges = Vec::new();
    for (index, value) in stored.into_iter().enumerate().take(BRIDGES_MAX) {
        match read(value) {
            Ok(bridge) => bridges.push(bridge),
            Err(error) => tracing::warn!(index, error, "ignoring an invalid bridge"),
        }
    }
    bridges
}

/// Settings for a hub that has none: fresh keys and nothing else.
fn fresh(hub: &dyn DeviceHub) -> Vec<u8> {
    let secret = || {
        let mut bytes = [0; 32];
        hub.random(&mut bytes);
        STANDARD.encode(bytes)
    };
    let value = json!({
        "accessKeys": { "primary": secret(), "secondary": secret() },
        "connectionSecret": secret(),
        "hubs": {},
        "upstreams": [],
        "bridges": [],
    });
    value.to_string().into_bytes()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use fleetline_realtime_protocol::names::HubName;
    use fleetline_realtime_protocol::upstream::Category;

    use super::*;

    fn read(text: &str) -> Settings {
        let value = Bytes::copy_from_slice(text.as_bytes());
        Settings::read(&RawSetting { name: SETTING.to_owned(), version: 7, value })
    }

    #[test]
    fn nothing_lets_nobody_in() {
        for text in ["", "{", "{}", r#"{"accessKeys":{"secondary":"x"}}"#] {
            let settings = read(text);
            assert!(settings.keys.is_none() && settings.connection_key.is_none(), "{text}");
            assert_eq!(settings.version, 7);
        }
    }

    #[test]
    fn parts_that_are_bad_leave_the_others() {
        let settings = read(
            r#"{"accessKeys":{"primary":"p"},"future":1,
                "upstreams":[{"UrlTemplate":"ftp://x"}],
                "bridges":[{"source":"nowhere"},{"source":"twins","hub":"Fleet","target":"t"}],
                "hubs":{"Chat":{"transports":["longPolling","nothing"]}}}"#,
        );
        assert!(settings.keys.is_some());
        let hub = HubName::parse("chat").expect("name");
        assert!(settings.upstreams.find(&hub, Category::Messages, "x").is_none());
        assert_eq!(settings.bridges.len(), 1);
        assert_eq!(settings.transports("chat"), [Transport::LongPolling]);
        assert_eq!(settings.transports("other"), Transport::ALL);
    }

    #[test]
    fn the_spellings_of_a_hub_are_combined() {
        let settings = read(r#"{"hubs":{"Chat":{"transports":["LongPolling"]},"chat":{"mode":"default"}}}"#);
        assert_eq!(settings.transports("chat"), [Transport::LongPolling]);
        assert!(settings.is_default_mode("chat"));
    }

    /// One wrong field, or one wrong element, is all that is lost.
    #[test]
    fn wrong_types_leave_the_others() {
        let settings = read(
            r#"{"accessKeys":{"primary":"p"},"connectionSecret":"s","endpoints":7,"bridges":{},
                "upstreams":[{"UrlTemplate":"ftp://x"},7,{"UrlTemplate":"https://b/"}],
                "hubs":{"a":3,"b":{"transports":["LongPolling"]}},"allowedOrigins":"https://app"}"#,
        );
        assert!(settings.keys.is_some() && settings.console_key.is_some());
        let hub = HubName::parse("chat").expect("name");
        let found = settings.upstreams.find(&hub, Category::Messages, "x");
        assert_eq!(found.map(|found| found.url_template.as_str()), Some("https://b/"));
        assert_eq!(settings.transports("b"), [Transport::LongPolling]);
        assert!(!settings.allows_origin("https://app") && !settings.allows_origin("https://x"));
    }

    #[test]
    fn upstreams_are_read_in_both_spellings() {
        let settings = read(
            r#"{"accessKeys":{"primary":"p"},"upstreams":[
                {"urlTemplate":"https://a/{event}","hubPattern":"chat"},{"UrlTemplate":"https://b/"}]}"#,
        );
        let found = |hub| {
            let hub = HubName::parse(hub).expect("name");
            settings.upstreams.find(&hub, Category::Messages, "x").map(|found| found.url_template.clone())
        };
        assert_eq!(found("chat").as_deref(), Some("https://a/{event}"));
        assert_eq!(found("other").as_deref(), Some("https://b/"));
    }

    #[test]
    fn origins() {
        let any = read(r#"{"accessKeys":{"primary":"p"}}"#);
        assert!(any.allows_origin("https://x"));
        let some = read(r#"{"accessKeys":{"primary":"p"},"allowedOrigins":["https://App"]}"#);
        assert!(some.allows_origin("https://app") && !some.allows_origin("https://x"));
    }
}
