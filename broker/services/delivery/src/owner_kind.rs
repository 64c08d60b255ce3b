//! [`OwnerKind`], the owners that another service runs, such as all MQTT bridges.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::memory_pool::{Account, Purpose};
use fleetline_hub::stream::HubError;
use fleetline_runtime::discards::Amount;
use fleetline_runtime::documents::hub_error;
use fleetline_types::{Offset, PartitionId};
use parking_lot::Mutex;

use crate::outbox::{NODE_BYTES_MAX, Outbox};
use crate::parked;
use crate::parked::amount::parked_anywhere;
use crate::parked::backlog;
use crate::parked::needed_records::NeededRecords;
use crate::progress::Progress;

/// The owners of one kind that exist. The documents of any other owner of that kind are deleted.
#[derive(Default)]
pub struct OwnerNames {
    /// Rises whenever an owner is removed. It is 0 if the hub has never had an owner of this kind.
    pub version: u64,
    /// The names, which must not contain a slash.
    pub names: Vec<String>,
    /// Owners whose names start with one of these keep their documents too, because this node may not know them.
    pub kept_prefixes: Vec<String>,
    /// Those of `names` that don't run, and so send no resent dead letter.
    pub stopped: Vec<String>,
}

impl OwnerNames {
    /// Whether the documents of an owner must be kept.
    pub(crate) fn keeps(&self, name: &str) -> bool {
        self.names.iter().any(|other| other == name)
            || self.kept_prefixes.iter().any(|prefix| name.starts_with(prefix.as_str()))
    }
}

/// The owners of one kind on this node. Pass it to [`Delivery::add_owners`](crate::Delivery::add_owners).
pub struct OwnerKind {
    pub(crate) kind: &'static str,
    pub(crate) existing: Box<dyn Fn() -> OwnerNames + Send + Sync>,
    /// See [`OwnerKind::of_dead_letters`].
    pub(crate) has_only_dead_letters: bool,
    cluster: Arc<dyn Cluster>,
    devices: Arc<dyn DeviceHub>,
    memory: Account,
    needed_records: NeededRecords,
    outboxes: Mutex<BTreeMap<String, Arc<Outbox>>>,
}

impl OwnerKind {
    /// `existing` reads this node's hub settings.
    pub fn new(
        cluster: Arc<dyn Cluster>,
        kind: &'static str,
        existing: impl Fn() -> OwnerNames + Send + Sync + 'static,
    ) -> Arc<OwnerKind> {
        OwnerKind::build(cluster, kind, Box::new(existing), false)
    }

    /// Owners that deliver by themselves, and use their couriers only for dead letters. The status of routing lists such an owner
    /// only while it has any, and doesn't show its errors, which can quote a message.
    pub fn of_dead_letters(
        cluster: Arc<dyn Cluster>,
        kind: &'static str,
        existing: impl Fn() -> OwnerNames + Send + Sync + 'static,
    ) -> Arc<OwnerKind> {
        OwnerKind::build(cluster, kind, Box::new(existing), true)
    }

    fn build(
        cluster: Arc<dyn Cluster>,
        kind: &'static str,
        existing: Box<dyn Fn() -> OwnerNames + Send + Sync>,
        has_only_dead_letters: bool,
    ) -> Arc<OwnerKind> {
        let devices = cluster.devices();
        let memory = devices.memory_pool().account(Purpose::Deliveries).share(NODE_BYTES_MAX);
        let (outboxes, needed_records) = (Mutex::default(), NeededRecords::default());
        Arc::new(OwnerKind {
            kind,
            existing,
            has_only_dead_letters,
            cluster,
            devices,
            memory,
            needed_records,
            outboxes,
        })
    }

    /// Deletes the dead letters of the removed owners whose names start with `prefix`, so that new owners don't get them.
    /// `is_gone` reads this node's settings, which are synchronized before each call.
    ///
    /// # Errors
    /// When the partition doesn't answer.
    pub async fn delete_dead_letters(
        &self,
        prefix: &str,
        partition: PartitionId,
        is_gone: &(dyn Fn() -> bool + Sync),
    ) -> Result<(), HubError> {
        parked::delete_all(&*self.devices, partition, &format!("{}:{prefix}", self.kind), is_gone).await
    }

    /// Whether an owner has dead letters or waiting messages in a partition. Any node can ask.
    ///
    /// # Errors
    /// When the partition doesn't answer.
    pub async fn has_dead_letters(&self, name: &str, partition: PartitionId) -> Result<bool, HubError> {
        let prefix = parked::key_prefix(&format!("{}:{name}", self.kind));
        let mut scan = parked::PARKED.scan(&*self.devices, partition, &prefix).page_size(1);
        Ok(scan.next_page().await.map_err(hub_error)?.is_some_and(|page| !page.is_empty()))
    }

    /// The dead letters and the messages of waiting senders that an owner has in all partitions.
    pub async fn parked(&self, name: &str) -> Amount {
        self.parked_with_prefix(&parked::key_prefix(name)).await
    }

    /// The same for all owners whose names start with `prefix`.
    pub async fn parked_with_prefix(&self, prefix: &str) -> Amount {
        parked_anywhere(&*self.cluster, &format!("{}:{prefix}", self.kind)).await
    }

    /// The outbox of the owner with this name. It lasts as long as the owner exists or a caller holds it.
    pub fn outbox(&self, name: &str) -> Arc<Outbox> {
        let create = || {
            let progress = Progress::new(&format!("{}:{name}", self.kind), self.devices.clone());
            Outbox::new(self.cluster.clone(), progress, &self.memory)
        };
        self.outboxes.lock().entry(name.to_owned()).or_insert_with(create).clone()
    }

    /// For each sender of an owner whose messages wait in a partition's log: the range of their offsets. Any node can ask.
    ///
    /// # Errors
    /// When the partition doesn't answer.
    pub async fn backlogs(
        &self,
        name: &str,
        partition: PartitionId,
    ) -> Result<BTreeMap<String, Range<u64>>, HubError> {
        backlog::stored_ranges(&*self.devices, &format!("{}:{name}", self.kind), partition).await
    }

    /// The first record before an owner's position that its waiting messages or dead letters still need.
    ///
    /// # Errors
    /// When the partition doesn't answer.
    pub async fn first_needed(&self, name: &str, partition: PartitionId) -> Result<Option<Offset>, HubError> {
        self.needed_records.first(&*self.cluster, &format!("{}:{name}", self.kind), partition).await
    }

    /// The outboxes of the existing owners.
    pub(crate) fn outboxes(&self) -> Vec<Arc<Outbox>> {
        let names = (self.existing)().names;
        self.outboxes.lock().retain(|name, outbox| names.contains(name) || Arc::strong_count(outbox) > 1);
        names.iter().map(|name| self.outbox(name)).collect()
    }
}
