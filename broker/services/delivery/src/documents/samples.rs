//! Golden samples of the documents and settings that this crate stores, with every field set.
//!
//! The tests of `documents.rs` decode each sample and encode it again. `jepsen/releases` includes this file, and stores the
//! samples in the data of each release. A sample must never change after a release.

/// The name and the value of each document.
pub(crate) const DOCUMENTS: &[(&str, &str)] = &[
    (
        "route/from/copies/3",
        r#"{"generation":1,"partition":3,"offset":4,"fingerprint":2,"index":5,"listed":[[6,7,8]]}"#,
    ),
    (
        "route/parked/db/00000000000000000007-0000001",
        concat!(
            r#"{"offset":7,"index":1,"route":"r","scope":{"element":6},"#,
            r#""key":"d","enqueuedMs":2,"parkedMs":3,"reason":"why","failedMs":4,"#,
            r#""attempts":2,"retries":1,"nextAttemptMs":5,"output":{"origin":"devices","partition":0,"offset":7,"#,
            r#""enqueuedMs":2,"key":"ZA==","timeMs":1,"flags":1,"system":[[1,"bQ=="]],"properties":[["YQ==","Yg=="]],"#,
            r#""body":"e30=","index":1,"fingerprint":9,"route":"r","selected":"e30=","enrichments":[["k","v"]],"defect":"why"}}"#,
        ),
    ),
    (
        "route/parked/db/00000000000000000008-0000000",
        concat!(
            r#"{"offset":8,"index":0,"route":"r","scope":"route","key":"d","enqueuedMs":2,"parkedMs":3,"reason":"why","#,
            r#""failedMs":4,"attempts":2,"retries":1,"nextAttemptMs":5,"isHeld":true,"output":null}"#,
        ),
    ),
    (
        "route/parked/db/00000000000000000009-0000000",
        concat!(
            r#"{"offset":9,"index":0,"route":"r","scope":"route","key":"d","enqueuedMs":2,"parkedMs":3,"reason":"why","#,
            r#""failedMs":4,"attempts":2,"retries":0,"nextAttemptMs":5,"generation":1,"resend":2,"output":null}"#,
        ),
    ),
    ("route/resend/db/latest", r#"{"number":2,"total":1}"#),
    (
        "route/backlog/db/00000000-0000-0000-0000-000000000001",
        r#"{"sender":"d","offset":7,"index":1,"end":12,"messages":3}"#,
    ),
    (
        "route/backlog/db/00000000-0000-0000-0000-000000000002",
        r#"{"sender":"t","offset":7,"index":1,"end":12,"messages":3,"deletion":9}"#,
    ),
    ("route/claim/db/3", "3"),
    ("route/created/db", "4"),
    ("route/handover/db", r#"{"generation":1,"checkpoint":2,"finished":[[3,4,5]]}"#),
    (
        "route/file/lake",
        r#"{"generation":1,"first":2,"next":3,"name":"hub/0/1970/01/01/00/04_5","minute":4,"number":5}"#,
    ),
    (
        "route-history/index",
        concat!(
            r#"{"setting":1,"versions":[{"number":2,"from":3,"parts":1}],"#,
            r#""readers":{"db":{"generation":4,"first":2,"isRouted":true}},"twinPaths":[["tags","site"]]}"#,
        ),
    ),
    // The form of the setting `routing`, which has its own sample.
    ("route-history/routes/2-0", r#"{"routes":[{"name":"r","endpointNames":["db"]}]}"#),
    ("route-births/position", "7"),
    ("route-births/losses", "[[1,2]]"),
    (
        "route-births/sender/S4Eftc-4K33eW209nikwv1cz",
        r#"{"versions":[{"number":2,"from":3,"bytes":25,"digest":"1bvFlc91OwmsOd-172MyzL_j"}]}"#,
    ),
    ("route-births/metrics/S4Eftc-4K33eW209nikwv1cz/2-0", r#"[["a",1,3],["b",null,12]]"#),
    ("route/valid/hook", r#"{"target":"t","code":"c","expiresMs":1,"isValid":true,"requestsPerMinute":2}"#),
];

/// The name and the value of each hub setting.
pub(crate) const SETTINGS: &[(&str, &str)] =
    &[("routing-resumed", r#"{"restoredAt":"2026-11-24T06:15:38.0000000Z","endpoints":["db"]}"#)];
