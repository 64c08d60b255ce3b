//! Twins, as services read and change them.

use bytes::Bytes;
use fleetline_access::{Action, Resource};
use fleetline_devices::{Condition, DeviceView, Op, PatchTwin, json};
use fleetline_hub::http::rest::RestError;
use fleetline_hub::viewer::Viewer;
use fleetline_iothub::model::{parse_twin_etag, twin_etag};
use fleetline_twins::Section;
use serde::Deserialize;
use serde_json::value::RawValue;

use super::condition;
use crate::call::Call;
use crate::reply::{self, Answer};

/// The parts that a change can contain. Other fields of a twin that a client sends back are ignored.
#[derive(Deserialize)]
struct Change {
    #[serde(default)]
    tags: Option<Box<RawValue>>,
    #[serde(default)]
    properties: Option<Properties>,
}

#[derive(Deserialize)]
struct Properties {
    #[serde(default)]
    desired: Option<Box<RawValue>>,
}

/// Reads a twin.
pub(super) async fn get(call: &Call) -> Answer {
    let key = &call.identity();
    answer(call, &super::view(call, key).await?)
}

fn answer(call: &Call, found: &DeviceView) -> Answer {
    let twin = json::twin(found).map_err(|error| RestError::internal(error.to_string()))?;
    reply::json_with_etag(
        &Viewer::of_device(&call.principal, call.params.get("device")).json(twin),
        &twin_etag(found.twin.version),
    )
}

/// The JSON text of a part. Null counts as absent.
fn text(part: Option<Box<RawValue>>) -> Bytes {
    let part = part.filter(|part| part.get() != "null");
    part.map(|part| Bytes::copy_from_slice(part.get().as_bytes())).unwrap_or_default()
}

/// PATCH merges, PUT replaces, in both cases only the parts that are given.
pub(super) async fn change(call: &mut Call, replace: bool) -> Answer {
    let key = call.identity();
    let condition = condition(call, parse_twin_etag)?.unwrap_or_else(Condition::any);
    let change: Change = call.service_object("twin").await?;
    let desired = change.properties.and_then(|properties| properties.desired);
    let tags = text(change.tags);
    let desired = text(desired);
    let parts = [("tags", &tags), ("desired properties", &desired)];
    for (name, _) in parts.iter().filter(|(_, part)| !part.is_empty()) {
        call.audited_details().add(|| format!("{name}: {}", if replace { "replaced" } else { "changed" }));
    }
    let patch = PatchTwin { key: key.clone(), tags, desired, replace, condition };
    let partition = call.gateway().partition_of(&key.device);
    let reply = call.hub().change(partition, Op::PatchTwin(patch)).await?;
    let mut twin = reply.twin.ok_or_else(|| RestError::internal("the leader gave no twin"))?;
    if !call.principal.may(Action::ReadTwins, Resource::Device(&key.device)) {
        let empty = Bytes::from(Section::new(0).encode());
        (twin.tags, twin.desired, twin.reported) = (Bytes::new(), empty.clone(), empty);
    }
    // The identity is read after the change, and the twin is the result of this change.
    let found = super::view(call, &key).await.map_err(|mut error| {
        error.text = format!("the change is stored, and the twin can't be read: {}", error.text);
        error
    })?;
    answer(call, &DeviceView { twin, ..found })
}
