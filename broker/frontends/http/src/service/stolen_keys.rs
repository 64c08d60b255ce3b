//! Revokes a stolen key of a device or of a policy: both keys are replaced, and so are the credentials that the hub can
//! attribute to them.
//!
//! Connections, console sessions and upload URLs depend on the replaced keys, so they end by themselves. The response names
//! what the hub can't attribute. Repeating a request is safe, and completes a request that has failed.

use bytes::Bytes;
use fleetline_access::{Action, Principal};
use fleetline_devices::{AuthKind, AuthRow, Condition, DeviceKey, DeviceRow, Op, PutDevice};
use fleetline_hub::http::rest::RestError;
use fleetline_hub::provisioning::REGISTRATIONS_PREFIX;
use fleetline_iothub::errors::ErrorCode;
use fleetline_runtime::{Codec, Table};
use fleetline_settings::definitions::policies::POLICIES;
use http::StatusCode;
use serde_json::json;

use super::identities::modules_of;
use super::{new_key, settings, view};
use crate::call::Call;
use crate::reply::{self, Answer};
use crate::setting_change;

const REGISTRATIONS: Table<Bytes> = Table::new(REGISTRATIONS_PREFIX, Codec::RAW);
/// How often a compare-and-set is tried. The holder of the stolen key may be the other writer.
const ATTEMPTS_MAX: usize = 8;
const DISABLED_REASON: &str = "its key was stolen";

/// What the holder of a policy's key may have left behind, by the action that allows it.
const TRACES: &[(Action, &str)] = &[
    (
        Action::ReadSettings,
        "the key could read the keys of all policies and of SignalR, and the other secrets in settings: replace them",
    ),
    (
        Action::WriteSettings,
        "the key could create policies, CAs and routes: compare the settings with your own",
    ),
    (
        Action::WriteFunctions,
        "the key could deploy apps and read their keys: check the apps, and replace their keys",
    ),
    (
        Action::ReadDevices,
        "the key could read the keys of devices and modules: replace those that it has read",
    ),
    (
        Action::WriteDevices,
        "the key could create devices and set their keys: check the devices that it has written",
    ),
    (
        Action::ConnectDevice,
        "the key could act as devices: their modules may be foreign, and their upload URLs stay valid for up to an hour",
    ),
    (Action::WriteMqtt, "the key could create MQTT clients and set their passwords: check the clients"),
    (
        Action::ReadEnrollmentKeys,
        "the key could read the keys of enrollments: replace those that it has read",
    ),
    (Action::WriteEnrollments, "the key could create enrollments: check the enrollments"),
    (
        Action::WriteTwins,
        "the key could change twins, also through jobs and configurations, which keep running",
    ),
    (Action::SendToDevices, "the key could send cloud-to-device messages, which stay in the queues"),
];

/// `POST /hub/policies/{name}/revoke-keys`.
pub(super) async fn of_policy(call: &mut Call) -> Answer {
    let name = call.params.get("name").to_owned();
    for _ in 0..ATTEMPTS_MAX {
        call.hub().latest_settings().await?;
        settings::reload(call).await?;
        settings::require_policies(call)?;
        let Some(policy) = call.settings.policies.get(&name) else {
            return Err(RestError::coded(ErrorCode::GenericNotFound, format!("there is no policy {name}")));
        };
        let setting = POLICIES.untyped();
        let (mut value, key) = (call.settings.json(&setting), new_key(call));
        value[&name]["primaryKey"] = key.as_str().into();
        value[&name]["secondaryKey"] = new_key(call).into();
        let stored = setting_change::to_store(&**call.hub(), &call.settings, &setting, &value);
        match settings::store(
            call,
            &setting,
            stored.map_err(RestError::invalid)?,
            call.settings.version(&setting),
        )
        .await
        {
            Err(error) if error.status == StatusCode::PRECONDITION_FAILED => continue,
            stored => stored?,
        }
        let holder = Principal::of_policy(&name, policy);
        let traces = TRACES.iter().filter(|(action, _)| holder.may_for_own_devices(*action));
        let remaining: Vec<&str> = traces.map(|(_, text)| *text).collect();
        return reply::json(&json!({ "primaryKey": key, "remaining": remaining }));
    }
    Err(RestError::unavailable("other writers keep changing the policies"))
}

/// `POST /hub/devices/{device}/revoke-keys`.
///
/// A device can create modules, read their keys and change their credentials. So all its modules get new keys.
pub(super) async fn of_device(call: &Call) -> Answer {
    let key = call.identity();
    let id = key.device.as_str();
    let found = view(call, &key).await?.device;
    if found.spec.auth.kind != AuthKind::Sas as i32 {
        let text = "the device doesn't authenticate with a key: disable it, or replace its certificate";
        return Err(RestError::coded(ErrorCode::InvalidOperation, text));
    }
    let registration = id.to_ascii_lowercase();
    let partition = call.gateway().partition_of(&registration);
    let is_provisioned = REGISTRATIONS.get(&**call.hub(), partition, &registration).await?.value.is_some();
    let is_gateway = found.spec.edge;
    // The device comes first, so that its old key can't create a module after the modules were listed.
    let device = replace_keys(call, &key, is_gateway || is_provisioned).await?;
    let mut modules = Vec::new();
    for module in modules_of(call, id).await? {
        match replace_keys(call, &DeviceKey::module(id, &module.module_id), false).await {
            Ok(row) if row.spec.auth.kind == AuthKind::None as i32 => {}
            Ok(_) => modules.push(module.module_id),
            Err(error) if error.status == StatusCode::NOT_FOUND => {}
            Err(error) => return Err(error),
        }
    }
    call.audited_details().add(|| format!("modules with new keys: {}", modules.join(" ")));
    let mut remaining = Vec::new();
    if is_gateway {
        remaining.push(
            "the gateway is disabled now, because it could read the keys of its children: replace those keys, and then enable it",
        );
    }
    remaining.push(if is_provisioned {
        "the device is disabled now, because a registration would bring the stolen key back: give it an individual enrollment \
         with new keys, and then enable it"
    } else {
        "if an enrollment with another ID provisions the device, replace the enrollment's keys too"
    });
    remaining.push("the telemetry, reported properties and files that the key has sent stay");
    reply::json(&json!({
        "primaryKey": device.spec.auth.primary_key,
        "status": if device.spec.disabled { "disabled" } else { "enabled" },
        "modules": modules,
        "remaining": remaining,
    }))
}

/// Gives an identity two new keys in place of its credentials, unless it has none.
async fn replace_keys(call: &Call, key: &DeviceKey, disables: bool) -> Result<DeviceRow, RestError> {
    for _ in 0..ATTEMPTS_MAX {
        let found = view(call, key).await?.device;
        if found.spec.auth.kind == AuthKind::None as i32 {
            return Ok(found);
        }
        let mut spec = found.spec;
        spec.auth = AuthRow {
            kind: AuthKind::Sas as i32,
            primary_key: new_key(call),
            secondary_key: new_key(call),
            ..AuthRow::default()
        };
        if disables && !spec.disabled {
            (spec.disabled, spec.status_reason) = (true, DISABLED_REASON.to_owned());
        }
        let put = PutDevice {
            key: key.clone(),
            spec,
            condition: Condition::tag(found.etag),
            ..PutDevice::default()
        };
        let changed = call.hub().change(call.gateway().partition_of(&key.device), Op::PutDevice(put)).await;
        match changed.map_err(RestError::from) {
            Err(error) if error.status == StatusCode::PRECONDITION_FAILED => {}
            changed => {
                return changed?.device.ok_or_else(|| RestError::internal("the leader gave no identity"));
            }
        }
    }
    Err(RestError::unavailable(format!("other writers keep changing {}", key.text())))
}
