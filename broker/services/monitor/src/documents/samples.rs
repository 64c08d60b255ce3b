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
    (
        "monitor/head/topics-0",
        concat!(
            r#"{"next":0,"activityFrom":0,"savedMs":3,"settingVersion":0,"rules":{},"timeline":{"nowMs":7,"#,
            r#""hasHeartbeat":false,"isSuspended":true,"nodes":[],"interruptions":[]},"topics":0,"#,
            r#""nextReading":["hot",1],"counts":{"hot":{"conditions":1,"evaluated":2,"skipped":3}}}"#,
        ),
    ),
    (
        "monitor/alarm/4096-1",
        concat!(
            r#"{"id":"4096-1","device":"mqtt/a/b","rule":"hot","kind":"threshold","severity":"info","conditions":1,"#,
            r#""sinceMs":2,"series":{"module":"m","component":"c","key":"k"},"keying":3,"truths":{"when":[0],"clear":[1]},"#,
            r#""isIdle":true,"measuredMs":4,"deviceStartMs":5,"isHeld":true,"#,
            r#""failedNotifications":[{"atMs":6,"by":"workflow a/b","note":"error"}]}"#,
        ),
    ),
];

/// The name and the value of each hub setting.
pub(crate) const SETTINGS: &[(&str, &str)] = &[
    ("monitor-start", "1600000000000"),
    ("monitor-mutes", r#"[{"id":"1","device":"d*","rule":"hot","untilMs":2,"by":"anna","note":"text"}]"#),
];
