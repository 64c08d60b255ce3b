//! Adds up the hub's checks of all pieces of a file, and describes what an import would do.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::BuildHasher;
use std::path::Path;

use fleetline_saved::escape;
use serde::Deserialize;

use crate::CliError;

/// How many invalid lines are shown.
const ERRORS_SHOWN: usize = 20;
/// How many identities are named as examples.
const EXAMPLES: usize = 3;
/// More lines than this need a confirmation.
const UNCONFIRMED_MAX: u64 = 1000;
/// How many different effects with the same verb are named for each kind of change.
const EFFECTS_MAX: usize = 40;
const DELETIONS: &str = "identities to delete";

/// Why a line is invalid or wasn't applied. The line number counts from the start of its piece.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Problem {
    line: u64,
    column: Option<u64>,
    error_status: String,
}

impl Problem {
    pub(super) fn describe(&self, lines_before: u64) -> String {
        let column = self.column.map(|column| format!(", column {column}")).unwrap_or_default();
        format!("line {}{column}: {}", lines_before + self.line, escape::line(&self.error_status))
    }
}

#[derive(Deserialize)]
struct ValidLine {
    line: u64,
    /// `DEVICE` or `DEVICE/MODULE`.
    identity: String,
    action: String,
    /// Phrases such as `removes tags.site`. The hub omits them for a caller who may not read devices.
    #[serde(default)]
    effects: Vec<String>,
}

/// A number of lines, and the identities of the first lines.
#[derive(Default)]
struct Tally {
    count: u64,
    examples: Vec<String>,
}

impl Tally {
    fn add(&mut self, identity: &str) {
        self.count += 1;
        if self.examples.len() < EXAMPLES {
            self.examples.push(identity.to_owned());
        }
    }

    fn describe(&self, title: &str) -> String {
        let more = if self.count > EXAMPLES as u64 { ", …" } else { "" };
        format!("{}: {} ({}{more})", escape::line(title), self.count, self.examples.join(", "))
    }
}

/// The lines of one kind of change.
#[derive(Default)]
struct Change {
    lines: Tally,
    effects: BTreeMap<String, Tally>,
}

impl Change {
    fn add(&mut self, valid: ValidLine) {
        self.lines.add(&valid.identity);
        let mut effects = BTreeSet::new();
        for effect in valid.effects {
            // Files can name any number of twin values. Additions must not crowd out the other effects.
            let verb = effect.split(' ').next().unwrap_or_default();
            let is_crowded = effect.contains('.')
                && !self.effects.contains_key(&effect)
                && self.effects.keys().filter(|known| known.starts_with(verb)).count() >= EFFECTS_MAX;
            let effect = if is_crowded { format!("{verb} further values") } else { effect };
            if effects.insert(effect.clone()) {
                self.effects.entry(effect).or_default().add(&valid.identity);
            }
        }
    }
}

/// How many lines a note applies to, and the first of them.
#[derive(Deserialize)]
struct Occurrences {
    count: u64,
    line: u64,
}

/// The hub's response to the check of a piece.
#[derive(Deserialize)]
pub(super) struct Checked {
    lines: u64,
    valid: Vec<ValidLine>,
    errors: Vec<Problem>,
    notes: BTreeMap<String, Occurrences>,
}

impl Checked {
    /// The columns of a converted file mean nothing to the user.
    pub(super) fn forget_columns(&mut self) {
        self.errors.iter_mut().for_each(|problem| problem.column = None);
    }

    pub(super) fn has_modules(&self) -> bool {
        self.valid.iter().any(|line| line.identity.contains('/'))
    }
}

/// The result of checking the pieces so far.
#[derive(Default)]
pub(super) struct Preview {
    /// All lines, including blank lines.
    pub(super) lines: u64,
    /// Whether the lines change only the values that they have.
    pub(super) merges: bool,
    changes: BTreeMap<&'static str, Change>,
    notes: BTreeMap<String, Occurrences>,
    /// The line that writes each identity. A hash of the ID needs less memory than the ID.
    written: HashMap<u64, u64>,
    /// Descriptions of lines that write an identity again.
    repeated: Vec<String>,
    invalid: u64,
    errors: Vec<String>,
}

impl Preview {
    pub(super) fn add(&mut self, piece: Checked) {
        self.invalid += piece.errors.len() as u64;
        let shown = piece.errors.iter().take(ERRORS_SHOWN - self.errors.len());
        self.errors.extend(shown.map(|problem| problem.describe(self.lines)));
        for (text, found) in piece.notes {
            self.note(text, found);
        }
        for valid in piece.valid {
            let kind = match (valid.action.as_str(), valid.identity.contains('/')) {
                ("delete", _) => DELETIONS,
                ("updateTwin", _) => "twins to update",
                (_, true) if self.merges => "modules to create or update",
                (_, false) if self.merges => "devices to create or update",
                (_, true) => "modules to create or overwrite",
                (_, false) => "devices to create or overwrite",
            };
            if valid.action == "write" {
                self.check_repetition(&valid);
            }
            self.changes.entry(kind).or_default().add(valid);
        }
        self.lines += piece.lines;
    }

    /// Adds a note that the command has found itself, before the first piece.
    pub(super) fn note_line(&mut self, line: u64, text: String) {
        self.note(text, Occurrences { count: 1, line });
    }

    /// Adds an invalid line that the command has found itself.
    pub(super) fn refuse_line(&mut self, line: u64, cause: &str) {
        self.invalid += 1;
        if self.errors.len() < ERRORS_SHOWN {
            self.errors.push(format!("line {line}: {cause}"));
        }
    }

    fn note(&mut self, text: String, found: Occurrences) {
        self.notes.entry(text).or_insert(Occurrences { count: 0, line: self.lines + found.line }).count +=
            found.count;
    }

    fn check_repetition(&mut self, valid: &ValidLine) {
        let line = self.lines + valid.line;
        let Some(earlier) = self.written.insert(self.written.hasher().hash_one(&valid.identity), line) else {
            return;
        };
        self.note(
            "an identity is repeated, and its last line wins".to_owned(),
            Occurrences { count: 1, line: valid.line },
        );
        if self.repeated.len() < ERRORS_SHOWN {
            self.repeated.push(format!("note: line {line} repeats {} of line {earlier}", valid.identity));
        }
    }

    /// Fails if a line is invalid, or if the file has nothing to import.
    pub(super) fn require_valid(&self, file: &Path) -> Result<(), CliError> {
        let file = file.display();
        if self.invalid > 0 {
            let more = self.invalid - self.errors.len() as u64;
            let more = if more > 0 { format!("\n  and {more} more") } else { String::new() };
            let errors = self.errors.join("\n  ");
            return Err(CliError::Failed(format!(
                "{file} has invalid lines, so nothing was changed:\n  {errors}{more}"
            )));
        }
        if self.changes.is_empty() {
            Err(CliError::Failed(format!("{file} contains no devices")))
        } else {
            Ok(())
        }
    }

    pub(super) fn needs_confirmation(&self) -> bool {
        self.changes.contains_key(DELETIONS)
            || self.changes.values().map(|change| change.lines.count).sum::<u64>() > UNCONFIRMED_MAX
    }

    pub(super) fn describe(&self) -> Vec<String> {
        let changes = self.changes.iter().flat_map(|(kind, Change { lines, effects })| {
            let effects = effects.iter().map(|(effect, tally)| format!("  {}", tally.describe(effect)));
            std::iter::once(lines.describe(kind)).chain(effects)
        });
        let notes = self.notes.iter().map(|(text, Occurrences { count, line })| {
            let more = if *count > 1 { format!(" and {} more", count - 1) } else { String::new() };
            format!("note: {} (line {line}{more})", escape::line(text))
        });
        changes.chain(notes).chain(self.repeated.iter().cloned()).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn effects_are_counted_and_additions_do_not_hide_a_removal() {
        let line = |id: &str, effects: Vec<String>| json!({"line": 1, "identity": id, "action": "write", "effects": effects});
        let many = (0..EFFECTS_MAX + 2).map(|number| format!("adds tags.t{number}")).collect();
        let removal = || vec!["removes tags.site".to_owned()];
        let valid = [line("a", many), line("b", removal()), line("c", removal())];
        let mut preview = Preview { merges: true, ..Preview::default() };
        preview.add(
            serde_json::from_value(json!({"lines": 3, "valid": valid, "errors": [], "notes": {}})).unwrap(),
        );
        let lines = preview.describe();
        assert_eq!(lines[..2], ["devices to create or update: 3 (a, b, c)", "  adds further values: 1 (a)"]);
        assert_eq!(lines[EFFECTS_MAX + 2..], ["  removes tags.site: 2 (b, c)"]);
    }

    #[test]
    fn pieces_add_up() {
        let mut preview = Preview::default();
        let mut add = |identity: &str, action: &str| {
            let valid = json!([{"line": 2, "identity": identity, "action": action}]);
            let piece =
                json!({"lines": 5, "valid": valid, "errors": [], "notes": {"n": {"count": 1, "line": 2}}});
            preview.add(serde_json::from_value(piece).unwrap());
            preview.needs_confirmation()
        };
        assert_eq!(
            [add("a", "write"), add("a/m", "write"), add("a", "write"), add("b", "delete")],
            [false, false, false, true]
        );
        let expected = [
            "devices to create or overwrite: 2 (a, a)",
            "identities to delete: 1 (b)",
            "modules to create or overwrite: 1 (a/m)",
            "note: an identity is repeated, and its last line wins (line 12)",
            "note: n (line 2 and 3 more)",
            "note: line 12 repeats a of line 2",
        ];
        assert_eq!(preview.describe(), expected);
    }
}
