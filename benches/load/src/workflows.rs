//! The group `workflows`: the cost of a run (`chain`), of triggers and waiting runs (`records`), and the latency that
//! devices see (`devices`). Every measurement has a new hub.

mod chain;
mod devices;
mod hub;
mod peers;
mod records;

use clap::Args;

use crate::load::Measured;
use crate::report::Line;
use crate::{Arguments, Outcome, Report, System};

const CHAIN: &str = "chain-3-r1";
const SINGLE: &str = "chain-3-r3-1x1";
const COMMAND: &str = "record-to-command-r3";
const CONDITION: &str = "condition-false-r1";
const BESIDE: &str = "publish-beside-loop-r1";
const WAITING: &str = "waiting-runs-r3";

/// The sizes of this group's cases.
#[derive(Args)]
#[group(id = "workflows")]
pub struct Options {
    /// For `workflows`: the number of waiting runs.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u32).range(4..=10_000_000))]
    waiting_runs: u32,
    /// For `workflows`: the number of records whose trigger condition is false.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u32).range(1..))]
    records: u32,
    /// For `workflows`: the messages per second that devices publish beside a busy workflow.
    #[arg(long, default_value_t = 2000, value_parser = clap::value_parser!(u32).range(1..))]
    publish_rate: u32,
}

fn line(case: &str, nodes: usize, measured: Outcome<Measured>) -> Line {
    Line::of(case, System::Fleetline.name(), System::Fleetline.durability(nodes), measured)
}

/// The line of a case on three nodes whose median is compared with a baseline's median.
fn compared(case: &str, found: Outcome<(Measured, f64)>) -> Line {
    let ratio = found.as_ref().ok().map(|(measured, baseline_ms)| measured.p50_ms / baseline_ms);
    line(case, 3, found.map(|(measured, _)| measured)).with_ratio(ratio)
}

/// Runs the cases that were asked for.
///
/// # Errors
/// When nobody reads the output.
pub async fn run(arguments: &Arguments, report: &mut Report) -> Outcome<()> {
    let Options { waiting_runs, records, publish_rate } = arguments.workflows;
    let duration = arguments.duration();
    if arguments.wants(CHAIN) {
        for system in arguments.turns(CHAIN, &[System::Fleetline, System::Temporal, System::NodeRed]) {
            let measured = chain::concurrent(system, duration).await;
            report.print(Line::of(CHAIN, system.name(), system.durability(1), measured))?;
        }
    }
    let rounds = |case| arguments.turns(case, if arguments.wants(case) { &[System::Fleetline] } else { &[] });
    for _ in rounds(SINGLE) {
        report.print(compared(SINGLE, chain::one_at_a_time(duration).await))?;
    }
    for _ in rounds(COMMAND) {
        report.print(compared(COMMAND, devices::record_to_command(duration).await))?;
    }
    for _ in rounds(CONDITION) {
        report.print(line(CONDITION, 1, records::false_conditions(records).await))?;
    }
    for _ in rounds(BESIDE) {
        report.print(Line::fair(BESIDE, devices::beside_loop(publish_rate.into(), duration).await))?;
    }
    for _ in rounds(WAITING) {
        report.print(match records::waiting(waiting_runs).await {
            Ok((measured, waiting)) => line(WAITING, 3, Ok(measured)).with_waiting_runs(waiting),
            Err(error) => line(WAITING, 3, Err(error)),
        })?;
    }
    Ok(())
}
