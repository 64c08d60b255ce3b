//! The setting `cloud-to-device`: how long messages wait for their devices. The leader of a device's partition applies it.

use fleetline_values::Unit;
use serde_json::Value;

use crate::{Problem, Schema, Setting, setting_struct};

const DAY_SECS: u64 = 24 * 60 * 60;
const DEFAULT_MAX_SECS: u64 = 30 * DAY_SECS;
/// A lifetime, from a minute to a year.
const LIFETIME: Schema = Schema::number(60..=365 * DAY_SECS).unit(Unit::Seconds);

/// The lifetimes of cloud-to-device messages.
pub const CLOUD_TO_DEVICE: Setting<CloudToDevice> =
    Setting::new("cloud-to-device", "how long messages wait for their devices", CloudToDevice::SCHEMA)
        .with_remarks("A change applies to new messages. Messages that already wait keep their expiry time.")
        .with_example(r#"{ "defaultTtlSeconds": 172800, "maxTtlSeconds": 7776000 }"#)
        .with_check(check_default);

setting_struct! {
    /// The value of [`CLOUD_TO_DEVICE`].
    #[non_exhaustive]
    pub struct CloudToDevice {
        /// The lifetime of a message whose sender gives no expiry time. It must not be set above the maximum.
        pub default_ttl_seconds: u64 = 60 * 60 => LIFETIME,
        /// The longest lifetime. A message that asks for more is refused.
        pub max_ttl_seconds: u64 = DEFAULT_MAX_SECS => LIFETIME,
    }
}

/// A maximum alone may be below the initial default, which it then shortens.
fn check_default(value: &Value, out: &mut Vec<Problem>) {
    let max = value["maxTtlSeconds"].as_u64().unwrap_or(DEFAULT_MAX_SECS);
    if value["defaultTtlSeconds"].as_u64().is_some_and(|default| default > max) {
        out.push(Problem::new("defaultTtlSeconds", format!("must not exceed maxTtlSeconds, which is {max}")));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_default_above_the_maximum_is_refused() {
        for (value, is_valid) in [
            (json!({ "defaultTtlSeconds": 7_776_000 }), false),
            (json!({ "defaultTtlSeconds": 601, "maxTtlSeconds": 600 }), false),
            (json!({ "defaultTtlSeconds": 7_776_000, "maxTtlSeconds": 7_776_000 }), true),
            (json!({ "maxTtlSeconds": 600 }), true),
        ] {
            assert_eq!(CLOUD_TO_DEVICE.problems(&value).is_empty(), is_valid, "{value}");
        }
    }
}
