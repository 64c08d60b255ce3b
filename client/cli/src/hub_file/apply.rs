//! Reads a hub file with its apps, and sends it to a hub.
//!
//! Invariant: a file with an error is sent only to `/hub/plan`, which writes nothing. That request finds the remaining errors.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use fleetline_hubfile::entry_path;
use fleetline_saved::escape;
use fleetline_settings::definitions::policies::POLICIES;
use fleetline_settings::hub_file::{self, Change, ChangeAction, EntryName, FileProblem, Report};
use http::{Method, StatusCode};
use serde_json::{Map, Value, json};

use super::parts::{OutdatedLine, Parts};
use super::sources::{self, SOURCE, blocking};
use crate::CliError;
use crate::functions::pack;
use crate::rest::{Call, Rest, refused};

/// The owner of entries if none is named.
pub(super) const DEFAULT_OWNER: &str = "default";
/// The time limit of one request. The hub may have to compile WebAssembly components.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3600);

/// How a file is applied.
#[derive(Clone, Debug)]
pub struct ApplyOptions {
    pub(super) dry_run: bool,
    pub(super) prune: bool,
    pub(super) adopt: bool,
    pub(super) forget: bool,
    pub(super) allows_short_keys: bool,
    /// The request's field `start`.
    pub(super) start: Option<&'static str>,
    pub(super) owner: String,
    pub(super) scratch: PathBuf,
}

impl ApplyOptions {
    /// Creates and updates entries, and deletes none. Apps are packed into temporary files in the directory `scratch`.
    pub fn new(scratch: PathBuf) -> ApplyOptions {
        ApplyOptions {
            dry_run: false,
            prune: false,
            adopt: false,
            forget: false,
            allows_short_keys: false,
            start: None,
            owner: DEFAULT_OWNER.to_owned(),
            scratch,
        }
    }

    /// Sets whether the file may have new keys that are shorter than the minimum.
    #[must_use]
    pub fn allow_short_keys(self, allows_short_keys: bool) -> ApplyOptions {
        ApplyOptions { allows_short_keys, ..self }
    }

    /// Writes only the values that the file has changed since it was last applied.
    #[must_use]
    pub fn at_start(self) -> ApplyOptions {
        ApplyOptions { start: Some("apply"), ..self }
    }

    /// Writes no value, and has the hub record that a node has started with the file.
    #[must_use]
    pub fn record_start(self) -> ApplyOptions {
        ApplyOptions { start: Some("record"), ..self }
    }

    /// Only compares the file with the hub.
    #[must_use]
    pub fn dry_run(self) -> ApplyOptions {
        ApplyOptions { dry_run: true, ..self }
    }
}

/// Why a file was not applied, or not completely.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    /// The file or the hub must be changed first.
    #[error(transparent)]
    Rejected(#[from] CliError),
    /// The file would discard data, and nobody can be asked.
    #[error(transparent)]
    Unconfirmed(CliError),
    /// The same file may succeed later.
    #[error(transparent)]
    Transient(CliError),
}

impl From<ApplyError> for CliError {
    fn from(error: ApplyError) -> CliError {
        let (ApplyError::Rejected(error) | ApplyError::Unconfirmed(error) | ApplyError::Transient(error)) =
            error;
        error
    }
}

/// A response with the hub's warnings.
#[derive(serde::Deserialize)]
pub(super) struct WithWarnings<T> {
    #[serde(flatten)]
    pub(super) body: T,
    #[serde(default)]
    pub(super) warnings: Vec<String>,
}

/// The numbers that a hub adds to its report.
#[derive(Clone, Copy, Default, serde::Deserialize)]
#[serde(default)]
pub(super) struct Counts {
    /// The existing entries that the file takes over.
    pub(super) adopted: u64,
    /// The entries and values that the file has dropped, and that pruning alone doesn't remove.
    pub(super) leftovers: u64,
}

#[derive(serde::Deserialize)]
struct Outcome {
    #[serde(flatten)]
    report: Report,
    #[serde(flatten)]
    counts: Counts,
    #[serde(default)]
    access: Vec<String>,
}

/// A hub file with its secrets and its apps.
pub struct LoadedFile {
    parts: Parts,
    /// The sections of all parts, as they are sent.
    pub(super) sections: Map<String, Value>,
    /// From the last response.
    pub(super) counts: Counts,
    /// The warnings of the last response.
    warnings: Vec<String>,
    /// Who gains and who loses access, from the last response.
    pub(super) access: Vec<String>,
    outdated: Vec<OutdatedLine>,
}

impl LoadedFile {
    /// Reads a file, or standard input for `-`.
    ///
    /// # Errors
    /// If the file can't be read. [`LoadedFile::check`] and [`LoadedFile::apply`] report the errors inside it.
    pub async fn read(path: &Path) -> Result<LoadedFile, CliError> {
        LoadedFile::read_all(vec![path.to_owned()]).await
    }

    /// Reads several files or directories as one file.
    pub(super) async fn read_all(paths: Vec<PathBuf>) -> Result<LoadedFile, CliError> {
        let parts = blocking(move || Parts::read(&paths)).await?;
        for path in &parts.skipped {
            progress!(
                "warning: {} is skipped, because it is in a subdirectory: add it to the command, or its entries count as dropped",
                escape::line(&path.to_string_lossy())
            );
        }
        let (warnings, access) = Default::default();
        Ok(LoadedFile {
            sections: parts.sections(),
            outdated: parts.removed_fields(),
            parts,
            counts: Counts::default(),
            warnings,
            access,
        })
    }

    /// Checks the file without a hub.
    ///
    /// # Errors
    /// All errors, each with its line.
    pub fn check(&self) -> Result<(), CliError> {
        self.parts.check(&[])
    }

    /// The lines that are written for an earlier release. Some of them are known only once a hub has answered.
    pub fn outdated(&self) -> &[OutdatedLine] {
        &self.outdated
    }

    /// Applies the file. `on_report` gets the changes without secrets and the warnings, also if a later change has failed.
    ///
    /// # Errors
    /// The errors of the file, or the request or change that failed.
    pub async fn apply(
        &mut self,
        rest: &mut Rest,
        options: &ApplyOptions,
        on_report: impl FnOnce(&Report, &[String]),
    ) -> Result<(), ApplyError> {
        if self.check().is_err() {
            let plan =
                self.send(rest, &ApplyOptions { dry_run: true, prune: false, ..options.clone() }).await;
            return Ok(self.parts.check(&plan.map(|report| report.problems).unwrap_or_default())?);
        }
        let mut report = self.send(rest, options).await?;
        self.parts.check(&report.problems)?;
        while !options.dry_run && !report.uploads.is_empty() {
            for app in &report.uploads {
                self.upload(rest, app, options.scratch.clone()).await?;
            }
            report = self.send(rest, options).await?;
            self.parts.check(&report.problems)?;
        }
        self.parts.hide_references(&mut report);
        on_report(&report, &self.warnings);
        let Some(failure) = report.failure else { return Ok(()) };
        let place = entry_path(&[&failure.section, &failure.name]);
        let text = format!(
            "{place}: {}\nhint: earlier changes remain; apply the file again to continue",
            failure.text
        );
        Err(if failure.is_transient {
            ApplyError::Transient(CliError::Unknown(text))
        } else {
            CliError::Failed(text).into()
        })
    }

    /// The paths at which the hub differs from the file, such as `policies.app.primaryKey`. A path that the file could no longer
    /// write counts as a difference.
    ///
    /// # Errors
    /// The errors inside the file, or the request that failed.
    pub async fn differences(
        &mut self,
        rest: &mut Rest,
        options: &ApplyOptions,
    ) -> Result<Vec<String>, ApplyError> {
        self.check()?;
        let options = ApplyOptions { dry_run: true, start: None, ..options.clone() };
        let mut report = self.send(rest, &options).await?;
        let path = |found: &FileProblem| entry_path(&[&found.section, &found.name, &found.place]);
        let mut paths: BTreeSet<String> = report.problems.iter().map(path).collect();
        // The hub reports no change of a setting that has a problem, so its other entries are compared separately.
        if let Some(others) = without_refused(&self.sections, &report.problems) {
            let whole = (std::mem::replace(&mut self.sections, others), std::mem::take(&mut self.outdated));
            let second = self.send(rest, &options).await;
            (self.sections, self.outdated) = whole;
            report.changes.extend(second?.changes);
        }
        for Change { section, name, action, fields } in &report.changes {
            if *action == ChangeAction::Create {
                paths.insert(format!("{} (missing)", entry_path(&[section, name])));
            } else {
                paths.extend(fields.iter().map(|field| entry_path(&[section, name, &field.place])));
            }
        }
        Ok(paths.into_iter().collect())
    }

    async fn send(&mut self, rest: &mut Rest, options: &ApplyOptions) -> Result<Report, ApplyError> {
        let call = if options.dry_run {
            Call::new(Method::POST, &["hub", "plan"]).reads()
        } else {
            Call::new(Method::POST, &["hub", "apply"])
        };
        let mut body = json!({
            "sections": self.sections,
            "prune": options.prune,
            "owner": options.owner,
            "adopt": options.adopt,
            "forget": options.forget,
            "allowShortKeys": options.allows_short_keys,
        });
        if let Some(start) = options.start {
            body["start"] = start.into();
        }
        let WithWarnings::<Outcome> { body: Outcome { report, counts, access }, warnings } =
            request(rest, call.json(&body)).await?;
        (self.counts, self.access) = (counts, access);
        self.warnings = warnings.iter().map(|warning| escape::line(warning).into_owned()).collect();
        self.outdated = self.parts.outdated(&report.outdated);
        self.warnings.extend(self.outdated.iter().map(ToString::to_string));
        Ok(report)
    }

    /// Uploads an app's archive, and puts the hub's receipt into its entry. Each app is uploaded at most once.
    async fn upload(&mut self, rest: &mut Rest, app: &EntryName, scratch: PathBuf) -> Result<(), ApplyError> {
        let Some(path) = self.parts.archives.remove(&(app.section.clone(), app.name.clone())) else {
            let text = format!("the hub no longer has the archive of {}: apply the file again", app.name);
            return Err(ApplyError::Transient(CliError::Failed(text)));
        };
        let packed = blocking(move || pack::pack_in(&path, &scratch)).await?;
        let call = sources::archive_call(Method::POST, &app.name).file(&packed.path, packed.size);
        self.sections[&app.section][&app.name][SOURCE] = request(rest, call).await?;
        Ok(())
    }

    /// Waits until a node on this machine has written the file's policy keys to its context directory. `is_stored` gets the name
    /// and the primary key of each policy, and says whether the hub has that key.
    pub async fn wait_for_keys(&self, context: &Path, is_stored: impl Fn(&str, &str) -> bool) {
        let policies = self.sections.get(POLICIES.name).and_then(Value::as_object).into_iter().flatten();
        let keys =
            policies.filter_map(|(name, policy)| Some((name.as_str(), policy["primaryKey"].as_str()?)));
        let keys: Vec<(&str, &str)> = keys.filter(|(name, key)| is_stored(name, key)).collect();
        crate::context_keys::wait(context, &keys).await;
    }
}

/// The hub settings that have problems, each without its entries that have them.
fn without_refused(sections: &Map<String, Value>, problems: &[FileProblem]) -> Option<Map<String, Value>> {
    let mut others = Map::new();
    for (name, value) in sections {
        let places = problems.iter().filter(|found| found.section == *name).map(|found| found.place.as_str());
        let places: Vec<&str> = places.collect();
        let Some(setting) = fleetline_settings::find(name).filter(|_| !places.is_empty()) else { continue };
        let is_refused = |entry: &String| {
            let mut rests = places.iter().filter_map(|place| place.strip_prefix(entry.as_str()));
            rests.any(|rest| rest.is_empty() || rest.starts_with(['.', '[']))
        };
        let refused = hub_file::split(setting, value).into_keys().filter(is_refused);
        let refused: BTreeMap<String, Option<Value>> = refused.map(|entry| (entry, None)).collect();
        let mut value = value.clone();
        hub_file::replace_entries(setting, &mut value, &refused);
        others.insert(name.clone(), value);
    }
    (!others.is_empty()).then_some(others)
}

/// Sends a request, and sorts its errors by whether another attempt can succeed.
pub(super) async fn request<T: serde::de::DeserializeOwned>(
    rest: &mut Rest,
    call: Call,
) -> Result<T, ApplyError> {
    let call = call.hub_waits(REQUEST_TIMEOUT);
    let (status, reply) = rest.answer(&call).await.map_err(ApplyError::Transient)?;
    if status.is_success() {
        let unreadable = |error| CliError::Failed(format!("the hub's response can't be read: {error}"));
        return Ok(serde_json::from_slice(&reply.body).map_err(unreadable)?);
    }
    if let Some(refusal) = call.discard_refusal(status, &reply) {
        return Err(ApplyError::Unconfirmed(CliError::Failed(refusal)));
    }
    let error = refused(&call, status, &reply.headers, &reply.body);
    Err(match status {
        // Another node that applies the same file may just have replaced the key.
        StatusCode::UNAUTHORIZED | StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS => {
            ApplyError::Transient(error)
        }
        status if status.is_server_error() => ApplyError::Transient(error),
        _ => error.into(),
    })
}
