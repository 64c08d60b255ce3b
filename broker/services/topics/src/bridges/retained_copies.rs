//! Compares the remote broker's copies of its retained messages with the values that the two brokers last agreed on.
//!
//! A connection exports the hub's changes before it requests the copies. The hub's values at that moment are the agreed ones, so
//! they needn't be stored a second time. A copy with another value is a change that the bridge has missed, and is imported, unless
//! the hub has recently replaced that value (`replaced_values`).
//!
//! A copy with the agreed value is discarded. It looks like a new retained message, but subscribers would get the value twice, and
//! it would replace a value that was published at the hub while the copy was in flight.

use std::collections::HashMap;

use fleetline_mqtt::Publish;

use super::context::fingerprint;

struct Expected {
    /// `None` if the remote broker has refused the hub's value, so that any copy is outdated.
    payload: Option<u64>,
    /// The number of copies that may still arrive. Each matching filter brings one.
    left: usize,
    has_arrived: bool,
}

/// The agreed values, by the fingerprint of their topic at the remote broker. There is at most one entry for each retained message
/// or parked deletion of the hub and each direction, and only until the copies have arrived.
#[derive(Default)]
pub(super) struct ExpectedCopies {
    values: HashMap<u64, Expected>,
    /// The copies are requested, so later exports aren't among them.
    pub(super) is_requested: bool,
}

impl ExpectedCopies {
    /// Notes the value of a remote topic, and how many copies of it will be requested. `None`: the hub's value is parked.
    pub(super) fn expect(&mut self, topic: &str, payload: Option<&[u8]>, copies: usize) {
        if self.is_requested || copies == 0 {
            return;
        }
        if payload.is_some_and(<[u8]>::is_empty) {
            self.values.remove(&fingerprint(topic));
        } else {
            let expected = Expected { payload: payload.map(fingerprint), left: copies, has_arrived: false };
            self.values.insert(fingerprint(topic), expected);
        }
    }

    /// Handles a retained message of the remote broker, and returns whether it is an expected copy. If the topic
    /// `has_parked` messages, the remote broker may lack the hub's value, and its copy has an older one.
    pub(super) fn take(&mut self, publish: &Publish<'_>, has_parked: impl FnOnce() -> bool) -> bool {
        if self.values.is_empty() {
            return false;
        }
        let topic = fingerprint(publish.topic);
        let Some(expected) = self.values.get_mut(&topic) else { return false };
        let payload = fingerprint(publish.payload);
        if self.is_requested
            && (expected.left > 0 || publish.dup)
            && (expected.payload.is_none_or(|agreed| agreed == payload) || has_parked())
        {
            expected.left = expected.left.saturating_sub(1);
            expected.has_arrived = true;
            return true;
        }
        if self.is_requested || publish.payload.is_empty() {
            self.values.remove(&topic);
        } else {
            // The copy will have this value.
            expected.payload = Some(payload);
        }
        false
    }

    /// Whether a copy with the agreed value has arrived.
    pub(super) fn has_arrived(&self, topic: &str) -> bool {
        self.values.get(&fingerprint(topic)).is_some_and(|expected| expected.has_arrived)
    }

    /// Whether the remote broker has sent nothing for a topic whose copy was expected.
    pub(super) fn is_missing(&self, topic: &str) -> bool {
        self.values.get(&fingerprint(topic)).is_some_and(|expected| !expected.has_arrived)
    }

    /// The copies that the next connection can tell from the new messages in the remote broker's queue.
    pub(super) fn with_known_values(mut self) -> ExpectedCopies {
        self.values.retain(|_, expected| expected.payload.is_some());
        self
    }
}
