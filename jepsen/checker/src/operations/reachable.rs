//! Reachability: a connection that is open is reachable, or the hub closes it soon after it is able to.
//!
//! A service keeps calling a method of each device. The rule is broken if all calls fail on one open connection, up to a call
//! that begins the time limit after the first. The count starts again after a fault of the device's node or the caller's node.
//! Faults of other nodes excuse nothing, because a majority remains.

use super::{Connection, Device, DeviceObservations, Failure, MethodCall, Millis, seconds, summarize};

/// Checks that no connection stays open and unreachable for `limit`.
///
/// # Errors
/// The first such connection, and their number. Vacuous unless each device has answered a call.
pub fn check_reachable(observed: &DeviceObservations, limit: Millis) -> Result<(), Failure> {
    let violations = observed.devices.iter().flat_map(|device| {
        device.connections.iter().filter_map(move |connection| outage(observed, device, connection, limit))
    });
    if let Some(text) = summarize(violations) {
        return Err(Failure::Violated(text));
    }
    match observed.devices.iter().find(|device| device.calls.iter().all(|call| call.error.is_some())) {
        Some(device) => Err(Failure::Vacuous(format!("{} has answered no call", device.name))),
        None if observed.devices.is_empty() => Err(Failure::Vacuous("there are no devices".to_owned())),
        None => Ok(()),
    }
}

fn outage(
    observed: &DeviceObservations,
    device: &Device,
    connection: &Connection,
    limit: Millis,
) -> Option<String> {
    let mut first_failed: Option<&MethodCall> = None;
    for call in device.calls_during(connection) {
        let is_undisturbed_since = |first: &MethodCall| observed.is_undisturbed(device, first.from, call.to);
        let counts = call.error.is_some() && is_undisturbed_since(call);
        first_failed =
            counts.then(|| first_failed.filter(|first| is_undisturbed_since(first)).unwrap_or(call));
        if let Some(first) = first_failed.filter(|first| call.from - first.from >= limit) {
            return Some(format!(
                "{} stayed connected, but was unreachable from {} to {} ({}): {}",
                device.name,
                seconds(first.from),
                seconds(call.to),
                observed.describe_last_fault(call.to),
                call.error.as_deref().unwrap_or_default(),
            ));
        }
    }
    None
}
