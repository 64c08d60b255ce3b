//! Puts a hub into default mode when its first app server connects.
//!
//! The mode is stored in the settings before the app server's handshake is answered, and so before the app issues any
//! client token. It doesn't depend on who is connected. Otherwise a client could bypass the app's `OnConnectedAsync` by
//! connecting while the app is down.

use serde_json::{Value, json};

use super::AppServers;
use super::server_connection::Identity;
use crate::settings::{Mode, SETTING};

/// How often the setting is read again after a concurrent change. The SDK reconnects if that isn't enough.
const ATTEMPTS: usize = 8;

impl AppServers {
    /// Checks that the app server may connect. Unless the connection is weak, its hub is in default mode afterwards.
    pub(super) async fn admit(&self, identity: &Identity, is_weak: bool) -> Result<(), String> {
        let cluster = &self.parts.peers.cluster;
        let devices = cluster.devices();
        if self.is_admitted(identity, is_weak)? {
            return Ok(());
        }
        let _turn = self.storing_mode.lock().await;
        let hub = identity.hub.as_str();
        let mut failure = String::new();
        for _ in 0..ATTEMPTS {
            let stored = cluster.setting(SETTING);
            if self.is_admitted(identity, is_weak)? {
                return Ok(());
            }
            let value = with_default_mode(&stored.value, hub).ok_or("the setting `signalr` is invalid")?;
            match devices.put_setting(SETTING, value.into(), stored.version).await {
                Ok(()) => {
                    tracing::info!(hub, server = ?identity.server, "a SignalR hub has changed to default mode")
                }
                Err(error) => failure = error.to_string(),
            }
            if let Err(error) = cluster.latest_settings().await {
                failure = error.to_string();
                break;
            }
        }
        Err(format!("the hub's mode can't be stored now: {failure}"))
    }

    /// `false` if the mode must be stored first.
    fn is_admitted(&self, identity: &Identity, is_weak: bool) -> Result<bool, &'static str> {
        identity.admission.check(&self.parts.settings)?;
        let settings = self.parts.settings.now();
        match settings.modes.get(identity.hub.as_str()) {
            Some(Mode::Serverless) if !is_weak => {
                Err("the hub's mode is `serverless` in the setting `signalr`")
            }
            mode => Ok(is_weak || mode.is_some()),
        }
    }
}

/// The setting with the hub's mode added. The hub may already have options under a name in another case.
fn with_default_mode(stored: &[u8], hub: &str) -> Option<String> {
    let mut setting: Value = serde_json::from_slice(stored).ok()?;
    let hubs = object_at(&mut setting, "hubs")?;
    let name = hubs.as_object()?.keys().find(|name| name.eq_ignore_ascii_case(hub)).cloned();
    let options = object_at(hubs, name.as_deref().unwrap_or(hub))?;
    options.as_object_mut()?.insert("mode".to_owned(), json!("default"));
    Some(setting.to_string())
}

fn object_at<'a>(parent: &'a mut Value, name: &str) -> Option<&'a mut Value> {
    let value = parent.as_object_mut()?.entry(name).or_insert(Value::Null);
    if value.is_null() {
        *value = json!({});
    }
    Some(value)
}
