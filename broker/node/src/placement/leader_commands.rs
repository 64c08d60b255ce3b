//! Stores an operator's choices of leaders in the control group. `hub/admin` calls this module.
//!
//! The planner and the leaders then act on the stored choices. Nothing here waits for that.

use bytes::Bytes;
use fleetline_cluster::{ControlCommand, ControlState};
use fleetline_hub::stream::HubError;
use fleetline_native::model::LeaderChange;
use fleetline_types::{Feature, NodeId, PartitionId};

use crate::control_group::Control;

pub(crate) async fn change(control: &Control, change: LeaderChange) -> Result<(), HubError> {
    match change {
        LeaderChange::Maintenance { node, is_on } => {
            set(control, ControlState::MAINTENANCE_SETTING, |state| maintenance(state, node, is_on)).await
        }
        LeaderChange::Unpin => set(control, ControlState::PINNED_LEADERS_SETTING, |_| Ok(Bytes::new())).await,
        _ => Err(HubError::Invalid("this release doesn't know the change".to_owned())),
    }
}

/// Makes `node` the preferred leader of a partition, and pins it so that balancing leaves it there. A hub with
/// nodes of an earlier release has no pins.
pub(crate) async fn transfer(
    control: &Control,
    partition: PartitionId,
    node: NodeId,
) -> Result<(), HubError> {
    set(control, ControlState::PINNED_LEADERS_SETTING, |state| pinned(state, partition, node)).await?;
    let Some(mut placement) = control.view().placements.get(&partition).cloned() else { return Ok(()) };
    let Some(at @ 1..) = placement.replicas.iter().position(|replica| *replica == node) else {
        return Ok(());
    };
    placement.replicas.swap(0, at);
    let (replicas, expected_epoch) = (placement.replicas, placement.epoch);
    match control
        .propose_and_refresh(&ControlCommand::SetPlacement { partition, replicas, expected_epoch })
        .await
    {
        // The planner was faster, and it follows the pin.
        Err(HubError::Invalid(_)) if control.view().supports_pins() => Ok(()),
        result => result.map(drop),
    }
}

async fn set(
    control: &Control,
    setting: &str,
    value: impl Fn(&ControlState) -> Result<Bytes, HubError> + Send + Sync,
) -> Result<(), HubError> {
    // An outdated state could make the change seem unnecessary.
    control.refresh().await.map_err(|_| HubError::Unavailable("the control group".to_owned()))?;
    let change = |state: &ControlState, before: &Bytes| {
        let value = value(state)?;
        Ok(((value != *before).then_some(value), ()))
    };
    control.change_setting(setting, change).await
}

fn maintenance(state: &ControlState, node: NodeId, is_on: bool) -> Result<Bytes, HubError> {
    if !state.nodes.contains_key(&node) {
        return Err(HubError::NotFound(format!("node {}", node.0)));
    }
    if is_on && !Feature::MaintenanceMode.is_enabled_at(state.settings.feature_level) {
        return Err(HubError::Invalid(format!(
            "maintenance mode needs feature level {needed}: see `fleetline cluster upgrade`",
            needed = Feature::MaintenanceMode.level()
        )));
    }
    Ok(state.with_maintenance(node, is_on))
}

fn pinned(state: &ControlState, partition: PartitionId, node: NodeId) -> Result<Bytes, HubError> {
    let placement = state.placements.get(&partition);
    let placement = placement.ok_or_else(|| HubError::NotFound(format!("partition {}", partition.0)))?;
    let obstacle = if !placement.replicas.contains(&node) {
        format!("holds no replica of partition {}", partition.0)
    } else if state.nodes_in_maintenance().contains(&node) {
        format!("is in maintenance: run `fleetline cluster maintenance {} --end` first", node.0)
    } else if state.nodes.get(&node).is_some_and(|member| member.draining) {
        format!("is being drained: run `fleetline cluster undrain {}` first", node.0)
    } else {
        return Ok(state.with_pinned_leader(partition, node));
    };
    Err(HubError::Invalid(format!("node {} {obstacle}", node.0)))
}

#[cfg(test)]
mod tests {
    use fleetline_cluster::Member;

    use super::*;

    #[test]
    fn maintenance_needs_a_member_and_the_feature_level() {
        let mut state =
            ControlState { nodes: [(NodeId(1), Member::default())].into(), ..ControlState::default() };
        assert!(matches!(maintenance(&state, NodeId(1), true), Err(HubError::Invalid(_))));
        state.settings.feature_level = Feature::MaintenanceMode.level();
        assert!(matches!(maintenance(&state, NodeId(2), true), Err(HubError::NotFound(_))));
        assert_eq!(maintenance(&state, NodeId(1), true).unwrap(), "1");
    }
}
