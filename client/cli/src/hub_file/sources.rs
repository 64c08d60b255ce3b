//! Converts the `source` of an app between its two forms: a path in a hub file, and files or a hash in requests.
//!
//! Invariant: an exported source reads back as the source that the hub has, so applying an export deploys nothing.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Component, Path, PathBuf};

use flate2::read::GzDecoder;
use fleetline_hubfile::HubFile;
use fleetline_settings::hub_file::{SourceForm, source_form};
use fleetline_workflow::project::File;
use http::Method;
use serde_json::{Map, Value, json};

use crate::CliError;
use crate::functions::pack;
use crate::rest::Call;
use crate::workflows_offline::AppFiles;

/// The field of an app's entry that names its files.
pub(super) const SOURCE: &str = "source";

/// The directory or archive of each function app, by section and name.
pub(super) type ArchivePaths = BTreeMap<(String, String), PathBuf>;

/// The `source` field of one app.
pub(super) struct Source<'a> {
    pub(super) section: &'a str,
    pub(super) name: &'a str,
    pub(super) form: SourceForm,
    pub(super) value: &'a mut Value,
}

/// The sources of all apps.
pub(super) fn all(sections: &mut Map<String, Value>) -> Vec<Source<'_>> {
    let mut sources = Vec::new();
    for (section, entries) in sections {
        let (Some(form), Value::Object(entries)) = (source_form(section), entries) else { continue };
        for (name, entry) in entries {
            sources.extend(entry.get_mut(SOURCE).map(|value| Source { section, name, form, value }));
        }
    }
    sources
}

/// Replaces each path in the file by the form for requests. An app that can't be read becomes an error of the file.
pub(super) fn load(file: &mut HubFile, directory: &Path) -> ArchivePaths {
    let mut archives = ArchivePaths::new();
    let mut failures = Vec::new();
    for source in all(&mut file.sections) {
        let Some(path) = source.value.as_str().map(|path| directory.join(path)) else { continue };
        let app = (source.section.to_owned(), source.name.to_owned());
        match read(source.form, &path) {
            Ok(value) => *source.value = value,
            Err(error) => failures.push((app.clone(), error)),
        }
        if matches!(source.form, SourceForm::Archive) {
            archives.insert(app, path);
        }
    }
    for ((section, name), error) in failures {
        file.add_error(&section, &name, SOURCE, &error.to_string());
    }
    archives
}

/// The app at `path` in the form for requests.
pub(super) fn read(form: SourceForm, path: &Path) -> Result<Value, CliError> {
    Ok(match form {
        SourceForm::Archive => json!({ "sha256": pack::sha256(path)? }),
        SourceForm::Files => json!({ "files": AppFiles::read(path)? }),
    })
}

/// The request that uploads or downloads an app's archive.
pub(super) fn archive_call(method: Method, app: &str) -> Call {
    Call::new(method, &["functions", "apps", app, "archive"])
}

/// Unpacks an archive into `directory`. Returns whether packing the directory gives the same archive again, which is the case
/// for the archives that this program has packed.
pub(super) fn unpack(archive: &Path, directory: &Path, sha256: &str) -> bool {
    let extract = || -> std::io::Result<bool> {
        fs::create_dir_all(directory)?;
        for entry in tar::Archive::new(GzDecoder::new(fs::File::open(archive)?)).entries()? {
            let mut entry = entry?;
            if !entry.header().entry_type().is_file() || !entry.unpack_in(directory)? {
                return Ok(false);
            }
        }
        Ok(true)
    };
    extract().unwrap_or(false) && pack::sha256(directory).is_ok_and(|packed| packed == sha256)
}

/// Writes the files of a workflow app into `directory`.
pub(super) fn write_files(files: &[File], directory: &Path) -> Result<(), CliError> {
    fs::create_dir_all(directory)?;
    for file in files {
        let path = inside(directory, &file.path)?;
        fs::create_dir_all(path.parent().unwrap_or(directory))?;
        fs::write(path, &file.text)?;
    }
    Ok(())
}

/// Joins a path from the hub to a directory, which it must not leave.
pub(super) fn inside(directory: &Path, path: &str) -> Result<PathBuf, CliError> {
    if !path.is_empty() && Path::new(path).components().all(|part| matches!(part, Component::Normal(_))) {
        Ok(directory.join(path))
    } else {
        Err(CliError::Failed(format!("{path:?} can't be exported, because it is not a path inside its app")))
    }
}

/// Runs file operations without blocking the runtime, which may be that of a node.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, CliError> + Send + 'static,
) -> Result<T, CliError> {
    tokio::task::spawn_blocking(work).await.map_err(|error| CliError::Failed(error.to_string()))?
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::functions::pack::tests::folder;

    /// Kubernetes mounts each file of a ConfigMap as a link into a hidden directory.
    #[test]
    fn a_mounted_app_has_the_hash_of_its_archive() {
        let app = folder(&[("host.json", "{}")]);
        let mounted = folder(&[("..data/host.json", "{}")]);
        std::os::unix::fs::symlink("..data/host.json", mounted.path().join("host.json")).unwrap();
        assert_eq!(
            read(SourceForm::Archive, mounted.path()).unwrap()["sha256"],
            pack::pack(app.path()).unwrap().sha256
        );
    }

    #[test]
    fn an_archive_becomes_a_directory_only_if_it_keeps_its_hash() {
        let long_name = format!("{}/a.py", "d".repeat(150));
        let packed = pack::pack(folder(&[("host.json", "{}"), (&long_name, "a")]).path()).unwrap();
        let out = folder(&[("app.zip", "PK\u{3}\u{4}")]);
        assert!(unpack(&packed.path, &out.path().join("same"), &packed.sha256));
        assert!(!unpack(&packed.path, &out.path().join("other"), "another hash"));
        assert!(!unpack(&out.path().join("app.zip"), &out.path().join("zip"), &packed.sha256));
    }

    #[test]
    fn exported_files_stay_inside_their_app() {
        assert!(inside(Path::new("app"), "a/workflow.json").is_ok());
        for path in ["", "../a", "a/../../b", "/a"] {
            assert!(inside(Path::new("app"), path).is_err(), "{path}");
        }
    }
}
