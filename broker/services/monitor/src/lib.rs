//! The health of devices: their activity, their history and their alarms. All of it is derived from the partitions' logs.
//!
//! ```text
//! log, registry ──► monitor ──► evaluator, activity ──► one guarded entry: head, incidents, events, activity times
//!                      ▲
//! REST, workflows ──► calls
//! ```
//!
//! Invariant: each incident has exactly one alarm and one event for each change, also across failovers and lost answers.
//!
//! Not here: the form of alarm events (`broker/hub`), and the memory of refused logins and disconnects (`broker/runtime`).
#![deny(missing_docs)]

mod alarm;
mod alarm_filter;
mod api;
mod calls;
mod clock_speed;
mod condition;
mod documents;
mod evaluator;
mod first_read;
mod last_activity;
mod monitor;
mod mutes;
mod observation;
mod rules;
mod service;
mod sources;
#[cfg(test)]
mod tests;
mod timeline;
mod topics;

use std::sync::Arc;

use fleetline_hub::cluster::Cluster;
use fleetline_runtime::Service;

pub use calls::{NewAlarm, Raised, note_notification, raise};
pub use documents::DOCUMENTS;
pub use first_read::START_SETTING;
pub use fleetline_settings::definitions::alarm_rules::Severity;
pub use mutes::MUTES_SETTING;

/// Constructs the services of one node.
pub fn services(cluster: Arc<dyn Cluster>) -> Vec<Arc<dyn Service>> {
    vec![service::Monitors::new(cluster.clone()), api::Api::new(cluster)]
}
