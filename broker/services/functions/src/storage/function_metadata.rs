//! The stored metadata of an app's functions, as its worker reported them. With it, every node knows the app's
//! triggers and routes without starting a worker.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use fleetline_worker::{Binding, FunctionMetadata, RetryPolicy, RetryStrategy};
use fleetline_workers::LoadedFunction;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json};

use crate::error::FunctionsError;
use crate::options::{FUNCTIONS_MAX, METADATA_BYTES_MAX};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct StoredFunction {
    name: String,
    entry_point: String,
    script_file: String,
    directory: String,
    bindings: Vec<Map<String, Json>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    retry: Option<StoredRetry>,
    #[serde(skip_serializing_if = "Option::is_none")]
    load_error: Option<String>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct StoredRetry {
    max: Option<u32>,
    /// Fixed: equal to `max_ms`.
    min_ms: u64,
    max_ms: u64,
    exponential: bool,
}

/// The values of an app setting before and after a deployment. `None` stands for a setting that doesn't exist.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct SettingChange {
    pub(crate) before: Option<String>,
    pub(crate) after: Option<String>,
}

fleetline_types::debug_without_secrets!(SettingChange {});

/// The metadata of one version of an app.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct StoredApp {
    /// `host.json`, with the overrides from the app's settings.
    pub(crate) host: Json,
    /// Its event hub names were resolved, and its bindings were validated. Only `former_rules.rs` and the code that loads a
    /// version read this and the other marks of rules. They are all set in a new version.
    #[serde(rename = "isJudged", skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_validated: bool,
    /// A node of release 0.5.0 isolates only the apps with this mark. This release isolates all apps.
    #[serde(rename = "isHeld", skip_serializing_if = "std::ops::Not::not")]
    is_isolated: bool,
    /// Its queue and blob triggers may run.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_external_bindings: bool,
    /// Its worker takes HTTP requests as streams.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) streams_http: bool,
    /// The event hub names, in lower case, that meant named streams when the app was deployed.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) named_streams: BTreeSet<String>,
    /// The number of the named stream that each trigger was first deployed on, by `GroupNames::on_stream`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) first_streams: BTreeMap<String, u32>,
    /// It wasn't written for the classic rules. With `has_level_6_rules`, this only chooses the rules on nodes of release 0.5.0.
    #[serde(rename = "hasLevel4Rules", skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_azure_rules: bool,
    /// It was written for the classic rules, but its Service Bus triggers and all its schedules may run.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_later_triggers: bool,
    /// It was written for today's rules. Release 0.5.0 ignores this mark.
    #[serde(rename = "hasLevel6Rules", skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_level_6_rules: bool,
    /// A trigger reads the stream `events` in place of the built-in endpoint.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) reads_routed_events: bool,
    /// The settings that differ from those of the version before it, for a rollback.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) setting_changes: BTreeMap<String, SettingChange>,
    /// The functions of other versions that may have left dead letters, each with the time when it stopped reading.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) former_readers: BTreeMap<String, u64>,
    functions: Vec<StoredFunction>,
}

impl StoredApp {
    /// Takes the metadata that a worker has loaded.
    pub(crate) fn new(
        host: Json,
        functions: &[LoadedFunction],
        streams_http: bool,
    ) -> Result<StoredApp, FunctionsError> {
        if functions.len() > FUNCTIONS_MAX {
            let text = format!("the app has {} functions, the limit is {FUNCTIONS_MAX}", functions.len());
            return Err(FunctionsError::TooLarge(text));
        }
        for function in functions {
            check_name(&function.metadata.name)?;
        }
        let mut names: Vec<String> =
            functions.iter().map(|function| function.metadata.name.to_ascii_lowercase()).collect();
        names.sort();
        if let Some(pair) = names.windows(2).find(|pair| pair[0] == pair[1]) {
            return Err(FunctionsError::Invalid(format!("two functions of the app are called {}", pair[0])));
        }
        let stored = |loaded: &LoadedFunction| {
            let metadata = &loaded.metadata;
            StoredFunction {
                name: metadata.name.clone(),
                entry_point: metadata.entry_point.clone(),
                script_file: metadata.script_file.clone(),
                directory: metadata.directory.clone(),
                bindings: metadata.bindings.iter().map(raw).collect(),
                retry: metadata.retry.map(store_retry),
                load_error: loaded.load_error.clone(),
            }
        };
        let functions = functions.iter().map(stored).collect();
        Ok(StoredApp {
            host,
            streams_http,
            functions,
            is_validated: true,
            is_isolated: true,
            has_external_bindings: true,
            has_azure_rules: true,
            has_level_6_rules: true,
            ..StoredApp::default()
        })
    }

    /// Takes over the records of an earlier load of the same version.
    pub(crate) fn keep_marks_of(&mut self, same: &StoredApp) {
        self.is_validated = same.is_validated;
        self.has_external_bindings = same.is_validated;
        self.has_azure_rules = same.has_azure_rules;
        self.has_later_triggers = same.has_later_triggers;
        self.has_level_6_rules = same.has_level_6_rules;
        self.setting_changes.clone_from(&same.setting_changes);
    }

    /// Marks a function as unable to run.
    pub(crate) fn leave_out(&mut self, function: &str, reason: String) {
        if let Some(found) = self.functions.iter_mut().find(|found| found.name == function) {
            found.load_error = Some(reason);
        }
    }

    /// Changes a property of a binding.
    pub(crate) fn set_property(&mut self, function: &str, binding: &str, property: &str, value: &str) {
        let of_function = self.functions.iter_mut().filter(|found| found.name == function);
        let bindings = of_function.flat_map(|found| &mut found.bindings);
        for raw in bindings.filter(|raw| raw.get("name").and_then(Json::as_str) == Some(binding)) {
            raw.retain(|key, _| !key.eq_ignore_ascii_case(property));
            raw.insert(property.to_owned(), value.into());
        }
    }

    /// The stored form.
    pub(crate) fn encode(&self) -> Result<Bytes, FunctionsError> {
        let bytes = serde_json::to_vec(self).map_err(|error| FunctionsError::Invalid(error.to_string()))?;
        if bytes.len() > METADATA_BYTES_MAX {
            Err(FunctionsError::TooLarge(format!(
                "the metadata of the app's functions has {} bytes, the limit is {METADATA_BYTES_MAX}",
                bytes.len()
            )))
        } else {
            Ok(bytes.into())
        }
    }

    /// Reads it.
    pub(crate) fn decode(app: &str, bytes: &[u8]) -> Result<StoredApp, FunctionsError> {
        let failed = |error: serde_json::Error| FunctionsError::Damaged {
            app: app.to_owned(),
            reason: error.to_string(),
        };
        serde_json::from_slice(bytes).map_err(failed)
    }

    /// The functions, each with its load error, if any.
    pub(crate) fn functions(&self) -> Vec<(FunctionMetadata, Option<String>)> {
        let read = |stored: &StoredFunction| {
            let bindings: Result<Vec<Binding>, _> =
                stored.bindings.iter().cloned().map(Binding::parse).collect();
            let (bindings, error) = match bindings {
                Ok(bindings) => (bindings, None),
                Err(error) => (Vec::new(), Some(error.to_string())),
            };
            let metadata = FunctionMetadata {
                id: String::new(),
                name: stored.name.clone(),
                entry_point: stored.entry_point.clone(),
                script_file: stored.script_file.clone(),
                directory: stored.directory.clone(),
                bindings,
                retry: stored.retry.map(read_retry),
            };
            (metadata, stored.load_error.clone().or(error))
        };
        self.functions.iter().map(read).collect()
    }
}

/// The binding's JSON, with the fields that the worker added.
fn raw(binding: &Binding) -> Map<String, Json> {
    let mut raw = binding.raw.clone();
    raw.entry("name").or_insert_with(|| binding.name.clone().into());
    raw
}

/// Checks a function's name, which becomes part of consumer group names, document names and URLs.
fn check_name(name: &str) -> Result<(), FunctionsError> {
    let is_good = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '-';
    if (1..=127).contains(&name.len()) && name.chars().all(is_good) {
        Ok(())
    } else {
        Err(FunctionsError::Invalid(format!(
            "{name:?} is not a valid function name: use 1 to 127 letters, digits, dashes and underscores"
        )))
    }
}

fn store_retry(policy: RetryPolicy) -> StoredRetry {
    let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    match policy.strategy {
        RetryStrategy::Fixed { delay } => {
            StoredRetry { max: policy.max, min_ms: ms(delay), max_ms: ms(delay), exponential: false }
        }
        RetryStrategy::Exponential { min, max } => {
            StoredRetry { max: policy.max, min_ms: ms(min), max_ms: ms(max), exponential: true }
        }
    }
}

fn read_retry(stored: StoredRetry) -> RetryPolicy {
    let min = Duration::from_millis(stored.min_ms);
    let max = Duration::from_millis(stored.max_ms);
    let strategy = if stored.exponential {
        RetryStrategy::Exponential { min, max }
    } else {
        RetryStrategy::Fixed { delay: min }
    };
    RetryPolicy { max: stored.max, strategy }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn loaded(name: &str) -> LoadedFunction {
        let raw = json!({ "type": "httpTrigger", "name": "r", "direction": "IN" });
        let metadata = FunctionMetadata {
            id: "id".into(),
            name: name.into(),
            bindings: vec![Binding::parse(raw.as_object().unwrap().clone()).unwrap()],
            retry: Some(RetryPolicy {
                max: None,
                strategy: RetryStrategy::Exponential {
                    min: Duration::from_secs(1),
                    max: Duration::from_secs(9),
                },
            }),
            ..FunctionMetadata::default()
        };
        LoadedFunction { metadata, load_error: None }
    }

    #[test]
    fn there_and_back() {
        let stored = StoredApp::new(json!({ "version": "2.0" }), &[loaded("f")], false).unwrap();
        let again = StoredApp::decode("a", &stored.encode().unwrap()).unwrap();
        let functions = again.functions();
        let expected = FunctionMetadata { id: String::new(), ..loaded("f").metadata };
        assert_eq!(functions, [(expected, None)]);
        assert_eq!(again.host["version"], "2.0");
    }

    #[test]
    fn names() {
        assert!(StoredApp::new(json!({}), &[loaded("a/b")], false).is_err());
        assert!(StoredApp::new(json!({}), &[loaded("a"), loaded("A")], false).is_err());
    }

    #[test]
    fn stored_form_of_level_4() {
        let text = r#"{"host":null,"hasLevel4Rules":true,"readsRoutedEvents":true,"settingChanges":{"A":{"before":null,"after":"b"}},"functions":[]}"#;
        assert_eq!(StoredApp::decode("a", text.as_bytes()).unwrap().encode().unwrap(), text);
        let text = r#"{"host":null,"firstStreams":{"g":1},"formerReaders":{"f":2},"functions":[]}"#;
        assert_eq!(StoredApp::decode("a", text.as_bytes()).unwrap().encode().unwrap(), text);
        assert_eq!(StoredApp::default().encode().unwrap(), r#"{"host":null,"functions":[]}"#);
    }

    #[test]
    fn a_new_version_has_all_marks_that_release_0_5_0_reads() {
        let text = concat!(
            r#"{"host":null,"isJudged":true,"isHeld":true,"hasExternalBindings":true,"hasLevel4Rules":true,"#,
            r#""hasLevel6Rules":true,"functions":[]}"#
        );
        assert_eq!(StoredApp::new(Json::Null, &[], false).unwrap().encode().unwrap(), text);
    }

    #[test]
    fn stored_form_of_level_5() {
        let text = r#"{"host":null,"hasLaterTriggers":true,"functions":[]}"#;
        assert_eq!(StoredApp::decode("a", text.as_bytes()).unwrap().encode().unwrap(), text);
    }
}
