//! The command-line tool: one file per noun.
//!
//! Everything here is a client of a running cluster. Standard output is for results, standard error for
//! progress and hints. Exit codes: 0 done, 1 failed, 2 wrong usage, 3 the outcome is unknown.
//!
//! Not here: `serve`, `demo`, `functions start` and `functions workers`, which manage a local node (`broker/server`).

// `println!` and `eprintln!` panic on a closed pipe, which would stop a command halfway.
#![deny(clippy::print_stdout, clippy::print_stderr)]

/// Prints a line of a result, with control characters escaped. A value that a client wrote must also pass
/// `escape::line`, so that it can't start a new line. A closed standard output (`… | head`) is not an error.
macro_rules! say {
    ($($text:tt)*) => {
        $crate::output::print(&format!($($text)*))
    };
}

/// Prints a line of progress, a hint or a warning. A closed standard error is not an error.
macro_rules! progress {
    ($($text:tt)*) => {
        $crate::output::progress(format_args!($($text)*))
    };
}

mod alarms;
mod audit;
mod ca_certificate;
mod client_certificates;
mod cluster;
mod compat;
mod configurations;
mod console;
mod consumer_groups;
mod context;
mod csv_table;
mod device;
mod enroll;
mod error;
#[cfg(test)]
mod fake_hub;
mod file_body;
mod firmware;
mod fleet;
mod functions;
mod health_output;
mod history;
mod http_errors;
mod hub;
mod hub_file;
mod hub_settings;
mod indexes;
mod jobs;
mod json_input;
mod kafka_groups;
mod mqtt;
mod named_contexts;
mod named_streams;
pub mod output;
mod package_paths;
#[cfg(test)]
mod parsed_args;
mod permissions;
mod preview;
mod query;
mod rest;
mod retention;
mod routing;
mod same_hub;
mod signalr;
mod signals;
mod stream;
mod table;
mod time;
mod user_files;
mod verify;
mod wait_for_node;
mod workflows;
mod workflows_offline;

use clap::Subcommand;

pub use alarms::AlarmArgs;
pub use audit::AuditArgs;
pub use ca_certificate::print_ca_certificate;
pub use client_certificates::{ClientCommand, CreateClientArgs};
pub use cluster::{
    ClusterCommand, LeaderCommand, NamedClusterCommand, RecoverPartitionsArgs, ReplicasArgs, ShrinkArgs,
    resume as resume_cluster, resume_anyway as resume_cluster_anyway,
};
pub use compat::{bytes, duration};
pub use configurations::ConfigArgs;
pub use console::{ConsoleAddresses, ConsoleArgs, addresses as console_addresses};
pub use context::ContextArgs;
pub use device::{
    Ack, ConnectionStringArgs, CreateArgs, DeviceArgs, DeviceCommand, ExportArgs, ImportArgs, InvokeArgs,
    ListArgs, ModulesCommand, MonitorArgs, SendArgs, SimulateArgs, TwinArgs, UpdateArgs, simulate_device,
};
pub use enroll::EnrollArgs;
pub use error::CliError;
pub use firmware::FirmwareCommand;
pub use fleet::FleetCommand;
pub use functions::{
    DeployArgs, Deployed, FunctionOf, FunctionsArgs, FunctionsCommand, InstallArgs, KeysArgs, LogsArgs,
    SettingsArgs, StartArgs, WorkersCommand, deploy, name_of as app_name_of,
};
pub use hub::{Hub, HubArgs};
pub use hub_file::{ApplyError, ApplyOptions, HubFileCommand, LoadedFile};
pub use hub_settings::{HubNounArgs, HubNounCommand, HubSettingsCommand, SetArgs, ShowArgs};
pub use indexes::IndexArgs;
pub use jobs::JobArgs;
pub use mqtt::{CreateMqttClientArgs, MqttArgs, MqttClientCommand, MqttCommand, MqttRuleCommand, RuleTarget};
pub use named_contexts::{ContextCommand, NamedContexts};
pub use named_streams::StreamArgs;
pub use query::QueryArgs;
pub use rest::{Call, Reply, Rest};
pub use routing::RoutingCommand;
pub use signalr::{RealtimeArgs, RealtimeCommand};
pub use stream::StreamCommand;
pub use verify::VerifyArgs;
pub use wait_for_node::Starting;
pub use workflows::WorkflowsArgs;

/// Commands on the hub, its devices, its functions.
#[derive(Subcommand, Debug)]
pub enum HubCommand {
    /// Manages devices, twins, direct methods and messages, and monitors telemetry.
    Device(DeviceArgs),
    /// Prints a connection string: of a policy, a device or a module.
    ConnectionString(ConnectionStringArgs),
    /// Deploys and manages function apps.
    Functions(FunctionsArgs),
    /// Manages hub settings, policy keys and device CAs.
    Hub(HubNounArgs),
    /// Prints connection details of the SignalR service.
    #[command(name = "signalr", alias = "realtime")]
    Realtime(RealtimeArgs),
    /// Manages standard MQTT clients, and publishes and subscribes to topics.
    Mqtt(MqttArgs),
    /// Prints a link that signs you in to the web console.
    Console(ConsoleArgs),
    /// Shows the audit log of configuration changes and key reads.
    Audit(AuditArgs),
    /// Issues and revokes certificates for native clients and administrators.
    #[command(subcommand)]
    Client(ClientCommand),
}

/// Runs a `cluster` command.
///
/// # Errors
/// The cause of the failure, with a hint.
pub async fn cluster(context: &ContextArgs, command: ClusterCommand) -> Result<(), CliError> {
    cluster::run(context, command, true).await
}

/// Runs a `stream` command on the device stream.
///
/// # Errors
/// The cause of the failure, with a hint.
pub async fn stream(context: &ContextArgs, command: StreamCommand) -> Result<(), CliError> {
    stream::run(context, None, command).await
}

/// Runs a command on the hub and its devices.
///
/// # Errors
/// The cause of the failure, with a hint.
pub async fn hub(context: &ContextArgs, command: HubCommand) -> Result<(), CliError> {
    match command {
        HubCommand::Device(args) => device::run(context, args).await,
        HubCommand::ConnectionString(args) => {
            say!("{}", output::single("connectionString", &device::connection_string(context, &args).await?));
            Ok(())
        }
        HubCommand::Functions(args) => functions::run(context, args).await,
        HubCommand::Hub(args) => hub_settings::run(context, args).await,
        HubCommand::Realtime(args) => signalr::run(context, &args),
        HubCommand::Mqtt(args) => mqtt::run(context, args).await,
        HubCommand::Console(args) => console::run(context, &args),
        HubCommand::Audit(args) => audit::run(context, &args).await,
        HubCommand::Client(command) => client_certificates::run(context, command).await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count<T: Subcommand>() -> usize {
        T::augment_subcommands(clap::Command::new("test")).get_subcommands().count()
    }

    /// Programs written against 0.2.0 may match these enums exhaustively. Put a new command into another enum.
    #[test]
    fn released_enums_gain_no_commands() {
        assert_eq!([count::<HubCommand>(), count::<DeviceCommand>(), count::<ClusterCommand>()], [9, 11, 19]);
    }
}
