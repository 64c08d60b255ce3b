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
        if text.trim().is_empty() {
            report.note(&name, "the file is empty");
        }
        Some(File { name, text: text.replace("\r\n", "\n").replace('\r', "\n") })
    }

    /// The place of a line, for the report.
    pub(super) fn line(&self, number: usize) -> String {
        format!("{}, line {number}", self.name)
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
