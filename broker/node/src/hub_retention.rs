//! The hub's retention, as the control state holds it.
//!
//! A new hub stores the setting `retention`. A hub from before that setting has its limits in the control group's own row, and
//! keeps them there until somebody changes them at feature level 6. Clients see the setting in both cases.
//!
//! Not here: the size that follows the disks (`retention_size` in `fleetline_cluster`), and trimming (`maintenance::retention`).

use std::time::Duration;

use bytes::Bytes;
use fleetline_cluster::retention_size::size_for_disks;
use fleetline_cluster::{ControlCommand, ControlState};
use fleetline_native::HubError;
use fleetline_partition::RetentionPolicy;
use fleetline_settings::definitions::retention::{HubRetention, RETENTION};
use fleetline_types::Feature;
use fleetline_types::streams::RETENTION_BYTES_MAX;

/// The retention that the operator has chosen, or the default.
pub(crate) fn chosen(state: &ControlState) -> HubRetention {
    let stored =
        state.hub.get(RETENTION.name).and_then(|setting| serde_json::from_slice(&setting.value).ok());
    stored.unwrap_or(HubRetention {
        retention_ms: state.settings.retention_ms,
        retention_bytes: state.settings.retention_bytes,
    })
}

/// The limits that apply, in milliseconds and bytes. Nothing is deleted for its size before the disks are measured.
pub(crate) fn limits(state: &ControlState) -> (u64, u64) {
    let chosen = chosen(state);
    let bytes = if chosen.follows_disks() {
        size_for_disks(state).unwrap_or(RETENTION_BYTES_MAX)
    } else {
        chosen.retention_bytes
    };
    (chosen.retention_ms, bytes)
}

/// The same as a policy.
pub(crate) fn policy(state: &ControlState) -> RetentionPolicy {
    let (time_ms, bytes) = limits(state);
    RetentionPolicy { time: Duration::from_millis(time_ms), bytes }
}

/// The value of any hub setting, as clients see it.
pub(crate) fn shown_value(state: &ControlState, name: &str) -> Bytes {
    if name == RETENTION.name {
        serde_json::to_vec(&chosen(state)).unwrap_or_default().into()
    } else {
        state.hub_value(name)
    }
}

/// The command that stores a client's value of any hub setting.
///
/// # Errors
/// `Invalid` if the value is not a retention that the hub can have.
pub(crate) fn to_put(
    state: &ControlState,
    name: &str,
    value: Bytes,
    expected_version: u64,
) -> Result<ControlCommand, HubError> {
    if name != RETENTION.name {
        return Ok(ControlCommand::PutHubSetting { name: name.to_owned(), value, expected_version });
    }
    let wanted = RETENTION.decode(&value).map_err(|error| HubError::Invalid(error.to_string()))?;
    to_change(state, &wanted, expected_version)
}

/// The command that sets the retention, if the setting still has the expected version.
///
/// # Errors
/// `Invalid` for a limit that is too small, or that needs a higher feature level.
pub(crate) fn to_change(
    state: &ControlState,
    wanted: &HubRetention,
    expected_version: u64,
) -> Result<ControlCommand, HubError> {
    let value = serde_json::json!(wanted);
    if !RETENTION.problems(&value).is_empty() {
        return Err(HubError::Invalid(format!(
            "a retention of {} ms and {} bytes is too small: keep at least 1 s and 1 MiB",
            wanted.retention_ms, wanted.retention_bytes
        )));
    }
    if Feature::RetentionSetting.is_enabled_at(state.settings.feature_level) {
        let (name, value) = (RETENTION.name.to_owned(), value.to_string().into());
        return Ok(ControlCommand::PutHubSetting { name, value, expected_version });
    }
    if wanted.follows_disks() {
        let text = "a retention size that follows the disks needs feature level 6: run `fleetline cluster upgrade` to see when it rises";
        return Err(HubError::Invalid(text.to_owned()));
    }
    Ok(ControlCommand::SetRetention { time_ms: wanted.retention_ms, bytes: wanted.retention_bytes })
}

#[cfg(test)]
mod tests {
    use fleetline_cluster::ControlReply;
    use fleetline_state::StateBatch;

    use super::*;

    fn put(state: &mut ControlState, value: &'static str) -> Result<(), HubError> {
        let command = to_put(state, RETENTION.name, value.into(), state.hub_version(RETENTION.name))?;
        assert_eq!(state.apply(&command, &mut StateBatch::default()), ControlReply::Done);
        Ok(())
    }

    /// A restored backup has the same rows.
    #[test]
    fn an_earlier_hub_keeps_and_shows_its_limits_at_both_levels() {
        let mut state = ControlState::default();
        for level in [5, 6] {
            state.settings.feature_level = level;
            assert_eq!(limits(&state), (86_400_000, 10 << 30));
            let shown = shown_value(&state, RETENTION.name);
            assert_eq!(shown, r#"{"retentionMs":86400000,"retentionBytes":10737418240}"#);
        }
    }

    #[test]
    fn level_5_stores_only_what_the_previous_release_reads() {
        let mut state = ControlState::default();
        state.settings.feature_level = 5;
        assert!(put(&mut state, r#"{"retentionMs":5000}"#).is_err());
        put(&mut state, r#"{"retentionMs":5000,"retentionBytes":2097152}"#).unwrap();
        assert!(state.hub.is_empty());
        state.settings.feature_level = 6;
        assert_eq!(limits(&state), (5000, 2 << 20));

        assert!(put(&mut state, r#"{"retentionBytes":5}"#).is_err());
        put(&mut state, "{}").unwrap();
        assert_eq!(limits(&state), (90 * 86_400_000, RETENTION_BYTES_MAX));
    }
}
