//! `fleetline mqtt rule …`: topic rules, which spread a tree with one prefix over the partitions.

use std::time::Duration;

use clap::{Args, Subcommand};
use fleetline_saved::escape;
use http::Method;

use crate::CliError;
use crate::output::Format;
use crate::rest::{Call, Rest};

/// The hub searches its log and asks all nodes before it answers.
const HUB_WAITS: Duration = Duration::from_secs(90);

/// Commands on topic rules.
#[derive(Subcommand, Debug)]
pub enum MqttRuleCommand {
    /// Lists the rules.
    List,
    /// Spreads the topics below a prefix over the partitions. The prefix must not be in use.
    #[command(after_help = "Example: fleetline mqtt rule set acme/plant1")]
    Set {
        /// The prefix.
        #[command(flatten)]
        target: RuleTarget,
        /// Topics that agree in this many levels share a partition and keep their order. Default: one more than the prefix has,
        /// and at least 3.
        #[arg(long, value_name = "NUMBER")]
        levels: Option<usize>,
    },
    /// Removes the rule of a prefix. The prefix must not be in use.
    #[command(after_help = "Example: fleetline mqtt rule delete acme/plant1")]
    Delete {
        /// The prefix.
        #[command(flatten)]
        target: RuleTarget,
    },
}

/// The prefix whose rule changes.
#[derive(Args, Debug)]
pub struct RuleTarget {
    /// Whole topic levels, without wildcards.
    prefix: String,
    /// Go ahead although the log still has messages below the prefix. A subscriber that hasn't received them yet may get newer
    /// messages first.
    #[arg(long)]
    ignore_stored: bool,
}

fn call(method: Method) -> Call {
    Call::new(method, &["hub", "mqtt", "rules"])
}

fn change(method: Method, target: &RuleTarget) -> Call {
    let call = call(method).query("prefix", &target.prefix).hub_waits(HUB_WAITS);
    if target.ignore_stored { call.query("ignoreStored", "true") } else { call }
}

/// Runs the command, and prints the rules as they are afterwards.
pub(super) async fn run(rest: &mut Rest, command: MqttRuleCommand, format: Format) -> Result<(), CliError> {
    let call = match command {
        MqttRuleCommand::List => call(Method::GET),
        MqttRuleCommand::Set { target, levels: None } => change(Method::PUT, &target),
        MqttRuleCommand::Set { target, levels: Some(levels) } => {
            change(Method::PUT, &target).query("levels", &levels.to_string())
        }
        MqttRuleCommand::Delete { target } => change(Method::DELETE, &target),
    };
    let rules = rest.call(call).await?.json()?;
    if format.print_json(&rules) {
        return Ok(());
    }
    let rules = rules.as_array().map(Vec::as_slice).unwrap_or_default();
    if rules.is_empty() {
        say!("no topic rules: the first two levels of a topic decide its partition");
    }
    for rule in rules {
        let prefix = escape::line(rule["prefix"].as_str().unwrap_or_default());
        say!("{prefix}: the first {} levels of a topic decide its partition", rule["levels"]);
    }
    Ok(())
}
