//! Recognizes the retained values of a remote broker that has returned to an older state, as Mosquitto does after a crash.
//!
//! MQTT doesn't show such a rollback. So the bridge remembers the recent values of two-way topics. If the hub has written a topic
//! last, a copy with one of its earlier values is outdated, or is a change that the remote broker hasn't queued. The hub's value
//! wins in both cases, because the hub has acknowledged it.
//!
//! One power failure can stop both brokers, so each cursor stores a short summary of these values. Where the summary lacks a
//! topic's earlier values, every other value counts as outdated.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use fleetline_topics::Message;
use fleetline_types::TimestampMs;
use ring::digest::{SHA256, digest};
use tokio::time::Instant;

/// Twice Mosquitto's default `autosave_interval`.
const ROLLBACK_MAX: Duration = Duration::from_secs(60 * 60);
const EXPIRY_INTERVAL: Duration = Duration::from_secs(5 * 60);
const TOPICS_MAX: usize = 100_000;
/// Beyond this, one entry stands for all earlier values of a topic.
const VALUES_PER_TOPIC_MAX: usize = 32;
/// A summary is written with each cursor. This has room for about 600 topics with one change each.
const SUMMARY_BYTES_MAX: usize = 16 * 1024;

/// The stored summary of one partition.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct ReplacedRow {
    #[prost(message, repeated, tag = "1")]
    topics: Vec<TopicRow>,
    /// The values from this time on may have replaced values that aren't listed.
    #[prost(uint64, optional, tag = "2")]
    unlisted_since_ms: Option<u64>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct TopicRow {
    #[prost(fixed64, tag = "1")]
    topic: u64,
    #[prost(fixed32, optional, tag = "2")]
    current: Option<u32>,
    /// Empty if the earlier values aren't known.
    #[prost(fixed32, repeated, tag = "3")]
    replaced: Vec<u32>,
    #[prost(uint64, tag = "4")]
    changed_ms: u64,
    #[prost(bool, tag = "5")]
    is_imported: bool,
}

/// The hashes of one topic's payloads.
#[derive(Default)]
struct Values {
    /// `None` after a deletion.
    current: Option<u32>,
    /// When the topic got that value.
    changed: TimestampMs,
    /// Whether the hub has written it.
    is_own: bool,
    /// The earlier payloads, the oldest first, each with the time at which it can be forgotten.
    replaced: VecDeque<(u32, Instant)>,
    /// Until this time, it has had further payloads that aren't known.
    has_unknown_until: Option<Instant>,
}

impl Values {
    fn has_past(&self) -> bool {
        !self.replaced.is_empty() || self.has_unknown_until.is_some()
    }

    fn row(&self, topic: u64) -> TopicRow {
        let known = self.replaced.iter().filter(|_| self.has_unknown_until.is_none());
        let replaced = known.map(|(value, _)| *value).collect();
        TopicRow {
            topic,
            current: self.current,
            replaced,
            changed_ms: self.changed.0,
            is_imported: !self.is_own,
        }
    }

    fn set(&mut self, new: Option<u32>, changed: TimestampMs, is_own: bool) {
        (self.changed, self.is_own) = (changed, is_own);
        if let Some(old) = std::mem::replace(&mut self.current, new).filter(|old| Some(*old) != new) {
            self.replaced.retain(|(value, _)| *value != old);
            self.replaced.push_back((old, Instant::now() + ROLLBACK_MAX));
        }
        if self.replaced.len() > VALUES_PER_TOPIC_MAX {
            self.has_unknown_until = self.replaced.pop_front().map(|(_, until)| until);
        }
    }
}

/// The values of one partition's two-way topics, by the hash of the topic.
pub(super) struct ReplacedValues {
    topics: HashMap<u64, Values>,
    /// Whether the bridge has read all retained messages since its start, so that a topic without an entry has no value.
    has_all_topics: bool,
    /// From the summary, until then.
    unlisted_since: Option<TimestampMs>,
    next_expiry: Instant,
}

/// A hash that is the same in every release.
fn hash(bytes: &[u8]) -> u64 {
    digest(&SHA256, bytes).as_ref().first_chunk().copied().map_or(0, u64::from_le_bytes)
}

fn value_of(payload: &[u8]) -> Option<u32> {
    (!payload.is_empty()).then(|| hash(payload) as u32)
}

impl ReplacedValues {
    /// Continues from a cursor's summary. A cursor that was stored below feature level 5 has none.
    pub(super) fn new(row: Option<&ReplacedRow>, now: TimestampMs) -> ReplacedValues {
        let until = Instant::now() + ROLLBACK_MAX;
        let entry = |topic: &TopicRow| {
            let values = Values {
                current: topic.current,
                changed: TimestampMs(topic.changed_ms),
                is_own: !topic.is_imported,
                replaced: topic.replaced.iter().map(|value| (*value, until)).collect(),
                has_unknown_until: topic.replaced.is_empty().then_some(until),
            };
            (topic.topic, values)
        };
        let recently = now.0.saturating_sub(ROLLBACK_MAX.as_secs() * 1000);
        ReplacedValues {
            topics: row.iter().flat_map(|row| &row.topics).map(entry).collect(),
            has_all_topics: false,
            unlisted_since: row.map_or(Some(recently), |row| row.unlisted_since_ms).map(TimestampMs),
            next_expiry: Instant::now() + EXPIRY_INTERVAL,
        }
    }

    /// The summary to store. It lists deletions first, because no retained message shows their time. The hub's other changes follow.
    pub(super) fn summary(&self) -> ReplacedRow {
        let mut changed: Vec<_> = self.topics.iter().filter(|(_, values)| values.has_past()).collect();
        changed.sort_unstable_by_key(|(topic, values)| {
            (!values.is_own, values.current.is_some(), values.changed, **topic)
        });
        let mut bytes = 0;
        let rows = changed.iter().map(|(topic, values)| values.row(**topic)).take_while(|row| {
            bytes += prost::Message::encoded_len(row);
            bytes <= SUMMARY_BYTES_MAX
        });
        let topics: Vec<TopicRow> = rows.collect();
        let unlisted = changed.iter().skip(topics.len()).map(|(_, values)| values.changed);
        let unlisted_since_ms = unlisted.chain(self.unlisted_since).min().map(|since| since.0);
        ReplacedRow { topics, unlisted_since_ms }
    }

    /// A topic's entry, and whether it is new.
    fn values(&mut self, topic: &str) -> Option<(&mut Values, bool)> {
        let key = hash(topic.as_bytes());
        let is_new = !self.topics.contains_key(&key);
        (!is_new || self.topics.len() < TOPICS_MAX).then(|| (self.topics.entry(key).or_default(), is_new))
    }

    /// Notes a retained message. `is_own`: the hub has written it. `has_past`: the bridge has exchanged values before.
    pub(super) fn on_stored(&mut self, message: &Message, is_own: bool, has_past: bool) {
        if self.has_all_topics {
            return;
        }
        let is_unlisted = has_past && self.unlisted_since.is_some_and(|since| since <= message.enqueued);
        let Some((values, is_new)) = self.values(message.topic()) else { return };
        let value = value_of(message.payload());
        if values.current != value {
            values.set(value, message.enqueued, is_own);
        }
        if is_new && is_unlisted {
            values.has_unknown_until = Some(Instant::now() + ROLLBACK_MAX);
        }
    }

    /// All retained messages have been noted.
    pub(super) fn on_all_stored(&mut self) {
        (self.has_all_topics, self.unlisted_since) = (true, None);
    }

    /// Until the retained messages are read, a change replaces a value that only the summary can know.
    pub(super) fn before_change(&mut self, topic: &str) {
        if !self.has_all_topics
            && let Some((values, true)) = self.values(topic)
        {
            values.has_unknown_until = Some(Instant::now() + ROLLBACK_MAX);
        }
    }

    /// Notes a value that the hub has written and exports.
    pub(super) fn on_export(&mut self, message: &Message) {
        if let Some((values, _)) = self.values(message.topic()) {
            values.set(value_of(message.payload()), message.enqueued, true);
        }
    }

    /// Notes a value that the hub imports.
    pub(super) fn on_import(&mut self, topic: &str, payload: &[u8], now: TimestampMs) {
        let value = value_of(payload);
        if let Some((values, _)) = self.values(topic).filter(|(values, _)| values.current != value) {
            values.set(value, now, false);
        }
    }

    /// Forgets the values that no rollback brings back, and returns whether it has looked for such values. Call it while both
    /// brokers agree, so that an outage doesn't count.
    pub(super) fn expire(&mut self) -> bool {
        let now = Instant::now();
        if now < self.next_expiry {
            return false;
        }
        self.next_expiry = now + EXPIRY_INTERVAL;
        self.topics.retain(|_, values| {
            values.replaced.retain(|(_, until)| now < *until);
            values.has_unknown_until.take_if(|until| *until <= now);
            values.current.is_some() || values.has_past()
        });
        true
    }

    /// Whether the hub may have replaced this value.
    pub(super) fn contains(&self, topic: &str, payload: &[u8]) -> bool {
        let (Some(values), Some(copy)) = (self.topics.get(&hash(topic.as_bytes())), value_of(payload)) else {
            return false;
        };
        values.is_own
            && values.current != Some(copy)
            && (values.has_unknown_until.is_some() || values.replaced.iter().any(|(value, _)| *value == copy))
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;

    #[test]
    fn the_stored_form_is_pinned() {
        let topic = TopicRow {
            topic: hash(b"abc"),
            current: Some(1),
            replaced: vec![2],
            changed_ms: 3,
            is_imported: true,
        };
        let row = ReplacedRow { topics: vec![topic], unlisted_since_ms: Some(4) };
        let expected = b"\x0a\x18\x09\xba\x78\x16\xbf\x8f\x01\xcf\xea\x15\x01\0\0\0\
            \x1a\x04\x02\0\0\0\x20\x03\x28\x01\x10\x04";
        assert_eq!(row.encode_to_vec(), expected);
    }
}
