//! Recognizes the retained values of a remote broker that has returned to an older state, as Mosquitto does after a crash.
//!
//! MQTT doesn't show such a rollback. So the bridge remembers the recent values of two-way topics. If the hub has written a topic
//! last, a copy with one of its earlier values is outdated, or is a change that the remote broker hasn't queued. The hub's value
//! wins in both cases, because the hub has acknowledged it.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use tokio::time::Instant;

use super::context::fingerprint;

/// Twice Mosquitto's default `autosave_interval`.
const ROLLBACK_MAX: Duration = Duration::from_secs(60 * 60);
const EXPIRY_INTERVAL: Duration = Duration::from_secs(5 * 60);
const TOPICS_MAX: usize = 250_000;
/// Beyond this, one entry stands for all earlier values of a topic.
const VALUES_PER_TOPIC_MAX: usize = 32;

/// The fingerprints of one topic's payloads.
#[derive(Default)]
struct Values {
    /// `None` after a deletion.
    current: Option<u64>,
    /// Whether the hub has written it.
    is_own: bool,
    /// The earlier payloads, the oldest first, each with the time at which it can be forgotten.
    replaced: VecDeque<(u64, Instant)>,
    /// Until this time, it has had further payloads that aren't known.
    has_unknown_until: Option<Instant>,
}

/// The values of two-way topics, by the fingerprint of the topic.
#[derive(Default)]
pub(super) struct ReplacedValues {
    topics: HashMap<u64, Values>,
    /// `None` until the bridge has compared the values once. Until then, unknown values count as changes.
    next_expiry: Option<Instant>,
}

fn value_of(payload: &[u8]) -> Option<u64> {
    (!payload.is_empty()).then(|| fingerprint(payload))
}

impl ReplacedValues {
    fn values(&mut self, topic: &str) -> Option<&mut Values> {
        let key = fingerprint(topic);
        if self.topics.len() < TOPICS_MAX {
            Some(self.topics.entry(key).or_default())
        } else {
            self.topics.get_mut(&key)
        }
    }

    /// Notes the value that a topic has had since before the bridge started. `own_age` is its age if the hub has written it,
    /// and the remote broker may have had earlier values.
    pub(super) fn on_stored(&mut self, topic: &str, payload: &[u8], own_age: Option<Duration>) {
        if !self.topics.contains_key(&fingerprint(topic))
            && let Some(values) = self.values(topic)
        {
            (values.current, values.is_own) = (value_of(payload), own_age.is_some());
            values.has_unknown_until =
                own_age.and_then(|age| ROLLBACK_MAX.checked_sub(age)).map(|rest| Instant::now() + rest);
        }
    }

    /// Notes a value that the hub has exported, or else has imported.
    pub(super) fn on_change(&mut self, topic: &str, payload: &[u8], is_own: bool) {
        let new = value_of(payload);
        let Some(values) = self.values(topic).filter(|values| values.current != new) else { return };
        values.is_own = is_own;
        if let Some(old) = std::mem::replace(&mut values.current, new) {
            values.replaced.retain(|(value, _)| *value != old);
            values.replaced.push_back((old, Instant::now() + ROLLBACK_MAX));
        }
        if values.replaced.len() > VALUES_PER_TOPIC_MAX {
            values.has_unknown_until = values.replaced.pop_front().map(|(_, until)| until);
        }
    }

    /// Forgets the values that no rollback brings back. Call it while both brokers agree, so that an outage doesn't count.
    pub(super) fn expire(&mut self) {
        let now = Instant::now();
        if self.next_expiry.is_some_and(|next| now < next) {
            return;
        }
        self.next_expiry = Some(now + EXPIRY_INTERVAL);
        self.topics.retain(|_, values| {
            values.replaced.retain(|(_, until)| now < *until);
            values.has_unknown_until.take_if(|until| *until <= now);
            values.current.is_some() || !values.replaced.is_empty()
        });
    }

    /// Whether the hub may have replaced this value.
    pub(super) fn contains(&self, topic: &str, payload: &[u8]) -> bool {
        let (Some(values), Some(copy)) = (self.topics.get(&fingerprint(topic)), value_of(payload)) else {
            return false;
        };
        let may_be_unknown = values.has_unknown_until.is_some() && self.next_expiry.is_some();
        values.is_own
            && values.current != Some(copy)
            && (may_be_unknown || values.replaced.iter().any(|(value, _)| *value == copy))
    }
}
