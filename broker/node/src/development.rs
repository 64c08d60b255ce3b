//! A development hub: its publicly known keys, and the rules that keep it apart from other hubs.
//!
//! The cluster id says whether a hub is for development. The id never changes, and backups contain it.
//!
//! Invariants:
//! 1. A data directory starts only in the mode that created it.
//! 2. A development hub has one node.
//!
//! `wiring/development_setup.rs` creates the hub's contents, and `wiring/development_http.rs` serves its CA certificate.

use std::path::Path;

use fleetline_config::NodeConfig;
use fleetline_native::HubError;

pub use fleetline_access::login::EMULATOR_KEY;

use crate::error::NodeError;

/// The key of the default policies, of [`DEVICE`] and of SignalR. It is valid Base64.
pub const KEY: &str = "FleetlineDevelopmentKeyNotForProduction0";
/// The device that every development hub has.
pub const DEVICE: &str = "device1";
/// The policy of Microsoft's Event Hubs emulator.
pub const EMULATOR_POLICY: &str = "RootManageSharedAccessKey";
/// The event hub in the emulator's default configuration.
pub const EMULATOR_EVENT_HUB: &str = "eh1";
/// The start of a development hub's cluster id.
pub(crate) const CLUSTER_PREFIX: &str = "development-";

/// Refuses a data directory that was created in the other mode. It changes nothing in the directory.
///
/// # Errors
/// The message names the command that can open the directory.
pub fn check_directory(config: &NodeConfig) -> Result<(), NodeError> {
    let reason = match stored_cluster(&config.data).map(|cluster| cluster.starts_with(CLUSTER_PREFIX)) {
        Some(true) if !config.development => {
            "it belongs to a development hub, whose keys are public. Start it with `fleetline dev`, or choose another \
             directory with --data"
        }
        Some(false) if config.development => {
            "it belongs to a production hub. Start it with `fleetline serve`, or choose another directory with --data"
        }
        _ => return Ok(()),
    };
    Err(NodeError::data(&config.data, reason))
}

/// `None` for a new directory, and for an unreadable identity, with which no node starts.
fn stored_cluster(data: &Path) -> Option<String> {
    let identity: serde_json::Value =
        serde_json::from_slice(&std::fs::read(data.join("node.json")).ok()?).ok()?;
    identity["cluster"].as_str().map(str::to_owned)
}

/// Refuses new members if this is the id of a development hub.
pub(crate) fn refuse_members(cluster: &str) -> Result<(), HubError> {
    if cluster.starts_with(CLUSTER_PREFIX) {
        let text = "no node can join a development hub: create a cluster with `fleetline serve`";
        return Err(HubError::Invalid(text.to_owned()));
    }
    Ok(())
}
