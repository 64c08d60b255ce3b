//! The Azure IoT Hub API for devices and modules.
//!
//! The partition's leader verifies the credential before the body is read. If the credential's version has changed by the time
//! a change is applied, the credential is verified again and the change is retried.

mod batch;
mod commands;
mod events;
mod system_properties;
mod uploads;

use fleetline_access::Action;
use fleetline_access::audit::Kind;
use fleetline_access::route::Route;
use fleetline_devices::{DeviceKey, DeviceReply, Op, Verified};
use fleetline_hub::devices::hub::AskError;
use fleetline_hub::http::rest::RestError;
use fleetline_iothub::errors::ErrorCode;

use crate::authentication;
use crate::call::{Call, Endpoint};
use crate::errors;
use crate::service::device_scopes;

/// How often a change is tried if the credential's version keeps changing.
const ATTEMPTS: usize = 3;

pub(crate) const ROUTES: &[Endpoint] = &[
    Endpoint(
        Route::new(
            "POST /devices/{device}/messages/events",
            Action::ConnectDevice,
            "Send telemetry as a device",
        ),
        |call| Box::pin(events::send(call)),
    ),
    Endpoint(
        Route::new(
            "POST /devices/{device}/modules/{module}/messages/events",
            Action::ConnectDevice,
            "Send telemetry as a module",
        ),
        |call| Box::pin(events::send(call)),
    ),
    Endpoint(
        Route::new(
            "GET /devices/{device}/messages/devicebound",
            Action::ConnectDevice,
            "Receive a cloud-to-device message as a device",
        ),
        |call| Box::pin(commands::receive(call)),
    ),
    Endpoint(
        Route::new(
            "GET /devices/{device}/modules/{module}/messages/devicebound",
            Action::ConnectDevice,
            "Receive a cloud-to-device message as a module",
        ),
        |call| Box::pin(commands::receive(call)),
    ),
    Endpoint(
        Route::new(
            "DELETE /devices/{device}/messages/devicebound/{lock}",
            Action::ConnectDevice,
            "Complete or reject a message as a device",
        ),
        |call| Box::pin(commands::complete(call)),
    ),
    Endpoint(
        Route::new(
            "DELETE /devices/{device}/modules/{module}/messages/devicebound/{lock}",
            Action::ConnectDevice,
            "Complete or reject a message as a module",
        ),
        |call| Box::pin(commands::complete(call)),
    ),
    Endpoint(
        Route::new(
            "POST /devices/{device}/messages/devicebound/{lock}/abandon",
            Action::ConnectDevice,
            "Abandon a message as a device",
        ),
        |call| Box::pin(commands::abandon(call)),
    ),
    Endpoint(
        Route::new(
            "POST /devices/{device}/modules/{module}/messages/devicebound/{lock}/abandon",
            Action::ConnectDevice,
            "Abandon a message as a module",
        ),
        |call| Box::pin(commands::abandon(call)),
    ),
    Endpoint(
        Route::new("POST /devices/{device}/files", Action::ConnectDevice, "Start a file upload"),
        |call| Box::pin(uploads::begin(call)),
    ),
    Endpoint(
        Route::new(
            "POST /devices/{device}/files/notifications",
            Action::ConnectDevice,
            "Finish a file upload",
        ),
        |call| Box::pin(uploads::finish(call)),
    ),
    Endpoint(
        Route::new(
            "POST /devices/{device}/files/notifications/{id}",
            Action::ConnectDevice,
            "Finish a file upload, with its ID in the path",
        ),
        |call| Box::pin(uploads::finish(call)),
    ),
];

/// The routes with which an IoT Edge gateway looks up its downstream devices.
pub(crate) const GATEWAY_ROUTES: &[Endpoint] = &[
    Endpoint(
        Route::new(
            "GET /devices/{device}/modules/{module}/devicesAndModulesInDeviceScope",
            Action::ConnectDevice,
            "List a gateway's downstream devices",
        )
        .audited(Kind::Devices, "read keys of downstream devices"),
        |call| Box::pin(device_scopes::list_own(call)),
    ),
    Endpoint(
        Route::new(
            "GET /devices/{device}/modules/{module}/deviceAndModuleInDeviceScope",
            Action::ConnectDevice,
            "Get a gateway's downstream device",
        )
        .audited(Kind::Devices, "read keys of downstream devices"),
        |call| Box::pin(device_scopes::get_own(call)),
    ),
    Endpoint(
        Route::new(
            "POST /devices/{device}/modules/{module}/devicesAndModulesInTargetDeviceScope",
            Action::ConnectDevice,
            "List the downstream devices of a nested gateway",
        )
        .audited(Kind::Devices, "read keys of downstream devices"),
        |call| Box::pin(device_scopes::list_nested(call)),
    ),
    Endpoint(
        Route::new(
            "POST /devices/{device}/modules/{module}/getDeviceAndModuleOnBehalfOf",
            Action::ConnectDevice,
            "Get a downstream device of a nested gateway",
        )
        .audited(Kind::Devices, "read keys of downstream devices"),
        |call| Box::pin(device_scopes::get_nested(call)),
    ),
];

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
