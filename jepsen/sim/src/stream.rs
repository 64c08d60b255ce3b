//! The stream workload of one partition. Producers retry each batch until it is acknowledged, and readers follow the
//! stream from its start. Their operations are recorded in the account and in the journal.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use fleetline_batch::{BatchBuilder, BatchReader, Compression, Producer, RecordRef};
use fleetline_checker::Outcome;
use fleetline_native::HubError;
use fleetline_native::model::ReadReply;
use fleetline_types::{Offset, PartitionId, ProducerId, situation};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::account::{Account, Stored};
use crate::cluster::Cluster;
use crate::journal::Journal;
use crate::options::Fault;
use crate::rng::Rng;

/// How long a client waits for an answer.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Readers that follow the stream.
const READERS: u64 = 2;
/// A minute without faults must be enough for anything.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// The state that the clients of a partition share.
#[derive(Clone)]
pub(crate) struct StreamClients {
    pub(crate) cluster: Rc<Cluster>,
    pub(crate) partition: PartitionId,
    pub(crate) account: Rc<RefCell<Account>>,
    pub(crate) journal: Rc<RefCell<Journal>>,
    /// The last epoch that an owner was given.
    pub(crate) epoch: Rc<Cell<u64>>,
    /// A copy of the stream from offset 0, which includes all records that retention may have deleted.
    pub(crate) archive: Rc<RefCell<Vec<Stored>>>,
    /// The offset ranges that functions have skipped, because retention had deleted the records.
    pub(crate) skipped_ranges: Rc<RefCell<Vec<(u64, u64)>>>,
}

/// The result of a read.
pub(crate) enum Read {
    /// The records, and the next offset to read.
    Records(Vec<Stored>, u64),
    /// Retention has moved the start of the stream to this offset.
    Gone(u64),
    /// The replica can't serve the read now.
    Failed,
}

/// The kind of an error, for the names of situations.
pub(crate) fn error_kind(error: &HubError) -> &'static str {
    match error {
        HubError::NotLeader { .. } => "not the leader",
        HubError::Unavailable(_) => "unavailable",
        HubError::Busy { .. } => "busy",
        HubError::DiskFull(_) => "disk full",
        HubError::Unknown(_) => "unknown",
        HubError::NotFound(_) => "not found",
        HubError::OffsetGone { .. } => "offset gone",
        HubError::OffsetBeyondEnd { .. } => "offset beyond the end",
        HubError::Fenced { .. } => "fenced",
        HubError::OutOfSequence { .. } => "out of sequence",
        HubError::Invalid(_) => "invalid",
        HubError::Forbidden(_) => "forbidden",
        HubError::Internal(_) => "internal error",
        HubError::Damaged(_) => "damaged",
    }
}

impl StreamClients {
    pub(crate) fn new(cluster: &Rc<Cluster>, partition: PartitionId) -> StreamClients {
        StreamClients {
            cluster: cluster.clone(),
            partition,
            account: Rc::default(),
            journal: Rc::new(RefCell::new(Journal::new(partition, cluster.begun))),
            epoch: Rc::default(),
            archive: Rc::default(),
            skipped_ranges: Rc::default(),
        }
    }

    /// Starts the producers, readers and owners.
    pub(crate) fn start(&self) -> Vec<JoinHandle<()>> {
        let mut tasks: Vec<_> = (0..self.cluster.options.producers)
            .map(|number| tokio::task::spawn_local(self.clone().produce(number)))
            .collect();
        tasks.extend((0..READERS).map(|number| tokio::task::spawn_local(self.clone().follow(number))));
        tasks.extend(self.start_owners());
        tasks
    }

    /// An independent random stream for a client of this partition.
    pub(crate) fn rng(&self, name: u64) -> Rng {
        self.cluster.rng(name + (u64::from(self.partition.0) << 32))
    }

    pub(crate) fn stopped(&self) -> bool {
        self.cluster.stop.get()
    }

    /// Sends the batches of one device in order, and retries each until it is acknowledged.
    async fn produce(self, number: u64) {
        let mut rng = self.rng(1000 + number);
        let mut sender = Sender::new(&self, number);
        while !self.stopped() {
            let count = 1 + rng.below(5);
            if !sender.send(&mut rng, count, |clients| clients.stopped()).await {
                return;
            }
            sleep(Duration::from_millis(1 + rng.below(40))).await;
        }
    }

    /// Checks that the partition accepts a record. Call it after the faults have ended.
    pub(crate) async fn check_accepts_record(&self, number: u64) -> Result<(), String> {
        match self.append_probe(900 + number, RECOVERY_TIMEOUT).await {
            Some(_) => Ok(()),
            None => Err(format!("liveness: partition {} accepts no record for a minute", self.partition.0)),
        }
    }

    /// Sends one record as a new producer. Returns its offset if it is acknowledged in time.
    pub(crate) async fn append_probe(&self, number: u64, time_limit: Duration) -> Option<u64> {
        let mut rng = self.rng(number);
        let deadline = Instant::now() + time_limit;
        let mut sender = Sender::new(self, number);
        let taken = sender.send(&mut rng, 1, |_| Instant::now() > deadline).await;
        let body = format!("{}/{:08}", sender.device, 0);
        self.account.borrow().offset(&body).filter(|_| taken)
    }

    /// Follows the stream from its start. The reader changes replicas after an empty or failed read, and at random.
    async fn follow(self, number: u64) {
        let mut rng = self.rng(3000 + number);
        let process = self.journal.borrow_mut().process();
        self.journal.borrow_mut().seek(process, 0);
        let mut next = 0;
        let mut node_index = rng.below(self.cluster.count());
        let rots = self.cluster.options.faults.contains(&Fault::Rot);
        while !self.stopped() {
            match self.read(process, node_index, next).await {
                Read::Records(_, next_offset) if next_offset > next => next = next_offset,
                Read::Gone(start) => {
                    situation("retention overtakes a reader");
                    self.journal.borrow_mut().seek(process, start);
                    next = start;
                }
                Read::Records(..) | Read::Failed => {
                    node_index += 1;
                    sleep(Duration::from_millis(5 + rng.below(100))).await;
                }
            }
            if rng.below(8) == 0 {
                node_index = rng.below(self.cluster.count());
            }
            if rng.below(if rots { 15 } else { 60 }) == 0 {
                // Old records come from the disk.
                next -= rng.below(400).min(next);
                self.journal.borrow_mut().seek(process, next);
            }
        }
    }

    /// Reads from the offset `next` on the node at `node_index`.
    pub(crate) async fn read(&self, process: u32, node_index: u64, next: u64) -> Read {
        let Some(partition) = self.cluster.replica(node_index, self.partition) else { return Read::Failed };
        let invoke = self.journal.borrow_mut().now();
        // Half of the reads wait for new records.
        let wait = Duration::from_millis(if next.is_multiple_of(2) { 0 } else { 200 });
        let reply = match timeout(REQUEST_TIMEOUT, partition.read(Offset(next), 2 << 10, wait)).await {
            Ok(Ok(reply)) => reply,
            Ok(Err(HubError::OffsetGone { start, .. })) => return Read::Gone(start.0),
            Ok(Err(error)) => {
                situation(&format!("a read is answered: {}", error_kind(&error)));
                return Read::Failed;
            }
            Err(_) => return Read::Failed,
        };
        let next_offset = reply.next.0;
        let records = match records(reply, next) {
            Ok(records) => records,
            Err(error) => {
                self.cluster.watch.fail(format!("P2: a record at {next} or later can't be read: {error}"));
                return Read::Failed;
            }
        };
        self.journal.borrow_mut().read(process, invoke, &records);
        self.cluster.note(("read", process, next_offset));
        Read::Records(records, next_offset)
    }

    /// Copies the applied records of the replica at `node_index` to the archive. Call it before the leader trims the
    /// stream.
    pub(crate) async fn archive_records(&self, node_index: u64) -> Result<(), String> {
        let Some(partition) = self.cluster.replica(node_index, self.partition) else {
            return Err("busy".to_owned());
        };
        let process = self.journal.borrow_mut().process();
        let mut next = self.archive.borrow().len() as u64;
        self.journal.borrow_mut().seek(process, next);
        while next < partition.head().next.0 {
            match self.read(process, node_index, next).await {
                Read::Records(records, next_offset) if next_offset > next => {
                    let mut archive = self.archive.borrow_mut();
                    for record in records {
                        match archive.get(record.offset as usize) {
                            Some(known) if *known != record => {
                                return Err(format!(
                                    "P3: {known:?} is {record:?} on node {}",
                                    node_index + 1
                                ));
                            }
                            Some(_) => {}
                            None => archive.push(record),
                        }
                    }
                    next = next_offset;
                }
                _ => return Err("busy".to_owned()),
            }
        }
        Ok(())
    }

    /// Waits until the node at `node_index` has caught up with the other replicas, and reads the whole stream.
    pub(crate) async fn read_when_caught_up(&self, node_index: u64) -> Result<Vec<Stored>, String> {
        let heads = || {
            let replicas =
                (0..self.cluster.count()).filter_map(|at| self.cluster.replica(at, self.partition));
            replicas.map(|replica| replica.head().next).max()
        };
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        while self.cluster.replica(node_index, self.partition).map(|replica| replica.head().next) < heads() {
            if Instant::now() > deadline {
                return Err(format!(
                    "liveness: node {} doesn't catch up with the other replicas",
                    node_index + 1
                ));
            }
            sleep(Duration::from_millis(50)).await;
        }
        self.read_all(node_index).await
    }

    /// The whole stream, as the node at `node_index` and the archive hold it.
    pub(crate) async fn read_all(&self, node_index: u64) -> Result<Vec<Stored>, String> {
        let partition = self.cluster.replica(node_index, self.partition).ok_or("a node doesn't run")?;
        let process = self.journal.borrow_mut().process();
        let start = partition.head().start.0;
        self.journal.borrow_mut().seek(process, start);
        let mut all = self.archive.borrow().clone();
        let mut from = start;
        if (all.len() as u64) < start {
            return Err(format!(
                "P1: the stream begins at {start}, but retention may have deleted only {} records",
                all.len()
            ));
        }
        all.truncate(start as usize);
        let mut time = 0;
        while from < partition.head().next.0 {
            let invoke = self.journal.borrow_mut().now();
            let reply = partition.read(Offset(from), 64 << 10, Duration::from_secs(30)).await;
            let reply = reply.map_err(|error| format!("P1: record {from} can't be read: {error}"))?;
            if reply.next.0 == from {
                return Err(format!("P1: reading stops at {from}"));
            }
            for batch in &reply.batches {
                if batch.enqueued.0 < time {
                    return Err(format!("P3: time goes back at {}", batch.base_offset));
                }
                if batch.enqueued > self.cluster.latest_stamp() {
                    return Err(format!("P3: {} has a timestamp in the future", batch.base_offset));
                }
                time = batch.enqueued.0;
            }
            let next = reply.next.0;
            let records = records(reply, from)?;
            self.journal.borrow_mut().read(process, invoke, &records);
            all.extend(records);
            from = next;
        }
        Ok(all)
    }
}

/// A producer and its next sequence number.
struct Sender<'a> {
    clients: &'a StreamClients,
    device: String,
    process: u32,
    id: ProducerId,
    first_sequence: u64,
    builder: BatchBuilder,
}

/// The names of devices, by partition.
const KINDS: [&str; 3] = ["device", "sensor", "camera"];

impl<'a> Sender<'a> {
    fn new(clients: &'a StreamClients, number: u64) -> Sender<'a> {
        let process = clients.journal.borrow_mut().process();
        // `loss.rs` finds an entry by its bytes, so the records of different partitions must differ.
        let kind = KINDS[clients.partition.0 as usize % KINDS.len()];
        let device = format!("{kind}-{number}");
        let id = ProducerId(number + 1);
        Sender { clients, device, process, id, first_sequence: 0, builder: BatchBuilder::default() }
    }

    /// Sends a batch until it is acknowledged. Returns `false` if `over` ends the attempts first.
    async fn send(&mut self, rng: &mut Rng, count: u64, over: impl Fn(&StreamClients) -> bool) -> bool {
        let clients = self.clients;
        let bodies: Vec<String> =
            (0..count).map(|n| format!("{}/{:08}", self.device, self.first_sequence + n)).collect();
        for body in &bodies {
            clients.account.borrow_mut().sent(body);
            let device = self.device.as_bytes();
            let body = body.as_bytes();
            if self.builder.push(&RecordRef { device, body, ..RecordRef::default() }).is_err() {
                return false;
            }
        }
        let producer = Producer { id: self.id, epoch: 1, first_sequence: self.first_sequence };
        let Some(batch) = self.builder.finish(producer, Compression::None) else { return false };
        let invoke = clients.journal.borrow_mut().now();
        let base_offset = self.try_all(rng, batch, over).await;
        let outcome = if base_offset.is_some() { Outcome::Ok } else { Outcome::Unknown };
        clients.journal.borrow_mut().sent(
            self.process,
            invoke,
            (&self.device, &bodies),
            outcome,
            base_offset,
        );
        let Some(base_offset) = base_offset else { return false };
        for (body, offset) in bodies.iter().zip(base_offset..) {
            clients.account.borrow_mut().acknowledged(body, offset);
        }
        clients.cluster.note(("ack", self.id, base_offset));
        self.first_sequence += count;
        true
    }

    /// Sends the same bytes until they are acknowledged. Returns the batch's base offset.
    async fn try_all(
        &self,
        rng: &mut Rng,
        batch: bytes::Bytes,
        over: impl Fn(&StreamClients) -> bool,
    ) -> Option<u64> {
        let StreamClients { cluster, partition, .. } = self.clients;
        let mut node_index = rng.below(cluster.count());
        loop {
            if let Some(replica) = cluster.replica(node_index, *partition) {
                match timeout(REQUEST_TIMEOUT, replica.append(batch.clone())).await {
                    Ok(Ok(appended)) => return Some(appended.base_offset.0),
                    Ok(Err(HubError::OutOfSequence { expected, given })) => {
                        let id = self.id;
                        let text = format!("P5: {id} sends {given}, the log expects {expected}");
                        cluster.watch.fail(text);
                        return None;
                    }
                    Ok(Err(error)) => situation(&format!("an append is answered: {}", error_kind(&error))),
                    Err(_) => situation("an append has no answer in time"),
                }
            }
            if over(self.clients) {
                return None;
            }
            // The leader may have changed, or the response may be lost. Retry with the same bytes.
            node_index += 1;
            sleep(Duration::from_millis(20 + rng.below(80))).await;
        }
    }
}

/// The records of a reply from the offset `from` on. The first batch may also contain earlier records.
pub(crate) fn records(reply: ReadReply, from: u64) -> Result<Vec<Stored>, String> {
    let mut records = Vec::new();
    for stored in reply.batches {
        let batch = BatchReader::new(stored.batch).map_err(|error| error.to_string())?;
        for (record, offset) in batch.zip(stored.base_offset.0..) {
            let record = record.map_err(|error| error.to_string())?;
            let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
            if offset >= from {
                records.push(Stored { offset, device: text(&record.device), body: text(&record.body) });
            }
        }
    }
    Ok(records)
}
