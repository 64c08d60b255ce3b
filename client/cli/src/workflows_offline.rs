//! `fleetline workflows check`, `eval` and `run`. They need no hub, and never open a connection.

mod files;
mod steps;

use std::path::PathBuf;
use std::time::{SystemTime, UNIX_EPOCH};

use clap::{Args, Subcommand};
use fleetline_expression::{FixedContext, Template, Value, time};
use fleetline_saved::escape;
use fleetline_workflow::mock::{self, Mocks};
use fleetline_workflow::project::{self, Problem};
use fleetline_workflow::{Bindings, Checked, Status, Workflow};
use serde_json::json;

pub(crate) use self::files::{AppFiles, read_input};
use self::files::{GivenValues, read_json};
pub(crate) use self::steps::{error_text, steps_text};
use crate::CliError;
use crate::table::{cell, facts, items};

#[derive(Subcommand, Debug)]
pub(crate) enum OfflineCommand {
    /// Checks an app without a hub. Lists all errors, and the connections that you have to bind.
    #[command(
        after_help = "Examples:\n  fleetline workflows check ./plant\n  fleetline workflows check azuredeploy.json --set limit=90"
    )]
    Check(AppFiles),
    /// Evaluates an expression, and prints its value as JSON.
    #[command(
        after_help = "Examples:\n  fleetline workflows eval \"@addDays(utcNow(), 7, 'D')\"\n  fleetline workflows eval \"@greater(triggerBody().temperature, 90)\" --input '{\"temperature\": 95}'"
    )]
    Eval {
        /// A string as it would appear in a definition: @EXPRESSION, or text with @{EXPRESSION} in it.
        #[arg(allow_hyphen_values = true)]
        expression: String,
        #[command(flatten)]
        trigger: TriggerArgs,
        #[command(flatten)]
        values: GivenValues,
    },
    /// Runs a workflow without a hub. All calls are mocked, and waits take no time.
    ///
    /// The exit code is 1 unless every run succeeds.
    #[command(
        after_help = "Example:\n  fleetline workflows run ./plant overheat --input hot.json --mock mocks.json"
    )]
    Run(RunArgs),
}

#[derive(Args, Debug)]
pub(crate) struct RunArgs {
    #[command(flatten)]
    files: AppFiles,
    /// The workflow, if the app has several.
    workflow: Option<String>,
    #[command(flatten)]
    trigger: TriggerArgs,
    /// A JSON file with replies by action name, such as {"Get": {"statusCode": 200, "body": {}}}. Other calls get 200.
    #[arg(long, value_name = "FILE")]
    mock: Option<PathBuf>,
}

#[derive(Args, Debug)]
pub(crate) struct TriggerArgs {
    /// The trigger's body: JSON, or the path of a JSON file.
    #[arg(long, value_name = "JSON")]
    input: Option<String>,
    /// The trigger's other outputs, such as {"headers": {…}, "queries": {…}}: JSON, or the path of a JSON file.
    #[arg(long, value_name = "JSON")]
    trigger_outputs: Option<String>,
    /// The time to use as the current time, such as 2026-01-31T08:00:00Z.
    #[arg(long, value_name = "TIME", value_parser = time::parse_ticks)]
    now: Option<i64>,
}

impl TriggerArgs {
    fn outputs(&self) -> Result<Value, CliError> {
        let mut outputs = read_input(self.trigger_outputs.as_deref().unwrap_or(r#"{"headers": {}}"#))?;
        if outputs.as_object().is_none() {
            return Err(CliError::Usage(format!(
                "--trigger-outputs must be an object, but is {}",
                outputs.type_name()
            )));
        }
        if let Some(input) = &self.input {
            outputs.insert("body", read_input(input)?);
        }
        Ok(outputs)
    }

    fn now_ticks(&self) -> i64 {
        self.now.unwrap_or_else(|| {
            (SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos() / 100) as i64
        })
    }
}

/// The output of a command. It can have a result and still fail, as a run does.
#[derive(Debug, Default)]
struct Report {
    text: String,
    json: Value,
    /// Lines for standard error.
    notes: Vec<String>,
    failure: Option<String>,
}

pub(crate) fn run(command: OfflineCommand, json: bool) -> Result<(), CliError> {
    let report = execute(command)?;
    for note in &report.notes {
        progress!("{}", escape::line(note));
    }
    if json {
        say!("{}", serde_json::to_string_pretty(&report.json).map_err(failed)?);
    } else if !report.text.is_empty() {
        say!("{}", report.text);
    }
    report.failure.map_or(Ok(()), |failure| Err(CliError::Failed(failure)))
}

fn execute(command: OfflineCommand) -> Result<Report, CliError> {
    match command {
        OfflineCommand::Check(files) => Ok(check(&files, None)?.1),
        OfflineCommand::Eval { expression, trigger, values } => eval(&expression, &trigger, &values),
        OfflineCommand::Run(arguments) => run_on_mocks(&arguments),
    }
}

fn failed(cause: impl ToString) -> CliError {
    CliError::Failed(cause.to_string())
}

/// Checks the app, or only one of its workflows.
fn check(files: &AppFiles, only: Option<&str>) -> Result<(Vec<Workflow>, Report), CliError> {
    let (files, inputs) = files.load()?;
    let mut project = project::read(&files, &inputs);
    if let Some(name) = only {
        let names: Vec<String> = project.workflows.iter().map(|workflow| workflow.name.clone()).collect();
        project.workflows.retain(|workflow| workflow.name.eq_ignore_ascii_case(name));
        if project.workflows.is_empty() && project.problems.is_empty() {
            return Err(CliError::Usage(format!(
                "there is no workflow {name}; the app has: {}",
                names.join(", ")
            )));
        }
    }
    let app = inputs.app.as_str();
    let Checked { workflows, mut problems, warnings, ignored, unbound } = fleetline_workflow::check(
        &project,
        &Bindings { app, allow_unbound: true, shows_responses: true, ..Bindings::default() },
    );
    problems.extend(ignored);
    let labeled = |label: &str, list: &[Problem]| {
        list.iter().map(|problem| format!("{label}: {problem}")).collect::<Vec<_>>()
    };
    let mut notes: Vec<String> = project.ignored.iter().map(|what| format!("ignored: {what}")).collect();
    notes.extend([labeled("warning", &warnings), labeled("error", &problems)].concat());
    let names: Vec<&str> = workflows.iter().map(|workflow| workflow.name.as_str()).collect();
    let valid = names.iter().filter(|_| problems.is_empty()).map(|name| format!("{name}: valid"));
    let to_bind = unbound.iter().map(|(name, kind)| {
        format!("bind the connection {name}: fleetline workflows connect {app} {name} {} …", kind.name())
    });
    let connections = Value::object(unbound.iter().map(|(name, kind)| (name, kind.name().into())));
    let report = Report {
        text: valid.chain(to_bind).map(|line| escape::line(&line).into_owned()).collect::<Vec<_>>().join("\n"),
        json: json!({ "workflows": names, "problems": problems, "warnings": warnings, "connections": connections, "ignored": project.ignored }).into(),
        notes,
        failure: match problems.len() {
            0 => None,
            1 => Some(format!("{app} has 1 error")),
            count => Some(format!("{app} has {count} errors")),
        },
    };
    Ok((workflows, report))
}

fn eval(expression: &str, trigger: &TriggerArgs, values: &GivenValues) -> Result<Report, CliError> {
    let inputs = values.load(String::new())?;
    let context = FixedContext {
        seed: getrandom::u64().map_err(failed)?,
        trigger_outputs: trigger.outputs()?,
        parameters: inputs.parameters.into(),
        settings: inputs.settings.into(),
        ..FixedContext::default()
    };
    let value = Template::parse_unchecked(expression)
        .and_then(|template| template.evaluate(&mut context.at_ticks(trigger.now_ticks())))
        .map_err(failed)?;
    let lacks_at = !expression.contains('@') && expression.contains('(');
    let notes =
        Vec::from_iter(lacks_at.then(|| "note: this is plain text; an expression starts with @".to_owned()));
    Ok(Report { text: value.to_json(), json: value, notes, failure: None })
}

fn run_on_mocks(arguments: &RunArgs) -> Result<Report, CliError> {
    let (workflows, checked) = check(&arguments.files, arguments.workflow.as_deref())?;
    if checked.failure.is_some() {
        return Ok(checked);
    }
    let [workflow] = workflows.as_slice() else {
        let names: Vec<&str> = workflows.iter().map(|workflow| workflow.name.as_str()).collect();
        return Err(CliError::Usage(format!("name the workflow to run; the app has: {}", names.join(", "))));
    };
    let mocks = match &arguments.mock {
        Some(path) => Mocks::parse(&read_json(path)?)
            .map_err(|cause| CliError::Usage(format!("{}: {cause}", path.display())))?,
        None => Mocks::default(),
    };
    let now_ms = arguments.trigger.now_ticks() / time::TICKS_PER_MS;
    let runs = mock::run(workflow, arguments.trigger.outputs()?, &mocks, now_ms).map_err(failed)?;
    let histories: Vec<_> = runs.into_iter().map(|run| run.history).collect();
    let failure =
        match histories.iter().map(|history| history.status).find(|status| *status != Status::Succeeded) {
            Some(status) if status.has_ended() => {
                Some(format!("the run ended with the status {}", status.name()))
            }
            Some(_) => Some("the run does not end with these mocks".to_owned()),
            None => histories.is_empty().then(|| {
                "no run has started: a condition of the trigger is false, or splitOn found no element"
                    .to_owned()
            }),
        };
    // Through text, because `serde_json::Value` would sort the keys of inputs and outputs.
    let runs = Value::from_json(serde_json::to_vec(&histories).map_err(failed)?).map_err(failed)?;
    let text = items(&runs.to_serde()).map(run_text).collect::<Vec<_>>().join("\n\n");
    Ok(Report { text, json: Value::object([("runs", runs)]), notes: checked.notes, failure })
}

fn run_text(run: &serde_json::Value) -> String {
    let summary = facts([
        ("status", cell(&run["status"])),
        ("error", error_text(&run["error"])),
        ("started", cell(&run["startTime"])),
        ("ended", cell(&run["endTime"])),
        ("response", cell(&run["response"])),
        ("outputs", cell(&run["outputs"])),
    ]);
    summary + &steps_text(run.get("trigger").into_iter().chain(items(&run["steps"])))
}

#[cfg(test)]
mod tests;
