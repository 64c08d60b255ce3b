//! The properties through which a rollout talks to a device.
//!
//! ```text
//! desired.update   { id, name, version, url, size, sha256, manifest }     the offer
//! reported.update  { id, state: "started" | "done" | "failed", error }    the device's report
//! ```

use data_encoding::BASE64URL_NOPAD;
use fleetline_devices::{DeviceView, search};
use fleetline_hub::stream::HubError;
use fleetline_query::Path;
use fleetline_twins::Section;
use fleetline_types::percent;
use fleetline_updates::plan::Condition;
use ring::hmac;
use serde_json::{Value, json};

use super::stored_forms::{Rollout, Update};

/// The name of the property, in both sections.
pub(super) const UPDATE: &str = "update";

/// A device's report about an update.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::EnumString)]
#[strum(ascii_case_insensitive)]
pub(super) enum Reported {
    Started,
    Done,
    Failed,
}

/// A device with its decoded properties.
pub(super) struct Twin<'a> {
    pub(super) view: &'a DeviceView,
    pub(super) desired: Section,
    pub(super) reported: Section,
}

impl<'a> Twin<'a> {
    pub(super) fn decode(view: &'a DeviceView) -> Result<Twin<'a>, HubError> {
        let decode = |bytes: &[u8]| {
            Section::decode(bytes).map_err(|error| {
                HubError::Internal(format!(
                    "the twin of {:?} can't be decoded: {error}",
                    view.device.key.device
                ))
            })
        };
        Ok(Twin { view, desired: decode(&view.twin.desired)?, reported: decode(&view.twin.reported)? })
    }

    pub(super) fn device(&self) -> &'a str {
        &self.view.device.key.device
    }

    /// The ID of the rollout whose offer the twin has.
    pub(super) fn offered_id(&self) -> Option<u32> {
        id_of(self.desired.document.get(UPDATE)?)
    }

    /// The device's report, with the ID of its rollout. An unknown state is no report.
    pub(super) fn report(&self) -> Option<(u32, Reported)> {
        let report = self.reported.document.get(UPDATE)?;
        let state = report["state"].as_str()?.parse::<Reported>().ok()?;
        Some((id_of(report)?, state))
    }

    /// The ID in the device's report, whatever its state is.
    pub(super) fn reported_id(&self) -> Option<u32> {
        id_of(self.reported.document.get(UPDATE)?)
    }

    /// The device's report about one offer.
    pub(super) fn report_for(&self, id: u32) -> Option<Reported> {
        self.report().filter(|(reported, _)| *reported == id).map(|(_, state)| state)
    }

    /// Whether the device is in the rollout's target and in an open stage.
    pub(super) fn is_reached_by(&self, rollout: &Rollout) -> Result<bool, HubError> {
        Ok(rollout.stage_includes(self.device()) && self.matches(&rollout.plan.target)?)
    }

    /// Whether the device's reports count for the rollout.
    pub(super) fn belongs_to(&self, rollout: &Rollout) -> Result<bool, HubError> {
        Ok(self.view.twin.assignment(rollout.number).is_some() || self.is_reached_by(rollout)?)
    }

    /// Whether an optional condition of a plan is absent or true.
    pub(super) fn meets(&self, condition: &Option<Condition>) -> Result<bool, HubError> {
        condition.as_ref().map_or(Ok(true), |condition| self.matches(condition))
    }

    /// Whether the device runs the rollout's update, by the condition `installed`. `None` if the plan has no such condition,
    /// or if the device states no version.
    pub(super) fn runs(&self, rollout: &Rollout) -> Result<Option<bool>, HubError> {
        let Some(condition) = &rollout.plan.installed else { return Ok(None) };
        let is_met = self.matches(condition)?;
        Ok((is_met || condition.filter().paths().into_iter().any(|path| self.states(path))).then_some(is_met))
    }

    /// Whether a path of the condition `installed` has a value that isn't empty.
    fn states(&self, path: &Path) -> bool {
        match &path.0[..] {
            [_properties, _reported, first, rest @ ..] => {
                let value =
                    rest.iter().fold(self.reported.document.get(first), |value, name| value?.get(name));
                value.is_some_and(|value| value != "")
            }
            [_model_id] => !self.view.twin.model_id.is_empty(),
            _ => true,
        }
    }

    fn matches(&self, condition: &Condition) -> Result<bool, HubError> {
        search::matches(condition.filter(), self.view).map_err(|error| HubError::Internal(error.to_string()))
    }

    /// The error that the device has reported for a rollout.
    pub(super) fn error_for(&self, rollout: &Rollout) -> Option<&Value> {
        self.report().filter(|(id, _)| rollout.has_id(*id))?;
        self.reported.document.get(UPDATE)?.get("error")
    }
}

/// Devices return the ID as a number or as a string.
fn id_of(update: &Value) -> Option<u32> {
    match &update["id"] {
        Value::String(text) => text.parse().ok(),
        number => number.as_u64()?.try_into().ok(),
    }
}

/// The value of `desired.update` for a device. As a patch, it replaces every field of an earlier offer.
pub(super) fn offer(rollout: &Rollout, id: u32, twin: &Twin<'_>) -> Value {
    let Update { name, version, size, sha256, manifest, .. } = &rollout.update;
    json!({
        "id": id, "name": name, "version": version, "url": url(rollout, id, twin), "size": size, "sha256": sha256,
        "manifest": manifest,
    })
}

/// Whether the twin's offer has the URL for this identity. An imported twin can have the URL of a deleted identity.
pub(super) fn has_own_url(rollout: &Rollout, id: u32, twin: &Twin<'_>) -> bool {
    let offered = twin.desired.document.get(UPDATE).and_then(|offer| offer["url"].as_str());
    offered == Some(url(rollout, id, twin).as_str())
}

/// The download URL. Its signature starts with the identity's generation, which changes when a device is created again.
fn url(rollout: &Rollout, id: u32, twin: &Twin<'_>) -> String {
    let (device, generation) = (twin.device(), &twin.view.device.generation);
    let mut url = format!("{}/updates/{id}/", rollout.origin);
    percent::encode_into(&mut url, device);
    let tag = hmac::sign(&url_key(rollout), format!("{generation}.{device}").as_bytes());
    format!("{url}?sig={generation}.{}", BASE64URL_NOPAD.encode(tag.as_ref()))
}

/// The generation of the identity that a URL was signed for, if the signature is valid for this device.
pub(super) fn signed_generation<'a>(rollout: &Rollout, device: &str, signature: &'a str) -> Option<&'a str> {
    let (generation, tag) = signature.split_once('.')?;
    let tag = BASE64URL_NOPAD.decode(tag.as_bytes()).ok()?;
    hmac::verify(&url_key(rollout), format!("{generation}.{device}").as_bytes(), &tag).ok()?;
    Some(generation)
}

fn url_key(rollout: &Rollout) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, rollout.secret.as_bytes())
}
