//! The setting `workflows`: how much history of workflow runs the hub keeps.

use fleetline_values::Unit;

use crate::{Schema, Setting, setting_struct};

/// The retention of run history.
pub const WORKFLOWS: Setting<WorkflowSettings> =
    Setting::new("workflows", "how much history of workflow runs is kept", WorkflowSettings::SCHEMA)
        .with_remarks("The limits apply to runs that have ended. A run is never ended because of its age.")
        .with_example(
            r#"{
  "historyDays": 90,
  "historyBytes": 4294967296
}"#,
        );

setting_struct! {
    /// The value of [`WORKFLOWS`].
    #[non_exhaustive]
    pub struct WorkflowSettings {
        /// For how many days a run is kept after it has ended.
        pub history_days: u64 = 30 => Schema::number(1..=3650).unit(Unit::Days),
        /// The size of the whole hub's history. Above it, the workflow that uses the most space loses its oldest runs.
        pub history_bytes: u64 = 1 << 30 => Schema::number(1 << 20..=1 << 40).unit(Unit::Bytes),
    }
}
