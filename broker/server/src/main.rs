//! The `fleetline` binary: a node of the cluster, and the tool that speaks to it.
//!
//! Small on purpose: flags become a configuration and a call into `broker/node` or `client/cli`.
//! Exit codes: 0 done, 1 failed, 2 wrong usage, 3 the outcome is unknown.

mod backup;
mod demo;
mod develop;
mod empty_values;
mod notify;
mod pages;
mod recover;
mod serve;
mod signals;
mod together;
mod workers;

use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand};
use fleetline_cli::{CliError, ContextArgs, HubCommand, StreamCommand};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Fleetline: a self-hosted IoT hub.
///
/// Begin with `fleetline serve`: on an empty folder it makes a cluster of one node, with certificates for you.
/// Then, in another terminal, `echo 21.5 | fleetline stream produce --key thermostat-7` and
/// `fleetline stream consume`. `fleetline functions deploy FOLDER` runs code on what arrives, and `fleetline
/// console` shows all of it. For three nodes: `fleetline cluster token`, and `fleetline serve --join TOKEN`
/// with another --data and other ports.
#[derive(Parser)]
#[command(version, about, long_about, arg_required_else_help = true)]
struct Arguments {
    #[command(flatten)]
    context: ContextArgs,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Runs a node.
    ///
    /// Example: `fleetline serve --data ./n1`. Certificates, and a folder with what clients need
    /// (DIR/client), are made on first start. SIGTERM or Ctrl-C stops it in good order: leadership is
    /// handed over first.
    Serve(Box<serve::ServeArgs>),
    /// Goes on with what one stopped node has, when a majority of the others is lost for good.
    ///
    /// Example: of three nodes two have burnt down. Stop the third one, `fleetline recover --data ./n3`, and start it
    /// again. It shows first what may be lost. Lost nodes can't come back: their machines join with empty folders.
    Recover(recover::RecoverArgs),
    /// Makes backups of a hub, and looks after them.
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// Makes a node's data folder from a backup: the hub goes on there.
    ///
    /// Example: all machines are gone. `fleetline restore s3://backups/hub --data ./n1`, then `fleetline serve --data
    /// ./n1`. Devices and services go on with what they have.
    Restore(backup::RestoreArgs),
    /// Asks a running cluster about nodes and partitions, and changes where they are.
    #[command(subcommand)]
    Cluster(together::ClusterCommands),
    /// Writes and reads records.
    #[command(subcommand)]
    Stream(StreamCommand),
    #[command(flatten)]
    Hub(HubCommand),
    /// Runs one node, real flights as its devices, two functions, and a live page.
    Demo(demo::DemoArgs),
    /// Prints completions of commands and flags for a shell.
    ///
    /// Example: `source <(fleetline completions bash)`. Packages of a system bring them along.
    Completions(pages::CompletionsArgs),
    /// Writes the manual, a page for each command, as `man` reads it.
    #[command(hide = true)]
    Manual(pages::ManualArgs),
}

/// Commands on the hub are a client's, but for those that are about a node of this machine.
async fn hub(context: &ContextArgs, command: HubCommand) -> Result<(), CliError> {
    match &command {
        HubCommand::Functions(args) => match (args.start(), args.install()) {
            (Some(args), _) => develop::run(args).await,
            (_, Some(args)) => workers::install(args).await,
            _ => fleetline_cli::hub(context, command).await,
        },
        _ => fleetline_cli::hub(context, command).await,
    }
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    // What mimalloc does for `MIMALLOC_ALLOW_THP=0`: consensus keeps large queues for each group of which it touches
    // little, and a touch would cost 2 MiB. Where the system forbids it, only memory is lost.
    let _only_memory = rustix::thread::disable_transparent_huge_pages(true);
    // Before anything else uses TLS: the provider is chosen here, not by a dependency's features.
    if rustls::crypto::ring::default_provider().install_default().is_err() {
        eprintln!("error: a TLS provider was installed twice");
        return ExitCode::from(1);
    }
    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("error: the runtime can't be started: {error}");
            return ExitCode::from(1);
        }
    };
    let done: Result<(), CliError> = runtime.block_on(async {
        match arguments.command {
            Command::Serve(args) => serve::run(*args).await,
            Command::Recover(args) => recover::run(args).await,
            Command::Backup(command) => backup::run(&arguments.context, command).await,
            Command::Restore(args) => backup::put_back(args).await,
            Command::Cluster(command) => together::cluster(&arguments.context, command).await,
            Command::Stream(command) => fleetline_cli::stream(&arguments.context, command).await,
            Command::Hub(command) => hub(&arguments.context, command).await,
            Command::Demo(args) => demo::run(args).await,
            Command::Completions(args) => pages::completions(Arguments::command(), &args),
            Command::Manual(args) => pages::manual(Arguments::command(), &args),
        }
    });
    // Reads of standard input may still block a thread: they must not hold up the end.
    runtime.shutdown_background();
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::from(error.exit_code())
        }
    }
}
