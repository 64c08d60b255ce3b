//! The golden samples of a claim, a listing and a record of digests. `jepsen/releases` includes this file, so the samples must never change after a release.

/// The name and the value of each document.
pub(crate) const DOCUMENTS: &[(&str, &str)] = &[
    ("apply/created/streams/alarms", r#"{"owner":"default","identity":"17"}"#),
    ("apply/listed/devices/pump", r#"{"default":[["tags","site"]]}"#),
    (
        "apply/digests/policies/app",
        r#"{"salt":"5a","atStart":{"depth":1,"fields":{"0a":"1b"}},"onRequest":{"depth":1,"fields":{"0a":"1b"}},"behind":{"2":"3c"}}"#,
    ),
];
