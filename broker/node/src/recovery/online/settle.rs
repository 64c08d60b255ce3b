//! The steps of the control group's leader in a recovery of partitions: it places the partitions on their successors, finishes
//! the recovery, and removes the lost nodes. A new leader repeats them.

use std::time::Duration;

use fleetline_cluster::{ControlCommand, ControlState, Placement, removal_check};
use fleetline_types::{NodeId, PartitionId};

use crate::control_group::Control;
use crate::placement::intervals::{Pace, ticks};
use crate::recovery::finish::propose;
use crate::recovery_record::{Progress, RecoveryRecord};

/// Runs until the node stops.
pub(crate) async fn run(control: Control, era: u32) {
    let mut pace = Pace::new(ticks(Duration::from_secs(1)), control.watch());
    loop {
        pace.next().await;
        if control.is_leader()
            && let Err(reason) = settle(&control, era).await
        {
            tracing::info!(reason, "finishing the recovery of partitions failed and will be retried");
        }
    }
}

async fn settle(control: &Control, era: u32) -> Result<(), String> {
    // Each proposal names the epoch or version that it has seen, so an outdated state changes nothing.
    let state = control.view();
    let Some(record) = RecoveryRecord::of(&state, era) else { return Ok(()) };
    if !record.all_have(Progress::TakenOver) {
        return Ok(());
    }
    if !record.is_finished {
        for (partition, successor) in &record.partitions {
            place(control, &state, PartitionId(*partition), NodeId(successor.node)).await?;
        }
        let finish = record.update(control, |stored| stored.is_finished = true);
        finish.await.map_err(|error| error.to_string())?;
    }
    for lost in record.lost.iter().copied().map(NodeId).filter(|node| state.nodes.contains_key(node)) {
        for node in removal_check::drains_to_cancel(&control.view(), lost) {
            propose(control, ControlCommand::SetDraining { node, draining: false }).await?;
        }
        propose(control, ControlCommand::RemoveNode { node: lost, force: true }).await?;
    }
    Ok(())
}

async fn place(
    control: &Control,
    state: &ControlState,
    partition: PartitionId,
    successor: NodeId,
) -> Result<(), String> {
    let is_due = |placement: &&Placement| !placement.is_made() || !placement.replicas.contains(&successor);
    let Some(placement) = state.placements.get(&partition).filter(is_due) else { return Ok(()) };
    let expected_epoch = placement.epoch;
    if !placement.is_made() {
        // The recovery has created the group, and only the placement of a group that exists can be changed.
        propose(control, ControlCommand::PlacementReached { partition, epoch: expected_epoch }).await?;
    }
    propose(control, ControlCommand::SetPlacement { partition, replicas: vec![successor], expected_epoch })
        .await
}
