//! An app's manifest: the hub setting `workflow-app/<app>`, stored as JSON.
//!
//! The manifest has everything that a rollback must not undo: connections, secrets, keys and the state of each workflow.

use std::collections::BTreeMap;
use std::fmt::Display;

use fleetline_bindings::blob_store::BlobRef;
use fleetline_expression::Object;
use fleetline_hub::cluster::RawSetting;
use fleetline_hub::http::rest::RestError;
use fleetline_types::cause::Cause;
use fleetline_workflow::connectors::{Connection, ConnectionKind};
use fleetline_workflow::{Trigger, TriggerKind};
use serde::{Deserialize, Serialize};

use super::sources::{Reading, Source, SourceStart};

/// The start of the names of the settings that hold workflow apps.
pub const APP_SETTING_PREFIX: &str = "workflow-app/";

/// An app. It has no `Debug`, because it holds secrets.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Manifest {
    /// Oldest first.
    pub(crate) versions: Vec<Version>,
    /// The version that starts runs. It is 0 while the app has only connections.
    pub(crate) active: u64,
    pub(crate) connections: BTreeMap<String, Connection>,
    pub(crate) settings: Object,
    /// The secure parameters of each workflow. They outlive their version, because its runs may still read them.
    pub(crate) secrets: BTreeMap<String, Object>,
    /// The workflows of the active version.
    pub(crate) workflows: BTreeMap<String, WorkflowState>,
    /// A restore takes this field from the newest backup.
    pub(crate) keys: Keys,
}

/// A stored version of an app.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Version {
    pub(crate) version: u64,
    pub(crate) package: BlobRef,
    pub(crate) at_ms: u64,
    /// See `Bindings::shows_responses`. The author of an earlier version may rely on hidden responses.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) shows_responses: bool,
    /// The workflows that may be unchanged since release 0.3.0 stored them. `unenforced` says what `None` means.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) may_lack_access_rules: Option<Vec<String>>,
}

/// Whether a workflow's triggers start runs, and from when.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct WorkflowState {
    pub(crate) enabled: bool,
    /// The workflow is disabled, and its records wait. That is false if it was never enabled, or was disabled below feature level 6.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) keeps_positions: bool,
    /// When the triggers last started over: at creation, at enabling without positions, or at a request to read from a given time.
    pub(crate) since_ms: u64,
    /// The time of the first record of the sources that `sources` lacks, if that isn't `since_ms`.
    pub(super) from_ms: Option<u64>,
    /// The sources that were added after `since_ms`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) sources: BTreeMap<Source, SourceStart>,
    /// When a schedule last changed, or the workflow was enabled again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) moved_ms: Option<u64>,
    /// A hash of the types and schedules of the triggers.
    pub(super) triggers: u32,
    /// A random number that distinguishes the workflow from a deleted workflow with the same name.
    pub(crate) incarnation: u32,
}

impl WorkflowState {
    /// Whether the workflow has a position in each of its sources.
    pub(crate) fn has_positions(&self) -> bool {
        self.enabled || self.keeps_positions
    }

    /// The time from which the schedules count. Earlier ticks are not missed.
    pub(crate) fn schedules_since_ms(&self) -> u64 {
        self.since_ms.max(self.moved_ms.unwrap_or(0))
    }

    /// Where the workflow begins in a source.
    pub(crate) fn start_of(&self, source: &Source) -> SourceStart {
        let common = SourceStart { since_ms: self.since_ms, from_ms: self.from_ms };
        self.sources.get(source).copied().unwrap_or(common)
    }

    /// Makes the triggers start over.
    pub(super) fn restart(&mut self, now_ms: u64, from_ms: Option<u64>) {
        self.since_ms = self.unused_since_ms(now_ms);
        self.from_ms = from_ms;
        self.sources.clear();
    }

    /// Lets the sources without a start of their own begin at `from_ms`, if that is earlier. Checkpoints stay.
    pub(super) fn begin_no_later_than(&mut self, from_ms: Option<u64>) {
        if from_ms.is_some_and(|from_ms| from_ms < self.from_ms.unwrap_or(self.since_ms)) {
            self.from_ms = from_ms;
        }
    }

    /// Lets each new source begin at `wanted`.
    ///
    /// Returns whether the time in `wanted` is ignored for a new trigger, which shares the position of one that remains.
    pub(super) fn follow_sources(
        &mut self,
        before: &[Reading],
        after: &[Reading],
        wanted: SourceStart,
    ) -> bool {
        let has =
            |readings: &[Reading], source: &Source| readings.iter().any(|other| other.source == *source);
        let keeps_any = after.iter().any(|reading| before.contains(reading));
        let start = SourceStart { since_ms: self.unused_since_ms(wanted.since_ms), ..wanted };
        self.sources.retain(|source, _| has(after, source));
        let mut ignores_time = false;
        for Reading { source, .. } in after.iter().filter(|reading| !before.contains(reading)) {
            match (has(before, source), wanted.from_ms) {
                (true, None) => {}
                (true, Some(_)) if keeps_any => ignores_time = true,
                _ => {
                    self.sources.insert(source.clone(), start);
                }
            }
        }
        ignores_time
    }

    /// The present, or a later time if a checkpoint may already belong to the present.
    fn unused_since_ms(&self, now_ms: u64) -> u64 {
        let newest_ms = self.sources.values().map(|start| start.since_ms).fold(self.since_ms, u64::max);
        now_ms.max(newest_ms + 1)
    }
}

/// The keys that sign an app's URLs. An empty key verifies nothing.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Keys {
    pub(crate) primary: String,
    pub(crate) secondary: String,
}

/// Selects one of the [`Keys`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
pub(crate) enum KeyType {
    #[default]
    #[serde(alias = "NotSpecified", alias = "primary")]
    Primary,
    #[serde(alias = "secondary")]
    Secondary,
}

impl Manifest {
    /// The named stream that a trigger reads with these connections. It is `*` if that can't be replaced with a queue's name.
    pub(super) fn stream_of<'a>(&'a self, trigger: &'a Trigger) -> Option<&'a str> {
        let TriggerKind::Stream { connection, .. } = &trigger.kind else { return None };
        let (_, Connection::Stream(stream)) = find(&self.connections, connection)? else { return None };
        match stream.receive_from.as_str() {
            "" => None,
            "*" => Some(trigger.queue().unwrap_or("*")),
            name => Some(name),
        }
    }

    /// Reads a setting. An empty setting is an app without content.
    pub(super) fn read(setting: &RawSetting) -> Result<Manifest, RestError> {
        if setting.value.is_empty() {
            return Ok(Manifest::default());
        }
        // The parser's message could quote a secret.
        serde_json::from_slice(&setting.value)
            .map_err(|_| internal(format!("the setting {} can't be read", setting.name)))
    }

    pub(crate) fn version(&self, number: u64) -> Option<&Version> {
        self.versions.iter().find(|version| version.version == number)
    }

    pub(crate) fn active(&self) -> Option<&Version> {
        self.version(self.active)
    }

    pub(super) fn connection_kinds(&self) -> BTreeMap<String, ConnectionKind> {
        self.connections.iter().map(|(name, connection)| (name.clone(), connection.kind())).collect()
    }
}

/// The name of an app's setting. App names ignore case, as the names of Azure's resource groups do.
pub(super) fn setting_name(app: &str) -> String {
    [APP_SETTING_PREFIX, &app.to_ascii_lowercase()].concat()
}

/// The entry with this name, in any case.
pub(super) fn find<'a, T>(map: &'a BTreeMap<String, T>, name: &str) -> Option<(&'a String, &'a T)> {
    map.get_key_value(name).or_else(|| map.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)))
}

/// A 404 error. `kind` is a noun such as "workflow".
pub(crate) fn not_found(kind: &str, name: impl Display) -> RestError {
    let error = RestError::not_found(format!("the {kind} {name} does not exist"));
    let is_of_workflow = matches!(kind, "workflow" | "workflow app" | "workflow trigger");
    if is_of_workflow { error.with_cause(Cause::NoSuchWorkflow) } else { error }
}

/// A 500 error.
pub(crate) fn internal(cause: impl Display) -> RestError {
    RestError::internal(cause.to_string())
}
