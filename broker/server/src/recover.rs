//! `fleetline recover`: shows what would be lost, asks for confirmation, and makes the surviving nodes a cluster.

use std::io::{BufRead, Write};
use std::path::PathBuf;

use clap::Args;
use fleetline_cli::CliError;
use fleetline_node::{FolderOwner, Recovery};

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
    let data = config.data.display().to_string();
    let _owner = FolderOwner::of(&config);
    if let Some(file) = args.survey {
        let survey = tokio::task::spawn_blocking(move || Recovery::survey(&config)).await.map_err(failed)?;
        std::fs::write(&file, survey.map_err(without_node)?)?;
        println!(
            "Nothing was changed. Copy {} and the surveys of the other survivors to every survivor, and run there: \
             `fleetline recover --data DIR --with FILE FILE ...`",
            file.display()
        );
        return Ok(());
    }
    let plan = move || match args.with.as_slice() {
        [] => Recovery::plan(&config),
        surveys => Recovery::plan_with(&config, surveys),
    };
    let recovery = tokio::task::spawn_blocking(plan).await.map_err(failed)?;
    let recovery = recovery.map_err(without_node)?;
    println!("{}", recovery.report());
    if !args.yes {
        print!("Type the cluster's id to continue ({}): ", recovery.cluster());
        std::io::stdout().flush()?;
        let mut typed = String::new();
        std::io::stdin().lock().read_line(&mut typed)?;
        if typed.trim() != recovery.cluster() {
            return Err(CliError::Failed("that is not its id: nothing was changed".to_owned()));
        }
    }
    recovery.run().await.map_err(without_node)?;
    println!(
        "Done. Start the node: `fleetline serve --data {data}`. To add others, run `fleetline cluster token`."
    );
    Ok(())
}
