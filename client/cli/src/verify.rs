//! `fleetline verify`: turns the arguments and the context into a call of `client/verify`, and its verdict into an exit code.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use fleetline_saved::escape;
use fleetline_values::parse_duration;
use fleetline_verify::{Options, Outcome, Target, Verdict, VerifyError};
use tokio::sync::watch;

use crate::hub::{HubArgs, split_port};
use crate::rest::client_options;
use crate::signals::stop_requested;
use crate::{CliError, ContextArgs};

/// The port of MQTT over TLS, unless the context has another port.
const MQTT_PORT: u16 = 8883;

/// The arguments of `fleetline verify`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  fleetline verify --duration 30m
  fleetline verify --no-devices --json
  fleetline verify check results/history.jsonl")]
pub struct VerifyArgs {
    #[command(subcommand)]
    command: Option<Command>,
    /// How long the workload runs, such as 90s or 8h. Ctrl-C or SIGTERM ends it earlier, with a verdict.
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = parse_duration)]
    duration: Duration,
    /// How long the final reads may take. If the hub is still unavailable after that, the verdict is unknown.
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = parse_duration)]
    final_timeout: Duration,
    /// Records per second in the run's stream, from 10 to 50000. Above 100, devices and twin clients get faster too.
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(10..=50_000))]
    rate: u32,
    /// Create no devices, so that nothing reaches the hub's routes. Telemetry and twins are then not checked.
    #[arg(long)]
    no_devices: bool,
    /// The directory for the history, the JSON summary and the HTML report. Default: a new directory with the run's name.
    #[arg(long, value_name = "DIR")]
    results: Option<PathBuf>,
    /// The HTTPS addresses of all nodes, separated by commas. Default: the hub's address, and its port on each node.
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = address, conflicts_with = "https")]
    https_nodes: Vec<String>,
    /// The addresses for MQTT over TLS, separated by commas. Default: the HTTPS hosts, with the port in `hub.json` or 8883.
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = address)]
    mqtt: Vec<String>,
    /// Print the verdict and the figures as JSON.
    #[arg(long, global = true)]
    json: bool,
    #[command(flatten)]
    hub: HubArgs,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Checks the saved history of a run again. It needs no hub.
    #[command(after_help = "Example:
  fleetline verify check results/history.jsonl --report report.html")]
    Check {
        /// The file `history.jsonl`, or its directory.
        history: PathBuf,
        /// Also write the HTML report to this file.
        #[arg(long, value_name = "FILE")]
        report: Option<PathBuf>,
    },
}

fn address(text: &str) -> Result<String, String> {
    match split_port(text.trim()) {
        Ok((host, Some(port))) if !host.is_empty() => Ok(format!("{host}:{port}")),
        _ => Err("write it like node1:8883".to_owned()),
    }
}

impl From<VerifyError> for CliError {
    fn from(error: VerifyError) -> CliError {
        CliError::Failed(error.to_string())
    }
}

impl VerifyArgs {
    /// Runs the command, and returns the exit code of its verdict.
    ///
    /// # Errors
    /// Why there is no verdict.
    pub async fn run(self, context: &ContextArgs) -> Result<u8, CliError> {
        let outcome = match &self.command {
            Some(Command::Check { history, report }) => {
                let outcome = fleetline_verify::check_history(history)?;
                if let Some(path) = report {
                    let failed =
                        |error| CliError::Failed(format!("{} can't be written: {error}", path.display()));
                    std::fs::write(path, outcome.html()).map_err(failed)?;
                }
                outcome
            }
            None => self.run_workload(context).await?,
        };
        say!("{}", if self.json { format!("{:#}", outcome.json()) } else { outcome.to_string() });
        Ok(match outcome.verdict() {
            Verdict::Valid => 0,
            Verdict::Unknown => 3,
            Verdict::Invalid => 4,
        })
    }

    async fn run_workload(&self, context: &ContextArgs) -> Result<Outcome, CliError> {
        let target = self.target(context).await?;
        let options = Options {
            duration: self.duration,
            final_timeout: self.final_timeout,
            rate: self.rate,
            devices: !self.no_devices,
            directory: self.results.clone(),
        };
        let (counter, stops) = watch::channel(0);
        let mut stop = stop_requested()?;
        tokio::spawn(async move {
            loop {
                stop.await;
                let Ok(next) = stop_requested() else { return };
                stop = next;
                counter.send_modify(|count| *count += 1);
            }
        });
        Ok(fleetline_verify::run(target, &options, stops, &|line| progress!("{}", escape::text(line)))
            .await?)
    }

    async fn target(&self, context: &ContextArgs) -> Result<Target, CliError> {
        let client = context.connect().await?;
        let hub = self.hub.find(context)?;
        let mut rest = client_options(&hub);
        if !self.https_nodes.is_empty() {
            rest.addresses = self.https_nodes.clone();
        } else if hub.context.is_some() && self.hub.https.is_none() {
            for node in &client.metadata().nodes {
                rest.addresses.push(format!("{}:{}", split_port(&node.client_address)?.0, hub.port));
            }
        }
        let mut mqtt = self.mqtt.clone();
        if mqtt.is_empty() {
            let port = self.hub.mqtt_port(&context.context).unwrap_or(MQTT_PORT);
            for address in &rest.addresses {
                mqtt.push(format!("{}:{port}", split_port(address)?.0));
            }
        }
        rest.addresses = distinct(rest.addresses);
        Ok(Target { client, rest, mqtt: distinct(mqtt) })
    }
}

fn distinct(mut addresses: Vec<String>) -> Vec<String> {
    addresses.sort_unstable();
    addresses.dedup();
    addresses
}
