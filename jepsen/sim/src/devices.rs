//! The device workload: gateways, services and devices' own clients, all through the leader, under the same faults as
//! the stream workload. Their calls and results are kept in a [`History`]; `check` checks it.
//!
//! Each client retries like a real client. It starts at any node, and tries the next node if an error guarantees that
//! the request had no effect. After any other error, the outcome is unknown.

mod check;
mod device;
mod fleet;
mod gateway;
mod history;
mod large;
mod outbox;
mod register;
mod service;

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use fleetline_devices::{
    Bulk, BulkItem, CommandRow, Condition, DeviceCommand, DeviceKey, DeviceQuery, DeviceReply, DeviceSpec,
    FeedbackRow, Op, PutDevice,
};
use fleetline_iothub::errors::ErrorCode;
use fleetline_native::HubError;
use fleetline_partition::Partition;
use fleetline_state::{KeyKind, StateError};
use fleetline_streams::StreamQuery;
use fleetline_types::{GroupId, PartitionId, situation};
use prost::Message;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use check::Replica;
pub(crate) use history::History;

use crate::account::{DEVICE_PREFIX, Stored, is_workload_device};
use crate::cluster::Cluster;
use crate::functions;
use crate::node::clocks::START_MS;
use crate::options::Options;
use crate::rng::Rng;
use crate::state::SimState;
use crate::stream::error_kind;

/// How long a client waits for an answer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of gateways. With two, devices move between gateways.
const GATEWAYS: u64 = 2;
/// The number of devices that one log entry creates.
const DEVICES_PER_ENTRY: usize = 50;

/// The state that the clients of a partition's devices share.
#[derive(Clone)]
pub(crate) struct Clients {
    pub(crate) cluster: Rc<Cluster>,
    pub(crate) partition: PartitionId,
    pub(crate) history: Rc<RefCell<History>>,
}

/// The outcome of a change.
enum Answer {
    /// The change was accepted. `head` is the stream's end offset on the responding node, read after the change.
    Done { reply: Box<DeviceReply>, head: u64 },
    /// The change was refused, and had no effect.
    Refused(ErrorCode),
    /// No node accepted the request.
    NotDone,
    /// The change may take effect once, possibly later, or never.
    Unknown,
}

impl Clients {
    pub(crate) fn new(cluster: &Rc<Cluster>, partition: PartitionId) -> Clients {
        Clients { cluster: cluster.clone(), partition, history: Rc::default() }
    }

    fn key(number: u64) -> DeviceKey {
        DeviceKey::device(format!("{DEVICE_PREFIX}{number}"))
    }

    fn any_key(&self, rng: &mut Rng) -> DeviceKey {
        Clients::key(rng.below(self.devices()))
    }

    fn devices(&self) -> u64 {
        self.cluster.options.devices
    }

    /// An independent random stream for a client of this partition.
    fn rng(&self, name: u64) -> Rng {
        self.cluster.rng(name + (u64::from(self.partition.0) << 32))
    }

    fn stopped(&self) -> bool {
        self.cluster.stop.get()
    }

    fn replica(&self, node_index: u64) -> Option<Arc<Partition>> {
        self.cluster.replica(node_index, self.partition)
    }

    fn count(&self) -> u64 {
        self.cluster.count()
    }

    /// The replica on a random node, if that node is running.
    fn any_replica(&self, rng: &mut Rng) -> Option<Arc<Partition>> {
        self.replica(rng.below(self.count()))
    }

    /// Virtual time.
    fn now_ms(&self) -> u64 {
        self.cluster.begun.elapsed().as_millis() as u64
    }

    /// The true wall-clock time. The nodes' clocks may differ from it.
    fn wall_ms(&self) -> u64 {
        START_MS + self.now_ms()
    }

    fn note(&self, what: impl std::hash::Hash) {
        self.cluster.note(what);
    }

    /// Proposes a change, trying the nodes in turn.
    async fn change(&self, rng: &mut Rng, op: Op) -> Answer {
        let begin = rng.below(self.count());
        for node_index in begin..begin + 2 * self.count() {
            if let Some(partition) = self.replica(node_index) {
                let proposed =
                    timeout(REQUEST_TIMEOUT, partition.change_devices(DeviceCommand::new(op.clone()))).await;
                match proposed {
                    Ok(Ok(reply)) => return self.answered(&partition, reply),
                    Ok(Err(error)) if nothing_was_done(&error) => {
                        situation(&format!("a change of devices is answered: {}", error_kind(&error)));
                    }
                    Ok(Err(_)) | Err(_) => {
                        situation("nobody knows whether a change of devices was made");
                        return Answer::Unknown;
                    }
                }
            }
            sleep(Duration::from_millis(5 + rng.below(40))).await;
        }
        Answer::NotDone
    }

    fn answered(&self, partition: &Partition, reply: DeviceReply) -> Answer {
        match &reply.error {
            Some(error) => {
                let code = ErrorCode::from_number(error.code).unwrap_or(ErrorCode::ServerError);
                situation(&format!("devices refuse: {code:?}"));
                Answer::Refused(code)
            }
            None => {
                self.history.borrow_mut().changes += 1;
                let head = partition.head().next.0;
                self.note(("device change", head, reply.encode_to_vec()));
                Answer::Done { reply: Box::new(reply), head }
            }
        }
    }

    /// A replica that has applied all entries that were committed before the call.
    async fn up_to_date_replica(&self, rng: &mut Rng) -> Option<Arc<Partition>> {
        let begin = rng.below(self.count());
        for node_index in begin..begin + self.count() {
            if let Some(partition) = self.replica(node_index)
                && let Ok(Ok(())) = timeout(REQUEST_TIMEOUT, partition.read_barrier()).await
            {
                return Some(partition);
            }
            sleep(Duration::from_millis(5 + rng.below(40))).await;
        }
        None
    }

    /// Waits until some replica has the identity, and returns its ETag there.
    async fn stored_etag(&self, key: &DeviceKey) -> u64 {
        loop {
            let mut replicas = (0..self.count()).filter_map(|node_index| self.replica(node_index));
            if let Some(row) = replicas.find_map(|replica| replica.devices().device(key).ok()?) {
                return row.etag;
            }
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Creates the devices, and starts all clients.
    pub(crate) async fn start(&self) -> Vec<JoinHandle<()>> {
        let mut tasks = Vec::new();
        if self.devices() > 0 || self.cluster.options.functions || self.cluster.options.fleet_state {
            tasks.extend((0..2).map(|number| tokio::task::spawn_local(outbox::run(self.clone(), number))));
        }
        if self.cluster.options.fleet_state {
            tasks.extend(fleet::start(self).await);
        }
        if self.devices() == 0 {
            return tasks;
        }
        let mut rng = self.rng(2000);
        let make = |number| {
            let put = PutDevice {
                key: Clients::key(number),
                spec: DeviceSpec::default(),
                condition: Condition::absent(),
                new_primary_key: "a2V5".to_owned(),
                new_secondary_key: "a2V5Mg==".to_owned(),
                ..PutDevice::default()
            };
            BulkItem { op: Some(Op::PutDevice(put)) }
        };
        let all: Vec<BulkItem> = (0..self.devices()).map(make).collect();
        for some in all.chunks(DEVICES_PER_ENTRY) {
            let bulk = Bulk { ops: some.to_vec() };
            while let Answer::NotDone | Answer::Unknown = self.change(&mut rng, Op::Bulk(bulk.clone())).await
            {
            }
        }
        for key in (0..self.devices()).map(Clients::key) {
            let etag = self.stored_etag(&key).await;
            self.history.borrow_mut().first_etags.insert(service::identity_name(&key), etag);
        }
        if self.cluster.options.large_twin {
            tasks.push(tokio::task::spawn_local(large::run(self.clone())));
        }
        for number in 0..GATEWAYS {
            tasks.push(tokio::task::spawn_local(gateway::run(self.clone(), number)));
            tasks.push(tokio::task::spawn_local(service::run(self.clone(), number)));
            tasks.push(tokio::task::spawn_local(device::run(self.clone(), number)));
        }
        tasks
    }
}

/// The final state of the replicas.
impl Clients {
    fn store(&self, node_index: u64) -> Result<Arc<SimState>, String> {
        let running = self.cluster.node(node_index).running().ok_or("a node doesn't run")?;
        Ok(running.store.clone())
    }

    /// Checks the replica on the node at `node_index`. `records` are all records of its stream.
    pub(crate) fn check(&self, node_index: u64, records: &[Stored]) -> Result<(), String> {
        if self.cluster.options.fleet_state {
            let steps = fleet::check(DeviceQuery::new(self.store(node_index)?.as_ref(), self.partition))?;
            self.history.borrow_mut().job_steps = steps;
        }
        let records = records.iter().filter(|record| is_workload_device(&record.device)).cloned().collect();
        let replica =
            self.replica_of(self.store(node_index)?.as_ref(), records).map_err(|error| error.to_string())?;
        check::check(&self.history.borrow(), &replica, are_clocks_right(&self.cluster.options))
    }

    /// The bodies of all events, including the events that are still in the outbox.
    pub(crate) fn events(&self, node_index: u64, records: &[Stored]) -> Result<Vec<String>, String> {
        let store = self.store(node_index)?;
        let waiting = DeviceQuery::new(store.as_ref(), self.partition).outbox(usize::MAX);
        let (_, waiting) = waiting.map_err(|error| error.to_string())?;
        let waiting = waiting.iter().map(|event| String::from_utf8_lossy(&event.body).into_owned());
        let events = records
            .iter()
            .filter(|record| is_workload_device(&record.device))
            .map(|record| record.body.clone());
        Ok(events.chain(waiting).collect())
    }

    /// The checkpoint of the functions' consumer group.
    pub(crate) fn processed(&self, node_index: u64) -> Result<u64, String> {
        let store = self.store(node_index)?;
        let found = StreamQuery::new(store.as_ref(), self.partition).checkpoint(functions::GROUP);
        Ok(found.map_err(|error| error.to_string())?.next.map_or(0, |next| next.0))
    }

    fn replica_of(&self, store: &SimState, records: Vec<Stored>) -> Result<Replica, StateError> {
        let query = DeviceQuery::new(store, self.partition);
        let mut replica = Replica { records, events: query.head()?.outbox_done, ..Replica::default() };
        let (_, waiting) = query.outbox(usize::MAX)?;
        let text = |body: &bytes::Bytes| String::from_utf8_lossy(body).into_owned();
        replica.unsent = waiting.iter().map(|event| text(&event.body)).collect();
        for key in (0..self.devices()).map(Clients::key) {
            if let (Some(twin), Some(device)) = (query.twin(&key)?, query.device(&key)?) {
                replica.registers.insert(service::twin_name(&key), service::twin_value(&twin));
                replica.registers.insert(service::identity_name(&key), service::identity_value(&device));
            }
        }
        let group = GroupId::of_partition(self.partition);
        for (row, value) in store.rows().into_iter().filter(|(row, _)| row.group == group) {
            match row.kind {
                KeyKind::Command => {
                    replica.waiting.extend(CommandRow::decode(value).map(|command| command.message_id));
                }
                KeyKind::Feedback => {
                    let ended = FeedbackRow::decode(value);
                    replica.ended.extend(ended.map(|row| (row.message_id.clone(), row.outcome())));
                }
                _ => {}
            }
        }
        Ok(replica)
    }
}

fn are_clocks_right(options: &Options) -> bool {
    options.clocks_ms == 0 && !options.jumps
}

/// Whether the error guarantees that the request had no effect.
fn nothing_was_done(error: &HubError) -> bool {
    matches!(
        error,
        HubError::NotLeader { .. }
            | HubError::Unavailable(_)
            | HubError::Busy { .. }
            | HubError::DiskFull(_)
            | HubError::Invalid(_)
    )
}
