//! `fleetline context`: names for context directories, and the context that commands use by default.
//!
//! The user's file of names holds only paths, so the credentials stay in their directories.
//!
//! Invariant: a name that is unknown or ambiguous is an error. It never falls back to another hub.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

use clap::Subcommand;
use fleetline_saved::variable;
use fleetline_settings::checks;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::CliError;
use crate::output::Format;
use crate::table::{cell, table};
use crate::user_files::{in_file, unreadable};

/// Commands on named contexts.
#[derive(Subcommand, Debug)]
#[non_exhaustive]
pub enum ContextCommand {
    /// Gives a context directory a name, which --context and FLEETLINE_CONTEXT accept.
    #[command(after_help = "Example:
  fleetline context create prod ~/hubs/prod
  fleetline --context prod device list

The names are in fleetline/contexts.json below XDG_CONFIG_HOME or ~/.config. FLEETLINE_CONTEXTS_FILE names another file.")]
    Create {
        /// The name.
        name: String,
        /// The context directory, such as a copy of `client/` in a node's data directory.
        #[arg(value_name = "DIR")]
        directory: PathBuf,
    },
    /// Lists the named contexts, and marks the default.
    List,
    /// Makes a context the default of commands that name no hub.
    Use {
        /// The name.
        #[arg(required_unless_present = "none")]
        name: Option<String>,
        /// Use the hub on this machine again.
        #[arg(long, conflicts_with = "name")]
        none: bool,
    },
    /// Deletes a name. Its directory stays.
    Delete {
        /// The name.
        name: String,
    },
}

/// The user's named contexts.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NamedContexts {
    current: Option<String>,
    directories: BTreeMap<String, PathBuf>,
}

fn file_path() -> Option<PathBuf> {
    let base = variable("XDG_CONFIG_HOME").map(PathBuf::from);
    let base = base.or_else(|| variable("HOME").map(|home| Path::new(&home).join(".config")));
    variable("FLEETLINE_CONTEXTS_FILE")
        .map(PathBuf::from)
        .or(base.map(|base| base.join("fleetline/contexts.json")))
}

impl NamedContexts {
    /// Reads the user's file. Without a file, there are no names.
    ///
    /// # Errors
    /// The file exists, and can't be read.
    pub fn read() -> Result<NamedContexts, CliError> {
        // After `sudo -u`, HOME may be another user's directory, which can't be entered.
        let Some(path) = file_path().filter(|path| path.exists()) else {
            return Ok(NamedContexts::default());
        };
        match fleetline_saved::read(&path) {
            Ok(text) if text.trim().is_empty() => Ok(NamedContexts::default()),
            Ok(text) => serde_json::from_str(&text).map_err(|error| in_file(&path, error)),
            Err(error) => Err(unreadable(&path, error)),
        }
    }

    fn write(&self) -> Result<(), CliError> {
        let path =
            file_path().ok_or_else(|| CliError::Failed("set HOME or FLEETLINE_CONTEXTS_FILE".to_owned()))?;
        let replace = || -> io::Result<()> {
            // The file may be a link into a repository of the user's settings.
            let path = path.canonicalize().or_else(|_| std::path::absolute(&path))?;
            if path.exists() && !path.is_file() {
                return Err(io::Error::new(ErrorKind::InvalidInput, "it is not a regular file"));
            }
            let directory = path.parent().unwrap_or(Path::new("/"));
            std::fs::create_dir_all(directory)?;
            let mut file = tempfile::NamedTempFile::new_in(directory)?;
            writeln!(file, "{}", serde_json::to_string_pretty(self)?)?;
            file.as_file().sync_all()?;
            file.persist(&path)?;
            Ok(())
        };
        replace().map_err(|error| in_file(&path, error))
    }

    fn directory(&self, name: &str) -> Result<&Path, CliError> {
        self.directories.get(name).map(PathBuf::as_path).ok_or_else(|| {
            CliError::Failed(format!(
                "there is no context {name}\nhint: `fleetline context list` shows the names"
            ))
        })
    }

    /// The name and the directory of the default context, if the user has chosen such a context.
    ///
    /// # Errors
    /// The file names a context that it doesn't have.
    pub fn current(&self) -> Result<Option<(&str, &Path)>, CliError> {
        let Some(name) = self.current.as_deref() else { return Ok(None) };
        Ok(Some((name, self.directory(name)?)))
    }

    /// The directory that a value of `--context` means.
    ///
    /// # Errors
    /// The value is a name, and also another context in the current directory.
    pub fn resolve(&self, given: &Path) -> Result<PathBuf, CliError> {
        let Some(directory) = given.to_str().and_then(|name| self.directories.get(name)) else {
            return Ok(given.to_owned());
        };
        if is_context(given) && given.canonicalize().ok() != directory.canonicalize().ok() {
            let (name, directory) = (given.display(), directory.display());
            return Err(CliError::Usage(format!(
                "{name} is both a named context and a directory here\nhint: write ./{name} or {directory}"
            )));
        }
        Ok(directory.clone())
    }

    fn create(&mut self, name: &str, directory: &Path) -> Result<(), CliError> {
        checks::name(name).map_err(CliError::Usage)?;
        if !is_context(directory) {
            return Err(in_file(
                directory,
                "this is no context directory: it has neither endpoints nor hub.json",
            ));
        }
        let directory = std::path::absolute(directory)?;
        if let Some(other) = self.directories.get(name).filter(|other| **other != directory) {
            let other = other.display();
            return Err(CliError::Failed(format!(
                "the context {name} already means {other}\nhint: run `fleetline context delete {name}` first"
            )));
        }
        self.directories.insert(name.to_owned(), directory);
        Ok(())
    }

    fn list(&self, format: Format) {
        let row = |(name, directory): (&String, &PathBuf)| {
            let is_current = self.current.as_ref() == Some(name);
            json!({ "name": name, "directory": directory.display().to_string(), "current": is_current })
        };
        let rows: Vec<Value> = self.directories.iter().map(row).collect();
        if !format.print_json(&rows) {
            let cells = |row: &Value| {
                let mark = if row["current"] == true { "yes" } else { "" };
                [cell(&row["name"]), mark.to_owned(), cell(&row["directory"])]
            };
            say!("{}", table(["NAME", "CURRENT", "DIRECTORY"], rows.iter().map(cells)));
        }
    }
}

fn is_context(directory: &Path) -> bool {
    ["endpoints", "hub.json"].iter().any(|name| directory.join(name).is_file())
}

impl ContextCommand {
    /// Runs the command.
    ///
    /// # Errors
    /// The name is invalid or unknown, or the file of names can't be read or written.
    pub fn run(self, format: Format) -> Result<(), CliError> {
        const LOCAL: &str = "commands now use the hub on this machine";
        let mut contexts = NamedContexts::read()?;
        let message = match self {
            ContextCommand::List => {
                contexts.list(format);
                return Ok(());
            }
            ContextCommand::Create { name, directory } => {
                contexts.create(&name, &directory)?;
                format!("created the context {name}")
            }
            ContextCommand::Use { name: Some(name), .. } => {
                contexts.directory(&name)?;
                contexts.current = Some(name.clone());
                format!("commands now use the context {name}")
            }
            ContextCommand::Use { name: None, .. } => {
                contexts.current = None;
                LOCAL.to_owned()
            }
            ContextCommand::Delete { name } => {
                contexts.directory(&name)?;
                contexts.directories.remove(&name);
                match contexts.current.take_if(|current| *current == name) {
                    Some(_) => format!("deleted the context {name}; {LOCAL}"),
                    None => format!("deleted the context {name}"),
                }
            }
        };
        contexts.write()?;
        say!("{message}");
        Ok(())
    }
}
