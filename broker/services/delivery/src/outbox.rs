//! [`Outbox`], what the couriers of one owner share on one node. The commands and the console find it by the owner's name.

use std::sync::Arc;

use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::memory_pool::Account;
use tokio::sync::watch;

use crate::destination::Destination;
use crate::failure::Failure;
use crate::gate::Gate;
use crate::outlet::Outlet;
use crate::progress::Progress;

/// The counts of one owner on this node, and its pauses after failures.
pub struct Outbox {
    pub(crate) devices: Arc<dyn DeviceHub>,
    pub(crate) progress: Arc<Progress>,
    pub(crate) gate: Gate,
    /// Ends the waits of couriers, because the owner has changed or an operator has acted.
    pub(crate) wakeups: watch::Sender<()>,
}

impl Outbox {
    pub(crate) fn new(devices: Arc<dyn DeviceHub>, progress: Arc<Progress>, memory: &Account) -> Arc<Outbox> {
        Arc::new(Outbox { devices, progress, gate: Gate::new(memory), wakeups: watch::Sender::new(()) })
    }

    /// The owner's name in commands, documents and metrics.
    pub fn name(&self) -> &str {
        &self.progress.name
    }

    /// Wraps a destination, so that its deliveries are limited and counted for this owner.
    pub fn outlet(&self, destination: Arc<dyn Destination>) -> Arc<Outlet> {
        Arc::new(Outlet::new(destination, 0, self.progress.clone()))
    }

    /// Ends the pauses after earlier failures.
    pub fn retry_now(&self) {
        self.gate.open();
        self.wakeups.send_replace(());
    }

    /// Counts and logs a message that is lost, because it can't even become a dead letter.
    pub fn dropped(&self, sender: &str, reason: &str) {
        self.progress.dropped_because(sender, reason);
    }

    /// Shows in the status why the destination can't be reached, or that it can. The owner has its own health issue for that.
    pub fn set_unreachable(&self, failure: Option<&Failure>) {
        self.progress.set_unreachable(failure);
    }
}
