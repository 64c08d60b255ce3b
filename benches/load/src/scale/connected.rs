//! The cases `connected-devices` and `reconnect-storm`. They share one cluster, because connecting takes long.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::gateway::{self, Shared, home_of};
use super::observed::Window;
use super::{CONNECTED, NODES, STORM, line, measured, probes};
use crate::amqp::connection::Access;
use crate::fleet::hub::{connect, import};
use crate::fleet::twins::Twins;
use crate::fleetline::{self, Cluster};
use crate::load::{DRAIN, Measured};
use crate::mqtt::dial;
use crate::report::{Line, round};
use crate::{Arguments, Outcome, Report};

/// A case fails if no further device comes online for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// The time that nodes get to release temporary memory before it is measured.
const SETTLE_TIME: Duration = Duration::from_secs(3);

pub async fn run(arguments: &Arguments, report: &mut Report) -> Outcome<()> {
    let devices = arguments.fleet.devices as usize;
    if devices < NODES * gateway::DEVICES {
        return Err(format!(
            "--devices must be at least {}, so that each node has a connection",
            NODES * gateway::DEVICES
        )
        .into());
    }
    let mut run = Run::start(arguments, devices).await?;
    report.print(run.connected(arguments.duration()).await?)?;
    if arguments.wants(STORM) {
        report.print(run.storm(arguments.duration()).await?)?;
    }
    run.gateways.shutdown().await;
    let stored = run.shared.ledger.check(&run.cluster.client, arguments.scale.partitions).await?;
    report.print(line("connected-devices-stored", Measured::default(), stored))
}

struct Run {
    gateways: JoinSet<()>,
    cluster: Cluster,
    shared: Arc<Shared>,
    devices: usize,
    /// The devices whose gateways have started.
    started: usize,
    /// The number of running nodes. The storm kills the last node.
    nodes: usize,
    /// The highest anonymous memory of a node that was seen while devices connected.
    peak_mib: u64,
    last_progress: Instant,
}

impl Run {
    async fn start(arguments: &Arguments, devices: usize) -> Outcome<Run> {
        let listeners = ["--https-listen", "--amqp-listen"];
        let mut cluster = fleetline::start(NODES, arguments.scale.partitions, &listeners).await?;
        let (owner, authority) = crate::mqtt::hub::owner(&mut cluster).await?;
        eprintln!("  registering {devices} devices");
        let (twins, key) = (Twins { count: devices, bytes: 0 }, dial::key());
        import(&cluster, 0..devices, |number| twins.line(number, &key)).await?;
        let mut nodes = Vec::new();
        for addresses in &cluster.listeners {
            let tls = Some(dial::trust(&authority)?);
            nodes.push(Access { address: addresses[1].parse()?, tls, host: owner.host.clone(), login: None });
        }
        let interval = Duration::from_secs(arguments.scale.message_interval);
        let shared =
            Arc::new(Shared { nodes, interval, observed: Default::default(), ledger: Default::default() });
        Ok(Run {
            gateways: JoinSet::new(),
            cluster,
            shared,
            devices,
            started: 0,
            nodes: NODES,
            peak_mib: 0,
            last_progress: Instant::now(),
        })
    }

    async fn connected(&mut self, duration: Duration) -> Outcome<Line> {
        let registered_mib = self.settled_mib().await?;
        let mut connecting = self.connect_up_to(self.devices / 2).await?;
        let (second_half, half_mib) = (self.devices - self.started, self.settled_mib().await?);
        connecting += self.connect_up_to(self.devices).await?;
        let all_mib = self.settled_mib().await?;
        eprintln!("  all devices are online");

        self.open_window()?;
        let cpu_before = self.cluster.servers.cpu_seconds()?;
        let probes = self.probe(|_| true, duration.max(self.shared.interval)).await?;
        let (measured, max_ms) = self.close_window(cpu_before).await?;
        let sending_mib = self.cluster.servers.anonymous_mib()?;
        let details = json!({
            "devices": self.devices,
            "connect_s": round(connecting.as_secs_f64()),
            "registered_mib": registered_mib,
            "connected_mib": sending_mib,
            "kib_per_device": kib_per_device(&registered_mib, &sending_mib, self.devices),
            "second_half_kib_per_device": kib_per_device(&half_mib, &all_mib, second_half),
            "max_ms": max_ms,
            "probes": probes,
            "refusals": self.take_refusals(),
        });
        Ok(line(CONNECTED, measured, details))
    }

    async fn storm(&mut self, duration: Duration) -> Outcome<Line> {
        let killed = NODES - 1;
        let moved = self.shared.observed.lock().online[killed];
        eprintln!("  killing node {killed}, which has {moved} devices");
        (self.nodes, self.peak_mib) = (killed, 0);
        let begun = Instant::now();
        // The window opens first, because a large process takes a while to end.
        self.open_window()?;
        self.cluster.servers.keep_first(self.nodes)?;
        let cpu_before = self.cluster.servers.cpu_seconds()?;
        self.wait_online(self.devices).await?;
        let back = begun.elapsed();
        let (measured, max_ms) = self.close_window(cpu_before).await?;
        let probes = self.probe(|device| home_of(*device) == killed, duration).await?;
        let details = json!({
            "devices": moved,
            "back_s": round(back.as_secs_f64()),
            "peak_mib": self.peak_mib,
            "max_ms": max_ms,
            "probes": probes,
            "refusals": self.take_refusals(),
        });
        Ok(line(STORM, measured, details))
    }

    /// Connects further gateways, about one for each node at a time. Returns how long that took.
    async fn connect_up_to(&mut self, devices: usize) -> Outcome<Duration> {
        let begun = Instant::now();
        while self.started < devices {
            self.wait_online(self.started.saturating_sub((NODES - 1) * gateway::DEVICES)).await?;
            let end = self.devices.min(self.started + gateway::DEVICES);
            self.gateways.spawn(gateway::run(self.shared.clone(), self.started..end));
            self.started = end;
        }
        self.wait_online(self.started).await?;
        Ok(begun.elapsed())
    }

    /// Waits until this many devices are online on the running nodes.
    async fn wait_online(&mut self, wanted: usize) -> Outcome<()> {
        let (mut most, mut since) = (0, Instant::now());
        loop {
            self.gateways.try_join_next().transpose()?;
            let mib = self.cluster.servers.anonymous_mib()?;
            self.peak_mib = mib.iter().copied().fold(self.peak_mib, u64::max);
            let online: usize = self.shared.observed.lock().online[..self.nodes].iter().sum();
            if online >= wanted {
                return Ok(());
            }
            if self.last_progress.elapsed() >= PROGRESS_INTERVAL {
                self.last_progress = Instant::now();
                let refusals = json!(self.shared.observed.lock().refusals);
                eprintln!("  {online} devices are online, nodes use {mib:?} MiB, refusals: {refusals}");
            }
            if online > most {
                (most, since) = (online, Instant::now());
            } else if since.elapsed() > STALL_TIMEOUT {
                return Err(format!("only {online} of {} devices came online", self.started).into());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn settled_mib(&mut self) -> Outcome<Vec<u64>> {
        sleep(SETTLE_TIME).await;
        self.cluster.servers.anonymous_mib()
    }

    async fn probe(&self, is_wanted: impl Fn(&usize) -> bool, duration: Duration) -> Outcome<Value> {
        let mut rest = connect(&self.cluster, 0)?;
        let devices: Vec<usize> = (0..self.devices).filter(is_wanted).collect();
        let figures = probes::run(&mut rest, &devices, duration).await?;
        probes::check_connected(&mut rest, self.devices).await?;
        Ok(figures)
    }

    /// Starts to measure the messages of the devices that first connected to the running nodes.
    fn open_window(&self) -> Outcome<()> {
        self.shared.observed.lock().window = Some(Window::open(self.nodes)?);
        Ok(())
    }

    /// Waits for the window's last acknowledgements. Also returns the highest latency in milliseconds.
    async fn close_window(&mut self, cpu_before: f64) -> Outcome<(Measured, f64)> {
        let (observed, end) = (&self.shared.observed, Instant::now());
        observed.lock().window.as_mut().ok_or("no window is open")?.end = Some(end);
        let cpu_seconds = self.cluster.servers.cpu_seconds()? - cpu_before;
        let is_waiting = || observed.lock().window.as_ref().is_some_and(|window| window.unacknowledged() > 0);
        while is_waiting() && end.elapsed() < DRAIN {
            sleep(POLL_INTERVAL).await;
        }
        let mut window = observed.lock().window.take().ok_or("no window is open")?;
        let unacknowledged = window.unacknowledged();
        window.tally.unanswered(unacknowledged);
        let rss_mib = self.cluster.servers.rss_mib()?;
        Ok((measured(&window.tally, end - window.start, cpu_seconds, rss_mib), window.tally.millis(1.0)))
    }

    fn take_refusals(&self) -> BTreeMap<String, u64> {
        std::mem::take(&mut self.shared.observed.lock().refusals)
    }
}

/// The growth of all nodes together, divided by the devices that caused it.
fn kib_per_device(before_mib: &[u64], after_mib: &[u64], devices: usize) -> f64 {
    let kib = |mib: &[u64]| mib.iter().sum::<u64>() as f64 * 1024.0;
    round((kib(after_mib) - kib(before_mib)) / devices as f64)
}
