//! Reports the hub settings of a production hub that contain a key of `fleetline dev`, in the log and as a health issue.
//!
//! The keys stay valid, because a hub for tests may use them deliberately. The keys of devices are not searched.

use std::sync::Arc;

use async_trait::async_trait;
use fleetline_hub::cluster::Cluster;
use fleetline_runtime::Service;
use fleetline_runtime::health::{Finding, issue};
use fleetline_settings::Setting;
use fleetline_settings::definitions::policies::POLICIES;
use fleetline_settings::definitions::signalr::SIGNALR;

use crate::development::{EMULATOR_KEY, KEY};

/// The keys that the manual publishes.
pub(super) const PUBLIC_KEYS: [&str; 2] = [KEY, EMULATOR_KEY];

pub(super) struct PublicKeys(pub(super) Arc<dyn Cluster>);

impl PublicKeys {
    fn check(&self, setting: &Setting) -> Option<Finding> {
        let stored = self.0.setting(setting.name);
        let text = String::from_utf8_lossy(&stored.value);
        let name = setting.documented_name();
        PUBLIC_KEYS.iter().any(|key| text.contains(key)).then(|| {
            issue(
                "development-key",
                name,
                format!("the hub setting {name} has a public development key, with which anyone can log in"),
                format!("replace the key in your hub file, or with `fleetline hub settings set {name}`"),
            )
        })
    }
}

#[async_trait]
impl Service for PublicKeys {
    async fn run(self: Arc<Self>) {
        let mut changes = self.0.changes();
        let mut logged: Vec<Finding> = Vec::new();
        loop {
            let issues = self.health_issues();
            for found in issues.iter().filter(|found| !logged.contains(found)) {
                tracing::warn!("{}: {}", found.what, found.todo);
            }
            logged = issues;
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    fn health_issues(&self) -> Vec<Finding> {
        let settings = [POLICIES.name, SIGNALR.name].into_iter().filter_map(fleetline_settings::find);
        settings.filter_map(|setting| self.check(setting)).collect()
    }
}
