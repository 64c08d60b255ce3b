//! Desired properties: a connected device that applies its patches has the hub's desired properties.
//!
//! The check applies each connection's patches to the twin that it has read, and skips those that aren't newer. It has three rules:
//!
//! - After each patch, the device has the properties that the hub has shown to the service for that version. A patch may skip
//!   versions. This rule has no time limit and no exception for faults.
//! - A device that answers a call has every change that was acknowledged the time limit before that call, unless its node or
//!   the caller's node had a fault meanwhile.
//! - The hub closes no connection without a fault. Otherwise it could meet the first two rules by closing, although most SDKs
//!   don't read the twin again by themselves.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use super::{Connection, Device, DeviceObservations, Failure, Millis, seconds, summarize};

/// Checks the desired properties of all connections. A change must arrive within `limit`.
///
/// # Errors
/// The first violation of each rule, and their number. Vacuous unless each device got a patch whose result could be compared.
pub fn check_desired(observed: &DeviceObservations, limit: Millis) -> Result<(), Failure> {
    let connections = || {
        let devices = observed.devices.iter();
        devices.flat_map(|device| device.connections.iter().map(move |connection| (device, connection)))
    };
    let violations = [
        summarize(connections().filter_map(|(device, connection)| difference(device, connection))),
        summarize(connections().filter_map(|(device, connection)| lag(observed, device, connection, limit))),
        summarize(
            connections()
                .filter_map(|(device, connection)| needless_close(observed, device, connection, limit)),
        ),
    ];
    let violations: Vec<String> = violations.into_iter().flatten().collect();
    if !violations.is_empty() {
        return Err(Failure::Violated(violations.join("; ")));
    }
    match observed.devices.iter().find(|device| !has_compared_patch(device)) {
        Some(device) => Err(Failure::Vacuous(format!("{} got no patch of a known version", device.name))),
        None if observed.devices.is_empty() => Err(Failure::Vacuous("there are no devices".to_owned())),
        None => Ok(()),
    }
}

fn has_compared_patch(device: &Device) -> bool {
    let is_known = |version: u64| device.desired.iter().any(|desired| desired.version == version);
    device.connections.iter().any(|connection| {
        connection
            .patches
            .iter()
            .any(|patch| patch.version > connection.twin.version && is_known(patch.version))
    })
}

fn difference(device: &Device, connection: &Connection) -> Option<String> {
    let at_hub: BTreeMap<_, _> =
        device.desired.iter().map(|desired| (desired.version, &desired.properties)).collect();
    let mut properties = Map::new();
    let mut version = None;
    for update in std::iter::once(&connection.twin).chain(&connection.patches) {
        if version >= Some(update.version) {
            continue;
        }
        version = Some(update.version);
        apply(&mut properties, &update.properties);
        if let Some(path) = at_hub.get(&update.version).and_then(|wanted| differing_path(&properties, wanted))
        {
            return Some(format!(
                "{} differs from the hub in `{path}` of version {}, at {}",
                device.name,
                update.version,
                seconds(update.at),
            ));
        }
    }
    None
}

/// Applies a JSON merge patch (RFC 7396). The hub's implementation isn't used, because it is under test.
fn apply(properties: &mut Map<String, Value>, patch: &Map<String, Value>) {
    for (name, value) in patch {
        match value {
            Value::Null => {
                properties.remove(name);
            }
            Value::Object(nested) => {
                let mut merged = properties.get(name).and_then(Value::as_object).cloned().unwrap_or_default();
                apply(&mut merged, nested);
                properties.insert(name.clone(), Value::Object(merged));
            }
            _ => {
                properties.insert(name.clone(), value.clone());
            }
        }
    }
}

/// The path of a property that only one side has, or that has different values.
fn differing_path(one: &Map<String, Value>, other: &Map<String, Value>) -> Option<String> {
    one.keys().chain(other.keys()).find_map(|name| match (one.get(name), other.get(name)) {
        (left, right) if left == right => None,
        (Some(Value::Object(left)), Some(Value::Object(right))) => {
            differing_path(left, right).map(|path| format!("{name}.{path}"))
        }
        _ => Some(name.clone()),
    })
}

/// Only answered calls count: an answer shows that the device was reading its connection, however slow the machine is.
fn lag(
    observed: &DeviceObservations,
    device: &Device,
    connection: &Connection,
    limit: Millis,
) -> Option<String> {
    device.calls_during(connection).filter(|call| call.error.is_none()).find_map(|call| {
        let due = call.from.checked_sub(limit).filter(|due| *due >= connection.twin.at)?;
        let (found, wanted) = (connection.version_at(call.to), device.version_at(due));
        (found < wanted && observed.is_undisturbed(device, due, call.to)).then(|| {
            format!(
                "{} still had version {found} at {}, but the hub had version {wanted} at {} ({})",
                device.name,
                seconds(call.to),
                seconds(due),
                observed.describe_last_fault(call.to),
            )
        })
    })
}

/// The hub has `limit` to close a connection after a fault of any node. The same time again allows for a slow observer.
fn needless_close(
    observed: &DeviceObservations,
    device: &Device,
    connection: &Connection,
    limit: Millis,
) -> Option<String> {
    let (at, why) = connection.closed.as_ref()?;
    let is_excused = observed.faults_during(at.saturating_sub(2 * limit), *at).next().is_some();
    (!is_excused)
        .then(|| format!("{} was disconnected at {} without a fault: {why}", device.name, seconds(*at)))
}
