//! Raises the cluster's feature level. Each rise of an existing hub passes through [`raise`], so that no migration is skipped: the
//! rise to [`LEVEL_MIN`](fleetline_types::LEVEL_MIN) at the start, the automatic rise, and `fleetline cluster upgrade finish`.
//!
//! `fleetline_cluster::level_rise` decides the commands.

use fleetline_cluster::ControlCommand;
use fleetline_cluster::level_rise::next_command;
use fleetline_hub::stream::HubError;
use fleetline_settings::migration;

use crate::control_group::Control;
use crate::membership::decommission::not_fresh;

/// How many commands a rise may take, beyond one for each member and each setting.
const EXTRA_COMMANDS_MAX: usize = 32;

/// Migrates the hub's settings, and then raises its level to `to`, unless it has that level. It can be repeated after a failure.
///
/// # Errors
/// `Invalid` if a member doesn't support the level or a migration has no room, and the errors of a proposal.
pub(crate) async fn raise(control: &Control, to: u32) -> Result<(), HubError> {
    control.refresh().await.map_err(not_fresh)?;
    let first = control.view();
    for _ in 0..first.nodes.len() + first.hub.len() + EXTRA_COMMANDS_MAX {
        let state = control.view();
        let migrations =
            migration::pending(state.settings.feature_level, &|name| state.hub_value(name).to_vec());
        let command =
            next_command(&state, to, migrations).map_err(|error| HubError::Invalid(error.to_string()))?;
        let Some(command) = command else { return Ok(()) };
        let result = control.propose(&command).await;
        if let Ok(_) | Err(HubError::Invalid(_)) = result {
            control.refresh().await.map_err(not_fresh)?;
        }
        match (result, command) {
            (Ok(_), ControlCommand::PutHubSetting { name, .. }) => {
                tracing::info!(setting = name, "a setting was migrated for the next feature level");
            }
            (
                Ok(_),
                ControlCommand::RaiseFeatureLevel { to } | ControlCommand::RaiseWithoutRouting { to },
            ) => {
                tracing::info!(level = to, "the cluster's feature level has risen");
            }
            (Ok(_), _) => {}
            // Somebody has changed the setting meanwhile, so its migration is computed again.
            (Err(HubError::Invalid(_)), ControlCommand::PutHubSetting { name, expected_version, .. })
                if control.view().hub_version(&name) != expected_version => {}
            (Err(error), _) => return Err(error),
        }
    }
    Err(HubError::Unavailable("the rise of the feature level (the settings keep changing)".to_owned()))
}

#[cfg(test)]
mod tests {
    use fleetline_raft_transport::memory::{MemNetwork, MemOptions};
    use fleetline_types::{FEATURE_LEVEL, LEVEL_MIN};

    use super::*;
    use crate::replicas::test_kit::{control_at_level, start};

    #[tokio::test]
    async fn an_old_hub_is_migrated_before_it_rises_and_its_absent_member_delays_the_next_level() {
        let hosting = start(&MemNetwork::new(MemOptions::default()), 1).await.0;
        let control = control_at_level(&hosting, 3).await;
        let bridges = r#"{"plant":{"url":"mqtts://plant.example"}}"#;
        control.propose(&control.view().to_put("mqtt-bridges", bridges)).await.unwrap();
        raise(&control, LEVEL_MIN).await.unwrap();
        let state = control.view();
        assert_eq!(state.settings.feature_level, LEVEL_MIN);
        let migrated: serde_json::Value = serde_json::from_slice(&state.hub_value("mqtt-bridges")).unwrap();
        assert_eq!(migrated["plant"]["clientId"], "fleetline-plant");

        raise(&control, LEVEL_MIN).await.unwrap();
        assert_eq!(control.view(), state);
        assert!(matches!(raise(&control, FEATURE_LEVEL).await, Err(HubError::Invalid(_))));
    }
}
