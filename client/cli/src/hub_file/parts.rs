//! Reads the files that together describe a hub, and relates the hub's errors to the file that has the entry.
//!
//! Invariant: an entry is in one file, and so is a hub setting. The order of the files therefore doesn't matter.

use std::path::{Path, PathBuf};
use std::{fmt, io};

use fleetline_hubfile::{Environment, HubFile, read_text};
use fleetline_saved::escape;
use fleetline_settings::hub_file::{self, FileProblem, Report};
use serde_json::{Map, Value};

use super::skipped;
use super::sources::{self, ArchivePaths};
use crate::CliError;

/// One file.
struct Part {
    /// Its name in messages.
    name: String,
    file: HubFile,
}

impl Part {
    /// Whether it has this entry. An empty name stands for the whole section.
    fn has(&self, section: &str, name: &str) -> bool {
        self.file.sections.get(section).is_some_and(|entries| name.is_empty() || entries.get(name).is_some())
    }
}

/// A line of a hub file that is written for an earlier release.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct OutdatedLine {
    /// The name of the file.
    pub file: String,
    /// The line, from 1.
    pub line: usize,
    /// The path of the field, and the edit that it needs.
    pub edit: String,
}

impl fmt::Display for OutdatedLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{} is written for an earlier release: {}", self.file, self.line, self.edit)
    }
}

/// The files of one apply.
pub(super) struct Parts {
    parts: Vec<Part>,
    pub(super) archives: ArchivePaths,
    /// The hub files in subdirectories that were not read.
    pub(super) skipped: Vec<PathBuf>,
}

fn unreadable(name: impl fmt::Display, cause: impl fmt::Display) -> CliError {
    CliError::Failed(format!("the hub file {name} can't be read: {cause}"))
}

/// The path itself, or the YAML and JSON files in a directory. Subdirectories hold apps and secrets, so they are not searched.
fn files_at(path: &Path) -> Result<Vec<PathBuf>, CliError> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let found: io::Result<Vec<PathBuf>> =
        path.read_dir().and_then(|entries| entries.map(|entry| entry.map(|entry| entry.path())).collect());
    let mut files = found.map_err(|cause| unreadable(path.display(), cause))?;
    files.retain(|file| skipped::has_hub_file_name(file));
    files.sort();
    if files.is_empty() {
        return Err(unreadable(path.display(), "the directory has no .yaml, .yml or .json file"));
    }
    Ok(files)
}

impl Parts {
    /// Reads files, directories, and standard input for `-`. Blocks the thread.
    pub(super) fn read(paths: &[PathBuf]) -> Result<Parts, CliError> {
        let mut files = Vec::new();
        for path in paths {
            files.extend(files_at(path)?);
        }
        let mut parts =
            Parts { parts: Vec::new(), archives: ArchivePaths::new(), skipped: skipped::find(paths, &files) };
        for file in &files {
            parts.add(file)?;
        }
        Ok(parts)
    }

    fn add(&mut self, path: &Path) -> Result<(), CliError> {
        let (name, text) = if path == Path::new("-") {
            ("stdin".to_owned(), read_text(io::stdin()))
        } else {
            let opened = std::fs::File::open(path).map_err(|error| error.to_string());
            (path.display().to_string(), opened.and_then(read_text))
        };
        let text = text.map_err(|cause| unreadable(&name, cause))?;
        let directory = path.parent().unwrap_or(Path::new(""));
        let mut file =
            HubFile::parse(&text, &Environment { directory, variable: &|name| std::env::var(name).ok() });
        self.archives.extend(sources::load(&mut file, directory));
        let mut repeated = Vec::new();
        for (section, value) in &file.sections {
            let entries: Vec<&str> = match value.as_object() {
                Some(entries) if !hub_file::section(section).is_some_and(hub_file::is_setting) => {
                    entries.keys().map(String::as_str).collect()
                }
                _ => vec![""],
            };
            for entry in entries {
                if let Some(other) = self.parts.iter().find(|part| part.has(section, entry)) {
                    repeated.push((section.clone(), entry.to_owned(), format!("{} has it too", other.name)));
                }
            }
        }
        for (section, entry, text) in repeated {
            file.add_error(&section, &entry, "", &text);
        }
        self.parts.push(Part { name, file });
        Ok(())
    }

    /// The sections of all files.
    pub(super) fn sections(&self) -> Map<String, Value> {
        let mut sections = Map::new();
        for (name, value) in self.parts.iter().flat_map(|part| &part.file.sections) {
            match (sections.entry(name.as_str()).or_insert(Value::Null), value.clone()) {
                (Value::Object(entries), Value::Object(more)) => entries.extend(more),
                (section, value) => *section = value,
            }
        }
        sections
    }

    /// Fails with the files' own errors and the hub's `problems`, each with its file and line.
    pub(super) fn check(&self, problems: &[FileProblem]) -> Result<(), CliError> {
        let home = |problem: &FileProblem| {
            self.parts.iter().position(|part| part.has(&problem.section, &problem.name)).unwrap_or(0)
        };
        let (mut names, mut lines) = (Vec::new(), Vec::new());
        for (index, Part { name, file }) in self.parts.iter().enumerate() {
            let own: Vec<FileProblem> =
                problems.iter().filter(|problem| home(problem) == index).cloned().collect();
            let errors = file.errors(&own);
            names.extend((!errors.is_empty()).then_some(name.as_str()));
            lines.extend(
                errors
                    .iter()
                    .map(|error| format!("{name}:{}: {}", error.line, escape::indented(&error.text))),
            );
        }
        let count = match lines.len() {
            0 => return Ok(()),
            1 => "1 error".to_owned(),
            count => format!("{count} errors"),
        };
        let verb = if names.len() == 1 { "has" } else { "have" };
        let (names, lines) = (names.join(", "), lines.join("\n"));
        Err(CliError::Failed(format!("{names} {verb} {count}, so nothing was changed\n{lines}")))
    }

    /// The lines of these edits, in order.
    pub(super) fn outdated<'a>(&self, edits: impl IntoIterator<Item = &'a FileProblem>) -> Vec<OutdatedLine> {
        let locate = |edit: &FileProblem| {
            let part = self.parts.iter().find(|part| part.has(&edit.section, &edit.name))?;
            let found = part.file.locate_edit(edit)?;
            Some(OutdatedLine {
                file: part.name.clone(),
                line: found.line,
                edit: escape::line(&found.text).into_owned(),
            })
        };
        let mut lines: Vec<OutdatedLine> = edits.into_iter().filter_map(locate).collect();
        lines.sort();
        lines
    }

    /// The outdated lines that can be found without a hub.
    pub(super) fn removed_fields(&self) -> Vec<OutdatedLine> {
        self.outdated(self.parts.iter().flat_map(|part| &part.file.removed))
    }

    /// Removes the values of variables and files from a report.
    pub(super) fn hide_references(&self, report: &mut Report) {
        for part in &self.parts {
            part.file.hide_references(report);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::functions::pack::tests::folder;

    #[test]
    fn the_files_of_a_directory_form_one_description() {
        let files = [
            ("a.yaml", "devices: {a: {}}"),
            ("b.yml", "\ndevices: {b: {}}"),
            ("app/host.json", "{"),
            ("x.md", "{"),
        ];
        let directory = folder(&files);
        let parts = Parts::read(&[directory.path().to_owned()]).unwrap();
        parts.check(&[]).unwrap();
        assert_eq!(Value::from(parts.sections()), json!({ "devices": { "a": {}, "b": {} } }));
        let problem = FileProblem::new("devices", "b", fleetline_settings::Problem::new("", "refused"));
        let error = parts.check(&[problem]).unwrap_err().to_string();
        assert!(error.ends_with("b.yml:2: devices.b: refused") && !error.contains("a.yaml"), "{error}");
    }

    #[test]
    fn outdated_fields_are_accepted_and_named_with_their_lines() {
        let policies =
            "policies:\n  app:\n    rights: []\n    actions:\n      - events/read\n      - streams/write";
        let apps = "function-apps:\n  old:\n    source: app\n    compatibility: classic";
        let directory = folder(&[("a.yaml", policies), ("b.yaml", apps), ("app/host.json", "{}")]);
        let parts = Parts::read(&[directory.path().to_owned()]).unwrap();
        parts.check(&[]).unwrap();
        let edit =
            FileProblem::new("policies", "app", fleetline_settings::Problem::new("actions[1]", "remove it"));
        let lines: Vec<String> = [parts.outdated([&edit]), parts.removed_fields()]
            .concat()
            .iter()
            .map(ToString::to_string)
            .collect();
        assert_eq!(lines.len(), 2);
        assert!(
            lines[0]
                .ends_with("a.yaml:6 is written for an earlier release: policies.app.actions[1]: remove it"),
            "{lines:?}"
        );
        assert!(
            lines[1].contains(
                "b.yaml:4 is written for an earlier release: function-apps.old.compatibility: make the edits"
            ),
            "{lines:?}"
        );
    }

    #[test]
    fn skipped_hub_files_in_subdirectories_are_found() {
        let text = "streams: {s: {}}";
        let directory = folder(&[
            ("a.yaml", "devices: {a: {}}"),
            ("sub/s.yaml", text),
            ("sub/deep/d.json", r#"{"devices": {}}"#),
            ("..data/a.yaml", text),
            ("app/host.json", "{}"),
            ("app/data.yaml", text),
            ("secrets/account.json", r#"{"key": "k"}"#),
        ]);
        let [root, sub, deep, moved] =
            ["", "sub", "sub/deep/d.json", "sub/s.yaml"].map(|name| directory.path().join(name));
        assert_eq!(Parts::read(std::slice::from_ref(&root)).unwrap().skipped, [deep.clone(), moved]);
        assert_eq!(Parts::read(&[root, sub]).unwrap().skipped, [deep]);
    }

    #[test]
    fn repeated_entries_and_empty_directories_are_refused() {
        let text = "devices: {a: {}}\naccess: {tls13Only: true}";
        let directory = folder(&[("a.yaml", text), ("b.yaml", text), ("empty/x.md", "")]);
        let error = Parts::read(&[directory.path().to_owned()]).unwrap().check(&[]).unwrap_err().to_string();
        assert_eq!(error.matches("a.yaml has it too").count(), 2, "{error}");
        assert!(Parts::read(&[directory.path().join("empty")]).is_err());
    }
}
