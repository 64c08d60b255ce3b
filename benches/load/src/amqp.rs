//! AMQP 1.0: Event Hubs consumers that read, and many devices on one connection that send, of Fleetline and RabbitMQ.
//!
//! `main` runs these cases. Both systems get the same frames from the same client; what differs is how their
//! servers are started, and the addresses of nodes.
//!
//! Not here: the phases of a measurement and their figures (`load`), and what is printed (`report`).

pub mod connection;
mod hub;
mod rabbitmq;
mod reader;
mod sender;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use self::connection::Access;
use self::reader::{Progress, Reader};
use self::sender::Sender;
use crate::growth::grown;
use crate::load::{DRAIN, Flight, Load, Measured, Phases, Tally, measure};
use crate::mqtt::link::Pace;
use crate::process::Servers;
use crate::report::Line;
use crate::{Arguments, Outcome, Report, System};

/// Devices that send on one connection.
const DEVICES: usize = 1_000;
/// Deliveries in flight on it at saturation: as many as the devices of the MQTT cases have together.
const WINDOW: usize = 1_600;
/// Partitions, or queues.
const PARTITIONS: usize = 8;
/// Bytes of a message's body.
const BYTES: usize = 100;
/// The common rate of the ingest cases, well below the maximum of RabbitMQ.
const COMMON_PER_S: u32 = 5_000;

/// Devices of this run; a connection has room for some 4,000.
fn devices() -> usize {
    grown(DEVICES).min(4_000)
}

/// The work of a case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Work {
    /// All devices send.
    Ingest,
    /// So many consumers read.
    Read(usize),
}

const CASES: [(&str, Work, bool); 6] = [
    ("ingest-x1000", Work::Ingest, false),
    ("ingest-x1000-tls", Work::Ingest, true),
    ("read-x1", Work::Read(1), false),
    ("read-x1-tls", Work::Read(1), true),
    ("read-x8", Work::Read(8), false),
    ("read-x8-tls", Work::Read(8), true),
];

/// A system that runs.
struct Broker {
    servers: Servers,
    access: Access,
    /// Where each device sends to.
    targets: Vec<String>,
    /// The sources of the consumers: partitions or queues.
    sources: Vec<String>,
}

/// Runs the cases that were asked for.
///
/// # Errors
/// When nobody reads the output.
pub async fn run(arguments: &Arguments, report: &mut Report) -> Outcome<()> {
    let load = arguments.compared_load(BYTES, Flight::Eager, COMMON_PER_S);
    for (name, work, tls) in CASES.into_iter().filter(|(name, ..)| arguments.wants(name)) {
        for system in arguments.turns(name, &[System::Fleetline, System::RabbitMq]) {
            let measured = case(system, work, tls, &load).await;
            report.print(Line::of(name, system.name(), "fsync", measured))?;
        }
    }
    Ok(())
}

async fn case(system: System, work: Work, tls: bool, load: &Load) -> Outcome<Measured> {
    let mut broker = match system {
        System::Fleetline => hub::start(tls).await?,
        System::RabbitMq => rabbitmq::start(tls).await?,
        other => return Err(format!("{} speaks no AMQP 1.0", other.name()).into()),
    };
    let mut devices = Devices(Sender::open(&broker.access, &broker.targets, BYTES).await?);
    match work {
        Work::Ingest => measure(load, 1, &mut devices, &mut broker.servers).await,
        Work::Read(consumers) => {
            let sent = devices.closed(load.duration).await?;
            drop(devices);
            read(&mut broker, consumers, sent.done()).await
        }
    }
}

/// All devices on one connection.
struct Devices(Sender);

impl Phases for Devices {
    async fn closed(&mut self, duration: Duration) -> Outcome<Tally> {
        self.0.run(Pace::Closed { window: grown(WINDOW), end: Instant::now() + duration }).await
    }

    async fn open(&mut self, per_s: f64, duration: Duration) -> Outcome<Tally> {
        self.0.run(Pace::shares(1, per_s, duration)(0)).await
    }
}

/// Reads all that there is; consumers share partitions evenly.
async fn read(broker: &mut Broker, consumers: usize, wanted: u64) -> Outcome<Measured> {
    let progress = Arc::new(Progress { wanted, received: AtomicU64::new(0), done: Notify::new() });
    let mut readers = Vec::new();
    for nodes in broker.sources.chunks(grown(PARTITIONS) / consumers) {
        readers.push(Reader::open(&broker.access, nodes).await?);
    }
    let cpu_before = broker.servers.cpu_seconds()?;
    let begun = Instant::now();
    let mut reading = JoinSet::new();
    for reader in readers {
        reading.spawn(reader.run(progress.clone()));
    }
    let mut before = 0;
    loop {
        tokio::select! {
            done = timeout(DRAIN, progress.done.notified()) => match done {
                Ok(()) => break,
                Err(_) => {
                    let now = progress.received.load(Ordering::Relaxed);
                    if now == before {
                        return Err(format!("{now} of {wanted} messages came, and then none").into());
                    }
                    before = now;
                }
            },
            Some(ended) = reading.join_next() => ended??,
        }
    }
    let seconds = begun.elapsed().as_secs_f64();
    let count = progress.received.load(Ordering::Relaxed) as f64;
    let cpu = broker.servers.cpu_seconds()? - cpu_before;
    Ok(Measured {
        per_s: count / seconds,
        cpu_s_per_million: cpu / (count / 1e6),
        rss_mib: broker.servers.rss_mib()?,
        ..Measured::default()
    })
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, VecDeque};

    use fleetline_amqp::performative::Role;
    use fleetline_amqp::sasl::SaslCode;
    use fleetline_amqp::{Accept, Engine, EngineOptions, Event, Limits, Outcome as Word, Send};
    use parking_lot::Mutex;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    type Queues = Arc<Mutex<BTreeMap<String, VecDeque<Vec<u8>>>>>;

    /// A server that keeps what it gets and gives it to whoever reads; with little credit for senders.
    async fn serve(mut io: TcpStream, queues: Queues) {
        let options = EngineOptions {
            container_id: "server".into(),
            mechanisms: vec!["PLAIN"],
            limits: Limits::default(),
        };
        let mut engine = Engine::new(options, 0);
        let mut kept = Vec::new();
        let mut nodes = BTreeMap::new();
        while io.read_buf(&mut kept).await.unwrap_or(0) > 0 {
            let mut input = &kept[..];
            while let Some(event) = engine.next(0, &mut input) {
                match event {
                    Event::Sasl(_) => {
                        engine.sasl_outcome(SaslCode::Ok);
                        engine.authenticated();
                    }
                    Event::Attach(link, attach) => {
                        let node = (attach.address().unwrap().to_owned(), attach.role);
                        nodes.insert(link, node);
                        let accept = Accept {
                            window: 5,
                            message_bytes_max: 1000,
                            settled: true,
                            second: false,
                            capabilities: &[],
                        };
                        assert!(engine.accept(link, &accept));
                    }
                    Event::Received(received) => {
                        let queue = nodes[&received.receipt.link].0.clone();
                        queues.lock().entry(queue).or_default().push_back(received.payload.to_vec());
                        engine.settle(received.receipt, &Word::Accepted);
                    }
                    _ => {}
                }
            }
            let rest = input.len();
            kept.drain(..kept.len() - rest);
            for (link, (queue, _)) in nodes.iter().filter(|(_, (_, role))| *role == Role::Receiver) {
                let mut queues = queues.lock();
                let queue = queues.entry(queue.clone()).or_default();
                while let Some(message) = queue.front() {
                    let send = Send { tag: b"t", format: 0, settled: true, parts: &[message] };
                    if engine.send(*link, &send).is_err() {
                        break;
                    }
                    queue.pop_front();
                }
            }
            let out = std::mem::take(engine.output());
            if io.write_all(&out).await.is_err() {
                return;
            }
        }
    }

    /// Devices send in both ways, and consumers read all of it, be it one or several.
    #[tokio::test]
    async fn what_was_sent_is_read() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let queues = Queues::default();
        let kept = queues.clone();
        tokio::spawn(async move {
            while let Ok((io, _)) = listener.accept().await {
                tokio::spawn(serve(io, kept.clone()));
            }
        });
        let login = Some(("user".to_owned(), "secret".to_owned()));
        let node = |number| format!("node-{}", number % PARTITIONS);
        let mut broker = Broker {
            servers: Servers::new().unwrap(),
            access: Access { address, tls: None, host: "host".to_owned(), login },
            targets: (0..20).map(node).collect(),
            sources: (0..PARTITIONS).map(node).collect(),
        };
        for consumers in [1, 8] {
            let sender = Sender::open(&broker.access, &broker.targets, 10).await.unwrap();
            let mut devices = Devices(sender);
            let eager = devices.closed(Duration::from_millis(20)).await.unwrap();
            let steady = devices.open(1000.0, Duration::from_millis(20)).await.unwrap();
            assert!(eager.done() > 0 && eager.errors().0 == 0);
            assert_eq!((steady.done(), steady.errors().0), (20, 0));
            let sent = eager.done() + steady.done();
            assert_eq!(queues.lock().values().map(VecDeque::len).sum::<usize>(), sent as usize);
            let read = read(&mut broker, consumers, sent).await.unwrap();
            assert!(read.per_s > 0.0);
            assert!(queues.lock().values().all(VecDeque::is_empty));
        }
    }
}
