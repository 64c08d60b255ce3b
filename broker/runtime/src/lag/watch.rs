//! Measures the readers of a service, and reports those whose records retention will soon delete, or has deleted.
//!
//! Reading a checkpoint wakes an idle partition. So it is read only if the partition has records after the last known position.

use std::collections::BTreeMap;
use std::time::Duration;

use fleetline_hub::cluster::Cluster;
use fleetline_hub::stream::{Hub, HubError};
use fleetline_types::{Offset, PartitionId};
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::{Lag, Retention, name_partitions};
use crate::health::{Description, Finding, Outages, issue};

/// How often [`LagWatch::run`] measures.
const INTERVAL: Duration = Duration::from_secs(10);
/// How long a partition may take to answer.
const TIMEOUT: Duration = Duration::from_secs(3);
/// How many measurements run at the same time.
const CONCURRENCY: usize = 32;
/// How long the loss of records is reported.
const LOSS_REPORTED: Duration = Duration::from_secs(60 * 60);

/// A reader in one partition.
#[derive(Clone, Debug)]
pub struct Reader {
    /// The subject of its health issues.
    pub name: String,
    /// The partition that it reads.
    pub partition: PartitionId,
    /// The consumer groups that may have its checkpoint. The first checkpoint that exists counts.
    pub groups: Vec<String>,
    /// The first record that it hasn't processed, if it runs on this node. That can be ahead of its checkpoint.
    pub position: Option<Offset>,
}

impl Reader {
    /// Measures readers now. A partition that doesn't answer in time is left out. A reader that has never started has no lag.
    pub async fn total_lag(hub: &dyn Hub, readers: &[Reader]) -> Lag {
        let measurements = each(readers.iter().map(|reader| reader.measure(hub, None)).collect()).await;
        measurements.into_iter().flatten().map(|(lag, _)| lag).sum()
    }

    /// Returns the lag, and the offset at which the reader has caught up, if it has. `caught_up` is that of an earlier call.
    async fn measure(
        &self,
        hub: &dyn Hub,
        caught_up: Option<Offset>,
    ) -> Result<(Lag, Option<Offset>), HubError> {
        if let Some(known) = self.position.or(caught_up) {
            let lag = Lag::after(hub, self.partition, known).await;
            if self.groups.is_empty() || matches!(lag, Ok(lag) if lag.records() == 0) {
                return lag.map(|lag| (lag, (lag.records() == 0).then_some(known)));
            }
        }
        let (mut stored, mut end) = (None, Offset(0));
        for group in &self.groups {
            let checkpoint = hub.checkpoint_read(self.partition, group).await?;
            (stored, end) = (checkpoint.next, checkpoint.high_watermark);
            if stored.is_some() {
                break;
            }
        }
        let next = stored.max(self.position).unwrap_or(end);
        let lag = Lag::within(hub, self.partition, next..end).await?;
        Ok((lag, (lag.records() == 0 && !self.groups.is_empty()).then_some(end)))
    }
}

/// The results have the order of the measurements.
async fn each<T>(measurements: Vec<impl Future<Output = Result<T, HubError>>>) -> Vec<Option<T>> {
    let mut limited = Vec::new();
    for measurement in measurements {
        // The timeout starts with the first poll.
        limited.push(async move { timeout(TIMEOUT, measurement).await.ok()?.ok() });
    }
    stream::iter(limited).buffered(CONCURRENCY).collect().await
}

/// The last measurement of a reader in a partition.
#[derive(Clone, Copy, Default)]
struct Measured {
    lag: Lag,
    caught_up: Option<Offset>,
    is_threatened: bool,
}

#[derive(Default)]
struct State {
    readers: BTreeMap<String, BTreeMap<PartitionId, Measured>>,
    /// The count of changes of settings. Such a change can move a checkpoint back.
    changes: u64,
    issues: Vec<Finding>,
}

/// The lag of one kind of reader, and its two health issues: `KIND-behind` and `KIND-lost-records`.
pub struct LagWatch {
    id: &'static str,
    describe: fn(&str) -> (String, String),
    losses: Outages,
    state: Mutex<State>,
}

impl Default for LagWatch {
    fn default() -> LagWatch {
        LagWatch::new("", |_| Default::default(), Outages::new("", LagWatch::describe_loss))
    }
}

impl LagWatch {
    /// `id` is the ID of the issue for readers that are behind. For a reader's name, `describe` returns a phrase such as
    /// "the function a/f", and the remedy. `losses` has the issue for records that are gone.
    pub fn new(id: &'static str, describe: fn(&str) -> (String, String), losses: Outages) -> LagWatch {
        LagWatch { id, describe, losses: losses.forgotten_after(LOSS_REPORTED), state: Mutex::default() }
    }

    /// The text of the issue for records that are gone. `reader` is a phrase such as "the function a/f".
    pub fn describe_loss(reader: &str, reason: &str) -> Description {
        Description::new(
            format!("{reader} has missed records: {reason}"),
            "unless a disk was damaged, raise the retention; this issue ends an hour after the last loss",
        )
    }

    /// Measures the current `readers` every ten seconds. Never returns.
    pub async fn run(&self, cluster: &dyn Cluster, mut readers: impl FnMut() -> Vec<Reader>) {
        loop {
            sleep(INTERVAL).await;
            self.update(cluster, &readers()).await;
        }
    }

    /// Measures `readers`, and forgets the lag of all others. A partition that doesn't answer keeps its previous lag.
    pub async fn update(&self, cluster: &dyn Cluster, readers: &[Reader]) {
        if readers.is_empty() {
            *self.state.lock() = State::default();
            return;
        }
        let (hub, retention) = (cluster.hub(), Retention::of(cluster));
        let changes = *cluster.changes().borrow();
        let previous: Vec<Measured> = readers.iter().map(|reader| self.previous(reader, changes)).collect();
        let mut measurements = Vec::new();
        for (reader, previous) in readers.iter().zip(&previous) {
            let (hub, retention) = (&*hub, &retention);
            measurements.push(async move {
                let (lag, caught_up) = reader.measure(hub, previous.caught_up).await?;
                let is_threatened = retention.threatens(reader.partition, &lag).await?;
                Ok(Measured { lag, caught_up, is_threatened })
            });
        }
        let results = each(measurements).await;
        let mut state = State { changes, ..State::default() };
        for ((reader, previous), result) in readers.iter().zip(previous).zip(results) {
            let measured = result.unwrap_or(previous);
            if measured.lag.deleted > previous.lag.deleted {
                self.lost(&*hub, &reader.name, reader.partition, measured.lag.deleted);
            }
            state.readers.entry(reader.name.clone()).or_default().insert(reader.partition, measured);
        }
        let issues = state.readers.iter().filter_map(|(name, all)| self.issue_of(cluster, name, all));
        state.issues = issues.collect();
        *self.state.lock() = state;
    }

    fn previous(&self, reader: &Reader, changes: u64) -> Measured {
        let state = self.state.lock();
        let found = state.readers.get(&reader.name).and_then(|all| all.get(&reader.partition));
        let found = found.copied().unwrap_or_default();
        Measured { caught_up: found.caught_up.filter(|_| state.changes == changes), ..found }
    }

    fn issue_of(
        &self,
        cluster: &dyn Cluster,
        name: &str,
        all: &BTreeMap<PartitionId, Measured>,
    ) -> Option<Finding> {
        let threatened = all.iter().filter(|(_, measured)| measured.is_threatened);
        let (partitions, lags): (Vec<PartitionId>, Vec<Lag>) =
            threatened.map(|(partition, measured)| (*partition, measured.lag)).unzip();
        let lag: Lag = lags.into_iter().sum();
        let seconds = lag.age_ms(cluster.devices().now_ms())? / 1000;
        let (reader, todo) = (self.describe)(name);
        let what = format!(
            "the backlog of {reader} takes up more than half of the retention in {}: {} records wait, the oldest for {seconds} s",
            name_partitions(&cluster.hub().streams(), &partitions),
            lag.waiting
        );
        Some(issue(self.id, name, what, todo))
    }

    /// The last measured lag of a reader in each partition.
    pub fn lags_of(&self, name: &str) -> Vec<(PartitionId, Lag)> {
        let state = self.state.lock();
        let all = state.readers.get(name).into_iter().flatten();
        all.map(|(partition, measured)| (*partition, measured.lag)).collect()
    }

    /// Reports for an hour that a reader will never get some records. Returns the reason, for the reader's own log.
    pub fn lost(&self, hub: &dyn Hub, name: &str, partition: PartitionId, records: u64) -> String {
        let reason = format!(
            "{records} records of {} were deleted by retention or lost to disk damage before they were read",
            name_partitions(&hub.streams(), &[partition])
        );
        self.losses.failed(name, &reason);
        reason
    }

    /// Ends the reports of losses for readers that no longer exist.
    pub fn forget_losses(&self, is_gone: impl Fn(&str) -> bool) {
        self.losses.forget(is_gone);
    }

    /// The current health issues.
    pub fn issues(&self) -> Vec<Finding> {
        let mut issues = self.state.lock().issues.clone();
        issues.extend(self.losses.issues());
        issues
    }
}
