//! [`Fleet`], the state that all features of this crate share on one node.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_devices::{DeviceReply, FleetAnswer, FleetAsk, Op, Request};
use fleetline_hub::cluster::{Cluster, ServiceId};
use fleetline_hub::devices::hub::{AskError, DeviceHub, answered};
pub(crate) use fleetline_hub::search::Selected;
use fleetline_query::{Filter, Table};
use fleetline_runtime::Codec;
use fleetline_runtime::leader::leading_term;
use fleetline_runtime::rpc::{Method, Router};
use fleetline_types::{PartitionId, partition_of_key};
use futures::{StreamExt, TryStreamExt, stream};
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep, timeout};

/// Tells a node that a catalog has changed.
const CATALOG_CHANGED: Method<(), ()> = Method::new(ServiceId::FLEET, 1, Codec::EMPTY, Codec::EMPTY);
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(2);
/// A step that takes longer waits for something other than this node, and lets the steps of other partitions go ahead.
const TURN_MAX: Duration = Duration::from_millis(500);
/// The usual number of replicas that apply a step.
const REPLICAS: usize = 3;
/// How many partitions are asked at a time.
const CONCURRENT_PARTITIONS: usize = 32;

/// The shared state of one node.
pub(crate) struct Fleet {
    pub(crate) cluster: Arc<dyn Cluster>,
    pub(crate) devices: Arc<dyn DeviceHub>,
    /// Signals that a catalog may have changed.
    pub(crate) catalog_changes: watch::Sender<()>,
    era: u32,
    /// Held during a step without a rate, and during the rest after it.
    turn: Mutex<()>,
}

impl Fleet {
    /// The node answers notifications from now on.
    pub(crate) fn new(cluster: Arc<dyn Cluster>) -> Arc<Fleet> {
        let fleet = Arc::new(Fleet {
            devices: cluster.devices(),
            catalog_changes: watch::Sender::new(()),
            era: cluster.hub().metadata().era,
            turn: Mutex::new(()),
            cluster,
        });
        Router::new(ServiceId::FLEET, Arc::downgrade(&fleet))
            .on(CATALOG_CHANGED, |fleet: Arc<Fleet>, _, ()| async move {
                fleet.catalog_changes.send_replace(());
                Ok(())
            })
            .serve(&*fleet.cluster);
        fleet
    }

    /// All partitions of devices.
    pub(crate) fn partitions(&self) -> impl Iterator<Item = PartitionId> + use<> {
        (0..self.devices.partitions()).map(PartitionId)
    }

    /// The partition of a device.
    pub(crate) fn partition_of(&self, device: &str) -> PartitionId {
        partition_of_key(device.as_bytes(), self.devices.partitions())
    }

    /// The partition that stores all catalogs.
    pub(crate) fn catalog_partition(&self) -> PartitionId {
        self.partition_of("fleet")
    }

    /// Whether this node leads the partition, as far as it knows.
    pub(crate) fn leads(&self, partition: PartitionId) -> bool {
        leading_term(&*self.devices, partition).is_some()
    }

    /// The cluster's era, which changes with each restore or recovery.
    pub(crate) fn era(&self) -> u32 {
        self.era
    }

    /// A random number that isn't 0, and that JavaScript represents exactly.
    pub(crate) fn new_number(&self) -> u64 {
        let mut bytes = [0; 8];
        self.devices.random(&mut bytes);
        (u64::from_le_bytes(bytes) >> 11).max(1)
    }

    /// Wall time, in milliseconds since 1970.
    pub(crate) fn now_ms(&self) -> u64 {
        self.devices.now_ms()
    }

    /// The identities of a partition that match a filter, in key order. A page can be empty and still have a next key.
    pub(crate) async fn select(
        &self,
        partition: PartitionId,
        table: Table,
        filter: &Filter,
        from: &Bytes,
        limit: usize,
    ) -> Result<Selected, AskError> {
        fleetline_hub::search::select(&*self.devices, partition, table, filter, from.clone(), limit).await
    }

    /// Reads a partition's indexes, counts, job results or assignments.
    pub(crate) async fn ask(&self, partition: PartitionId, ask: FleetAsk) -> Result<FleetAnswer, AskError> {
        Ok(answered(self.devices.ask(partition, Request::Fleet(ask)).await?)?.fleet.unwrap_or_default())
    }

    /// Applies the changes in one entry, and returns a reply for each. Without changes, nothing is proposed.
    pub(crate) async fn change_all(
        &self,
        partition: PartitionId,
        ops: Vec<Op>,
    ) -> Result<Vec<DeviceReply>, AskError> {
        if ops.is_empty() {
            return Ok(Vec::new());
        }
        Ok(self.devices.change(partition, Op::bulk(ops)).await?.replies)
    }

    /// Runs a request for every partition, and returns the results in the order of the partitions.
    pub(crate) async fn in_all_partitions<T, F>(
        &self,
        request: impl FnMut(PartitionId) -> F,
    ) -> Result<Vec<T>, AskError>
    where
        F: Future<Output = Result<T, AskError>>,
    {
        let requests: Vec<F> = self.partitions().map(request).collect();
        stream::iter(requests).buffered(CONCURRENT_PARTITIONS).try_collect().await
    }

    /// Runs one step of background work. A node runs one step at a time, and then rests as long as the step took, once for
    /// each replica. A node also applies the steps of other leaders, so with a single rest it would always be applying a step.
    pub(crate) async fn paced<T>(&self, step: impl Future<Output = T>) -> T {
        let turn = self.turn.lock().await;
        let started = Instant::now();
        let mut step = pin!(step);
        let Ok(output) = timeout(TURN_MAX, &mut step).await else {
            drop(turn);
            return step.await;
        };
        let replicas = self.cluster.alive().len().clamp(1, REPLICAS);
        sleep(started.elapsed() * replicas as u32).await;
        output
    }

    /// Tells the other nodes that a catalog has changed, without waiting for them.
    pub(crate) fn notify_others(&self) {
        let cluster = self.cluster.clone();
        tokio::spawn(async move { CATALOG_CHANGED.call_others(&*cluster, &(), NOTIFY_TIMEOUT).await });
    }
}
