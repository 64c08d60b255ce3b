//! Finds functions that are defined by `function.json` files, for programming models in which the worker does not
//! index the app itself.

use std::fs;
use std::path::{Path, PathBuf};

use fleetline_worker::FunctionMetadata;
use fleetline_worker::convert::function_json;

use crate::language::Language;
use crate::options::{LONGEST_FUNCTION_JSON, MOST_FUNCTIONS};

/// A discovered function: its metadata and script path, or the error from reading it.
pub(crate) struct Found {
    pub(crate) metadata: FunctionMetadata,
    pub(crate) script: Result<String, String>,
}

/// The directories below `root` that define a function, by name. Blocks.
pub(crate) fn folders(root: &Path) -> Result<Vec<PathBuf>, String> {
    let entries = fs::read_dir(root).map_err(|error| format!("{}: {error}", root.display()))?;
    let mut folders: Vec<_> = entries
        .flatten()
        .map(|entry| entry.path())
        .filter(|path| path.join("function.json").is_file())
        .collect();
    folders.sort();
    Ok(folders)
}

/// All functions below `root`, by name. Blocks.
pub(crate) fn functions(root: &Path, language: Language) -> Result<Vec<Found>, String> {
    let folders = folders(root)?;
    if folders.len() > MOST_FUNCTIONS {
        return Err(format!("the app has {} functions, allowed are {MOST_FUNCTIONS}", folders.len()));
    }
    Ok(folders.iter().filter_map(|folder| function(folder, language)).collect())
}

fn function(folder: &Path, language: Language) -> Option<Found> {
    let name = folder.file_name()?.to_string_lossy().into_owned();
    let directory = folder.to_string_lossy().into_owned();
    match read(folder, &name, &directory) {
        Ok(Some(metadata)) => {
            Some(Found { script: script(folder, &metadata.script_file, language), metadata })
        }
        Ok(None) => None,
        Err(reason) => {
            let metadata =
                FunctionMetadata { id: name.clone(), name, directory, ..FunctionMetadata::default() };
            Some(Found { metadata, script: Err(reason) })
        }
    }
}

fn read(folder: &Path, name: &str, directory: &str) -> Result<Option<FunctionMetadata>, String> {
    let content = read_limited(&folder.join("function.json"))?;
    function_json(name, directory, &content).map_err(|error| error.to_string())
}

fn read_limited(path: &Path) -> Result<Vec<u8>, String> {
    let name = path.file_name().unwrap_or_default().display();
    let length = fs::metadata(path).map_err(|error| format!("{name}: {error}"))?.len();
    if length > LONGEST_FUNCTION_JSON {
        return Err(format!("{name} has {length} bytes, allowed are {LONGEST_FUNCTION_JSON}"));
    }
    fs::read(path).map_err(|error| format!("{name}: {error}"))
}

/// Reads one of an app's JSON files.
pub(crate) fn read_json(path: &Path) -> Result<serde_json::Value, String> {
    fleetline_worker::app_json(&read_limited(path)?)
}

/// The entries of a directory, or none if it can't be read.
pub(crate) fn files(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path())
}

pub(crate) fn has_extension(path: &Path, extensions: &[&str]) -> bool {
    path.extension().is_some_and(|found| extensions.iter().any(|wanted| found.eq_ignore_ascii_case(wanted)))
}

/// The script that function.json names, else the script with a usual name, else the only script.
fn script(folder: &Path, named: &str, language: Language) -> Result<String, String> {
    let named = named.replace('\\', "/");
    let (candidates, extensions): (&[&str], &[&str]) = match language {
        Language::Custom => return Ok(String::new()),
        _ if !named.is_empty() => (&[named.as_str()], &[]),
        Language::Python => (&["__init__.py", "main.py"], &["py"]),
        Language::Node => (&["run.js", "index.js", "index.mjs", "index.cjs"], &["js", "mjs", "cjs"]),
        Language::Java | Language::Dotnet => return Err("function.json has no scriptFile".to_owned()),
    };
    let only = || {
        let mut scripts = files(folder).filter(|path| has_extension(path, extensions));
        scripts.next().filter(|_| scripts.next().is_none())
    };
    let found = candidates.iter().map(|name| folder.join(name)).find(|path| path.is_file());
    let Some(path) = found.or_else(only) else {
        let is_typescript =
            named.contains("dist/") || files(folder).any(|path| has_extension(&path, &["ts"]));
        let advice = if is_typescript { "; compile TypeScript first (npm run build)" } else { "" };
        return Err(format!("the script {} is missing{advice}", candidates.join(" or ")));
    };
    // `../shared/code.py` is allowed; the path that is sent has no `..`.
    let path = fs::canonicalize(&path).map_err(|error| format!("the script {}: {error}", path.display()))?;
    Ok(path.to_string_lossy().into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn functions_are_found_by_folder_and_faults_stay_with_theirs() {
        let root = tempfile::tempdir().unwrap();
        let write = |name: &str, json: &str, script: &str| {
            let folder = root.path().join(name);
            fs::create_dir(&folder).unwrap();
            fs::write(folder.join("function.json"), json).unwrap();
            fs::write(folder.join(script), "").unwrap();
        };
        let bindings = r#"{"bindings":[{"type":"timerTrigger","name":"t","direction":"in"}]}"#;
        write("good", bindings, "__init__.py");
        write("broken", "{", "__init__.py");
        write("no_script", bindings, "other.txt");
        write("off", r#"{"disabled":true,"bindings":[]}"#, "__init__.py");
        fs::create_dir(root.path().join("shared")).unwrap();
        let found = functions(root.path(), Language::Python).unwrap();
        let names: Vec<_> = found.iter().map(|one| one.metadata.name.as_str()).collect();
        assert_eq!(names, ["broken", "good", "no_script"]);
        assert!(found[0].script.as_ref().unwrap_err().contains("not JSON"));
        assert!(found[1].script.as_ref().unwrap().ends_with("good/__init__.py"));
        assert!(found[2].script.as_ref().unwrap_err().contains("is missing"));
    }
}
