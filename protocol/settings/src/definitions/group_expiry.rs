//! The setting `group-expiry`: when abandoned consumer groups are deleted. `broker/runtime` deletes them.

use fleetline_values::Unit;

use crate::{Schema, Setting, setting_struct};

/// The expiry of consumer groups.
pub const GROUP_EXPIRY: Setting<GroupExpiry> =
    Setting::new("group-expiry", "when unused consumer groups are deleted", GroupExpiry::SCHEMA)
        .with_remarks("A program whose group has expired starts again without checkpoints.")
        .with_example(r#"{ "idleSeconds": 2592000 }"#);

setting_struct! {
    /// The value of [`GROUP_EXPIRY`].
    #[non_exhaustive]
    pub struct GroupExpiry {
        /// How long a group must be without members before it is deleted. 0 keeps all groups.
        pub idle_seconds: u64 => Schema::number(0..=3650 * 24 * 60 * 60).unit(Unit::Seconds),
    }
}
