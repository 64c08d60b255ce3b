//! The control group on this node: its state machine, the applied state, and proposals to its leader.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use fleetline_cluster::{ControlCommand, ControlError, ControlReply, ControlState};
use fleetline_hub::named_streams;
use fleetline_hub::stream::NodeInfo;
use fleetline_native::HubError;
use fleetline_partition::{CompactionPolicy, Partition, RetentionPolicy};
use fleetline_raft_driver::{Driver, ForwardError};
use fleetline_raft_group::{Command, Group, Machine, MachineError, Reply};
use fleetline_state::{StateBatch, StateStore};
use fleetline_types::streams::{CATALOG_SETTING, StreamCatalog};
use fleetline_types::{GroupId, LogId, LogIndex, NodeId, Offset, PartitionId};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::control_view::ControlView;
use crate::error::NodeError;
use crate::replicas::LocalReplicas;

/// How long a proposal may take, including the search for the leader.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a setting change is retried when it conflicts with concurrent changes.
const CONFLICT_RETRIES: usize = 50;
/// How long [`Control::refresh`] waits for the leader's commit index, and for the entries up to it.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay before another attempt to start a group whose log is damaged.
const REPAIR_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// How often [`Control::refresh`] asks the leader, which may change meanwhile.
const REFRESH_ATTEMPTS: usize = 20;
const REFRESH_INTERVAL: Duration = Duration::from_millis(100);

/// The state machine of the control group.
pub(crate) struct ControlMachine {
    state: ControlState,
    view: Arc<ControlView>,
    /// The number of lost entries that a recovery has skipped.
    lost: u64,
}

impl ControlMachine {
    /// Returns the state machine, and a receiver of the state that it publishes.
    pub(crate) fn new() -> (ControlMachine, watch::Receiver<Arc<ControlState>>) {
        let (view, receiver) = ControlView::new();
        (ControlMachine { state: ControlState::default(), view, lost: 0 }, receiver)
    }
}

impl Machine for ControlMachine {
    fn load(&mut self, store: &dyn StateStore) -> Result<(), MachineError> {
        self.state = ControlState::load(store)?;
        Ok(())
    }

    fn apply(&mut self, id: LogId, command: &Command, out: &mut StateBatch) -> Result<Reply, MachineError> {
        let command = ControlCommand::decode_entry(&command.head, &command.body)
            .map_err(|error| MachineError::UnknownEntry { id, reason: error.to_string() })?;
        if let ControlCommand::PutHubSetting { name, value, expected_version } = &command {
            // A change that expects the version of a lost change must still apply, because it may revoke access. Its value
            // stands in for the lost changes, so that later versions are compared exactly.
            let current = self.state.hub_version(name.as_str());
            if expected_version.saturating_sub(current) <= self.lost {
                for expected_version in current..*expected_version {
                    self.state.apply(
                        &ControlCommand::PutHubSetting {
                            name: name.clone(),
                            value: value.clone(),
                            expected_version,
                        },
                        out,
                    );
                }
            }
        }
        Ok(Reply(self.state.apply(&command, out).encode()))
    }

    fn entries_lost(&mut self, lost: Range<LogIndex>) {
        self.lost += lost.end.0 - lost.start.0;
    }

    fn end_of_round(&mut self, _out: &mut StateBatch) -> Result<(), MachineError> {
        Ok(())
    }

    fn published(&mut self, id: LogId) {
        self.view.publish(id.index.0, &self.state);
    }
}

/// The control group, as the rest of the node uses it.
#[derive(Clone)]
pub(crate) struct Control {
    driver: Arc<Driver>,
    view: watch::Receiver<Arc<ControlState>>,
    /// Gives proposals their time.
    clock: Arc<dyn fleetline_env::Clock>,
    /// Weak, so that the receivers of the view notice when the state machine has stopped.
    publisher: Weak<ControlView>,
    /// The decoded catalog of named streams, and its version.
    streams: Arc<Mutex<(u64, Arc<StreamCatalog>)>>,
    applied: watch::Receiver<Option<LogId>>,
    /// The last entry that the log had at the start.
    replay_end: Option<LogId>,
    /// Set by the first successful [`Control::refresh`].
    was_fresh: Arc<AtomicBool>,
}

impl Control {
    /// Starts the group. If its data is damaged and no peer can repair it, this waits, because the node can do nothing
    /// without the control state. A node without peers fails instead.
    pub(crate) async fn start(
        driver: Arc<Driver>,
        hosting: &LocalReplicas,
    ) -> Result<(Control, Group), NodeError> {
        loop {
            let (machine, view) = ControlMachine::new();
            let publisher = Arc::downgrade(&machine.view);
            match hosting.start_group(GroupId::CONTROL, Box::new(machine)).await {
                Ok(group) => {
                    let control = Control {
                        replay_end: driver.log().state(GroupId::CONTROL).last,
                        driver,
                        view,
                        publisher,
                        clock: hosting.clock(),
                        streams: Arc::default(),
                        applied: group.applied(),
                        was_fresh: Arc::default(),
                    };
                    return Ok((control, group));
                }
                Err(NodeError::Group(error))
                    if error.waits_for_peers() && !driver.transport().peers().is_empty() =>
                {
                    tracing::error!(%error, "waiting for the peers to start; if none of them has the entry, stop this node and run `fleetline recover`");
                    tokio::time::sleep(REPAIR_RETRY_INTERVAL).await;
                }
                Err(NodeError::Group(error)) if error.waits_for_space() => {
                    tracing::error!(%error, "waiting for disk space to install the control group's snapshot");
                    tokio::time::sleep(REPAIR_RETRY_INTERVAL).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// The source of [`Control::view`].
    pub(crate) fn publisher(&self) -> Result<Arc<ControlView>, String> {
        self.publisher.upgrade().ok_or_else(|| "the control group has stopped".to_owned())
    }

    /// The control state as this node has applied it. Its credential settings and its feature level can be newer.
    pub(crate) fn view(&self) -> Arc<ControlState> {
        self.view.borrow().clone()
    }

    /// The named streams as this node knows them, from its log or from a renewal of its lease.
    pub(crate) fn streams(&self) -> Arc<StreamCatalog> {
        let mut decoded = self.streams.lock();
        let state = self.view();
        if decoded.0 != state.streams_version() {
            *decoded = (state.streams_version(), Arc::new(state.streams()));
        }
        decoded.1.clone()
    }

    /// Refuses a client's change of the named streams until a recovery has retired the numbers and offsets of lost streams.
    pub(crate) fn check_not_held(&self, setting: &str) -> Result<(), HubError> {
        if setting == CATALOG_SETTING && self.driver.holds_proposals(GroupId::CONTROL) {
            let reason = "streams can't be changed until the recovery has finished".to_owned();
            return Err(HubError::Busy { reason, retry_after_ms: 1000 });
        }
        Ok(())
    }

    /// Whether the hub has this partition, as far as this node knows.
    pub(crate) fn has_partition(&self, partition: PartitionId) -> bool {
        match partition.stream_number() {
            Some(_) => self.streams().of_partition(partition).is_some(),
            None => self.view().has_partition(partition),
        }
    }

    /// Whether a partition may belong to a stream that was just created, and that this node doesn't know yet.
    pub(crate) fn may_be_new(&self, partition: PartitionId) -> bool {
        partition.stream_number().is_some_and(|number| number >= self.streams().next_number())
    }

    /// The hub's retention as this node has applied it.
    pub(crate) fn retention(&self) -> RetentionPolicy {
        crate::hub_retention::policy(&self.view())
    }

    /// Must precede each append to a partition that may belong to a named stream.
    pub(crate) async fn prepare_append(&self, partition: &Partition, batch: &Bytes) -> Result<(), HubError> {
        self.check_room(partition, batch)?;
        self.start_stream(partition).await
    }

    /// On the leader: brings a new partition of a named stream to its first offset.
    pub(crate) async fn start_stream(&self, partition: &Partition) -> Result<(), HubError> {
        if partition.id().stream_number().is_none() || partition.head().next > Offset(0) {
            return Ok(());
        }
        let first = named_streams::first_offset(&self.streams(), partition.id());
        // The caller's append hasn't been proposed, so its outcome is never unknown.
        Box::pin(partition.start_at(first)).await.map_err(|error| match error {
            HubError::Unknown(reason) => {
                HubError::Unavailable(format!("partition {} ({reason})", partition.id().0))
            }
            other => other,
        })
    }

    /// Refuses an append to a full partition of a stream that must not delete for its size, or is compacted.
    fn check_room(&self, partition: &Partition, batch: &Bytes) -> Result<(), HubError> {
        if partition.id().stream_number().is_none() {
            return Ok(());
        }
        let streams = self.streams();
        let Some(stream) = streams.of_partition(partition.id()) else { return Ok(()) };
        let level = self.view().settings.feature_level;
        let (policy, head) =
            (CompactionPolicy::new(&streams, stream, self.retention(), level), partition.head());
        match policy.compaction {
            Some(_) => policy.admit(&stream.name, &head, batch),
            None => named_streams::check_room(
                &streams,
                partition.id(),
                head.stored_bytes(),
                policy.retention.bytes,
                level,
            ),
        }
    }

    /// A receiver that is notified when the state changes.
    pub(crate) fn watch(&self) -> watch::Receiver<Arc<ControlState>> {
        self.view.clone()
    }

    /// A receiver that is notified when entries have been applied, after their state is published.
    pub(crate) fn applied(&self) -> watch::Receiver<Option<LogId>> {
        self.applied.clone()
    }

    /// Whether this node leads the control group.
    pub(crate) fn is_leader(&self) -> bool {
        self.driver.group(GroupId::CONTROL).is_some_and(|group| group.is_leader())
    }

    /// The leader, if this node knows it.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        self.driver.group(GroupId::CONTROL).and_then(|group| group.status().leader)
    }

    /// Waits until this node has applied everything that was committed before the call.
    pub(crate) async fn refresh(&self) -> Result<(), String> {
        let nodes = self.view().nodes.keys().copied().collect();
        let mut last = Ok(());
        for _ in 0..REFRESH_ATTEMPTS {
            last = wait_until_fresh(&self.driver, &nodes).await;
            if last.is_ok() || self.leader().is_none() {
                break;
            }
            tokio::time::sleep(REFRESH_INTERVAL).await;
        }
        self.was_fresh.fetch_or(last.is_ok(), Ordering::Release);
        last
    }

    /// Whether the state has every change from before this node's start. Asks the leader until that is known. Until then the
    /// state can be arbitrarily old, and must not decide anything that can't be undone.
    pub(crate) async fn has_caught_up(&self) -> bool {
        self.was_fresh.load(Ordering::Acquire) || self.refresh().await.is_ok()
    }

    /// Whether the hub has no other node, so that this node has applied every acknowledged change. The applied state alone
    /// can't tell, because it is outdated while the node replays its log or gets it again from a peer.
    pub(crate) fn is_alone(&self) -> bool {
        let has_replayed = self.replay_end.is_none_or(|end| covers(*self.applied.borrow(), end));
        has_replayed
            && self.view().nodes.keys().eq([&self.driver.node()])
            && self.driver.group(GroupId::CONTROL).is_some_and(|group| group.is_only_voter())
    }

    pub(crate) fn node_infos(&self) -> Vec<NodeInfo> {
        let state = self.view();
        let info = |(node, member): (&NodeId, &fleetline_cluster::Member)| NodeInfo {
            node: *node,
            client_address: member.client_address.clone(),
            peer_address: member.peer_address.clone(),
            zone: member.zone.clone(),
            draining: member.draining,
            alive: *node == self.driver.node() || self.driver.transport().is_up(*node),
        };
        state.nodes.iter().map(info).collect()
    }

    /// Changes a hub setting with compare-and-set. `change` returns the new value (`None` for no change) and the result for
    /// the caller. It is called again after a conflict.
    ///
    /// # Errors
    /// The errors of `change` and of [`Control::propose`].
    pub(crate) async fn change_setting<T>(
        &self,
        name: &str,
        mut change: impl FnMut(&ControlState, &Bytes) -> Result<(Option<Bytes>, T), HubError>,
    ) -> Result<T, HubError> {
        let mut views = self.view.clone();
        for _ in 0..CONFLICT_RETRIES {
            let state = views.borrow_and_update().clone();
            let expected_version = state.hub_version(name);
            let (next, output) = change(&state, &state.hub_value(name))?;
            let Some(value) = next else { return Ok(output) };
            let command = ControlCommand::PutHubSetting { name: name.to_owned(), value, expected_version };
            match self.propose_and_refresh(&command).await {
                Ok(_) => return Ok(output),
                Err(error @ HubError::Invalid(_)) => {
                    let newer = views.wait_for(|state| state.hub_version(name) != expected_version);
                    if tokio::time::timeout(REFRESH_TIMEOUT, newer).await.is_err() {
                        return Err(error);
                    }
                }
                Err(error) => return Err(error),
            }
        }
        Err(HubError::Unavailable(format!("the hub setting {name} (others keep changing it)")))
    }

    /// Proposes a command and waits until this node has applied it too, so that the caller can read its own write here.
    ///
    /// # Errors
    /// Those of [`Control::propose`].
    pub(crate) async fn propose_and_refresh(
        &self,
        command: &ControlCommand,
    ) -> Result<ControlReply, HubError> {
        let reply = self.propose(command).await?;
        // The leader applies the command before it responds. On a follower the command has succeeded even if the refresh
        // fails.
        if !self.is_leader()
            && let Err(reason) =
                wait_until_fresh(&self.driver, &self.view().nodes.keys().copied().collect()).await
        {
            tracing::info!(reason, "a cluster change has succeeded, but this node hasn't applied it yet");
        }
        Ok(reply)
    }

    /// Sends a command to the leader, and waits until the leader has applied it.
    pub(crate) async fn propose(&self, command: &ControlCommand) -> Result<ControlReply, HubError> {
        let group = self.driver.group(GroupId::CONTROL);
        let voters = group.map(|group| group.status().voters).unwrap_or_default();
        let members = || self.view().nodes.keys().copied().chain(self.driver.transport().peers()).collect();
        let nodes: BTreeSet<NodeId> = if voters.is_empty() { members() } else { voters };
        let (head, body) = command.encode_entry();
        let command = Command { head: fleetline_cluster::entry_time::add(&head, self.clock.wall()), body };
        let answer = self.driver.propose_anywhere(GroupId::CONTROL, command, &nodes, PROPOSAL_TIMEOUT).await;
        let reply = answer.map_err(|error| match error {
            ForwardError::NoLeader { reason, .. } => {
                HubError::Unavailable(format!("the control group ({reason})"))
            }
            ForwardError::Unknown { reason, .. } => HubError::Unknown(reason),
        })?;
        match ControlReply::decode(&reply.0).map_err(|error| HubError::Internal(error.to_string()))? {
            ControlReply::Refused(ControlError::NotFound(what)) => Err(HubError::NotFound(what)),
            ControlReply::Refused(error) => Err(HubError::Invalid(error.to_string())),
            reply => Ok(reply),
        }
    }
}

/// Whether a replica that has applied `applied` holds everything that was committed when its leader's log ended at `last`.
pub(crate) fn covers(applied: Option<LogId>, last: LogId) -> bool {
    applied.is_some_and(|id| id.index >= last.index || id.term > last.term)
}

/// Waits until this node has applied everything that was committed before the call. `nodes` are asked for the leader.
///
/// # Errors
/// If no leader reports its commit index, or the entries don't arrive in time.
pub(crate) async fn wait_until_fresh(driver: &Arc<Driver>, nodes: &BTreeSet<NodeId>) -> Result<(), String> {
    let confirmed = driver.confirm(GroupId::CONTROL, nodes, REFRESH_TIMEOUT).await?;
    let group = driver.group(GroupId::CONTROL).ok_or("control group is stopping")?;
    let mut applied = group.applied();
    let waited =
        tokio::time::timeout(REFRESH_TIMEOUT, applied.wait_for(|applied| covers(*applied, confirmed.last)))
            .await;
    waited.map_err(|_| "control state is behind".to_owned())?.map(drop).map_err(|e| e.to_string())
}

#[cfg(test)]
mod tests {
    use fleetline_log::NodeLog;
    use fleetline_raft_transport::memory::{MemNetwork, MemOptions};

    use super::*;
    use crate::replicas::test_kit::{driver_of, start};

    /// The entries that it hasn't applied yet may revoke a credential.
    #[tokio::test]
    async fn the_only_node_distrusts_its_state_until_it_has_replayed_its_log() {
        let (hosting, log) = start(&MemNetwork::new(MemOptions::default()), 1).await;
        let driver = driver_of(&hosting);
        let (control, group) = Control::start(driver.clone(), &hosting).await.unwrap();
        group.initialize(&BTreeSet::from([NodeId(1)])).await.unwrap();
        let commands = [
            ControlCommand::Bootstrap {
                cluster: "c".to_owned(),
                partitions: 2,
                replicas: 1,
                authority_pem: String::new(),
                authority_key_pem: String::new(),
            },
            ControlCommand::AddNode {
                disk_id: "d".to_owned(),
                client_address: "c1".to_owned(),
                peer_address: "p1".to_owned(),
                zone: String::new(),
                feature_level: 1,
            },
        ];
        for command in &commands {
            control.propose(command).await.unwrap();
        }
        assert!(control.is_alone());
        driver.stop_group(GroupId::CONTROL).await;
        group.ended().await;

        // As after a kill, the log has an entry that the state lacks.
        let last = log.state(GroupId::CONTROL).last.unwrap().index;
        let mut entries = log.read(GroupId::CONTROL, last..last.next(), u64::MAX).unwrap();
        entries[0].id.index = last.next();
        let (done, written) = tokio::sync::oneshot::channel();
        log.append(GroupId::CONTROL, entries, Box::new(move |result| drop(done.send(result)))).unwrap();
        written.await.unwrap().unwrap();
        // This delays the election, which the replay needs.
        log.set_amnesia(GroupId::CONTROL);
        let (control, group) = Control::start(driver, &hosting).await.unwrap();
        control.watch().wait_for(|state| state.nodes.len() == 1).await.unwrap();
        assert!(!control.is_alone());
        assert!(!control.has_caught_up().await);

        group.may_campaign(true);
        control.applied().wait_for(|applied| applied.is_some_and(|id| id.index > last)).await.unwrap();
        assert!(control.is_alone());
        while !control.has_caught_up().await {
            tokio::time::sleep(REFRESH_INTERVAL).await;
        }
    }
}
