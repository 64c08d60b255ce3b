//! Runs four loads on three nodes with 1, 2, 4, … runtime threads each, up to the machine's cores.
//!
//! Besides its rate, each line has the busy time per operation of a node's serial parts, and the rate at which each part would
//! always be busy. Those rates are estimates. Most parts work in batches, so an operation costs them less at a higher rate.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use fleetline_cli::{Call, Rest};
use http::Method;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::sync::Mutex;
use tokio_rustls::TlsConnector;

use crate::growth::grown;
use crate::load::{Measured, Phases, Tally, Target, Units};
use crate::mqtt::brokers::{Brokers, Store};
use crate::mqtt::dial::{self, Login};
use crate::mqtt::packet::DISCONNECT;
use crate::mqtt::{CONNECTIONS, Ingest, WINDOW};
use crate::process::Servers;
use crate::quiet::counts::{metrics_of_each, total_in};
use crate::quiet::devices::Devices;
use crate::quiet::{DEVICES, PARTITIONS, allow_connections};
use crate::report::{Line, round};
use crate::{Arguments, Outcome, Report, System, fleet, fleetline, mqtt};

const NODES: usize = 3;
const QUIET: &str = "quiet";
const TWINS: &str = "twins";
const STORM: &str = "storm";
/// The loads share a cluster. Ingest comes last, because it leaves background work.
const LOADS: [&str; 4] = [QUIET, TWINS, STORM, "ingest"];
const QUIET_PER_S: u32 = 1000;
const PAYLOAD_BYTES: usize = 100;
/// The twin updates or the logins in flight.
const IN_FLIGHT: usize = 128;
const WARM_UP: Duration = Duration::from_secs(1);

/// The serial parts: a name, the series of which the busiest counts, and how many such parts share a series. A lane has two
/// connections to each peer.
const PARTS: [(&str, &[&str], usize); 4] = [
    ("log_writer", &["fleetline_log_writer_busy_microseconds_total"], 1),
    ("log_keeper", &["fleetline_log_keeper_busy_microseconds_total"], 1),
    ("peer_connection", &LANES, 2 * (NODES - 1)),
    ("state_writes", &["fleetline_state_write_microseconds_total"], 1),
];
const LANES: [&str; 4] = [
    r#"fleetline_peer_busy_microseconds_total{lane="control"}"#,
    r#"fleetline_peer_busy_microseconds_total{lane="append-0"}"#,
    r#"fleetline_peer_busy_microseconds_total{lane="append-1"}"#,
    r#"fleetline_peer_busy_microseconds_total{lane="bulk"}"#,
];

/// Runs the cases that were asked for. They are called `cores-LOAD-tTHREADS`.
///
/// # Errors
/// When a cluster doesn't start, or nobody reads the output.
pub async fn run(arguments: &Arguments, report: &mut Report) -> Outcome<()> {
    for threads in thread_counts(std::thread::available_parallelism()?.get()) {
        let case = |load: &str| format!("cores-{load}-t{threads}");
        let loads: Vec<&str> = LOADS.into_iter().filter(|load| arguments.wants(&case(load))).collect();
        if loads.is_empty() {
            continue;
        }
        for system in arguments.turns("cores", &[System::Fleetline]) {
            let mut hub = Hub::start(threads).await?;
            for load in &loads {
                let line =
                    |measured| Line::of(&case(load), system.name(), system.durability(NODES), measured);
                report.print(match hub.run(load, arguments.duration()).await {
                    Ok((measured, details)) => line(Ok(measured)).with_details(details),
                    Err(error) => line(Err(error)),
                })?;
            }
        }
    }
    Ok(())
}

fn thread_counts(cores: usize) -> Vec<usize> {
    (0..).map(|power| 1_usize << power).take_while(|threads| *threads < cores).chain([cores]).collect()
}

/// A cluster with its devices.
struct Hub {
    brokers: Brokers,
    twins: Units<TwinUpdates>,
    storm: Units<Logins>,
}

impl Hub {
    async fn start(threads: usize) -> Outcome<Hub> {
        allow_connections(grown(DEVICES))?;
        let mut servers = Servers::new()?;
        servers.environment.push(("TOKIO_WORKER_THREADS", threads.to_string().into()));
        let (binary, partitions) = (fleetline::binary()?, grown(PARTITIONS) as u32);
        let listeners = ["--https-listen", "--mqtt-listen", "--mqtt-plain-listen"];
        let mut cluster =
            fleetline::start_binary(servers, &binary, NODES, partitions, &listeners, &[]).await?;
        let addresses_of = |listener: usize| -> Result<Vec<SocketAddr>, _> {
            cluster.listeners.iter().map(|node| node[listener].parse::<SocketAddr>()).collect()
        };
        let (https, secure, addresses) = (addresses_of(0)?, addresses_of(1)?, addresses_of(2)?);
        let (login, authority) = mqtt::hub::make_devices(&mut cluster, https[0], grown(DEVICES)).await?;
        let clients = (0..IN_FLIGHT).map(|turn| fleet::hub::connect(&cluster, turn).map(Mutex::new));
        let twins = TwinUpdates(Arc::new(clients.collect::<Outcome<Vec<_>>>()?));
        let storm = Logins { addresses: secure.into(), tls: dial::trust(&authority)?, login: login.clone() };
        let store = Store::Fleetline(cluster.client);
        let mut brokers = Brokers { servers: cluster.servers, addresses, login, authority_pem: None, store };
        let connect = brokers.login.connect(0)?;
        for address in brokers.addresses.clone() {
            brokers.wait_accepted(address, &connect).await?;
        }
        let twins = Units { target: twins, in_flight: IN_FLIGHT };
        Ok(Hub { brokers, twins, storm: Units { target: storm, in_flight: IN_FLIGHT } })
    }

    async fn run(&mut self, load: &str, duration: Duration) -> Outcome<(Measured, Value)> {
        let Hub { brokers, twins, storm } = self;
        match load {
            QUIET => {
                let mut devices =
                    Devices::connect(brokers, grown(DEVICES), false, &"x".repeat(PAYLOAD_BYTES)).await?;
                let send = async |time: Duration| {
                    devices.send(QUIET_PER_S, time).await.map(|(acknowledged, _)| acknowledged)
                };
                measure(&mut brokers.servers, duration, send).await
            }
            TWINS => measure(&mut brokers.servers, duration, async |time| twins.closed(time).await).await,
            STORM => measure(&mut brokers.servers, duration, async |time| storm.closed(time).await).await,
            _ => {
                let Brokers { addresses, login, servers, .. } = brokers;
                let mut ingest =
                    Ingest::connect(addresses, login, grown(CONNECTIONS), WINDOW, PAYLOAD_BYTES).await?;
                let result = measure(servers, duration, async |time| ingest.closed(time).await).await?;
                brokers.check_kept(ingest.acknowledged).await?;
                Ok(result)
            }
        }
    }
}

/// Changes a desired property of one device after the other, through all nodes.
#[derive(Clone)]
struct TwinUpdates(Arc<Vec<Mutex<Rest>>>);

impl Target for TwinUpdates {
    async fn send(&self, number: u64) -> Outcome<()> {
        let device = dial::device(number as usize % grown(DEVICES));
        let patch = json!({ "properties": { "desired": { "interval": number } } });
        let call = Call::new(Method::PATCH, &["twins", &device]).json(&patch);
        let mut rest = self.0[number as usize % self.0.len()].lock().await;
        rest.call(call).await?;
        Ok(())
    }
}

/// Connects one device after the other with a full TLS handshake, and disconnects it.
#[derive(Clone)]
struct Logins {
    addresses: Arc<[SocketAddr]>,
    tls: TlsConnector,
    login: Login,
}

impl Target for Logins {
    async fn send(&self, number: u64) -> Outcome<()> {
        let connect = self.login.connect(number as usize % grown(DEVICES))?;
        let mut stream =
            dial::any(self.addresses[number as usize % NODES], Some(&self.tls), &connect).await?;
        stream.write_all(&DISCONNECT).await?;
        // The server may close first.
        drop(stream.shutdown().await);
        Ok(())
    }
}

/// Runs a phase to warm up, and measures a second phase.
async fn measure(
    servers: &mut Servers,
    duration: Duration,
    mut phase: impl AsyncFnMut(Duration) -> Outcome<Tally>,
) -> Outcome<(Measured, Value)> {
    phase(WARM_UP).await?;
    let before = metrics_of_each(servers)?;
    let (cpu_before, begun) = (servers.cpu_seconds()?, Instant::now());
    let tally = phase(duration).await?;
    let (seconds, operations) = (begun.elapsed().as_secs_f64(), tally.done() as f64);
    let (errors, first_error) = tally.errors();
    if tally.done() == 0 {
        return Err(format!("nothing was acknowledged: {}", first_error.unwrap_or_default()).into());
    }
    let measured = Measured {
        per_s: operations / seconds,
        p50_ms: tally.millis(0.5),
        p99_ms: tally.millis(0.99),
        cpu_s_per_million: (servers.cpu_seconds()? - cpu_before) / operations * 1e6,
        rss_mib: servers.rss_mib()?,
        errors,
        ..Measured::default()
    };
    Ok((measured, serial_parts(&before, &metrics_of_each(servers)?, operations)))
}

/// The fields of each part, from the node on which it was busiest. A part without busy time is left out.
fn serial_parts(before: &[String], after: &[String], operations: f64) -> Value {
    let mut fields = json!({});
    for (part, all_series, sharing) in PARTS {
        let growth = before.iter().zip(after).flat_map(|(before, after)| {
            all_series.iter().map(move |series| total_in(after, series) - total_in(before, series))
        });
        let micros = growth.fold(0.0, f64::max) / sharing as f64 / operations;
        if micros > 0.0 {
            fields[format!("{part}_us_per_op")] = round(micros).into();
            fields[format!("{part}_limit_per_s")] = ((1e6 / micros) as u64).into();
        }
    }
    fields
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_double_up_to_the_cores() {
        assert_eq!([1, 2, 6].map(thread_counts), [vec![1], vec![1, 2], vec![1, 2, 4, 6]]);
    }

    #[test]
    fn the_busiest_node_and_lane_count() {
        let node = |writer: u32, control: u32, bulk: u32| {
            format!("{} {writer}\n{} {control}\n{} {bulk}\n", PARTS[0].1[0], LANES[0], LANES[3])
        };
        let before = [node(9000, 0, 0), node(0, 0, 0)];
        let after = [node(9100, 40, 160), node(200, 80, 0)];
        let expected = json!({
            "log_writer_us_per_op": 20.0, "log_writer_limit_per_s": 50_000,
            "peer_connection_us_per_op": 4.0, "peer_connection_limit_per_s": 250_000,
        });
        assert_eq!(serial_parts(&before, &after, 10.0), expected);
    }
}
