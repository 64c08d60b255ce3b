//! The setting `group-expiry`: when abandoned consumer groups are deleted. `broker/runtime` deletes them.

use fleetline_types::Feature;
use fleetline_values::Unit;

use crate::{LevelRequirement, Schema, Setting, setting_struct};

/// The expiry of consumer groups.
pub const GROUP_EXPIRY: Setting<GroupExpiry> =
    Setting::new("group-expiry", "when unused consumer groups are deleted", GroupExpiry::SCHEMA)
        .with_remarks("A program whose group has expired starts again without checkpoints.")
        .with_example(r#"{ "idleSeconds": 2592000 }"#)
        .needs_level(LevelRequirement {
            level: Feature::GroupExpiry.level(),
            feature: "the expiry of consumer groups",
            applies_to: |value| !value["idleSeconds"].is_null(),
        });

setting_struct! {
    /// The value of [`GROUP_EXPIRY`].
    #[non_exhaustive]
    pub struct GroupExpiry {
        /// How long a group must be without members before it is deleted. 0 keeps all groups.
        pub idle_seconds: u64 => Schema::number(0..=3650 * 24 * 60 * 60).unit(Unit::Seconds),
    }
}
