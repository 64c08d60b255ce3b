//! `fleetline signalr …`: prints the connection string with which back ends reach the SignalR hubs.
//!
//! A node writes the connection string into `hub.json` in its client directory, next to those of the policies. Not
//! here: the hubs themselves (`broker/services/realtime`).

use clap::{Args, Subcommand};

use crate::output::Format;
use crate::{CliError, ContextArgs};

/// Commands for SignalR hubs.
#[derive(Args, Debug)]
pub struct SignalrArgs {
    #[command(subcommand)]
    command: SignalrCommand,
}

/// Commands for SignalR hubs.
#[derive(Subcommand, Debug)]
pub enum SignalrCommand {
    /// Prints the SignalR connection string, for servers and bindings.
    #[command(after_help = "Example:
  export AzureSignalRConnectionString=\"$(fleetline signalr connection-string)\"
      Endpoint=…;AccessKey=…;Version=1.0; for the Azure SignalR server SDKs and bindings.

Keep it secret: its access key allows sending to every client of every SignalR hub.")]
    ConnectionString,
}

pub(crate) fn run(context: &ContextArgs, args: &SignalrArgs, format: Format) -> Result<(), CliError> {
    match args.command {
        SignalrCommand::ConnectionString => {
            say!("{}", format.single("connectionString", &connection_string(context)?))
        }
    }
    Ok(())
}

fn connection_string(context: &ContextArgs) -> Result<String, CliError> {
    crate::wait_for_node::wait_for_node(&context.context);
    let path = context.context.join("hub.json");
    let wrong = |error: &dyn std::fmt::Display| {
        CliError::Failed(format!(
            "{}: {error}\nhint: a node writes it (`fleetline serve`); give its client directory with --context",
            path.display()
        ))
    };
    let text = std::fs::read(&path).map_err(|error| wrong(&error))?;
    let json: serde_json::Value = serde_json::from_slice(&text).map_err(|error| wrong(&error))?;
    let found = json["realtime"].as_str().map(str::to_owned);
    found.ok_or_else(|| wrong(&"it has no SignalR connection string; is the node still starting?"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The string is printed as it is; without one it is said where it should be.
    #[test]
    fn strings() {
        let folder = tempfile::tempdir().unwrap();
        let context = ContextArgs { context: folder.path().to_owned() };
        let error = connection_string(&context).unwrap_err().to_string();
        assert!(error.contains("hub.json") && error.contains("--context"), "{error}");
        let string = "Endpoint=https://localhost;Port=8443;AccessKey=a2V5;Version=1.0;";
        let json = serde_json::json!({ "realtime": string });
        std::fs::write(folder.path().join("hub.json"), json.to_string()).unwrap();
        assert_eq!(connection_string(&context).unwrap(), string);
        std::fs::write(folder.path().join("hub.json"), "{}").unwrap();
        assert!(connection_string(&context).is_err());
    }
}
