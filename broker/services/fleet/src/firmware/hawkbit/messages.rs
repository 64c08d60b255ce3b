//! Translates between hawkBit's JSON messages and the twin.
//!
//! Besides `reported.update`, hawkBit clients use `reported.attributes` and `reported.installedBase`. Two flags in
//! `reported.update` record what a client still has to be asked for, or has answered.

use std::collections::BTreeMap;

use fleetline_hub::http::rest::RestError;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use crate::firmware::stored_forms::{Rollout, Update};
use crate::firmware::twin::{Reported, Twin, UPDATE};

const ATTRIBUTES: &str = "attributes";
const INSTALLED_BASE: &str = "installedBase";
/// After this time without a report, an updated client is asked for its attributes again. It may have been reset.
const ATTRIBUTES_AGE_MAX_MS: u64 = 24 * 3_600_000;
/// The update has ended, and the device has not sent its attributes since.
const ATTRIBUTES_DUE: &str = "attributesDue";
/// The device has refused to cancel the update.
const CANCEL_REFUSED: &str = "cancelRefused";
/// How long a cancellation is shown. RAUC doesn't answer a cancellation that comes after the installation.
const CANCEL_SHOWN_MS: u64 = 30 * 60_000;
/// The characters of a failure's details that are kept.
const ERROR_CHARS_MAX: usize = 500;

/// The description of a deployment: one chunk with one file, which is all that RAUC and Zephyr take.
pub(super) fn deployment(rollout: &Rollout, id: u32, base_url: &str) -> Value {
    let Update { name, version, file_name, size, sha256, sha1, md5, .. } = &rollout.update;
    let link = json!({ "href": format!("{base_url}/softwaremodules/{id}/artifacts/{file_name}") });
    let artifact = json!({
        "filename": file_name,
        "size": size,
        "hashes": { "sha1": sha1, "md5": md5, "sha256": sha256 },
        // Every client knows `download-http`, and follows it to an HTTPS address too.
        "_links": { "download-http": link },
    });
    let chunk = json!({ "part": "bApp", "name": name, "version": version, "artifacts": [artifact] });
    json!({
        "id": id.to_string(),
        "deployment": { "download": "forced", "update": "forced", "chunks": [chunk] },
    })
}

/// The reported patch for a device that starts an action.
pub(super) fn started(id: u32) -> Value {
    json!({ UPDATE: { "id": id, "state": "started", "error": null, CANCEL_REFUSED: null } })
}

/// The action that the device is working on although its offer is gone.
pub(super) fn id_to_cancel(twin: &Twin<'_>, now_ms: u64) -> Option<u32> {
    let (id, state) = twin.report()?;
    let is_recent = now_ms < twin.desired.metadata.last_updated_ms().saturating_add(CANCEL_SHOWN_MS);
    let is_withdrawn = state == Reported::Started && twin.offered_id().is_none();
    (is_withdrawn && is_recent && !has_flag(twin, CANCEL_REFUSED)).then_some(id)
}

/// Whether the poll asks for the device's attributes: at first, after each update, and daily from then on.
pub(super) fn wants_attributes(twin: &Twin<'_>, now_ms: u64) -> bool {
    let age_ms = now_ms.saturating_sub(twin.reported.metadata.last_updated_ms());
    let is_outdated = twin.reported_id().is_some() && age_ms > ATTRIBUTES_AGE_MAX_MS;
    !twin.reported.document.contains_key(ATTRIBUTES) || has_flag(twin, ATTRIBUTES_DUE) || is_outdated
}

fn has_flag(twin: &Twin<'_>, flag: &str) -> bool {
    twin.reported.document.get(UPDATE).is_some_and(|update| update[flag] == true)
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, RestError> {
    // SWUpdate copies its log into feedback, and that log may not be UTF-8.
    serde_json::from_str(String::from_utf8_lossy(body).trim_end_matches('\0'))
        .map_err(|error| RestError::invalid(format!("the body is invalid: {error}")))
}

/// A client's report on an action. Its `id`, `time` and `progress` differ between clients, and are ignored.
#[derive(Deserialize)]
pub(super) struct Feedback {
    status: FeedbackStatus,
}

#[derive(Deserialize)]
struct FeedbackStatus {
    execution: String,
    #[serde(default)]
    result: Value,
    #[serde(default)]
    details: Value,
}

impl Feedback {
    pub(super) fn parse(body: &[u8]) -> Result<Feedback, RestError> {
        parse(body)
    }

    fn execution_is(&self, word: &str) -> bool {
        self.status.execution.eq_ignore_ascii_case(word)
    }

    fn is_failure(&self) -> bool {
        self.status.result["finished"].as_str().is_some_and(|word| word.eq_ignore_ascii_case("failure"))
    }

    /// The reported patch, if this feedback ends a deployment.
    pub(super) fn closing(&self, id: u32) -> Option<Value> {
        let (state, error) = if self.execution_is("canceled") {
            ("failed", Some("the device has cancelled the update".to_owned()))
        } else if !self.execution_is("closed") {
            return None;
        } else if self.is_failure() {
            ("failed", Some(self.details()))
        } else {
            ("done", None)
        };
        Some(json!({ UPDATE: { "id": id, "state": state, "error": error, ATTRIBUTES_DUE: true } }))
    }

    /// The reported patch, if this feedback accepts or refuses a cancellation.
    pub(super) fn answer_to_cancellation(&self) -> Option<Value> {
        if self.execution_is("closed") && !self.is_failure() {
            return Some(json!({ UPDATE: { "state": "cancelled" } }));
        }
        let is_refusal = self.execution_is("closed") || self.execution_is("rejected");
        is_refusal.then(|| json!({ UPDATE: { CANCEL_REFUSED: true } }))
    }

    fn details(&self) -> String {
        let lines = self.status.details.as_array().into_iter().flatten().filter_map(Value::as_str);
        let text = lines.collect::<Vec<_>>().join("; ");
        text.chars().take(ERROR_CHARS_MAX).map(|c| if c.is_control() { ' ' } else { c }).collect()
    }
}

/// The version that a client states as installed.
#[derive(Deserialize)]
pub(super) struct InstalledBase {
    name: String,
    version: String,
}

impl InstalledBase {
    pub(super) fn parse(body: &[u8]) -> Result<InstalledBase, RestError> {
        parse(body)
    }

    /// The reported patch, unless nothing changes. Another version of the last update removes the report about it.
    pub(super) fn patch(&self, twin: &Twin<'_>) -> Option<Value> {
        let stated = json!({ "name": self.name, "version": self.version });
        let has_lost_update = twin.view.twin.installed.as_ref().is_some_and(|installed| {
            installed.name == self.name
                && installed.version != self.version
                && twin.report_for(installed.offer_id) == Some(Reported::Done)
        });
        if has_lost_update {
            return Some(json!({ INSTALLED_BASE: stated, UPDATE: null }));
        }
        (twin.reported.document.get(INSTALLED_BASE) != Some(&stated))
            .then(|| json!({ INSTALLED_BASE: stated }))
    }
}

/// A client's attributes.
#[derive(Deserialize)]
pub(super) struct ConfigData {
    mode: Option<Mode>,
    data: BTreeMap<String, Value>,
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Mode {
    Merge,
    Replace,
    Remove,
}

impl ConfigData {
    pub(super) fn parse(body: &[u8]) -> Result<ConfigData, RestError> {
        parse(body)
    }

    /// The reported patch, unless nothing changes. SWUpdate sends its attributes at every start.
    pub(super) fn patch(self, twin: &Twin<'_>, now_ms: u64) -> Option<Value> {
        let none = Map::new();
        let old = twin.reported.document.get(ATTRIBUTES).and_then(Value::as_object).unwrap_or(&none);
        let mut changes = Map::new();
        if self.mode == Some(Mode::Replace) {
            changes.extend(old.keys().map(|name| (name.clone(), Value::Null)));
        }
        for (name, value) in self.data {
            // Twins don't allow these characters in names.
            let name = name.replace(|c: char| c.is_control() || matches!(c, '.' | '$' | ' '), "_");
            changes.insert(name, if self.mode == Some(Mode::Remove) { Value::Null } else { value });
        }
        changes.retain(|name, value| *value != *old.get(name).unwrap_or(&Value::Null));
        if changes.is_empty() && !wants_attributes(twin, now_ms) {
            return None;
        }
        let mut patch = json!({ ATTRIBUTES: changes });
        if has_flag(twin, ATTRIBUTES_DUE) {
            patch[UPDATE] = json!({ ATTRIBUTES_DUE: null });
        }
        Some(patch)
    }
}
