//! Firmware updates: their files, staged rollouts, and hawkBit's device API.
//!
//! ```text
//! updates ──► files, copies          an upload is stored on two nodes, and then enters the catalog
//! rollouts ──► catalog ─┬► coordinator    on the catalog's leader: counts, stops, opens the next stage
//!                       └► partition      on each partition's leader: offers, withdraws, evaluates
//! device ◄── desired.update ── twin ◄── reported.update ── device       directly, or through `hawkbit`
//!        ◄── downloads
//! ```
//!
//! A device's progress is an assignment in its twin, and a rollout's progress is the count of these assignments. There is
//! no list of devices. The verdict of a deleted device remains in the counts.
//!
//! Invariants:
//! 1. Only a step of a pass makes a new offer. So no offer is made after a stop or a pause has been confirmed. Any task
//!    may restore the offer of a device that has started, because such a device keeps its offer after a stop.
//! 2. A rollout of an earlier era makes no offer until an operator resumes it, and reaches no verdict until it is resumed
//!    or stopped.
//!
//! Not here: the formats of manifests, plans and tokens (`protocol/updates`).

mod assignments;
mod context;
mod copies;
mod downloads;
mod files;
mod hawkbit;
mod installed_version;
mod partition;
mod rollout_stages;
mod rollouts;
mod stop_conditions;
pub(crate) mod stored_forms;
#[cfg(test)]
mod tests;
mod tokens;
mod twin;
mod updates;

use std::sync::Arc;

use fleetline_runtime::Service;

pub(crate) use self::assignments::offer_property;
use self::context::Context;
pub use self::context::FirmwareOptions;
pub use self::files::UpdateStorage;
use crate::fleet::Fleet;

/// The services for firmware updates on one node.
pub(crate) fn services(fleet: &Arc<Fleet>, options: FirmwareOptions) -> Vec<Arc<dyn Service>> {
    services_of(&Context::new(fleet, options))
}

fn services_of(context: &Arc<Context>) -> Vec<Arc<dyn Service>> {
    vec![
        Arc::new(updates::Updates::new(context.clone())),
        Arc::new(rollouts::Rollouts { context: context.clone() }),
        Arc::new(downloads::Downloads(context.clone())),
        Arc::new(tokens::Tokens(context.fleet.clone())),
        Arc::new(hawkbit::Ddi::new(context.clone())),
    ]
}
