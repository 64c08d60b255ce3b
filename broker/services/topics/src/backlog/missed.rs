//! Finds the offline sessions and the shared subscriptions that still need records which retention has deleted without a copy.
//!
//! That happens on a nearly full disk, and to device telemetry whose copying has failed for too long. The records are gone, so it
//! is unknown whether one of them matched a filter.
//!
//! The search also watches the device partitions of subscriptions that couldn't do that themselves, or that were stored below
//! feature level 4.

use std::collections::BTreeMap;

use fleetline_hub::stream::{HubError, ReadFrom};
use fleetline_types::PartitionId;

use super::rows::{CHECKED, CheckedRow, Owner};
use super::store::Backlogs;
use super::telemetry;
use super::waiter::Waiter;
use crate::error::hub_error;
use crate::shared_subscriptions::rows::SHARES;

/// For each partition, the offset after the last record that was deleted without a copy. The reads are unconfirmed, so that
/// idle partitions stay quiescent.
struct Gaps<'a> {
    backlogs: &'a Backlogs,
    ends: BTreeMap<PartitionId, u64>,
}

impl Gaps<'_> {
    async fn end(&mut self, partition: PartitionId) -> Result<u64, HubError> {
        if let Some(end) = self.ends.get(&partition) {
            return Ok(*end);
        }
        let start = self.backlogs.hub.resolve(partition, ReadFrom::Earliest).await?.0;
        let found =
            CHECKED.get_unconfirmed(&*self.backlogs.devices, partition, "").await.map_err(hub_error)?;
        let end = match found.value {
            Some(checked) if checked.to < start => start,
            Some(checked) if checked.has_gap => checked.from,
            Some(_) => 0,
            None if partition.is_of_devices() => {
                telemetry::watch(self.backlogs, partition).await;
                start
            }
            // Trims before the first check, which only an upgraded hub has, cause no health issue.
            None => {
                self.begin_checks(partition, start).await?;
                0
            }
        };
        self.ends.insert(partition, end);
        Ok(end)
    }

    /// Records the start of the log, so that even the partition's first trim leaves a gap if it copies nothing.
    async fn begin_checks(&self, partition: PartitionId, start: u64) -> Result<(), HubError> {
        let first = CheckedRow { from: start, to: start, ..CheckedRow::default() };
        // This writes nothing if a pass has created the document meanwhile.
        CHECKED
            .put(&*self.backlogs.devices, partition, "", 0, Some(&first))
            .await
            .map(drop)
            .map_err(hub_error)
    }

    /// The owner of the waiters, if one of them needs an offset in a gap.
    async fn affected(&mut self, waiters: Vec<Waiter>) -> Result<Option<Owner>, HubError> {
        let mut owner = None;
        // Every partition is asked, so that it is watched.
        for waiter in waiters {
            if waiter.first() < self.end(waiter.partition).await? {
                owner = Some(waiter.owner);
            }
        }
        Ok(owner)
    }
}

/// Calls `found` for each such owner whose document is in the partition `home`.
pub(super) async fn search(
    backlogs: &Backlogs,
    home: PartitionId,
    mut found: impl FnMut(&Owner),
) -> Result<(), HubError> {
    let mut gaps = Gaps { backlogs, ends: BTreeMap::new() };
    let mut sessions = backlogs.sessions.scan(home, "");
    while let Some(page) = sessions.next_page().await? {
        for stored in page {
            // The cursor of a connected client stays behind while nothing is sent to it.
            if stored.row.owner.is_none() {
                let waiters = Waiter::of_stored(backlogs, stored).await?;
                if let Some(owner) = gaps.affected(waiters).await? {
                    found(&owner);
                }
            }
        }
    }
    let mut shares = SHARES.scan(&*backlogs.devices, home, "");
    while let Some(page) = shares.next_page().await.map_err(hub_error)? {
        for share in page {
            if let Some(owner) = gaps.affected(Waiter::of_share(&share.key, &share.value)).await? {
                found(&owner);
            }
        }
    }
    Ok(())
}
