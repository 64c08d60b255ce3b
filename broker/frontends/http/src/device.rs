//! The Azure IoT Hub API for devices and modules.
//!
//! The partition's leader verifies the credential before the body is read. If the credential's version has changed by the time
//! a change is applied, the credential is verified again and the change is retried.

mod batch;
mod cloud_to_device;
mod system_properties;
mod telemetry;
mod uploads;

use fleetline_access::Action;
use fleetline_access::audit::Kind;
use fleetline_access::route::Route;
use fleetline_devices::{DeviceKey, DeviceReply, Op, Verified};
use fleetline_hub::devices::hub::AskError;
use fleetline_hub::http::rest::RestError;
use fleetline_iothub::errors::ErrorCode;

use crate::authentication;
use crate::call::{Call, Endpoint, Handler};
use crate::errors;
use crate::service::device_scopes;

/// How often a change is tried if the credential's version keeps changing.
const ATTEMPTS: usize = 3;

pub(crate) const ROUTES: &[Endpoint] = &[
    send_events("POST /devices/{device}/messages/events", "Send telemetry as a device"),
    send_events("POST /devices/{device}/modules/{module}/messages/events", "Send telemetry as a module"),
    receive("GET /devices/{device}/messages/devicebound", "Receive a cloud-to-device message as a device"),
    receive(
        "GET /devices/{device}/modules/{module}/messages/devicebound",
        "Receive a cloud-to-device message as a module",
    ),
    complete(
        "DELETE /devices/{device}/messages/devicebound/{lock}",
        "Complete or reject a message as a device",
    ),
    complete(
        "DELETE /devices/{device}/modules/{module}/messages/devicebound/{lock}",
        "Complete or reject a message as a module",
    ),
    abandon("POST /devices/{device}/messages/devicebound/{lock}/abandon", "Abandon a message as a device"),
    abandon(
        "POST /devices/{device}/modules/{module}/messages/devicebound/{lock}/abandon",
        "Abandon a message as a module",
    ),
    Endpoint(
        Route::new("POST /devices/{device}/files", Action::ConnectDevice, "Start a file upload"),
        |call| Box::pin(uploads::begin(call)),
    ),
    finish_upload("POST /devices/{device}/files/notifications", "Finish a file upload"),
    finish_upload(
        "POST /devices/{device}/files/notifications/{id}",
        "Finish a file upload, with its ID in the path",
    ),
];

/// The routes with which an IoT Edge gateway looks up its downstream devices.
pub(crate) const GATEWAY_ROUTES: &[Endpoint] = &[
    read_scope(
        "GET /devices/{device}/modules/{module}/devicesAndModulesInDeviceScope",
        "List a gateway's downstream devices",
        |call| Box::pin(device_scopes::list_own(call)),
    ),
    read_scope(
        "GET /devices/{device}/modules/{module}/deviceAndModuleInDeviceScope",
        "Get a gateway's downstream device",
        |call| Box::pin(device_scopes::get_own(call)),
    ),
    read_scope(
        "POST /devices/{device}/modules/{module}/devicesAndModulesInTargetDeviceScope",
        "List the downstream devices of a nested gateway",
        |call| Box::pin(device_scopes::list_nested(call)),
    ),
    read_scope(
        "POST /devices/{device}/modules/{module}/getDeviceAndModuleOnBehalfOf",
        "Get a downstream device of a nested gateway",
        |call| Box::pin(device_scopes::get_nested(call)),
    ),
];

// An operation with several paths, such as those for a device and for a module, is declared once.

const fn send_events(pattern: &'static str, summary: &'static str) -> Endpoint {
    Endpoint(Route::new(pattern, Action::ConnectDevice, summary), |call| Box::pin(telemetry::send(call)))
}

const fn receive(pattern: &'static str, summary: &'static str) -> Endpoint {
    Endpoint(Route::new(pattern, Action::ConnectDevice, summary), |call| {
        Box::pin(cloud_to_device::receive(call))
    })
}

const fn complete(pattern: &'static str, summary: &'static str) -> Endpoint {
    Endpoint(Route::new(pattern, Action::ConnectDevice, summary), |call| {
        Box::pin(cloud_to_device::complete(call))
    })
}

const fn abandon(pattern: &'static str, summary: &'static str) -> Endpoint {
    Endpoint(Route::new(pattern, Action::ConnectDevice, summary), |call| {
        Box::pin(cloud_to_device::abandon(call))
    })
}

const fn finish_upload(pattern: &'static str, summary: &'static str) -> Endpoint {
    Endpoint(Route::new(pattern, Action::ConnectDevice, summary), |call| Box::pin(uploads::finish(call)))
}

const fn read_scope(pattern: &'static str, summary: &'static str, handler: Handler) -> Endpoint {
    let route = Route::new(pattern, Action::ConnectDevice, summary);
    Endpoint(route.audited(Kind::Devices, "read keys of downstream devices"), handler)
}

/// Proposes the change that `op` builds for the credential's version. If that version is outdated, the credential is
/// verified again.
async fn change(
    call: &Call,
    key: &DeviceKey,
    mut verified: Verified,
    op: impl Fn(u64) -> Op,
) -> Result<DeviceReply, RestError> {
    let partition = call.gateway().partition_of(&key.device);
    call.gateway().connections.ask_of(&key.device).map_err(errors::limited)?;
    for _ in 1..ATTEMPTS {
        match call.hub().change(partition, op(verified.auth_version)).await {
            Err(AskError::Refused(error)) if error.code == ErrorCode::ServerBusy.number() => {
                verified = authentication::device(call, key).await?;
            }
            outcome => return Ok(outcome?),
        }
    }
    Ok(call.hub().change(partition, op(verified.auth_version)).await?)
}
