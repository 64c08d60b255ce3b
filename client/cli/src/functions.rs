//! `fleetline functions …`: deploys and manages function apps.
//!
//! All but `start` are requests to the hub's management interface (`/functions/apps`), with the token of a
//! policy that may write the registry and connect as a service. `start` runs a node and `workers install` prepares one, so
//! both are done by `broker/server`; here are their arguments. `fleetline demo` deploys with [`deploy`], too.
//!
//! Not here: packing (`pack`, `ignore`), tables (`show`), the engine (`broker/services/functions`).

mod checkpoint;
mod ignore;
mod install;
mod invoke;
mod new;
pub(crate) mod pack;
mod settings;
mod show;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::{Args, Subcommand};
use fleetline_saved::escape;
use http::{HeaderName, Method};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::confirmation::Confirm;
use crate::hub::HubArgs;
use crate::output::Format;
use crate::rest::{Call, Rest};
use crate::{CliError, ContextArgs, package_paths};

pub(crate) use show::now_secs;

/// The time limit of a deployment. Normally the hub needs seconds to store the archive and start a worker that lists
/// the functions. A WebAssembly component with an embedded language engine is compiled first, which can take 15
/// minutes on a small, busy machine.
const DEPLOY_MAX: Duration = Duration::from_secs(3600);
/// The header that carries a deployment's settings.
const SETTINGS_HEADER: HeaderName = HeaderName::from_static("x-fleetline-settings");
/// The maximum bytes of that header. A request's head is limited to 32 KiB.
const SETTINGS_HEADER_MAX: usize = 16 << 10;
/// How long nodes may take to activate a new version.
const ACTIVE_MAX: Duration = Duration::from_secs(30);
/// The interval between polls for the active version.
const ACTIVE_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Commands on function apps, and the hub that they go to.
#[derive(Args, Debug)]
pub struct FunctionsArgs {
    #[command(flatten)]
    hub: HubArgs,
    #[command(subcommand)]
    command: FunctionsCommand,
}

/// Commands on function apps.
#[derive(Subcommand, Debug)]
enum FunctionsCommand {
    /// Creates a function app from a template.
    #[command(after_help = "Example: fleetline functions new thermo --language python

The app has a function for telemetry, a timer and HTTP functions. In Python, JavaScript and TypeScript, it also has a
web page that shows telemetry as it arrives.")]
    New(new::NewArgs),
    /// Runs a function once with a test event, and shows the outcome.
    #[command(after_help = r#"Examples:
  fleetline functions invoke thermo telemetry --device boiler-7 --data '{"temperature": 21.5}'
  fleetline functions invoke thermo hourly
      Runs a timer function now.
  fleetline functions invoke thermo resize --data photos/cat.png
      Runs a blob trigger for an existing blob.

Only this function gets the event, which isn't stored. The function's outputs take effect."#)]
    Invoke(invoke::InvokeArgs),
    /// Deploys the function app in a directory or an archive, and waits until it runs.
    #[command(after_help = "Examples:
  fleetline functions deploy examples/flights/alarm
      Deploys the app as `alarm`, the directory's name.
  fleetline functions deploy . --install --app fleet --setting LIMIT=2000 --setting REGION=eu
  fleetline functions deploy shop.zip

The directory holds a host.json and an Azure Functions app (Python, Node.js, C# isolated, Java or a custom handler),
or WebAssembly components. For C#, deploy the output of `dotnet publish`. Build Java and TypeScript before you deploy.
For Python and Node.js, --install adds the app's packages. Files listed in .funcignore are not deployed. Neither is
local.settings.json: use --setting.
An archive is stored with all its files, so leave secrets out of it.")]
    Deploy(DeployArgs),
    /// Lists all apps.
    List {
        /// Print the hub's JSON response.
        #[arg(long)]
        json: bool,
    },
    /// Shows an app's functions, statistics and versions. Without a name, shows all apps.
    Status {
        /// The app.
        #[arg(value_parser = app_name)]
        app: Option<String>,
        /// Print the hub's JSON response.
        #[arg(long)]
        json: bool,
    },
    /// Shows the logs of an app's functions and workers.
    #[command(after_help = "Examples:
  fleetline functions logs alarm --tail 20
  fleetline functions logs alarm --function alarm --follow")]
    Logs(LogsArgs),
    /// Activates an earlier version of an app, by default the previous version.
    Rollback {
        /// The app.
        #[arg(value_parser = app_name)]
        app: String,
        /// The version number, as listed by `status`.
        version: Option<u64>,
        #[command(flatten)]
        confirm: Confirm,
    },
    /// Replaces an app's workers on all nodes, for example after an outage has broken its database connections.
    Restart {
        /// The app.
        #[arg(value_parser = app_name)]
        app: String,
        #[command(flatten)]
        confirm: Confirm,
    },
    /// Removes an app with all its versions, settings, keys and state.
    Delete {
        /// The app.
        #[arg(value_parser = app_name)]
        app: String,
        #[command(flatten)]
        confirm: Confirm,
    },
    /// Prints an app's settings, or sets them with NAME=VALUE. Functions see them as environment variables.
    #[command(after_help = "Examples:
  fleetline functions settings alarm
  fleetline functions settings alarm VERTICAL_RATE_LIMIT=2500
  fleetline functions settings alarm --remove VERTICAL_RATE_LIMIT")]
    Settings(SettingsArgs),
    /// Prints the access keys of HTTP functions, or generates a key with --new.
    #[command(after_help = "Examples:
  fleetline functions keys shop
  fleetline functions keys shop --new partner
      Applies to all functions. Send the key in the x-functions-key header or as ?code=.
  fleetline functions keys shop --new partner --function order
  fleetline functions keys shop --new _master")]
    Keys(KeysArgs),
    /// Turns a function on.
    Enable(FunctionOf),
    /// Turns a function off. It continues at its checkpoints when you enable it again.
    Disable(FunctionOf),
    /// Runs an app locally for development, and reloads it when a file changes.
    #[command(after_help = "Examples:
  fleetline functions start
  fleetline functions start --simulate
  fleetline functions start examples/flights/alarm --workers ./workers --debug

The command starts its own node in --data, and telemetry sent to that node triggers the functions. If a default port
is taken, the node uses another port. Settings come from local.settings.json. A Python app gets the packages of the
activated virtual environment, or of .venv. Press Ctrl-C to stop.")]
    Start(StartArgs),
    /// Manages the language workers that Python, Node and Java functions need. WebAssembly needs no worker.
    #[command(subcommand)]
    Workers(WorkersCommand),
    /// Makes a disabled function continue at another position of its stream.
    #[command(after_help = "Example:
  fleetline functions disable thermo alarm
  fleetline functions move-checkpoint thermo alarm --to time:-2h
  fleetline functions enable thermo alarm

To repeat only the records that failed, use `fleetline dead-letter resend function:thermo.alarm --all`.")]
    MoveCheckpoint(checkpoint::MoveCheckpointArgs),
}

/// Commands on what functions run with.
#[derive(Subcommand, Debug)]
enum WorkersCommand {
    /// Installs the Python, Node and Java workers into a directory, or updates them after an upgrade.
    #[command(after_help = "Example:
  fleetline functions workers install ./workers
  fleetline serve --workers ./workers

Python needs version 3.10 or later with venv, Node needs npm, and Java needs JDK 17 or later and Maven. A language whose
tools are missing is skipped. Set WORKER_LANGUAGES (for example to python,node) to choose languages, and PYTHON, NPM,
JAVA_HOME or MVN to use other installations.")]
    Install(InstallArgs),
}

/// The arguments of `functions workers install`.
#[derive(Args, Debug)]
pub struct InstallArgs {
    /// The directory. It is created if necessary.
    #[arg(env = "FLEETLINE_WORKERS", default_value_os_t = package_paths::folder("workers", "./workers"), value_name = "DIR")]
    pub folder: PathBuf,
}

/// The arguments of `functions deploy`.
#[derive(Args, Debug)]
struct DeployArgs {
    /// The app's directory, or a zip or tar.gz file of it.
    #[arg(default_value = ".")]
    folder: PathBuf,
    /// The app's name: lowercase letters, digits and hyphens. Default: the name of the directory or file.
    #[arg(long, value_parser = app_name)]
    app: Option<String>,
    /// An app setting. Can be repeated. Other settings stay unchanged.
    #[arg(long, value_parser = setting, value_name = "NAME=VALUE")]
    setting: Vec<(String, String)>,
    /// Deploy even if nothing has changed or a function can't run, and resolve all event hub names again.
    #[arg(long)]
    force: bool,
    /// Fetch the packages in requirements.txt or package.json for the nodes' platform, and deploy them in place of the
    /// packages in the directory. Needs pip or npm on this machine.
    #[arg(long)]
    install: bool,
    #[command(flatten)]
    confirm: Confirm,
}

/// Which lines to show.
#[derive(Args, Debug)]
struct LogsArgs {
    /// The app.
    #[arg(value_parser = app_name)]
    app: String,
    /// Show only this function.
    #[arg(long, value_name = "NAME")]
    function: Option<String>,
    /// Show this many of the latest lines, from 1 to 1000.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=1000), value_name = "N")]
    tail: u16,
    /// Keep printing new lines, as text, until Ctrl-C.
    #[arg(long, short)]
    follow: bool,
}

/// Settings to change.
#[derive(Args, Debug)]
struct SettingsArgs {
    /// The app.
    #[arg(value_parser = app_name)]
    app: String,
    /// The settings to change.
    #[arg(value_parser = setting, value_name = "NAME=VALUE")]
    set: Vec<(String, String)>,
    /// Remove this setting. Can be repeated.
    #[arg(long, value_name = "NAME")]
    remove: Vec<String>,
    /// Also print the values that look like credentials.
    #[arg(long, conflicts_with_all = ["set", "remove"])]
    secrets: bool,
    #[command(flatten)]
    confirm: Confirm,
}

/// The arguments of `functions keys`.
#[derive(Args, Debug)]
struct KeysArgs {
    /// The app.
    #[arg(value_parser = app_name)]
    app: String,
    /// Generate a key with this name, replacing any existing key of that name. `_master` is the master key.
    #[arg(long, value_name = "NAME")]
    new: Option<String>,
    /// For this function only.
    #[arg(long, requires = "new", value_name = "NAME")]
    function: Option<String>,
}

/// A function of an app.
#[derive(Args, Debug)]
struct FunctionOf {
    /// The app.
    #[arg(value_parser = app_name)]
    app: String,
    /// The function.
    function: String,
}

/// The arguments of `functions start`.
#[derive(Args, Debug)]
pub struct StartArgs {
    /// The app's directory.
    #[arg(default_value = ".")]
    pub folder: PathBuf,
    /// The app's name. Default: the directory's name.
    #[arg(long, value_parser = app_name)]
    pub app: Option<String>,
    /// The data directory of the local node.
    #[arg(long, value_name = "DIR", default_value = "./fleetline-data")]
    pub data: PathBuf,
    /// Directory with the language workers, from `fleetline functions workers install`. Default: the app's worker is
    /// installed into the data directory.
    #[arg(long, value_name = "DIR")]
    pub workers: Option<PathBuf>,
    /// Address for HTTP without TLS, for functions with HTTP triggers.
    #[arg(long, value_name = "ADDR:PORT", default_value = "127.0.0.1:7071")]
    pub listen: std::net::SocketAddr,
    /// Address for HTTPS. Default: port 443 if it can be opened, and otherwise 8443.
    #[arg(long, value_name = "ADDR:PORT")]
    pub https_listen: Option<std::net::SocketAddr>,
    /// Listen for a debugger on loopback (Python, Node and Java), and let invocations pause for up to a day.
    #[arg(long)]
    pub debug: bool,
    /// The debugger's port. Default: 5678 for Python, 9229 for Node, and 5005 for Java.
    #[arg(long, requires = "debug", value_name = "PORT")]
    pub debug_port: Option<u16>,
    /// Ask programs on this machine for function keys too. Use it if you forward the port to other machines.
    #[arg(long)]
    pub require_keys: bool,
    /// Create the device `simulated-1`, and send a temperature from it every second.
    #[arg(long)]
    pub simulate: bool,
}

impl FunctionsArgs {
    /// The arguments of `start`, which `broker/server` runs.
    pub fn start(&self) -> Option<&StartArgs> {
        match &self.command {
            FunctionsCommand::Start(args) => Some(args),
            _ => None,
        }
    }

    /// The app's directory, if the command deploys it to the hub of the context.
    pub fn deployed_folder(&self) -> Option<&Path> {
        let uses_context = self.hub.connection_string.is_none() && self.hub.https.is_none();
        match &self.command {
            FunctionsCommand::Deploy(args) if uses_context => Some(&args.folder),
            _ => None,
        }
    }

    /// The arguments of `workers install`, which `broker/server` runs.
    pub fn install(&self) -> Option<&InstallArgs> {
        match &self.command {
            FunctionsCommand::Workers(WorkersCommand::Install(args)) => Some(args),
            _ => None,
        }
    }
}

/// The result of a deployment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Deployed {
    /// A new version was created.
    Version(u64),
    /// The same archive was already active, so nothing changed.
    Already(u64),
}

pub(crate) async fn run(context: &ContextArgs, args: FunctionsArgs, format: Format) -> Result<(), CliError> {
    let FunctionsArgs { hub, command } = args;
    let mut out = |line: String| say!("{line}");
    match command {
        // This command needs no hub.
        FunctionsCommand::New(args) => new::create(&args).map(out),
        command => execute(&mut Rest::new(hub.find(context)?), command, format, &mut out).await,
    }
}

/// Runs a command and passes its output lines to `out`.
async fn execute(
    rest: &mut Rest,
    command: FunctionsCommand,
    format: Format,
    out: &mut impl FnMut(String),
) -> Result<(), CliError> {
    match command {
        FunctionsCommand::New(args) => out(new::create(&args)?),
        FunctionsCommand::Invoke(args) => out(invoke::invoke(rest, args, format).await?),
        FunctionsCommand::MoveCheckpoint(args) => out(checkpoint::run(rest, args, format).await?),
        FunctionsCommand::Deploy(args) => {
            return deploy_and_show(rest.confirm(args.confirm), args, format, out).await;
        }
        FunctionsCommand::List { json } => {
            let answer = get(rest, &[]).await?;
            match (json, show::list(&answer)) {
                (true, _) => out(format!("{answer:#}")),
                (false, Some(table)) => out(table),
                (false, None) => {
                    progress!("no apps are deployed; `fleetline functions deploy FOLDER` deploys an app")
                }
            }
        }
        FunctionsCommand::Status { app, json } => return status(rest, app, json, out).await,
        FunctionsCommand::Logs(args) => return logs(rest, &args, format, out).await,
        FunctionsCommand::Rollback { app, version, confirm } => {
            rest.confirm(confirm);
            let body = version.map_or_else(|| json!({}), |version| json!({ "version": version }));
            let call = Call::new(Method::POST, &place(&[&app, "rollback"])).json(&body).hub_waits(DEPLOY_MAX);
            let answer = rest.call(call).await?.json()?;
            print_warnings(&answer);
            let line = format!("{app} is at version {}", answer["version"]);
            out(format.text_or_json(&line, &json!({ "app": app, "version": answer["version"] })));
        }
        FunctionsCommand::Restart { app, confirm } => {
            rest.confirm(confirm);
            let call = Call::new(Method::POST, &["hub", "functions", &app, "restart"]).hub_waits(DEPLOY_MAX);
            let answer = rest.call(call).await?.json()?;
            print_warnings(&answer);
            let line = format!("{app} restarts with version {}", answer["version"]);
            out(format.text_or_json(&line, &json!({ "app": app, "version": answer["version"] })));
        }
        FunctionsCommand::Delete { app, confirm } => {
            rest.confirm(confirm);
            rest.call(Call::new(Method::DELETE, &place(&[&app])).hub_waits(DEPLOY_MAX)).await?;
            out(format!("{app} is removed"));
        }
        FunctionsCommand::Settings(args) => {
            return settings::run(rest.confirm(args.confirm), &args, format, out).await;
        }
        FunctionsCommand::Keys(args) => return keys(rest, &args, format, out).await,
        FunctionsCommand::Enable(of) => out(turn(rest, &of, "enable").await?),
        FunctionsCommand::Disable(of) => out(turn(rest, &of, "disable").await?),
        FunctionsCommand::Start(_) | FunctionsCommand::Workers(_) => {
            return Err(CliError::Usage(
                "this command manages a local node, so only the program `fleetline` can run it".to_owned(),
            ));
        }
    }
    Ok(())
}

fn place<'a>(rest: &[&'a str]) -> Vec<&'a str> {
    let mut segments = vec!["functions", "apps"];
    segments.extend(rest);
    segments
}

async fn get(rest: &mut Rest, of: &[&str]) -> Result<Value, CliError> {
    rest.call(Call::new(Method::GET, &place(of))).await?.json()
}

/// Deploys the app in a directory, and waits until a node runs it. Skips the deployment if the active version has the
/// same archive, unless `force` is set. With `force`, the hub also replaces a working version with one whose functions can't
/// run. The settings are in place before the hub first loads the app. Progress is reported to `say`.
///
/// # Errors
/// If the directory is not a function app, or the hub refuses it or does not run it.
pub async fn deploy(
    rest: &mut Rest,
    app: &str,
    folder: &Path,
    force: bool,
    set: &[(String, String)],
    mut say: impl FnMut(String),
) -> Result<Deployed, CliError> {
    say(format!("{app}: packing {}", folder.display()));
    let from = folder.to_owned();
    let packed = tokio::task::spawn_blocking(move || pack::pack(&from)).await;
    let packed = packed.map_err(|error| CliError::Failed(error.to_string()))??;
    if !force && let Some(version) = active(rest, app, &packed.sha256).await? {
        if !set.is_empty() {
            settings::change(rest, app, set, &[]).await?;
        }
        return Ok(Deployed::Already(version));
    }
    let kib = packed.size.div_ceil(1024);
    say(format!("{app}: sending {kib} KiB; the hub starts a worker to find the functions"));
    let mut call =
        Call::new(Method::POST, &place(&[app])).file(&packed.path, packed.size).hub_waits(DEPLOY_MAX);
    if force {
        call = call.query("force", "true");
    }
    if !set.is_empty() {
        call = call.header(SETTINGS_HEADER, &settings_header(set)?)?;
    }
    let version = match rest.call(call).await {
        // With `force`, the same archive may have been active before, so finding it would prove nothing.
        Err(unknown @ CliError::Unknown(_)) if !force => {
            say(format!("{app}: the response was lost, checking whether the hub has stored the version"));
            wait_until_stored(rest, app, &packed.sha256).await.ok_or(unknown)?
        }
        answer => {
            let answer: Value = answer?.json()?;
            print_warnings(&answer);
            answer["version"].as_u64().unwrap_or_default()
        }
    };
    say(format!("{app}: version {version} is stored, waiting until it runs"));
    wait_until_active(rest, app, version).await?;
    Ok(Deployed::Version(version))
}

/// Prints the hub's warnings about a deployment, a rollback or new settings.
fn print_warnings(answer: &Value) {
    for warning in answer["warnings"].as_array().into_iter().flatten().filter_map(Value::as_str) {
        // A spinner may occupy the current line.
        progress!("\nwarning: {}", escape::line(warning));
    }
}

/// Settings as a header: JSON in Base64.
fn settings_header(set: &[(String, String)]) -> Result<String, CliError> {
    let settings: BTreeMap<&str, &str> =
        set.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    let text = STANDARD.encode(json!(settings).to_string());
    if text.len() > SETTINGS_HEADER_MAX {
        Err(CliError::Usage(
            "these settings are too long for one deployment\nhint: deploy without them, then use `fleetline functions \
             settings`"
                .to_owned(),
        ))
    } else {
        Ok(text)
    }
}

/// The active version of an app, if it is of this archive.
async fn active(rest: &mut Rest, app: &str, sha256: &str) -> Result<Option<u64>, CliError> {
    let call = Call::new(Method::GET, &place(&[app]));
    let (status, reply) = rest.answer(&call).await?;
    // The app does not exist, or the request failed. The deployment reports a better error.
    if !status.is_success() {
        return Ok(None);
    }
    let found = reply.json()?;
    let versions = found["versions"].as_array().into_iter().flatten();
    let mut same = versions.filter(|version| version["sha256"] == sha256);
    Ok(same
        .find(|version| version["version"] == found["activeVersion"])
        .and_then(|it| it["version"].as_u64()))
}

/// The version that a deployment with an unknown outcome has made, if it appears within [`ACTIVE_MAX`].
async fn wait_until_stored(rest: &mut Rest, app: &str, sha256: &str) -> Option<u64> {
    let give_up = Instant::now() + ACTIVE_MAX;
    while Instant::now() < give_up {
        if let Ok(Some(version)) = active(rest, app, sha256).await {
            return Some(version);
        }
        sleep(ACTIVE_POLL_INTERVAL).await;
    }
    None
}

async fn wait_until_active(rest: &mut Rest, app: &str, version: u64) -> Result<(), CliError> {
    let give_up = Instant::now() + ACTIVE_MAX;
    loop {
        // An address may lead to many nodes, and the responding node may not know the new version yet.
        let found = rest.find(Call::new(Method::GET, &place(&[app]))).await?;
        let found = found.map_or(Ok(Value::Null), |reply| reply.json())?;
        // A concurrent deployment may have activated a later version, which counts too.
        let is_active = found["activeVersion"].as_u64().is_some_and(|active| active >= version);
        let runs = found["functions"].as_array().is_some_and(|functions| !functions.is_empty());
        // The node loads a version after it has learned of it.
        let is_hosted = found["hostedVersion"].as_u64().is_some_and(|hosted| hosted >= version);
        if is_active && runs && is_hosted {
            return Ok(());
        }
        if Instant::now() >= give_up {
            return Err(CliError::Failed(format!(
                "version {version} of {app} is stored, but no node has activated it within {} \
                 s\nhint: see `fleetline functions logs {app}` and the nodes' logs; does a node run \
                 with `functions = true`?",
                ACTIVE_MAX.as_secs()
            )));
        }
        sleep(ACTIVE_POLL_INTERVAL).await;
    }
}

async fn deploy_and_show(
    rest: &mut Rest,
    args: DeployArgs,
    format: Format,
    out: &mut impl FnMut(String),
) -> Result<(), CliError> {
    let app = match &args.app {
        Some(app) => app.clone(),
        None => name_of(&args.folder)?,
    };
    if pack::omits_env_file(&args.folder) {
        progress!(
            "warning: .env is not deployed, because it may hold secrets\nhint: use --setting, or add the line !.env to \
             .funcignore; the line .env silences this warning"
        );
    }
    if !args.install {
        return deploy_folder_and_show(rest, &app, &args.folder, &args, format, out).await;
    }
    let installation = install::prepare(rest, &args.folder).await?;
    // The copy may hold secrets, so a signal must not end the process before it is removed.
    let mut stop = std::pin::pin!(crate::signals::stop_requested()?);
    let copy = install::run_until(installation, stop.as_mut()).await?;
    tokio::select! {
        shown = deploy_folder_and_show(rest, &app, copy.path(), &args, format, out) => shown,
        () = stop => Err(CliError::Unknown(format!(
            "the deployment was interrupted\nhint: see `fleetline functions status {app}`"
        ))),
    }
}

async fn deploy_folder_and_show(
    rest: &mut Rest,
    app: &str,
    folder: &Path,
    args: &DeployArgs,
    format: Format,
    out: &mut impl FnMut(String),
) -> Result<(), CliError> {
    let bar = spinner();
    rest.spinner = Some(bar.clone());
    let deployed = deploy(rest, app, folder, args.force, &args.setting, |line| bar.set_message(line)).await;
    bar.finish_and_clear();
    let deployed = deployed?;
    let found = get(rest, &[app]).await?;
    if !format.print_json(&found) {
        match deployed {
            Deployed::Version(version) => out(format!("{app} is deployed as version {version}")),
            Deployed::Already(version) => {
                out(format!("{app} is unchanged: version {version} is the same archive"))
            }
        }
        out(show::status(&found));
        let hub = rest.hub();
        let public_port =
            hub.context.as_deref().and_then(|context| HubArgs::default().public_https_port(context));
        show::urls(&found, &hub.name, public_port.unwrap_or(hub.port)).into_iter().for_each(&mut *out);
    }
    let broken = show::broken(&found);
    if broken.is_empty() {
        return Ok(());
    }
    let mut versions = found["versions"].as_array().into_iter().flatten();
    let hint = if versions.any(|version| version["version"].as_u64() < found["activeVersion"].as_u64()) {
        format!("`fleetline functions rollback {app}` restores the previous version")
    } else {
        "correct them, and deploy the app again".to_owned()
    };
    Err(CliError::Failed(format!("some functions can't run:\n  {}\nhint: {hint}", broken.join("\n  "))))
}

/// On standard error; invisible where that is no terminal.
fn spinner() -> ProgressBar {
    let bar = ProgressBar::new_spinner();
    if let Ok(style) = ProgressStyle::with_template("{spinner} {msg}") {
        bar.set_style(style);
    }
    bar.enable_steady_tick(Duration::from_millis(100));
    bar
}

/// The app's name when none is given: that of its directory, or of its archive without the extension.
///
/// # Errors
/// When the folder's name can't be one.
pub fn name_of(folder: &Path) -> Result<String, CliError> {
    let whole = std::path::absolute(folder)?;
    let name = whole.file_name().unwrap_or_default().to_string_lossy().to_ascii_lowercase().replace('_', "-");
    let stem = [".zip", ".tar.gz", ".tgz"].into_iter().find_map(|extension| name.strip_suffix(extension));
    app_name(stem.unwrap_or(&name))
        .map_err(|error| CliError::Usage(format!("{error}\nhint: name the app with --app")))
}

async fn status(
    rest: &mut Rest,
    app: Option<String>,
    json: bool,
    out: &mut impl FnMut(String),
) -> Result<(), CliError> {
    let names = match app {
        Some(app) => vec![app],
        None => {
            let all = get(rest, &[]).await?;
            let apps = all["apps"].as_array().into_iter().flatten();
            apps.filter_map(|app| app["name"].as_str().map(str::to_owned)).collect()
        }
    };
    for (index, name) in names.iter().enumerate() {
        let found = get(rest, &[name]).await?;
        match json {
            true => out(format!("{found:#}")),
            false if index > 0 => out(format!("\n{}", show::status(&found))),
            false => out(show::status(&found)),
        }
    }
    Ok(())
}

async fn logs(
    rest: &mut Rest,
    args: &LogsArgs,
    format: Format,
    out: &mut impl FnMut(String),
) -> Result<(), CliError> {
    let mut call = Call::new(Method::GET, &place(&[&args.app, "logs"])).query("tail", &args.tail.to_string());
    if let Some(function) = &args.function {
        call = call.query("function", function);
    }
    if !args.follow {
        let answer = crate::pages::single(rest, call).await?;
        if !format.print_json(&answer["lines"]) {
            answer["lines"].as_array().into_iter().flatten().for_each(|line| out(show::log_line(line)));
        }
        return Ok(());
    }
    if format.is_json() {
        return Err(CliError::Usage("--follow prints only text".to_owned()));
    }
    let line = |line: &str| {
        out(escape::line(line).into_owned());
        true
    };
    rest.follow_lines(call.query("follow", "true"), line).await
}

/// An app's settings, after these changes.
async fn keys(
    rest: &mut Rest,
    args: &KeysArgs,
    format: Format,
    out: &mut impl FnMut(String),
) -> Result<(), CliError> {
    let place = place(&[&args.app, "keys"]);
    let Some(name) = &args.new else {
        let answer = rest.call(Call::new(Method::GET, &place)).await?.json()?;
        if !format.print_json(&answer) {
            show::keys(&answer).into_iter().for_each(out);
        }
        return Ok(());
    };
    let body = json!({ "name": name, "function": args.function });
    let answer = rest.call(Call::new(Method::POST, &place).json(&body)).await?.json()?;
    if !format.print_json(&answer) {
        out(text(&answer["value"]));
    }
    Ok(())
}

async fn turn(rest: &mut Rest, of: &FunctionOf, how: &str) -> Result<String, CliError> {
    let place = place(&[&of.app, "functions", &of.function, how]);
    rest.call(Call::new(Method::POST, &place)).await?;
    Ok(format!("{} of {} is {how}d", of.function, of.app))
}

fn text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// Validates an app's name, which is used in URLs and as the first label of a host name.
fn app_name(text: &str) -> Result<String, String> {
    let is_good = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    let fits = (1..=40).contains(&text.len())
        && text.bytes().all(is_good)
        && text.starts_with(|first: char| first.is_ascii_lowercase())
        && !text.ends_with('-');
    if fits {
        Ok(text.to_owned())
    } else {
        Err(format!(
            "{text:?} is not a valid app name: use 1 to 40 lower-case letters, digits and dashes, \
             starting with a letter"
        ))
    }
}

fn setting(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        _ => Err("write it like NAME=VALUE".to_owned()),
    }
}

#[cfg(test)]
mod tests;
