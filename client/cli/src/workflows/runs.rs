//! The `workflows` commands that start, list, show, cancel and resubmit runs.

use std::time::Duration;

use clap::{Args, Subcommand};
use http::header::{CONTENT_TYPE, HeaderName};
use http::{Method, StatusCode};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::target::{Target, point_in_time};
use super::{Output, warn_if_incomplete};
use crate::pages::{Continuation, Pages};
use crate::rest::{Call, Reply, Rest, refused};
use crate::table::{cell, facts, items, table};
use crate::workflows_offline::{error_text, read_input, steps_text};
use crate::{CliError, preview};

/// The most runs that the hub returns in one page.
const PAGE_RUNS_MAX: usize = 250;
/// How often a limit may refuse one of many resubmitted runs. The hub asks for a pause of one second each time.
const REFUSALS_MAX: u32 = 600;

#[derive(Subcommand, Debug)]
pub(super) enum RunCommand {
    /// Starts a run now, whatever the type of the trigger is, and prints its ID.
    #[command(
        after_help = "Example:\n  fleetline workflows start plant/order --input '{\"part\": \"valve\"}'"
    )]
    Start {
        /// The workflow.
        #[arg(value_name = "APP/WORKFLOW", value_parser = Target::parse_workflow)]
        workflow: Target,
        /// The trigger, if the workflow has several.
        #[arg(long, value_name = "NAME")]
        trigger: Option<String>,
        /// The trigger's body: JSON, or the path of a JSON file.
        #[arg(long, value_name = "JSON")]
        input: Option<String>,
        /// An idempotency key. If you repeat the command with the same key, no second run starts.
        #[arg(long, value_name = "TEXT")]
        key: Option<String>,
    },
    /// Lists runs, newest first.
    #[command(after_help = "Example:\n  fleetline workflows runs plant/overheat --failed --since 2h")]
    Runs {
        /// List only the runs of this app or workflow.
        #[arg(value_name = "APP[/WORKFLOW]", value_parser = Target::parse)]
        target: Option<Target>,
        #[command(flatten)]
        filter: Filter,
        /// The maximum number of runs.
        #[arg(long, value_name = "N", default_value_t = 50)]
        limit: usize,
    },
    /// Shows a run, with the status, inputs and outputs of each step.
    #[command(after_help = "Example:\n  fleetline workflows show $RUN")]
    Show {
        /// The run's ID.
        run: String,
    },
    /// Cancels a run, or all live runs of a workflow that match the filters.
    #[command(
        after_help = "Examples:\n  fleetline workflows cancel $RUN\n  fleetline workflows cancel plant/overheat --device boiler-7"
    )]
    Cancel(Selection),
    /// Starts a new run with the trigger data of an earlier run, or does that for all runs that match the filters.
    ///
    /// With APP/WORKFLOW, runs that were already resubmitted are skipped, unless that attempt was cancelled. A run that you name is always resubmitted.
    #[command(
        after_help = "Examples:\n  fleetline workflows resubmit $RUN\n  fleetline workflows resubmit $RUN --from Notify --current-version\n  fleetline workflows resubmit plant/overheat --failed --since 2h"
    )]
    Resubmit {
        #[command(flatten)]
        selection: Selection,
        #[command(flatten)]
        from: FromStep,
    },
}

#[derive(Args, Debug, Default)]
pub(super) struct FromStep {
    /// Keep the results before this action, and the definition of the earlier run.
    #[arg(long, value_name = "ACTION")]
    from: Option<String>,
    /// Continue from that action with the workflow's current version, for example after you have corrected it.
    #[arg(long, requires = "from")]
    current_version: bool,
}

#[derive(Args, Debug, Default, PartialEq, Eq)]
pub(super) struct Filter {
    /// Only runs with this status: Running, Waiting, Suspended, Succeeded, Failed or Cancelled. Live means the first three.
    #[arg(long)]
    status: Option<String>,
    /// The same as --status Failed.
    #[arg(long, conflicts_with = "status")]
    failed: bool,
    /// Only failed runs that haven't been resubmitted, or whose new run was cancelled.
    #[arg(long, conflicts_with = "status")]
    open: bool,
    /// Only runs that started at or after this time: an age such as 2h, or a timestamp. If only failed runs are selected,
    /// their end counts.
    #[arg(long, value_name = "TIME", value_parser = point_in_time)]
    since: Option<String>,
    /// Only runs that started before this time.
    #[arg(long, value_name = "TIME", value_parser = point_in_time)]
    until: Option<String>,
    /// Only runs that this device has started.
    #[arg(long, value_name = "ID", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    device: Option<String>,
    /// Only runs with this client tracking ID.
    #[arg(long, value_name = "ID", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    tracking_id: Option<String>,
}

#[derive(Args, Debug)]
pub(super) struct Selection {
    /// A run's ID, or APP/WORKFLOW.
    run: String,
    #[command(flatten)]
    filter: Filter,
    /// Don't ask before changing the runs of a workflow.
    #[arg(long)]
    yes: bool,
}

pub(super) async fn execute(rest: &mut Rest, command: RunCommand) -> Result<Output, CliError> {
    match command {
        RunCommand::Start { workflow, trigger, input, key } => {
            let trigger = workflow.trigger(rest, trigger).await?;
            let mut call = workflow.call(Method::POST, &["triggers", &trigger, "run"]);
            if let Some(input) = input {
                call = call
                    .bytes(read_input(&input)?.to_json().into())
                    .header(CONTENT_TYPE, "application/json")?;
            }
            if let Some(key) = key {
                call = call.header(HeaderName::from_static("idempotency-key"), &key)?;
            }
            let started = rest.call(call).await?.json()?;
            if started["runs"][0].is_null() {
                return Err(CliError::Failed(
                    "no run has started: a condition of the trigger is false, or splitOn found no element"
                        .to_owned(),
                ));
            }
            Ok(ids(items(&started["runs"]).cloned().collect()))
        }
        RunCommand::Runs { target, filter, limit } => {
            let runs = list(rest, &filter.search(target.as_ref(), "").query("errors", "true"), limit).await?;
            let heads = ["RUN", "WORKFLOW", "STATUS", "STARTED", "ENDED", "DEVICE", "SUCCESSOR", "ERROR"];
            Ok((table(heads, runs.iter().map(row)), runs.into()))
        }
        RunCommand::Show { run } => {
            let run = find(rest, &run).await?;
            Ok((details(&run), run))
        }
        RunCommand::Cancel(selection) => cancel(rest, &selection).await,
        RunCommand::Resubmit { selection, from } => resubmit(rest, &selection, &from).await,
    }
}

async fn resubmit(rest: &mut Rest, selection: &Selection, from: &FromStep) -> Result<Output, CliError> {
    let call = |run: &Value| {
        workflow_of(run)
            .call(Method::POST, &["triggers", "-", "histories", &cell(&run["name"]), "resubmit"])
            .query("from", from.from.as_deref().unwrap_or_default())
            .query("currentVersion", &from.current_version.to_string())
    };
    let mut runs = selection.runs(rest, "").await?;
    if selection.is_single() {
        return Ok(ids(items(&rest.call(call(&runs[0])).await?.json()?["runs"]).cloned().collect()));
    }
    let is_taken_over =
        |properties: &Value| !properties["successor"].is_null() && properties["reopened"] != true;
    let mut skipped = runs.extract_if(.., |run| is_taken_over(&run["properties"])).count();
    report_skipped(skipped);
    selection.confirm(runs.len(), "resubmitted")?;
    let (mut started, mut refusals, skipped_at_first) = (Vec::new(), 0, skipped);
    for run in &runs {
        let (id, how_to_continue) = (cell(&run["name"]), selection.how_to_continue(run));
        let answer = call_when_admitted(rest, &call(run).query("once", "true"), &how_to_continue).await;
        match answer.inspect_err(|_| {
            progress!("stopped at the run {id}, after {} new runs; {how_to_continue}", started.len());
        })? {
            Ok(reply) => {
                let reply = reply.json()?;
                skipped += usize::from(reply["runs"][0].is_null());
                started.extend(items(&reply["runs"]).cloned());
            }
            Err(reason) => {
                refusals += 1;
                progress!("the run {id} can't be resubmitted: {reason}");
            }
        }
    }
    report_skipped(skipped - skipped_at_first);
    if refusals > 0 {
        started.iter().for_each(|run| progress!("started the run {}", cell(run)));
        return Err(CliError::Failed(format!(
            "runs that were refused: {refusals}; new runs: {}",
            started.len()
        )));
    }
    let (text, mut json) = ids(started);
    json["skipped"] = skipped.into();
    Ok((text, json))
}

fn report_skipped(count: usize) {
    if count > 0 {
        progress!("runs that are skipped, because they were already resubmitted: {count}");
    }
}

/// Repeats a call while the workflow is at a limit. Such a refusal has started no run.
///
/// The inner error is a refusal that concerns only this run, so that the caller can continue with the other runs.
async fn call_when_admitted(
    rest: &mut Rest,
    call: &Call,
    how_to_continue: &str,
) -> Result<Result<Reply, String>, CliError> {
    let mut refusals = 0;
    loop {
        let (status, reply) = rest.answer(call).await?;
        if status.is_success() {
            return Ok(Ok(reply));
        }
        if status == StatusCode::BAD_REQUEST {
            return Ok(Err(cell(&call.error_text(status, &reply).into())));
        }
        refusals += 1;
        if status != StatusCode::TOO_MANY_REQUESTS || refusals == REFUSALS_MAX {
            return Err(refused(call, status, &reply.headers, &reply.body));
        }
        if refusals == 1 {
            progress!("waiting, because the workflow is at a limit; after Ctrl-C, {how_to_continue}");
        }
        let seconds = reply.header("retry-after").and_then(|text| text.parse().ok());
        sleep(Duration::from_secs(seconds.unwrap_or(1))).await;
    }
}

async fn cancel(rest: &mut Rest, selection: &Selection) -> Result<Output, CliError> {
    let mut cancelled = Vec::new();
    let runs = selection.runs(rest, "Live").await?;
    selection.confirm(runs.len(), "cancelled")?;
    for run in runs {
        let id = cell(&run["name"]);
        match rest.call(workflow_of(&run).call(Method::POST, &["runs", &id, "cancel"])).await {
            Ok(_) => cancelled.push(id),
            Err(error) => {
                // One of many runs may have ended since it was listed.
                if id == selection.run || find(rest, &id).await?["properties"]["endTime"].is_null() {
                    return Err(error);
                }
            }
        }
    }
    Ok((format!("cancelled runs: {}", cancelled.len()), json!({ "runs": cancelled })))
}

impl Selection {
    fn is_single(&self) -> bool {
        Target::parse_workflow(&self.run).is_err()
    }

    /// The selected runs, oldest first.
    async fn runs(&self, rest: &mut Rest, default_status: &str) -> Result<Vec<Value>, CliError> {
        let Ok(workflow) = Target::parse_workflow(&self.run) else {
            if self.filter != Filter::default() {
                return Err(CliError::Usage("filters need APP/WORKFLOW instead of a run's ID".to_owned()));
            }
            return Ok(vec![find(rest, &self.run).await?]);
        };
        let mut runs = list(rest, &self.filter.search(Some(&workflow), default_status), usize::MAX).await?;
        runs.reverse();
        Ok(runs)
    }

    /// Asks before the runs of a workflow are changed.
    fn confirm(&self, count: usize, effect: &str) -> Result<(), CliError> {
        if !self.is_single() {
            progress!("runs of {} that will be {effect}: {count}", self.run);
            if !self.yes && count > 0 {
                preview::ask()?;
            }
        }
        Ok(())
    }

    /// A failed run can have started before `--since`, and the advice must not select more runs than this command.
    fn how_to_continue(&self, run: &Value) -> String {
        let started = cell(&run["properties"]["startTime"]);
        // Both times have the same form, so they sort as text.
        format!("continue with --since {}", started.max(self.filter.since.clone().unwrap_or_default()))
    }
}

impl Filter {
    /// The request that lists the matching runs.
    fn search(&self, target: Option<&Target>, default_status: &str) -> Call {
        let status = if self.failed || self.open {
            "Failed"
        } else {
            self.status.as_deref().unwrap_or(default_status)
        };
        let mut call = Call::new(Method::GET, &["workflows", "$runs"]).query("status", status);
        if let Some(target) = target {
            call = target.narrow(call);
        }
        let filters = [
            ("since", self.since.as_deref()),
            ("byEndTime", status.eq_ignore_ascii_case("Failed").then_some("true")),
            ("until", self.until.as_deref()),
            ("device", self.device.as_deref()),
            ("trackingId", self.tracking_id.as_deref()),
            ("resubmitted", self.open.then_some("false")),
        ];
        filters.into_iter().fold(call, |call, (name, value)| call.query(name, value.unwrap_or_default()))
    }
}

async fn find(rest: &mut Rest, run: &str) -> Result<Value, CliError> {
    if run.is_empty() {
        return Err(CliError::Usage("the run's ID is empty".to_owned()));
    }
    rest.call(Call::new(Method::GET, &["workflows", "$runs", run])).await?.json()
}

async fn list(rest: &mut Rest, call: &Call, limit: usize) -> Result<Vec<Value>, CliError> {
    let continuation = Continuation::Object { rows: "value", next: "skipToken" };
    let mut pages =
        Pages::new(call.clone(), "$skiptoken", continuation).at_most(limit, ("$top", PAGE_RUNS_MAX));
    let mut runs = Vec::new();
    while let Some(page) = pages.next(rest).await? {
        warn_if_incomplete(&page.json);
        runs.extend(page.rows);
    }
    if pages.has_more() {
        progress!("only the newest {limit} runs are listed: raise --limit to see more");
    }
    Ok(runs)
}

fn ids(runs: Vec<Value>) -> Output {
    (runs.iter().map(cell).collect::<Vec<_>>().join("\n"), json!({ "runs": runs }))
}

fn workflow_of(run: &Value) -> Target {
    Target { app: cell(&run["app"]), workflow: Some(cell(&run["properties"]["workflow"]["name"])) }
}

fn row(run: &Value) -> [String; 8] {
    let properties = &run["properties"];
    let [status, started, ended, device] =
        ["status", "startTime", "endTime", "device"].map(|name| cell(&properties[name]));
    let error = match properties.get("failedStep") {
        Some(step) => format!("{}: {}", cell(&step["name"]), error_text(&step["error"])),
        None => error_text(&properties["error"]),
    };
    // The message is missing for a caller who may not read content.
    let error = error.trim_end_matches([':', ' ']).to_owned();
    let successor = cell(&properties["successor"]["name"]);
    [cell(&run["name"]), workflow_of(run).to_string(), status, started, ended, device, successor, error]
}

fn details(run: &Value) -> String {
    let [id, workflow, status, started, ended, device, successor, _] = row(run);
    let properties = &run["properties"];
    let text = facts([
        ("run", id),
        ("workflow", workflow),
        ("status", status),
        ("error", error_text(&properties["error"])),
        ("started", started),
        ("ended", ended),
        ("device", device),
    ]);
    // These names are longer, and a separate block keeps the alignment of the first.
    let links = facts([("predecessor", cell(&properties["predecessor"]["name"])), ("successor", successor)]);
    let text = if links.is_empty() { text } else { format!("{text}\n\n{links}") };
    text + &steps_text(properties.get("trigger").into_iter().chain(items(&run["steps"])))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake_hub::{FakeHub, fake_response};

    #[tokio::test]
    async fn resubmitting_many_runs_waits_at_a_concurrency_limit() {
        let run =
            |id: &str| json!({"name": id, "app": "plant", "properties": {"workflow": {"name": "order"}}});
        let mut fake = FakeHub::start(vec![
            fake_response(200, &json!({"value": [run("newer"), run("older")]}).to_string()),
            fake_response(202, r#"{"runs": ["a"]}"#),
            fake_response(429, "the limit is reached").with("retry-after", "0"),
            fake_response(202, r#"{"runs": ["b"]}"#),
        ])
        .await;
        let selection = Selection { run: "plant/order".to_owned(), filter: Filter::default(), yes: true };
        let (text, _) = resubmit(&mut fake.rest(), &selection, &FromStep::default()).await.unwrap();
        assert_eq!(text, "a\nb");
        fake.asked().await;
        for id in ["older", "newer", "newer"] {
            let line = fake.asked().await.line;
            assert!(line.contains(&format!("/{id}/resubmit")), "{line}");
        }
    }

    fn all_of_order() -> Selection {
        Selection { run: "plant/order".to_owned(), filter: Filter::default(), yes: true }
    }

    #[tokio::test]
    async fn resubmitting_many_runs_skips_those_whose_successor_has_taken_over() {
        let runs = json!([{"name": "reopened", "properties": {"successor": {"name": "y"}, "reopened": true}}, {"name": "raced"}, {"name": "old", "properties": {"successor": {"name": "x"}}}]);
        let mut fake = FakeHub::start(vec![
            fake_response(200, &json!({ "value": runs }).to_string()),
            fake_response(200, r#"{"runs": []}"#),
            fake_response(202, r#"{"runs": ["a"]}"#),
        ])
        .await;
        let (_, json) = resubmit(&mut fake.rest(), &all_of_order(), &FromStep::default()).await.unwrap();
        assert_eq!(json, json!({"runs": ["a"], "skipped": 2}));
        fake.asked().await;
        let line = fake.asked().await.line;
        assert!(line.contains("/raced/resubmit") && line.contains("once=true"), "{line}");
    }

    #[tokio::test]
    async fn a_refused_run_fails_the_command_after_the_other_runs() {
        let fake = FakeHub::start(vec![
            fake_response(200, r#"{"value": [{"name": "fits"}, {"name": "refused"}]}"#),
            fake_response(400, "Notify did not run"),
            fake_response(202, r#"{"runs": ["a"]}"#),
        ])
        .await;
        let error = resubmit(&mut fake.rest(), &all_of_order(), &FromStep::default()).await.unwrap_err();
        assert_eq!(error.to_string(), "runs that were refused: 1; new runs: 1");
    }
}
