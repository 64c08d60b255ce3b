//! The cases `connected-devices` and `reconnect-storm`. They share one cluster, because connecting takes long.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use super::gateway::{self, Shared};
use super::messages::key;
use super::observed::Window;
use super::usage::Usage;
use super::{CONNECTED, NODES, STORM, disconnect, line, measured, probes};
use crate::amqp::connection::Access;
use crate::fleet::hub::{connect, import};
use crate::fleetline::{self, Cluster};
use crate::load::{DRAIN, Measured};
use crate::mqtt::dial;
use crate::report::{Line, round};
use crate::{Arguments, Outcome, Report};

/// The node that the storm kills.
const KILLED: usize = NODES - 1;
/// A case fails if no further device comes online for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// Registration prints its progress after this many devices.
const REGISTRATION_STEP: usize = 100_000;
/// The gateways that connect at the same time before the storm.
const CONNECTING_MAX: usize = 250;

pub async fn run(arguments: &Arguments, report: &mut Report) -> Outcome<()> {
    let devices = arguments.fleet.devices as usize;
    let fewest = NODES * usize::from(arguments.scale.gateway_devices);
    if devices < fewest {
        return Err(format!("--devices must be at least {fewest}, so that each node has a connection").into());
    }
    let mut run = Run::start(arguments, devices).await?;
    let empty = Usage::when_idle(&mut run.cluster.servers).await?;
    let registered = run.register(&empty, report).await?;
    let online = run.log_in(&registered, report).await?;
    report.print(run.send([&empty, &registered, &online], arguments.duration()).await?)?;
    if arguments.wants(STORM) {
        report.print(run.storm().await?)?;
        let probes = run.probe(arguments.duration()).await?;
        report.print(line("reconnect-storm-probes", Measured::default(), probes))?;
    }
    // The devices stay connected, so that the check doesn't depend on the last phase.
    run.shared.stopped.get_or_init(|| ());
    Usage::when_idle(&mut run.cluster.servers).await?;
    let stored = run.shared.ledger.check(&run.cluster.client, arguments.scale.partitions).await;
    report.print(line("connected-devices-stored", Measured::default(), run.figures_or_failure(stored)))?;
    report.print(run.disconnect().await?)?;
    run.failure.map_or(Ok(()), |failure| Err(failure.into()))
}

struct Run {
    gateways: JoinSet<()>,
    cluster: Cluster,
    shared: Arc<Shared>,
    devices: usize,
    /// The devices whose gateways have started.
    started: usize,
    /// The number of running nodes.
    nodes: usize,
    /// The highest anonymous memory of a node that was seen while devices connected.
    peak_mib: u64,
    last_progress: Instant,
    /// The first failed probe or check. It fails the command at the end, so that a long run still prints its other results.
    failure: Option<String>,
}

impl Run {
    async fn start(arguments: &Arguments, devices: usize) -> Outcome<Run> {
        let listeners = ["--https-listen", "--amqp-listen"];
        let mut cluster = fleetline::start(NODES, arguments.scale.partitions, &listeners).await?;
        let (owner, authority) = crate::mqtt::hub::owner(&mut cluster).await?;
        let mut nodes = Vec::new();
        for addresses in &cluster.listeners {
            let tls = Some(dial::trust(&authority)?);
            nodes.push(Access { address: addresses[1].parse()?, tls, host: owner.host.clone(), login: None });
        }
        let interval = Duration::from_secs(arguments.scale.message_interval);
        let shared = Arc::new(Shared {
            nodes,
            interval,
            devices,
            gateway_devices: arguments.scale.gateway_devices.into(),
            sending_from: Default::default(),
            stopped: Default::default(),
            observed: Default::default(),
            ledger: Default::default(),
        });
        Ok(Run {
            gateways: JoinSet::new(),
            cluster,
            shared,
            devices,
            started: 0,
            nodes: NODES,
            peak_mib: 0,
            last_progress: Instant::now(),
            failure: None,
        })
    }

    async fn register(&mut self, empty: &Usage, report: &mut Report) -> Outcome<Usage> {
        let begun = Instant::now();
        for first in (0..self.devices).step_by(REGISTRATION_STEP) {
            let end = self.devices.min(first + REGISTRATION_STEP);
            import(&self.cluster, first..end, identity).await?;
            eprintln!("  {end} devices are registered after {} s", begun.elapsed().as_secs());
        }
        let took = begun.elapsed();
        let registered = Usage::when_idle(&mut self.cluster.servers).await?;
        let details = json!({
            "took_s": round(took.as_secs_f64()),
            "empty_mib": empty.mib,
            "registered_mib": registered.mib,
            "per_device": registered.cost_since(empty, self.devices),
        });
        report.print(line("connected-devices-registered", self.rate(took), details))?;
        Ok(registered)
    }

    async fn log_in(&mut self, registered: &Usage, report: &mut Report) -> Outcome<Usage> {
        let mut took = self.connect_up_to(self.devices / 2).await?;
        let second_half = self.devices - self.started;
        let half = Usage::when_idle(&mut self.cluster.servers).await?;
        took += self.connect_up_to(self.devices).await?;
        let online = Usage::when_idle(&mut self.cluster.servers).await?;
        let details = json!({
            "took_s": round(took.as_secs_f64()),
            "online_mib": online.mib,
            "per_login": online.cost_since(registered, self.devices),
            "second_half_kib_per_device": online.cost_since(&half, second_half).kib,
            "refusals": self.take_refusals(),
        });
        report.print(line("connected-devices-logins", self.rate(took), details))?;
        Ok(online)
    }

    fn rate(&self, took: Duration) -> Measured {
        Measured { per_s: self.devices as f64 / took.as_secs_f64(), ..Measured::default() }
    }

    /// Starts the telemetry, and measures until each device has sent a message.
    async fn send(&mut self, [empty, registered, online]: [&Usage; 3], duration: Duration) -> Outcome<Line> {
        sleep_until(*self.shared.sending_from.get_or_init(|| Instant::now() + gateway::START_NOTICE)).await;
        self.open_window()?;
        let cpu_before = self.cluster.servers.cpu_seconds()?;
        let probes = self.probe(duration.max(self.shared.interval)).await?;
        let (measured, max_ms) = self.close_window(cpu_before).await?;
        let sending = Usage::now(&mut self.cluster.servers)?;
        let details = json!({
            "devices": self.devices,
            "connected_mib": sending.mib,
            "kib_per_device": sending.cost_since(registered, self.devices).kib,
            "total_kib_per_device": sending.cost_since(empty, self.devices).kib,
            "busy_cores": busy_cores(&measured),
            "per_message": sending.cost_since(online, self.shared.ledger.issued()),
            "max_ms": max_ms,
            "probes": probes,
            "refusals": self.take_refusals(),
        });
        Ok(line(CONNECTED, measured, details))
    }

    async fn storm(&mut self) -> Outcome<Line> {
        let moved = self.shared.observed.lock().online[KILLED];
        eprintln!("  killing node {KILLED}, which has {moved} devices");
        (self.nodes, self.peak_mib) = (KILLED, 0);
        let begun = Instant::now();
        // The window opens first, because a large process takes a while to end.
        self.open_window()?;
        self.cluster.servers.keep_first(self.nodes)?;
        let cpu_before = self.cluster.servers.cpu_seconds()?;
        self.wait_online(self.devices).await?;
        let back = begun.elapsed();
        let (measured, max_ms) = self.close_window(cpu_before).await?;
        let details = json!({
            "devices": moved,
            "back_s": round(back.as_secs_f64()),
            "peak_mib": self.peak_mib,
            "busy_cores": busy_cores(&measured),
            "max_ms": max_ms,
            "refusals": self.take_refusals(),
        });
        Ok(line(STORM, measured, details))
    }

    /// Drops all connections at once, without an AMQP close.
    async fn disconnect(&mut self) -> Outcome<Line> {
        let mut rest = connect(&self.cluster, 0)?;
        self.gateways.abort_all();
        let details = disconnect::measure(&mut self.cluster, &mut rest, self.devices).await?;
        if let Some(failure) = details["failed"].as_str() {
            self.failure.get_or_insert_with(|| failure.to_owned());
        }
        Ok(line("connected-devices-disconnect", Measured::default(), details))
    }

    /// Connects further gateways. Returns how long that took.
    async fn connect_up_to(&mut self, devices: usize) -> Outcome<Duration> {
        let begun = Instant::now();
        while self.started < devices {
            self.wait_online(self.started.saturating_sub((CONNECTING_MAX - 1) * self.shared.gateway_devices))
                .await?;
            let end = self.devices.min(self.started + self.shared.gateway_devices);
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
                if let Some(Window { tally, .. }) = &self.shared.observed.lock().window {
                    eprintln!(
                        "    {} messages so far, p50 {} ms, p99 {} ms",
                        tally.done(),
                        tally.millis(0.5),
                        tally.millis(0.99)
                    );
                }
            }
            if online > most {
                (most, since) = (online, Instant::now());
            } else if since.elapsed() > STALL_TIMEOUT {
                return Err(format!("only {online} of {} devices came online", self.started).into());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Probes devices for this long. Returns the figures, or the failure.
    async fn probe(&mut self, duration: Duration) -> Outcome<Value> {
        let end = Instant::now() + duration;
        let mut rest = connect(&self.cluster, 0)?;
        let probed = probes::run(&mut rest, self.devices, duration).await;
        sleep_until(end).await;
        let counted = probes::check_connected(&mut rest, self.devices).await;
        Ok(self.figures_or_failure(counted.and(probed)))
    }

    fn figures_or_failure(&mut self, outcome: Outcome<Value>) -> Value {
        outcome.unwrap_or_else(|error| {
            self.failure.get_or_insert_with(|| error.to_string());
            json!({ "failed": error.to_string() })
        })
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
        let acknowledged = measured(&window.tally, end - window.start, cpu_seconds, rss_mib);
        // A message without an acknowledgement must not improve the latency.
        if unacknowledged > 0 {
            window.tally.received(DRAIN.as_micros() as u64, unacknowledged);
        }
        let [p50_ms, p99_ms, max_ms] = [0.5, 0.99, 1.0].map(|quantile| window.tally.millis(quantile));
        Ok((Measured { p50_ms, p99_ms, ..acknowledged }, max_ms))
    }

    fn take_refusals(&self) -> BTreeMap<String, u64> {
        std::mem::take(&mut self.shared.observed.lock().refusals)
    }
}

/// A line of the import: an identity with its keys and an empty twin.
fn identity(number: usize) -> String {
    let (primary, secondary) = (key(number, "primary"), key(number, "secondary"));
    let keys = format!(r#"{{"symmetricKey":{{"primaryKey":"{primary}","secondaryKey":"{secondary}"}}}}"#);
    format!("{{\"id\":\"{}\",\"authentication\":{keys}}}\n", dial::device(number))
}

/// The cores that the nodes used on average.
fn busy_cores(measured: &Measured) -> f64 {
    round(measured.per_s * measured.cpu_s_per_million / 1e6)
}
