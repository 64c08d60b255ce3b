//! `fleetline recover`: shows what would be lost, asks for confirmation, and makes the surviving nodes a cluster.

use std::io::{BufRead, Write};
use std::path::PathBuf;

use clap::Args;
use fleetline_cli::{CliError, output};
use fleetline_config::NodeConfig;
use fleetline_node::{FolderOwner, NodeError, Recovery};
use fleetline_telemetry::{LogFormat, init_logs};

use crate::backup::without_node;
use crate::failed;
use crate::serve::ServeArgs;

/// Flags of `fleetline recover`.
#[derive(Args, Debug)]
pub struct RecoverArgs {
    /// The data directory of the surviving node. The node must be stopped.
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// The node's configuration file, if it has one.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// If several nodes survived: write this node's replica positions to a file, and change nothing.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["with", "yes"])]
    survey: Option<PathBuf>,
    /// If several nodes survived: the survey files of all survivors, including this node. Each partition continues
    /// from its best copy.
    #[arg(long, value_name = "FILE", num_args = 1..)]
    with: Vec<PathBuf>,
    /// Don't ask for confirmation.
    #[arg(long)]
    yes: bool,
}

/// Runs `fleetline recover`.
pub async fn run(args: RecoverArgs) -> Result<(), CliError> {
    let options = ServeArgs { data: args.data, config: args.config, ..ServeArgs::default() };
    let config = options.to_config()?;
    // The log says why a read waits, and names the devices that the operator must check.
    init_logs("error,fleetline_partition=warn", LogFormat::Text).map_err(failed)?;
    let data = config.data.display().to_string();
    let _owner = FolderOwner::of(&config);
    if let Some(file) = args.survey {
        let survey = look(&config, args.yes, Recovery::survey).await?;
        std::fs::write(&file, survey)?;
        output::print(&format!(
            "Nothing was changed. Copy {} and the surveys of the other survivors to every survivor, and run there: \
             `fleetline recover --data DIR --with FILE FILE ...`",
            file.display()
        ));
        return Ok(());
    }
    let plan = move |config: &NodeConfig| match args.with.as_slice() {
        [] => Recovery::plan(config),
        surveys => Recovery::plan_with(config, surveys),
    };
    let recovery = look(&config, args.yes, plan).await?;
    output::print(&recovery.report());
    if !args.yes
        && ask(&format!("Type the cluster's id to continue ({})", recovery.cluster()))? != recovery.cluster()
    {
        return Err(CliError::Failed("that is not its id: nothing was changed".to_owned()));
    }
    recovery.run().await.map_err(without_node)?;
    output::print(&format!(
        "Done. Start the node: `fleetline serve --data {data}`, then add others: `fleetline cluster token`."
    ));
    Ok(())
}

/// Runs a step that opens the data directory. If the end of its log is unreadable, asks whether to give that up.
async fn look<T: Send + 'static>(
    config: &NodeConfig,
    is_confirmed: bool,
    step: impl Fn(&NodeConfig) -> Result<T, NodeError> + Send + 'static,
) -> Result<T, CliError> {
    let config = config.clone();
    let look = move || match step(&config) {
        Err(error) if error.is_unreadable_log_end() => {
            output::print(&format!(
                "{error}.\nIf the read error may pass, repair the disk and start the node instead."
            ));
            if !is_confirmed && ask("Type yes to give up the unreadable writes permanently")? != "yes" {
                return Err(CliError::Failed("nothing was changed".to_owned()));
            }
            Recovery::give_up_unreadable(&config).and_then(|()| step(&config)).map_err(without_node)
        }
        result => result.map_err(without_node),
    };
    tokio::task::spawn_blocking(look).await.map_err(failed)?
}

fn ask(question: &str) -> Result<String, CliError> {
    // Nobody would answer a question that can't be shown.
    write!(std::io::stdout(), "{question}: ")?;
    std::io::stdout().flush()?;
    let mut typed = String::new();
    std::io::stdin().lock().read_line(&mut typed)?;
    Ok(typed.trim().to_owned())
}
