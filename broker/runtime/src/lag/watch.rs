//! Measures the readers of a service, for its status and metrics.
//!
//! Reading a checkpoint wakes an idle partition. So it is read only if the partition has records after the last known position.

use std::collections::BTreeMap;
use std::time::Duration;

use fleetline_hub::cluster::Cluster;
use fleetline_hub::stream::{Hub, HubError};
use fleetline_types::{Offset, PartitionId};
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::time::timeout;

use super::Lag;

/// How long a partition may take to answer.
const TIMEOUT: Duration = Duration::from_secs(3);
/// How many measurements run at the same time.
const CONCURRENCY: usize = 32;

/// A reader in one partition.
#[derive(Clone, Debug)]
pub struct Reader {
    /// Identifies it among the readers of a [`LagWatch`].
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
}

#[derive(Default)]
struct State {
    readers: BTreeMap<String, BTreeMap<PartitionId, Measured>>,
    /// The count of changes of settings. Such a change can move a checkpoint back.
    changes: u64,
}

/// The last measured lags of one kind of reader.
#[derive(Default)]
pub struct LagWatch {
    state: Mutex<State>,
}

impl LagWatch {
    /// Measures `readers`, and forgets the lag of all others. A partition that doesn't answer keeps its previous lag.
    pub async fn update(&self, cluster: &dyn Cluster, readers: &[Reader]) {
        let hub = cluster.hub();
        let changes = *cluster.changes().borrow();
        let previous: Vec<Measured> = readers.iter().map(|reader| self.previous(reader, changes)).collect();
        let mut measurements = Vec::new();
        for (reader, previous) in readers.iter().zip(&previous) {
            measurements.push(reader.measure(&*hub, previous.caught_up));
        }
        let results = each(measurements).await;
        let mut state = State { changes, ..State::default() };
        for ((reader, previous), result) in readers.iter().zip(previous).zip(results) {
            let measured = result.map_or(previous, |(lag, caught_up)| Measured { lag, caught_up });
            state.readers.entry(reader.name.clone()).or_default().insert(reader.partition, measured);
        }
        *self.state.lock() = state;
    }

    fn previous(&self, reader: &Reader, changes: u64) -> Measured {
        let state = self.state.lock();
        let found = state.readers.get(&reader.name).and_then(|all| all.get(&reader.partition));
        let found = found.copied().unwrap_or_default();
        Measured { caught_up: found.caught_up.filter(|_| state.changes == changes), ..found }
    }

    /// The last measured lag of a reader in each partition.
    pub fn lags_of(&self, name: &str) -> Vec<(PartitionId, Lag)> {
        let state = self.state.lock();
        let all = state.readers.get(name).into_iter().flatten();
        all.map(|(partition, measured)| (*partition, measured.lag)).collect()
    }
}
