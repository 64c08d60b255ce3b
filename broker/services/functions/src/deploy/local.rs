//! Local development: runs a directory as a deployed app, and reloads it when a file changes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use fleetline_bindings::blob_store::BlobRef;
use fleetline_worker::LogLevel;
use serde_json::Value as Json;

use crate::change::Change;
use crate::config::host_json::HostJson;
use crate::config::spec::FunctionSpec;
use crate::context::{Core, Printer};
use crate::deploy::keys::{self, DEFAULT_KEY};
use crate::deploy::loading::{self, Candidate, Loaded};
use crate::error::FunctionsError;
use crate::event_hubs::EventHubs;
use crate::hosting::LocalNames;
use crate::options::{CORS_CREDENTIALS, CORS_ORIGINS, LocalOptions};
use crate::storage::app_store::{AppStore, LocalApp};
use crate::storage::archive::belongs;
use crate::storage::manifest::{Manifest, Version, check_name};

/// How often the files are checked for changes.
const FILE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often changing files are checked before they are loaded anyway. A log file in the directory may never stop changing.
const SETTLE_POLLS_MAX: u32 = 20;
/// The most files that are checked for changes.
const FILES_MAX: usize = 20_000;
/// The directories of installed packages. Only their own times are checked, which change when a package is added or removed.
const PACKAGES: [&str; 2] = ["node_modules", ".python_packages/lib/site-packages"];
/// The names of directories whose files aren't checked for changes.
const NOT_WATCHED: [&str; 3] = ["node_modules", ".python_packages", "venv"];

/// Runs the app in `folder` under a name, and reloads it when it changes. `print` gets every log line. Settings
/// come from `local.settings.json`. This runs until it is dropped.
pub(crate) async fn run(
    core: &Arc<Core>,
    store: &AppStore,
    local_names: &LocalNames,
    name: &str,
    folder: PathBuf,
    options: LocalOptions,
    print: Printer,
) -> Result<(), FunctionsError> {
    check_name(name)?;
    let folder = tokio::fs::canonicalize(&folder).await?;
    tokio::fs::create_dir_all(&core.options.scratch).await?;
    local_names.add(name).await?;
    let own = tokio::fs::canonicalize(&core.options.scratch).await?;
    // Only the first app prints, because there is one terminal.
    drop(core.printer.set(print));
    drop(core.local.set((name.to_owned(), options.clone())));
    let mut loaded: Option<u64> = None;
    loop {
        let seen = settled(loaded, || {
            let (folder, own) = (folder.clone(), own.clone());
            let packages = options.python_packages.clone();
            tokio::task::spawn_blocking(move || fingerprint(&folder, &own, packages))
        });
        let seen = seen.await.map_err(|error| FunctionsError::Disk(error.to_string()))?;
        if loaded != Some(seen) {
            if loaded.is_some() {
                core.say(name, "", LogLevel::Information, "files have changed, the app is loaded again");
            }
            loaded = Some(seen);
            if let Err(error) = load(core, store, name, &folder, &options).await {
                core.say(name, "", LogLevel::Error, error.to_string());
            }
        }
        tokio::time::sleep(FILE_POLL_INTERVAL).await;
    }
}

async fn load(
    core: &Arc<Core>,
    store: &AppStore,
    name: &str,
    folder: &Path,
    options: &LocalOptions,
) -> Result<(), FunctionsError> {
    let mut settings = local_settings(folder).await?;
    settings.extend(options.settings.clone());
    crate::former_rules::refuse_removed(&settings)?;
    let candidate = Candidate {
        app: name,
        folder: folder.to_owned(),
        settings: &settings,
        disabled: &BTreeSet::new(),
        change: Change::Deployment,
        previous: None,
    };
    let hubs = EventHubs::current(core);
    let loaded = loading::load(core, candidate, hubs).await?;
    let names = loaded.function_names();
    let Loaded { worker, stored, is_durable, warnings, .. } = loaded;
    for warning in warnings {
        core.say(name, "", LogLevel::Warning, warning);
    }
    let prefix = HostJson::read(&stored.host, &core.options).route_prefix;
    let specs = FunctionSpec::all(stored.functions(), &settings, &BTreeSet::new());
    let before = store.local();
    let number = before.as_ref().map_or(1, |before| before.manifest.active + 1);
    let version = Version {
        version: number,
        archive: BlobRef::default(),
        metadata: BlobRef::default(),
        worker,
        at_ms: core.now_ms(),
        replaced: None,
    };
    let mut manifest = Manifest {
        versions: vec![version],
        active: number,
        last_version: number,
        settings,
        ..Manifest::default()
    };
    // Keys stay while files change.
    manifest.keys = before.map(|before| before.manifest.keys.clone()).unwrap_or_default();
    keys::complete(core, &mut manifest.keys, &names, is_durable);
    let key = manifest.keys.host.get(DEFAULT_KEY).filter(|_| number == 1).cloned();
    let revision = format!("local-{number}");
    store.set_local(LocalApp {
        name: name.to_owned(),
        manifest,
        folder: folder.to_owned(),
        stored,
        revision,
    });
    let text = format!("loaded {} functions: {}", names.len(), names.join(", "));
    core.say(name, "", LogLevel::Information, text);
    for spec in &specs {
        if let Some((origin, path)) = options.origin.as_ref().zip(spec.http_path(&prefix)) {
            // Without a prefix, the app's routes would collide with those of the hub.
            let app = if prefix.is_empty() { format!("/apps/{name}") } else { String::new() };
            core.say(name, &spec.name, LogLevel::Information, format!("{origin}{app}/{path}"));
        }
    }
    if let Some(key) = key {
        let text = format!("functions that need a key accept ?code={key}");
        core.say(name, "", LogLevel::Information, text);
    }
    Ok(())
}

/// The fingerprint of the files. If it differs from `loaded`, this waits until two checks in a row agree, because an editor
/// or a compiler may still be writing.
async fn settled<F, E>(loaded: Option<u64>, mut check: impl FnMut() -> F) -> Result<u64, E>
where
    F: Future<Output = Result<u64, E>>,
{
    let mut before = loaded;
    for _ in 1..SETTLE_POLLS_MAX {
        let seen = check().await?;
        if before.replace(seen) == Some(seen) {
            return Ok(seen);
        }
        tokio::time::sleep(FILE_POLL_INTERVAL).await;
    }
    check().await
}

/// The app settings in `local.settings.json`: its `Values`, and the CORS options of `Host`.
async fn local_settings(folder: &Path) -> Result<BTreeMap<String, String>, FunctionsError> {
    let text = match tokio::fs::read(folder.join("local.settings.json")).await {
        Ok(text) => text,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(BTreeMap::new()),
        Err(error) => return Err(error.into()),
    };
    let json = crate::app::saved_json("local.settings.json", &text)?;
    if member(&json, "IsEncrypted").and_then(Json::as_bool) == Some(true) {
        return Err(FunctionsError::Invalid(
            "local.settings.json is encrypted: run `func settings decrypt`".to_owned(),
        ));
    }
    let values = member(&json, "Values").and_then(Json::as_object).into_iter().flatten();
    let text = |value: &Json| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let cors = [(CORS_ORIGINS, "CORS"), (CORS_CREDENTIALS, "CORSCredentials")].into_iter().filter_map(
        |(name, option)| {
            let value = member(member(&json, "Host")?, option).filter(|value| !value.is_null())?;
            Some((name.to_owned(), text(value)))
        },
    );
    Ok(cors.chain(values.map(|(name, value)| (name.clone(), text(value)))).collect())
}

/// A member of an object. Its case doesn't matter, as in the Azure Functions Core Tools.
fn member<'a>(object: &'a Json, name: &str) -> Option<&'a Json> {
    object.as_object()?.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value)
}

/// A number that changes when a file changes. The node's data directory, which contains `own`, may be inside the app's
/// directory. It changes constantly, and is left out.
fn fingerprint(folder: &Path, own: &Path, python_packages: Option<PathBuf>) -> u64 {
    let version = |path: PathBuf, metadata: &std::fs::Metadata| {
        let changed = metadata.modified().ok().and_then(|at| at.duration_since(SystemTime::UNIX_EPOCH).ok());
        (path, metadata.len(), changed.map_or(0, |at| at.as_nanos()))
    };
    let packages = PACKAGES.into_iter().map(|path| folder.join(path)).chain(python_packages);
    let mut all: Vec<_> =
        packages.filter_map(|path| path.metadata().ok().map(|metadata| version(path, &metadata))).collect();
    let mut folders = vec![folder.to_owned()];
    while let Some(folder) = folders.pop() {
        let Ok(entries) = std::fs::read_dir(&folder) else { continue };
        for entry in entries.flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            let is_local_settings = name == "local.settings.json";
            if all.len() >= FILES_MAX
                || (!belongs(&name) && !is_local_settings)
                || NOT_WATCHED.contains(&name.as_str())
            {
                continue;
            }
            let Ok(metadata) = entry.metadata() else { continue };
            if metadata.is_dir() {
                if !own.starts_with(entry.path()) && !entry.path().join("pyvenv.cfg").exists() {
                    folders.push(entry.path());
                }
                continue;
            }
            all.push(version(entry.path(), &metadata));
        }
    }
    all.sort();
    let text: String = all.iter().map(|(path, len, at)| format!("{}|{len}|{at}\n", path.display())).collect();
    crate::ids::number_of(text.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn files_are_loaded_when_they_have_stopped_changing() {
        for (checks, expected) in [(vec![1], 1), (vec![2, 3, 4, 4], 4), ((101..200).collect(), 120)] {
            let mut checks = checks.into_iter();
            assert_eq!(settled(Some(1), || std::future::ready(checks.next().ok_or(()))).await, Ok(expected));
        }
    }

    #[tokio::test]
    async fn cors_options_become_settings() {
        let folder = tempfile::tempdir().unwrap();
        let text = r#"{"Values": {"A": 1,}, /* b */ "Host": {"cors": "http://a,http://b", "CORSCredentials": true}}"#;
        std::fs::write(folder.path().join("local.settings.json"), format!("\u{feff}{text}")).unwrap();
        let settings = local_settings(folder.path()).await.unwrap();
        let found = ["A", CORS_ORIGINS, CORS_CREDENTIALS].map(|name| settings[name].as_str());
        assert_eq!(found, ["1", "http://a,http://b", "true"]);
    }

    #[test]
    fn changes_are_seen() {
        let folder = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| std::fs::write(folder.path().join(name), text).unwrap();
        write("a.py", "1");
        let own = folder.path().join("data/functions");
        let fingerprint = |folder: &Path| fingerprint(folder, &own, Some(folder.join("env/packages")));
        let first = fingerprint(folder.path());
        assert_eq!(first, fingerprint(folder.path()));
        std::fs::create_dir(folder.path().join("__pycache__")).unwrap();
        write("__pycache__/a.pyc", "1");
        assert_eq!(first, fingerprint(folder.path()));
        std::fs::create_dir_all(&own).unwrap();
        write("data/log", "1");
        assert_eq!(first, fingerprint(folder.path()));
        write("a.py", "12");
        let second = fingerprint(folder.path());
        write("local.settings.json", "{}");
        let third = fingerprint(folder.path());
        assert!(first != second && second != third);
        std::fs::create_dir(folder.path().join("env")).unwrap();
        write("env/pyvenv.cfg", "");
        assert_eq!(third, fingerprint(folder.path()));
        std::fs::create_dir(folder.path().join("env/packages")).unwrap();
        assert_ne!(third, fingerprint(folder.path()));
    }
}
