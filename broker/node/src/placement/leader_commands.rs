//! Stores an operator's choices of leaders in the control group. `hub/admin` calls this module.
//!
//! The planner and the leaders then act on the stored choices. Nothing here waits for that.

use bytes::Bytes;
use fleetline_cluster::{ControlCommand, ControlState};
use fleetline_hub::stream::HubError;
use fleetline_types::{NodeId, PartitionId};

use crate::control_group::Control;

/// Begins or ends the maintenance of a node.
pub(crate) async fn set_maintenance(control: &Control, node: NodeId, is_on: bool) -> Result<(), HubError> {
    set(control, ControlState::MAINTENANCE_SETTING, |state| maintenance(state, node, is_on)).await
}

/// Lets balancing choose all leaders again.
pub(crate) async fn unpin(control: &Control) -> Result<(), HubError> {
    set(control, ControlState::PINNED_LEADERS_SETTING, |_| Ok(Bytes::new())).await
}

/// Makes `node` the preferred leader of a partition, and pins it so that balancing leaves it there.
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
        Err(HubError::Invalid(_)) => Ok(()),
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
    fn maintenance_needs_a_member() {
        let state =
            ControlState { nodes: [(NodeId(1), Member::default())].into(), ..ControlState::default() };
        assert!(matches!(maintenance(&state, NodeId(2), true), Err(HubError::NotFound(_))));
        assert_eq!(maintenance(&state, NodeId(1), true).unwrap(), "1");
    }
}
