//! Twin updates. Services write tags and desired properties, and the device writes reported properties (P9).

use bytes::Bytes;
use fleetline_iothub::model::twin_etag;
use fleetline_state::{KeyKind, StateBatch, StateError};
use fleetline_twins::{Section, TwinError, add_removals, merge_tags, parse_patch, replace_tags};
use fleetline_types::{Feature, mutant};
use serde_json::{Map, Value, json};

use super::Applied;
use super::events::EventKind;
use crate::command::{DeviceReply, PatchReported, PatchTwin, Report};
use crate::effect::{Effect, Wake};
use crate::error::DeviceError;
use crate::etag_conditions::check_tag;
use crate::rows::{DesiredChange, DeviceKey, TwinRow};
use crate::state::{DeviceState, Fail, missing};

impl DeviceState {
    pub(super) fn patch_twin(&mut self, patch: &PatchTwin, out: &mut StateBatch) -> Applied {
        let key = &patch.key;
        self.existing(key)?;
        let old = self.twin(key)?.ok_or_else(|| missing(key))?;
        let version = check_tag("etag of the twin", &patch.condition, old.version, &self.lost)?;
        let twin = self.write_patch(patch, &old, TwinRow { version, ..old.clone() }, out)?;
        Ok(DeviceReply { twin: Some(twin), ..DeviceReply::default() })
    }

    /// Applies the patch to `twin` without checking its condition, and stores the result in place of `old`.
    pub(super) fn write_patch(
        &mut self,
        patch: &PatchTwin,
        old: &TwinRow,
        mut twin: TwinRow,
        out: &mut StateBatch,
    ) -> Result<TwinRow, Fail> {
        let key = &patch.key;
        if !patch.tags.is_empty() {
            twin.tags = self.tags_after(&twin.tags, &patch.tags, patch.replace)?;
        }
        let mut changes = Map::new();
        if !patch.desired.is_empty() {
            let mut section = section(&twin.desired)?;
            let replaced = (patch.replace && Feature::ExactTwins.is_enabled_at(self.level))
                .then(|| section.document.clone());
            self.change_desired(&mut section, &patch.desired, patch.replace)?;
            twin.desired = section.encode().into();
            let mut change = own_members(&patch.desired)?;
            changes.insert("properties".to_owned(), json!({ "desired": with_metadata(&change, &section) }));
            if let Some(replaced) = replaced {
                add_removals(&mut change, &replaced);
            }
            self.remember(&mut twin, section.version, change);
        }
        if !patch.tags.is_empty() {
            changes.insert("tags".to_owned(), Value::Object(object(&patch.tags)?));
        }
        twin.version += u64::from(!mutant("a change doesn't raise the twin's version"));
        changes.insert("version".to_owned(), twin.shown_version().into());
        let (operation, body) = if patch.replace {
            ("replaceTwin", twin_body(key, &twin)?)
        } else {
            ("updateTwin", Value::Object(changes))
        };
        self.put_twin(key, Some(old), Some(&twin), out)?;
        self.emit_about(key, &EventKind::twin(operation), &body, out);
        if let Some(session) =
            self.session(key)?.filter(|session| session.connected && !patch.desired.is_empty())
        {
            let place = session.place;
            let epoch = session.epoch;
            self.effects.push(Effect::Wake { place, key: key.clone(), epoch, wake: Wake::Desired });
        }
        Ok(twin)
    }

    pub(super) fn patch_reported(&mut self, patch: &PatchReported, out: &mut StateBatch) -> Applied {
        if let Err(fenced) = self.live_session(&patch.key, patch.epoch) {
            // The entry that opened the session may be lost.
            let stored = self.session(&patch.key)?.map_or(0, |session| session.epoch);
            if !self.lost.explain_change(stored, patch.epoch) {
                return Err(fenced);
            }
        }
        self.write_reported(&patch.key, &patch.patch, patch.if_version, out)
    }

    pub(super) fn report(&mut self, report: &Report, out: &mut StateBatch) -> Applied {
        if let Some(auth_version) = report.auth_version {
            self.authorize(&report.key, auth_version)?;
        }
        self.write_reported(&report.key, &report.patch, 0, out)
    }

    fn write_reported(
        &mut self,
        key: &DeviceKey,
        patch: &[u8],
        if_version: u64,
        out: &mut StateBatch,
    ) -> Applied {
        let old = self.twin(key)?.ok_or_else(|| missing(key))?;
        let mut section = section(&old.reported)?;
        if self.lost.explain_counter(section.version, if_version) {
            section.version = if_version;
        }
        if if_version != 0 && if_version != section.version {
            let current = section.version;
            let expected = if_version;
            return Err(DeviceError::Precondition { what: "reported version", current, expected }.into());
        }
        let limits = self.limits.reported;
        let change = parse_patch(patch, &limits).map_err(refused)?;
        section.merge(&change, self.now, &limits, false).map_err(refused)?;
        let reports = old.reports + u64::from(Feature::ExactTwins.is_enabled_at(self.level));
        let twin = TwinRow { reported: section.encode().into(), reports, ..old.clone() };
        let reported = with_metadata(&own_members(patch)?, &section);
        let body = json!({ "version": twin.shown_version(), "properties": { "reported": reported } });
        self.put_twin(key, Some(&old), Some(&twin), out)?;
        self.emit_about(key, &EventKind::twin("updateTwin"), &body, out);
        Ok(DeviceReply { number: section.version, ..DeviceReply::default() })
    }

    /// Keeps a change of the desired properties for gateways that miss it, up to the limits.
    fn remember(&self, twin: &mut TwinRow, version: u64, change: Map<String, Value>) {
        let patch = Value::Object(change).to_string().into_bytes().into();
        twin.recent.push(DesiredChange { version, patch });
        let bytes = |recent: &[DesiredChange]| recent.iter().map(|change| change.patch.len()).sum::<usize>();
        while twin.recent.len() > self.limits.desired_changes_kept
            || (twin.recent.len() > 1 && bytes(&twin.recent) > self.limits.desired_changes_bytes)
        {
            twin.recent.remove(0);
        }
    }

    pub(super) fn tags_after(
        &self,
        tags: &[u8],
        change: &Bytes,
        replace: bool,
    ) -> Result<Bytes, DeviceError> {
        if change.is_empty() {
            return Ok(Bytes::copy_from_slice(tags));
        }
        let limits = &self.limits.tags;
        let change = parse_patch(change, limits).map_err(refused)?;
        let mut tags = object(tags)?;
        if replace {
            replace_tags(&mut tags, &change, limits)
        } else {
            merge_tags(&mut tags, &change, limits)
        }
        .map_err(refused)?;
        Ok(Value::Object(tags).to_string().into_bytes().into())
    }

    pub(super) fn change_desired(
        &self,
        section: &mut Section,
        change: &[u8],
        replace: bool,
    ) -> Result<(), DeviceError> {
        let limits = &self.limits.desired;
        let change = parse_patch(change, limits).map_err(refused)?;
        if replace {
            section.replace(&change, self.now, limits, true)
        } else {
            section.merge(&change, self.now, limits, true)
        }
        .map_err(refused)
    }
}

/// Removes the fields that only the hub sets from a change. Services send back the whole section that they have read.
fn own_members(patch: &[u8]) -> Result<Map<String, Value>, DeviceError> {
    let mut patch = object(patch)?;
    patch.retain(|name, _| !name.starts_with('$'));
    Ok(patch)
}

/// A change with its resulting version and the metadata of the changed properties.
fn with_metadata(change: &Map<String, Value>, section: &Section) -> Value {
    let mut body = change.clone();
    body.insert("$metadata".to_owned(), metadata_of(change, section.metadata.to_json()));
    body.insert("$version".to_owned(), section.version.into());
    Value::Object(body)
}

fn metadata_of(change: &Map<String, Value>, metadata: Value) -> Value {
    let Value::Object(members) = metadata else {
        return metadata;
    };
    let touched = members.into_iter().filter_map(|(name, member)| match change.get(&name) {
        Some(Value::Object(below)) => Some((name, metadata_of(below, member))),
        Some(_) => Some((name, member)),
        None => name.starts_with('$').then_some((name, member)),
    });
    Value::Object(touched.collect())
}

/// A whole twin, as events carry it.
pub(super) fn twin_body(key: &DeviceKey, twin: &TwinRow) -> Result<Value, Fail> {
    let mut body = json!({
        "deviceId": key.device,
        "etag": twin_etag(twin.version),
        "version": twin.shown_version(),
        "tags": object(&twin.tags)?,
        "properties": {
            "desired": section(&twin.desired)?.service_json(),
            "reported": section(&twin.reported)?.service_json(),
        },
    });
    if let (Some(members), true) = (body.as_object_mut(), key.is_module()) {
        members.insert("moduleId".to_owned(), key.module.clone().into());
    }
    Ok(body)
}

fn object(text: &[u8]) -> Result<Map<String, Value>, DeviceError> {
    match serde_json::from_slice(text) {
        Ok(Value::Object(map)) => Ok(map),
        _ => Err(DeviceError::invalid("a JSON object was expected")),
    }
}

/// Decodes a section of a stored twin. A section in a later release's format stops the replica.
pub(super) fn section(stored: &[u8]) -> Result<Section, Fail> {
    Section::decode(stored).map_err(|error| {
        if error.is_newer_format() {
            StateError::Malformed { kind: KeyKind::Twin as u8, reason: error.to_string() }.into()
        } else {
            DeviceError::invalid(error.to_string()).into()
        }
    })
}

pub(super) fn refused(error: TwinError) -> DeviceError {
    DeviceError::Twin { code: error.code(), text: error.to_string() }
}
