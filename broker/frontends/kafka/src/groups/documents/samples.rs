//! Golden samples of the documents of the Kafka front end, with every field set.
//!
//! The test of `documents.rs` compares them with what it encodes. `jepsen/releases` includes this file, and stores the
//! samples in the data of each release. A sample must never change after a release.

/// The name and the value of each document.
pub(crate) const DOCUMENTS: &[(&str, &str)] = &[
    ("kafka/g/app", "\x0a\x08consumer\x10\x02\x18\x01\x20\x09\x2a\x01o"),
    (
        "kafka/m/3:app/00",
        concat!(
            "\x0a\x1b\x0a\x01m\x12\x01i\x1a\x01c\x22\x01h\x28\x05\x30\x06\x3a\x06\x0a\x01p\x12\x01x\x42\x01y",
            "\x12\x01p\x1a\x01m\x20\x01",
        ),
    ),
    ("kafka/o/3:app/devices/1", "\x08\x01\x10\x07\x1a\x01z"),
    ("kafka/count/groups", "1"),
    // A group with the field of feature level 5.
    ("kafka/g/app-5", "\x0a\x08consumer\x10\x02\x18\x01\x20\x09\x2a\x01o\x30\x08"),
    ("kafka/trim/ends", "\x0a\x02\x10\x03\x12\x05\x0a\x01t\x10\x04"),
    // The same document with the fields of feature level 4. Each sample needs a name of its own.
    (
        "kafka/trim/ends-4",
        concat!(
            "\x0a\x02\x10\x03\x12\x05\x0a\x01t\x10\x04\x18\x03\x20\x05\x2a\x02\x10\x03\x2a\x05\x0a\x01t\x10\x03",
            "\x32\x02\x10\x03\x32\x05\x0a\x01t\x10\x04\x3a\x02\x10\x03\x3a\x05\x0a\x01t\x10\x03",
        ),
    ),
    ("kafka/trim/first", "\x18\x03"),
];
