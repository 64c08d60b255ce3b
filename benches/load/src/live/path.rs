//! From a device to a browser: MQTT at QoS 1, the stream, a function or a bridge, a WebSocket client.
//!
//! An open loop at [`WANTED_PER_S`]; when not everything arrives nearly at once, at half of that, and so on.
//! Each message has the time at which its device should have sent it.

use std::time::Duration;

use serde_json::json;
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::apps::{self, Job, Kind};
use super::clients::Clients;
use super::hub::{HUB, Hub, TARGET};
use crate::growth::grown;
use crate::load::{Measured, Tally};
use crate::mqtt::dial::{self, Login};
use crate::mqtt::hub::make_devices;
use crate::mqtt::link::{Link, Pace, run_all};
use crate::mqtt::packet::Publish;
use crate::{Outcome, stamp};

/// Devices that send.
const DEVICES: usize = 100;
/// Messages a second that are tried first.
const WANTED_PER_S: f64 = 10_000.0;
/// A rate that is lower says nothing any more.
const LEAST_PER_S: f64 = 100.0;
/// Bytes of a payload.
const BYTES: usize = 100;
/// Records that the function gets at a time, when so many wait: a batch costs a sync of the disk.
const BATCH_MAX: usize = 1_000;
/// A rate holds when all but one of a hundred messages are there so soon: behind it lies a queue that grows.
const HOLDS_MS: f64 = 1_000.0;
/// Silence after which nothing of what was sent before comes any more.
const DRAIN_SILENCE: Duration = Duration::from_secs(2);
/// How long the path is used before it is measured.
const WARM_UP: Duration = Duration::from_secs(2);

/// The component that forwards messages from the stream to the SignalR hub.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum By {
    /// A function that is a component.
    Function,
    /// The node itself, by configuration.
    Bridge,
}

/// Measures the path.
///
/// # Errors
/// When nothing arrives at any rate.
pub async fn measure(by: By, duration: Duration) -> Outcome<Measured> {
    let mut hub = Hub::start().await?;
    match by {
        By::Function => {
            let folder = hub.cluster.servers.root().join("app");
            apps::write(&folder, Kind::Wasm, Job::Forward, BATCH_MAX)?;
            hub.deploy("forward", &folder).await?;
        }
        By::Bridge => {
            let bridge = json!([{ "source": "records", "hub": HUB, "target": TARGET }]);
            hub.set_realtime("bridges", bridge).await?;
        }
    }
    let mut clients = Clients::open(hub.http, &hub.opening().into(), 1).await?;
    let (login, _) = make_devices(&mut hub.cluster, hub.https, grown(DEVICES)).await?;
    let mut links = links(&hub, &login).await?;
    wait_through(&mut links, &mut clients).await?;
    let mut per_s = WANTED_PER_S;
    while per_s >= LEAST_PER_S {
        match hold(&mut hub, &mut links, &mut clients, per_s, duration).await {
            Ok(measured) => return Ok(measured),
            Err(error) => eprintln!("  {per_s} messages/s don't hold: {error}"),
        }
        hub.cluster.servers.check()?;
        // The hub drops a client that falls behind, as it has to.
        clients = Clients::open(hub.http, &hub.opening().into(), 1).await?;
        rest(&mut clients).await?;
        per_s /= 2.0;
    }
    Err("no rate holds".into())
}

/// Sends at that rate for a while; an error when the path doesn't keep up.
async fn hold(
    hub: &mut Hub,
    links: &mut Vec<Link<TcpStream>>,
    clients: &mut Clients,
    per_s: f64,
    duration: Duration,
) -> Outcome<Measured> {
    phase(links, clients, per_s, WARM_UP).await?;
    let cpu_before = hub.cluster.servers.cpu_seconds()?;
    let tally = phase(links, clients, per_s, duration).await?;
    let cpu = hub.cluster.servers.cpu_seconds()? - cpu_before;
    let missing = tally.errors().0;
    let p99_ms = tally.millis(0.99);
    if missing > 0 || p99_ms > HOLDS_MS {
        return Err(format!("{missing} missing, p99 {p99_ms} ms").into());
    }
    Ok(Measured {
        per_s,
        p50_ms: tally.millis(0.5),
        p99_ms,
        cpu_s_per_million: cpu / (tally.done() as f64 / 1e6),
        rss_mib: hub.cluster.servers.rss_mib()?,
        ..Measured::default()
    })
}

/// Waits until nothing comes any more, and forgets what came.
async fn rest(clients: &mut Clients) -> Outcome<()> {
    loop {
        let received = clients.received();
        clients.wait(received + 1, Instant::now() + DRAIN_SILENCE).await?;
        if clients.received() == received {
            clients.finish(received, 0).await?;
            return Ok(());
        }
    }
}

async fn links(hub: &Hub, login: &Login) -> Outcome<Vec<Link<TcpStream>>> {
    // The body is the arguments of a call.
    let payload = format!("[\"{}\"]", stamp::text(BYTES - 4));
    let mut links = Vec::new();
    for number in 0..grown(DEVICES) {
        let stream = dial::tcp(hub.mqtt, &login.connect(number)?).await?;
        links.push(Link::new(stream, Publish::with(&dial::topic(number), 1, payload.as_bytes())?));
    }
    Ok(links)
}

/// Sends one message after the other until one arrives: bridges and functions begin at the stream's end, or have to
/// be started first.
async fn wait_through(links: &mut Vec<Link<TcpStream>>, clients: &mut Clients) -> Outcome<()> {
    for _ in 0..60 {
        let end = Instant::now() + Duration::from_millis(500);
        run_all(links, |_| Pace::Closed { window: 1, end: Instant::now() + Duration::from_millis(1) })
            .await?;
        clients.wait(1, end).await?;
        if clients.received() > 0 {
            return rest(clients).await;
        }
    }
    Err("no message of a device came through in half a minute".into())
}

/// Sends at that rate and waits until all has arrived.
async fn phase(
    links: &mut Vec<Link<TcpStream>>,
    clients: &mut Clients,
    per_s: f64,
    duration: Duration,
) -> Outcome<Tally> {
    let before = clients.received();
    let sent = run_all(links, Pace::shares(grown(DEVICES), per_s, duration)).await?;
    if let (1.., Some(error)) = sent.errors() {
        return Err(format!("devices were not acknowledged: {error}").into());
    }
    clients.finish(before, sent.done()).await
}
