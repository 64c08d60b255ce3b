//! The golden samples of the documents about uploads. `jepsen/releases` includes this file, so a sample must never change
//! after a release.

/// The name and the value of each document.
pub(crate) const DOCUMENTS: &[(&str, &str)] = &[
    ("uploads/open/00ff", r#"{"u1":9}"#),
    ("uploads/file/00ff", r#"{"blob":"d/f","store":"a1","node":2,"size":3,"modifiedMs":4,"etag":"e"}"#),
    ("uploads/block/00ff/31", r#"{"blob":"d/f","store":"a1","node":2,"size":3,"modifiedMs":4,"etag":"e"}"#),
];
