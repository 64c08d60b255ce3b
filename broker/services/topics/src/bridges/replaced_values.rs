//! Recognizes the retained values of a remote broker that has returned to an older state, as Mosquitto does after a crash.
//!
//! MQTT doesn't show such a rollback. So the bridge remembers which values of two-way topics the hub has recently replaced. A copy
//! with such a value is outdated, or it is a change that the remote broker hasn't queued. The hub's value wins in both cases,
//! because the hub has acknowledged it.

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::Instant;

use super::context::fingerprint;

/// Twice Mosquitto's default `autosave_interval`.
const ROLLBACK_MAX: Duration = Duration::from_secs(60 * 60);
const TOPICS_MAX: usize = 250_000;
/// A topic that changes more often soon gets a new value anyway.
const VALUES_PER_TOPIC_MAX: usize = 16;

/// The fingerprints of one topic's payloads.
struct Values {
    /// `None` after a deletion.
    current: Option<u64>,
    /// The payloads that the hub has replaced since the remote broker's last change, the oldest first.
    replaced: Vec<(u64, Instant)>,
}

/// The values of two-way topics, by the fingerprint of the topic.
#[derive(Default)]
pub(super) struct ReplacedValues {
    topics: HashMap<u64, Values>,
}

fn value_of(payload: &[u8]) -> Option<u64> {
    (!payload.is_empty()).then(|| fingerprint(payload))
}

impl ReplacedValues {
    /// Returns a topic's values. An unknown topic starts with this payload.
    fn values(&mut self, topic: &str, payload: &[u8]) -> Option<&mut Values> {
        let key = fingerprint(topic);
        if self.topics.len() >= TOPICS_MAX || payload.is_empty() {
            return self.topics.get_mut(&key);
        }
        Some(
            self.topics
                .entry(key)
                .or_insert_with(|| Values { current: value_of(payload), replaced: Vec::new() }),
        )
    }

    /// Notes the value that a topic has had since before the bridge started.
    pub(super) fn on_stored(&mut self, topic: &str, payload: &[u8]) {
        self.values(topic, payload);
    }

    pub(super) fn on_export(&mut self, topic: &str, payload: &[u8]) {
        let Some(values) = self.values(topic, payload) else { return };
        let new = value_of(payload);
        let old = std::mem::replace(&mut values.current, new);
        values.replaced.retain(|(value, _)| Some(*value) != new);
        if let Some(old) = old.filter(|old| Some(*old) != new) {
            if values.replaced.len() == VALUES_PER_TOPIC_MAX {
                values.replaced.remove(0);
            }
            values.replaced.push((old, Instant::now()));
        }
    }

    pub(super) fn on_import(&mut self, topic: &str, payload: &[u8]) {
        if payload.is_empty() {
            self.topics.remove(&fingerprint(topic));
        } else if let Some(values) = self.values(topic, payload)
            && values.current != value_of(payload)
        {
            *values = Values { current: value_of(payload), replaced: Vec::new() };
        }
    }

    /// Forgets the values that no rollback brings back. The time of the outage doesn't count.
    pub(super) fn on_disconnected(&mut self) {
        self.topics.retain(|_, values| {
            values.replaced.retain(|(_, replaced)| replaced.elapsed() < ROLLBACK_MAX);
            values.current.is_some() || !values.replaced.is_empty()
        });
    }

    pub(super) fn contains(&self, topic: &str, payload: &[u8]) -> bool {
        let values = self.topics.get(&fingerprint(topic));
        values
            .is_some_and(|values| values.replaced.iter().any(|(value, _)| Some(*value) == value_of(payload)))
    }
}
