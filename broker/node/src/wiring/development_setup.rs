//! Creates the contents of a development hub before it reports ready: keys, a device, and the emulator's event hub.
//!
//! Every step creates only what is missing, so it can be repeated and keeps the user's changes.

use std::collections::BTreeMap;
use std::time::Duration;

use fleetline_access::policy::{Policy, Right, default_policies};
use fleetline_cluster::ControlCommand;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::AskError;
use fleetline_hub::devices::identities;
use fleetline_hub::named_streams::{self, ChangeError, StreamRetention};
use fleetline_types::partition_of_key;
use serde_json::json;

use crate::control_group::Control;
use crate::development::{DEVICE, EMULATOR_EVENT_HUB, EMULATOR_KEY, EMULATOR_POLICY, KEY};
use crate::error::NodeError;

/// As in the emulator's default configuration.
const EMULATOR_PARTITIONS: u32 = 2;
/// How long one attempt waits for the leaders of the event hub.
const LEADERS_TIMEOUT: Duration = Duration::from_secs(10);

/// The policies of a new development hub.
pub(super) fn policies() -> BTreeMap<String, Policy> {
    let mut policies = default_policies(|| KEY.to_owned());
    let emulator = Policy {
        rights: vec![Right::ServiceConnect],
        primary_key: EMULATOR_KEY.to_owned(),
        secondary_key: KEY.to_owned(),
        devices: Vec::new(),
        actions: Vec::new(),
        streams: Vec::new(),
    };
    policies.insert(EMULATOR_POLICY.to_owned(), emulator);
    policies
}

/// Call this before the SignalR service starts, which would generate random keys.
pub(super) async fn create_signalr_keys(control: &Control) -> Result<(), NodeError> {
    let name = fleetline_realtime::SETTING.to_owned();
    if control.view().hub.contains_key(&name) {
        return Ok(());
    }
    let setting = json!({
        "accessKeys": { "primary": KEY, "secondary": KEY },
        "connectionSecret": format!("{:032x}", rand::random::<u128>()),
    });
    let command =
        ControlCommand::PutHubSetting { name, value: setting.to_string().into(), expected_version: 0 };
    match control.propose(&command).await {
        // The setting of an earlier start may not have been replayed yet.
        Ok(_) | Err(fleetline_native::HubError::Invalid(_)) => Ok(()),
        Err(error) => Err(NodeError::Stopped(format!("the SignalR keys can't be stored: {error}"))),
    }
}

/// Creates the device and the event hub. After an error, the caller tries again.
pub(super) async fn create_resources(cluster: &dyn Cluster) -> Result<(), String> {
    tokio::try_join!(create_device(cluster), create_event_hub(cluster)).map(drop)
}

async fn create_device(cluster: &dyn Cluster) -> Result<(), String> {
    let item = json!({ "id": DEVICE, "importMode": "create" }).to_string();
    let item = serde_json::from_str(&item).map_err(|error| error.to_string())?;
    let create = identities::operation(item, || KEY.to_owned()).map_err(|error| error.to_string())?;
    let devices = cluster.devices();
    match devices.change(partition_of_key(DEVICE.as_bytes(), devices.partitions()), create).await {
        // The registry refuses a device that exists.
        Ok(_) | Err(AskError::Refused(_)) => Ok(()),
        Err(error) => Err(error.to_string()),
    }
}

async fn create_event_hub(cluster: &dyn Cluster) -> Result<(), String> {
    let retention = StreamRetention::default();
    match named_streams::create(cluster, EMULATOR_EVENT_HUB, EMULATOR_PARTITIONS, retention).await {
        // The stream exists, or the user has given its name to another event hub.
        Ok(_) | Err(ChangeError::Stream(_)) => {}
        Err(error) => return Err(error.to_string()),
    }
    let Some(stream) = cluster.hub().streams().get(EMULATOR_EVENT_HUB).cloned() else { return Ok(()) };
    let is_ready = named_streams::wait_until_ready(cluster, &stream, LEADERS_TIMEOUT).await;
    is_ready.then_some(()).ok_or_else(|| format!("the event hub {EMULATOR_EVENT_HUB} has no leaders yet"))
}
