//! `fleetline rollout …`: starts a rollout from its plan, shows its progress, and controls it.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use fleetline_updates::check_name;
use fleetline_updates::plan::{Percent, Plan};
use http::Method;
use serde_json::{Value, json};

use super::{cell, print_table};
use crate::hub::HubArgs;
use crate::output::Format;
use crate::rest::{Call, Rest};
use crate::user_files::{in_file, read_file};
use crate::{CliError, ContextArgs, json_input, preview};

/// The states of devices, in the order in which they are printed. A new state goes last.
const STATES: [&str; 11] = [
    "waiting",
    "offered",
    "started",
    "done",
    "succeeded",
    "failed",
    "silent",
    "unhealthy",
    "refused",
    "skipped",
    "cancelled",
];

/// Commands for rollouts.
#[derive(Args, Debug)]
pub struct RolloutArgs {
    #[command(flatten)]
    hub: HubArgs,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Shows how many devices a plan targets, and starts its rollout.
    #[command(after_help = r#"Example: fleetline rollout start plan.json
A plan:
  { "update": "thermostat 2.4.0", "target": "tags.model = 't7'", "within": "1h",
    "stages": [{"percent": 1, "wait": "manual"}, {"percent": 10, "wait": "1d"}, {"percent": 100}],
    "stop": {"failedPercent": 2, "minDevices": 20} }"#)]
    Start {
        /// The plan, as JSON.
        file: PathBuf,
        /// The rollout's name. Default: the update's name and version, joined by a hyphen.
        #[arg(long)]
        name: Option<String>,
        /// Don't ask, even if the target has more than 1,000 devices.
        #[arg(long)]
        yes: bool,
    },
    /// Lists rollouts, the newest first.
    List {
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Shows a rollout's stages, its progress, and up to 100 failed devices.
    Show {
        /// The rollout.
        name: String,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Opens the next stage.
    Advance {
        /// The rollout.
        name: String,
        /// Open it even if too few devices have a verdict, or too many have failed.
        #[arg(long)]
        force: bool,
    },
    /// Withdraws the update from devices that haven't started, until the rollout is resumed.
    Pause {
        /// The rollout.
        name: String,
    },
    /// Resumes a rollout that an operator or a restore has paused.
    Resume {
        /// The rollout.
        name: String,
    },
    /// Stops a rollout, and withdraws the update from devices that haven't started or are silent.
    Stop {
        /// The rollout.
        name: String,
    },
    /// Stops a rollout, and also tells the devices that have started to cancel their installation.
    Cancel {
        /// The rollout.
        name: String,
        /// Cancel only this device's installation, and don't stop the rollout.
        #[arg(long, value_name = "ID")]
        device: Option<String>,
    },
    /// Offers the update again to failed and cancelled devices. A stopped or paused rollout runs again.
    Retry {
        /// The rollout.
        name: String,
    },
    /// Removes a stopped rollout, its results, and its offers in twins.
    Remove {
        /// The rollout.
        name: String,
    },
}

pub(super) async fn run(context: &ContextArgs, args: RolloutArgs, format: Format) -> Result<(), CliError> {
    let mut rest = Rest::new(args.hub.find(context)?);
    let post = |name: &str, action| Call::new(Method::POST, &["hub", "rollouts", name, action]);
    let call = match args.command {
        Command::List { json } => return list(&mut rest, json).await,
        Command::Show { name, json } => return show(&mut rest, &name, json).await,
        Command::Start { file, name, yes } => start(&mut rest, &file, name, yes).await?,
        Command::Advance { name, force } => post(&name, "advance").query("force", &force.to_string()),
        Command::Pause { name } => post(&name, "pause"),
        Command::Resume { name } => post(&name, "resume"),
        Command::Stop { name } => post(&name, "stop"),
        Command::Cancel { name, device: None } => post(&name, "cancel"),
        Command::Cancel { name, device: Some(device) } => {
            Call::new(Method::POST, &["hub", "rollouts", &name, "devices", &device, "cancel"])
        }
        Command::Retry { name } => post(&name, "retry"),
        Command::Remove { name } => Call::new(Method::DELETE, &["hub", "rollouts", &name]),
    };
    let rollout = rest.call(call).await?.json()?;
    if !format.print_json(&rollout) {
        say!("{}: stage {}, {}", cell(&rollout["name"]), stage(&rollout), cell(&rollout["detail"]));
    }
    Ok(())
}

/// Reads the plan, shows the preview, and returns the request that starts the rollout.
async fn start(rest: &mut Rest, file: &Path, name: Option<String>, yes: bool) -> Result<Call, CliError> {
    let text = read_file(file)?;
    let plan =
        json_input::json(&text).and_then(|_| Plan::parse(&text)).map_err(|error| in_file(file, error))?;
    let name = name.unwrap_or_else(|| format!("{}-{}", plan.update.name, plan.update.version));
    check_name("rollout name", &name)
        .map_err(|error| CliError::Usage(format!("{error}\nhint: choose another name with --name")))?;
    if let Some(note) = partial_note(&plan) {
        progress!("{note}");
    }
    preview::confirm(rest, "devices", plan.target.filter().text(), yes).await?;
    Ok(Call::new(Method::PUT, &["hub", "rollouts", &name]).json(&json!(plan)))
}

/// A note for a plan that leaves out a part of its target, perhaps because its percentages were meant to add up.
fn partial_note(plan: &Plan) -> Option<String> {
    let last = plan.stages.last()?.percent;
    (last.basis_points() < Percent::ALL_BASIS_POINTS).then(|| {
        format!("note: only {last} of the target will get the update; each stage includes the earlier stages")
    })
}

async fn list(rest: &mut Rest, json: bool) -> Result<(), CliError> {
    let rollouts = rest.call(Call::new(Method::GET, &["hub", "rollouts"])).await?.json()?;
    if json {
        say!("{rollouts:#}");
        return Ok(());
    }
    let row = |rollout: &Value| {
        let update = cell(&rollout["plan"]["update"]);
        [cell(&rollout["name"]), update, cell(&rollout["status"]), stage(rollout), devices(rollout)]
    };
    let heads = ["NAME", "UPDATE", "STATUS", "STAGE", "DEVICES"];
    print_table(heads, rollouts.as_array().into_iter().flatten().map(row));
    Ok(())
}

async fn show(rest: &mut Rest, name: &str, json: bool) -> Result<(), CliError> {
    let rollout = rest.call(Call::new(Method::GET, &["hub", "rollouts", name])).await?.json()?;
    if json {
        say!("{rollout:#}");
        return Ok(());
    }
    let plan = &rollout["plan"];
    let percent = |stage: &Value| format!("{}%", stage["percent"]);
    let stages: Vec<String> = plan["stages"].as_array().into_iter().flatten().map(percent).collect();
    say!("update   {}", cell(&plan["update"]));
    say!("target   {}", cell(&plan["target"]));
    say!("status   {}", cell(&rollout["detail"]));
    say!("stage    {} ({})", stage(&rollout), stages.join(", "));
    say!("devices  {}", devices(&rollout));
    if let Some(failures) = rollout["failures"].as_array().filter(|failures| !failures.is_empty()) {
        say!("");
        let row = |failure: &Value| ["deviceId", "state", "error"].map(|field| cell(&failure[field]));
        print_table(["DEVICE", "STATE", "ERROR"], failures.iter().map(row));
    }
    Ok(())
}

fn stage(rollout: &Value) -> String {
    format!("{} of {}", rollout["stage"], rollout["plan"]["stages"].as_array().map_or(0, Vec::len))
}

/// The states that have devices, with their counts.
fn devices(rollout: &Value) -> String {
    let count = |state: &&str| {
        rollout["devices"][*state].as_u64().filter(|count| *count > 0).map(|count| format!("{count} {state}"))
    };
    let counts: Vec<String> = STATES.iter().filter_map(count).collect();
    let text = if counts.is_empty() { "none".to_owned() } else { counts.join(", ") };
    if rollout["isCountComplete"] == true { text } else { format!("{text} (some partitions don't answer)") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skipped_devices_follow_the_other_counts() {
        let rollout =
            json!({ "devices": { "skipped": 1, "failed": 2, "succeeded": 3 }, "isCountComplete": true });
        assert_eq!(devices(&rollout), "3 succeeded, 2 failed, 1 skipped");
    }

    #[test]
    fn a_plan_that_ends_below_100_percent_gets_a_note() {
        let note = |last: u32| {
            let plan =
                json!({ "update": "a 1", "target": "*", "stages": [{ "percent": 10 }, { "percent": last }] });
            partial_note(&Plan::parse(&plan.to_string()).unwrap())
        };
        assert!(note(50).unwrap().contains("only 50% of the target"));
        assert_eq!(note(100), None);
    }
}
