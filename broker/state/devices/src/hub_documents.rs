//! The hub's own documents, which a full partition still accepts. So the data of devices and clients can't stop a service.
//!
//! Invariants:
//! 1. The writer of each kind limits its number. These documents still count toward the limit of all others, except for the
//!    undelivered messages that are created from feature level 6 on.
//! 2. The list is a rule of apply. Once it is released, another prefix needs a new feature level.
//!    So it spells out the names, and a renamed document in a service cannot change the rule.

use fleetline_types::Feature;

const PREFIXES: &[&str] = &[
    // A fixed number in each partition.
    "amqp/files",
    "fleet/delayed/",
    "kafka/trim/",
    "monitor/head/",
    "mqtt/changed-clients",
    "mqtt/streams",
    "twin-history/watch",
    // One for each pass, consumer group, timer or bridge.
    "fleet/pass/",
    "fn/g/",
    "fn/t/",
    "group-expiry/seen/",
    "mqtt/bridge/",
    "mqtt/bridge-filters/",
    "mqtt/bridge-import/",
    // Limited by the retention of the audit log.
    "audit/",
    // Limited by the number of endpoints, and by the budget of `fleetline-delivery`.
    "route/",
    "route-births/",
    "route-history/",
];

/// Whether a document holds a dead letter or a waiting message of an endpoint, a bridge or a function.
pub(crate) fn is_undelivered(name: &str) -> bool {
    name.starts_with("route/parked/")
}

/// Whether a partition at this feature level leaves the document out when it counts the room for other documents.
pub(crate) fn takes_no_room(level: u32, name: &str) -> bool {
    Feature::WholeDeadLetters.is_enabled_at(level) && is_undelivered(name)
}

/// Whether a partition at this feature level creates the document even if it is full.
pub(crate) fn always_has_room(level: u32, name: &str) -> bool {
    // Losses are limited by the numbers of readers and partitions.
    (Feature::StoredLosses.is_enabled_at(level) && name.starts_with("losses/"))
        || (Feature::DocumentRoom.is_enabled_at(level)
            && PREFIXES.iter().any(|prefix| name.starts_with(prefix)))
}
