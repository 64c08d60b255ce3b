//! `fleetline demo`: a node, recorded flights as its devices, an alarm rule, two function apps, a route, a workflow and the console.
//!
//! ```text
//! prepare: read the recording ─► start the node ─► create the enrollment group, the route, the alarm rule and the workflow
//! run:     replay (MQTT over TLS: each aircraft registers, and connects) ─► hub ─► functions ─► console, twins
//!          meanwhile: deploy the function apps, roll out firmware, and update the status line
//! end:     stop sending ─► wait for acknowledgements ─► save the position ─► shut the node down
//! ```
//!
//! The demo uses only public interfaces: the service API with a policy's token, MQTT with each device's key, and the native
//! client protocol. A second run continues with the same devices, twins, apps and position in the recording.

// `println!` and `eprintln!` panic on a closed pipe, which would stop a command halfway.
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod alarm_rule;
mod clock;
mod connector;
mod enrollment;
mod function_apps;
mod mqtt;
mod node;
mod ports;
mod recording;
mod replay;
mod retry;
mod rollout;
mod route;
mod statistics;
mod status_line;
mod terminal;
mod workflow;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use clap::Args;
use fleetline_cli::{CliError, ContextArgs, HubArgs, Rest, console_addresses, output, session_version};
use fleetline_client::{Client, ClientOptions};
use fleetline_telemetry::{LogFormat, Metrics, init_logs};
use fleetline_values::Unit;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::time::{Instant, interval, sleep};

use clock::{Clock, Moment};
use connector::HubAccess;
use recording::Recording;
use replay::{Counters, Replay, View};
use statistics::{AlarmCounter, Counts};
use terminal::{Line, Step, many, say, time_of_day};

/// How long the console link is valid. The console accepts at most a day.
const CONSOLE_LINK_LIFETIME: Duration = Duration::from_secs(12 * 3600);
/// How often the position in the recording is saved. A demo that is killed repeats at most this much.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);

/// The exit code of a process that was interrupted.
const EXIT_INTERRUPTED: i32 = 130;

/// Flags of `fleetline demo`.
#[derive(Args, Debug)]
#[command(
    after_help = "`make run` downloads and builds the demo's dependencies, and then starts it. Examples:
  fleetline demo --speed 10
  fleetline demo --data ./demo-data --seconds 60
  fleetline demo --app ./my-functions
      Runs your own function app on the flights, in addition to the two example apps.

While it runs, in another terminal:
  fleetline device list
  fleetline enroll registrations
  fleetline device twin 4b1619
  fleetline device monitor
  fleetline alarm list
  fleetline functions status
  fleetline route list
  fleetline device update 4b1619 --disable      Its connection ends at once."
)]
pub struct DemoArgs {
    /// The data directory. A second run continues with its data.
    #[arg(long, value_name = "DIR", default_value = "./fleetline-data")]
    data: PathBuf,
    /// Replay speed as a multiple of real time, from 0.1 to 600.
    #[arg(long, value_name = "N", default_value_t = 60.0, value_parser = speed)]
    speed: f64,
    /// Stop after this many seconds instead of at Ctrl-C.
    #[arg(long, value_name = "N", value_parser = |text: &str| Unit::Seconds.parse(text))]
    seconds: Option<u64>,
    /// Stop at the end of the recording instead of repeating it.
    #[arg(long)]
    once: bool,
    /// The recording, from examples/flights/fetch.py.
    #[arg(long, value_name = "FILE", default_value = "target/demo/flights.csv")]
    flights: PathBuf,
    /// Directory with the Python and Node workers, from `fleetline functions workers install`.
    #[arg(long, value_name = "DIR", default_value = "target/workers")]
    workers: PathBuf,
    /// An additional function app to deploy. Can be repeated.
    #[arg(long, value_name = "FOLDER")]
    app: Vec<PathBuf>,
    /// Address for HTTPS. Default: 127.0.0.1:8443 or the next free port.
    #[arg(long, value_name = "ADDR:PORT")]
    https: Option<SocketAddr>,
    /// Address for HTTP without TLS, for a local browser. Default: 127.0.0.1:8088 or the next free port.
    #[arg(long, value_name = "ADDR:PORT")]
    http: Option<SocketAddr>,
    /// Don't open a browser.
    #[arg(long)]
    no_browser: bool,
}

fn speed(text: &str) -> Result<f64, String> {
    let speed: f64 = text.parse().map_err(|_| "not a number".to_owned())?;
    (0.1..=600.0).contains(&speed).then_some(speed).ok_or_else(|| "use 0.1 to 600".to_owned())
}

pub(crate) fn failed(error: impl std::fmt::Display) -> CliError {
    CliError::Failed(error.to_string())
}

/// Runs the demo until Ctrl-C.
///
/// # Errors
/// When an input is missing, or the node fails.
pub async fn run(args: DemoArgs) -> Result<(), CliError> {
    init_logs("error,openraft=error", LogFormat::Text).map_err(failed)?;
    let metrics = Metrics::install().map_err(failed)?;
    say(&format!("fleetline demo: flights over Switzerland, at {} times real speed\n", args.speed));
    let recording = Arc::new(read_recording(&args)?);
    function_apps::check(&args.app)?;
    let stop = Stop::on_signals()?;
    let mut started = node::node(&args, metrics.clone()).await?;
    let outcome = with_node(&args, &recording, &metrics, &mut started, stop).await;
    say("  stopping the node");
    started.node.shutdown().await;
    if let Some(summary) = outcome? {
        say(&summary);
    }
    say(&format!("the data stays in {}; run the demo again to continue", args.data.display()));
    Ok(())
}

/// Whether the user has asked the demo to stop.
#[derive(Clone)]
struct Stop(watch::Receiver<bool>);

impl Stop {
    /// The first Ctrl-C or SIGTERM stops the demo gracefully. The second exits immediately, which loses no data.
    fn on_signals() -> Result<Stop, CliError> {
        let mut terminate = signal(SignalKind::terminate())?;
        let (asked, stop) = watch::channel(false);
        tokio::spawn(async move {
            for is_first in [true, false] {
                tokio::select! {
                    _ = tokio::signal::ctrl_c() => {}
                    _ = terminate.recv() => {}
                }
                if !is_first {
                    std::process::exit(EXIT_INTERRUPTED);
                }
                asked.send_replace(true);
            }
        });
        Ok(Stop(stop))
    }

    async fn asked(&mut self) {
        drop(self.0.wait_for(|asked| *asked).await);
    }
}

fn read_recording(args: &DemoArgs) -> Result<Recording, CliError> {
    let step = Step::begin("recording");
    let recording = Recording::read(&args.flights)?;
    let hours = (recording.end - recording.begin) as f64 / 3_600_000.0;
    step.done(&format!(
        "{} flights of {} aircraft in {hours:.0} hours, at most {} at once",
        recording.flights.len(),
        recording.devices().len(),
        recording.flights_at_once()
    ));
    Ok(recording)
}

/// Runs the demo on a started node. Returns the summary, or `None` if it was stopped before the replay began.
async fn with_node(
    args: &DemoArgs,
    recording: &Arc<Recording>,
    metrics: &Metrics,
    started: &mut node::Started,
    mut stop: Stop,
) -> Result<Option<String>, CliError> {
    let prepared = tokio::select! {
        prepared = prepare(args, recording, started) => Some(prepared?),
        () = stop.asked() => None,
    };
    match prepared {
        Some(hub) => {
            let flown = fly(args, recording, metrics, hub, stop);
            tokio::select! {
                summary = flown => summary.map(Some),
                error = started.node.wait() => Err(failed(error)),
            }
        }
        None => Ok(None),
    }
}

/// The ways to reach a hub whose devices are enrolled: as aircraft, as a consumer, and over the REST API.
struct Prepared {
    ground: HubAccess<connector::Tls>,
    client: Client,
    rest: Rest,
}

/// Enrolls the devices, creates the route, the alarm rule and the workflow, and opens the console.
async fn prepare(
    args: &DemoArgs,
    recording: &Recording,
    started: &node::Started,
) -> Result<Prepared, CliError> {
    let context = ContextArgs { context: args.data.join("client") };
    let at = |https: String| HubArgs { https: Some(https), ..HubArgs::default() };
    let mut rest = Rest::new(at(started.https.to_string()).find(&context)?);
    let step = Step::begin("devices");
    let devices = recording.devices();
    let client = ClientOptions::from_context(&context.context).map_err(failed)?;
    let client = Client::connect(client).await?;
    let (scope, keys) = enrollment::ensure(&mut rest, &devices).await?;
    step.done(&format!(
        "{} aircraft provision themselves before each flight, through the enrollment group {}",
        keys.len(),
        enrollment::GROUP
    ));
    let step = Step::begin("route");
    step.done(&if route::ensure(&mut rest).await? {
        format!(
            "positions with {} go to the stream {}; see Routes in the console",
            route::CONDITION,
            route::NAME
        )
    } else {
        "the routes of the last run continue; see Routes in the console".to_owned()
    });
    let step = Step::begin("alarms");
    step.done(&alarm_rule::ensure(&mut rest).await?);
    let step = Step::begin("workflow");
    step.done(&workflow::ensure(&mut rest).await?);
    let setting = session_version(&mut rest).await?;
    // Use the host name that is in the certificate.
    let addresses = console_addresses(
        &context,
        &at(format!(":{}", started.https.port())),
        CONSOLE_LINK_LIFETIME,
        setting,
    )?;
    introduce(args, &addresses, &context);
    let dial = connector::Tls::new(rest.hub(), started.mqtt);
    let ground = HubAccess { hub: rest.hub().name.clone(), scope, keys, dial };
    Ok(Prepared { ground, client, rest })
}

/// Prints the console's address, and opens a browser if there is a display.
fn introduce(args: &DemoArgs, addresses: &fleetline_cli::ConsoleAddresses, context: &ContextArgs) {
    // The printed commands must work from any directory.
    let folder = std::path::absolute(&context.context).unwrap_or_else(|_| context.context.clone());
    let first = addresses.plain.as_ref().unwrap_or(&addresses.https);
    say("\nthe live page, signed in:\n");
    say(&format!("  {first}\n"));
    if addresses.plain.is_some() {
        say(&format!("  over TLS: {}", addresses.https));
    }
    say(&format!(
        "  (browsers warn of its certificate until they trust {})",
        folder.join("hub-authority.pem").display()
    ));
    say(&format!(
        "  to use this hub in other commands: export FLEETLINE_CONTEXT={}\n",
        context.context.display()
    ));
    if !args.no_browser && std::env::var_os("DISPLAY").is_some_and(|display| !display.is_empty()) {
        let quiet = std::process::Stdio::null;
        // Without a browser, the printed address is enough.
        drop(
            std::process::Command::new("xdg-open")
                .arg(first)
                .stdin(quiet())
                .stdout(quiet())
                .stderr(quiet())
                .spawn(),
        );
    }
}

/// Replays until it is told to stop, and returns the summary.
async fn fly(
    args: &DemoArgs,
    recording: &Arc<Recording>,
    metrics: &Metrics,
    Prepared { ground, client, mut rest }: Prepared,
    mut stop: Stop,
) -> Result<String, CliError> {
    let begun = clock::load(&args.data);
    let clock = Clock::new(recording, args.speed, begun);
    if begun.is_some() {
        say(&format!(
            "continuing at {} of the recording; press Ctrl-C to stop\n",
            time_of_day(clock.now().place)
        ));
    } else {
        say("starting the recording; press Ctrl-C to stop\n");
    }
    say("the function apps are being deployed meanwhile\n");
    let counters = Arc::new(Counters::default());
    let seen = AlarmCounter::default();
    let first_round = clock.now().round;
    let replay = Replay::new(recording.clone(), Arc::new(ground), clock, args.speed, counters.clone());
    let view = replay.view();
    let started = Instant::now();
    let (end, mut ended) = watch::channel(false);
    let stopping = async { drop(ended.wait_for(|ended| *ended).await) };
    let line = Line::new();
    let rollouts = rollout::show(Rest::new(rest.hub().clone()), recording, &line);
    // The aircraft don't wait for the function apps, so the console has something to show from the start.
    let deploy = async {
        line.step_done("functions", &function_apps::deploy(&mut rest, &args.app).await?);
        Ok::<(), CliError>(())
    };
    let until = async {
        let mut outcome = Ok(());
        tokio::select! {
            Err(error) = deploy => outcome = Err(error),
            () = rollouts => {}
            () = stop.asked() => {}
            () = sleep(Duration::from_secs(args.seconds.unwrap_or(u64::from(u32::MAX)))) => {}
            () = end_of_round(view.clone(), first_round), if args.once => {}
            () = status_line::show(&line, view.clone(), &counters, &seen, metrics) => {}
            () = seen.follow(&client) => {}
            () = keep(view.clone(), args) => {}
        }
        end.send_replace(true);
        outcome
    };
    let (moment, outcome) = tokio::join!(replay.run(stopping), until);
    if let Err(error) = clock::save(&args.data, moment) {
        output::progress(format!("the position in the recording could not be saved: {error}"));
    }
    drop(line);
    outcome?;
    let counts = Counts::read(metrics);
    let sent = counters.acknowledged.load(Ordering::Relaxed);
    let alarms = seen.alarms.load(Ordering::Relaxed);
    Ok(format!(
        "\n{sent} messages in {} s, each acknowledged once it was on disk; {} of aircraft; {} of functions ({} failed); \
         {}",
        started.elapsed().as_secs(),
        many(counters.connects.load(Ordering::Relaxed), "connection"),
        many(counts.invocations, "call"),
        counts.failures,
        many(alarms, "alarm"),
    ))
}

/// Returns when the recording has ended.
async fn end_of_round(mut view: watch::Receiver<View>, round: u64) {
    drop(view.wait_for(|view| view.moment.round > round).await);
}

/// Saves the position periodically, in case the demo is killed.
async fn keep(view: watch::Receiver<View>, args: &DemoArgs) {
    let mut ticks = interval(SAVE_INTERVAL);
    ticks.tick().await;
    loop {
        ticks.tick().await;
        let moment: Moment = view.borrow().moment;
        if let Err(error) = clock::save(&args.data, moment) {
            tracing::warn!(%error, "the position in the recording could not be saved");
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser, Debug)]
    struct Tool {
        #[command(flatten)]
        args: DemoArgs,
    }

    #[test]
    fn speeds() {
        let of = |text: &str| Tool::try_parse_from(["demo", "--speed", text]).map(|tool| tool.args.speed);
        assert_eq!((of("1").unwrap(), of("0.5").unwrap()), (1.0, 0.5));
        for text in ["0", "-1", "601", "fast", "nan"] {
            assert!(of(text).is_err(), "{text}");
        }
    }
}
