//! Reports the hubs whose clients find no app server.

use std::collections::BTreeMap;
use std::time::Duration;

use fleetline_runtime::health::{Finding, issue};
use fleetline_types::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::settings::Settings;

/// How long a refusal is reported, unless a later client finds an app server.
const REPORTED_FOR: Duration = Duration::from_secs(120);

/// When each hub last refused a client. Only hubs that the settings name can appear.
#[derive(Default)]
pub(super) struct Refusals(Mutex<BTreeMap<String, Instant>>);

impl Refusals {
    pub(super) fn record(&self, hub: &str) {
        self.0.lock().insert(hub.to_owned(), Instant::now());
    }

    pub(super) fn clear(&self, hub: &str) {
        self.0.lock().remove(hub);
    }

    pub(super) fn issues(&self, node: NodeId, settings: &Settings) -> Vec<Finding> {
        let mut hubs = self.0.lock();
        hubs.retain(|hub, at| at.elapsed() < REPORTED_FOR && settings.is_default_mode(hub));
        let describe = |hub: &String| {
            let what = format!(
                "clients of the SignalR hub {hub} are refused, because their app server is not connected"
            );
            let todo = format!(
                "start the app and check its connection string; if the hub no longer has an app, run \
                 `fleetline hub settings set signalr hubs.{hub}.mode=serverless`"
            );
            Finding { node: Some(node.0), ..issue("signalr-no-app-server", hub, what, todo) }
        };
        hubs.keys().map(describe).collect()
    }
}
