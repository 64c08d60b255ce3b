//! The console of a node, and its mount on the HTTP listeners.

use std::net::IpAddr;
use std::sync::Arc;

use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::http::mount::HttpMount;
use fleetline_hub::http::rest::RestError;
use fleetline_hub::stream::Hub;
use fleetline_runtime::resources::Resources;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::api::status::{Counts, findings};
use crate::error;
use crate::limits::{CODES_MAX, SCANS_MAX};
use crate::live::{FeedScope, FunctionsView, Live, Meters, OtherFeeds};
use crate::live_feed::Feed;
use crate::reply::content_policy;
use crate::sign_in_throttle::Failures;

/// The dependencies of a console.
pub struct ConsoleParts {
    /// The broker: partitions and their records.
    pub hub: Arc<dyn Hub>,
    /// Devices, settings, the clock.
    pub devices: Arc<dyn DeviceHub>,
    /// Functions, when the node runs any.
    pub functions: Option<Arc<dyn FunctionsView>>,
    /// The SignalR hub of the live feed. Without it, the page polls.
    pub live: Option<Arc<dyn Live>>,
    /// The measurements of this node.
    pub meters: Option<Arc<dyn Meters>>,
    /// Which partitions the feed follows.
    pub scope: FeedScope,
    /// The feeds of other nodes; none when this one follows everything itself.
    pub others: Option<Arc<dyn OtherFeeds>>,
    /// Origins besides the page's own that it may connect to (`wss://live.example`).
    pub connect_sources: Vec<String>,
}

/// The web console and its API. Mount it on the HTTP listeners and spawn [`Console::run`].
pub struct Console {
    pub(crate) hub: Arc<dyn Hub>,
    pub(crate) devices: Arc<dyn DeviceHub>,
    pub(crate) functions: Option<Arc<dyn FunctionsView>>,
    pub(crate) live: Option<Arc<dyn Live>>,
    pub(crate) feed: Feed,
    meters: Option<Arc<dyn Meters>>,
    others: Option<Arc<dyn OtherFeeds>>,
    pub(crate) failures: Failures,
    /// Permits for concurrent OIDC sign-ins.
    pub(crate) codes: Semaphore,
    /// Permits for concurrent scans of records.
    scans: Semaphore,
    /// The cached device counts.
    pub(crate) counts: Mutex<Option<Counts>>,
    /// The Content-Security-Policy of all responses.
    pub(crate) policy: String,
}

impl Console {
    /// A console over these parts.
    pub fn new(parts: ConsoleParts) -> Arc<Console> {
        let ConsoleParts { hub, devices, functions, live, meters, scope, others, connect_sources } = parts;
        Arc::new(Console {
            feed: Feed::new(hub.clone(), devices.clone(), meters.clone(), scope),
            meters,
            others,
            policy: content_policy(&connect_sources),
            failures: Failures::default(),
            codes: Semaphore::new(CODES_MAX),
            scans: Semaphore::new(SCANS_MAX),
            counts: Mutex::default(),
            hub,
            devices,
            functions,
            live,
        })
    }

    /// Runs the live feed until it is dropped. Returns at once if the node has no SignalR hub for it.
    pub async fn run(self: Arc<Self>) {
        if let Some(live) = self.live.clone() {
            self.feed.run(live.as_ref()).await;
        }
    }

    /// Refuses an address with too many failed sign-ins, before its credentials are checked.
    pub(crate) fn may_try(&self, address: IpAddr) -> Result<(), RestError> {
        match self.failures.wait(address, self.devices.now_ms()) {
            Some(seconds) => Err(error::throttled(seconds)),
            None => Ok(()),
        }
    }

    /// Counts a failed sign-in.
    pub(crate) fn failed(&self, address: IpAddr) {
        self.failures.count(address, self.devices.now_ms());
        metrics::counter!("fleetline_http_login_refused_total", "reason" => "console").increment(1);
    }

    /// The last device positions that this node has published: `{"rows": […]}`, rows as in the feed.
    pub fn positions(&self) -> Value {
        self.feed.positions()
    }

    /// The last device positions of all nodes.
    pub(crate) async fn all_positions(&self) -> Value {
        let mut all = self.positions();
        let others = match &self.others {
            Some(others) => others.positions().await,
            None => Vec::new(),
        };
        if let Some(rows) = all["rows"].as_array_mut() {
            for other in others {
                rows.extend(other["rows"].as_array().into_iter().flatten().cloned());
            }
        }
        all
    }

    /// The state of this node: [`Meters::details`], with its `node` id and its health issues in `findings`.
    pub async fn node_report(&self) -> Value {
        let mut report = self.meters.as_ref().map(|meters| meters.details()).unwrap_or_default();
        report.insert("node".to_owned(), self.hub.metadata().node.0.into());
        report.insert("findings".to_owned(), findings(self).await);
        report.into()
    }

    /// The reports of all nodes that answer, sorted by node id, and the ids of the other nodes in `unavailable`.
    pub(crate) async fn all_node_reports(&self) -> Value {
        let mut reports = match &self.others {
            Some(others) => others.node_reports().await,
            None => Vec::new(),
        };
        reports.push(self.node_report().await);
        reports.sort_by_key(|report| report["node"].as_u64());
        let members: Vec<u64> = self.hub.metadata().nodes.iter().map(|info| info.node.0).collect();
        node_list(&reports, &members)
    }

    /// The permit for one scan of records.
    pub(crate) fn start_scan(&self) -> Result<SemaphorePermit<'_>, RestError> {
        self.scans.try_acquire().map_err(|_| error::busy("other record searches are running"))
    }
}

/// The answer to `GET nodes`: the reports, and the members of the cluster that have sent no report.
fn node_list(reports: &[Value], members: &[u64]) -> Value {
    let has_report = |node: u64| reports.iter().any(|report| report["node"] == node);
    let unavailable: Vec<u64> = members.iter().copied().filter(|node| !has_report(*node)).collect();
    json!({ "nodes": reports, "unavailable": unavailable })
}

#[async_trait::async_trait]
impl fleetline_runtime::Service for Console {
    async fn run(self: Arc<Self>) {
        Console::run(self).await;
    }

    fn resources(self: Arc<Self>) -> Vec<Arc<dyn Resources>> {
        vec![self]
    }

    fn http_routes(self: Arc<Self>) -> Option<Arc<dyn HttpMount>> {
        Some(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_without_a_report_are_listed() {
        let reports = [json!({ "node": 1 }), json!({ "node": 3 })];
        assert_eq!(node_list(&reports, &[1, 2, 3]), json!({ "nodes": reports, "unavailable": [2] }));
    }
}
