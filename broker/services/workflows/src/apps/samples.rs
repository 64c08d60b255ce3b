//! Golden samples of a stored app, with every field set.
//!
//! `tests.rs` decodes each sample and encodes it again. `jepsen/releases` includes this file, and stores the samples in the data
//! of each release. A sample must never change after a release.

/// The name and the value of each document.
pub(crate) const DOCUMENTS: &[(&str, &str)] = &[(
    "wf/a/aa-01/0000",
    concat!(
        r#"{"workflows":{"order":{"definition":{"triggers":{"manual":{"type":"Request"}},"actions":{}},"stateless":true,"#,
        r#""parameters":{"limit":90},"secure":["token"]}},"connections":{"managedApiConnections":{}}}"#,
    ),
)];

/// The name and the value of each hub setting.
pub(crate) const SETTINGS: &[(&str, &str)] = &[
    (
        "workflow-app/plant",
        concat!(
            r#"{"versions":[{"version":3,"package":{"id":"aa-01","sha256":"aa","size":7},"atMs":5}],"active":3,"#,
            r#""connections":{"forms":{"kind":"request"}},"settings":{"SITE":"north"},"secrets":{"order":{"token":"t"}},"#,
            r#""workflows":{"order":{"enabled":true,"sinceMs":5,"fromMs":4,"triggers":6,"incarnation":8}},"#,
            r#""keys":{"primary":"p","secondary":"s"}}"#,
        ),
    ),
    // The fields that release 0.4.0 added.
    (
        "workflow-app/shop",
        concat!(
            r#"{"versions":[{"version":3,"package":{"id":"aa-01","sha256":"aa","size":7},"atMs":5,"showsResponses":true}],"#,
            r#""active":3,"connections":{"bus":{"kind":"stream","stream":"alarms","receiveFrom":"orders"}},"#,
            r#""settings":{},"secrets":{},"workflows":{"order":{"enabled":true,"sinceMs":5,"fromMs":4,"#,
            r#""sources":{"stream/orders":{"sinceMs":9,"fromMs":2}},"movedMs":10,"triggers":6,"incarnation":8}},"#,
            r#""keys":{"primary":"p","secondary":"s"}}"#,
        ),
    ),
];
