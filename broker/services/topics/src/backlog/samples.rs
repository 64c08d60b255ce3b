//! Golden samples of the documents of backlogs, with every field set.
//!
//! A test compares each sample with what its document encodes. `jepsen/releases` includes this file, and stores the samples in
//! the data of each release. A sample must never change after a release.

/// The name and the value of each document.
pub(crate) const DOCUMENTS: &[(&str, &str)] = &[
    (
        "mqtt/backlog/queue/sca978112ca1bbdcafac231b39a23dc4d",
        "\x0a\x01a\x10\x01\x1a\x02\x05\x02\x22\x02\x00\x09\x28\x09\x32\x08\x02\0\0\0\0\0\0\0",
    ),
    ("mqtt/backlog/checked", "\x08\x01\x10\x02\x18\x01\x20\x03"),
];
