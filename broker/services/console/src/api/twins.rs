//! Changes of desired properties.

use bytes::Bytes;
use fleetline_access::console_token::ConsoleSession;
use fleetline_access::{Action, Resource};
use fleetline_devices::{Condition, DeviceView, Op, PatchTwin};
use fleetline_hub::http::rest::{RestError, RestRequest};
use fleetline_twins::Section;
use fleetline_types::partition_of_key;
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;

use super::devices;
use crate::console::Console;
use crate::error;

/// The body of the request.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Change {
    /// A merge patch: null removes a property.
    desired: Box<RawValue>,
    /// The twin's version that the operator saw. The change is refused if the twin is newer.
    version: Option<u64>,
}

/// `PATCH devices/{id}/twin?module=`: merges into the desired properties, and answers with the twin.
pub(crate) async fn change(
    console: &Console,
    session: &ConsoleSession,
    call: &RestRequest,
) -> Result<Value, RestError> {
    let device = call.params.get("device");
    let key = devices::key(call, device)?;
    let change: Change = super::body(call)?;
    if !change.desired.get().trim_start().starts_with('{') {
        return Err(RestError::invalid("desired is not an object"));
    }
    let patch = PatchTwin {
        key,
        tags: Bytes::new(),
        desired: Bytes::copy_from_slice(change.desired.get().as_bytes()),
        replace: false,
        condition: change.version.map_or_else(Condition::any, Condition::tag),
    };
    let partition = partition_of_key(device.as_bytes(), console.devices.partitions());
    let reply = console.devices.change(partition, Op::PatchTwin(patch)).await?;
    let mut twin = reply.twin.ok_or_else(|| error::stored("twin", "the leader returned no twin"))?;
    if !call.principal.may(Action::ReadTwins, Resource::Device(device)) {
        let empty = Bytes::from(Section::new(0).encode());
        (twin.tags, twin.desired, twin.reported) = (Bytes::new(), empty.clone(), empty);
    }
    tracing::info!(policy = session.name(), device, "desired properties were changed in the console");
    devices::twin(&DeviceView { twin, ..DeviceView::default() })
}
