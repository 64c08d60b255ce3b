//! Identities: devices and modules. Each change is a compare-and-set by etag.

use fleetline_access::Principal;
use fleetline_devices::json::{device_of, module_of};
use fleetline_devices::{
    AuthKind, Condition, DeleteDevice, DeviceAnswer, DeviceKey, DeviceRow, DeviceSpec, DeviceView, List, Op,
    PutDevice, Request, normalize_scopes,
};
use fleetline_hub::devices::hub::answered;
use fleetline_hub::devices::identities::{auth_row, is_omitted};
use fleetline_hub::http::rest::RestError;
use fleetline_hub::provisioning::{HANDOVER_ANNOUNCEMENT, HANDOVER_PROBE};
use fleetline_iothub::errors::ErrorCode;
use fleetline_iothub::model::{Device, DeviceStatus, Module, format_etag, from_object, parse_etag};
use fleetline_types::cause::Cause;
use http::StatusCode;
use serde::Deserialize;

use super::identity_scan::Walk;
use super::{condition, new_key, of_identity};
use crate::authentication::confirm_device;
use crate::call::Call;
use crate::errors;
use crate::reply::{self, Answer};

/// Devices in a list: `top` is 1 to 1000, anything else means 1000; there are no pages.
const LIST_MAX: usize = 1000;

/// Modules that belong to the hub.
pub(crate) const SYSTEM_MODULES: [&str; 2] = ["$edgeAgent", "$edgeHub"];

/// GET `/devices`.
pub(super) async fn list(call: &Call) -> Answer {
    // An invalid or excessive value means the default.
    let top = call.query.number::<usize>("top").unwrap_or_default();
    let top = top.filter(|top| (1..=LIST_MAX).contains(top)).unwrap_or(LIST_MAX);
    let mut walk = Walk::default();
    let mut devices: Vec<Device> = Vec::new();
    while devices.len() <= top
        && let Some(views) = walk.next(call).await?
    {
        let rows = views.iter().filter(|view| !view.device.key.is_module());
        devices.extend(rows.map(device_of));
    }
    let cut = (devices.len() > top)
        .then(|| format!("it ends after {top} devices, and POST /devices/query lists all"));
    devices.truncate(top);
    let mut response = reply::json(&devices)?;
    reply::mark_incomplete(&mut response, cut);
    Ok(response)
}

/// GET `/devices/{id}/modules`.
pub(super) async fn list_modules(call: &Call) -> Answer {
    let key = &call.identity();
    super::view(call, key).await?;
    let modules = modules_of(call, &key.device).await?;
    confirm_device(call, key).await?;
    reply::json(&modules)
}

/// All modules of a device.
pub(super) async fn modules_of(call: &Call, device: &str) -> Result<Vec<Module>, RestError> {
    let partition = call.gateway().partition_of(device);
    let mut modules: Vec<Module> = Vec::new();
    let mut from = bytes::Bytes::new();
    loop {
        let list = List { from, limit: 100, device: device.to_owned() };
        let answer = answered(call.hub().ask(partition, Request::List(list)).await?)?;
        modules.extend(answer.views.iter().filter(|view| view.device.key.is_module()).map(module_of));
        from = answer.next;
        if from.is_empty() {
            return Ok(modules);
        }
    }
}

/// Reads a device or module.
pub(super) async fn get(call: &Call) -> Answer {
    let key = call.identity();
    if key.device == HANDOVER_PROBE {
        return Err(RestError::coded(ErrorCode::DeviceNotFound, HANDOVER_ANNOUNCEMENT)
            .with_cause(Cause::HandoversSupported));
    }
    let DeviceAnswer { views, moving, .. } = super::look_up(call, &key).await?;
    // Tools read an identity before they disable it, and would take a 404 for a deleted device.
    let found = views
        .into_iter()
        .next()
        .ok_or_else(|| moving.map_or_else(|| super::missing(&key), RestError::from))?;
    confirm_device(call, &DeviceKey::device(&key.device)).await?;
    one(&found)
}

/// A device or module as an answer, with its etag.
fn one(found: &DeviceView) -> Answer {
    let etag = format_etag(found.device.etag);
    if found.device.key.is_module() {
        reply::json_with_etag(&module_of(found), &etag)
    } else {
        reply::json_with_etag(&device_of(found), &etag)
    }
}

/// Creates an identity, or updates it if the request has `If-Match`. Only the device itself may set the keys of its system
/// modules.
pub(super) async fn put(call: &mut Call) -> Answer {
    let key = call.identity();
    if !matches!(call.principal, Principal::Device(_)) {
        check_changeable(&key)?;
    }
    let condition = condition(call, parse_etag)?.unwrap_or_else(Condition::absent);
    let body = call.service_body().await?;
    let given = if key.is_module() { module_put(call, &key, &body)? } else { device_put(call, &key, &body)? };
    let auth_version = confirm_device(call, &DeviceKey::device(&key.device)).await?;
    let put = PutDevice {
        key: key.clone(),
        condition,
        auth_version,
        new_primary_key: new_key(call),
        new_secondary_key: new_key(call),
        ..given
    };
    let partition = call.gateway().partition_of(&key.device);
    let is_compared = put.condition != Condition::absent() && call.hub().audit().is_on();
    let before = if is_compared { super::view(call, &key).await.ok() } else { None };
    let reply = call.hub().change(partition, Op::PutDevice(put)).await;
    let reply = reply.map_err(|error| of_identity(errors::for_device(error.into()), &key))?;
    let row: DeviceRow = reply.device.ok_or_else(|| RestError::internal("the leader gave no identity"))?;
    let before = before.map(|view| view.device.spec).filter(|_| !reply.created);
    call.audited_details().set(|| difference(before.as_ref(), &row.spec, reply.created));
    // A new identity has no session and no messages, but an existing identity may have both.
    let view = if reply.created {
        DeviceView { device: row, ..DeviceView::default() }
    } else {
        match super::view(call, &key).await {
            Ok(view) => DeviceView { device: row, ..view },
            // The change has succeeded, even if the identity was deleted since or cannot be read now.
            Err(_) => DeviceView { device: row, ..DeviceView::default() },
        }
    };
    one(&view)
}

/// The changes of an identity for the audit log, without its keys.
fn difference(before: Option<&DeviceSpec>, now: &DeviceSpec, is_created: bool) -> Vec<String> {
    let shown = |spec: &DeviceSpec| {
        let kind = AuthKind::try_from(spec.auth.kind).map(|kind| format!("{kind:?}")).unwrap_or_default();
        [
            ("status", if spec.disabled { "disabled" } else { "enabled" }.to_owned()),
            ("authentication", kind),
            ("iotEdge", spec.edge.to_string()),
            ("parentScopes", format!("{:?}", spec.parent_scopes)),
        ]
    };
    let Some(before) = before else {
        let fields = shown(now).into_iter().take(2).map(|(name, value)| format!("{name}: {value}"));
        return is_created.then(|| "created".to_owned()).into_iter().chain(fields).collect();
    };
    let fields = shown(before).into_iter().zip(shown(now)).filter(|(old, new)| old != new);
    let (old, new) = (&before.auth, &now.auth);
    let credentials = [
        ("primaryKey", old.primary_key != new.primary_key),
        ("secondaryKey", old.secondary_key != new.secondary_key),
        ("primaryThumbprint", old.primary_thumbprint != new.primary_thumbprint),
        ("secondaryThumbprint", old.secondary_thumbprint != new.secondary_thumbprint),
    ];
    (fields.map(|((name, old), (_, new))| format!("{name}: {old} -> {new}")))
        .chain(
            credentials
                .into_iter()
                .filter(|(_, differs)| *differs)
                .map(|(name, _)| format!("{name}: changed")),
        )
        .collect()
}

fn check_changeable(key: &DeviceKey) -> Result<(), RestError> {
    if SYSTEM_MODULES.contains(&key.module.as_str()) {
        let text = format!("module {} belongs to the hub", key.module);
        Err(RestError::coded(ErrorCode::SystemModuleModifyUnauthorizedAccess, text))
    } else {
        Ok(())
    }
}

fn check_id(what: &str, given: &str, path: &str) -> Result<(), RestError> {
    if given.is_empty() || given == path {
        Ok(())
    } else {
        Err(RestError::invalid(format!("{what} in the body differs from the path")))
    }
}

/// The status in a request's body. [`Device`] reads a missing status as `enabled`.
#[derive(Deserialize)]
struct GivenStatus {
    status: Option<DeviceStatus>,
}

/// The fields that the body sets, and those that it leaves unchanged.
fn device_put(call: &Call, key: &DeviceKey, body: &[u8]) -> Result<PutDevice, RestError> {
    let malformed = |error: serde_json::Error| errors::malformed("device", &error);
    let device: Device = from_object(body).map_err(malformed)?;
    let GivenStatus { status } = from_object::<GivenStatus>(body).map_err(malformed)?;
    check_id("deviceId", &device.device_id, &key.device)?;
    let edge = device.capabilities.iot_edge;
    let (device_scope, parent_scopes) =
        normalize_scopes(&key.device, edge, device.device_scope, device.parent_scopes);
    let spec = DeviceSpec {
        disabled: status == Some(DeviceStatus::Disabled),
        status_reason: device.status_reason.unwrap_or_default(),
        auth: auth_row(&device.authentication, || new_key(call))?,
        edge,
        device_scope,
        parent_scopes,
        ..DeviceSpec::default()
    };
    let keeps_auth = is_omitted(&device.authentication);
    Ok(PutDevice { spec, keeps_status: status.is_none(), keeps_auth, ..PutDevice::default() })
}

fn module_put(call: &Call, key: &DeviceKey, body: &[u8]) -> Result<PutDevice, RestError> {
    let module: Module = from_object(body).map_err(|error| errors::malformed("module", &error))?;
    check_id("deviceId", &module.device_id, &key.device)?;
    check_id("moduleId", &module.module_id, &key.module)?;
    let spec = DeviceSpec {
        auth: auth_row(&module.authentication, || new_key(call))?,
        managed_by: module.managed_by.unwrap_or_default(),
        ..DeviceSpec::default()
    };
    Ok(PutDevice { spec, keeps_auth: is_omitted(&module.authentication), ..PutDevice::default() })
}

/// Deletes an identity. Every SDK sends `If-Match`, and a missing header counts as `*`.
pub(super) async fn delete(call: &Call) -> Answer {
    let key = call.identity();
    check_changeable(&key)?;
    let condition = condition(call, parse_etag)?.unwrap_or_else(Condition::any);
    confirm_device(call, &DeviceKey::device(&key.device)).await?;
    let partition = call.gateway().partition_of(&key.device);
    call.hub().change(partition, Op::DeleteDevice(DeleteDevice { key, condition })).await?;
    Ok(reply::empty(StatusCode::NO_CONTENT))
}
