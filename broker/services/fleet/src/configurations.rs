//! Automatic device configurations and IoT Edge deployments: desired properties for all twins that match a condition.
//!
//! | Module | Job |
//! |---|---|
//! | `document` | the stored form of a configuration, and the checks of a request |
//! | `twin_changes` | what a twin should contain, as a pure function of the configurations and the twin |
//! | `partition` | a partition leader's work: a pass for each changed configuration, and the follower |
//! | `changed_devices` | the follower's reaction to a changed device |
//! | `housekeeping` | the catalog leader's work: finishing deletions, and finding refused configurations |
//! | `routes`, `counts` | the REST API and the metrics in its responses |
//!
//! Invariant: each twin records the configurations that target it as assignments, in the same log entry as their
//! properties. A configuration's content is kept until no twin has its assignment, so its properties can always be
//! removed.

mod changed_devices;
mod counts;
mod declared;
mod document;
mod housekeeping;
mod partition;
mod paths;
mod routes;
#[cfg(test)]
mod tests;
mod twin_changes;

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use fleetline_hub::http::mount::HttpMount;
use fleetline_runtime::Service;
use fleetline_runtime::health::Finding;
use fleetline_runtime::resources::Resources;
use parking_lot::Mutex;

use crate::catalog::{Catalog, Snapshot};
use crate::fleet::Fleet;
pub(crate) use changed_devices::DELAYED;
pub(crate) use document::CONFIGURATIONS;
use document::Configuration;
use twin_changes::Definitions;

/// The service of one node.
pub(crate) struct Configurations {
    fleet: Arc<Fleet>,
    catalog: Arc<Catalog<Configuration>>,
    /// The parsed form of the catalog, as of its last use.
    definitions: Mutex<Arc<Definitions>>,
    query_counts: counts::QueryCounts,
    /// The number of twins that each configuration doesn't fit into. Only the catalog's leader has entries.
    refused: Mutex<BTreeMap<String, u64>>,
}

impl Configurations {
    pub(crate) fn new(fleet: &Arc<Fleet>) -> Arc<Configurations> {
        Arc::new(Configurations {
            fleet: fleet.clone(),
            catalog: Catalog::new(fleet, "config", CONFIGURATIONS),
            definitions: Mutex::default(),
            query_counts: counts::QueryCounts::default(),
            refused: Mutex::default(),
        })
    }

    /// The configurations as this node knows them.
    fn definitions(&self) -> Arc<Definitions> {
        let mut definitions = self.definitions.lock();
        let snapshot = self.catalog.current();
        if definitions.sequence != snapshot.sequence {
            *definitions = Arc::new(Definitions::parse(snapshot.sequence, &snapshot.items));
        }
        definitions.clone()
    }
}

/// Whether a configuration exists that isn't deleted.
fn has_active(snapshot: &Snapshot<Configuration>) -> bool {
    snapshot.items.values().any(|configuration| !configuration.deleted)
}

#[async_trait]
impl Service for Configurations {
    async fn run(self: Arc<Self>) {
        // The tasks start again when the last configuration is deleted, or the first is created.
        let wanted = |snapshot: &Snapshot<Configuration>| {
            (!snapshot.items.is_empty()).then(|| ((), has_active(snapshot))).into_iter().collect()
        };
        let partitions = self.catalog.on_each_partition(wanted, |partition, term, (), is_active| {
            partition::lead(self.clone(), partition, term, *is_active)
        });
        tokio::join!(self.catalog.follow(), partitions, housekeeping::run(&self));
    }

    fn resources(self: Arc<Self>) -> Vec<Arc<dyn Resources>> {
        vec![self]
    }

    fn http_routes(self: Arc<Self>) -> Option<Arc<dyn HttpMount>> {
        Some(self)
    }

    fn health_issues(&self) -> Vec<Finding> {
        self.refused.lock().iter().map(|(id, twins)| housekeeping::refusal(id, *twins)).collect()
    }
}
