//! The setting `retention`: how long and how much of each partition's log is kept. `broker/node` applies it.

use fleetline_types::Feature;
use fleetline_types::streams::{RETENTION_BYTES_MIN, RETENTION_MS_MIN};
use fleetline_values::Unit;
use serde_json::Value;

use crate::{LevelRequirement, Problem, Schema, Setting, setting_struct};

/// The hub's retention.
pub const RETENTION: Setting<HubRetention> =
    Setting::new("retention", "how long and how much of each partition's log is kept", HubRetention::SCHEMA)
        .with_remarks(
            "A lower limit deletes records within a minute. Named streams can have their own limits.",
        )
        .with_example(r#"{ "retentionMs": 604800000, "retentionBytes": 53687091200 }"#)
        .with_check(check_size)
        .in_new_hubs(r#"{"retentionMs":7776000000,"retentionBytes":0}"#)
        .needs_level(LevelRequirement {
            level: Feature::RetentionSetting.level(),
            feature: "retention sizes that follow the disks",
            applies_to: |value| value["retentionBytes"].as_u64().unwrap_or(0) == 0,
        });

setting_struct! {
    /// The value of [`RETENTION`].
    pub struct HubRetention {
        /// How long records are kept.
        pub retention_ms: u64 = 90 * 24 * 60 * 60 * 1000 =>
            Schema::number(RETENTION_MS_MIN..=u64::MAX).unit(Unit::Milliseconds),
        /// The bytes that each partition keeps, at least 1 MiB. With 0, the size follows the disks: all partitions of a node together
        /// take at most half of its space.
        pub retention_bytes: u64 => Schema::NUMBER.unit(Unit::Bytes),
    }
}

impl HubRetention {
    /// Whether the hub chooses the size.
    pub fn follows_disks(&self) -> bool {
        self.retention_bytes == 0
    }
}

fn check_size(value: &Value, out: &mut Vec<Problem>) {
    if value["retentionBytes"].as_u64().is_some_and(|bytes| (1..RETENTION_BYTES_MIN).contains(&bytes)) {
        out.push(Problem::new("retentionBytes", "must be at least 1 MiB, or 0 to follow the disks"));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_new_hub_keeps_90_days_within_its_disks() {
        let initial = RETENTION.decode(RETENTION.initial_value().unwrap().as_bytes()).unwrap();
        assert_eq!(initial, HubRetention::default());
        assert!(initial.follows_disks() && initial.retention_ms == 90 * 86_400_000);
    }

    #[test]
    fn limits_that_would_delete_everything_are_refused() {
        for (value, is_valid) in [
            (json!({ "retentionMs": 999 }), false),
            (json!({ "retentionBytes": 50 }), false),
            (json!({ "retentionBytes": 0 }), true),
            (json!({ "retentionMs": 1000, "retentionBytes": 1 << 20 }), true),
        ] {
            assert_eq!(RETENTION.problems(&value).is_empty(), is_valid, "{value}");
        }
    }
}
