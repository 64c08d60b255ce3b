//! The files and users that the readers of all import formats share.

use std::path::Path;

use fleetline_acl::NAME_BYTES_MAX;
use fleetline_acl::hash::PasswordHash;

use super::report::Report;
use crate::json_input;

/// The name and text of a file, whose lines all end with `\n`.
pub(super) struct File {
    pub(super) name: String,
    pub(super) text: String,
}

impl File {
    pub(super) fn read(path: &Path, report: &mut Report) -> Option<File> {
        let name = path.display().to_string();
        let text =
            std::fs::read(path).map_err(|error| error.to_string()).and_then(|bytes| json_input::text(&bytes));
        let text = text.map_err(|error| report.error(&name, error)).ok()?;
        // A failed export leaves an empty file, which would take all permissions from existing clients.
        if text.trim().is_empty() {
            report.error(&name, "the file is empty: export it again, or leave it out");
            return None;
        }
        // Files that were joined have a byte order mark in the middle.
        Some(File { name, text: text.replace("\r\n", "\n").replace('\r', "\n").replace("\n\u{feff}", "\n") })
    }

    /// The place of a line, for the report.
    pub(super) fn line(&self, number: usize) -> String {
        format!("{}, line {number}", self.name)
    }
}

/// Notes a character that people can't see or can't tell from a space. It is kept, because MQTT compares bytes.
pub(super) fn note_invisible(place: &str, what: &str, text: &str, report: &mut Report) {
    let is_invisible = |char: &char| {
        char.is_control()
            || char.is_whitespace() && *char != ' '
            || matches!(char, '\u{ad}' | '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{2060}' | '\u{feff}')
    };
    if let Some(char) = text.chars().find(is_invisible) {
        report.note(
            place,
            format!("{what} has the invisible character U+{:04X}, which is kept", u32::from(char)),
        );
    }
}

/// A user's password.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum Secret {
    Password(String),
    Hash(String),
    /// Only the rules name this user.
    Missing,
}

fleetline_types::debug_without_secrets!(
    enum Secret {
        Password {},
        Hash {},
        Missing,
    }
);

/// A user of the other broker.
#[derive(Clone, Debug)]
pub(super) struct User {
    pub(super) place: String,
    pub(super) name: String,
    pub(super) secret: Secret,
    /// EMQX applies no rules to it.
    pub(super) is_superuser: bool,
}

impl User {
    /// A user that is no superuser.
    pub(super) fn new(place: &str, name: &str, secret: Secret) -> User {
        User { place: place.to_owned(), name: name.to_owned(), secret, is_superuser: false }
    }

    pub(super) fn check(&self) -> Result<(), String> {
        if self.name.is_empty() {
            return Err("the user name is empty".to_owned());
        }
        if self.name.len() > NAME_BYTES_MAX || self.name.contains(char::is_control) {
            return Err(format!("a user name has at most {NAME_BYTES_MAX} bytes, and no control characters"));
        }
        match &self.secret {
            Secret::Hash(hash) => PasswordHash::parse(hash).map(drop).map_err(|cause| {
                format!("the password of {} can't be imported: {cause}. Set a new password for this user, or remove it", self.name)
            }),
            Secret::Password(_) | Secret::Missing => Ok(()),
        }
    }
}
