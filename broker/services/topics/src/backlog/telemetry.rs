//! Decides when the retention of a device partition involves backlogs, and for how long it waits for them.
//!
//! Sessions are stored in topic partitions, and reading them all is expensive. So a device partition is *watched* only while it has
//! a [`CheckedRow`]:
//!
//! | Event | Effect on that document |
//! |---|---|
//! | A persistent session or a share subscribes | It is created before the SUBACK. If that fails, `missed` creates it later. |
//! | `save_before_retention` reads the sessions | It moves to the first offset that one of them needs. Trims before that offset read no session. |
//! | `save_before_retention` finds no subscriber | It is deleted. |
//!
//! Invariant: a trim of a device partition waits at most [`WAIT_MAX`] and one more attempt. `missed` reports the sessions that
//! this leaves without copies. On a node that has missed the creation of the topic partitions, that time starts only when it has
//! caught up.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use fleetline_hub::devices::hub::{AskError, DeviceHub};
use fleetline_hub::stream::{HubError, ReadFrom};
use fleetline_types::{Offset, PartitionId};
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::rows::{CHECKED, CheckedRow};
use super::store::Backlogs;
use crate::delivery::records::DEVICES;
use crate::error::hub_error;

/// How long a trim waits for its copies.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(300);
/// In this last part of the wait, copying doesn't need the settings lease.
pub(crate) const FORCED_COPY_TIME: Duration = Duration::from_secs(180);
/// An attempt gets at least this long.
pub(crate) const ATTEMPT_MIN: Duration = Duration::from_secs(30);
/// How long a node that knows no topic partitions waits for the control group in one round.
pub(crate) const REFRESH_TIMEOUT: Duration = Duration::from_secs(10);
/// A partition stays watched for this long after a subscription, which may not be stored yet.
pub(super) const WATCHED_MIN_MS: u64 = 600_000;
/// Subscriptions within this time share one write.
const RENEWAL_MS: u64 = 60_000;

/// Watches the device partitions that these filters reach.
pub(crate) async fn watch_filters(backlogs: &Backlogs, filters: &[&str]) {
    let mut partitions = BTreeSet::new();
    for filter in filters {
        if filter.starts_with(DEVICES) {
            partitions.extend(backlogs.tails.reached(filter));
        }
    }
    let writes: Vec<_> = partitions.into_iter().map(|partition| watch(backlogs, partition)).collect();
    join_all(writes).await;
}

/// Watches a device partition. A failure doesn't refuse the subscription, because clients must be able to read from a full disk.
pub(super) async fn watch(backlogs: &Backlogs, partition: PartitionId) {
    if let Err(error) = record_subscription(backlogs, partition).await {
        tracing::debug!(%partition, %error, "the device partition can't record its subscriber now");
    }
}

async fn record_subscription(backlogs: &Backlogs, partition: PartitionId) -> Result<(), HubError> {
    let start = backlogs.hub.resolve(partition, ReadFrom::Earliest).await?.0;
    let subscribed_ms = backlogs.devices.now_ms();
    let change = |earlier: Option<&CheckedRow>| {
        Ok::<_, AskError>(Some(match earlier {
            Some(row) if subscribed_ms.saturating_sub(row.subscribed_ms) < RENEWAL_MS => *row,
            Some(row) => CheckedRow { subscribed_ms, ..*row },
            None => CheckedRow { from: start, to: start, has_gap: true, subscribed_ms },
        }))
    };
    CHECKED.update(&*backlogs.devices, partition, "", change).await.map(drop).map_err(hub_error)
}

/// Whether a record before `end` may be needed by a subscriber. On the partition's leader, this is one local read.
pub(crate) async fn may_wait(devices: &dyn DeviceHub, partition: PartitionId, end: Offset) -> bool {
    // The document precedes its subscriber's records in the log. So a replica that has those records also has the document.
    match CHECKED.get_unconfirmed(devices, partition, "").await {
        Ok(found) => found.value.is_some_and(|checked| checked.to < end.0),
        Err(_) => true,
    }
}

/// The trims that wait for their copies: the start of each partition's log, and the end of the wait.
#[derive(Default)]
pub(crate) struct WaitingTrims(Mutex<BTreeMap<PartitionId, (Offset, Instant)>>);

impl WaitingTrims {
    /// Returns the end of the wait for each of these trims, and forgets all other trims.
    pub(crate) fn deadlines(&self, due: &[(PartitionId, Range<Offset>)]) -> Vec<Instant> {
        let mut waiting = self.0.lock();
        waiting.retain(|known, (start, _)| {
            due.iter().any(|(partition, range)| partition == known && range.start == *start)
        });
        let latest = Instant::now() + WAIT_MAX;
        due.iter()
            .map(|(partition, range)| waiting.entry(*partition).or_insert((range.start, latest)).1)
            .collect()
    }
}
