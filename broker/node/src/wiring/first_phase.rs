//! The first phase of a start, which lasts until this node has applied the rise to [`LEVEL_MIN`].
//!
//! A node enters it after an upgrade from an older hub, and while it has no control state, such as when it joins. Any other node
//! skips it. The node runs its Raft groups, registers, and answers questions about its health. It opens no port for devices, runs no
//! service, and proposes nothing to a partition. The control group's leader raises the level at once, and needs only a majority.

use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::stream::HubError;
use fleetline_types::LEVEL_MIN;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::control_group::Control;
use crate::error::NodeError;
use crate::feature_level;
use crate::health::readiness::{self, Readiness};
use crate::membership::decommission::not_fresh;
use crate::wiring::node_announcement::Registration;
use crate::wiring::replication::Replication;
use crate::wiring::{bootstrap, tasks};

/// How often the node checks whether it leads the control group.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The pause after a rise has failed.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// When the node first logs that the level is too low, and how often it repeats that. A joining node passes through old levels
/// while it applies the log.
const LOG_INTERVALS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));

/// Returns when the hub has reached the level. `background` gets the tasks that may outlast the phase.
///
/// # Errors
/// If the node must stop, for example because the cluster has removed it.
pub(super) async fn run(
    node: &Replication,
    readiness: &Arc<Readiness>,
    background: &mut JoinSet<()>,
) -> Result<(), NodeError> {
    let Replication { driver, control, .. } = node;
    background.spawn(raise_as_leader(control.clone()));
    let mut waiting = JoinSet::new();
    waiting.spawn(Registration::of(node, readiness.clone()).run_in_first_phase());
    waiting.spawn(readiness::track(readiness.clone(), driver.clone(), tasks::catch_up(node)));
    waiting.spawn(log_reason(readiness.clone()));

    let (mut states, mut failed) = (control.watch(), node.failed.subscribe());
    loop {
        if let Some(reason) = failed.borrow_and_update().clone() {
            return Err(NodeError::Stopped(reason));
        }
        let state = states.borrow_and_update().clone();
        if state.settings.feature_level >= LEVEL_MIN {
            break;
        }
        // Peers of release 0.5.0 serve at any level, and would hand over partitions that this node can't serve.
        driver.decline_leadership_from(state.nodes.keys().copied().collect());
        tokio::select! {
            changed = states.changed() => changed.map_err(|_| NodeError::Stopped("the control group has stopped".to_owned()))?,
            _ = failed.changed() => {}
        }
    }

    waiting.shutdown().await;
    driver.decline_leadership_from([].into());
    readiness.end_first_phase();
    // Without the flush, the start after a crash would need a majority to find the rise in the log.
    let driver = driver.clone();
    background.spawn(async move {
        if let Err(error) = driver.flush_state().await {
            tracing::warn!(%error, "the state was not flushed after the first phase of the start");
        }
    });
    Ok(())
}

/// Raises the level whenever this node leads the control group, until the hub has reached it.
async fn raise_as_leader(control: Control) {
    while control.view().settings.feature_level < LEVEL_MIN {
        if control.is_leader()
            && let Err(error) = raise(&control).await
        {
            tracing::warn!(%error, "raising the feature level to {LEVEL_MIN} failed and will be retried");
            sleep(RETRY_INTERVAL).await;
        }
        sleep(LEADER_POLL_INTERVAL).await;
    }
}

async fn raise(control: &Control) -> Result<(), HubError> {
    control.refresh().await.map_err(not_fresh)?;
    let state = control.view();
    if state.settings.cluster.is_empty() || state.settings.feature_level >= LEVEL_MIN {
        Ok(())
    } else if state.nodes.is_empty() {
        // The node crashed while it created the cluster.
        bootstrap::complete_cluster(control).await
    } else {
        feature_level::raise(control, LEVEL_MIN).await
    }
}

async fn log_reason(readiness: Arc<Readiness>) {
    let mut pause = LOG_INTERVALS.0;
    loop {
        sleep(pause).await;
        if let Some(issue) = readiness.level_issue() {
            tracing::warn!("{}: {}", issue.what, issue.todo);
            pause = LOG_INTERVALS.1;
        }
    }
}

#[cfg(test)]
mod tests {
    use fleetline_raft_transport::memory::{MemNetwork, MemOptions};
    use fleetline_types::FEATURE_LEVEL;

    use super::*;
    use crate::replicas::test_kit::{control_at_level, new_control, start};

    #[tokio::test]
    async fn the_leader_of_an_old_hub_raises_it_to_the_floor() {
        let hosting = start(&MemNetwork::new(MemOptions::default()), 1).await.0;
        let control = control_at_level(&hosting, 2).await;
        raise_as_leader(control.clone()).await;
        let state = control.view();
        assert_eq!((state.settings.feature_level, state.nodes.len()), (LEVEL_MIN, 2));
        assert_eq!(crate::backup::last_backup::origin(&state).unwrap(), "");
    }

    #[tokio::test]
    async fn a_cluster_whose_creation_was_interrupted_becomes_a_new_hub() {
        let hosting = start(&MemNetwork::new(MemOptions::default()), 1).await.0;
        let control = new_control(&hosting).await;
        raise_as_leader(control.clone()).await;
        let state = control.view();
        assert_eq!(state.settings.feature_level, FEATURE_LEVEL);
        assert!(crate::backup::last_backup::to_draw_origin(&state).is_none());
    }
}
