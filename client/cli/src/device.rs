//! `fleetline device …`: identities, twins, direct methods, cloud-to-device messages and telemetry.
//!
//! `monitor` reads the stream. All other commands call the hub's REST API, like any service. This file dispatches the
//! commands, and `args` defines their arguments.

mod args;
mod event_hubs;
mod export;
mod health;
mod history;
mod identity;
mod import;
mod list;
mod methods_and_messages;
mod monitor;
mod simulate;
mod twin;
mod waiting_commands;

use clap::{Args, Subcommand};

use self::args::{
    Ack, CreateArgs, InvokeArgs, ListArgs, ModulesCommand, MonitorArgs, SendArgs, SimulateArgs, TwinArgs,
    UpdateArgs,
};
use self::export::ExportArgs;
use self::import::ImportArgs;
use crate::hub::HubArgs;
use crate::output::Format;
use crate::rest::Rest;
use crate::{CliError, ContextArgs, json_input};

pub use args::ConnectionStringArgs;
pub(crate) use identity::connection_string;
pub use simulate::simulate_device;

#[cfg(test)]
use crate::parsed_args::parsed;
pub(crate) use args::device_id;

/// Commands on devices, and the hub that they go to.
#[derive(Args, Debug)]
pub struct DeviceArgs {
    #[command(flatten)]
    hub: HubArgs,
    #[command(subcommand)]
    command: DeviceCommand,
}

/// Commands on devices.
#[derive(Subcommand, Debug)]
enum DeviceCommand {
    /// Registers a device and prints its connection string.
    #[command(after_help = "Examples:
  fleetline device create thermostat-7
      The hub generates a key. Use the connection string with any Azure IoT device SDK.
  fleetline device create thermostat-7 --thumbprint \"$(openssl x509 -in d.pem -noout -fingerprint -sha256 | cut -d= -f2)\"
      The device must present exactly this certificate.
  fleetline device create thermostat-7 --ca
      The device must present a certificate from a trusted CA, with thermostat-7 as its common name.")]
    Create(CreateArgs),
    /// Lists devices, or the results of a query.
    #[command(after_help = "Examples:
  fleetline device list
  fleetline device list --query \"SELECT * FROM devices WHERE tags.building = '43'\"
  fleetline device list --query \"SELECT * FROM devices WHERE connectionState = 'Connected'\"
  fleetline device list --json | jq -r .deviceId")]
    List(ListArgs),
    /// Shows a device's identity and connection state.
    #[command(after_help = "Examples:
  fleetline device show thermostat-7
  fleetline device show thermostat-7 --json      With its keys.")]
    Show {
        /// The device.
        #[arg(value_parser = device_id)]
        id: String,
        /// Print the hub's JSON response, including keys.
        #[arg(long)]
        json: bool,
    },
    /// Enables or disables a device, or rotates its key.
    #[command(after_help = "Examples:
  fleetline device update thermostat-7 --disable --reason \"stolen\"
      Disconnects the device immediately.
  fleetline device update thermostat-7 --rotate-key
      Prints the new connection string. The current primary key becomes the secondary key, so the device
      stays connected. An IoT Edge gateway has to reconnect for its modules and child devices.
  fleetline device update thermostat-7 --rotate-key --stolen
      Replaces both keys and the credentials of all modules, and ends their connections and uploads.")]
    Update(UpdateArgs),
    /// Deletes devices with their modules and twins, and purges their waiting messages.
    #[command(after_help = "Example: fleetline device delete thermostat-7 thermostat-8")]
    Delete {
        /// The devices.
        #[arg(required = true, value_parser = device_id, value_name = "ID")]
        ids: Vec<String>,
    },
    /// Prints a device twin, or updates it with --desired or --tags.
    #[command(after_help = "Examples:
  fleetline device twin thermostat-7
  fleetline device twin thermostat-7 --desired '{\"interval\": 10}' --tags '{\"building\": \"43\"}'
      Merges the patch; null removes a property. A connected device is notified immediately.
  fleetline device twin thermostat-7 --desired @desired.json --replace
      Replaces all desired properties with the file's contents.
  fleetline device twin thermostat-7 --tags '{\"floor\": 2}' --etag AAAAAAAAAAE=
      Updates the twin only if it still has this ETag.")]
    Twin(TwinArgs),
    /// Calls a direct method on a connected device and prints the response.
    #[command(after_help = "Examples:
  fleetline device invoke thermostat-7 reboot
  fleetline device invoke thermostat-7 setPoint '{\"celsius\": 21}' --timeout 10 --connect-timeout 60
      Waits up to a minute for the device to connect, and then ten seconds for its answer.

The command succeeds whenever the device responds, whatever status the device returns.")]
    Invoke(InvokeArgs),
    /// Sends a cloud-to-device message. An offline device receives it when it connects.
    #[command(after_help = "Examples:
  fleetline device send thermostat-7 'time for a service'
  fleetline device send thermostat-7 --file firmware.json --property kind=firmware --expires 3600 --ack full
  date | fleetline device send thermostat-7 --file -

Properties are sent as HTTP headers.")]
    Send(SendArgs),
    /// Lists the cloud-to-device messages that wait for a device.
    #[command(after_help = "Example: fleetline device commands thermostat-7")]
    Commands(waiting_commands::QueueArgs),
    /// Withdraws a waiting cloud-to-device message.
    #[command(after_help = "Example: fleetline device withdraw thermostat-7 close-valve-42

The message ends with the outcome purged. A connected device may already have received it.")]
    Withdraw(waiting_commands::WithdrawArgs),
    /// Prints telemetry as it arrives.
    #[command(after_help = "Examples:
  fleetline device monitor
  fleetline device monitor thermostat-7 --from time:-10m
  fleetline device monitor --events --json | jq .properties
      Also prints hub events: created devices, connections and twin changes.

This command authenticates with the certificate in the context directory, not with a policy.")]
    Monitor(MonitorArgs),
    /// Lists, creates and deletes the modules of a device.
    #[command(after_help = "Examples:
  fleetline device modules thermostat-7 list
  fleetline device modules thermostat-7 create camera      Prints the module's connection string.
  fleetline device modules thermostat-7 delete camera")]
    Modules {
        /// The device.
        #[arg(value_parser = device_id)]
        id: String,
        /// The subcommand.
        #[command(subcommand)]
        command: ModulesCommand,
    },
    /// Sends generated telemetry as a device, for testing.
    #[command(after_help = "Example, in two terminals:
  fleetline device monitor
  fleetline device create thermostat-7; fleetline device simulate thermostat-7 --every 500")]
    Simulate(SimulateArgs),
    /// Writes all devices and modules, with their keys and twins, to a file.
    #[command(after_help = "Examples:
  fleetline device export devices.txt
  fleetline device export - --exclude-keys | jq -r .id

The file has the format of Azure IoT Hub's devices.txt: one JSON object on each line.")]
    Export(ExportArgs),
    /// Imports devices and modules, with their keys and twins, from a file.
    #[command(after_help = "Examples:
  fleetline device import devices.txt --dry-run
      Checks every line and shows a preview.
  fleetline device import devices.txt --yes
      Creates the identities, and overwrites those that exist. If any line is invalid, nothing changes.
  fleetline device import batch-7.csv
      Reads a list with the columns deviceId, primaryKey, thumbprint, tags.NAME or desired.NAME. Other values stay unchanged.
  fleetline device import delivery.csv --column 'Serial number=deviceId' --column 'Lot=tags.batch'
      Reads a list with a manufacturer's headers.")]
    Import(ImportArgs),
    /// Shows why a device is offline, when it last sent a message, and its active alarms.
    #[command(after_help = "Example: fleetline device health boiler-7

If a partition or a node doesn't answer, the command prints the rest, and its exit code is 1.")]
    Health(health::HealthArgs),
    /// Lists the stored messages or events of a device.
    #[command(after_help = "Examples:
  fleetline device history boiler-7 --newest --max 10
  fleetline device history boiler-7 --since 24h --field temp --step 5m --csv
  fleetline device history boiler-7 --events
      When the device connected, and why it was disconnected.")]
    History(Box<history::DeviceHistoryArgs>),
    /// Lists the devices with active alarms, refused logins or abnormal disconnects.
    #[command(after_help = "Example: fleetline device trouble --since 1h

If a partition or a node doesn't answer, the command prints the rest, and its exit code is 1.")]
    Trouble(health::TroubleArgs),
}

pub(crate) async fn run(context: &ContextArgs, args: DeviceArgs, format: Format) -> Result<(), CliError> {
    let rest = || args.hub.find(context).map(Rest::new);
    match args.command {
        DeviceCommand::Create(args) => {
            let text = identity::create(&mut rest()?, &args).await?;
            if !format.print_json(&serde_json::json!({ "deviceId": args.id, "connectionString": text })) {
                say!("{text}");
            }
        }
        DeviceCommand::List(args) => list::run(&mut rest()?, &args, &mut |line| say!("{line}")).await?,
        DeviceCommand::Show { id, json } => say!("{}", identity::show(&mut rest()?, &id, json).await?),
        DeviceCommand::Update(args) => say!("{}", identity::update(&mut rest()?, &args, format).await?),
        DeviceCommand::Delete { ids } => {
            let mut rest = rest()?;
            for id in ids {
                say!("{}", identity::delete(&mut rest, &id, None).await?);
            }
        }
        DeviceCommand::Twin(args) => {
            let twin = twin::run(&mut rest()?, &args).await?;
            say!("{}", format.document(format!("{twin:#}")));
        }
        DeviceCommand::Invoke(args) => {
            let response = methods_and_messages::invoke(&mut rest()?, &args).await?;
            say!("{}", format.document(format!("{response:#}")));
        }
        DeviceCommand::Send(args) => {
            say!("{}", methods_and_messages::send(&mut rest()?, &args, format).await?)
        }
        DeviceCommand::Commands(args) => {
            say!("{}", waiting_commands::list(&mut rest()?, &args, format).await?)
        }
        DeviceCommand::Withdraw(args) => {
            say!("{}", waiting_commands::withdraw(&mut rest()?, &args, format).await?)
        }
        DeviceCommand::Monitor(args) => monitor::run(context, &args).await?,
        DeviceCommand::Modules { id, command } => {
            say!("{}", identity::modules(&mut rest()?, &id, command, format).await?);
        }
        DeviceCommand::Simulate(args) => {
            simulate::run(&mut rest()?, &args, &mut |line| say!("{line}")).await?
        }
        DeviceCommand::Export(args) => {
            let count = export::run(&mut rest()?, &args).await?;
            progress!("identities exported: {count}");
        }
        DeviceCommand::Import(args) => import::run(&mut rest()?, &args, &mut |line| say!("{line}")).await?,
        DeviceCommand::Health(args) => health::of_device(&rest()?, &args, &mut |text| say!("{text}")).await?,
        DeviceCommand::History(args) => history::run(&rest()?, &args).await?,
        DeviceCommand::Trouble(args) => health::of_fleet(&rest()?, &args, &mut |text| say!("{text}")).await?,
    }
    Ok(())
}

/// A JSON argument: the text itself, or `@FILE`.
pub(crate) fn json_argument(what: &str, text: &str) -> Result<serde_json::Value, CliError> {
    let text = match text.strip_prefix('@') {
        Some(path) => {
            let bytes = std::fs::read(path)
                .map_err(|error| CliError::Failed(format!("{what}: {path} can't be read: {error}")))?;
            json_input::text(&bytes).map_err(|error| CliError::Usage(format!("{what}: {path}: {error}")))?
        }
        None => text.to_owned(),
    };
    serde_json::from_str(&text).map_err(|error| {
        CliError::Usage(format!(
            "{what} is not JSON: {error}\nhint: in a shell, '{{\"a\": 1}}' or '\"text\"'; @FILE reads a file"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// JSON comes from the argument or a file, and a shell's mistakes are told.
    #[test]
    fn json_arguments() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "{\"a\": [1]}").unwrap();
        let named = format!("@{}", file.path().display());
        assert_eq!(json_argument("x", &named).unwrap(), serde_json::json!({"a": [1]}));
        assert_eq!(json_argument("x", "null").unwrap(), serde_json::Value::Null);
        let error = json_argument("payload", "{a: 1}").unwrap_err();
        assert_eq!(error.exit_code(), 2);
        assert!(error.to_string().starts_with("payload is not JSON"), "{error}");
        assert!(json_argument("x", "@/gone.json").unwrap_err().to_string().contains("/gone.json"));
    }
}
