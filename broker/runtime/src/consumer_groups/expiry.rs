//! Deletes abandoned consumer groups, if the setting `group-expiry` asks for it.
//!
//! Checkpoints have no time. So the leader of a stream's first partition stores a fingerprint of each group there, and
//! compares it once the idle time has passed. Every join, leave, claim and checkpoint changes the fingerprint.
//!
//! Invariant: a group is deleted only after the whole idle time without members. That can take up to twice the idle time,
//! because a group is read only once in each period.
//!
//! The groups of the hub's services, and groups that a hub file has created, never expire.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fleetline_devices::after_restore::documents::{AfterRestore, DocumentKind};
use fleetline_hub::cluster::Cluster;
use fleetline_hub::named_streams::Source;
use fleetline_settings::definitions::group_expiry::GROUP_EXPIRY;
use fleetline_types::PartitionId;

use super::{CONSUMER_GROUPS, ChangeError, ConsumerGroups, Snapshot};
use crate::codec::Codec;
use crate::documents::{Entry, Table, hub_error};
use crate::leader::{leading_term, supervise};
use crate::ownership;
use crate::service::Service;

/// The fingerprint of each group, by name. The time of its last write starts the idle period.
const SEEN: Table<u64> = Table::new("group-expiry/seen/", Codec::json());

/// All kinds of documents that the expiry writes. A restore starts all idle periods again.
pub const DOCUMENTS: &[DocumentKind] = &[SEEN.after_restore(AfterRestore::Delete)];

/// The limits of the time between two checks, which is a tenth of the idle time.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
const INTERVAL_MAX: Duration = Duration::from_secs(60 * 60);

/// The service that deletes abandoned consumer groups.
pub struct GroupExpiry {
    cluster: Arc<dyn Cluster>,
}

impl GroupExpiry {
    /// The service of a node.
    pub fn new(cluster: Arc<dyn Cluster>) -> Arc<GroupExpiry> {
        Arc::new(GroupExpiry { cluster })
    }

    /// The streams that this node looks after, by their first partition, with the idle time.
    fn led_streams(&self) -> BTreeMap<PartitionId, (Source, Duration)> {
        let devices = self.cluster.devices();
        let settings = devices.settings();
        let idle = Duration::from_secs(settings.get(&GROUP_EXPIRY).idle_seconds);
        if idle.is_zero() {
            return BTreeMap::new();
        }
        let streams = settings.streams().iter().cloned().map(Source::Named).chain([Source::Devices]);
        let led = |stream: Source| {
            let first = stream.partition(0, devices.partitions())?;
            leading_term(&*devices, first).map(|_| (first, (stream, idle)))
        };
        streams.filter_map(led).collect()
    }
}

#[async_trait]
impl Service for GroupExpiry {
    async fn run(self: Arc<Self>) {
        let start = |first: &PartitionId, (stream, idle): &(Source, Duration)| {
            let groups = ConsumerGroups::new(self.cluster.hub(), self.cluster.devices(), stream.clone());
            StreamExpiry { groups, first: *first, idle: *idle }.run()
        };
        supervise(&*self.cluster, || self.led_streams(), start).await;
    }
}

/// A hash in the style of FNV-1, which is the same in every release.
fn fingerprint(snapshot: &Snapshot) -> u64 {
    let checkpoints = snapshot.checkpoints.iter();
    let terms = checkpoints.flat_map(|(_, info)| [info.epoch, info.next.map_or(0, |next| next.0)]);
    terms.fold(snapshot.generation, |hash, term| hash.wrapping_mul(0x0100_0000_01b3) ^ term)
}

struct StreamExpiry {
    groups: ConsumerGroups,
    /// The partition that stores the fingerprints.
    first: PartitionId,
    idle: Duration,
}

impl StreamExpiry {
    async fn run(self) {
        loop {
            if let Err(error) = self.check_all().await {
                tracing::info!(partition = %self.first, ?error, "unused consumer groups can't be checked now");
            }
            tokio::time::sleep((self.idle / 10).clamp(INTERVAL_MIN, INTERVAL_MAX)).await;
        }
    }

    async fn check_all(&self) -> Result<(), ChangeError> {
        let devices = &*self.groups.devices;
        let entries = SEEN.scan(devices, self.first, "").all().await.map_err(hub_error)?;
        let mut seen: BTreeMap<String, Entry<u64>> =
            entries.into_iter().map(|entry| (entry.key.clone(), entry)).collect();
        let mut result = Ok(());
        for group in self.groups.names().await? {
            // A group that fails must not keep the others from expiring.
            result = result.and(self.check(&group, seen.remove(&group)).await);
        }
        for deleted in seen.into_keys() {
            SEEN.delete(devices, self.first, &deleted).await.map_err(hub_error)?;
        }
        result
    }

    async fn check(&self, group: &str, seen: Option<Entry<u64>>) -> Result<(), ChangeError> {
        let devices = &*self.groups.devices;
        let age = |seen: &Entry<u64>| Duration::from_millis(devices.now_ms().saturating_sub(seen.changed_ms));
        if seen.as_ref().is_some_and(|seen| age(seen) < self.idle) {
            return Ok(());
        }
        let snapshot = self.groups.snapshot(group).await?;
        let current = fingerprint(&snapshot);
        let is_unused = !snapshot.has_members && seen.is_some_and(|seen| seen.value == current);
        if !is_unused || self.is_declared(group).await? {
            return Ok(SEEN.upsert(devices, self.first, group, &current).await.map_err(hub_error)?);
        }
        // An operator may have raised the idle time, or turned the expiry off.
        if devices.latest_settings().await?.get(&GROUP_EXPIRY).idle_seconds != self.idle.as_secs() {
            return Ok(());
        }
        self.groups.clone().delete_as_of(group.to_owned(), snapshot).await?;
        tracing::info!(partition = %self.first, ?group, "an unused consumer group has expired");
        Ok(())
    }

    async fn is_declared(&self, group: &str) -> Result<bool, ChangeError> {
        if self.groups.stream != Source::Devices {
            return Ok(false);
        }
        let claim = ownership::get(&*self.groups.devices, CONSUMER_GROUPS.name, group).await;
        Ok(claim.map_err(hub_error)?.is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consumer_groups::samples;

    #[test]
    fn the_stored_form_is_pinned() {
        let put = SEEN.operation("pod-7", fleetline_devices::Condition::upsert(), Some(&1234));
        let (name, value) = samples::DOCUMENTS[0];
        assert_eq!((put.name.as_str(), &put.value[..]), (name, value.as_bytes()));
    }
}
