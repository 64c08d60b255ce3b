//! The clients of the episodes: a sender and a reader for each partition, and a service that creates devices and changes a twin.
//!
//! They run through all faults at a low rate, and tell the [`Ledger`] all that they learn.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use fleetline_client::model::ReadFrom;
use fleetline_client::{
    Client, ConsumeError, Consumer, ConsumerOptions, NodeId, PartitionId, Record, SendError, partition_of_key,
};
use parking_lot::Mutex;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::ledger::{Ledger, PARTITIONS, body, marker};
use crate::devices::{Doors, Registry};
use crate::load::{device_of, producer};
use crate::pause::Pauses;
use crate::read_back::{PROGRESS_TIMEOUT, connect, make_leader};

/// The usual length of a record.
pub const SMALL: usize = 300;
/// A record that needs new blocks of the disk. The log writes zeros ahead only for writes of up to 64 KiB.
pub const LARGE: usize = 80_000;
/// The length that pauses the clients that write.
pub const PAUSED: usize = 0;
/// The device whose twin changes. It is in partition 0.
const TWIN: &str = "versioned";
const SEND_INTERVAL: Duration = Duration::from_millis(50);
const DEVICE_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The running clients. They end when this is dropped.
pub struct Clients {
    /// The records that they have written and read.
    pub ledger: Arc<Mutex<Ledger>>,
    /// The times in which the senders got no acknowledgement.
    pub pauses: Arc<Mutex<Pauses>>,
    record_bytes: Arc<AtomicUsize>,
    tasks: JoinSet<()>,
}

impl Clients {
    /// # Errors
    /// When the cluster can't be reached.
    pub async fn start(doors: &Doors) -> io::Result<Clients> {
        let record_bytes = Arc::new(AtomicUsize::new(SMALL));
        let mut clients =
            Clients { ledger: Arc::default(), pauses: Arc::default(), record_bytes, tasks: JoinSet::new() };
        clients.restart(doors).await?;
        Ok(clients)
    }

    /// Restarts the clients with the current addresses and certificates. The ledger continues.
    ///
    /// # Errors
    /// When the cluster can't be reached.
    pub async fn restart(&mut self, doors: &Doors) -> io::Result<()> {
        let Clients { ledger, pauses, record_bytes, tasks } = self;
        tasks.shutdown().await;
        let client = connect(&doors.context).await?;
        for partition in (0..PARTITIONS).map(PartitionId) {
            tasks.spawn(send(
                client.clone(),
                partition,
                ledger.clone(),
                pauses.clone(),
                record_bytes.clone(),
            ));
            tasks.spawn(follow(client.clone(), partition, ledger.clone()));
        }
        let registry = Registry::new(doors).map_err(io::Error::other)?;
        tasks.spawn(register(registry, ledger.clone(), record_bytes.clone()));
        Ok(())
    }

    /// Sets the length of the following records.
    pub fn send(&self, bytes: usize) {
        self.record_bytes.store(bytes, Ordering::Relaxed);
    }
}

async fn send(
    client: Client,
    partition: PartitionId,
    ledger: Arc<Mutex<Ledger>>,
    pauses: Arc<Mutex<Pauses>>,
    bytes: Arc<AtomicUsize>,
) {
    let device = device_of(partition, PARTITIONS, "sender");
    let Ok(producer) = producer(&client) else { return };
    loop {
        sleep(SEND_INTERVAL).await;
        let bytes = bytes.load(Ordering::Relaxed);
        if bytes == PAUSED {
            pauses.lock().idle(partition.0);
            continue;
        }
        let number = ledger.lock().add(|_| partition.0, Some(bytes));
        let body = body(number, bytes);
        let outcome = match producer.send(Record::new(&device, &body)).await {
            Ok(receipt) => receipt.await,
            Err(refused) => Err(refused),
        };
        match outcome {
            Ok(at) => {
                ledger.lock().acknowledge(number, at.offset.0);
                pauses.lock().acked(partition.0, Instant::now());
            }
            Err(SendError::Failed(_)) => ledger.lock().refuse(number),
            Err(SendError::Unknown(_)) => {}
        }
    }
}

async fn register(mut registry: Registry, ledger: Arc<Mutex<Ledger>>, bytes: Arc<AtomicUsize>) {
    let twin = device_of(PartitionId(0), PARTITIONS, TWIN);
    while !registry.create(&twin).await {
        sleep(RETRY_DELAY).await;
    }
    loop {
        sleep(DEVICE_INTERVAL).await;
        // Small writes would have the log write zeros ahead, and large records would then need no new blocks.
        if matches!(bytes.load(Ordering::Relaxed), PAUSED | LARGE) {
            continue;
        }
        let number =
            ledger.lock().add(|number| partition_of_key(marker(number).as_bytes(), PARTITIONS).0, None);
        if registry.create(&marker(number)).await {
            ledger.lock().confirm(number);
        }
        if let Some(version) = registry.desire(&twin, json!({ "n": number })).await {
            ledger.lock().twin_changed(version);
        }
    }
}

async fn follow(client: Client, partition: PartitionId, ledger: Arc<Mutex<Ledger>>) {
    let mut consumer = client.consumer(partition, ReadFrom::Earliest, ConsumerOptions::default());
    loop {
        if Reading::default().advance(&mut consumer, &ledger).await.is_err() {
            sleep(RETRY_DELAY).await;
        }
    }
}

/// The records that a reader received.
#[derive(Default)]
struct Reading {
    records: Vec<(u64, usize)>,
    /// The offsets of the hub's events, and of the gaps.
    others: Vec<Range<u64>>,
    has_gap: bool,
    next: u64,
}

impl Reading {
    /// Reads one batch, or passes one gap.
    async fn advance(&mut self, consumer: &mut Consumer, ledger: &Mutex<Ledger>) -> Result<(), ConsumeError> {
        match consumer.next().await {
            Ok(records) => {
                let mut ledger = ledger.lock();
                for record in records {
                    let number = ledger.read(consumer.partition().0, record.offset.0, &record.body);
                    self.next = record.offset.0 + 1;
                    match number {
                        Some(number) => self.records.push((record.offset.0, number)),
                        None => self.others.push(record.offset.0..self.next),
                    }
                }
            }
            Err(ConsumeError::OffsetGone { asked, start, .. }) => {
                consumer.seek(ReadFrom::Offset(start));
                self.others.push(asked.0..start.0);
                self.has_gap = true;
                self.next = start.0;
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }
}

/// Reads a whole partition from one node, and has the ledger check it. Returns whether the reader was told of a gap, or
/// `None` if the node has no replica.
///
/// # Errors
/// When the node doesn't become the leader, or doesn't deliver its records.
pub async fn check_records(
    context: &Path,
    node: NodeId,
    partition: PartitionId,
    ledger: &Mutex<Ledger>,
) -> Result<Option<bool>, String> {
    let due = ledger.lock().due_records(partition.0);
    let Some(client) = make_leader(context, node, partition).await? else { return Ok(None) };
    // A new leader may not know yet how much is committed, so the read ends at a record that is sent after this moment.
    let since = ledger.lock().next();
    let options = ConsumerOptions { unreachable_timeout: 4 * PROGRESS_TIMEOUT, ..ConsumerOptions::default() };
    let mut consumer = client.consumer(partition, ReadFrom::Earliest, options);
    let mut reading = Reading::default();
    let mut progressed = Instant::now();
    while reading.records.last().is_none_or(|(_, number)| *number < since) {
        let step = timeout(PROGRESS_TIMEOUT, reading.advance(&mut consumer, ledger)).await;
        match step.map_err(|_| format!("it delivers nothing from offset {} on", reading.next))? {
            Ok(()) => progressed = Instant::now(),
            Err(error) if progressed.elapsed() > PROGRESS_TIMEOUT => return Err(error.to_string()),
            Err(_) => sleep(RETRY_DELAY).await,
        }
        // Retention has overtaken the reader.
        if reading.has_gap && ledger.lock().retention.is_some() {
            reading = Reading::default();
            consumer.seek(ReadFrom::Earliest);
        }
    }
    ledger.lock().verify(partition.0, &due, &reading.records, &reading.others);
    Ok(Some(reading.has_gap))
}

/// Looks up all devices that must exist.
///
/// # Errors
/// When the hub doesn't answer.
pub async fn check_devices(doors: &Doors, ledger: &Mutex<Ledger>) -> Result<(), String> {
    let mut registry = Registry::new(doors)?;
    let due = ledger.lock().due_devices();
    for id in due.into_iter().map(marker) {
        let begun = Instant::now();
        let exists = loop {
            match registry.exists(&id).await {
                Some(exists) => break exists,
                None if begun.elapsed() > PROGRESS_TIMEOUT => {
                    return Err(format!("device {id} can't be read"));
                }
                None => sleep(RETRY_DELAY).await,
            }
        };
        if !exists {
            let mut ledger = ledger.lock();
            ledger.findings.lost += 1;
            ledger.describe(format!("device {id} is lost"));
        }
    }
    Ok(())
}
