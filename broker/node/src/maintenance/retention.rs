//! Applies the retention policy: trims streams, and releases the log entries of partitions and of the control group.
//!
//! Outdated settings may have a shorter retention than the hub. So nothing expires unless a renewal of the settings lease shows
//! that this node is up to date. A change of the retention doesn't wait for leases, so the control group's leader also confirms the
//! settings before records are deleted. That wakes the control group only when a trim is due.
//!
//! If either fails, as on a disk that is too full for the control group's entries, a majority of the voters supplies the settings
//! (`settings_lease::retention_poll`). Without that majority nothing is deleted, however full the disk is.
//!
//! A topic partition is trimmed only after the MQTT broker has copied the messages that wait for sessions. That can take any time,
//! so topic partitions have their own loop. A device partition with such sessions waits too, for a limited time and in a third
//! loop, so that no other trim waits with it. On a node that has missed the creation of the topic partitions, that time starts only
//! when the node has caught up with the control group.
//!
//! Retention by time waits for the hub's own readers (`holds`).
//!
//! A nearly full disk is trimmed even if that copying fails, because the disk may be the cause.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use fleetline_env::Monotonic;
use fleetline_hub::cluster::Cluster;
use fleetline_native::HubError;
use fleetline_partition::{CompactionPolicy, LogRetention, Partition, RetentionPolicy};
use fleetline_raft_driver::Driver;
use fleetline_streams::TrimPoint;
use fleetline_topics_service::Topics;
use fleetline_types::streams::StreamCatalog;
use fleetline_types::{GroupId, Offset, PartitionId};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::control_group::Control;
use crate::maintenance::holds::{RetentionHolds, is_nearly_full};
use crate::placement::intervals::ticks;
use crate::replicas::LocalReplicas;
use crate::settings_lease::SettingsLease;
use crate::settings_lease::retention_poll::RetentionSettings;

const ROUND_INTERVAL: Duration = Duration::from_secs(10);
/// The maximum size of the control group's log. It holds no records, and its state is small.
const CONTROL_LOG_BYTES: u64 = 64 << 20;
/// How long a trim waits for the control group's leader. After that, the rest of the round asks the voters.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the copying of waiting MQTT messages may delay the trims on a nearly full disk.
const FULL_DISK_COPY_TIMEOUT: Duration = Duration::from_secs(60);

/// The policy of a partition, given that of the hub. `None` if its records must not be deleted.
pub(crate) fn policy_of(
    partition: PartitionId,
    streams: &StreamCatalog,
    hub: RetentionPolicy,
    level: u32,
) -> Option<RetentionPolicy> {
    if partition.stream_number().is_none() {
        return Some(hub);
    }
    // A stream that this node doesn't know yet may have a longer retention than the hub.
    CompactionPolicy::new(streams, streams.of_partition(partition)?, hub, level).trimming()
}

/// The settings by which a round deletes.
enum Source {
    /// This node's own, while every confirmation in the round has succeeded.
    Applied,
    /// The result of the last poll of the voters.
    Polled(RetentionSettings),
    /// Nothing is deleted in the rest of the round.
    Unconfirmed,
}

impl Source {
    async fn poll(lease: &SettingsLease) -> Source {
        lease.poll_retention().await.map_or(Source::Unconfirmed, Source::Polled)
    }
}

/// One pass over the node's replicas.
struct Round<'a> {
    control: &'a Control,
    lease: &'a SettingsLease,
    holds: RetentionHolds,
    source: Source,
    is_disk_nearly_full: bool,
}

impl<'a> Round<'a> {
    async fn begin(
        control: &'a Control,
        lease: &'a SettingsLease,
        holds: RetentionHolds,
        is_disk_nearly_full: bool,
    ) -> Round<'a> {
        let source = if lease.is_up_to_date().await { Source::Applied } else { Source::poll(lease).await };
        if is_disk_nearly_full && matches!(source, Source::Unconfirmed) {
            tracing::warn!(
                "the disk is nearly full, but retention waits for a majority of the control group"
            );
        }
        Round { control, lease, holds, source, is_disk_nearly_full }
    }

    /// `None` if nothing may be deleted.
    fn settings(&self) -> Option<RetentionSettings> {
        match &self.source {
            Source::Applied => Some(RetentionSettings::applied(self.control)),
            Source::Polled(settings) => Some(settings.clone()),
            Source::Unconfirmed => None,
        }
    }

    fn policy(&self, partition: PartitionId) -> Option<RetentionPolicy> {
        let settings = self.settings()?;
        policy_of(partition, &settings.streams, settings.hub, settings.level)
    }

    /// Afterward, the round's settings have every change that was committed before the call, or it has none.
    async fn confirm(&mut self) {
        let needs_poll = match self.source {
            Source::Applied if self.control.is_alone() => false,
            Source::Applied => !matches!(timeout(CONFIRM_TIMEOUT, self.control.refresh()).await, Ok(Ok(()))),
            Source::Polled(_) => true,
            Source::Unconfirmed => false,
        };
        if needs_poll {
            self.source = Source::poll(self.lease).await;
        }
    }

    /// The trim that is due, if the policy is still the same after a confirmation.
    async fn confirmed_trim(&mut self, partition: &Arc<Partition>) -> Result<Option<TrimPoint>, HubError> {
        let Some(policy) = self.policy(partition.id()) else { return Ok(None) };
        let Some(point) = partition.due_trim(policy, self.holds.held_from(partition)).await? else {
            return Ok(None);
        };
        self.confirm().await;
        Ok((self.policy(partition.id()) == Some(policy)).then_some(point))
    }

    /// Trims a partition that isn't a topic partition, unless MQTT sessions may wait for the records.
    async fn trim(
        &mut self,
        cluster: &dyn Cluster,
        topics: &Topics,
        partition: &Arc<Partition>,
    ) -> Result<(), HubError> {
        let Some(point) = self.confirmed_trim(partition).await? else { return Ok(()) };
        if partition.id().is_of_devices() && topics.may_telemetry_wait(partition.id(), point.first_kept).await
        {
            return Ok(());
        }
        trim_to(cluster, partition, point).await
    }

    /// Trims the partitions that `copying` returns. They are handled together, because the broker reads all sessions for that.
    /// On a nearly full disk, a forced copy replaces `copying`, and all partitions are trimmed.
    async fn trim_after(
        &mut self,
        cluster: &dyn Cluster,
        topics: &Topics,
        due: Vec<(Arc<Partition>, TrimPoint)>,
        copying: impl Future<Output = Vec<PartitionId>>,
    ) {
        let ready = if self.is_disk_nearly_full {
            timeout(FULL_DISK_COPY_TIMEOUT, topics.before_forced_trim(&ranges_of(&due)))
                .await
                .unwrap_or_default()
        } else {
            copying.await
        };
        for (partition, point) in due {
            if !ready.contains(&partition.id()) {
                if !self.is_disk_nearly_full {
                    continue;
                }
                tracing::warn!(partition = %partition.id(), "the disk is nearly full, so retention may delete waiting MQTT messages");
            }
            if let Err(error) = self.trim_if_still_due(cluster, &partition, point).await {
                log_failed_trim(&partition, &error);
            }
        }
    }

    /// The retention may have been raised since the trim became due.
    async fn trim_if_still_due(
        &mut self,
        cluster: &dyn Cluster,
        partition: &Arc<Partition>,
        point: TrimPoint,
    ) -> Result<(), HubError> {
        match self.confirmed_trim(partition).await? {
            Some(current) if current.first_kept >= point.first_kept => {
                trim_to(cluster, partition, point).await
            }
            _ => Ok(()),
        }
    }
}

async fn trim_to(cluster: &dyn Cluster, partition: &Partition, point: TrimPoint) -> Result<(), HubError> {
    fleetline_kafka_frontend::before_trim(cluster, partition.id(), point.expected_start..point.first_kept)
        .await;
    partition.trim_to(point).await
}

fn ranges_of(due: &[(Arc<Partition>, TrimPoint)]) -> Vec<(PartitionId, Range<Offset>)> {
    due.iter().map(|(partition, point)| (partition.id(), point.expected_start..point.first_kept)).collect()
}

fn log_failed_trim(partition: &Partition, error: &HubError) {
    tracing::warn!(partition = %partition.id(), %error, "stream was not trimmed");
}

/// Each partition has its own task for this, so that no purge waits for another.
async fn release(partition: Arc<Partition>) {
    if let Err(error) = partition.release().await {
        tracing::warn!(partition = %partition.id(), %error, "log was not released");
    }
}

pub(crate) struct Retention {
    pub(crate) driver: Arc<Driver>,
    pub(crate) control: Control,
    pub(crate) lease: Arc<SettingsLease>,
    pub(crate) hosting: Arc<LocalReplicas>,
    pub(crate) cluster: Arc<dyn Cluster>,
    pub(crate) topics: Arc<Topics>,
    pub(crate) holds: RetentionHolds,
    pub(crate) reserve_bytes: u64,
}

impl Retention {
    /// Runs until the node stops.
    pub(crate) async fn run(self) {
        futures::future::join3(self.run_for_others(), self.run_for_topics(), self.run_for_telemetry()).await;
    }

    async fn round(&self) -> Round<'_> {
        let is_disk_nearly_full = is_nearly_full(self.driver.log().stats().free_bytes, self.reserve_bytes);
        Round::begin(&self.control, &self.lease, self.holds.clone(), is_disk_nearly_full).await
    }

    async fn run_for_topics(&self) {
        let mut ticks = ticks(ROUND_INTERVAL);
        loop {
            ticks.tick().await;
            let mut partitions = self.hosting.all();
            partitions.retain(|partition| partition.id().number_of_topics().is_some());
            if partitions.is_empty() {
                continue;
            }
            let mut round = self.round().await;
            let mut due = Vec::new();
            for partition in &partitions {
                match round.confirmed_trim(partition).await {
                    Ok(point) => due.extend(point.map(|point| (partition.clone(), point))),
                    Err(error) => log_failed_trim(partition, &error),
                }
            }
            let ranges = ranges_of(&due);
            round
                .trim_after(self.cluster.as_ref(), &self.topics, due, self.topics.before_trim(&ranges))
                .await;
            // A replica may have moved away meanwhile.
            partitions.retain(|partition| self.hosting.partition(partition.id()).is_some());
            JoinSet::from_iter(partitions.into_iter().map(release)).join_all().await;
        }
    }

    /// The loop of the trims that [`Round::trim`] leaves out.
    async fn run_for_telemetry(&self) {
        let Retention { hosting, cluster, topics, .. } = self;
        let mut ticks = ticks(ROUND_INTERVAL);
        loop {
            ticks.tick().await;
            let mut watched = Vec::new();
            for partition in hosting.all() {
                let is_led = partition.id().is_of_devices() && partition.group().is_leader();
                if is_led && topics.may_telemetry_wait(partition.id(), Offset(u64::MAX)).await {
                    watched.push(partition);
                }
            }
            if watched.is_empty() {
                // This ends the waits of earlier rounds.
                topics.before_telemetry_trim(&[]).await;
                continue;
            }
            let mut round = self.round().await;
            let mut waiting = Vec::new();
            for partition in watched {
                match round.confirmed_trim(&partition).await {
                    Ok(Some(point)) => {
                        if topics.may_telemetry_wait(partition.id(), point.first_kept).await {
                            waiting.push((partition, point));
                        }
                    }
                    Ok(None) => {}
                    Err(error) => log_failed_trim(&partition, &error),
                }
            }
            let ranges = ranges_of(&waiting);
            round.trim_after(cluster.as_ref(), topics, waiting, topics.before_telemetry_trim(&ranges)).await;
        }
    }

    /// The loop of the device partitions, the named streams and the control group.
    async fn run_for_others(&self) {
        let Retention { driver, hosting, cluster, topics, .. } = self;
        let mut control_log = LogRetention::default();
        let begun = Instant::now();
        let mut ticks = ticks(ROUND_INTERVAL);
        loop {
            ticks.tick().await;
            let mut round = self.round().await;
            let mut releases = JoinSet::new();
            for partition in hosting.all() {
                // Its stream may have been deleted during this round.
                if partition.id().number_of_topics().is_some() || hosting.partition(partition.id()).is_none()
                {
                    continue;
                }
                if let Err(error) = round.trim(cluster.as_ref(), topics, &partition).await {
                    log_failed_trim(&partition, &error);
                }
                releases.spawn(release(partition));
            }
            hosting.discard_spares().await;
            if let Some(RetentionSettings { hub, .. }) = round.settings()
                && let Some(group) = driver.group(GroupId::CONTROL)
            {
                let policy = RetentionPolicy { bytes: hub.bytes.min(CONTROL_LOG_BYTES), ..hub };
                let first =
                    control_log.look(&group, driver.log().as_ref(), policy, Monotonic(begun.elapsed()));
                if let Err(error) = LogRetention::release(&group, first).await {
                    tracing::warn!(%error, "log of the control group was not released");
                }
            }
            releases.join_all().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use async_trait::async_trait;
    use bytes::Bytes;
    use fleetline_batch::{BatchBuilder, Compression, Producer, RecordRef};
    use fleetline_cluster::ControlCommand;
    use fleetline_raft_driver::PeerService;
    use fleetline_raft_transport::memory::{MemNetwork, MemOptions};
    use fleetline_runtime::holds::Holds;
    use fleetline_types::streams::StreamRetention;
    use fleetline_types::{FEATURE_LEVEL, LEVEL_MIN, NodeId, ProducerId, TimestampMs};
    use tokio::time::sleep;

    use super::*;
    use crate::control_view::CredentialSettings;
    use crate::peer_operation;
    use crate::replicas::test_kit::{PARTITION, driver_of, start};

    const STEP: Duration = Duration::from_millis(50);

    fn add(id: u64, feature_level: u32) -> ControlCommand {
        ControlCommand::AddNode {
            disk_id: format!("disk-{id}"),
            client_address: format!("c{id}"),
            peer_address: format!("n{id}"),
            zone: String::new(),
            feature_level,
        }
    }

    fn keep(bytes: u64) -> ControlCommand {
        ControlCommand::SetRetention { time_ms: 86_400_000, bytes }
    }

    /// Answers renewals of the lease, and polls of the retention.
    struct Voter(Arc<SettingsLease>);

    #[async_trait]
    impl PeerService for Voter {
        async fn on_call(
            &self,
            from: NodeId,
            _: GroupId,
            operation: u32,
            body: Bytes,
        ) -> Result<Bytes, String> {
            if operation == peer_operation::RENEW_LEASE {
                return self.0.on_renew(from, body);
            }
            Ok(self.0.on_retention_poll())
        }
    }

    /// Node 1 is the control group's only voter. Node 2 has the only replica of a partition, and knows a retention of 1 MiB.
    async fn two_nodes(network: &MemNetwork) -> [(Arc<LocalReplicas>, Control); 2] {
        let (first, second) = (start(network, 1).await.0, start(network, 2).await.0);
        let (leader, group) = Control::start(driver_of(&first), &first).await.unwrap();
        let follower = Control::start(driver_of(&second), &second).await.unwrap().0;
        group.initialize(&BTreeSet::from([NodeId(1)])).await.unwrap();
        let bootstrap = ControlCommand::Bootstrap {
            cluster: "c".to_owned(),
            partitions: 2,
            replicas: 1,
            authority_pem: String::new(),
            authority_key_pem: String::new(),
        };
        let place = ControlCommand::SetPlacement {
            partition: PARTITION,
            replicas: vec![NodeId(2)],
            expected_epoch: 0,
        };
        for command in [bootstrap, add(1, 1), add(2, 1), place, keep(1 << 20)] {
            leader.propose(&command).await.unwrap();
        }
        group.add_learner(NodeId(2)).await.unwrap();
        follower.watch().wait_for(|state| state.settings.retention_bytes == 1 << 20).await.unwrap();
        second.follow(&follower.view(), &mut BTreeSet::new()).await.unwrap();
        [(first, leader), (second, follower)]
    }

    async fn append_two_mib(partition: &Partition) {
        while partition.group().read_barrier().await.is_err() {
            sleep(STEP).await;
        }
        let body = vec![0; 64 << 10];
        let record = RecordRef {
            device: b"d",
            time: TimestampMs(1),
            endpoints: 0,
            system: &[],
            properties: &[],
            body: &body,
        };
        for first_sequence in 0..32 {
            let mut builder = BatchBuilder::new(128 << 10);
            builder.push(&record).unwrap();
            let producer = Producer { id: ProducerId(7), epoch: 1, first_sequence };
            partition.append(builder.finish(producer, Compression::None).unwrap()).await.unwrap();
        }
    }

    fn no_readers() -> RetentionHolds {
        RetentionHolds::new(Holds::default(), |_| false)
    }

    /// One round of a node with a nearly full disk, which was up to date when the round began.
    async fn trims(control: &Control, lease: &SettingsLease, partition: &Arc<Partition>) -> bool {
        let mut round =
            Round { control, lease, holds: no_readers(), source: Source::Applied, is_disk_nearly_full: true };
        round.confirmed_trim(partition).await.unwrap().is_some()
    }

    #[tokio::test(start_paused = true)]
    async fn outdated_settings_never_trim_a_nearly_full_disk() {
        assert!(is_nearly_full(199, 100) && !is_nearly_full(1000, 100));
        let network = MemNetwork::new(MemOptions::default());
        let [(_first, leader), (hosting, control)] = two_nodes(&network).await;
        let lease = SettingsLease::new(driver_of(&hosting), control.clone());
        let partition = hosting.partition(PARTITION).unwrap();
        append_two_mib(&partition).await;
        while !trims(&control, &lease, &partition).await {
            sleep(STEP).await;
        }

        network.isolate(NodeId(2));
        leader.propose(&keep(1 << 30)).await.unwrap();
        assert!(!trims(&control, &lease, &partition).await);
        assert!(Round::begin(&control, &lease, no_readers(), true).await.settings().is_none());
        // The confirmation succeeds, and brings the longer retention.
        network.heal_all();
        assert!(!trims(&control, &lease, &partition).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_takes_no_control_entries_trims_by_the_settings_of_the_voters() {
        let network = MemNetwork::new(MemOptions::default());
        let [(first, leader), (hosting, control)] = two_nodes(&network).await;
        let voter = Voter(SettingsLease::new(driver_of(&first), leader.clone()));
        driver_of(&first).set_service(Arc::new(voter));
        let lease = SettingsLease::new(driver_of(&hosting), control.clone());
        let partition = hosting.partition(PARTITION).unwrap();
        append_two_mib(&partition).await;
        // Like a disk without any room, this refuses all further entries.
        driver_of(&hosting).stop_group(GroupId::CONTROL).await;
        while !trims(&control, &lease, &partition).await {
            sleep(STEP).await;
        }

        leader.propose(&keep(1 << 30)).await.unwrap();
        assert!(!trims(&control, &lease, &partition).await);
        let mut round = Round::begin(&control, &lease, no_readers(), true).await;
        assert_eq!(round.policy(PARTITION).map(|policy| policy.bytes), Some(1 << 30));
        assert!(round.confirmed_trim(&partition).await.unwrap().is_none());

        leader.propose(&keep(1 << 20)).await.unwrap();
        let mut round = Round::begin(&control, &lease, no_readers(), true).await;
        assert!(round.confirmed_trim(&partition).await.unwrap().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_takes_no_control_entries_learns_the_feature_level() {
        for renews in [false, true] {
            let network = MemNetwork::new(MemOptions::default());
            let [(first, leader), (hosting, control)] = two_nodes(&network).await;
            let voter = Voter(SettingsLease::new(driver_of(&first), leader.clone()));
            driver_of(&first).set_service(Arc::new(voter));
            for id in [1, 2] {
                leader.propose(&add(id, FEATURE_LEVEL)).await.unwrap();
            }
            leader.propose(&ControlCommand::RaiseFeatureLevel { to: LEVEL_MIN }).await.unwrap();
            control.watch().wait_for(|state| state.settings.feature_level == LEVEL_MIN).await.unwrap();
            // A node that only misses entries still has its view.
            let _view = control.publisher().unwrap();
            driver_of(&hosting).stop_group(GroupId::CONTROL).await;
            leader.propose(&ControlCommand::RaiseFeatureLevel { to: FEATURE_LEVEL }).await.unwrap();

            let lease = SettingsLease::new(driver_of(&hosting), control.clone());
            if renews {
                timeout(ROUND_INTERVAL, lease.run()).await.unwrap_err();
            } else {
                assert!(Round::begin(&control, &lease, no_readers(), false).await.settings().is_some());
            }
            assert_eq!(control.view().settings.feature_level, FEATURE_LEVEL);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_whose_peer_has_applied_more_is_not_up_to_date() {
        let network = MemNetwork::new(MemOptions::default());
        let [(hosting, control), _second] = two_nodes(&network).await;
        let lease = SettingsLease::new(driver_of(&hosting), control.clone());
        tokio::spawn(lease.clone().run());
        while !lease.is_up_to_date().await {
            sleep(STEP).await;
        }
        control
            .publisher()
            .unwrap()
            .learn(CredentialSettings { index: 1000, ..CredentialSettings::default() });
        assert!(!lease.is_up_to_date().await);
    }

    #[test]
    fn each_stream_is_trimmed_by_its_own_retention() {
        let hub = RetentionPolicy::default();
        let mut streams = StreamCatalog::default();
        let default = StreamRetention::default();
        streams.add("default", 1, default).unwrap();
        streams.add("short", 1, StreamRetention { time_ms: Some(5000), ..default }).unwrap();
        streams.add("small", 1, StreamRetention { bytes: Some(1 << 20), ..default }).unwrap();
        streams.add("all", 1, StreamRetention { keep_all: true, ..default }).unwrap();
        let short = RetentionPolicy { time: Duration::from_secs(5), bytes: u64::MAX };
        let small = RetentionPolicy { bytes: 1 << 20, ..hub };
        let policies = [0, 1, 2, 3, 4]
            .map(|number| policy_of(PartitionId::of_stream(number, 0), &streams, hub, FEATURE_LEVEL));
        assert_eq!(policies, [Some(hub), Some(short), Some(small), None, None]);
        assert_eq!(policy_of(PartitionId::of_topics(0), &streams, hub, FEATURE_LEVEL), Some(hub));
    }
}
