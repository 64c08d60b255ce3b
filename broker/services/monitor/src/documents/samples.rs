//! Golden samples of the documents and settings that monitors store, with every field set.
//!
//! `jepsen/releases` includes this file. A sample must never change after a release.

/// The name and the value of each document.
pub(crate) const DOCUMENTS: &[(&str, &str)] = &[
    (
        "monitor/head/devices",
        concat!(
            r#"{"next":0,"activityFrom":0,"savedMs":3,"settingVersion":0,"rules":{"hot":{"hash":5,"sinceMs":6}},"#,
            r#""timeline":{"nowMs":7,"hasHeartbeat":true,"isSuspended":true,"nodes":[1],"#,
            r#""interruptions":[{"fromMs":1,"toMs":7,"isOutage":true}]}}"#,
        ),
    ),
    (
        "monitor/alarm/0-1",
        concat!(
            r#"{"id":"0-1","device":"d","rule":"hot","kind":"threshold","severity":"critical","description":"text","#,
            r#""conditions":1,"sinceMs":2,"values":{"$body.temp":81},"raised":{"atMs":3},"clearingMs":4,"#,
            r#""acknowledged":{"atMs":5,"by":"anna","note":"seen"},"cleared":{"atMs":6},"clearReason":"resolved"}"#,
        ),
    ),
];

/// The name and the value of each hub setting.
pub(crate) const SETTINGS: &[(&str, &str)] = &[("monitor-start", "1600000000000")];
