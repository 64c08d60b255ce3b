//! Devices that take turns to publish at QoS 1, with Poisson arrivals, and their optional subscriber.
//!
//! Invariants:
//! 1. Latency counts from the time at which a message was due, and no message waits for an acknowledgement.
//! 2. Every system gets the same arrival times.
//! 3. A phase ends when every message is acknowledged and delivered. Otherwise it fails after [`DRAIN`].
//! 4. Each message has a later [`stamp`] than the previous message.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::load::{DRAIN, Tally};
use crate::mqtt::brokers::Brokers;
use crate::mqtt::dial::{self, Stream};
use crate::mqtt::packet::{PUBACK_BYTES, Publish, read_pubacks};
use crate::mqtt::subscriber::{Answers, join};
use crate::{Outcome, stamp};

const CONNECTS_AT_A_TIME: usize = 32;

/// The state that the sender shares with the tasks that read.
struct Progress {
    /// For each device, the packet identifiers and due times of its unacknowledged messages.
    in_flight: Vec<VecDeque<(u16, Instant)>>,
    acknowledged: Tally,
    delivered: Tally,
}

pub struct Devices {
    writers: Vec<(WriteHalf<Box<dyn Stream>>, Publish)>,
    /// A task ends only with an error.
    readers: JoinSet<Outcome<()>>,
    progress: Arc<Mutex<Progress>>,
    has_subscriber: bool,
    sent: usize,
    last_stamp: u64,
}

impl Devices {
    /// Connects the devices to the nodes in turn. With a subscriber, the payload needs room for a [`stamp`].
    pub async fn connect(
        brokers: &Brokers,
        count: usize,
        has_subscriber: bool,
        payload: &str,
    ) -> Outcome<Devices> {
        let tls = brokers.tls()?;
        let tls = tls.as_ref();
        let open = move |number: usize| async move {
            let address = brokers.addresses[number % brokers.addresses.len()];
            dial::any(address, tls, &brokers.login.connect(number)?).await
        };
        let streams: Vec<Box<dyn Stream>> =
            futures::stream::iter(0..count).map(open).buffered(CONNECTS_AT_A_TIME).try_collect().await?;
        if !has_subscriber {
            return Devices::new(streams, dial::topic, payload);
        }
        let mut devices = Devices::new(streams, |number| format!("site/{number}/state"), payload)?;
        let mut stream = open(count).await?;
        join(&mut stream, "site/#", 1).await?;
        devices.readers.spawn(read_deliveries(stream, devices.progress.clone()));
        Ok(Devices { has_subscriber, ..devices })
    }

    /// Takes devices that have logged in. `topic` gives the topic for a device's number.
    pub fn new(streams: Vec<Box<dyn Stream>>, topic: fn(usize) -> String, payload: &str) -> Outcome<Devices> {
        let in_flight = vec![VecDeque::new(); streams.len()];
        let progress = Progress { in_flight, acknowledged: Tally::new()?, delivered: Tally::new()? };
        let progress = Arc::new(Mutex::new(progress));
        let (mut writers, mut readers) = (Vec::new(), JoinSet::new());
        for (number, stream) in streams.into_iter().enumerate() {
            let (reader, writer) = tokio::io::split(stream);
            writers.push((writer, Publish::with(&topic(number), 1, payload.as_bytes())?));
            readers.spawn(read_acknowledgements(reader, number, progress.clone()));
        }
        Ok(Devices { writers, readers, progress, has_subscriber: false, sent: 0, last_stamp: 0 })
    }

    /// Gives each device its own telemetry. `payload` gets the device's number.
    pub fn set_telemetry(&mut self, payload: fn(usize) -> String) -> Outcome<()> {
        for (number, (_, publish)) in self.writers.iter_mut().enumerate() {
            *publish = Publish::with(&dial::topic(number), 1, payload(number).as_bytes())?;
        }
        Ok(())
    }

    /// The stamp of the last message that was sent.
    pub fn last_stamp(&self) -> u64 {
        self.last_stamp
    }

    /// The messages of all phases.
    pub fn sent(&self) -> usize {
        self.sent
    }

    /// Runs one phase, and returns the latencies of its acknowledgements and of its deliveries.
    ///
    /// It blocks the calling thread between messages. Tokio's timer would send them in bursts, once a millisecond.
    pub async fn send(&mut self, per_s: u32, duration: Duration) -> Outcome<(Tally, Tally)> {
        let count = u64::from(per_s) * duration.as_secs();
        let mut due = Instant::now();
        for gap in gaps(per_s).take(count as usize) {
            due += gap;
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            let number = self.sent % self.writers.len();
            let id = (self.sent / self.writers.len() % usize::from(u16::MAX)) as u16 + 1;
            self.sent += 1;
            self.progress.lock().in_flight[number].push_back((id, due));
            let (writer, publish) = &mut self.writers[number];
            let mut packet = Vec::new();
            self.last_stamp = stamp::of(due).max(self.last_stamp + 1);
            publish.append_with(&mut packet, id, || self.last_stamp);
            writer.write_all(&packet).await?;
            writer.flush().await?;
        }
        while let Some(missing) = self.missing(count) {
            if let Some(ended) = self.readers.try_join_next() {
                ended?.map_err(|error| format!("a connection failed: {error}"))?;
            }
            if due.elapsed() > DRAIN {
                return Err(format!(
                    "{missing} of {count} messages at {per_s}/s are missing after {DRAIN:?}"
                )
                .into());
            }
            sleep(Duration::from_millis(1)).await;
        }
        let mut progress = self.progress.lock();
        let acknowledged = std::mem::replace(&mut progress.acknowledged, Tally::new()?);
        Ok((acknowledged, std::mem::replace(&mut progress.delivered, Tally::new()?)))
    }

    /// How many of the phase's messages still lack their acknowledgement or delivery, if any do.
    fn missing(&self, count: u64) -> Option<u64> {
        let progress = self.progress.lock();
        let delivered = if self.has_subscriber { progress.delivered.done() } else { count };
        let complete = progress.acknowledged.done().min(delivered);
        (complete < count).then(|| count - complete)
    }
}

/// The times between Poisson arrivals.
fn gaps(per_s: u32) -> impl Iterator<Item = Duration> {
    let mut random = StdRng::seed_from_u64(1);
    std::iter::repeat_with(move || {
        Duration::from_secs_f64((1.0 - random.random::<f64>()).ln().abs() / f64::from(per_s))
    })
}

async fn read_acknowledgements(
    mut reader: ReadHalf<Box<dyn Stream>>,
    number: usize,
    progress: Arc<Mutex<Progress>>,
) -> Outcome<()> {
    let mut packet = [0; PUBACK_BYTES];
    loop {
        reader.read_exact(&mut packet).await?;
        read_pubacks(&packet, |id| {
            let mut progress = progress.lock();
            let oldest = progress.in_flight[number].pop_front().filter(|(expected, _)| *expected == id);
            let (_, due) =
                oldest.ok_or_else(|| format!("PUBACK for {id}, which is not the oldest in flight"))?;
            progress.acknowledged.acknowledged(due.elapsed());
            Ok(())
        })?;
    }
}

async fn read_deliveries(mut stream: Box<dyn Stream>, progress: Arc<Mutex<Progress>>) -> Outcome<()> {
    let (mut scanner, mut answers) = (stamp::Scanner::default(), Answers::default());
    let mut buffer = vec![0; 64 << 10];
    loop {
        let read = stream.read(&mut buffer).await?;
        if read == 0 {
            return Err("the server disconnected the subscriber".into());
        }
        let now = stamp::now();
        scanner.scan(&buffer[..read], |due| progress.lock().delivered.received(now.saturating_sub(due), 1));
        stream.write_all(answers.to(&buffer[..read])).await?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Exponential gaps have the mean 1 / rate, and 63 % of them are shorter than the mean.
    #[test]
    fn arrivals_are_poisson() {
        let drawn: Vec<Duration> = gaps(1000).take(100_000).collect();
        let seconds = drawn.iter().sum::<Duration>().as_secs_f64();
        let short = drawn.iter().filter(|gap| **gap < Duration::from_millis(1)).count();
        assert!((98.0..102.0).contains(&seconds), "{seconds}");
        assert!((62_000..64_500).contains(&short), "{short}");
    }
}
