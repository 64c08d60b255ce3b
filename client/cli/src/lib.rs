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
mod configurations;
mod confirmation;
mod console;
mod consumer_groups;
mod context;
mod context_keys;
mod csv_table;
mod device;
mod enroll;
mod error;
#[cfg(test)]
mod fake_hub;
mod file_body;
mod firmware;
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
mod losses;
mod mqtt;
mod named_contexts;
mod named_streams;
pub mod output;
mod package_paths;
mod pages;
#[cfg(test)]
mod parsed_args;
mod permissions;
mod preview;
mod query;
mod rest;
mod routing;
mod same_hub;
mod signalr;
mod signals;
mod stream;
mod supported_release;
mod table;
mod time;
mod user_files;
mod verify;
mod wait_for_node;
mod workflows;
mod workflows_offline;

use clap::Subcommand;

pub use ca_certificate::print_ca_certificate;
pub use cluster::ClusterCommand;
pub use console::{ConsoleAddresses, addresses as console_addresses, session_version};
pub use context::ContextArgs;
pub use device::simulate_device;
pub use error::CliError;
pub use firmware::FirmwareCommand;
pub use functions::{Deployed, FunctionsArgs, InstallArgs, StartArgs, deploy, name_of as app_name_of};
pub use hub::{Hub, HubArgs};
pub use hub_file::{ApplyError, ApplyOptions, HubFileCommand, LoadedFile};
pub use named_contexts::{ContextCommand, NamedContexts};
pub use named_streams::StreamArgs;
pub use rest::{Call, Reply, Rest};
pub use routing::RoutingCommand;
pub use verify::VerifyArgs;
pub use wait_for_node::Starting;
pub use workflows::WorkflowsArgs;

use alarms::AlarmArgs;
use audit::AuditArgs;
use client_certificates::ClientCommand;
use configurations::ConfigArgs;
use console::ConsoleArgs;
use device::{ConnectionStringArgs, DeviceArgs};
use enroll::EnrollArgs;
use hub_settings::HubNounArgs;
use indexes::IndexArgs;
use jobs::JobArgs;
use losses::LossArgs;
use mqtt::MqttArgs;
use output::Format;
use query::QueryArgs;
use signalr::SignalrArgs;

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
    Signalr(SignalrArgs),
    /// Manages standard MQTT clients, and publishes and subscribes to topics.
    Mqtt(MqttArgs),
    /// Prints a link that signs you in to the web console.
    Console(ConsoleArgs),
    /// Shows the audit log of configuration changes and key reads.
    Audit(AuditArgs),
    /// Issues and revokes certificates for native clients and administrators.
    #[command(subcommand)]
    Client(ClientCommand),
    /// Manages device provisioning: enrollments and registrations.
    Enroll(EnrollArgs),
    /// Runs a query over twins or job results.
    Query(QueryArgs),
    /// Changes the twins of many devices, or invokes a method on them.
    Job(JobArgs),
    /// Manages the indexes that make queries of twins fast.
    Index(IndexArgs),
    /// Manages automatic device configurations and IoT Edge deployments.
    Config(ConfigArgs),
    /// Lists, acknowledges and clears the alarms of devices, and tests alarm rules.
    Alarm(AlarmArgs),
    /// Lists and acknowledges the records that endpoints, functions, workflows, bridges and alarm rules have missed.
    Loss(LossArgs),
}

/// Runs a command on the hub and its devices.
///
/// # Errors
/// The cause of the failure, with a hint.
pub async fn hub(context: &ContextArgs, command: HubCommand, format: Format) -> Result<(), CliError> {
    match command {
        HubCommand::Device(args) => device::run(context, args, format).await,
        HubCommand::ConnectionString(args) => {
            say!("{}", format.single("connectionString", &device::connection_string(context, &args).await?));
            Ok(())
        }
        HubCommand::Functions(args) => functions::run(context, args, format).await,
        HubCommand::Hub(args) => hub_settings::run(context, args, format).await,
        HubCommand::Signalr(args) => signalr::run(context, &args, format),
        HubCommand::Mqtt(args) => mqtt::run(context, args, format).await,
        HubCommand::Console(args) => console::run(context, &args, format).await,
        HubCommand::Audit(args) => audit::run(context, &args).await,
        HubCommand::Client(command) => client_certificates::run(context, command, format).await,
        HubCommand::Enroll(args) => enroll::run(context, args, format).await,
        HubCommand::Query(args) => query::run(context, &args).await,
        HubCommand::Job(args) => jobs::run(context, args, format).await,
        HubCommand::Index(args) => indexes::run(context, args).await,
        HubCommand::Config(args) => configurations::run(context, args).await,
        HubCommand::Alarm(args) => alarms::run(context, args).await,
        HubCommand::Loss(args) => losses::run(context, args).await,
    }
}
