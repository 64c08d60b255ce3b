//! Changes to many devices: jobs, index builds, configurations and rollouts.
//!
//! ```text
//! REST ──► catalog (documents in one partition) ──► every node's copy ──► a pass in each partition that the node leads
//! ```
//!
//! Each feature is a module with its own [`Service`]. The features share these mechanisms:
//!
//! | Module | Mechanism |
//! |---|---|
//! | `catalog` | the definitions of one feature, stored in one partition and copied to every node |
//! | `partition_pass` | a walk through a partition's devices that changes each device exactly once |
//! | `device_changes` | a reader of a partition's events that reacts to the changes of single devices |
//!
//! Invariants:
//! 1. Apply never evaluates a condition. Leaders select devices and propose plain changes.
//! 2. Progress is stored in the same log entry as the changes. If two nodes propose the same step, the log refuses the second.
//! 3. Notifications between nodes may be lost. They only shorten a wait.
//!
//! Not here: what apply does with these changes (`broker/state/devices`), and how a query is executed (`broker/hub`).
#![deny(missing_docs)]

mod catalog;
mod configurations;
mod device_changes;
mod documents;
mod firmware;
mod fleet;
mod import_export;
mod indexes;
mod jobs;
mod partition_pass;
#[cfg(test)]
mod testkit;
mod time_slice;

use std::sync::Arc;

use fleetline_hub::cluster::Cluster;
use fleetline_runtime::Service;

pub use documents::DOCUMENTS;
pub use firmware::{FirmwareOptions, UpdateStorage};

/// Constructs the services of one node, in the order of precedence of their routes. Without `firmware`, the node serves
/// no updates and rollouts.
pub fn services(cluster: Arc<dyn Cluster>, firmware: Option<FirmwareOptions>) -> Vec<Arc<dyn Service>> {
    let fleet = fleet::Fleet::new(cluster);
    let mut services: Vec<Arc<dyn Service>> = vec![
        // `/jobs/v2/…` comes before the routes of import and export jobs.
        jobs::Jobs::new(&fleet),
        import_export::Transfer::new(&fleet),
        indexes::Indexes::new(&fleet),
        configurations::Configurations::new(&fleet),
    ];
    services.extend(firmware.into_iter().flat_map(|options| firmware::services(&fleet, options)));
    services
}
