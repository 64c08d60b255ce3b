//! Finds retained messages that have crossed on a topic that is bridged in both directions.
//!
//! If both brokers change such a topic at the same time, each gets the other's value last, and they end with different values.
//! The order of the hub's log decides: an imported value is sent back if an earlier message of the log may have reached the remote
//! broker after it.
//!
//! An export can overwrite only imports that were received before its PUBACK. Those are stored before the PUBACK is handled, so
//! they lie before the end of the log as the next read of the partition sees it.

use std::collections::HashMap;

use fleetline_types::Offset;

use super::context::fingerprint;

/// The number of hash slots for topics. Topics that share a slot can cause a needless duplicate.
const SLOTS: u64 = 1 << 20;

struct Export {
    /// Where a successor has to read from to find the crossing again.
    from: Offset,
    /// Imports before this offset may have been overwritten. `None` until the next read.
    until: Option<Offset>,
}

/// The recent retained exports of one partition, on topics that are bridged in both directions.
#[derive(Default)]
pub(super) struct Crossings {
    exports: HashMap<u64, Export>,
}

fn slot(topic: &str) -> u64 {
    fingerprint(topic) % SLOTS
}

impl Crossings {
    /// Notes an export, which is part of the page that begins at `from`.
    pub(super) fn on_export(&mut self, topic: &str, from: Offset) {
        self.exports.insert(slot(topic), Export { from, until: None });
    }

    /// Notes that an import is sent back, which can cross with a later import.
    pub(super) fn on_send_back(&mut self, topic: &str, from: Offset) {
        self.exports.entry(slot(topic)).or_insert(Export { from, until: None }).until = None;
    }

    /// Notes a page that begins at `first`, and was read after all exports were acknowledged. The log ended at `end`.
    pub(super) fn on_page(&mut self, first: Offset, end: Offset) {
        self.exports.retain(|_, export| *export.until.get_or_insert(end) > first);
        if self.exports.is_empty() {
            self.exports.shrink_to_fit();
        }
    }

    /// Whether an export may have overwritten the import at this offset.
    pub(super) fn has_crossed(&self, topic: &str, offset: Offset) -> bool {
        self.exports.get(&slot(topic)).is_some_and(|export| export.until.is_none_or(|until| offset < until))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.exports.is_empty()
    }

    /// The last position that the cursor may save.
    pub(super) fn save_limit(&self) -> Option<Offset> {
        self.exports.values().map(|export| export.from).min()
    }
}
