//! An app's manifest: the hub setting `function-app/<app>`, in JSON.
//!
//! The manifest refers to archives by their blobs (`blob_store`). It is changed by compare-and-set, so that two
//! operators don't undo each other's work. A deleted app leaves an empty setting.

use std::collections::{BTreeMap, BTreeSet};

use fleetline_bindings::blob_store::BlobRef;
use fleetline_hub::cluster::{Cluster, RawSetting};
use serde::{Deserialize, Serialize};

use crate::error::FunctionsError;

/// The prefix of the names of apps' settings.
pub const PREFIX: &str = fleetline_bindings::user_session::APP_SETTING_PREFIX;
/// Bytes of a setting of the hub (`broker/state/cluster`).
const SETTING_BYTES_MAX: usize = 48 << 10;
/// How often a change is attempted when it conflicts with another change.
const UPDATE_ATTEMPTS: u32 = 8;

/// One stored version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Version {
    pub(crate) version: u64,
    /// The archive.
    pub(crate) archive: BlobRef,
    /// The metadata of its functions.
    pub(crate) metadata: BlobRef,
    /// Which kind of worker runs it.
    pub(crate) worker: String,
    /// When it was deployed, in milliseconds since 1970.
    pub(crate) at_ms: u64,
    /// The version that was active at its deployment, unless that was the latest version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) replaced: Option<u64>,
}

/// The keys that authorize calls of functions.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Keys {
    /// Authorizes every call.
    pub(crate) master: String,
    /// May call every function; by name.
    pub(crate) host: BTreeMap<String, String>,
    /// May call one function; by function and name.
    pub(crate) functions: BTreeMap<String, BTreeMap<String, String>>,
    /// May call the management API of Durable Functions, and nothing else. Only an app that has had Durable Functions has
    /// this key.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) durable: String,
}

fleetline_types::debug_without_secrets!(Keys {});

impl Keys {
    /// The number of named keys.
    pub(crate) fn count(&self) -> usize {
        self.host.len() + self.functions.values().map(BTreeMap::len).sum::<usize>()
    }
}

/// An app.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Manifest {
    /// Oldest first.
    pub(crate) versions: Vec<Version>,
    /// The version that runs.
    pub(crate) active: u64,
    /// The highest number that was given.
    pub(crate) last_version: u64,
    pub(crate) settings: BTreeMap<String, String>,
    /// Functions that are turned off.
    pub(crate) disabled: BTreeSet<String>,
    /// The private consumer groups that functions have used from their start (`stream/consumer_group.rs`).
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) private_groups: BTreeSet<String>,
    /// Distinguishes the app from deleted apps of its name: the version of the empty setting that it has replaced.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) incarnation: Option<u64>,
    pub(crate) keys: Keys,
}

fleetline_types::debug_without_secrets!(Manifest { versions, active, last_version, disabled });

impl Manifest {
    pub(crate) fn active(&self) -> Option<&Version> {
        self.version(self.active)
    }

    pub(crate) fn version(&self, number: u64) -> Option<&Version> {
        self.versions.iter().find(|version| version.version == number)
    }

    /// The version that the active version has replaced. If that isn't known or isn't kept, the next lower version.
    pub(crate) fn previous(&self) -> Option<u64> {
        let earlier = || self.versions.iter().map(|version| version.version).filter(|n| *n < self.active);
        let replaced = self.active().and_then(|active| active.replaced);
        earlier().find(|number| Some(*number) == replaced).or_else(|| earlier().max())
    }

    /// A fingerprint of everything that affects how the app runs, which excludes the keys.
    pub(crate) fn revision(&self) -> String {
        let metadata = self.active().map(|version| version.metadata.id.clone()).unwrap_or_default();
        let rest = serde_json::to_string(&(self.active, &self.settings, &self.disabled)).unwrap_or_default();
        crate::ids::guid_of(&[&metadata, &rest])
    }

    /// Blobs that it names.
    pub(crate) fn blobs(&self) -> Vec<BlobRef> {
        self.versions.iter().flat_map(|version| [version.archive.clone(), version.metadata.clone()]).collect()
    }
}

/// Checks an app's name, which appears in URLs and as the first label of a host name.
pub(crate) fn check_name(app: &str) -> Result<(), FunctionsError> {
    let is_good = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    let bytes = app.as_bytes();
    let fits = (1..=40).contains(&bytes.len())
        && bytes.iter().all(|byte| is_good(*byte))
        && bytes[0].is_ascii_lowercase()
        && !app.ends_with('-');
    if fits {
        Ok(())
    } else {
        Err(FunctionsError::Invalid(format!(
            "{app:?} is not a valid app name: use 1 to 40 lower-case letters, digits and dashes, starting with a letter"
        )))
    }
}

/// Reads a setting; `None` when there is no such app.
pub(crate) fn read(setting: &RawSetting) -> Result<Option<Manifest>, FunctionsError> {
    if setting.value.is_empty() {
        return Ok(None);
    }
    let failed = |error| FunctionsError::Invalid(format!("setting {} can't be read: {error}", setting.name));
    serde_json::from_slice(&setting.value).map(Some).map_err(failed)
}

/// All apps.
pub(crate) fn all(cluster: &dyn Cluster) -> BTreeMap<String, Manifest> {
    let mut apps = BTreeMap::new();
    for setting in cluster.settings_with(PREFIX) {
        let app = setting.name[PREFIX.len()..].to_owned();
        match read(&setting) {
            Ok(Some(manifest)) => drop(apps.insert(app, manifest)),
            Ok(None) => {}
            Err(error) => tracing::warn!(app, %error, "function app can't be read"),
        }
    }
    apps
}

/// Changes an app's manifest, and returns the old and the new manifest. `change` gets the version of the setting and its
/// manifest, or `None`. Its result replaces only that version, so it may be called several times.
pub(crate) async fn change<F, Changed>(
    cluster: &dyn Cluster,
    app: &str,
    change: F,
) -> Result<(Option<Manifest>, Option<Manifest>), FunctionsError>
where
    F: Fn(u64, Option<Manifest>) -> Changed + Send + Sync,
    Changed: Future<Output = Result<Option<Manifest>, FunctionsError>> + Send,
{
    let name = format!("{PREFIX}{app}");
    let mut changes = cluster.changes();
    for _ in 0..UPDATE_ATTEMPTS {
        changes.mark_unchanged();
        let setting = cluster.setting(&name);
        let before = read(&setting)?;
        let after = change(setting.version, before.clone()).await?;
        let value = match &after {
            Some(manifest) => {
                serde_json::to_vec(manifest).map_err(|error| FunctionsError::Invalid(error.to_string()))?
            }
            None => Vec::new(),
        };
        if value.len() > SETTING_BYTES_MAX {
            let text = format!(
                "the manifest of app {app} has {} bytes, the limit is {SETTING_BYTES_MAX}",
                value.len()
            );
            return Err(FunctionsError::TooLarge(text));
        }
        let wanted = setting.version + 1;
        match cluster.devices().put_setting(&name, value.clone().into(), setting.version).await {
            Ok(()) => return Ok((before, after)),
            Err(error) => {
                // The setting shows the outcome once this node has applied the change.
                let seen = async {
                    loop {
                        let now = cluster.setting(&name);
                        if now.version >= wanted || changes.changed().await.is_err() {
                            return now;
                        }
                    }
                };
                let seen = tokio::time::timeout(std::time::Duration::from_secs(2), seen).await;
                match seen {
                    Ok(now) if now.version == wanted && now.value == value => {
                        cluster.devices().complete_revocation().await?;
                        return Ok((before, after));
                    }
                    Ok(_) => {}
                    Err(_) if !error.is_definite() => return Err(error.into()),
                    Err(_) if cluster.setting(&name).version == setting.version => return Err(error.into()),
                    Err(_) => {}
                }
            }
        }
    }
    Err(FunctionsError::Conflict(app.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names() {
        for good in ["a", "fleet-view2", "a-1"] {
            assert!(check_name(good).is_ok(), "{good}");
        }
        for bad in ["", "A", "1a", "-a", "a-", "a.b", "a/b", "ä", &"a".repeat(41)] {
            assert!(check_name(bad).is_err(), "{bad}");
        }
    }

    /// Clusters hold this: what was written once has to be readable.
    #[test]
    fn stored_form() {
        let text = r#"{"versions":[{"version":3,"archive":{"id":"aa-01","sha256":"aa","size":70000},
            "metadata":{"id":"bb-02","sha256":"bb","size":10},"worker":"python","atMs":5}],"active":3,
            "lastVersion":3,"settings":{"A":"b"},"disabled":["f"],
            "keys":{"master":"m","host":{"default":"h"},"functions":{"f":{"default":"k"}},"durable":"d"},"later":1}"#;
        let setting =
            RawSetting { name: "function-app/x".into(), version: 1, value: text.as_bytes().to_vec().into() };
        let manifest = read(&setting).unwrap().unwrap();
        assert_eq!(manifest.active().unwrap().archive.size, 70_000);
        assert_eq!(manifest.keys.durable, "d");
        let again = serde_json::to_vec(&manifest).unwrap();
        assert_eq!(read(&RawSetting { value: again.into(), ..setting }).unwrap().unwrap(), manifest);
        let other = Manifest { keys: Keys::default(), ..manifest.clone() };
        assert_eq!(manifest.revision(), other.revision());
        let other = Manifest { disabled: BTreeSet::new(), ..manifest.clone() };
        assert_ne!(manifest.revision(), other.revision());
    }

    #[test]
    fn stored_form_of_level_4() {
        let text = concat!(
            r#"{"version":3,"archive":{"id":"aa-01","sha256":"aa","size":7},"#,
            r#""metadata":{"id":"bb-02","sha256":"bb","size":10},"worker":"python","atMs":5,"replaced":1}"#,
        );
        let version: Version = serde_json::from_str(text).unwrap();
        assert_eq!(serde_json::to_string(&version).unwrap(), text);
        let earlier = serde_json::to_string(&Version { replaced: None, ..version }).unwrap();
        assert_eq!(earlier, text.replace(r#","replaced":1"#, ""));
    }
}
