//! MQTT over QUIC beside MQTT over TLS 1.3: CPU time, memory, bytes per connect, and the pause after an address change.
//!
//! Each transport gets a new node in each round. So neither inherits the other's free memory, or pays for its timers.

mod client;

use std::time::Duration;

use futures::{StreamExt, TryStreamExt};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep, timeout};

use self::client::{Client, Protocol, source};
use crate::fleetline::partitions;
use crate::load::{DRAIN, Measured, Tally};
use crate::mqtt::brokers::{Brokers, Transport, Wanted};
use crate::mqtt::dial::{self, Stream};
use crate::mqtt::hold::{AT_A_TIME, IDLE_MIN, SETTLE_TIME, is_open};
use crate::mqtt::packet::{PUBACK_BYTES, Publish, read_pubacks};
use crate::quiet::devices::Devices;
use crate::report::{Line, round};
use crate::{Arguments, Outcome, Report, System, quiet, stamp};

/// The devices of `rare` and `memory`.
const MANY: usize = 2000;
/// The devices of `busy`.
const FEW: usize = 8;
/// The messages per second of all devices in `rare`.
const RARE_PER_S: u32 = 1000;
/// The same in `busy`.
const BUSY_PER_S: u32 = 5000;
const PAYLOAD_BYTES: usize = 100;
/// CPU time is noisy, so its cases have at least this many rounds.
const CPU_ROUNDS_MIN: u32 = 3;
/// A device whose handshake hasn't finished tries again after this time.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const CONNECT_ATTEMPTS: usize = 3;
const ROUND_TRIP: Duration = Duration::from_millis(50);
/// The time for what follows a handshake or an address change: session tickets, path validation and MTU probes.
const AFTERMATH: Duration = Duration::from_secs(1);
const ADDRESS_CHANGES: usize = 10;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Case {
    Rare,
    Busy,
    Memory,
    FullConnect,
    ResumedConnect,
    AddressChange,
}

const CASES: [(&str, Case); 6] = [
    ("rare", Case::Rare),
    ("busy", Case::Busy),
    ("memory", Case::Memory),
    ("full-connect", Case::FullConnect),
    ("resumed-connect", Case::ResumedConnect),
    ("address-change", Case::AddressChange),
];

/// The result of one transport in one round.
struct Found {
    /// The figure that `ratio` compares.
    compared: f64,
    measured: Measured,
    details: serde_json::Value,
}

/// Runs the cases that were asked for. Each prints the lines `NAME-tls` and `NAME-quic` in each round.
///
/// # Errors
/// When nobody reads the output.
pub async fn run(arguments: &Arguments, report: &mut Report) -> Outcome<()> {
    for (name, case) in CASES {
        let (tls_name, quic_name) = (format!("{name}-tls"), format!("{name}-quic"));
        if !arguments.wants(&tls_name) && !arguments.wants(&quic_name) {
            continue;
        }
        let rounds_min = if matches!(case, Case::Rare | Case::Busy) { CPU_ROUNDS_MIN } else { 1 };
        for _ in 0..arguments.rounds.max(rounds_min) {
            eprintln!("{name} …");
            let tls = measure(case, Protocol::Tls, arguments.duration()).await;
            let quic = measure(case, Protocol::Quic, arguments.duration()).await;
            let both = quic.as_ref().ok().zip(tls.as_ref().ok());
            let ratio = both.map(|(quic, tls)| quic.compared / tls.compared);
            report.print(line(&tls_name, tls))?;
            report.print(line(&quic_name, quic).with_ratio(ratio))?;
        }
    }
    Ok(())
}

fn line(name: &str, found: Outcome<Found>) -> Line {
    let line = |measured| Line::of(name, System::Fleetline.name(), "fsync", measured);
    match found {
        Ok(found) => line(Ok(found.measured)).with_details(found.details),
        Err(error) => line(Err(error)),
    }
}

async fn measure(case: Case, protocol: Protocol, duration: Duration) -> Outcome<Found> {
    let devices = match case {
        Case::Rare | Case::Memory => MANY,
        Case::Busy => FEW,
        Case::FullConnect | Case::ResumedConnect | Case::AddressChange => 1,
    };
    quiet::allow_connections(devices)?;
    let wanted = Wanted { nodes: 1, transport: Transport::Tls, devices, partitions: partitions() };
    let mut node = Brokers::start(System::Fleetline, wanted).await?;
    let client = Client::new(protocol, &node, devices)?;
    match case {
        Case::Rare => cpu(&mut node, &client, MANY, RARE_PER_S, duration).await,
        Case::Busy => cpu(&mut node, &client, FEW, BUSY_PER_S, duration).await,
        Case::Memory => memory(&mut node, &client).await,
        Case::FullConnect => connect_bytes(&node, &client, false).await,
        Case::ResumedConnect => connect_bytes(&node, &client, true).await,
        Case::AddressChange => address_change(&node, &client).await,
    }
}

async fn connect_all(node: &Brokers, client: &Client, count: usize) -> Outcome<Vec<Box<dyn Stream>>> {
    let connect = |number| async move {
        for _ in 0..CONNECT_ATTEMPTS {
            match timeout(CONNECT_TIMEOUT, client.connect(node.addresses[0], number)).await {
                Ok(connected) => return connected,
                Err(_) => eprintln!("device {number} got no CONNACK within {CONNECT_TIMEOUT:?}"),
            }
        }
        Err(format!("device {number} can't connect").into())
    };
    futures::stream::iter(0..count).map(connect).buffered(AT_A_TIME).try_collect().await
}

/// Both transports get the same rate, because the cost of a message falls with the size of the node's batches.
async fn cpu(
    node: &mut Brokers,
    client: &Client,
    count: usize,
    per_s: u32,
    duration: Duration,
) -> Outcome<Found> {
    let streams = connect_all(node, client, count).await?;
    let mut devices = Devices::new(streams, dial::topic, &stamp::text(PAYLOAD_BYTES))?;
    devices.send(per_s, quiet::WARM_UP).await?;
    let (measured, details) = quiet::measure_rate(&mut devices, &mut node.servers, per_s, duration).await?;
    node.check_kept(devices.sent() as u64).await?;
    Ok(Found { compared: measured.cpu_s_per_million, measured, details })
}

async fn memory(node: &mut Brokers, client: &Client) -> Outcome<Found> {
    sleep(SETTLE_TIME).await;
    let kib_before = node.servers.rss_kib()?;
    let mut streams = connect_all(node, client, MANY).await?;
    sleep(IDLE_MIN).await;
    let kib = node.servers.rss_kib()?;
    for stream in &mut streams {
        if !is_open(stream).await {
            return Err("an idle connection has ended".into());
        }
    }
    let each = kib.saturating_sub(kib_before) as f64 / MANY as f64;
    let details = json!({ "kib_per_connection": round(each), "connections": MANY });
    Ok(Found { compared: each, measured: Measured { rss_mib: kib / 1024, ..Measured::default() }, details })
}

async fn connect_bytes(node: &Brokers, client: &Client, resumes: bool) -> Outcome<Found> {
    if resumes {
        let _first = client.connect(node.addresses[0], 0).await?;
        sleep(AFTERMATH).await;
    }
    let relay = client.relay(node.addresses[0], Duration::ZERO).await?;
    let _stream = client.connect(relay.address(), 0).await?;
    sleep(AFTERMATH).await;
    let [to_node, from_node] = relay.take_bytes();
    client.check_one_full_handshake()?;
    let bytes = to_node + from_node;
    let details = json!({ "bytes": bytes, "bytes_to_node": to_node, "bytes_from_node": from_node });
    Ok(Found { compared: bytes as f64, measured: Measured::default(), details })
}

/// The time from an address change until the next message is acknowledged. The client notices the change at once.
async fn address_change(node: &Brokers, client: &Client) -> Outcome<Found> {
    let relay = client.relay(node.addresses[0], ROUND_TRIP).await?;
    let publish = Publish::new(&dial::topic(0), PAYLOAD_BYTES)?;
    let mut stream = client.connect(relay.address(), 0).await?;
    sleep(AFTERMATH).await;
    relay.take_bytes();
    let mut pauses = Tally::new()?;
    for change in 1..=ADDRESS_CHANGES {
        let begun = Instant::now();
        if let Some(quic) = client.quic(0) {
            relay.change_address(source(change)).await?;
            quic.rebind()?;
        } else {
            // The old connection stays open until the new one has taken over.
            stream = client.connect(relay.address(), 0).await?;
        }
        let mut packet = Vec::new();
        publish.append(&mut packet, 1, begun);
        stream.write_all(&packet).await?;
        stream.flush().await?;
        let mut puback = [0; PUBACK_BYTES];
        timeout(DRAIN, stream.read_exact(&mut puback)).await??;
        read_pubacks(&puback, |_| Ok(()))?;
        pauses.acknowledged(begun.elapsed());
        sleep(AFTERMATH).await;
    }
    client.check_one_full_handshake()?;
    let bytes = relay.take_bytes().iter().sum::<u64>() / ADDRESS_CHANGES as u64;
    let details = json!({ "round_trip_ms": ROUND_TRIP.as_millis() as u64, "bytes": bytes });
    let measured =
        Measured { p50_ms: pauses.millis(0.5), p99_ms: pauses.millis(0.99), ..Measured::default() };
    Ok(Found { compared: measured.p50_ms, measured, details })
}
