//! Measures how the hub serves a client of the stream while it records the disconnects of all devices.

use std::time::Duration;

use fleetline_cli::Rest;
use fleetline_client::model::ReadFrom;
use fleetline_client::{Client, ConsumerOptions, Producer, Record};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use super::probes;
use crate::Outcome;
use crate::fleetline::Cluster;
use crate::load::DRAIN;
use crate::report::round;

/// The phase fails if the hub records no further disconnect for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// A small credit, so that a read doesn't fetch all the events that follow its record.
const READ_CREDIT_BYTES: u64 = 64 << 10;

#[derive(Default)]
struct Figures {
    rounds: u64,
    append_max: Duration,
    read_max: Duration,
    peak_mib: u64,
    connected: u64,
    errors: u64,
    /// The first error.
    failed: Option<String>,
}

/// Runs until the hub counts no connected device. Returns the figures to print, in which `failed` is the first error or null.
pub async fn measure(cluster: &mut Cluster, rest: &mut Rest, devices: usize) -> Outcome<Value> {
    let producer = cluster.client.producer(Default::default())?;
    let mut figures = Figures { connected: devices as u64, ..Figures::default() };
    let begun = Instant::now();
    let (mut last_change, mut last_progress) = (begun, begun);
    while figures.connected > 0 {
        if last_change.elapsed() > STALL_TIMEOUT {
            figures.fail("the hub has stopped recording disconnects".to_owned());
            break;
        }
        sleep(POLL_INTERVAL).await;
        if let Err(error) = figures.append_and_read(&cluster.client, &producer).await {
            figures.fail(error.to_string());
        }
        match probes::count_connected(rest).await {
            Ok(count) if count < figures.connected => {
                figures.connected = count;
                last_change = Instant::now();
            }
            Ok(_) => {}
            Err(error) => figures.fail(format!("counting the connected devices failed: {error}")),
        }
        figures.peak_mib = cluster.servers.anonymous_mib()?.into_iter().fold(figures.peak_mib, u64::max);
        if last_progress.elapsed() >= PROGRESS_INTERVAL {
            last_progress = Instant::now();
            eprintln!("  disconnecting: {}", figures.details(begun.elapsed()));
        }
    }
    Ok(figures.details(begun.elapsed()))
}

impl Figures {
    /// Appends a record and reads it back. Each round has another key, so the rounds spread over the partitions.
    async fn append_and_read(&mut self, client: &Client, producer: &Producer) -> Outcome<()> {
        self.rounds += 1;
        let key = format!("probe-{}", self.rounds);
        let begun = Instant::now();
        let appended = producer.send_wait(Record::new(&key, key.as_bytes())).await;
        self.append_max = self.append_max.max(begun.elapsed());
        let position = appended.map_err(|error| format!("an append failed: {error}"))?;

        let options = ConsumerOptions { credit_bytes: READ_CREDIT_BYTES, ..ConsumerOptions::default() };
        let mut consumer = client.consumer(position.partition, ReadFrom::Offset(position.offset), options);
        let begun = Instant::now();
        let read = timeout(DRAIN, consumer.next_batch()).await;
        self.read_max = self.read_max.max(begun.elapsed());
        read.map_err(|_| format!("a read of {} timed out", position.partition))??;
        Ok(())
    }

    fn fail(&mut self, reason: String) {
        self.errors += 1;
        self.failed.get_or_insert(reason);
    }

    fn details(&self, took: Duration) -> Value {
        json!({
            "took_s": round(took.as_secs_f64()),
            "still_connected": self.connected,
            "rounds": self.rounds,
            "append_max_ms": round(self.append_max.as_secs_f64() * 1000.0),
            "read_max_ms": round(self.read_max.as_secs_f64() * 1000.0),
            "peak_mib": self.peak_mib,
            "failures": self.errors,
            "failed": self.failed,
        })
    }
}
