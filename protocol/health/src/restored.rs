//! The health issue of a restored hub whose outbound activity is paused.

use crate::{Finding, State};

/// The hub was restored at the given time, and the operator hasn't allowed outbound activity yet.
pub fn outbound_paused(restored_at: &str) -> Finding {
    let what = format!(
        "outbound activity is paused since the restore at {restored_at}: MQTT bridges, routes to outside endpoints, \
         timer and stream functions, workflows, and SignalR upstreams don't run"
    );
    let todo = "if this hub replaces the original one, run `fleetline cluster resume`; a trial copy should stay paused";
    Finding::new("outbound-paused", State::Degraded, what, todo)
}
