//! The topic configs that Apache Kafka knows, and the rules for records that follow from some of them.
//!
//! Tools copy, set and reset all of these configs, so each is accepted, stored and described. Most of them tune Apache
//! Kafka's storage, and have no effect here.

use fleetline_hub::named_streams::{Compaction, StreamConfigs};

pub(crate) const CLEANUP_POLICY: &str = "cleanup.policy";
pub(crate) const RETENTION_MS: &str = "retention.ms";
pub(crate) const RETENTION_BYTES: &str = "retention.bytes";
pub(crate) const TIMESTAMP_TYPE: &str = "message.timestamp.type";
pub(crate) const CREATE_TIME: &str = "CreateTime";
pub(crate) const LOG_APPEND_TIME: &str = "LogAppendTime";
pub(crate) const MESSAGE_BYTES: &str = "max.message.bytes";
const TIMESTAMP_AFTER: &str = "message.timestamp.after.max.ms";
const TIMESTAMP_BEFORE: &str = "message.timestamp.before.max.ms";

/// The default of `max.message.bytes`, which is the size limit of a stored batch.
pub(crate) const MESSAGE_BYTES_DEFAULT: &str = "4194304";
const UNLIMITED: &str = "9223372036854775807";

/// The values that a config can have. A number has its minimum.
#[derive(Clone, Copy)]
pub(crate) enum Values {
    Boolean,
    Int(i32),
    Long(i64),
    Ratio,
    Choice(&'static [&'static str]),
    List,
    Text,
}

impl Values {
    /// The `config_type` in a DescribeConfigs response.
    pub(crate) fn type_code(self) -> i8 {
        match self {
            Values::Boolean => 1,
            Values::Choice(_) | Values::Text => 2,
            Values::Int(_) => 3,
            Values::Long(_) => 5,
            Values::Ratio => 6,
            Values::List => 7,
        }
    }

    /// Describes the valid values if `value` isn't among them.
    pub(crate) fn expected_instead_of(self, value: &str) -> Option<String> {
        let (is_valid, expected) = match self {
            Values::Boolean => {
                (value.to_ascii_lowercase().parse::<bool>().is_ok(), "true or false".to_owned())
            }
            Values::Int(min) => {
                (value.parse::<i32>().is_ok_and(|number| number >= min), format!("{min} to {}", i32::MAX))
            }
            Values::Long(min) => (
                value.parse::<i64>().is_ok_and(|number| number >= min),
                format!("a number of at least {min}"),
            ),
            Values::Ratio => {
                (value.parse::<f64>().is_ok_and(|ratio| (0.0..=1.0).contains(&ratio)), "0 to 1".to_owned())
            }
            Values::Choice(choices) => (choices.contains(&value), choices.join(" or ")),
            Values::List | Values::Text => return None,
        };
        (!is_valid).then_some(expected)
    }
}

/// The configs of Kafka 2 to 4.4, sorted by name, with their defaults. A config without a default is described only if it
/// has a value.
pub(crate) const CONFIGS: &[(&str, Values, Option<&str>)] = &[
    (CLEANUP_POLICY, Values::List, Some("delete")),
    ("compression.gzip.level", Values::Int(-1), Some("-1")),
    ("compression.lz4.level", Values::Int(1), Some("9")),
    ("compression.type", Values::Choice(&COMPRESSION_TYPES), Some("producer")),
    ("compression.zstd.level", Values::Int(-131_072), Some("3")),
    ("delete.retention.ms", Values::Long(0), Some("86400000")),
    ("errors.deadletterqueue.group.enable", Values::Boolean, None),
    ("file.delete.delay.ms", Values::Long(0), Some("60000")),
    ("flush.messages", Values::Long(1), Some(UNLIMITED)),
    ("flush.ms", Values::Long(0), Some(UNLIMITED)),
    ("follower.replication.throttled.replicas", Values::List, Some("")),
    ("index.interval.bytes", Values::Int(0), Some("4096")),
    ("internal.segment.bytes", Values::Int(1), None),
    ("leader.replication.throttled.replicas", Values::List, Some("")),
    ("local.retention.bytes", Values::Long(-2), Some("-2")),
    ("local.retention.ms", Values::Long(-2), Some("-2")),
    ("max.compaction.lag.ms", Values::Long(1), Some(UNLIMITED)),
    ("max.decompressed.message.bytes", Values::Long(-1), None),
    (MESSAGE_BYTES, Values::Int(0), Some(MESSAGE_BYTES_DEFAULT)),
    ("message.downconversion.enable", Values::Boolean, None),
    ("message.format.version", Values::Text, None),
    (TIMESTAMP_AFTER, Values::Long(0), Some(UNLIMITED)),
    (TIMESTAMP_BEFORE, Values::Long(0), Some(UNLIMITED)),
    ("message.timestamp.difference.max.ms", Values::Long(0), None),
    (TIMESTAMP_TYPE, Values::Choice(&[CREATE_TIME, LOG_APPEND_TIME]), Some(CREATE_TIME)),
    ("min.cleanable.dirty.ratio", Values::Ratio, Some("0.5")),
    ("min.compaction.lag.ms", Values::Long(0), Some("0")),
    ("min.insync.replicas", Values::Int(1), Some("1")),
    ("preallocate", Values::Boolean, Some("false")),
    ("remote.copy.lag.bytes", Values::Long(-2), None),
    ("remote.copy.lag.ms", Values::Long(-2), None),
    ("remote.log.copy.disable", Values::Boolean, Some("false")),
    ("remote.log.delete.on.disable", Values::Boolean, Some("false")),
    ("remote.storage.enable", Values::Boolean, Some("false")),
    (RETENTION_BYTES, Values::Long(-1), None),
    (RETENTION_MS, Values::Long(-1), None),
    ("segment.bytes", Values::Int(14), Some("1073741824")),
    ("segment.index.bytes", Values::Int(0), Some("10485760")),
    ("segment.jitter.ms", Values::Long(0), Some("0")),
    ("segment.ms", Values::Long(1), Some("604800000")),
    ("unclean.leader.election.enable", Values::Boolean, Some("false")),
];

const COMPRESSION_TYPES: [&str; 6] = ["producer", "uncompressed", "gzip", "snappy", "lz4", "zstd"];

/// The values of the config with this name, if it is known.
pub(crate) fn values_of(name: &str) -> Option<Values> {
    CONFIGS.iter().find(|(known, ..)| *known == name).map(|(_, values, _)| *values)
}

/// What a topic's configs mean for its records. The default is that of the device stream.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RecordRules {
    /// Whether a record's timestamp is its producer's. Otherwise it is the enqueued time.
    pub(crate) keeps_time: bool,
    /// Whether a record without a key is refused.
    pub(crate) needs_keys: bool,
    /// The limit for a batch as its producer sends it.
    pub(crate) batch_bytes_max: Option<u64>,
    /// How far a producer's timestamp may be ahead of the node's clock.
    pub(crate) ahead_ms_max: Option<u64>,
    /// How far it may be behind.
    pub(crate) behind_ms_max: Option<u64>,
}

impl RecordRules {
    /// The rules of a named stream.
    pub(crate) fn of(configs: Option<&StreamConfigs>) -> RecordRules {
        let value = |name: &str| configs.and_then(|configs| configs.get(name));
        let number = |name: &str| value(name).and_then(|value| value.parse::<u64>().ok());
        let keeps_time = value(TIMESTAMP_TYPE).is_none_or(|value| value != LOG_APPEND_TIME);
        RecordRules {
            keeps_time,
            needs_keys: configs.and_then(Compaction::of).is_some(),
            batch_bytes_max: number(MESSAGE_BYTES),
            ahead_ms_max: number(TIMESTAMP_AFTER).filter(|_| keeps_time),
            behind_ms_max: number(TIMESTAMP_BEFORE).filter(|_| keeps_time),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_is_sorted_and_its_defaults_are_valid() {
        assert!(CONFIGS.is_sorted_by_key(|(name, ..)| *name));
        for (name, values, default) in CONFIGS {
            assert_eq!(default.and_then(|value| values.expected_instead_of(value)), None, "{name}");
        }
        assert_eq!(MESSAGE_BYTES_DEFAULT, fleetline_batch::limits::BATCH_BYTES_MAX.to_string());
    }
}
