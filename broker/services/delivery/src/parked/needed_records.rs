//! [`NeededRecords`] finds the first record that an owner still needs, although its position has passed that record.
//!
//! Those are the records of backlogs, and of documents without their output. Such a document is written only below feature level 6.

use std::collections::BTreeMap;

use fleetline_hub::cluster::Cluster;
use fleetline_hub::stream::HubError;
use fleetline_runtime::documents::hub_error;
use fleetline_types::{Feature, Offset, PartitionId};
use parking_lot::Mutex;

use super::backlog::BACKLOGS;
use super::{Outline, PARKED, decode, key_prefix};

/// Remembers how far the documents of each owner were searched, because a full budget of dead letters is slow to read.
#[derive(Default)]
pub(crate) struct NeededRecords {
    /// No document before this key needs its record.
    searched_until: Mutex<BTreeMap<(PartitionId, String), String>>,
}

impl NeededRecords {
    /// No quorum confirms the result. Only a document without its output wakes the partition.
    pub(crate) async fn first(
        &self,
        cluster: &dyn Cluster,
        owner: &str,
        partition: PartitionId,
    ) -> Result<Option<Offset>, HubError> {
        // Backlogs are read first, because a message enters its queue before it leaves its backlog.
        let devices = cluster.devices();
        let scan = BACKLOGS.scan(&*devices, partition, &key_prefix(owner)).unconfirmed();
        let backlogs = scan.all().await.map_err(hub_error)?;
        let without_output = self.first_without_output(cluster, owner, partition).await?;
        Ok(backlogs.iter().map(|entry| Offset(entry.value.offset)).chain(without_output).min())
    }

    /// A document whose record is gone already doesn't count. It would keep all later records for nothing.
    async fn first_without_output(
        &self,
        cluster: &dyn Cluster,
        owner: &str,
        partition: PartitionId,
    ) -> Result<Option<Offset>, HubError> {
        let (devices, place) = (cluster.devices(), (partition, owner.to_owned()));
        let is_final = devices.supports(Feature::WholeDeadLetters);
        let mut scan = PARKED.raw().scan(&*devices, partition, &key_prefix(owner)).unconfirmed();
        let searched_until = self.searched_until.lock().get(&place).cloned();
        if let Some(key) = searched_until {
            scan = scan.starting_at(&key);
        }
        let mut log_start = None;
        while let Some(page) = scan.next_page().await.map_err(hub_error)? {
            for entry in page {
                let parked: Outline = decode(&entry.key, &entry.value)?;
                if let (None, Some(offset)) = (&parked.output, parked.offset.map(Offset)) {
                    if log_start.is_none() {
                        log_start = Some(cluster.hub().partition_info(partition).await?.start);
                    }
                    if Some(offset) >= log_start {
                        return Ok(Some(offset));
                    }
                }
                if is_final {
                    self.searched_until.lock().insert(place.clone(), format!("{}\0", entry.key));
                }
            }
        }
        Ok(None)
    }
}
