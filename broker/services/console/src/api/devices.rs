//! Devices: a list over all partitions, and one device with its twin. No answer contains a key.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use fleetline_access::{Action, Resource};
use fleetline_devices::{Ask, AuthKind, DeviceKey, DeviceRow, DeviceView, List, Request};
use fleetline_hub::devices::hub::answered;
use fleetline_hub::http::rest::{RestError, RestRequest};
use fleetline_iothub::names::check_module_id;
use fleetline_twins::Section;
use fleetline_types::{PartitionId, partition_of_key};
use serde_json::{Map, Value, json};

use super::concurrent;
use super::records::search_text;
use crate::console::Console;
use crate::error;
use crate::limits::{LIST_ASK, LIST_SCAN_MAX, MODULES_MAX, PAGE_DEFAULT, PAGE_MAX};

/// The prefix of a cursor of the device list. The rest is a row key in Base64.
const CURSOR_PREFIX: &str = "key.";
/// Rows that each partition is asked for beyond its expected share of a page.
const LIST_SPARE_ROWS: usize = 8;

fn cursor(key: &[u8]) -> String {
    format!("{CURSOR_PREFIX}{}", URL_SAFE_NO_PAD.encode(key))
}

/// The row key of a cursor. A forged cursor shows nothing more, because permissions are checked for each row.
fn parse_cursor(text: &str) -> Option<Bytes> {
    URL_SAFE_NO_PAD.decode(text.strip_prefix(CURSOR_PREFIX)?).ok().map(Bytes::from)
}

/// The lowest row key from `key` on that can belong to a device with one of these IDs or prefixes. No patterns mean all devices.
///
/// Anyone can decode a cursor, so a cursor must never be the key of a device that the caller may not see.
fn first_covered(patterns: &[String], key: Bytes) -> Option<Bytes> {
    if patterns.is_empty() {
        return Some(key);
    }
    let starts = patterns.iter().filter_map(|pattern| match pattern.strip_suffix('*') {
        Some(prefix) if key.starts_with(prefix.as_bytes()) => Some(&key[..]),
        prefix => Some(prefix.unwrap_or(pattern).as_bytes()).filter(|start| **start >= key[..]),
    });
    starts.min().map(Bytes::copy_from_slice)
}

/// `GET devices?q=&from=&limit=`: the devices whose id contains `q`, ignoring case, sorted by id.
///
/// `next` is the value of `from` for the next page. A page may be empty and still have a `next`.
pub(crate) async fn list(console: &Console, call: &RestRequest) -> Result<Value, RestError> {
    let limit = super::limit(call, PAGE_DEFAULT, PAGE_MAX)?;
    let search = search_text(call)?.to_lowercase();
    let invalid = || RestError::invalid("from must be the `next` value of an earlier answer");
    let from = call.query.form("from").filter(|text| !text.is_empty());
    let from = from.map(|text| parse_cursor(text).ok_or_else(invalid)).transpose()?.unwrap_or_default();
    let patterns = call.principal.devices(Action::ViewDevices);
    let mut next = first_covered(&patterns, from);
    let is_wanted = |view: &DeviceView| {
        let id = &view.device.key.device;
        !view.device.key.is_module()
            && call.principal.may(Action::ViewDevices, Resource::Device(id))
            && (search.is_empty() || id.to_lowercase().contains(&search))
    };
    let partitions = (console.devices.partitions() as usize).max(1);
    let expected = if search.is_empty() { 2 * limit / partitions + LIST_SPARE_ROWS } else { usize::MAX };
    let rows = expected.min(LIST_SCAN_MAX / partitions).clamp(1, LIST_ASK as usize);
    let mut devices = Vec::new();
    for _ in 0..(LIST_SCAN_MAX / (rows * partitions)).max(1) {
        let Some(from) = next.clone().filter(|_| devices.len() < limit) else { break };
        let merged = merge_partitions(console, from, rows as u32, &is_wanted).await?;
        devices.extend(merged.devices);
        next = merged.next.and_then(|key| first_covered(&patterns, key));
    }
    if let Some((first_left_out, _)) = devices.get(limit) {
        next = Some(Bytes::copy_from_slice(first_left_out));
    }
    let devices: Vec<Value> = devices.into_iter().take(limit).map(|(_, device)| device).collect();
    Ok(json!({ "devices": devices, "next": next.map(|key| cursor(&key)) }))
}

/// A range of row keys that is complete over all partitions.
struct Merged {
    /// The wanted devices with their row keys, sorted.
    devices: Vec<(Vec<u8>, Value)>,
    /// The first key after the range; `None` at the end of the registry.
    next: Option<Bytes>,
}

/// Reads `rows` identities from each partition. The range ends at the lowest key at which a partition has more.
async fn merge_partitions(
    console: &Console,
    from: Bytes,
    rows: u32,
    is_wanted: &(impl Fn(&DeviceView) -> bool + Sync),
) -> Result<Merged, RestError> {
    let partitions = (0..console.devices.partitions()).map(PartitionId).collect();
    let pages = concurrent::all(partitions, |partition| {
        let list = List { from: from.clone(), limit: rows, device: String::new() };
        async move {
            let answer = answered(console.devices.ask(partition, Request::List(list)).await?)?;
            let wanted = answer.views.iter().filter(|view| is_wanted(view));
            let devices = wanted.map(|view| (view.device.key.row_key(), summary(view))).collect();
            Ok::<_, RestError>(Merged { devices, next: Some(answer.next).filter(|key| !key.is_empty()) })
        }
    });
    let pages = pages.await.into_iter().collect::<Result<Vec<Merged>, _>>()?;
    let next = pages.iter().filter_map(|page| page.next.clone()).min();
    let mut devices: Vec<_> = pages.into_iter().flat_map(|page| page.devices).collect();
    devices.retain(|(key, _)| next.as_ref().is_none_or(|next| key[..] < next[..]));
    devices.sort_unstable_by(|(one, _), (other, _)| one.cmp(other));
    Ok(Merged { devices, next })
}

/// `GET devices/{id}?module=`: identity, twin if the policy may read it, modules.
pub(crate) async fn get(console: &Console, call: &RestRequest) -> Result<Value, RestError> {
    let (principal, device) = (&call.principal, call.params.get("device"));
    let key = key(call, device)?;
    let partition = partition_of_key(device.as_bytes(), console.devices.partitions());
    let ask = Ask { key: key.clone(), epoch: 0, after: 0, limit: 1 };
    let answer = answered(console.devices.ask(partition, Request::Get(ask)).await?)?;
    let view = answer.views.first().ok_or_else(|| error::not_found(&key.text()))?;
    let modules = modules(console, partition, device).await?;
    let twin = principal.may(Action::ReadTwins, Resource::Device(device)).then(|| twin(view)).transpose()?;
    Ok(json!({
        "identity": identity(view),
        "twin": twin,
        "modules": modules,
        "partition": partition.0,
        "may": {
            "change": principal.may(Action::WriteTwins, Resource::Device(device)),
            "telemetry": principal.may(Action::ReadEvents, Resource::Device(device)),
            "manage": principal.may(Action::WriteDevices, Resource::Device(device)),
            "call": principal.may(Action::InvokeMethods, Resource::Device(device)),
            "send": principal.may(Action::SendToDevices, Resource::Device(device)),
            "withdraw": principal.may(Action::PurgeQueues, Resource::Device(device)),
        },
    }))
}

/// The device, or the module that the query names.
pub(crate) fn key(call: &RestRequest, device: &str) -> Result<DeviceKey, RestError> {
    match call.query.form("module").filter(|module| !module.is_empty()) {
        None => Ok(DeviceKey::device(device)),
        Some(module) => match check_module_id(module) {
            Ok(()) => Ok(DeviceKey::module(device, module)),
            Err(error) => Err(RestError::invalid(error.to_string())),
        },
    }
}

async fn modules(console: &Console, partition: PartitionId, device: &str) -> Result<Vec<Value>, RestError> {
    let list = List { from: Bytes::new(), limit: MODULES_MAX, device: device.to_owned() };
    let answer = answered(console.devices.ask(partition, Request::List(list)).await?)?;
    let modules = answer.views.iter().filter(|view| view.device.key.is_module());
    Ok(modules.take(MODULES_MAX as usize).map(summary).collect())
}

/// A stored time in milliseconds, where 0 means never.
fn moment(ms: u64) -> Option<u64> {
    (ms > 0).then_some(ms)
}

fn auth_name(row: &DeviceRow) -> &'static str {
    match AuthKind::try_from(row.spec.auth.kind) {
        Ok(AuthKind::Sas) => "shared key",
        Ok(AuthKind::SelfSigned) => "certificate",
        Ok(AuthKind::CertificateAuthority) => "certificate authority",
        Ok(AuthKind::None) => "none",
        Err(_) => "unknown",
    }
}

/// The time of the device's last message or change of connection. A message's time is stored about once a minute.
fn last_activity(view: &DeviceView) -> Option<u64> {
    let session_ms = view.session.as_ref().map_or(0, |session| session.active_ms.max(session.changed_ms));
    moment(session_ms.max(view.last_message_ms))
}

/// A row of the device list.
fn summary(view: &DeviceView) -> Value {
    let row = &view.device;
    let session = view.session.as_ref();
    json!({
        "id": row.key.device,
        "module": row.key.module,
        "enabled": !row.spec.disabled,
        "connected": session.is_some_and(|session| session.connected),
        "connectionChanged": session.and_then(|session| moment(session.changed_ms)),
        "lastActivity": last_activity(view),
        "auth": auth_name(row),
        "model": view.twin.model_id,
        "edge": row.spec.edge,
    })
}

/// The identity for the device's page.
fn identity(view: &DeviceView) -> Value {
    let row = &view.device;
    let mut json = summary(view);
    if let Value::Object(fields) = &mut json {
        let more = json!({
            "statusReason": row.spec.status_reason,
            "statusChanged": moment(row.status_changed_ms),
            "created": moment(row.created_ms),
            "generation": row.generation,
            "etag": row.etag,
            "scope": row.scope(),
            "managedBy": row.spec.managed_by,
            "installedUpdate": view.twin.installed.as_ref().map(|update| format!("{} {}", update.name, update.version)),
            "hasImportedToken": !row.spec.update_token_hash.is_empty(),
            "commands": view.commands,
            "node": view.session.as_ref().filter(|session| session.connected).map(|session| session.place.node),
            "subscriptions": view.session.iter().flat_map(|session| &session.subscriptions)
                .map(|subscription| &subscription.filter).collect::<Vec<_>>(),
        });
        if let Value::Object(more) = more {
            fields.extend(more);
        }
    }
    json
}

/// A twin, with metadata.
pub(crate) fn twin(view: &DeviceView) -> Result<Value, RestError> {
    let twin = &view.twin;
    let section = |bytes: &[u8], what| Section::decode(bytes).map_err(|error| error::stored(what, error));
    let tags: Map<String, Value> = if twin.tags.is_empty() {
        Map::new()
    } else {
        serde_json::from_slice(&twin.tags).map_err(|error| error::stored("tags", error))?
    };
    Ok(json!({
        // The number of the ETag, which an edit sends back as its condition. Reports must not make an edit fail.
        "version": twin.version,
        "tags": tags,
        "desired": section(&twin.desired, "desired properties")?.service_json(),
        "reported": section(&twin.reported, "reported properties")?.service_json(),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursors_round_trip() {
        let key = DeviceKey::device("plane é").row_key();
        assert_eq!(parse_cursor(&cursor(&key)).unwrap(), key);
        for bad in ["", "7", "x.AA", "key.=", "AAAA"] {
            assert!(parse_cursor(bad).is_none(), "{bad}");
        }
    }
}
