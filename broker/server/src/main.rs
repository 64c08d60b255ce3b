//! The `fleetline` binary: a cluster node, and the CLI.
//!
//! This crate only turns flags into a configuration and a call into `broker/node` or `client/cli`. Exit codes: 0 success, 1
//! failure, 2 wrong usage, 3 unknown outcome, 4 drift (`apply --exit-code`) or a broken guarantee (`verify`).

// `println!` and `eprintln!` panic on a closed pipe, which would stop a command halfway.
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod allocator;
mod apply;
mod backup;
mod cluster;
mod command_line;
mod conventions;
mod dev;
mod dev_summary;
mod dev_workers;
mod empty_values;
mod environment;
mod free_ports;
mod functions_start;
mod man_pages;
mod ready;
mod recover;
mod reference;
mod restore;
mod seeds;
mod serve;
mod signals;
#[cfg(test)]
mod spelling_tests;
mod store;
mod systemd;
mod target;
mod workers_install;

use std::process::ExitCode;

use clap::{ArgMatches, CommandFactory, Parser, Subcommand};
use fleetline_cli::output::{self, Format};
use fleetline_cli::{CliError, ContextArgs, HubCommand};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Fleetline: a self-hosted IoT hub.
///
/// To get started, run `fleetline serve --https-listen 127.0.0.1:8443`. It creates a one-node cluster in
/// ./fleetline-data. In a second terminal, register a device with `fleetline device create thermostat-7`, send
/// telemetry with `fleetline device simulate thermostat-7`, and open the link that `fleetline console` prints.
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
    /// Example: `fleetline serve --data ./n1`. The first start creates certificates, and writes the CLI's
    /// credentials to DIR/client. SIGTERM or Ctrl-C transfers leadership to other nodes and shuts down gracefully.
    Serve(Box<serve::ServeArgs>),
    /// Runs a hub for development and tests, with publicly known keys. Not for production.
    ///
    /// Example: `fleetline dev`. It prints its connection strings, and accepts that of the Event Hubs emulator. Outside a
    /// container it listens only on loopback. It can't be part of a cluster, or open a data directory of `fleetline serve`.
    Dev(Box<dev::DevArgs>),
    /// Checks whether the node on this machine is ready, for health checks and scripts.
    ///
    /// Example: `fleetline ready --wait 30s`. The exit code is 0 if the node is ready, and 1 if it isn't. For the whole
    /// cluster, use `fleetline cluster health`.
    Ready(ready::ReadyArgs),
    /// Prints the CA certificate (PEM) that devices and services must trust.
    ///
    /// Example: `docker exec hub fleetline ca-certificate > ca.pem`.
    CaCertificate,
    #[command(flatten)]
    HubFile(Box<fleetline_cli::HubFileCommand>),
    /// Recovers a cluster from its surviving nodes after a majority is permanently lost. Also continues a
    /// one-node hub whose disk has lost recent writes.
    ///
    /// Example: two of three nodes are lost. Stop the third node, run `fleetline recover --data ./n3`, and start
    /// the node again. The command first shows which data may be lost. Lost nodes can rejoin only with an empty
    /// data directory.
    Recover(recover::RecoverArgs),
    /// Creates, lists, verifies and prunes backups.
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// Restores a backup into a new data directory.
    ///
    /// Example: `fleetline restore s3://backups/hub --data ./n1`, then `fleetline serve --data ./n1`. Devices and
    /// services keep their credentials.
    Restore(restore::RestoreArgs),
    /// Checks a directory, bucket or container for uploads and backups.
    #[command(subcommand)]
    Store(store::StoreCommand),
    /// Shows and manages nodes, partitions and replicas.
    #[command(subcommand)]
    Cluster(cluster::ClusterCommands),
    /// Checks that a running cluster keeps its guarantees while you cause faults or upgrade it.
    ///
    /// It creates its own stream, consumer group and devices, runs a light workload on them, and removes them again. It
    /// injects no faults. The exit code is 0 for the verdict valid, 4 for invalid, and 3 for unknown.
    Verify(Box<fleetline_cli::VerifyArgs>),
    /// Produces and consumes records, and manages named streams.
    Stream(Box<fleetline_cli::StreamArgs>),
    #[command(flatten)]
    Hub(Box<HubCommand>),
    #[command(flatten)]
    Firmware(fleetline_cli::FirmwareCommand),
    #[command(flatten)]
    Routing(Box<fleetline_cli::RoutingCommand>),
    /// Checks, deploys and operates workflows in the language of Azure Logic Apps.
    Workflows(Box<fleetline_cli::WorkflowsArgs>),
    /// Runs a demo: one node, recorded flights as devices, two functions, a route and the console.
    Demo(fleetline_demo::DemoArgs),
    /// Names the context directories of your hubs, and chooses the default.
    #[command(subcommand)]
    Context(fleetline_cli::ContextCommand),
    /// Prints a shell completion script.
    ///
    /// Example: `source <(fleetline completions bash)`. The Debian package installs the scripts for you.
    Completions(man_pages::CompletionsArgs),
    /// Writes a man page for each command.
    #[command(hide = true)]
    Manual(man_pages::ManualArgs),
    /// Prints the reference of all commands as Markdown.
    #[command(hide = true)]
    Reference,
}

/// Runs a hub command. `client/cli` handles all of them except those that need a local node.
async fn hub(
    context: &ContextArgs,
    command: HubCommand,
    matches: &ArgMatches,
    format: Format,
) -> Result<(), CliError> {
    match &command {
        HubCommand::Functions(args) => match (args.start(), args.install()) {
            (Some(args), _) => functions_start::run(args, matches).await,
            (_, Some(args)) => workers_install::install(args).await,
            _ => {
                if let Some(app) = args.deployed_folder() {
                    dev_workers::install(context, app).await;
                }
                fleetline_cli::hub(context, command, format).await
            }
        },
        _ => fleetline_cli::hub(context, command, format).await,
    }
}

/// The definitions of all commands, as users see them.
fn program() -> clap::Command {
    conventions::apply(Arguments::command())
}

fn failed(error: impl std::fmt::Display) -> CliError {
    CliError::Failed(error.to_string())
}

fn main() -> ExitCode {
    environment::clean();
    let (mut arguments, matches, root) = command_line::parse::<Arguments>(program());
    let format = conventions::Chosen::of(&root, &matches).format();
    arguments.context = match target::resolve(&root, &matches, arguments.context) {
        Ok(context) => context,
        Err(error) => return report(&error),
    };
    let names_context = target::names_context(&conventions::Chosen::of(&root, &matches));
    if let Command::Hub(command) = &mut arguments.command
        && let HubCommand::Audit(args) = &mut **command
        && target::audits_with_certificate(&conventions::Chosen::of(&root, &matches), &arguments.context)
    {
        args.hub.connection_string = None;
    }
    // A node would keep the definitions for as long as it runs.
    drop(root);
    let node = match &arguments.command {
        Command::Serve(args) => Some(&**args),
        Command::Dev(args) => Some(&args.node),
        _ => None,
    };
    let is_node = node.is_some();
    let memory_limit =
        node.and_then(serve::ServeArgs::memory_limit).or_else(fleetline_node::cgroup_memory_limit);
    if is_node {
        allocator::fit_to_memory_limit(memory_limit);
    }
    // Disable transparent huge pages, like `MIMALLOC_ALLOW_THP=0`. Each Raft group has large queues that are mostly
    // untouched, and each touch would cost 2 MiB. If the system forbids this, the process only uses more memory.
    let _only_memory = rustix::thread::disable_transparent_huge_pages(true);
    // Before anything else uses TLS: the provider is chosen here, not by a dependency's features.
    if fleetline_crypto::provider().install_default().is_err() {
        output::progress("error: a TLS provider was installed twice");
        return ExitCode::from(1);
    }
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    allocator::fit_threads_to_memory_limit(&mut builder, memory_limit);
    let runtime = match builder.enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            output::progress(format!("error: the runtime can't be started: {error}"));
            return ExitCode::from(1);
        }
    };
    let mut exit_code = 0;
    let done: Result<(), CliError> = runtime.block_on(async {
        if is_node {
            signals::survive_hangup().map_err(failed)?;
        }
        match arguments.command {
            Command::Serve(args) => serve::run(*args).await,
            Command::Dev(args) => dev::run(*args).await,
            Command::Ready(args) => ready::run(&arguments.context, names_context, &args).await,
            Command::CaCertificate => fleetline_cli::print_ca_certificate(&arguments.context),
            Command::HubFile(command) => command.run(&arguments.context).await.map(|code| exit_code = code),
            Command::Recover(args) => recover::run(args).await,
            Command::Backup(command) => backup::run(&arguments.context, command, format).await,
            Command::Restore(args) => restore::run(args).await,
            Command::Store(command) => store::run(command, format).await,
            Command::Cluster(command) => cluster::run(&arguments.context, command, format).await,
            Command::Verify(args) => args.run(&arguments.context).await.map(|code| exit_code = code),
            Command::Stream(args) => args.run(&arguments.context, format).await,
            Command::Hub(command) => hub(&arguments.context, *command, &matches, format).await,
            Command::Firmware(command) => command.run(&arguments.context, format).await,
            Command::Routing(command) => command.run(&arguments.context, format).await,
            Command::Workflows(args) => args.run(&arguments.context).await,
            Command::Demo(args) => fleetline_demo::run(args).await,
            Command::Context(command) => command.run(format),
            Command::Completions(args) => man_pages::completions(program(), &args),
            Command::Manual(args) => man_pages::manual(program(), &args),
            Command::Reference => reference::print(&program()),
        }
    });
    // A read of standard input may still block a thread, and must not delay the exit.
    runtime.shutdown_background();
    if is_node {
        force_exit_soon(done.as_ref().map_or_else(CliError::exit_code, |()| exit_code));
    }
    match done {
        Ok(()) => ExitCode::from(exit_code),
        Err(error) => report(&error),
    }
}

/// RocksDB's exit handler waits for its threads, which can take minutes on a stalled disk. The log has all their data.
fn force_exit_soon(exit_code: u8) {
    const EXIT_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(3);
    drop(std::thread::Builder::new().spawn(move || {
        std::thread::sleep(EXIT_TIMEOUT);
        signal_hook::low_level::exit(exit_code.into())
    }));
}

fn report(error: &CliError) -> ExitCode {
    let text = fleetline_types::cause::without_tags(&error.to_string());
    output::progress(format_args!("error: {}", fleetline_saved::escape::text(&text)));
    ExitCode::from(error.exit_code())
}
