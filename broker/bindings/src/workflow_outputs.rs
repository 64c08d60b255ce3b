//! The output bindings of functions, for the hub actions of workflows. `outputs.rs` lists their values.

use bytes::Bytes;
use fleetline_devices::Op;
use fleetline_hub::cluster::Cluster;
use fleetline_settings::definitions::cloud_to_device::CLOUD_TO_DEVICE;
use fleetline_settings::definitions::event_hubs::EVENT_HUBS;
use fleetline_types::PartitionId;

use crate::InvalidOutput;
use crate::delivery::RemoteOutputs;
use crate::hashes::number_of;
use crate::outputs::Reader;
use crate::placement::{Cause, event_hub};
use crate::records::ORIGIN_PREFIX;

/// An output binding.
#[derive(Clone, Copy, Debug)]
pub enum OutputBinding<'a> {
    /// `{"deviceId","moduleId"?,"tags"?,"properties":{"desired"}?,"replace"?}`.
    Twin,
    /// `{"deviceId","body"|"bodyBase64","properties"?,"ttlSeconds"?,…}`.
    Command,
    /// A body, or `{"bodyBase64","deviceId"?,"partitionKey"?,"properties"?,"contentType"?}`.
    Event {
        /// A named stream. Empty for the hub's own stream.
        stream: &'a str,
    },
    /// `{"topic","payload"|"payloadBase64","retain"?}`.
    Mqtt,
    /// `{"target","arguments","userId"?,"groupName"?,"connectionId"?}`, or a group action.
    SignalR {
        /// The SignalR hub.
        hub: &'a str,
    },
}

/// The step that has produced an output.
#[derive(Clone, Copy, Debug)]
pub struct OutputOrigin<'a> {
    /// `app/workflow`.
    pub workflow: &'a str,
    /// The same in every repetition of the step. Message IDs are derived from it.
    pub id: &'a str,
    /// The device partition in which the caller commits [`PlacedOutput::changes`], if any.
    pub own: Option<PartitionId>,
    /// The time, in milliseconds since 1970.
    pub now_ms: u64,
}

/// An output, divided by where it is applied.
#[derive(Clone, Debug)]
pub struct PlacedOutput {
    /// The changes of the caller's own partition.
    pub changes: Vec<Op>,
    /// Everything else.
    pub remote: RemoteOutputs,
}

/// Parses the JSON value of an output, which may be a list. This call does no I/O.
///
/// # Errors
/// When the value is invalid or too large, or its stream doesn't exist.
pub fn place_output(
    cluster: &dyn Cluster,
    binding: OutputBinding<'_>,
    json: Bytes,
    origin: OutputOrigin<'_>,
) -> Result<PlacedOutput, InvalidOutput> {
    let devices = cluster.devices();
    let settings = devices.settings();
    let hub = settings.host_name.split('.').next().unwrap_or_default();
    let mut named = None;
    let reader = match binding {
        OutputBinding::Twin => Reader::Twin { device: None },
        OutputBinding::Command => Reader::Command { device: None },
        OutputBinding::Event { stream } => {
            named = event_hub(stream, hub)
                .map(|name| (stream.trim(), cluster.hub().streams().get(&name).cloned()));
            Reader::EventHub { device: None, partition_key: None, hub: stream.to_owned() }
        }
        OutputBinding::Mqtt => Reader::Mqtt { topic: None, retain: false },
        OutputBinding::SignalR { hub } => Reader::SignalR { hub: hub.to_owned() },
    };
    let cause = Cause {
        partitions: devices.partitions(),
        key_hash: settings.get(&EVENT_HUBS).partition_key_hash,
        own: origin.own.filter(|own| own.0 < devices.partitions()),
        streams: named.as_slice(),
        spread: number_of(origin.id.as_bytes()) as u32,
        app: ORIGIN_PREFIX,
        function: origin.workflow,
        invocation: origin.id,
        device: None,
        hub,
        now_ms: origin.now_ms,
        ttl_seconds_max: settings.get(&CLOUD_TO_DEVICE).max_ttl_seconds,
    };
    let placed = cause.place(reader.read_json(json)?)?;
    Ok(PlacedOutput { changes: placed.own, remote: RemoteOutputs(placed.outside) })
}
