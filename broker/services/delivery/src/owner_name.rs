//! The names of owners, and which owners may set messages aside.
//!
//! An owner that another service runs is named `<kind>:<name>`. The name of an endpoint has no colon, so names never collide.

use fleetline_hub::devices::hub::DeviceHub;
use fleetline_types::Feature;

use crate::failure::Failure;

/// The kind of an owner and its name within that kind; `None` for an endpoint of routes.
pub(crate) fn split_name(owner: &str) -> Option<(&str, &str)> {
    owner.split_once(':')
}

/// Whether an owner may store waiting messages and dead letters. Release 0.3.0 knows only those of endpoints, and deletes others.
pub(crate) fn may_park(owner: &str, devices: &dyn DeviceHub) -> bool {
    split_name(owner).is_none() || devices.supports(Feature::WaitingSenders)
}

/// The failure of an output that is retried, because its owner [may not park](may_park) it.
pub(crate) fn needs_level(reason: &str) -> Failure {
    let level = Feature::WaitingSenders.level();
    Failure::endpoint(format!(
        "a message can't be set aside before feature level {level} (`fleetline cluster upgrade finish`): {reason}"
    ))
}
