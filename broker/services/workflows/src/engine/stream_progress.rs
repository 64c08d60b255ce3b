//! The positions and counters of this node's readers of named streams (`triggers::named_streams`), for the status.
//! [`with_lag`] also serves the readers of other partitions.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use fleetline_hub::stream::{Hub, HubError, ReadFrom};
use fleetline_runtime::lag::Lag;
use fleetline_types::{Offset, PartitionId};
use parking_lot::Mutex;

use super::messages::TriggerReport;

/// One workflow's reader in one partition.
#[derive(Clone)]
pub(super) struct Progress {
    /// The first record that hasn't been processed, once that is known.
    pub(super) position: Option<Offset>,
    pub(super) report: TriggerReport,
}

type Readers = Vec<Weak<Mutex<Progress>>>;

/// The progress of all readers.
#[derive(Default)]
pub(super) struct StreamProgress(Mutex<BTreeMap<PartitionId, Readers>>);

impl StreamProgress {
    /// Adds a reader, which is reported until the result is dropped.
    pub(super) fn register(&self, partition: PartitionId, workflow: &str) -> Arc<Mutex<Progress>> {
        let report = TriggerReport { workflow: workflow.to_owned(), ..TriggerReport::default() };
        let progress = Arc::new(Mutex::new(Progress { position: None, report }));
        let mut partitions = self.0.lock();
        partitions.retain(|_, readers| {
            readers.retain(|reader| reader.strong_count() > 0);
            !readers.is_empty()
        });
        partitions.entry(partition).or_default().push(Arc::downgrade(&progress));
        progress
    }

    pub(super) async fn reports(
        &self,
        hub: &dyn Hub,
        partition: PartitionId,
    ) -> Result<Vec<TriggerReport>, HubError> {
        let readers = self.0.lock().get(&partition).cloned().unwrap_or_default();
        let readers = readers.iter().filter_map(Weak::upgrade).map(|reader| reader.lock().clone()).collect();
        with_lag(hub, partition, readers).await
    }
}

/// The reports of a partition's readers, with their current lag.
pub(super) async fn with_lag(
    hub: &dyn Hub,
    partition: PartitionId,
    readers: Vec<Progress>,
) -> Result<Vec<TriggerReport>, HubError> {
    let end = hub.resolve(partition, ReadFrom::Latest).await?;
    let mut reports = Vec::new();
    for Progress { position, report } in readers {
        let lag = Lag::within(hub, partition, position.unwrap_or(end)..end).await?;
        reports.push(TriggerReport {
            lag: lag.records(),
            oldest_ms: lag.oldest.map(|time| time.0),
            ..report
        });
    }
    Ok(reports)
}
