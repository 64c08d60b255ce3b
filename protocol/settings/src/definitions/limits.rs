//! The setting `limits`: rate limits for devices. `broker/hub` enforces them.

use fleetline_values::Unit;

use crate::{Schema, Setting, setting_struct};

/// Rate limits for devices.
pub const LIMITS: Setting<Limits> =
    Setting::new("limits", "rate limits for each device and for the whole hub", Limits::SCHEMA)
        .with_remarks(
            "All rates are per second, and 0 means unlimited. A device can burst one second's allowance. After that, the \
             hub delays its messages. Over HTTPS, it responds with 429 and Retry-After.",
        )
        .with_example(
            r#"{
  "device": { "messages": 100, "bytes": 1048576, "operations": 10 },
  "hub": { "messages": 50000, "operations": 500 }
}"#,
        );

setting_struct! {
    /// The value of [`LIMITS`].
    pub struct Limits {
        /// The limits for each device, with its modules.
        pub device: Rates => Rates::SCHEMA,
        /// The limits for all devices together.
        pub hub: Rates => Rates::SCHEMA,
    }
}

setting_struct! {
    /// Rates per second. 0 means unlimited.
    pub struct Rates {
        /// Device-to-cloud messages per second.
        pub messages: u64 => Schema::NUMBER,
        /// Bytes of device-to-cloud messages per second.
        pub bytes: u64 => Schema::NUMBER.unit(Unit::Bytes),
        /// Connects, twin operations, subscriptions and uploads per second.
        pub operations: u64 => Schema::NUMBER,
    }
}
