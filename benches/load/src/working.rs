//! The group `working`: quiet devices on three nodes, whose messages are used by more and more readers.
//!
//! Each run starts a system, and adds one step after another at one rate. A step keeps the readers of the earlier steps.
//! `readers` holds what all systems share, `hub` adds Fleetline's readers, and `cost` samples the CPU time and the disk.
//!
//! Invariant: a step has a result only if each of its readers has received each message of the measured phase.

mod browser;
mod cost;
mod function;
mod hub;
mod readers;
mod step;
mod twins;

use std::fmt::Write as _;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use self::cost::Cost;
use self::hub::Hub;
use self::readers::Readers;
use self::step::Step;
use crate::System::{Baseline, Fleetline, Nats};
use crate::goals::Goals;
use crate::growth::grown;
use crate::load::{Measured, Tally};
use crate::mqtt::brokers::{Brokers, Store, Transport, Wanted};
use crate::quiet::counts::Counts;
use crate::quiet::devices::Devices;
use crate::report::{Line, round};
use crate::{Arguments, Outcome, Report, System, disk, fleetline, mqtt, quiet, stamp};

const DEVICES: usize = 2000;
const NODES: usize = 3;
/// The unmeasured load after a reader was added.
const STEP_WARM_UP: Duration = Duration::from_secs(2);
/// The figures in the table of medians: their headings and their fields.
const COLUMNS: [(&str, &str); 6] = [
    ("cpu_us", "server_cpu_s_per_million"),
    ("written_kib", "written_kib_per_message"),
    ("p50_ms", "p50_ms"),
    ("p99_ms", "p99_ms"),
    ("browser_p50", "browser_p50_ms"),
    ("browser_p99", "browser_p99_ms"),
];

/// The steps that run on one start of a system.
struct Run {
    name: &'static str,
    /// Messages per second, of all devices together.
    per_s: u32,
    steps: &'static [Step],
    /// The nodes' `ack_delay` in milliseconds, unless they have the default.
    ack_delay_ms: Option<u32>,
}

const RUNS: [Run; 3] = [
    Run { name: "working-200", per_s: 200, steps: &Step::ALL, ack_delay_ms: None },
    Run { name: "working-1000", per_s: 1000, steps: &Step::ALL, ack_delay_ms: None },
    Run { name: "working-ack-delay", per_s: 1000, steps: &[Step::Ingest], ack_delay_ms: Some(20) },
];

impl Run {
    fn case(&self, step: Step) -> String {
        let name = if self.ack_delay_ms.is_some() { "ack-delay" } else { step.name() };
        format!("working-{name}-{}", self.per_s)
    }

    /// The steps that are measured for this system, of the cases that `wants` selects.
    fn measured(&self, system: System, wants: impl Fn(&str) -> bool) -> Vec<Step> {
        let has = |step: &Step| system != Nats || (*step <= Step::Group && self.ack_delay_ms.is_none());
        self.steps.iter().copied().filter(has).filter(|step| wants(&self.case(*step))).collect()
    }
}

/// Runs the cases that were asked for.
///
/// # Errors
/// When nobody reads the output.
pub async fn run(arguments: &Arguments, report: &mut Report) -> Outcome<()> {
    for run in &RUNS {
        let steps = |system| run.measured(system, |case| arguments.wants(case));
        let mut systems = vec![Fleetline, Baseline, Nats];
        systems.retain(|system| *system != Baseline || arguments.baseline.is_some());
        systems.retain(|system| !steps(*system).is_empty());
        for system in arguments.turns(run.name, &systems) {
            // After a failure, the readers are in an unknown state. So the later steps report the same error.
            let mut load = Load::start(system, run, arguments).await.map_err(|error| error.to_string());
            for step in steps(system) {
                let result = match &mut load {
                    Ok(load) => {
                        load.measure(step, arguments.duration()).await.map_err(|error| error.to_string())
                    }
                    Err(error) => Err(error.clone()),
                };
                let line =
                    |measured| Line::of(&run.case(step), system.name(), system.durability(NODES), measured);
                report.print(match result {
                    Ok((measured, details)) => line(Ok(measured)).with_details(details),
                    Err(error) => {
                        load = Err(error.clone());
                        line(Err(error.into()))
                    }
                })?;
            }
        }
    }
    eprint!("{}", medians(&report.goals));
    Ok(())
}

/// A table with a row for each case and system that has a result. It is empty if there is none.
fn medians(goals: &Goals) -> String {
    let mut table = String::new();
    for case in RUNS.iter().flat_map(|run| run.steps.iter().map(|step| run.case(*step))) {
        for system in [Fleetline, Baseline, Nats] {
            let values = COLUMNS.map(|(_, field)| goals.value(&case, system, field));
            if values.iter().any(Option::is_some) {
                let cells = values.map(|value| value.map_or("-".to_owned(), |value| format!("{value:.2}")));
                table += &row(&case, system.name(), &cells);
            }
        }
    }
    if !table.is_empty() {
        table.insert_str(0, &row("medians", "", &COLUMNS.map(|(heading, _)| heading.to_owned())));
    }
    table
}

fn row(case: &str, system: &str, cells: &[String]) -> String {
    let mut row = format!("{case:<26} {system:<10}");
    for cell in cells {
        // Writing to a string can't fail.
        let _ = write!(row, " {cell:>12}");
    }
    row + "\n"
}

/// A device's message of about 100 bytes. Its values differ from those of other devices, so that they don't just compress away.
fn reading(device: usize) -> String {
    let mut random = StdRng::seed_from_u64(device as u64);
    let reading = json!({
        "time": stamp::BLANK,
        "temp": f64::from(random.random_range(1500..2700)) / 100.0,
        "humidity": f64::from(random.random_range(300..700)) / 10.0,
        "battery": random.random_range(0..100),
        "rssi": random.random_range(-100..-40),
        "state": "ok",
    });
    reading.to_string()
}

/// A running system with its devices, and the readers of the steps so far.
struct Load {
    readers: Readers,
    devices: Devices,
    /// `None` for NATS.
    hub: Option<Hub>,
    brokers: Brokers,
    per_s: u32,
    /// The last step that was added.
    step: Step,
}

impl Load {
    async fn start(system: System, run: &Run, arguments: &Arguments) -> Outcome<Load> {
        let devices = grown(DEVICES);
        quiet::allow_connections(devices)?;
        let partitions = grown(quiet::PARTITIONS) as u32;
        let wanted = Wanted { nodes: NODES, transport: Transport::Plain, devices, partitions };
        let (brokers, hub) = if system == Nats {
            (Brokers::start(Nats, wanted).await?, None)
        } else {
            let baseline = arguments.baseline.clone().filter(|_| system == Baseline);
            let binary = baseline.map_or_else(fleetline::binary, Ok)?;
            let (brokers, hub) = Hub::start(&binary, wanted, run.ack_delay_ms).await?;
            (brokers, Some(hub))
        };
        let mut devices = Devices::connect(&brokers, devices, false, stamp::BLANK).await?;
        devices.set_telemetry(reading)?;
        // A device's first message costs more than its later messages.
        devices.send(grown(quiet::WARM_UP_PER_S as usize) as u32, quiet::WARM_UP).await?;
        Ok(Load { readers: Readers::default(), devices, hub, brokers, per_s: run.per_s, step: Step::Ingest })
    }

    /// Adds the missing steps up to this step.
    async fn advance(&mut self, to: Step) -> Outcome<()> {
        let from = std::mem::replace(&mut self.step, to);
        for step in Step::ALL.into_iter().filter(|step| from < *step && *step <= to) {
            match (&mut self.hub, &self.brokers.store, step) {
                (Some(hub), ..) => hub.add(step, self.per_s, &self.brokers, &mut self.readers).await?,
                (None, Store::Nats(context), Step::Group) => {
                    let consumer = mqtt::nats::durable_consumer(context).await?;
                    let inbox = self.readers.inbox(readers::GROUP)?;
                    self.readers.spawn(mqtt::nats::consume(consumer, move |body| inbox.receive(body)));
                }
                _ => return Err(format!("this system has no step {}", step.name()).into()),
            }
        }
        Ok(())
    }

    /// Sends for this long, and waits until all readers have all messages. Returns the latencies of the acknowledgements.
    async fn phase(&mut self, duration: Duration) -> Outcome<Tally> {
        self.readers.begin_phase(self.devices.last_stamp())?;
        let (acknowledged, _) = self.devices.send(self.per_s, duration).await?;
        self.readers.wait_for(acknowledged.done()).await?;
        Ok(acknowledged)
    }

    /// The figures of a step, with the further fields of its line.
    async fn measure(&mut self, step: Step, duration: Duration) -> Outcome<(Measured, Value)> {
        self.advance(step).await?;
        let disk_syncs_per_s = Some(disk::syncs_per_s(self.brokers.servers.root())?);
        self.phase(STEP_WARM_UP).await?;
        // Serving metrics takes CPU time, so they are read outside of the two samples of the cost.
        let counts_before = Counts::read(&self.brokers.servers)?;
        let before = Cost::read(&mut self.brokers.servers)?;
        let begun = Instant::now();
        let acknowledged = self.phase(duration).await?;
        let seconds = begun.elapsed().as_secs_f64();
        let messages = acknowledged.done() as f64;
        let cost = Cost::read(&mut self.brokers.servers)?.per_message(&before, messages);
        let mut details = Counts::read(&self.brokers.servers)?.per_message(&counts_before, messages);
        if let Some(bytes) = cost.written_bytes {
            details["written_kib_per_message"] = round(bytes / 1024.0).into();
        }
        if step >= Step::Function {
            details["worker_cpu_s_per_million"] = round(cost.worker_cpu_s * 1e6).into();
        }
        self.readers.add_figures(&mut details, seconds)?;
        self.brokers.check_kept(self.devices.sent() as u64).await?;
        if let Some(hub) = self.hub.as_mut().filter(|_| step >= Step::Alarm) {
            hub.check_alarm_rule(&self.brokers.servers).await?;
        }
        let measured = Measured {
            per_s: messages / seconds,
            p50_ms: acknowledged.millis(0.5),
            p99_ms: acknowledged.millis(0.99),
            cpu_s_per_million: cost.node_cpu_s * 1e6,
            rss_mib: self.brokers.servers.rss_mib()?,
            disk_syncs_per_s,
            ..Measured::default()
        };
        Ok((measured, details))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nats_has_only_ingest_and_a_consumer_with_default_options() {
        let cases = |system| -> Vec<String> {
            let of_run =
                |run: &'static Run| run.measured(system, |_| true).into_iter().map(|step| run.case(step));
            RUNS.iter().flat_map(of_run).collect()
        };
        let expected =
            ["working-ingest-200", "working-group-200", "working-ingest-1000", "working-group-1000"];
        assert_eq!(cases(Nats), expected);
        assert_eq!(cases(Baseline).len(), 15);
        assert_eq!(cases(Fleetline)[14], "working-ack-delay-1000");
        assert_eq!(RUNS[0].measured(Fleetline, |case| case.contains("function")), [Step::Function]);
    }

    #[test]
    fn readings_differ_and_raise_no_alarm() {
        assert_ne!(reading(0), reading(1));
        for text in (0..DEVICES).map(reading) {
            let fields: Value = serde_json::from_str(&text).unwrap();
            assert!(fields["temp"].as_f64().unwrap() < 80.0 && (90..110).contains(&text.len()), "{text}");
            assert!(stamp::find(text.as_bytes()).is_some(), "{text}");
        }
    }

    #[test]
    fn the_table_has_the_medians_of_each_system() {
        let mut goals = Goals::default();
        assert_eq!(medians(&goals), "");
        for (system, cpu, kib) in
            [(Fleetline, 9.0, 1.0), (Baseline, 7.0, 8.0), (Fleetline, 1.0, 5.0), (Fleetline, 2.0, 3.0)]
        {
            let measured =
                Measured { cpu_s_per_million: cpu, p50_ms: 1.0, p99_ms: 4.0, ..Measured::default() };
            let line = Line::of("working-route-200", system.name(), "quorum-fsync", Ok(measured));
            goals.add(&line.with_details(json!({ "written_kib_per_message": kib }))).unwrap();
        }
        let table = medians(&goals);
        let rows: Vec<String> =
            table.lines().skip(1).map(|row| row.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
        let expected = [
            "working-route-200 fleetline 2.00 3.00 1.00 4.00 - -",
            "working-route-200 baseline 7.00 8.00 1.00 4.00 - -",
        ];
        assert_eq!(rows, expected);
    }
}
