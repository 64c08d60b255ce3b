//! The golden samples of the replicated audit log. `jepsen/releases` includes this file, so the samples must never change after
//! a release.

/// The name and the value of each document.
pub(crate) const DOCUMENTS: &[(&str, &str)] = &[
    ("audit/logs/0123456789abcdef0123456789abcdef", r#"{"node":2,"set":"hub"}"#),
    (
        "audit/chunks/0123456789abcdef0123456789abcdef/fffffffeffffffff",
        concat!(
            r#"{"time":"2026-12-21T17:05:09.0000000Z","caller":"policy iothubowner","address":"10.1.2.3","#,
            r#""action":"delete device","object":"thermostat-7","outcome":"done","request":"9f3c"}"#,
            "\n"
        ),
    ),
];
