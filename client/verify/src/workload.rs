//! The clients of a run. They only record what they see, and retry after every error.
//!
//! Senders end at [`Event::Stopping`], and then find out where their data ends. Readers go on until their tasks are dropped.

mod devices;
mod group;
mod hub_state;
mod offsets;
mod producer;
mod readers;
mod twins;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use fleetline_checker::streaming::sequence_of;
use fleetline_client::model::ReadFrom;
use fleetline_client::rest::{Method, Request, RestError};
use fleetline_client::{
    Client, ErrorKind, Offset, PartitionId, ProducerOptions, ReceivedBatch, RecordCounter, partition_of_key,
};
use tokio::task::JoinSet;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at, sleep};

use crate::access::{Access, REQUEST_TIMEOUT, RETRY_DELAY};
use crate::error::VerifyError;
use crate::event::{DEVICES, Event, PARTITIONS, RECORDS_MAX, TWINS, TwinEvent, Workload};
use crate::journal::Journal;
use crate::mqtt::Connection;
use crate::name::{GROUP, RunName};
pub use hub_state::check_era;
use offsets::Offsets;
use twins::SeenTwin;

const MEMBERS: u32 = 3;
/// The rate up to which devices and twin clients send at their slowest.
const BASE_RATE: u32 = 100;
const BASE_INTERVAL: Duration = Duration::from_millis(500);
const INTERVAL_MIN: Duration = Duration::from_millis(10);

/// The state of the new objects before the workload.
pub struct Start {
    stream: Client,
    offsets: Vec<Offsets>,
    era: u32,
    /// The partitions of the device stream, each with its end and the run's devices in it.
    telemetry: BTreeMap<PartitionId, (Offset, Vec<u8>)>,
    twins: Vec<SeenTwin>,
}

/// What all clients share.
pub struct Context {
    pub journal: Journal,
    pub access: Arc<Access>,
    pub name: RunName,
    /// The key of all devices. `None` in a run without devices.
    pub device_key: Option<String>,
    /// Records per second, over all partitions.
    pub rate: u32,
    pub start: Start,
    pub started: Instant,
}

impl Start {
    /// Reads the state, and makes sure that a device can log in.
    pub async fn read(
        access: &Access,
        name: RunName,
        device_key: Option<&str>,
    ) -> Result<Start, VerifyError> {
        let client = &access.client;
        let stream = client.stream(&name.to_string()).await;
        let stream =
            stream.map_err(|error| VerifyError::setup("find the new stream with the context", error))?;
        let mut offsets = Vec::new();
        for partition in 0..PARTITIONS {
            // Only the unused offsets before its first record are not counted.
            let end = u64::MAX / 2;
            let count = RecordCounter::new(&stream.admin())
                .count(PartitionId(partition.into()), Offset(0)..Offset(end))
                .await;
            let count =
                count.map_err(|error| VerifyError::setup("find the start of the new stream", error))?;
            offsets.push(Offsets::new(end - count));
        }
        let mut start = Start {
            era: stream.metadata().era,
            stream,
            offsets,
            telemetry: BTreeMap::new(),
            twins: Vec::new(),
        };
        let Some(key) = device_key else { return Ok(start) };
        let (device, address) = (name.device(0), &access.mqtt[0]);
        let login =
            async { Connection::login(&access.rest, address, &device, key).await?.disconnect().await };
        devices::within_timeout(login)
            .await
            .map_err(|error| VerifyError::setup(format!("log in with MQTT at {address}"), error))?;
        for index in 0..DEVICES {
            let partition = partition_of_key(name.device(index).as_bytes(), client.partitions().len() as u32);
            let end = client.admin().resolve(partition, ReadFrom::Latest).await;
            let end = end.map_err(|error| VerifyError::setup("find the end of the device stream", error))?;
            start.telemetry.entry(partition).or_insert((end, Vec::new())).1.push(index);
        }
        for index in 0..TWINS {
            let twin = access.call(&Request::new(Method::GET, &["twins", &name.twin(index)])).await;
            let twin = twin
                .and_then(|twin| twin.json())
                .map_err(|error| VerifyError::setup("read a new twin", error))?;
            start.twins.push(SeenTwin::of(&twin));
        }
        Ok(start)
    }
}

/// Starts all clients.
pub fn spawn(context: &Arc<Context>) -> Result<JoinSet<()>, VerifyError> {
    let mut tasks = JoinSet::new();
    for partition in 0..PARTITIONS {
        let options = ProducerOptions { delivery_timeout: REQUEST_TIMEOUT, ..ProducerOptions::default() };
        let producer = context.start.stream.producer(options);
        let producer = producer.map_err(|error| VerifyError::setup("create a producer", error))?;
        tasks.spawn(producer::run(context.clone(), producer, partition));
        tasks.spawn(readers::read(context.clone(), partition));
        tasks.spawn(readers::reread(context.clone(), partition));
    }
    for member in 0..MEMBERS {
        tasks.spawn(group::run_member(context.clone(), member));
    }
    for (partition, (from, devices)) in context.start.telemetry.clone() {
        tasks.spawn(devices::run(context.clone(), partition, from, devices));
    }
    for (index, twin) in (0..).zip(&context.start.twins) {
        context.journal.record(Event::Twin(index, TwinEvent::Initial(twin.state)));
        tasks.spawn(twins::run(context.clone(), index, twin.clone()));
    }
    tasks.spawn(hub_state::watch(context.clone()));
    Ok(tasks)
}

impl Context {
    fn is_stopping(&self) -> bool {
        self.journal.view(|checks| checks.is_stopping())
    }

    /// Ticks at the same moments for all clients, so that their requests overlap. It doesn't catch up after an outage.
    fn ticks(&self, period: Duration) -> Interval {
        let mut ticks = interval_at(self.started, period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        ticks
    }

    /// The ticks of a device or of a twin's client.
    fn device_ticks(&self) -> Interval {
        self.ticks((BASE_INTERVAL * BASE_RATE / self.rate.max(BASE_RATE)).max(INTERVAL_MIN))
    }

    /// Records an error, and waits before the next attempt.
    async fn back_off(&self, workload: Workload, error: impl Display) {
        self.journal.record(Event::error(workload, error));
        sleep(RETRY_DELAY).await;
    }

    /// The end of a partition. A checkpoint is read for that, because it is linearizable and comes with the end.
    async fn end_of(&self, workload: Workload, stream: &Client, partition: PartitionId) -> Offset {
        loop {
            match stream.admin().checkpoint(partition, GROUP).await {
                Ok(checkpoint) => return checkpoint.high_watermark,
                Err(error) => self.back_off(workload, error.to_string()).await,
            }
        }
    }

    /// Records the loss of a device, if that is what the hub's error means. A proxy's 404 doesn't count.
    fn note_missing_device(&self, device: &str, error: &RestError) {
        if matches!(error, RestError::Response(response) if response.has_known_format)
            && error.kind() == ErrorKind::NotFound
        {
            self.journal.record(hub_state::vanished("device", device));
        }
    }
}

/// The sequence numbers in a batch of the run's stream, in pieces that fit an event, each with its first offset.
fn sequences(batch: &ReceivedBatch) -> Vec<(u64, Vec<Option<u64>>)> {
    let partition = batch.partition().index();
    let mut all: Vec<Option<u64>> =
        batch.records().map(|record| sequence_of(partition, &record.ok()?.body)).collect();
    // A malformed record hides the records after it.
    all.resize(batch.len(), None);
    (batch.first_offset().0..).step_by(RECORDS_MAX).zip(all.chunks(RECORDS_MAX).map(<[_]>::to_vec)).collect()
}
