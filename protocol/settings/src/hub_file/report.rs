//! The responses of `POST /hub/plan`, `POST /hub/apply` and `GET /hub/export`.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::problem::FileProblem;

/// The planned or completed changes of applying a file. It contains no secret.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Report {
    /// The errors of the file. If there are any, nothing was changed.
    pub problems: Vec<FileProblem>,
    /// The planned changes. If the file was applied, these are the changes that were made.
    pub changes: Vec<Change>,
    /// The number of entries that match the file already.
    pub unchanged: u64,
    /// The entries that pruning would delete.
    pub kept: Vec<EntryName>,
    /// The apps whose archives must be uploaded first. If there are any, nothing was changed.
    pub uploads: Vec<EntryName>,
    /// The lines that are written for an earlier release, each with its edit. The file was read as if it had these edits.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub outdated: Vec<FileProblem>,
    /// The data that the changes discard, as one phrase for each item. Only a plan has it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub discards: Vec<String>,
    /// The change at which applying has stopped.
    pub failure: Option<Failure>,
}

/// The change of one entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// The section.
    pub section: String,
    /// The entry, such as `reader` or `routes.hot`. Empty for the plain fields of a hub setting.
    pub name: String,
    /// The action that is applied to an entry.
    pub action: ChangeAction,
    /// The fields that change. Empty for a deletion.
    pub fields: Vec<FieldChange>,
}

/// The action that is applied to an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ChangeAction {
    /// It is created.
    Create,
    /// It is changed.
    Update,
    /// It is deleted.
    Delete,
}

/// The change of one field.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FieldChange {
    /// Its path inside the entry. Empty if the entry is no object.
    pub place: String,
    /// Its value before, if it had a value.
    pub old: Option<Value>,
    /// Its value afterwards, if it has a value.
    pub new: Option<Value>,
    /// Whether the field is a secret. Both values are then omitted.
    pub secret: bool,
}

/// Identifies an entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryName {
    /// The section.
    pub section: String,
    /// The entry.
    pub name: String,
}

/// A change that has failed, or whose outcome is unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Failure {
    /// The section.
    pub section: String,
    /// The entry. Empty for a hub setting.
    pub name: String,
    /// The cause.
    pub text: String,
    /// Whether applying the same file again may succeed.
    pub is_transient: bool,
}

/// A part of an export.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportPage {
    /// Sections by name. The entries of one section can be spread over several pages.
    pub sections: Map<String, Value>,
    /// The parameter `from` of the next page, if there is such a page.
    pub next: Option<String>,
}
