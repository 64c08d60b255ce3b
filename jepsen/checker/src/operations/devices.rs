//! The observations of long-lived devices and their service. All times are on one monotonic clock.

use serde::Serialize;
use serde_json::{Map, Value};

use super::Millis;

/// The input of the checks of connected devices.
#[derive(Clone, Debug, Default, Serialize)]
pub struct DeviceObservations {
    /// The faults.
    pub faults: Vec<NodeFault>,
    /// The devices.
    pub devices: Vec<Device>,
}

/// A fault that may keep some nodes from serving their clients.
#[derive(Clone, Debug, Serialize)]
pub struct NodeFault {
    /// Its description in messages.
    pub name: String,
    /// The nodes that are frozen, or that are at an end of a cut link.
    pub nodes: Vec<usize>,
    /// A time before it began.
    pub from: Millis,
    /// When the cluster worked again. `Millis::MAX` until then.
    pub to: Millis,
}

/// A device that always connects to the same node.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Device {
    /// Its description in messages.
    pub name: String,
    /// The node that it connects to, and the node through which the service calls its methods.
    pub nodes: [usize; 2],
    /// Its connections, in order.
    pub connections: Vec<Connection>,
    /// The calls of its methods. They are in order, and don't overlap.
    pub calls: Vec<MethodCall>,
    /// The desired properties in each of the hub's answers to the service.
    pub desired: Vec<Desired>,
}

/// A connection that has subscribed to methods and patches, and has then read its twin.
#[derive(Clone, Debug, Serialize)]
pub struct Connection {
    /// The desired properties in that twin. The connection counts as open from their arrival on.
    pub twin: Desired,
    /// The patches, in the order of their arrival.
    pub patches: Vec<Desired>,
    /// When and why it ended. The device never ends it by itself.
    pub closed: Option<(Millis, String)>,
}

/// Desired properties, or a patch of them.
#[derive(Clone, Debug, Serialize)]
pub struct Desired {
    /// When they arrived.
    pub at: Millis,
    /// Their `$version`.
    pub version: u64,
    /// The properties, without `$version` and `$metadata`.
    pub properties: Map<String, Value>,
}

/// One call of a direct method.
#[derive(Clone, Debug, Serialize)]
pub struct MethodCall {
    /// When it began.
    pub from: Millis,
    /// When it ended.
    pub to: Millis,
    /// Why the caller didn't get the device's answer to this call. `None` if it did.
    pub error: Option<String>,
}

impl Desired {
    /// Reads the JSON that arrived at this time. Returns `None` unless it is an object with a `$version`.
    pub fn parse(at: Millis, json: &Value) -> Option<Desired> {
        let mut properties = json.as_object()?.clone();
        let version = properties.remove("$version")?.as_u64()?;
        properties.remove("$metadata");
        Some(Desired { at, version, properties })
    }
}

impl Connection {
    /// The newest version that the device had received by this time.
    pub(super) fn version_at(&self, time: Millis) -> u64 {
        newest_version(&self.patches, time).max(self.twin.version)
    }
}

impl Device {
    /// The calls that began and ended while this connection was open.
    pub(super) fn calls_during(&self, connection: &Connection) -> impl Iterator<Item = &MethodCall> {
        let opened = connection.twin.at;
        let closed = connection.closed.as_ref().map_or(Millis::MAX, |(at, _)| *at);
        self.calls.iter().filter(move |call| opened <= call.from && call.to < closed)
    }

    /// The newest version that the hub had shown to the service by this time.
    pub(super) fn version_at(&self, time: Millis) -> u64 {
        newest_version(&self.desired, time)
    }
}

fn newest_version(all: &[Desired], time: Millis) -> u64 {
    all.iter().filter(|desired| desired.at <= time).map(|desired| desired.version).max().unwrap_or_default()
}

impl DeviceObservations {
    /// Whether each device is connected, has answered a call that began after this time, and has the changes up to it.
    pub fn is_settled(&self, since: Millis) -> bool {
        self.devices.iter().all(|device| {
            device.connections.last().is_some_and(|last| {
                last.closed.is_none()
                    && last.version_at(Millis::MAX) >= device.version_at(since)
                    && device.calls_during(last).any(|call| call.from > since && call.error.is_none())
            })
        })
    }

    /// The faults that were in effect at some time in this period.
    pub(super) fn faults_during(&self, from: Millis, to: Millis) -> impl Iterator<Item = &NodeFault> {
        self.faults.iter().filter(move |fault| fault.from <= to && from <= fault.to)
    }

    /// Whether the nodes of this device and of its caller had no fault throughout this period.
    pub(super) fn is_undisturbed(&self, device: &Device, from: Millis, to: Millis) -> bool {
        self.faults_during(from, to).all(|fault| device.nodes.iter().all(|node| !fault.nodes.contains(node)))
    }

    /// Names the last fault that began before this time, for a message.
    pub(super) fn describe_last_fault(&self, time: Millis) -> String {
        let last = self.faults_during(0, time).max_by_key(|fault| fault.from);
        last.map_or_else(|| "before any fault".to_owned(), |fault| format!("last fault: {}", fault.name))
    }
}
