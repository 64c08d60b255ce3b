//! The golden sample of a group's fingerprint. `jepsen/releases` includes this file, so the sample must never change after a
//! release.

/// The name and the value of each document.
pub(crate) const DOCUMENTS: &[(&str, &str)] = &[("group-expiry/seen/pod-7", "1234")];
