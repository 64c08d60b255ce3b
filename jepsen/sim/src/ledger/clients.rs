//! The clients of a [`Ledger`]: a producer, a consumer whose checkpoint the hub stores, and retention.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use fleetline_batch::{BatchBuilder, Compression, Producer, RecordRef};
use fleetline_native::HubError;
use fleetline_partition::{Partition, RetentionPolicy};
use fleetline_types::{LogIndex, MemberId, Offset, PartitionId, ProducerId, situation};
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep, timeout};

use super::{Ledger, label, labels};
use crate::cluster::Cluster;
use crate::node::clocks;
use crate::node::{SimNode, text};
use crate::options::Options;
use crate::report::Report;
use crate::stream::{REQUEST_TIMEOUT, records};
use crate::upkeep;
use crate::watch::Watch;

const GROUP: &str = "consumer";
/// The length of a record's body.
const BODY_BYTES: usize = 100;
/// How long a change may take. A process that has died never answers.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(50);
const RETENTION_INTERVAL: Duration = Duration::from_millis(700);
/// A minute without faults must be enough for anything.
const SERVING_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts a new hub, and the clients of each partition.
pub(crate) async fn start_hub(
    options: &Options,
    watch: &Arc<Watch>,
) -> Result<(Rc<Cluster>, Vec<LedgerClients>), String> {
    let cluster = Cluster::bootstrap(options.clone(), watch.clone()).await?;
    upkeep::start(&cluster, &[]);
    let start = |partition| {
        let clients = LedgerClients {
            cluster: cluster.clone(),
            partition,
            ledger: Rc::default(),
            may_lose: Rc::default(),
            retains: Rc::new(Cell::new(options.retention_bytes > 0)),
            numbers: Rc::default(),
        };
        spawn_local(clients.clone().produce());
        spawn_local(clients.clone().consume());
        spawn_local(clients.clone().retain());
        clients
    };
    let clients = cluster.partitions().map(start).collect();
    Ok((cluster, clients))
}

/// Stops the clients. Then the hub must serve, and each running node must have all records.
pub(crate) async fn finish(cluster: &Cluster, all: &[LedgerClients]) -> Result<(), String> {
    cluster.stop.set(true);
    sleep(REQUEST_TIMEOUT).await;
    for clients in all {
        clients.check_serving().await?;
    }
    sleep(REQUEST_TIMEOUT).await;
    for node in cluster.nodes.iter().filter(|node| node.running().is_some()) {
        for clients in all {
            clients.check_records(node.id.0 - 1).await?;
        }
    }
    Ok(())
}

/// The state that the clients of a partition share.
#[derive(Clone)]
pub(crate) struct LedgerClients {
    cluster: Rc<Cluster>,
    pub(crate) partition: PartitionId,
    pub(crate) ledger: Rc<RefCell<Ledger>>,
    /// Whether the hub may have lost a batch, so that it refuses the producer's next sequence number.
    pub(crate) may_lose: Rc<Cell<bool>>,
    /// Whether retention runs.
    pub(crate) retains: Rc<Cell<bool>>,
    /// The last number that was used as a producer's id or as an epoch.
    numbers: Rc<Cell<u64>>,
}

/// The offsets and numbers of some records, and where to continue.
type Page = (Vec<(u64, u64)>, u64);

fn applied(replica: &Partition) -> LogIndex {
    replica.group().applied().borrow().map_or(LogIndex(0), |id| id.index)
}

impl LedgerClients {
    /// The totals of a run.
    pub(crate) fn report(all: &[LedgerClients], cluster: &Cluster, faults: u64) -> Report {
        Report {
            acknowledged: all.iter().map(|clients| clients.ledger.borrow().acknowledged_count()).sum(),
            faults,
            virtual_ms: cluster.begun.elapsed().as_millis() as u64,
            trace: cluster.trace(),
            ..Report::default()
        }
    }

    /// The leader's node index and replica.
    pub(crate) fn leader(&self) -> Result<(u64, Arc<Partition>), String> {
        let node_index = self.cluster.leader(self.partition);
        let leader = node_index
            .and_then(|node_index| Some((node_index, self.cluster.replica(node_index, self.partition)?)));
        leader.ok_or_else(|| format!("{} has no leader", self.partition))
    }

    fn body(&self, number: u64) -> String {
        format!("{:.<BODY_BYTES$}", label(self.partition, number))
    }

    /// The offsets of the acknowledged records, by their bodies.
    pub(crate) fn acknowledged(&self) -> BTreeMap<String, u64> {
        let ledger = self.ledger.borrow();
        let acknowledged = ledger.offsets.iter().filter(|(_, number)| ledger.is_acknowledged(**number));
        acknowledged.map(|(offset, number)| (self.body(*number), *offset)).collect()
    }

    fn unique_number(&self) -> u64 {
        self.numbers.set(self.numbers.get() + 1);
        self.numbers.get()
    }

    fn new_producer(&self) -> Producer {
        Producer { id: ProducerId(self.unique_number()), epoch: 1, first_sequence: 0 }
    }

    fn expect(&self, checked: Result<(), String>) {
        if let Err(violation) = checked {
            self.cluster.watch.fail(format!("{violation} in {}", self.partition));
        }
    }

    async fn produce(self) {
        let mut rng = self.cluster.rng(1100 + u64::from(self.partition.0));
        let mut producer = self.new_producer();
        while !self.cluster.stop.get() {
            let count = 1 + rng.below(3);
            producer = match self.send(producer, count, || self.cluster.stop.get()).await {
                Ok(()) => Producer { first_sequence: producer.first_sequence + count, ..producer },
                Err(_) => self.new_producer(),
            };
            sleep(Duration::from_millis(1 + rng.below(80))).await;
        }
    }

    /// Sends a batch until it is acknowledged. After an error its outcome is unknown, and the producer is unusable.
    async fn send(&self, producer: Producer, count: u64, is_over: impl Fn() -> bool) -> Result<(), String> {
        let first = self.ledger.borrow().sent;
        self.ledger.borrow_mut().sent += count;
        let mut builder = BatchBuilder::default();
        for number in first..first + count {
            let body = self.body(number);
            builder
                .push(&RecordRef { device: b"d", body: body.as_bytes(), ..RecordRef::default() })
                .map_err(text)?;
        }
        let batch = builder.finish(producer, Compression::None).ok_or("a batch is empty")?;
        // The hub forgets a producer when its time advances by a week, and would store the batch again.
        let is_forgetful = clocks::may_step(&self.cluster);
        while !is_over() {
            let Ok((_, leader)) = self.leader() else {
                sleep(RETRY_DELAY).await;
                continue;
            };
            match timeout(CHANGE_TIMEOUT, leader.append(batch.clone())).await {
                Ok(Ok(appended)) => {
                    self.cluster.note(("ack", self.partition, appended.base_offset.0));
                    for (number, offset) in (first..first + count).zip(appended.base_offset.0..) {
                        let checked = self.ledger.borrow_mut().record_offset(offset, number);
                        self.expect(checked);
                        self.ledger.borrow_mut().acknowledged.insert(number, applied(&leader));
                    }
                    return Ok(());
                }
                Ok(Err(error @ HubError::OutOfSequence { .. })) => {
                    if !self.may_lose.get() && !is_forgetful {
                        self.expect(Err(format!("P5: a producer is refused ({error})")));
                    }
                    return Err(error.to_string());
                }
                _ if is_forgetful => break,
                _ => sleep(RETRY_DELAY).await,
            }
        }
        Err(format!("{} acknowledges no record", self.partition))
    }

    /// Reads at `from` on the node at `node_index`. A reader may pass an offset only if it gets the record or is told of its loss.
    async fn read(&self, node_index: u64, from: u64, max_bytes: u64) -> Result<Page, String> {
        let replica = self.cluster.replica(node_index, self.partition).ok_or("the replica doesn't run")?;
        let reply = timeout(REQUEST_TIMEOUT, replica.read(Offset(from), max_bytes, Duration::ZERO)).await;
        let is_same =
            self.cluster.replica(node_index, self.partition).is_some_and(|now| Arc::ptr_eq(&now, &replica));
        if !is_same || !self.cluster.node(node_index).has_power() {
            return Err("the process has ended".to_owned());
        }
        match reply.map_err(text)? {
            Ok(reply) => {
                let next = reply.next.0;
                let mut found = Vec::new();
                for record in records(reply, from)? {
                    let (_, _, number) =
                        labels(record.body.as_bytes()).next().ok_or("a record has no label")?;
                    let checked = self.ledger.borrow_mut().record_offset(record.offset, number);
                    self.expect(checked);
                    found.push((record.offset, number));
                }
                // A read in a recovery's gap continues after the gap.
                let first = replica.gaps().skip(Offset(from)).0.min(next);
                if !found.iter().map(|(offset, _)| *offset).eq(first..next) {
                    self.expect(Err(format!(
                        "P3: a read leads from {from} to {next} with the records {found:?}"
                    )));
                }
                Ok((found, next))
            }
            Err(HubError::OffsetGone { start, .. }) => {
                if from >= replica.head().start.0 {
                    situation("a reader is told that records are lost");
                    self.expect(self.ledger.borrow().check_skipped(from..start.0, &replica.gaps()));
                }
                Ok((Vec::new(), start.0))
            }
            Err(error) => Err(format!("offset {from} can't be read: {error}")),
        }
    }

    /// The records from the start of the stream to at least `end`.
    async fn read_until(&self, node_index: u64, end: Offset) -> Result<Vec<(u64, u64)>, String> {
        let (mut all, mut from) = (Vec::new(), 0);
        while from < end.0 {
            let (found, next) = self.read(node_index, from, 64 << 10).await?;
            if next == from {
                return Err(format!("reading stops at {from}, before {end}"));
            }
            all.extend(found);
            from = next;
        }
        Ok(all)
    }

    /// Stays a little behind the producer, so that a wrong checkpoint skips records.
    async fn consume(self) {
        let mut rng = self.cluster.rng(1200 + u64::from(self.partition.0));
        while !self.cluster.stop.get() {
            // After an error it continues at the stored checkpoint.
            let _done_or_not = self.consume_from_checkpoint(8, Duration::from_millis(rng.below(150))).await;
            sleep(RETRY_DELAY).await;
        }
    }

    /// Reads at most this many pages, and stores a checkpoint after each.
    async fn consume_from_checkpoint(&self, pages: u64, pause: Duration) -> Result<(), String> {
        let (node_index, leader) = self.leader()?;
        let epoch = self.unique_number();
        let claimed = timeout(CHANGE_TIMEOUT, leader.claim(GROUP, MemberId(1), epoch)).await;
        let mut from = claimed.map_err(text)?.map_err(text)?.next.map_or(0, |next| next.0);
        for _ in 0..pages {
            let (found, next) = self.read(node_index, from, 1500).await?;
            if next == from {
                break;
            }
            self.ledger.borrow_mut().consumed.extend(found.into_iter().map(|(_, number)| number));
            from = next;
            let stored = timeout(CHANGE_TIMEOUT, leader.checkpoint(GROUP, epoch, Offset(next))).await;
            stored.map_err(text)?.map_err(text)?;
            sleep(pause).await;
        }
        Ok(())
    }

    async fn retain(self) {
        while !self.cluster.stop.get() {
            sleep(RETENTION_INTERVAL).await;
            if !self.retains.get() {
                continue;
            }
            // A failed trim is repeated in the next round.
            let _done_or_not = timeout(REQUEST_TIMEOUT, self.trim()).await;
            for running in self.cluster.nodes.iter().filter_map(SimNode::running) {
                // Frequent flushes let retention overtake a replica. A single node keeps more entries unflushed.
                if self.cluster.count() > 1 {
                    let _done_or_not = running.driver.flush_state().await;
                }
                if let Some(replica) = running.partition(self.partition) {
                    let _done_or_not = timeout(CHANGE_TIMEOUT, replica.release()).await;
                }
            }
        }
    }

    /// Notes which records retention is about to delete, and deletes them.
    async fn trim(&self) -> Result<(), String> {
        let (node_index, leader) = self.leader()?;
        let policy = RetentionPolicy { time: upkeep::FOR_EVER, bytes: self.cluster.options.retention_bytes };
        let Some(point) = leader.due_trim(policy, fleetline_partition::no_hold()).await.map_err(text)? else {
            return Ok(());
        };
        let mut due = self.read_until(node_index, point.first_kept).await?;
        due.retain(|(offset, _)| *offset < point.first_kept.0);
        for (_, number) in due {
            self.ledger.borrow_mut().expired.entry(number).or_insert(applied(&leader));
        }
        leader.trim_to(point).await.map_err(text)
    }

    /// The partition must accept a record, and the consumer must reach its end. Call it after the clients have stopped.
    pub(crate) async fn check_serving(&self) -> Result<(), String> {
        let deadline = Instant::now() + SERVING_TIMEOUT;
        let is_over = || Instant::now() > deadline;
        let serve = async || {
            self.send(self.new_producer(), 1, is_over).await?;
            self.consume_from_checkpoint(u64::MAX, Duration::ZERO).await
        };
        while let Err(error) = serve().await {
            if is_over() {
                let refused =
                    self.cluster.nodes.iter().find_map(|node| node.running()?.refused(self.partition));
                return Err(format!("liveness: a minute after the last fault, {}", refused.unwrap_or(error)));
            }
            sleep(RETRY_DELAY).await;
        }
        Ok(())
    }

    /// Checks all records of the replica at `node_index`, which must have caught up. Call it after [`Self::check_serving`].
    pub(crate) async fn check_records(&self, node_index: u64) -> Result<(), String> {
        let on = |error: String| format!("{error} ({} on node {})", self.partition, node_index + 1);
        let read = self.read_until(node_index, self.leader()?.1.head().next).await;
        let all = read.map_err(|error| on(format!("P1: {error}")))?;
        let numbers: Vec<u64> = all.into_iter().map(|(_, number)| number).collect();
        self.ledger.borrow().check(&numbers).map_err(on)
    }
}
