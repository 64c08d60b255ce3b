//! Checks what devices and an operator observe while nodes half work: whether the hub serves, and whether it tells the truth.
//!
//! `make chaos` records [`Observations`] beside its history. Each check is a pure function of them:
//!
//! - [`check_service`]: while a healthy, connected majority exists, a device at any ready node is served.
//! - [`check_health`]: `cluster health` names the cause of a lasting failure, and reports nothing after the repair.
//! - [`check_revocation`]: a credential is refused everywhere once the call that revoked it has returned.
//! - [`check_copies`]: the hub deletes no copy that it can't replace, unless the operator asked for that.
//! - [`check_leaders`]: leaders don't keep moving when all nodes are equally slow.
//!
//! Two more checks take the [`DeviceObservations`] of devices that stay connected:
//!
//! - [`check_reachable`]: a connection that is open is reachable, or the hub closes it.
//! - [`check_desired`]: a connected device that applies its patches has the hub's desired properties.
//!
//! Invariant: an observation takes time, and counts against the hub only if all of that time does. A slow observer can
//! therefore miss a violation, but can't invent one.
//!
//! Not here: records and their order, which the history checkers cover.

mod copies;
mod desired;
mod devices;
mod health;
mod leaders;
mod observations;
mod reachable;
mod revocation;
mod service;

use thiserror::Error;

pub use copies::check_copies;
pub use desired::check_desired;
pub use devices::{Connection, Desired, Device, DeviceObservations, MethodCall, NodeFault};
pub use health::check_health;
pub use leaders::check_leaders;
pub use observations::{
    Census, Credential, Fault, HealthReport, Login, Millis, Observations, Probe, Replica, Revocation,
};
pub use reachable::check_reachable;
pub use revocation::check_revocation;
pub use service::check_service;

/// Why a check doesn't pass.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Failure {
    /// A guarantee is broken.
    #[error("{0}")]
    Violated(String),
    /// Too little was observed to show anything.
    #[error("{0}")]
    Vacuous(String),
}

/// Formats a time for a message.
fn seconds(time: Millis) -> String {
    format!("{:.1} s", time as f64 / 1000.0)
}

/// The first of some violations of one rule, and the number of the others.
fn summarize(mut violations: impl Iterator<Item = String>) -> Option<String> {
    let first = violations.next()?;
    Some(match violations.count() {
        0 => first,
        others => format!("{first} (and {others} more)"),
    })
}
