//! Devices and services: twins, commands and permissions over HTTPS, all on one partition; telemetry and methods over
//! MQTT and AMQP, on another one. Clients of MQTT topics beside them (`topics`).
//!
//! Every operation is journalled; `fleetline-checker` checks that a twin is one linearizable object (P9), that a
//! command ends once and is delivered until then (P13), that nothing is accepted from a device that was disabled (P11)
//! or has reconnected (P12), and that a call reaches its device once at the most (P14). Each client goes to another
//! node when one doesn't answer; only telemetry without an answer is sent twice.

mod amqp;
mod commands;
mod connected;
pub mod fleet;
pub mod functions;
mod https_history;
mod long_lived;
mod quic;
mod registry;
pub mod relay;
mod rights;
mod telemetry;
mod tls;
mod topics;
mod twins;
pub mod workflows;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use fleetline_checker::Outcome;
use fleetline_cli::{Call, CliError, ContextArgs, Hub, HubArgs, Reply, Rest};
use fleetline_client::PartitionId;
use fleetline_local_cluster::LocalCluster;
use http::{Method, StatusCode};
use serde_json::{Value, json};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::load::{JOURNALLED, Shared, device_of};
use crate::random::Random;

pub use commands::drain;
pub use https_history::verify_https;
pub use long_lived::LongLived;
pub use quic::QuicCounts;
pub use registry::Registry;
pub use telemetry::Telemetry;
pub use topics::Topics;

/// The partition whose devices these are.
pub const DEVICES: PartitionId = PartitionId(1);
/// How long a request may take before another node is asked.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// Before what wasn't done is tried again.
const RETRY_DELAY: Duration = Duration::from_millis(40);
/// Operations over HTTPS in a campaign, about, and the clients that share them.
const ASKED_MAX: u32 = 200_000;
const ASKERS: u32 = 12;
/// Devices over MQTT, of which every third has TLS; devices over AMQP, which all have it; services that call the first.
const CONNECTED: usize = 20;
const AMQP: usize = 4;
const CALLERS: usize = 2;
/// Further MQTT devices, over QUIC with packet loss and changing addresses. Services call them too.
const QUIC: usize = 6;
/// Records that they send in a campaign, at the most, and the shortest time between two of one device.
const CONNECTED_MAX: u32 = 100_000;
const EVERY_MIN: Duration = Duration::from_millis(300);
/// Twins, and clients of each.
const TWINS: usize = 2;
const CLIENTS: u64 = 3;

/// Where the hub is.
#[derive(Clone, Debug)]
pub struct Doors {
    /// The folder with its policies and its authority.
    pub context: PathBuf,
    /// HTTPS of each node.
    pub nodes: Vec<SocketAddr>,
    /// MQTT of each node.
    pub mqtt: Vec<SocketAddr>,
    /// MQTT over TLS, and over QUIC on the same UDP port.
    pub mqtts: Vec<SocketAddr>,
    /// AMQP over TLS.
    pub amqps: Vec<SocketAddr>,
}

impl Doors {
    /// The addresses of the nodes that a cluster has now.
    pub fn of(cluster: &mut LocalCluster) -> Doors {
        let nodes: Vec<_> = (0..cluster.len()).map(|place| cluster.node(place).addresses()).collect();
        Doors {
            context: cluster.context(),
            nodes: nodes.iter().map(|node| node.https).collect(),
            mqtt: nodes.iter().map(|node| node.mqtt).collect(),
            mqtts: nodes.iter().map(|node| node.mqtts).collect(),
            amqps: nodes.iter().map(|node| node.amqps).collect(),
        }
    }
}

/// Between two operations of one client over HTTPS, in a campaign that `lasts` so long: its history has to fit into
/// memory.
pub fn pause(lasts: Duration) -> Duration {
    (lasts * ASKERS / ASKED_MAX).max(RETRY_DELAY)
}

/// A client that sends requests over one connection, to one node after the other.
struct Asker {
    hubs: Vec<Hub>,
    at: usize,
    rest: Option<Rest>,
}

/// The result of a request.
enum Answer {
    /// It was done.
    Done(Reply),
    /// It was refused, and not done.
    Refused(StatusCode),
    /// It may have been done.
    Unknown,
}

impl Answer {
    fn outcome(&self) -> Outcome {
        match self {
            Answer::Done(_) => Outcome::Ok,
            Answer::Refused(_) => Outcome::Failed,
            Answer::Unknown => Outcome::Unknown,
        }
    }
}

impl Asker {
    /// As the policy that may do everything, or by `login`, a connection string.
    fn new(doors: &Doors, login: Option<String>, first: usize) -> Result<Asker, String> {
        let context = ContextArgs { context: doors.context.clone() };
        let hub = |node: &SocketAddr| {
            let args = HubArgs {
                connection_string: login.clone(),
                https: Some(node.to_string()),
                ..HubArgs::default()
            };
            args.find(&context).map_err(|error| error.to_string())
        };
        Ok(Asker { hubs: doors.nodes.iter().map(hub).collect::<Result<_, _>>()?, at: first, rest: None })
    }

    /// Asks once. After trouble the next request goes to the next node.
    async fn ask(&mut self, call: Call) -> Answer {
        let hub = &self.hubs[self.at % self.hubs.len()];
        let rest = self.rest.get_or_insert_with(|| Rest::new(hub.clone()));
        let answer = match timeout(ANSWER_WITHIN, rest.answer(&call)).await {
            Ok(Ok((status, reply))) if status.is_success() => return Answer::Done(reply),
            // The hub says plainly when it doesn't know itself.
            Ok(Ok((StatusCode::GATEWAY_TIMEOUT | StatusCode::BAD_GATEWAY, _))) => Answer::Unknown,
            Ok(Ok((_, reply))) if contains(&reply.body, b"outcome unknown") => Answer::Unknown,
            Ok(Ok((status, _))) if status.is_client_error() => return Answer::Refused(status),
            Ok(Ok((status, _))) => Answer::Refused(status),
            Ok(Err(CliError::Unknown(_))) | Err(_) => Answer::Unknown,
            Ok(Err(_)) => Answer::Refused(StatusCode::SERVICE_UNAVAILABLE),
        };
        self.rest = None;
        self.at += 1;
        answer
    }

    /// Asks until it is done.
    async fn insist(&mut self, call: impl Fn() -> Call) -> Reply {
        loop {
            if let Answer::Done(reply) = self.ask(call()).await {
                return reply;
            }
            sleep(RETRY_DELAY).await;
        }
    }
}

fn contains(text: &[u8], part: &[u8]) -> bool {
    text.windows(part.len()).any(|window| window == part)
}

/// The key of all devices here: a change that names none would make new ones.
const KEY: &str = "YSBrZXkgb2YgdGhpcnR5LXR3byBieXRlcywgYXMgaXM=";

/// A device as the registry takes it.
fn identity(id: &str, status: &str) -> Value {
    let authentication = json!({ "type": "sas", "symmetricKey": { "primaryKey": KEY, "secondaryKey": KEY } });
    json!({ "deviceId": id, "status": status, "authentication": authentication })
}

/// Makes a device.
async fn create(asker: &mut Asker, id: &str) {
    loop {
        let call = Call::new(Method::PUT, &["devices", id]).json(&identity(id, "enabled"));
        match asker.ask(call).await {
            // An attempt whose answer was lost has made it.
            Answer::Done(_) | Answer::Refused(StatusCode::CONFLICT) => return,
            _ => sleep(RETRY_DELAY).await,
        }
    }
}

/// How a device logs in over MQTT or AMQP.
fn login(hub: &str, device: &str) -> Result<connected::Login, String> {
    Ok(connected::Login {
        user: format!("{hub}/{device}/?api-version=2021-04-12"),
        password: rights::token(hub, device)?,
        device: device.to_owned(),
    })
}

/// A new process, and the time before it asks for something.
fn begin(shared: &Shared) -> (u32, u64) {
    let mut journal = shared.journal.lock();
    (journal.process(), journal.now())
}

/// Starts all of these clients, for a campaign that `lasts` so long. They end with `shared.stop`.
///
/// # Errors
/// When the context of the cluster can't be read.
pub async fn start(
    shared: &Shared,
    doors: &Doors,
    lasts: Duration,
    quic: &Arc<QuicCounts>,
) -> Result<(Vec<JoinHandle<()>>, Topics), String> {
    let name = |name: &str| device_of(DEVICES, shared.client.metadata().partitions, name);
    let mut work = Vec::new();
    let mut service = Asker::new(doors, None, 0)?;
    for twin in 0..TWINS {
        let device = name(&format!("twin{twin}"));
        create(&mut service, &device).await;
        twins::begin(shared, &mut service, &device).await;
        for client in 0..CLIENTS {
            let asker = Asker::new(doors, None, client as usize)?;
            work.push(tokio::spawn(twins::change(shared.clone(), asker, device.clone(), client)));
        }
    }
    let device = name("commanded");
    create(&mut service, &device).await;
    work.push(tokio::spawn(commands::send(shared.clone(), Asker::new(doors, None, 0)?, device.clone())));
    work.push(tokio::spawn(commands::receive(shared.clone(), Asker::new(doors, None, 1)?, device)));
    let device = name("revoked");
    create(&mut service, &device).await;
    let login = rights::login(&service.hubs[0].name, &device)?;
    for client in 0..2 {
        let asker = Asker::new(doors, Some(login.clone()), client)?;
        work.push(tokio::spawn(rights::act(shared.clone(), asker, device.clone())));
    }
    work.push(tokio::spawn(rights::revoke(shared.clone(), Asker::new(doors, None, 2)?, device)));
    connect(shared, doors, &mut service, lasts, quic, &mut work).await?;
    let topics = topics::start(shared, &doors.mqtt, &mut service, lasts).await?;
    Ok((work, topics))
}

/// Ways to these ports through TLS.
async fn tunnels(hub: &Hub, nodes: &[SocketAddr]) -> Result<Vec<SocketAddr>, String> {
    let mut ways = Vec::new();
    for node in nodes {
        ways.push(tls::tunnel(hub, *node).await.map_err(|error| error.to_string())?);
    }
    Ok(ways)
}

/// Makes the devices that stay connected, and starts them and who calls them.
async fn connect(
    shared: &Shared,
    doors: &Doors,
    service: &mut Asker,
    lasts: Duration,
    counts: &Arc<QuicCounts>,
    work: &mut Vec<JoinHandle<()>>,
) -> Result<(), String> {
    const MQTT: usize = CONNECTED + QUIC;
    let all = MQTT + AMQP;
    let every = (lasts * all as u32 / CONNECTED_MAX).max(EVERY_MIN);
    let hub = service.hubs[0].name.clone();
    let mqtts = tunnels(&service.hubs[0], &doors.mqtts).await?;
    let amqps = tunnels(&service.hubs[0], &doors.amqps).await?;
    let mut quic = Vec::new();
    for node in &doors.mqtts {
        let tunnel = quic::tunnel(&service.hubs[0], *node, counts.clone()).await;
        quic.push(tunnel.map_err(|error| error.to_string())?);
    }
    let name =
        |number| device_of(JOURNALLED, shared.client.metadata().partitions, &format!("connected{number}"));
    let mut devices: Vec<String> = (0..all).map(name).collect();
    for (number, device) in devices.iter().enumerate() {
        create(service, device).await;
        let device = connected::Device::new(shared, login(&hub, device)?, every);
        let random = Random::new(number as u64);
        work.push(match number {
            MQTT.. => tokio::spawn(amqp::live(device, hub.clone(), amqps.clone(), random)),
            CONNECTED..MQTT => {
                let device = device.counted_in(counts.acked.clone());
                tokio::spawn(connected::live(device, quic.clone(), random))
            }
            _ if number % 3 == 0 => tokio::spawn(connected::live(device, mqtts.clone(), random)),
            _ => tokio::spawn(connected::live(device, doors.mqtt.clone(), random)),
        });
    }
    // Those over AMQP have no methods.
    devices.truncate(MQTT);
    for caller in 0..CALLERS {
        let asker = Asker::new(doors, None, caller)?;
        let numbers = (caller as u64..).step_by(CALLERS);
        let random = Random::new(caller as u64);
        work.push(tokio::spawn(connected::call(shared.clone(), asker, devices.clone(), numbers, random)));
    }
    Ok(())
}
