//! Runs of a compacted stream (P48). Producers set and delete keys under faults, while the leader compacts and every replica
//! frees its log.
//!
//! Each batch is sent until it is acknowledged, so the whole stream is known. At the end, each replica must have the latest
//! value of each key at its original offset, no value of a deleted key, and the same rows as the other replicas.
//!
//! Not here: retention of the rows, the minimum lag, and the size limit (`broker/state/partition`).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_batch::{BatchBuilder, Compression, Producer, RecordRef};
use fleetline_iothub::bag::internal::{KAFKA_NULL_VALUE, KAFKA_NULLS};
use fleetline_native::HubError;
use fleetline_partition::{CompactionPolicy, Compactor, RetentionPolicy, no_hold};
use fleetline_types::streams::Compaction;
use fleetline_types::{Offset, PartitionId, ProducerId};
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep, timeout};

use crate::account::Stored;
use crate::cluster::Cluster;
use crate::node::text;
use crate::options::Options;
use crate::report::Report;
use crate::stream::{REQUEST_TIMEOUT, records};
use crate::watch::Watch;
use crate::{convergence, faults, upkeep};

const PARTITION: PartitionId = PartitionId(0);
const KEYS: u64 = 100;
/// Shorter than many downtimes, so that a replica can miss the whole life of a tombstone.
const TOMBSTONE_MS: u64 = 2000;
/// The system properties of a tombstone.
const NULL_VALUE: &[(u8, &[u8])] = &[(KAFKA_NULLS, &[KAFKA_NULL_VALUE])];
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// The limit for each step after the last fault.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);

/// The acknowledged records, by offset. A record's key is its device, and a tombstone has an empty body.
type Written = BTreeMap<u64, Stored>;

pub(crate) async fn run(options: &Options, watch: &Arc<Watch>) -> Result<Report, String> {
    let cluster = Cluster::bootstrap(options.clone(), watch.clone()).await?;
    upkeep::start(&cluster, &[]);
    for node_index in 0..cluster.count() {
        spawn_local(compact(cluster.clone(), node_index));
    }
    let written: Rc<RefCell<Written>> = Rc::default();
    let start = |number| spawn_local(produce(cluster.clone(), written.clone(), number));
    let producers: Vec<_> = (0..options.producers).map(start).collect();
    let faults = faults::run(&cluster).await?;
    let replicas = (0..cluster.count()).filter_map(|node_index| cluster.replica(node_index, PARTITION));
    let compacted = replicas.map(|replica| replica.head().compacted.end.0).max().unwrap_or_default();
    cluster.stop.set(true);
    for producer in producers {
        let ended = timeout(STEP_TIMEOUT, producer).await;
        ended.map_err(|_| "liveness: the compacted stream accepts no record")?.map_err(text)??;
    }
    let written = written.take();
    for node_index in cluster.members(PARTITION) {
        let checked = check_replica(&cluster, node_index, &written).await;
        checked.map_err(|error| format!("{error} (on node {})", node_index + 1))?;
    }
    convergence::wait(&cluster).await?;
    Ok(Report {
        acknowledged: written.len() as u64,
        compacted,
        faults,
        virtual_ms: cluster.begun.elapsed().as_millis() as u64,
        trace: cluster.trace(),
        ..Report::default()
    })
}

/// Sets and deletes keys. High keys are rare, so that a lost row isn't soon replaced.
async fn produce(cluster: Rc<Cluster>, written: Rc<RefCell<Written>>, number: u64) -> Result<(), String> {
    let mut rng = cluster.rng(1300 + number);
    let mut producer = Producer { id: ProducerId(number + 1), epoch: 1, first_sequence: 0 };
    while !cluster.stop.get() {
        let mut builder = BatchBuilder::default();
        let mut sent = Vec::new();
        for sequence in producer.first_sequence..=producer.first_sequence + rng.below(4) {
            let keys = 1 + rng.below(KEYS);
            let key = format!("key-{}", rng.below(keys));
            let value = if rng.below(4) == 0 { String::new() } else { format!("{number}/{sequence}") };
            let system = if value.is_empty() { NULL_VALUE } else { &[] };
            let (device, body) = (key.as_bytes(), value.as_bytes());
            builder.push(&RecordRef { device, system, body, ..RecordRef::default() }).map_err(text)?;
            sent.push((key, value));
        }
        let batch = builder.finish(producer, Compression::None).ok_or("a batch is empty")?;
        let base_offset = append(&cluster, batch).await?;
        cluster.note(("ack", producer.id, base_offset));
        producer.first_sequence += sent.len() as u64;
        for ((device, body), offset) in sent.into_iter().zip(base_offset..) {
            if written.borrow_mut().insert(offset, Stored { offset, device, body }).is_some() {
                return Err(format!("P3: offset {offset} is acknowledged for two records"));
            }
        }
        sleep(Duration::from_millis(1 + rng.below(60))).await;
    }
    Ok(())
}

/// Sends the same bytes until they are acknowledged. Returns the batch's base offset.
async fn append(cluster: &Cluster, batch: Bytes) -> Result<u64, String> {
    loop {
        let leader = cluster.leader(PARTITION).and_then(|node_index| cluster.replica(node_index, PARTITION));
        if let Some(leader) = leader {
            match timeout(REQUEST_TIMEOUT, leader.append(batch.clone())).await {
                Ok(Ok(appended)) => return Ok(appended.base_offset.0),
                Ok(Err(error @ HubError::OutOfSequence { .. })) => {
                    return Err(format!("P5: a producer is refused ({error})"));
                }
                _ => {}
            }
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Runs a node's compactor and frees its log, until the run ends. The next round repeats whatever fails.
async fn compact(cluster: Rc<Cluster>, node_index: u64) {
    let max_lag_ms = 1000 * cluster.rng(150).below(3);
    let policy = CompactionPolicy {
        compaction: Some(Compaction { tombstone_ms: TOMBSTONE_MS, min_lag_ms: 0, max_lag_ms }),
        retention: RetentionPolicy { time: upkeep::FOR_EVER, bytes: 1 << 30 },
        keeps_all: true,
        refuses_when_full: true,
    };
    let mut rng = cluster.rng(1400 + node_index);
    let mut known: Option<Compactor> = None;
    loop {
        sleep(Duration::from_millis(100 + rng.below(600))).await;
        let Some(running) = cluster.node(node_index).running() else { continue };
        let Some(replica) = running.partition(PARTITION) else { continue };
        known = known.filter(|compactor| Arc::ptr_eq(compactor.partition(), &replica));
        let compactor = known.get_or_insert_with(|| Compactor::new(replica.clone()));
        let _done_or_not =
            timeout(REQUEST_TIMEOUT, compactor.run(policy, || async { true }, no_hold())).await;
        // A release must also be safe while the last step isn't flushed.
        if rng.below(2) == 0 {
            let _done_or_not = running.driver.flush_state().await;
        }
        let _done_or_not = timeout(REQUEST_TIMEOUT, replica.release()).await;
    }
}

/// Checks the records of a replica again and again, until compaction has deleted all that it may.
async fn check_replica(cluster: &Cluster, node_index: u64, written: &Written) -> Result<(), String> {
    let end = written.keys().next_back().map_or(0, |last| last + 1);
    let deadline = Instant::now() + STEP_TIMEOUT;
    loop {
        let reason = match read_all(cluster, node_index, end).await {
            Ok(found) => match check(written, &found)? {
                0 => return Ok(()),
                obsolete => format!("{obsolete} obsolete records remain"),
            },
            Err(reason) => reason,
        };
        if Instant::now() > deadline {
            return Err(format!("liveness: two minutes after the last write, {reason}"));
        }
        sleep(Duration::from_millis(200)).await;
    }
}

/// All records of a replica. Fails if its stream ends before `end`.
async fn read_all(cluster: &Cluster, node_index: u64, end: u64) -> Result<Vec<Stored>, String> {
    let replica = cluster.replica(node_index, PARTITION).ok_or("the replica doesn't run")?;
    let head = replica.head();
    if head.next.0 < end {
        return Err(format!("the stream ends at {}, before {end}", head.next));
    }
    let (mut all, mut from) = (Vec::new(), head.start.0);
    while from < head.next.0 {
        let reply = replica.read(Offset(from), 64 << 10, Duration::ZERO).await.map_err(text)?;
        let next = reply.next.0;
        if next <= from {
            return Err(format!("reading stops at {from}"));
        }
        all.extend(records(reply, from)?);
        from = next;
    }
    Ok(all)
}

/// Checks the records that a reader has `found` in a whole stream. Returns how many of them compaction has yet to delete.
fn check(written: &Written, found: &[Stored]) -> Result<usize, String> {
    if let Some(record) = found.iter().find(|record| written.get(&record.offset) != Some(*record)) {
        let acknowledged = written.get(&record.offset);
        return Err(format!("P48: {record:?} is read, but {acknowledged:?} was acknowledged"));
    }
    let latest: BTreeMap<&String, &Stored> =
        written.values().map(|record| (&record.device, record)).collect();
    let mut needed = 0;
    for (key, latest) in latest {
        // The last tombstone stays, so that readers can reach the end of the stream.
        let is_needed = !latest.body.is_empty() || written.keys().next_back() == Some(&latest.offset);
        needed += usize::from(is_needed);
        match found.iter().rfind(|record| record.device == *key) {
            Some(last) if last != latest => {
                return Err(format!("P48: {last:?} is the last record of its key, instead of {latest:?}"));
            }
            None if is_needed => return Err(format!("P48: {latest:?} is missing")),
            _ => {}
        }
    }
    Ok(found.len() - needed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_replaced_records_and_tombstones_may_be_missing() {
        let stream = [("a", "1"), ("b", "1"), ("a", "2"), ("b", ""), ("c", "")];
        let record = |offset: u64| {
            let (key, value) = stream[offset as usize];
            Stored { offset, device: key.to_owned(), body: value.to_owned() }
        };
        let written: Written = (0..5).map(|offset| (offset, record(offset))).collect();
        let with =
            |offsets: &[u64]| check(&written, &offsets.iter().copied().map(record).collect::<Vec<_>>());
        assert_eq!([with(&[0, 1, 2, 3, 4]), with(&[2, 3, 4]), with(&[2, 4])], [Ok(3), Ok(1), Ok(0)]);
        assert!(with(&[4]).is_err(), "a key is lost");
        assert!(with(&[0, 4]).is_err(), "a key has an old value");
        assert!(with(&[1, 2, 4]).is_err(), "a deleted key is back");
        assert!(with(&[2]).is_err(), "the last record is missing");
        assert!(
            check(&written, &[Stored { offset: 0, ..record(2) }, record(4)]).is_err(),
            "a record has moved"
        );
    }
}
