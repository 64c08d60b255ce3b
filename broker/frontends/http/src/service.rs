//! The Azure IoT Hub API for back-end services: the registry, twins, direct methods, cloud-to-device messages, feedback and
//! queries.

mod bulk;
mod cloud_to_device;
pub(super) mod device_scopes;
mod digital_twins;
mod feedback;
pub(super) mod hub;
mod identities;
mod identity_scan;
mod keys;
mod methods;
mod query;
mod settings;
mod statistics;
mod stolen_keys;
mod twins;
mod waiting_commands;

use fleetline_access::Action;
use fleetline_access::audit::Kind;
use fleetline_access::route::{Route, Scope};
use fleetline_devices::{Ask, Condition, DeviceAnswer, DeviceKey, DeviceView, Request, Settle};
use fleetline_hub::devices::hub::answered;
use fleetline_hub::http::rest::RestError;
use fleetline_iothub::errors::ErrorCode;
use fleetline_iothub::model::{IfMatch, parse_if_match};
use http::header;

pub(crate) use self::identities::SYSTEM_MODULES;
use crate::call::{Call, Endpoint};

pub(crate) const ROUTES: &[Endpoint] = &[
    Endpoint(
        Route::new("GET /devices", Action::ReadDevices, "List devices")
            .audited(Kind::Devices, "read keys of devices"),
        |call| Box::pin(identities::list(call)),
    ),
    Endpoint(
        Route::new("POST /devices", Action::ImportDevices, "Create, update or delete devices in bulk")
            .audited(Kind::Hub, "change devices"),
        |call| Box::pin(bulk::run(call)),
    ),
    Endpoint(
        Route::new("POST /devices/query", Action::QueryTwins, "Query twins").scope(Scope::AnyDevice),
        |call| Box::pin(query::run(call)),
    ),
    Endpoint(
        Route::new("POST /devices/keys/regenerate", Action::WriteDevices, "Replace the keys of devices")
            .audited(Kind::Hub, "replace keys of devices"),
        |call| Box::pin(keys::regenerate(call)),
    ),
    get_identity("GET /devices/{device}", Action::ReadDevices, "Get a device identity"),
    get_identity("GET /devices/{device}/modules/{module}", Action::ReadModules, "Get a module identity"),
    put_identity("PUT /devices/{device}", Action::WriteDevices, "Create or update a device"),
    put_identity("PUT /devices/{device}/modules/{module}", Action::WriteModules, "Create or update a module"),
    delete_identity("DELETE /devices/{device}", Action::DeleteDevices, "Delete a device"),
    delete_identity("DELETE /devices/{device}/modules/{module}", Action::DeleteModules, "Delete a module"),
    Endpoint(
        Route::new("GET /devices/{device}/modules", Action::ReadModules, "List a device's modules")
            .audited(Kind::Devices, "read keys of modules"),
        |call| Box::pin(identities::list_modules(call)),
    ),
    send_message("POST /devices/{device}/messages/devicebound", "Send a message to a device"),
    send_message(
        "POST /devices/{device}/modules/{module}/messages/devicebound",
        "Send a message to a module",
    ),
    purge_queue("DELETE /devices/{device}/commands", "Purge a device's message queue"),
    purge_queue("DELETE /devices/{device}/modules/{module}/commands", "Purge a module's message queue"),
    get_twin("GET /twins/{device}", "Get a device twin"),
    get_twin("GET /twins/{device}/modules/{module}", "Get a module twin"),
    update_twin("PATCH /twins/{device}", "Update a device twin"),
    update_twin("PATCH /twins/{device}/modules/{module}", "Update a module twin"),
    replace_twin("PUT /twins/{device}", "Replace a device twin"),
    replace_twin("PUT /twins/{device}/modules/{module}", "Replace a module twin"),
    invoke_method("POST /twins/{device}/methods", "Invoke a direct method on a device"),
    invoke_method("POST /twins/{device}/modules/{module}/methods", "Invoke a direct method on a module"),
    Endpoint(Route::new("GET /digitaltwins/{device}", Action::ReadTwins, "Get a digital twin"), |call| {
        Box::pin(digital_twins::get(call))
    }),
    Endpoint(
        Route::new("PATCH /digitaltwins/{device}", Action::WriteTwins, "Update a digital twin")
            .audited(Kind::Devices, "change twin"),
        |call| Box::pin(digital_twins::update(call)),
    ),
    invoke_command("POST /digitaltwins/{device}/commands/{command}", "Invoke a command of a digital twin"),
    invoke_command(
        "POST /digitaltwins/{device}/components/{component}/commands/{command}",
        "Invoke a command of a component",
    ),
    Endpoint(
        Route::new(
            "GET /messages/servicebound/feedback",
            Action::ReceiveFeedback,
            "Receive delivery feedback",
        ),
        |call| Box::pin(feedback::receive(call)),
    ),
    Endpoint(
        Route::new(
            "DELETE /messages/servicebound/feedback/{lock}",
            Action::ReceiveFeedback,
            "Complete delivery feedback",
        ),
        |call| Box::pin(feedback::settle(call, Settle::Complete)),
    ),
    Endpoint(
        Route::new(
            "POST /messages/servicebound/feedback/{lock}/abandon",
            Action::ReceiveFeedback,
            "Abandon delivery feedback",
        ),
        |call| Box::pin(feedback::settle(call, Settle::Abandon)),
    ),
    Endpoint(
        Route::new("GET /statistics/devices", Action::ReadRegistryStatistics, "Count registered devices"),
        |call| Box::pin(statistics::registry(call)),
    ),
    Endpoint(
        Route::new("GET /statistics/service", Action::ReadServiceStatistics, "Count connected devices"),
        |call| Box::pin(statistics::service(call)),
    ),
];

// An operation with several paths, such as those for a device and for a module, is declared once.

const fn get_identity(pattern: &'static str, action: Action, summary: &'static str) -> Endpoint {
    let route = Route::new(pattern, action, summary).audited(Kind::Devices, "read keys of device");
    Endpoint(route, |call| Box::pin(identities::get(call)))
}

const fn put_identity(pattern: &'static str, action: Action, summary: &'static str) -> Endpoint {
    let route = Route::new(pattern, action, summary).audited(Kind::Hub, "write device");
    Endpoint(route, |call| Box::pin(identities::put(call)))
}

const fn delete_identity(pattern: &'static str, action: Action, summary: &'static str) -> Endpoint {
    let route = Route::new(pattern, action, summary).audited(Kind::Hub, "delete device");
    Endpoint(route, |call| Box::pin(identities::delete(call)))
}

const fn send_message(pattern: &'static str, summary: &'static str) -> Endpoint {
    let route = Route::new(pattern, Action::SendToDevices, summary).audited(Kind::Devices, "send command");
    Endpoint(route, |call| Box::pin(cloud_to_device::send(call)))
}

const fn purge_queue(pattern: &'static str, summary: &'static str) -> Endpoint {
    let route = Route::new(pattern, Action::PurgeQueues, summary).audited(Kind::Devices, "purge commands");
    Endpoint(route, |call| Box::pin(cloud_to_device::purge(call)))
}

const fn get_twin(pattern: &'static str, summary: &'static str) -> Endpoint {
    Endpoint(Route::new(pattern, Action::ReadTwins, summary), |call| Box::pin(twins::get(call)))
}

const fn update_twin(pattern: &'static str, summary: &'static str) -> Endpoint {
    let route = Route::new(pattern, Action::WriteTwins, summary).audited(Kind::Devices, "change twin");
    Endpoint(route, |call| Box::pin(twins::change(call, false)))
}

const fn replace_twin(pattern: &'static str, summary: &'static str) -> Endpoint {
    let route = Route::new(pattern, Action::WriteTwins, summary).audited(Kind::Devices, "change twin");
    Endpoint(route, |call| Box::pin(twins::change(call, true)))
}

const fn invoke_method(pattern: &'static str, summary: &'static str) -> Endpoint {
    let route = Route::new(pattern, Action::InvokeMethods, summary).audited(Kind::Devices, "call method");
    Endpoint(route, |call| Box::pin(methods::invoke(call)))
}

const fn invoke_command(pattern: &'static str, summary: &'static str) -> Endpoint {
    let route = Route::new(pattern, Action::InvokeMethods, summary).audited(Kind::Devices, "call method");
    Endpoint(route, |call| Box::pin(digital_twins::invoke(call)))
}

/// Reads an identity with its twin and session from the partition's leader.
async fn view(call: &Call, key: &DeviceKey) -> Result<DeviceView, RestError> {
    look_up(call, key).await?.views.into_iter().next().ok_or_else(|| missing(key))
}

async fn look_up(call: &Call, key: &DeviceKey) -> Result<DeviceAnswer, RestError> {
    let ask = Ask { key: key.clone(), epoch: 0, after: 0, limit: 1 };
    let partition = call.gateway().partition_of(&key.device);
    Ok(answered(call.hub().ask(partition, Request::Get(ask)).await?)?)
}

fn missing(key: &DeviceKey) -> RestError {
    if key.is_module() {
        RestError::coded(ErrorCode::ModuleNotFound, format!("module {} is not registered", key.text()))
    } else {
        RestError::coded(ErrorCode::DeviceNotFound, format!("device {} is not registered", key.text()))
    }
}

/// The condition in the request's `If-Match`, or `None` without that header. A tag that `parse` rejects matches nothing.
fn condition(call: &Call, parse: impl Fn(&str) -> Option<u64>) -> Result<Option<Condition>, RestError> {
    let Some(value) = call.headers.get(header::IF_MATCH) else {
        return Ok(None);
    };
    match parse_if_match(value.to_str().unwrap_or_default()) {
        IfMatch::Any => Ok(Some(Condition::any())),
        IfMatch::Tag(tag) => Ok(Some(Condition::tag(parse(&tag).ok_or_else(outdated_etag)?))),
    }
}

fn outdated_etag() -> RestError {
    RestError::coded(ErrorCode::PreconditionFailed, "the etag of If-Match is not the current one")
}

/// Refines an error of a change of `key`. The registry has one code for all its limits. For a module, the limit is the number
/// of modules per device.
fn of_identity(error: RestError, key: &DeviceKey) -> RestError {
    match error.code() {
        ErrorCode::IotHubQuotaExceeded if key.is_module() => {
            RestError::coded(ErrorCode::TooManyModulesOnDevice, error.text)
        }
        _ => error,
    }
}

/// A new key: 32 random bytes in Base64.
fn new_key(call: &Call) -> String {
    fleetline_hub::devices::identities::new_key(&**call.hub())
}
