//! The last step of a recovery, after the node has started: retires the numbers and offsets of lost streams, removes the lost
//! nodes, and records the recovery in a hub setting.

use std::sync::Arc;
use std::time::Duration;

use fleetline_cluster::ControlCommand;
use fleetline_hub::stream::HubError;
use fleetline_raft_driver::Driver;
use fleetline_types::streams::{CATALOG_SETTING, number_after_loss};
use fleetline_types::{GroupId, NodeId, Term};
use serde::{Deserialize, Serialize};

use crate::backup::after_restore::now_ms;
use crate::control_group::Control;
use crate::error::NodeError;
use crate::storage::data_dir::DataDir;

/// The file that describes the work to do after the node has started.
pub(super) const FILE: &str = "recovered.json";
/// A copy of [`FILE`] that is written once the stream numbers of that recovery are retired.
const RETIRED_FILE: &str = "streams-retired.json";
/// The hub setting that records the recovery.
const SETTING: &str = "recoveries";
/// The interval between attempts.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a recovered node waits for its own election before it starts to serve.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// A completed recovery.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Recovered {
    /// The era that it started.
    pub(super) era: u32,
    /// When, in UTC.
    pub(super) at: String,
    /// The node whose data directory was used.
    pub(super) survivor: u64,
    /// The lost nodes.
    pub(super) lost: Vec<u64>,
}

/// Once this node leads, removes the lost nodes and records the recovery. Does nothing if there was no recovery.
pub(crate) async fn run(driver: Arc<Driver>, control: Control, data: DataDir) {
    let done: Recovered = match data.read_json(FILE) {
        Ok(Some(done)) => done,
        Ok(None) => return,
        Err(error) => return tracing::error!(%error, "the list of lost nodes can't be read"),
    };
    tracing::warn!(
        era = done.era,
        at = done.at,
        lost = ?done.lost,
        "the cluster was recovered from this node's data directory; lost nodes are removed now"
    );
    let finish = || async {
        retire_stream_numbers(&driver, &control, &data).await?;
        settle(&driver, &control, &done).await
    };
    while let Err(reason) = finish().await {
        tracing::info!(reason, "lost nodes are not removed yet");
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    if let Err(error) = [FILE, RETIRED_FILE].iter().try_for_each(|name| std::fs::remove_file(data.path(name)))
    {
        // The next start repeats the work, which then changes nothing.
        tracing::warn!(%error, "{FILE} can't be removed");
    }
    tracing::warn!(
        "recovery is complete; add nodes so that partitions have other replicas: `fleetline cluster token`"
    );
}

/// Lets no client of any node create a stream until the numbers and offsets of lost streams are retired. Must precede the start
/// of the control group, because peers send their proposals as soon as this node leads.
pub(crate) fn hold_changes(driver: &Driver, data: &DataDir) {
    driver.hold_proposals(GroupId::CONTROL, matches!(not_retired(data), Ok(Some(_))));
}

/// The recovery whose stream numbers still have to be retired.
fn not_retired(data: &DataDir) -> Result<Option<Recovered>, NodeError> {
    let retired = data.read_json::<Recovered>(RETIRED_FILE).ok().flatten();
    Ok(data.read_json::<Recovered>(FILE)?.filter(|recovery| retired.as_ref() != Some(recovery)))
}

/// Retires the numbers of lost streams before the node serves clients, so that they needn't wait for it. After a recovery this
/// node is the control group's only voter, so it leads at once. Otherwise [`run`] does it later.
pub(crate) async fn before_serving(driver: &Driver, control: &Control, data: &DataDir) {
    let Some(group) = driver.group(GroupId::CONTROL).filter(|_| data.path(FILE).exists()) else { return };
    if group.led_after(Term(0), LEADER_TIMEOUT).await
        && let Err(reason) = retire_stream_numbers(driver, control, data).await
    {
        tracing::info!(reason, "the numbers of lost streams are not retired yet");
    }
}

async fn settle(driver: &Driver, control: &Control, done: &Recovered) -> Result<(), String> {
    let this = driver.node();
    let group = driver.group(GroupId::CONTROL).ok_or("the control group has stopped")?;
    group.read_barrier().await.map_err(|error| error.to_string())?;
    let state = control.view();
    // A node with the only placement of a partition can't be removed.
    let elsewhere = state.placements.iter().filter(|(_, placement)| !placement.replicas.contains(&this));
    for (partition, placement) in elsewhere {
        let partition = *partition;
        let expected_epoch = placement.epoch;
        let lost = |node: &NodeId| done.lost.contains(&node.0);
        if placement.replicas.iter().all(lost) {
            if !placement.is_made() {
                // The recovery has created the group, and only the placement of a group that exists can be changed.
                propose(control, ControlCommand::PlacementReached { partition, epoch: expected_epoch })
                    .await?;
            }
            propose(
                control,
                ControlCommand::SetPlacement { partition, replicas: vec![this], expected_epoch },
            )
            .await?;
        }
    }
    for node in done.lost.iter().copied().map(NodeId).filter(|node| state.nodes.contains_key(node)) {
        propose(control, ControlCommand::RemoveNode { node, force: true }).await?;
    }
    let mut all: Vec<Recovered> = serde_json::from_slice(&state.hub_value(SETTING)).unwrap_or_default();
    if !all.contains(done) {
        all.push(done.clone());
        let value = serde_json::to_vec(&all).map_err(|error| error.to_string())?.into();
        let expected_version = state.hub_version(SETTING);
        propose(control, ControlCommand::PutHubSetting { name: SETTING.to_owned(), value, expected_version })
            .await?;
    }
    Ok(())
}

/// Skips the numbers of all streams whose creation the control group may have lost, once per recovery. A new stream would
/// otherwise get the number of such a stream, with its clients and the replicas that it has here.
async fn retire_stream_numbers(driver: &Driver, control: &Control, data: &DataDir) -> Result<(), String> {
    let Some(recovery) = not_retired(data).map_err(|error| error.to_string())? else { return Ok(()) };
    let group = driver.group(GroupId::CONTROL).ok_or("the control group has stopped")?;
    if group.read_barrier().await.is_err() {
        // Another node may lead by now, and this node refuses new streams until the step is done.
        control.refresh().await?;
    }
    let state = control.view();
    let mut catalog = state.streams();
    let numbers = driver.log().groups().into_iter().filter_map(|group| group.partition()?.stream_number());
    if let Some(highest) = numbers.max().filter(|highest| *highest >= catalog.next_number()) {
        tracing::error!(
            highest,
            "the definitions of the newest named streams are lost, so their replicas are deleted"
        );
        catalog.skip_to(highest + 1);
    }
    catalog.skip_to(number_after_loss(catalog.next_number(), now_ms()));
    catalog.begin_origin(now_ms());
    let name = CATALOG_SETTING.to_owned();
    let expected_version = state.streams_version();
    propose(
        control,
        ControlCommand::PutHubSetting { name, value: catalog.encode().into(), expected_version },
    )
    .await?;
    driver.hold_proposals(GroupId::CONTROL, false);
    data.write_json(RETIRED_FILE, &recovery).map_err(|error| error.to_string())
}

pub(super) async fn propose(control: &Control, command: ControlCommand) -> Result<(), String> {
    match control.propose(&command).await {
        // An earlier try has done it.
        Ok(_) | Err(HubError::NotFound(_)) => Ok(()),
        Err(error) => Err(error.to_string()),
    }
}

/// Whether an earlier recovery has given up nodes, and the node hasn't removed them yet.
pub(super) fn has_lost_nodes(data: &DataDir) -> Result<bool, NodeError> {
    Ok(data.read_json::<Recovered>(FILE)?.is_some_and(|done| !done.lost.is_empty()))
}

#[cfg(test)]
mod tests {
    use fleetline_env::real::RealEntropy;
    use fleetline_hub::named_streams::first_offset;
    use fleetline_raft_transport::memory::{MemNetwork, MemOptions};
    use fleetline_types::streams::StreamRetention;
    use fleetline_types::{Gaps, LEVEL_MIN, PartitionId};

    use super::*;
    use crate::replicas::test_kit::{control_at_level, driver_of, start};

    /// The hub is at level 3, and rises in the first phase of its start while changes are held back.
    #[tokio::test]
    async fn a_new_stream_starts_above_lost_offsets() {
        let hosting = start(&MemNetwork::new(MemOptions::default()), 1).await.0;
        let (driver, control) = (driver_of(&hosting), control_at_level(&hosting, 3).await);
        let folder = tempfile::tempdir().unwrap();
        let data = DataDir::open(folder.path(), &RealEntropy).unwrap();
        data.write_json(FILE, &Recovered { era: 1, at: String::new(), survivor: 1, lost: vec![2] }).unwrap();
        hold_changes(&driver, &data);
        assert!(control.check_not_held(CATALOG_SETTING).unwrap_err().is_retryable());
        assert!(control.check_not_held("routing").is_ok());
        crate::feature_level::raise(&control, LEVEL_MIN).await.unwrap();
        retire_stream_numbers(&driver, &control, &data).await.unwrap();
        assert!(control.check_not_held(CATALOG_SETTING).is_ok());
        // A restart doesn't hold the changes again.
        hold_changes(&driver, &data);
        assert!(control.check_not_held(CATALOG_SETTING).is_ok());
        let mut catalog = control.view().streams();
        let new = catalog.add("lost", 1, StreamRetention::default()).unwrap();
        assert!(first_offset(&catalog, PartitionId::of_stream(new.number, 0)) >= Gaps::LOWEST_END);
    }

    #[tokio::test]
    async fn a_partition_that_lost_nodes_were_creating_does_not_block_the_recovery() {
        let hosting = start(&MemNetwork::new(MemOptions::default()), 1).await.0;
        let (driver, control) = (driver_of(&hosting), control_at_level(&hosting, LEVEL_MIN).await);
        let partition = PartitionId(0);
        let place = ControlCommand::SetPlacement { partition, replicas: vec![NodeId(2)], expected_epoch: 0 };
        control.propose(&place).await.unwrap();
        let done = Recovered { era: 1, at: String::new(), survivor: 1, lost: vec![2] };
        settle(&driver, &control, &done).await.unwrap();
        let state = control.view();
        assert_eq!(state.placements[&partition].replicas, [NodeId(1)]);
        assert!(!state.nodes.contains_key(&NodeId(2)));
    }
}
