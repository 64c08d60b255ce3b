//! Finds and opens the files of a workflow app, and reads the values that the command line adds to them.
//!
//! Not here: what the files mean (`fleetline_workflow::project`).

use std::io::Read;
use std::path::{Path, PathBuf};

use clap::Args;
use fleetline_expression::{Object, Value};
use fleetline_workflow::project::{self, FILE_BYTES_MAX, File, Inputs, SHARED_FILES, WORKFLOW_FILE};

use crate::CliError;
use crate::user_files::in_file;

#[derive(Args, Debug)]
pub(crate) struct AppFiles {
    /// The directory of a Logic Apps Standard project, a workflow definition, or an ARM template.
    path: PathBuf,
    #[command(flatten)]
    values: GivenValues,
}

#[derive(Args, Debug, Default)]
pub(crate) struct GivenValues {
    /// A JSON file with parameter values: an ARM parameter file, or an object of names and values.
    #[arg(long, value_name = "FILE")]
    parameters: Option<PathBuf>,
    /// Sets a parameter, and overrides the files. You can repeat it.
    #[arg(long, value_name = "NAME=VALUE")]
    set: Vec<String>,
    /// Sets an app setting for appsetting(), and overrides local.settings.json. You can repeat it.
    #[arg(long, value_name = "NAME=VALUE")]
    setting: Vec<String>,
}

impl AppFiles {
    /// The files of the app at `path`.
    pub(crate) fn read(path: &Path) -> Result<Vec<File>, CliError> {
        Ok(AppFiles { path: path.to_owned(), values: GivenValues::default() }.load()?.0)
    }

    /// The app's files and the given values. The app is named after the directory or the file.
    pub(crate) fn load(&self) -> Result<(Vec<File>, Inputs), CliError> {
        let path = std::path::absolute(&self.path).map_err(|error| in_file(&self.path, error))?;
        let is_workflow_file = name_of(&path).eq_ignore_ascii_case(WORKFLOW_FILE) && path.is_file();
        if !is_workflow_file && !path.is_dir() {
            let app = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
            return Ok((
                vec![File { path: name_of(&path), text: read_text(&self.path)? }],
                self.values.load(app)?,
            ));
        }
        let directory = path.parent().filter(|_| is_workflow_file).unwrap_or(&path);
        // Only a path that ends in `..` is resolved, so that a symbolic link keeps its own name.
        let directory =
            if directory.file_name().is_some() { directory.to_owned() } else { directory.canonicalize()? };
        let mut paths = if is_workflow_file { Vec::new() } else { standard_workflows(&directory)? };
        let own = entries(&directory)?;
        let lone = own.iter().find(|(name, _)| name.eq_ignore_ascii_case(WORKFLOW_FILE)).cloned();
        if lone.is_none() && paths.is_empty() {
            paths.extend(
                own.into_iter()
                    .filter(|(name, path)| name.to_ascii_lowercase().ends_with(".json") && path.is_file()),
            );
        } else {
            // One workflow of a project still gets the project's parameters.
            let project =
                directory.parent().filter(|parent| paths.is_empty() && parent.join("host.json").is_file());
            let shared = project.map_or(Ok(own), entries)?;
            paths.extend(lone);
            paths.extend(
                shared
                    .into_iter()
                    .filter(|(name, _)| SHARED_FILES.contains(&name.to_ascii_lowercase().as_str())),
            );
        }
        let files = paths.into_iter().map(|(name, path)| Ok(File { path: name, text: read_text(&path)? }));
        Ok((files.collect::<Result<_, CliError>>()?, self.values.load(name_of(&directory))?))
    }
}

impl GivenValues {
    pub(super) fn load(&self, app: String) -> Result<Inputs, CliError> {
        let from_file = match &self.parameters {
            Some(path) => {
                project::parameter_values(&read_text(path)?).map_err(|cause| in_file(path, cause))?
            }
            None => Object::new(),
        };
        Ok(Inputs {
            app,
            parameters: assign(from_file, "--set", &self.set)?,
            settings: assign(Object::new(), "--setting", &self.setting)?,
        })
    }
}

fn assign(mut values: Object, option: &str, assignments: &[String]) -> Result<Object, CliError> {
    for assignment in assignments {
        let parts = assignment.split_once('=').filter(|(name, _)| !name.trim().is_empty());
        let (name, value) = parts.ok_or_else(|| CliError::Usage(format!("{option} needs NAME=VALUE")))?;
        values.retain(|other, _| !other.eq_ignore_ascii_case(name.trim()));
        values.insert(name.trim().to_owned(), value.into());
    }
    Ok(values)
}

/// Each `NAME/workflow.json` in the directory: its path in the app, and its path on disk.
fn standard_workflows(directory: &Path) -> Result<Vec<(String, PathBuf)>, CliError> {
    let mut found = Vec::new();
    for (name, path) in entries(directory)?.into_iter().filter(|(_, path)| path.is_dir()) {
        let files = entries(&path)?.into_iter().filter(|(file, _)| file.eq_ignore_ascii_case(WORKFLOW_FILE));
        found.extend(files.map(|(file, path)| (format!("{name}/{file}"), path)));
    }
    Ok(found)
}

/// The names and paths in a directory, sorted and without hidden ones.
fn entries(directory: &Path) -> Result<Vec<(String, PathBuf)>, CliError> {
    let list = || {
        directory
            .read_dir()?
            .map(|entry| entry.map(|entry| (name_of(&entry.path()), entry.path())))
            .collect::<std::io::Result<Vec<_>>>()
    };
    let mut entries = list().map_err(|error| in_file(directory, error))?;
    entries.retain(|(name, _)| !name.starts_with('.'));
    entries.sort();
    Ok(entries)
}

fn name_of(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

fn read_text(path: &Path) -> Result<String, CliError> {
    let mut bytes = Vec::new();
    let read = std::fs::File::open(path)
        .and_then(|file| file.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes));
    if read.map_err(|error| in_file(path, error))? > FILE_BYTES_MAX {
        return Err(in_file(
            path,
            format!("the file is larger than the limit of {} MiB", FILE_BYTES_MAX >> 20),
        ));
    }
    fleetline_saved::text(&bytes).map_err(|cause| in_file(path, cause))
}

pub(super) fn read_json(path: &Path) -> Result<Value, CliError> {
    project::parse_json(&read_text(path)?).map_err(|cause| in_file(path, cause))
}

/// An argument that is JSON, or the path of a JSON file.
pub(crate) fn read_input(argument: &str) -> Result<Value, CliError> {
    match project::parse_json(argument) {
        Ok(value) => Ok(value),
        Err(cause) if argument.trim_start().starts_with(['{', '[', '"']) => {
            Err(CliError::Usage(format!("the input, {cause}")))
        }
        Err(_) => read_json(Path::new(argument)),
    }
}
