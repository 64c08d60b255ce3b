//! The group `scale`: many connected devices and a reconnect storm (`connected`), and scaling out and in under load
//! (`resize`).
//!
//! A lost message, a device that can't connect or a failed probe fails the command. A missed goal is only reported.

mod backoff;
mod connected;
mod disconnect;
mod gateway;
mod ledger;
mod messages;
mod observed;
mod probes;
mod resize;
mod session;
mod usage;

use std::time::Duration;

use clap::Args;
use serde_json::Value;

use crate::load::{Measured, Tally};
use crate::report::Line;
use crate::{Arguments, Outcome, Report, System};

const CONNECTED: &str = "connected-devices";
const STORM: &str = "reconnect-storm";
const RESIZE: &str = "resize";
/// The size of the cluster at the start of each case.
const NODES: usize = 3;

/// The sizes of this group's cases, in addition to `--devices`.
#[derive(Args)]
#[group(id = "scale")]
#[command(next_help_heading = "Scale")]
pub struct Options {
    /// The seconds between two messages of a connected device.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=240))]
    message_interval: u64,
    /// The devices that share a connection. The Azure SDKs pool up to 995.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u16).range(1..=2000))]
    gateway_devices: u16,
    /// The messages per second while the cluster is resized.
    #[arg(long, default_value_t = 20_000, value_parser = clap::value_parser!(u32).range(100..))]
    message_rate: u32,
    /// The partitions of the hub.
    #[arg(long, default_value_t = 32, value_parser = clap::value_parser!(u32).range(9..=4096))]
    partitions: u32,
}

/// Runs the cases that were asked for.
///
/// # Errors
/// When a case fails, or nobody reads the output.
pub async fn run(arguments: &Arguments, report: &mut Report) -> Outcome<()> {
    if arguments.wants(CONNECTED) || arguments.wants(STORM) {
        for _ in arguments.turns(CONNECTED, &[System::Fleetline]) {
            connected::run(arguments, report).await?;
        }
    }
    if arguments.wants(RESIZE) {
        for _ in arguments.turns(RESIZE, &[System::Fleetline]) {
            resize::run(arguments, report).await?;
        }
    }
    Ok(())
}

/// The rate and the latency of a phase in which the nodes used this CPU time.
fn measured(tally: &Tally, took: Duration, cpu_seconds: f64, rss_mib: u64) -> Measured {
    Measured {
        per_s: tally.done() as f64 / took.as_secs_f64(),
        p50_ms: tally.millis(0.5),
        p99_ms: tally.millis(0.99),
        cpu_s_per_million: cpu_seconds / tally.done().max(1) as f64 * 1e6,
        rss_mib,
        errors: tally.errors().0,
        ..Measured::default()
    }
}

fn line(case: &str, measured: Measured, details: Value) -> Line {
    let system = System::Fleetline;
    Line::of(case, system.name(), system.durability(NODES), Ok(measured)).with_details(details)
}
