//! Starts the campaign's runs at a steady rate, by records and by requests.

use std::collections::BTreeMap;
use std::time::Duration;

use fleetline_cli::Call;
use fleetline_client::{Client, PartitionId, Producer, ProducerOptions, Record};
use futures::future::{join_all, try_join_all};
use futures::{StreamExt, TryStreamExt};
use http::{HeaderName, Method};
use serde_json::json;
use tokio::time::{Instant, sleep, sleep_until};

use super::definitions::TRIGGER;
use super::{APP, Options, Outcome, PARTITIONS, STALL_TIMEOUT};
use crate::devices::{Answer, Asker, Doors, RETRY_DELAY};
use crate::load::device_of;
use crate::timeline::Timeline;

/// A request starts one of this many runs.
const RUNS_PER_REQUEST: u64 = 10;
const REQUESTERS: u64 = 12;
/// A device's queue holds 50 commands, so a repeated command still fits.
const RUNS_PER_DEVICE: u64 = 40;
const RECORDS_IN_FLIGHT: usize = 20_000;
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);

pub(super) struct Load {
    runs: u64,
    rate: f64,
    producer: Producer,
    /// The query parameters of the request trigger's URL.
    signature: BTreeMap<String, String>,
}

/// A call of the request trigger's route `operation`.
pub(super) fn trigger_call(operation: &str) -> Call {
    Call::new(Method::POST, &["workflows", APP, "request", "triggers", TRIGGER, operation])
}

impl Load {
    pub(super) fn new(
        options: &Options,
        client: &Client,
        mut signature: BTreeMap<String, String>,
    ) -> Outcome<Load> {
        // Every call has its own version.
        signature.remove("api-version");
        let producer = client
            .producer(ProducerOptions { delivery_timeout: STALL_TIMEOUT, ..ProducerOptions::default() })?;
        Ok(Load { runs: options.runs, rate: options.rate, producer, signature })
    }

    /// The number and the device of each run that a record starts.
    fn records(&self) -> impl Iterator<Item = (u64, String)> {
        let devices = self.runs.div_ceil(RUNS_PER_DEVICE);
        let numbers = (0..self.runs).filter(|number| !number.is_multiple_of(RUNS_PER_REQUEST));
        numbers.map(move |number| (number, format!("d{}", number % devices)))
    }

    pub(super) fn records_by_device(&self) -> BTreeMap<String, u64> {
        let mut counts = BTreeMap::new();
        for (_, device) in self.records() {
            *counts.entry(device).or_default() += 1;
        }
        counts
    }

    async fn wait_until_due(&self, begun: Instant, number: u64) {
        sleep_until(begun + Duration::from_secs_f64(number as f64 / self.rate)).await;
    }

    async fn store(&self, device: &str, body: &str) -> Outcome<()> {
        for receipt in self.producer.send_many([Record::new(device, body)]).await? {
            receipt.await?;
        }
        Ok(())
    }

    /// Stores each record once, through an idempotent producer.
    pub(super) async fn send_records(&self) -> Outcome<()> {
        let begun = Instant::now();
        let sent = futures::stream::iter(self.records()).map(|(number, device)| async move {
            self.wait_until_due(begun, number).await;
            self.store(&device, &json!({ "n": number, "device": device }).to_string()).await
        });
        sent.buffer_unordered(RECORDS_IN_FLIGHT).try_collect().await
    }

    /// Has two nodes accept each request, so that every key is repeated.
    pub(super) async fn send_requests(&self, doors: &Doors) -> Outcome<()> {
        let begun = Instant::now();
        let requester = |index: u64| async move {
            let mut askers =
                [Asker::new(doors, None, index as usize)?, Asker::new(doors, None, index as usize + 1)?];
            for number in
                (index * RUNS_PER_REQUEST..self.runs).step_by((REQUESTERS * RUNS_PER_REQUEST) as usize)
            {
                self.wait_until_due(begun, number).await;
                try_join_all(askers.iter_mut().map(|asker| self.request(asker, number))).await?;
            }
            Outcome::Ok(())
        };
        try_join_all((0..REQUESTERS).map(requester)).await.map(drop)
    }

    async fn request(&self, asker: &mut Asker, number: u64) -> Outcome<()> {
        let begun = Instant::now();
        let mut last_refusal = None;
        while begun.elapsed() < STALL_TIMEOUT {
            let call = self
                .signature
                .iter()
                .fold(trigger_call("invoke"), |call, (name, value)| call.query(name, value));
            let call = call.header(HeaderName::from_static("idempotency-key"), &number.to_string())?;
            match asker.ask(call.json(&json!({ "n": number }))).await {
                Answer::Done(_) => return Ok(()),
                Answer::Refused(status) => last_refusal = Some(status),
                Answer::Unknown => {}
            }
            sleep(RETRY_DELAY).await;
        }
        Err(format!("request {number} was never accepted; its last refusal was {last_refusal:?}").into())
    }

    /// Sends records that start no run. They show the schedule of faults when each partition has recovered.
    pub(super) async fn send_heartbeats(&self, timeline: &Timeline, is_over: impl Fn() -> bool) {
        let is_over = &is_over;
        let beat = |partition| async move {
            let device = device_of(PartitionId(partition), PARTITIONS, "heartbeat");
            while !is_over() {
                let sent = Instant::now();
                match self.store(&device, "{}").await {
                    Ok(()) => timeline.acked(partition, 1, sent.elapsed()),
                    Err(error) => eprintln!("a heartbeat of partition {partition} has failed: {error}"),
                }
                sleep(HEARTBEAT_INTERVAL).await;
            }
        };
        join_all((0..PARTITIONS).map(beat)).await;
    }
}
