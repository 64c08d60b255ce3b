//! The golden sample of a claim. `jepsen/releases` includes this file, so the sample must never change after a release.

/// The name and the value of each document.
pub(crate) const DOCUMENTS: &[(&str, &str)] =
    &[("apply/created/streams/alarms", r#"{"owner":"default","identity":"17"}"#)];
