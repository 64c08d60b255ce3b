//! The `workflows` commands that deploy and manage apps.

use std::time::Duration;

use clap::{Subcommand, ValueEnum};
use fleetline_saved::escape;
use fleetline_workflow::connectors::{Connection, ConnectionKind};
use fleetline_workflow::project::Problem;
use http::Method;
use serde_json::{Value, json};

use super::target::{Target, point_in_time, position};
use super::{Output, warn_if_incomplete};
use crate::CliError;
use crate::confirmation::Confirm;
use crate::rest::{Call, Rest};
use crate::table::{cell, items, table, table_of};
use crate::workflows_offline::AppFiles;

/// How long the hub may take to check and store a large app.
const DEPLOY_TIME: Duration = Duration::from_secs(120);

#[derive(Subcommand, Debug)]
pub(super) enum AppCommand {
    /// Checks an app and deploys it. Its workflows replace those of the previous version.
    #[command(after_help = "Example:\n  fleetline workflows deploy ./plant --set limit=90")]
    Deploy {
        #[command(flatten)]
        files: AppFiles,
        /// The app's name. The default is the name of the directory or file.
        #[arg(long, value_name = "NAME")]
        app: Option<String>,
        /// Where the stream triggers of new workflows and sources begin: an age such as 2h, a time, or earliest. The default is now.
        #[arg(long, value_name = "TIME", value_parser = point_in_time)]
        from: Option<String>,
        #[command(flatten)]
        confirm: Confirm,
    },
    /// Binds a connection of an app to a mail server, a chat webhook, a function or another target.
    #[command(after_help = connect_help())]
    Connect {
        /// The app. You can bind its connections before you deploy it.
        app: String,
        /// The connection's name in the definitions.
        name: String,
        /// The kind of target.
        #[arg(value_parser = ConnectionKind::ALL.map(ConnectionKind::name))]
        kind: String,
        /// The fields of that kind. FIELD@FILE reads a value from a file, which keeps a secret out of the command line.
        #[arg(value_name = "FIELD=VALUE")]
        fields: Vec<String>,
        #[command(flatten)]
        confirm: Confirm,
    },
    /// Removes a connection that no workflow uses.
    #[command(after_help = "Example:\n  fleetline workflows disconnect plant office365")]
    Disconnect {
        /// The app.
        app: String,
        /// The connection's name.
        name: String,
    },
    /// Lists workflows, and the versions and connections of their apps.
    #[command(after_help = "Example:\n  fleetline workflows list")]
    List,
    /// Shows the number of runs, the lag and the last trigger error of workflows.
    #[command(after_help = "Example:\n  fleetline workflows status plant")]
    Status {
        /// Show only this app or workflow.
        #[arg(value_name = "APP[/WORKFLOW]", value_parser = Target::parse)]
        target: Option<Target>,
    },
    /// Prints the signed URL of a request trigger. Anyone who has the URL can start runs.
    #[command(after_help = "Example:\n  fleetline workflows url plant/order")]
    Url {
        /// The workflow.
        #[arg(value_name = "APP/WORKFLOW", value_parser = Target::parse_workflow)]
        workflow: Target,
        /// The trigger, if the workflow has several.
        #[arg(long, value_name = "NAME")]
        trigger: Option<String>,
        /// The key that signs the URL.
        #[arg(long, value_enum, default_value_t = Key::Primary)]
        key: Key,
    },
    /// Makes a new primary key for an app's URLs. The previous primary key stays valid as the secondary key.
    #[command(after_help = "Example:\n  fleetline workflows rotate-key plant")]
    RotateKey {
        /// The app.
        app: String,
    },
    /// Lets a workflow's triggers start runs again, beginning with the records that arrived while it was disabled.
    #[command(
        after_help = "Examples:\n  fleetline workflows enable plant/overheat\n  fleetline workflows enable plant/overheat --from now"
    )]
    Enable {
        /// The workflow.
        #[arg(value_name = "APP/WORKFLOW", value_parser = Target::parse_workflow)]
        workflow: Target,
        /// Skip or repeat records, and continue here: now, an age such as 2h, a time, or earliest.
        #[arg(long, value_name = "TIME", value_parser = position)]
        from: Option<String>,
        #[command(flatten)]
        confirm: Confirm,
    },
    /// Stops a workflow's triggers. Their records wait, and runs that have started continue.
    #[command(after_help = "Example:\n  fleetline workflows disable plant/overheat")]
    Disable {
        /// The workflow.
        #[arg(value_name = "APP/WORKFLOW", value_parser = Target::parse_workflow)]
        workflow: Target,
        #[command(flatten)]
        confirm: Confirm,
    },
    /// Activates an earlier version of an app.
    #[command(after_help = "Example:\n  fleetline workflows rollback plant")]
    Rollback {
        /// The app.
        app: String,
        /// The version. The default is the version before the active version.
        #[arg(long, value_name = "VERSION")]
        to: Option<u64>,
        #[command(flatten)]
        confirm: Confirm,
    },
    /// Deletes an app or a workflow, and cancels its live runs.
    #[command(after_help = "Example:\n  fleetline workflows delete plant")]
    Delete {
        /// The app or workflow.
        #[arg(value_name = "APP[/WORKFLOW]", value_parser = Target::parse)]
        target: Target,
        #[command(flatten)]
        confirm: Confirm,
    },
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum Key {
    Primary,
    Secondary,
}

pub(super) async fn execute(rest: &mut Rest, command: AppCommand) -> Result<Output, CliError> {
    if let AppCommand::Deploy { confirm, .. }
    | AppCommand::Connect { confirm, .. }
    | AppCommand::Enable { confirm, .. }
    | AppCommand::Disable { confirm, .. }
    | AppCommand::Rollback { confirm, .. }
    | AppCommand::Delete { confirm, .. } = &command
    {
        rest.confirm(*confirm);
    }
    match command {
        AppCommand::Deploy { files, app, from, .. } => deploy(rest, &files, app, from).await,
        AppCommand::Connect { app, name, kind, fields, .. } => {
            let pairs = fields.iter().map(|text| field(text)).collect::<Result<Vec<_>, _>>()?;
            let connection = Connection::from_pairs(&kind, &pairs).map_err(CliError::Usage)?;
            let call = Call::new(Method::PUT, &["workflows", &app, "$connections", &name]);
            change(rest, call.json(&json!(connection)), format!("{app}: bound {name} to {kind}")).await
        }
        AppCommand::Disconnect { app, name } => {
            let call = Call::new(Method::DELETE, &["workflows", &app, "$connections", &name]);
            change(rest, call, format!("{app}: removed the connection {name}")).await
        }
        AppCommand::List => {
            let list = rest.call(Call::new(Method::GET, &["workflows"])).await?.json()?;
            Ok((format!("{}\n\n{}", workflow_table(&list["value"]), app_table(&list["apps"])), list))
        }
        AppCommand::Status { target } => status(rest, target.as_ref()).await,
        AppCommand::Url { workflow, trigger, key } => {
            let trigger = workflow.trigger(rest, trigger).await?;
            let call = workflow.call(Method::POST, &["triggers", &trigger, "listCallbackUrl"]).reads();
            let url = rest.call(call.json(&json!({ "keyType": format!("{key:?}") }))).await?.json()?;
            Ok((cell(&url["value"]), url))
        }
        AppCommand::RotateKey { app } => {
            let text =
                format!("{app} has a new key. URLs with the previous key work until you rotate again.");
            change(rest, Call::new(Method::POST, &["workflows", &app, "$rotateKey"]), text).await
        }
        AppCommand::Enable { workflow, from, .. } => {
            let call = workflow.call(Method::POST, &["enable"]).query("from", &from.unwrap_or_default());
            change(rest, call, format!("enabled {workflow}")).await
        }
        AppCommand::Disable { workflow, .. } => {
            change(rest, workflow.call(Method::POST, &["disable"]), format!("disabled {workflow}")).await
        }
        AppCommand::Rollback { app, to, .. } => {
            let call = Call::new(Method::POST, &["workflows", &app, "$rollback"]).hub_waits(DEPLOY_TIME);
            let active = rest.call(call.json(&json!({ "version": to }))).await?.json()?;
            Ok((format!("{app} now runs version {}", active["version"]), active))
        }
        AppCommand::Delete { target, .. } => {
            let call = target.call(Method::DELETE, &[]).hub_waits(DEPLOY_TIME);
            change(rest, call, format!("deleted {target}")).await
        }
    }
}

/// Sends a request whose response has no body.
async fn change(rest: &mut Rest, call: Call, confirmation: String) -> Result<Output, CliError> {
    rest.call(call).await?;
    Ok((confirmation, json!({})))
}

async fn deploy(
    rest: &mut Rest,
    files: &AppFiles,
    app: Option<String>,
    from: Option<String>,
) -> Result<Output, CliError> {
    let (files, inputs) = files.load()?;
    let app = app.unwrap_or(inputs.app);
    // `serde_json::Value` would sort the keys of the parameters.
    let source = fleetline_expression::Value::object([
        ("files", json!(files).into()),
        ("parameters", inputs.parameters.into()),
        ("settings", inputs.settings.into()),
        ("from", from.into()),
    ]);
    let call = Call::new(Method::PUT, &["workflows", &app]).bytes(source.to_json().into());
    let deployed = rest.call(call.hub_waits(DEPLOY_TIME)).await?.json()?;
    for warning in serde_json::from_value::<Vec<Problem>>(deployed["warnings"].clone()).unwrap_or_default() {
        progress!("warning: {}", escape::line(&warning.to_string()));
    }
    for resource in items(&deployed["ignored"]) {
        progress!("ignored: {}", cell(resource));
    }
    let summary = format!("deployed {} as version {}", cell(&deployed["name"]), deployed["version"]);
    for (workflow, time) in deployed["nextTicks"].as_object().into_iter().flatten() {
        progress!("the next tick of {} is at {}", escape::line(workflow), cell(time));
    }
    Ok((format!("{summary}\n{}", workflow_table(&deployed["value"])), deployed))
}

async fn status(rest: &mut Rest, target: Option<&Target>) -> Result<Output, CliError> {
    let mut call = Call::new(Method::GET, &["workflows", "$status"]);
    if let Some(target) = target {
        call = target.narrow(call);
    }
    let status = rest.call(call).await?.json()?;
    warn_if_incomplete(&status);
    let columns = [
        ("WORKFLOW", "workflow"),
        ("STATE", "state"),
        ("LIVE", "live"),
        ("ENDED", "ended"),
        ("FAILED", "failed"),
        ("LAG", "lag"),
        ("LAST TRIGGER ERROR", "lastError"),
        ("NEXT TICK", "nextTick"),
        ("TRIGGER ERRORS", "triggerErrors"),
        ("REPEATS", "repeats"),
        ("OPEN FAILURES", "open"),
    ];
    Ok((table_of(&status["value"], columns), status))
}

fn workflow_table(workflows: &Value) -> String {
    let row = |workflow: &Value| {
        let name = format!("{}/{}", cell(&workflow["app"]), cell(&workflow["name"]));
        [name, cell(&workflow["properties"]["state"]), named_kinds(&workflow["properties"]["triggers"], "")]
    };
    table(["WORKFLOW", "STATE", "TRIGGERS"], items(workflows).map(row))
}

fn app_table(apps: &Value) -> String {
    let row = |app: &Value| {
        let stored: Vec<String> = items(&app["versions"]).map(|version| cell(&version["version"])).collect();
        [
            cell(&app["name"]),
            cell(&app["version"]),
            stored.join(", "),
            named_kinds(&app["connections"], "/kind"),
        ]
    };
    table(["APP", "VERSION", "STORED VERSIONS", "CONNECTIONS"], items(apps).map(row))
}

/// `name (kind)` for each entry of an object. `pointer` locates the kind inside an entry.
fn named_kinds(object: &Value, pointer: &str) -> String {
    let entries = object.as_object().into_iter().flatten();
    let texts = entries.map(|(name, entry)| {
        format!("{} ({})", escape::line(name), entry.pointer(pointer).map(cell).unwrap_or_default())
    });
    texts.collect::<Vec<_>>().join(", ")
}

/// Parses `FIELD=VALUE` or `FIELD@FILE`. The error doesn't quote the argument, which may be a secret.
fn field(text: &str) -> Result<(String, String), CliError> {
    if let Some((name, value)) = text.split_once('=') {
        return Ok((name.to_owned(), value.to_owned()));
    }
    let (name, path) = text
        .rsplit_once('@')
        .ok_or_else(|| CliError::Usage("write each field as FIELD=VALUE or FIELD@FILE".to_owned()))?;
    let value = fleetline_saved::read(path).map_err(|error| CliError::Failed(format!("{path}: {error}")))?;
    Ok((name.to_owned(), value.trim_end_matches(['\r', '\n']).to_owned()))
}

fn connect_help() -> String {
    let mut help = "Example:\n  fleetline workflows connect plant office365 smtp host=mail.example.com from=hub@example.com\n\nKinds and their fields:".to_owned();
    for kind in ConnectionKind::ALL {
        help += &format!("\n  {kind}: {}", kind.description());
        for field in kind.fields() {
            let required = if field.required { " Required." } else { "" };
            help += &format!("\n    {:14}{}{required}", field.name, field.description);
        }
    }
    help
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake_hub::{FakeHub, fake_response};

    /// Scripts read the columns by position, so a new column goes last.
    #[tokio::test]
    async fn the_columns_of_the_status_keep_their_order() {
        let row = json!({
            "workflow": "a/w", "state": "Enabled", "live": 1, "ended": 2, "failed": 3, "lag": 4,
            "nextTick": "tick", "lastError": "error", "triggerErrors": 5, "repeats": 6, "open": 7,
        });
        let fake = FakeHub::start(vec![fake_response(200, &json!({ "value": [row] }).to_string())]).await;
        let (text, _) = status(&mut fake.rest(), None).await.unwrap();
        let cells: Vec<&str> = text.lines().last().unwrap().split_whitespace().collect();
        assert_eq!(cells, ["a/w", "Enabled", "1", "2", "3", "4", "error", "tick", "5", "6", "7"]);
    }
}
