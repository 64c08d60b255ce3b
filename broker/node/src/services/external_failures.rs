//! Reports the failures of what a node's own options and variables name (P44): the store of uploaded files, the OpenTelemetry
//! collector, and files with credentials.
//!
//! Not here: destinations that hub settings name. The service that uses such a destination reports it.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fleetline_backup::store::MonitoredStore;
use fleetline_outbound::reload::unusable_files;
use fleetline_runtime::Service;
use fleetline_runtime::health::{Description, Finding, Outages, issue};
use fleetline_telemetry::collector::recent_outcomes;
use fleetline_types::NodeId;
use tokio::time::{sleep, timeout};

/// The pause between two checks of a store that works, and the time after which a check counts as failed.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The pause after a failed check. It is shorter than the grace period of an outage, so a single failure isn't reported.
const RETRY_INTERVAL: Duration = Duration::from_secs(4);
const STORE: &str = "objects";
const COLLECTOR: &str = "otlp";

pub(super) struct OutsideServices {
    node: NodeId,
    /// `None` if uploaded files are in the data directory.
    store: Option<Arc<MonitoredStore>>,
    store_outages: Outages,
    collector_outages: Outages,
}

impl OutsideServices {
    pub(super) fn new(node: NodeId, store: Option<Arc<MonitoredStore>>) -> Arc<OutsideServices> {
        let store_outages = Outages::new("object-store-failing", |_, reason| {
            Description::new(
                format!(
                    "the object store can't be used, so file uploads and firmware downloads fail: {reason}"
                ),
                "repair the store that the option objects names, or renew its credentials",
            )
        });
        let collector_outages = Outages::new("collector-failing", |_, reason| {
            Description::new(
                format!("the OpenTelemetry collector gets no {reason}"),
                "repair the collector or the network, or correct the OTEL_EXPORTER_OTLP_* variables",
            )
        });
        Arc::new(OutsideServices { node, store, store_outages, collector_outages })
    }

    async fn watch_store(&self) {
        let Some(store) = &self.store else { return };
        loop {
            // A check that hangs isn't started again, because each would occupy a thread.
            let mut check = pin!(store.check());
            let outcome = loop {
                if let Ok(outcome) = timeout(CHECK_INTERVAL, &mut check).await {
                    break outcome;
                }
                self.store_outages.failed(STORE, "it doesn't answer");
            };
            let pause = match outcome {
                Ok(()) => {
                    self.store_outages.succeeded(STORE);
                    CHECK_INTERVAL
                }
                Err(failure) => {
                    self.store_outages.failed(STORE, failure);
                    RETRY_INTERVAL
                }
            };
            sleep(pause).await;
        }
    }

    /// The warnings of an outage are exported too, so they show when the collector is back.
    async fn watch_collector(&self) {
        loop {
            sleep(RETRY_INTERVAL).await;
            for (signal, outcome) in recent_outcomes() {
                match outcome {
                    Ok(()) => self.collector_outages.part_succeeded(COLLECTOR, &signal),
                    Err(reason) => {
                        self.collector_outages.part_failed(COLLECTOR, &signal, format!("{signal}: {reason}"));
                    }
                }
            }
        }
    }
}

#[async_trait]
impl Service for OutsideServices {
    async fn run(self: Arc<Self>) {
        tokio::join!(self.watch_store(), self.watch_collector());
    }

    fn health_issues(&self) -> Vec<Finding> {
        let mut issues = self.store_outages.issues_of_node(self.node);
        issues.extend(self.collector_outages.issues_of_node(self.node));
        issues.extend(unusable_files().into_iter().map(|(name, reason)| {
            let what = format!("{name} can't be reloaded, so the previous contents stay in use: {reason}");
            let found =
                issue("credential-file-unusable", &name, what, "correct the file; no restart is needed");
            Finding { node: Some(self.node.0), ..found }
        }));
        issues
    }
}
