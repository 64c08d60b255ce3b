//! Refuses the features of Blob Storage that the hub doesn't have. Ignoring them would store, return or delete something other
//! than the client means: Put Blob From URL, for example, has an empty body.

use http::Method;

use super::errors::StorageError;
use crate::call::Call;

/// Parameters that select an earlier state of a file.
const PARAMETERS: [&str; 3] = ["snapshot", "versionid", "deletetype"];

/// Headers of any request.
const HEADERS: [&str; 10] = [
    "x-ms-copy-source",
    "x-ms-encryption-key",
    "x-ms-encryption-scope",
    "x-ms-expiry-option",
    "x-ms-if-tags",
    "x-ms-immutability-policy-mode",
    "x-ms-immutability-policy-until-date",
    "x-ms-lease-id",
    "x-ms-tags",
    "if-unmodified-since",
];

/// Headers of a change, each with the value that needs no feature.
const OF_CHANGES: [(&str, &str); 4] = [
    ("if-modified-since", ""),
    ("if-none-match", "*"),
    ("x-ms-delete-snapshots", "include"),
    ("x-ms-legal-hold", "false"),
];

/// Fails if the request needs such a feature.
pub(super) fn check(call: &Call) -> Result<(), StorageError> {
    let is_given = |value: Option<&str>, harmless: &str| {
        value.map(str::trim).is_some_and(|value| !value.is_empty() && !value.eq_ignore_ascii_case(harmless))
    };
    if let Some(name) = PARAMETERS.into_iter().find(|name| is_given(call.query.get(name), "")) {
        let text = format!("the hub's files don't support the parameter {name}");
        return Err(StorageError::bad("UnsupportedQueryParameter", text));
    }
    let is_change = call.method == Method::PUT || call.method == Method::DELETE;
    let of_changes = OF_CHANGES.into_iter().filter(|_| is_change);
    let mut headers = HEADERS.into_iter().map(|name| (name, "")).chain(of_changes);
    match headers.find(|(name, harmless)| is_given(call.header(name), harmless)) {
        Some((name, _)) => {
            Err(StorageError::bad("UnsupportedHeader", format!("the hub's files don't support this {name}")))
        }
        None => Ok(()),
    }
}
