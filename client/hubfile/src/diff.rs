//! Formats the changes of an apply for people. The report must have passed [`crate::HubFile::hide_references`].

use fleetline_saved::escape;
use fleetline_settings::hub_file::{Change, ChangeAction, FieldChange, Report};
use serde_json::Value;

/// Printed instead of a secret.
pub(crate) const HIDDEN: &str = "(secret)";
/// The maximum characters that are printed of one value.
const VALUE_CHARS_MAX: usize = 200;

/// Joins a section, a name and a field with dots. Empty parts are left out.
pub fn entry_path(parts: &[&str]) -> String {
    let parts: Vec<&str> = parts.iter().copied().filter(|part| !part.is_empty()).collect();
    escape::line(&parts.join(".")).into_owned()
}

/// One line for the entry, followed by a line for each field that changes.
pub fn describe_change(change: &Change) -> String {
    let sign = match change.action {
        ChangeAction::Create => '+',
        ChangeAction::Update => '~',
        ChangeAction::Delete => '-',
    };
    let mut lines = vec![format!("{sign} {}", entry_path(&[&change.section, &change.name]))];
    lines.extend(change.fields.iter().map(describe_field));
    lines.join("\n    ")
}

fn describe_field(field: &FieldChange) -> String {
    let values = match (&field.old, &field.new) {
        _ if field.secret => HIDDEN.to_owned(),
        (Some(old), Some(new)) => format!("{} -> {}", shortened(old), shortened(new)),
        (None, Some(new)) => shortened(new),
        (_, None) => "(removed)".to_owned(),
    };
    if field.place.is_empty() { values } else { format!("{}: {values}", escape::line(&field.place)) }
}

fn shortened(value: &Value) -> String {
    let text = value.to_string();
    match text.char_indices().nth(VALUE_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}

/// The number of entries for each kind of change.
pub fn summary(report: &Report, is_dry_run: bool) -> String {
    let count = |action| report.changes.iter().filter(|change| change.action == action).count();
    let [created, updated, deleted] =
        [ChangeAction::Create, ChangeAction::Update, ChangeAction::Delete].map(count);
    let unchanged = report.unchanged;
    if is_dry_run {
        format!("{created} to create, {updated} to update, {deleted} to delete, {unchanged} unchanged")
    } else {
        format!("{created} created, {updated} updated, {deleted} deleted, {unchanged} unchanged")
    }
}
