//! Digital twins: the IoT Plug and Play view of a device twin and of direct methods.
//!
//! Nothing is stored for them. `document` joins desired and reported properties, `json_patch` turns a JSON Patch into a patch
//! of desired properties, and a command is the direct method `component*command`.
//!
//! Not here: device models. The hub doesn't resolve them, so it checks no name or value against a model.

mod document;
mod json_patch;

use bytes::Bytes;
use fleetline_devices::{Condition, DeviceKey, Op, PatchTwin, TwinRow};
use fleetline_hub::devices::methods::Invocation;
use fleetline_hub::http::rest::RestError;
use fleetline_hub::viewer::Viewer;
use fleetline_iothub::errors::ErrorCode;
use fleetline_iothub::limits::METHOD_RESPONSE_SECS_DEFAULT;
use fleetline_iothub::model::{CloudToDeviceMethod, parse_twin_etag, twin_etag};
use fleetline_twins::Section;
use http::{StatusCode, header};
use serde_json::Value;

use crate::call::Call;
use crate::errors;
use crate::reply::{self, Answer};
use json_patch::Operation;

/// The member that marks an object in a device twin as a component, and its value.
const COMPONENT_MARKER: (&str, &str) = ("__t", "c");
/// How often an update without `If-Match` starts again because another writer has changed the twin.
const UPDATE_ATTEMPTS: u32 = 32;

fn is_component(value: &Value) -> bool {
    value.get(COMPONENT_MARKER.0).is_some_and(|marker| marker == COMPONENT_MARKER.1)
}

/// The desired and the reported properties.
fn sections(twin: &TwinRow) -> Result<(Section, Section), RestError> {
    let decode = |bytes: &[u8]| {
        Section::decode(bytes)
            .map_err(|error| RestError::internal(format!("the stored twin can't be read: {error}")))
    };
    Ok((decode(&twin.desired)?, decode(&twin.reported)?))
}

/// GET `/digitaltwins/{id}`.
pub(super) async fn get(call: &Call) -> Answer {
    let key = call.identity();
    let twin = super::view(call, &key).await?.twin;
    let (desired, reported) = sections(&twin)?;
    let document = document::build(&key.device, &twin.model_id, &desired, &reported);
    reply::json_with_etag(
        &Viewer::of_device(&call.principal, call.params.get("device")).json(document),
        &twin_etag(twin.version),
    )
}

/// PATCH `/digitaltwins/{id}`.
pub(super) async fn update(call: &mut Call) -> Answer {
    let key = call.identity();
    let condition = super::condition(call, parse_twin_etag)?;
    let expected =
        condition.filter(|condition| condition.kind == Condition::TAG).map(|condition| condition.tag);
    let operations = json_patch::parse(&call.service_body().await?)?;
    for _ in 0..UPDATE_ATTEMPTS {
        let version = match try_update(call, &key, &operations, expected).await {
            Err(error) if error.code() == ErrorCode::PreconditionFailed && expected.is_none() => continue,
            outcome => outcome?,
        };
        let mut response = reply::empty(StatusCode::ACCEPTED);
        reply::put_etag(&mut response, &twin_etag(version));
        reply::put(
            &mut response,
            header::LOCATION.as_str(),
            &format!("{}://{}{}", call.scheme, call.host(), call.path()),
        );
        return Ok(response);
    }
    Err(RestError::unavailable("other writers keep changing the twin"))
}

/// Returns the twin's new version. The patch depends on the twin that was read, so it is conditional on that twin's version.
async fn try_update(
    call: &Call,
    key: &DeviceKey,
    operations: &[Operation],
    expected: Option<u64>,
) -> Result<u64, RestError> {
    let twin = super::view(call, key).await?.twin;
    if expected.is_some_and(|expected| expected != twin.version) {
        return Err(super::outdated_etag());
    }
    let (desired, reported) = sections(&twin)?;
    let patch = json_patch::desired_patch(operations, &desired.document, &reported.document)?;
    if patch.is_empty() {
        return Ok(twin.version);
    }
    let patch = PatchTwin {
        key: key.clone(),
        tags: Bytes::new(),
        desired: Value::Object(patch).to_string().into(),
        replace: false,
        condition: Condition::tag(twin.version),
    };
    let reply = call.hub().change(call.gateway().partition_of(&key.device), Op::PatchTwin(patch)).await?;
    reply.twin.map(|twin| twin.version).ok_or_else(|| RestError::internal("the leader gave no twin"))
}

/// POST `/digitaltwins/{id}/commands/{command}`, also below `components/{component}`.
pub(super) async fn invoke(call: &mut Call) -> Answer {
    let body = call.service_body().await?;
    let payload = (!body.is_empty()).then(|| serde_json::from_slice(&body)).transpose();
    let command = call.params.get("command");
    let method = CloudToDeviceMethod {
        method_name: match call.params.find("component") {
            Some(component) => format!("{component}*{command}"),
            None => command.to_owned(),
        },
        payload: payload.map_err(|error| errors::malformed("payload", &error))?,
        response_timeout_in_seconds: seconds(call, "responseTimeoutInSeconds", METHOD_RESPONSE_SECS_DEFAULT)?,
        connect_timeout_in_seconds: seconds(call, "connectTimeoutInSeconds", 0)?,
    };
    call.audited_details().add(|| format!("method {:.256}", method.method_name));
    let result = Invocation::new(&method)?.invoke(&**call.hub(), &call.identity()).await?;
    let mut response = reply::json(&result.payload)?;
    reply::put(&mut response, "x-ms-command-statuscode", &result.status.to_string());
    Ok(response)
}

fn seconds(call: &Call, name: &str, default: u32) -> Result<u32, RestError> {
    Ok(call.query.number(name)?.unwrap_or(default))
}
