//! The setting `cloud-to-device`: how long messages wait for their devices. The leader of a device's partition applies it.

use fleetline_types::Feature;
use fleetline_values::Unit;

use crate::{LevelRequirement, Schema, Setting, setting_struct};

const DAY_SECS: u64 = 24 * 60 * 60;
/// A lifetime, from a minute to a year.
const LIFETIME: Schema = Schema::number(60..=365 * DAY_SECS).unit(Unit::Seconds);

/// The lifetimes of cloud-to-device messages.
pub const CLOUD_TO_DEVICE: Setting<CloudToDevice> =
    Setting::new("cloud-to-device", "how long messages wait for their devices", CloudToDevice::SCHEMA)
        .with_remarks("A change applies to new messages. Messages that already wait keep their expiry time.")
        .with_example(r#"{ "defaultTtlSeconds": 172800, "maxTtlSeconds": 7776000 }"#)
        .needs_level(LevelRequirement {
            level: Feature::WaitingWork.level(),
            feature: "the lifetimes of cloud-to-device messages",
            applies_to: |value| !value["defaultTtlSeconds"].is_null() || !value["maxTtlSeconds"].is_null(),
        });

setting_struct! {
    /// The value of [`CLOUD_TO_DEVICE`].
    #[non_exhaustive]
    pub struct CloudToDevice {
        /// The lifetime of a message whose sender gives no expiry time.
        pub default_ttl_seconds: u64 = 60 * 60 => LIFETIME,
        /// The longest lifetime. A longer lifetime is shortened to it, including the default.
        pub max_ttl_seconds: u64 = 30 * DAY_SECS => LIFETIME,
    }
}
