//! Follows a hub setting: its current value, and a future for its next change.
//!
//! A setting is declared once, as a [`Setting`]. The settings that users can change are in `protocol/settings`, where the REST API, the
//! CLI and the console find them. For a single read, `DeviceHub::settings().get(&SETTING)` is enough.
//!
//! A watch compares versions, so it can't miss the latest value. It may skip values that were replaced before it looked.

use std::sync::Arc;

use fleetline_hub::cluster::Cluster;
use fleetline_hub::settings::parse;
pub use fleetline_settings::{Schema, Setting, checks, setting_enum, setting_struct};
use serde::de::DeserializeOwned;
use tokio::sync::watch;

/// Adds `watch` to [`Setting`].
pub trait WatchSetting<T> {
    /// Follows this setting on a node.
    fn watch(&self, cluster: Arc<dyn Cluster>) -> SettingWatch<T>;
}

impl<T: DeserializeOwned + Default> WatchSetting<T> for Setting<T> {
    fn watch(&self, cluster: Arc<dyn Cluster>) -> SettingWatch<T> {
        // Subscribe before the first read, so that no change falls between the two.
        let changes = cluster.changes();
        let mut watch = SettingWatch { name: self.name, cluster, changes, version: 0, value: Arc::default() };
        watch.refresh();
        watch
    }
}

/// The value of a setting as this node knows it. A value that was never stored, or can't be parsed, is the default.
pub struct SettingWatch<T> {
    name: &'static str,
    cluster: Arc<dyn Cluster>,
    changes: watch::Receiver<u64>,
    version: u64,
    value: Arc<T>,
}

impl<T: DeserializeOwned + Default> SettingWatch<T> {
    /// The current value.
    pub fn current(&mut self) -> Arc<T> {
        self.refresh();
        self.value.clone()
    }

    /// Waits until the setting has a newer version than this watch has last read, and returns its value. It is cancel safe, and stays
    /// pending when the node stops.
    pub async fn changed(&mut self) -> Arc<T> {
        while !self.refresh() {
            if self.changes.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
        self.value.clone()
    }

    /// Reads the setting, and returns whether its version has changed.
    fn refresh(&mut self) -> bool {
        let stored = self.cluster.setting(self.name);
        let has_changed = stored.version != self.version;
        if has_changed {
            self.version = stored.version;
            self.value = Arc::new(parse(self.name, &stored.value).unwrap_or_default());
        }
        has_changed
    }
}

#[cfg(test)]
mod tests {
    use fleetline_hub::memory::{MemoryHub, MemoryOptions};
    use fleetline_settings::definitions::mqtt::MQTT;
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_watch_reports_only_changes_of_its_own_setting() {
        let hub = MemoryHub::new(MemoryOptions::default());
        hub.put(MQTT.name, r#"{"maxSubscriptions":1}"#);
        let mut watch = MQTT.watch(hub.node(1));
        assert_eq!(watch.current().max_subscriptions, 1);
        hub.put("limits", "{}");
        assert!(watch.changed().now_or_never().is_none());

        let change = async { hub.put(MQTT.name, r#"{"maxSubscriptions":2}"#) };
        let (changed, ()) = tokio::join!(biased; watch.changed(), change);
        assert_eq!(changed.max_subscriptions, 2);
        hub.put(MQTT.name, "");
        assert_eq!(watch.current().max_subscriptions, 20_000);
    }
}
