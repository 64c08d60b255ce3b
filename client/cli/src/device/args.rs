//! The arguments of the device commands, and their validation.
//!
//! Names, keys and numbers are checked with the hub's own rules before anything is sent.

use std::path::PathBuf;

use clap::{ArgGroup, Args, Subcommand, ValueEnum};
use fleetline_client::model::ReadFrom;
use fleetline_iothub::names::{check_device_id, check_message_id, check_method_name, check_module_id};
use fleetline_iothub::sas::SasKey;
use fleetline_values::Unit;

use crate::hub::HubArgs;
use crate::time::{integer, read_from};

/// The arguments of `device create`.
#[derive(Args)]
#[command(group = ArgGroup::new("proof").args(["key", "thumbprint", "ca"]))]
pub struct CreateArgs {
    /// The device ID: 1 to 128 letters, digits and the characters `- : . + % _ # * ? ! ( ) , = @ ; $ '`.
    #[arg(value_parser = device_id)]
    pub(super) id: String,
    /// The primary key. By default, the hub generates it.
    #[arg(long, value_parser = key, value_name = "BASE64")]
    pub(super) key: Option<String>,
    /// Authenticate with the X.509 certificate that has this SHA-1 or SHA-256 thumbprint, instead of a key.
    #[arg(long, value_parser = thumbprint, value_name = "HEX")]
    pub(super) thumbprint: Option<String>,
    /// Authenticate with an X.509 certificate from a trusted CA, instead of a key.
    #[arg(long)]
    pub(super) ca: bool,
    /// Mark the device as an IoT Edge gateway.
    #[arg(long)]
    pub(super) edge: bool,
    /// Create the device disabled.
    #[arg(long)]
    pub(super) disabled: bool,
}

fleetline_types::debug_without_secrets!(CreateArgs { id, thumbprint, ca, edge, disabled });

/// The arguments of `device list`.
#[derive(Args, Debug)]
pub struct ListArgs {
    /// A query in the IoT Hub query language.
    #[arg(long, default_value = "SELECT * FROM devices", value_name = "TEXT")]
    pub(super) query: String,
    /// Print each twin or query result as one line of JSON.
    #[arg(long)]
    pub(super) json: bool,
}

/// The arguments of `device update`.
#[derive(Args, Debug)]
#[command(group = ArgGroup::new("change").required(true).multiple(true).args(["enable", "disable", "rotate_key"]))]
pub struct UpdateArgs {
    /// The device.
    #[arg(value_parser = device_id)]
    pub(super) id: String,
    /// Allow the device to connect.
    #[arg(long, conflicts_with = "disable")]
    pub(super) enable: bool,
    /// Disconnect the device and refuse new connections.
    #[arg(long)]
    pub(super) disable: bool,
    /// Generate a new primary key. The current primary key becomes the secondary key. An IoT Edge gateway loses the
    /// sessions that it holds for its modules and child devices.
    #[arg(long)]
    pub(super) rotate_key: bool,
    /// With --rotate-key: replace both keys at once, and give all modules new keys.
    #[arg(long, requires = "rotate_key", conflicts_with_all = ["enable", "disable", "reason"])]
    pub(super) stolen: bool,
    /// The reason for the status, at most 128 characters.
    #[arg(long, value_name = "TEXT")]
    pub(super) reason: Option<String>,
}

/// The arguments of `device twin`.
#[derive(Args, Debug)]
#[command(group = ArgGroup::new("part").multiple(true).args(["desired", "tags"]))]
pub struct TwinArgs {
    /// The device.
    #[arg(value_parser = device_id)]
    pub(super) id: String,
    /// Use the twin of this module.
    #[arg(long, value_parser = module_id, value_name = "M")]
    pub(super) module: Option<String>,
    /// Desired properties: a JSON object, or @FILE.
    #[arg(long, value_name = "JSON")]
    pub(super) desired: Option<String>,
    /// Tags: a JSON object, or @FILE.
    #[arg(long, value_name = "JSON")]
    pub(super) tags: Option<String>,
    /// Replace the given sections instead of merging them.
    #[arg(long, requires = "part")]
    pub(super) replace: bool,
    /// Update only if the twin still has this ETag.
    #[arg(long, requires = "part", value_name = "E")]
    pub(super) etag: Option<String>,
}

/// The arguments of `device invoke`.
#[derive(Args, Debug)]
pub struct InvokeArgs {
    /// The device.
    #[arg(value_parser = device_id)]
    pub(super) id: String,
    /// The method.
    #[arg(value_parser = method_name)]
    pub(super) method: String,
    /// The method's payload: JSON, or @FILE. Default: null.
    pub(super) payload: Option<String>,
    /// Call the method on this module.
    #[arg(long, value_parser = module_id, value_name = "M")]
    pub(super) module: Option<String>,
    /// Seconds to wait for the response, from 5 to 300.
    #[arg(long, default_value_t = 30, value_parser = integer::<u32>(Unit::Seconds, 5..=300), value_name = "S")]
    pub(super) timeout: u32,
    /// Seconds to wait for an offline device to connect, from 0 to 300.
    #[arg(long, default_value_t = 0, value_parser = integer::<u32>(Unit::Seconds, 0..=300), value_name = "S")]
    pub(super) connect_timeout: u32,
}

/// The arguments of `device send`.
#[derive(Args, Debug)]
pub struct SendArgs {
    /// The device.
    #[arg(value_parser = device_id)]
    pub(super) id: String,
    /// The message's text.
    #[arg(conflicts_with = "file", required_unless_present = "file")]
    pub(super) body: Option<String>,
    /// Read the body from this file, or from standard input with -.
    #[arg(long, value_name = "F")]
    pub(super) file: Option<PathBuf>,
    /// Send to this module.
    #[arg(long, value_parser = module_id, value_name = "M")]
    pub(super) module: Option<String>,
    /// An application property. Can be repeated.
    #[arg(long, value_parser = property, value_name = "K=V")]
    pub(super) property: Vec<(String, String)>,
    /// The message ID. By default, the hub generates it.
    #[arg(long, value_parser = message_id, value_name = "X")]
    pub(super) message_id: Option<String>,
    /// Media type of the body.
    #[arg(long, value_name = "TYPE")]
    pub(super) content_type: Option<String>,
    /// Which delivery outcomes produce feedback.
    #[arg(long, default_value = "none")]
    pub(super) ack: Ack,
    /// Seconds until the message expires. The hub setting cloud-to-device has the default (one hour) and the maximum (30 days).
    #[arg(long, value_parser = integer::<u64>(Unit::Seconds, 1..=u64::MAX), value_name = "S")]
    pub(super) expires: Option<u64>,
}

/// The delivery outcomes for which services get feedback.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Ack {
    /// No feedback.
    None,
    /// Feedback when the device completes the message.
    Positive,
    /// Feedback when the message expires or is dead-lettered.
    Negative,
    /// Both kinds of feedback.
    Full,
}

/// The arguments of `device monitor`.
#[derive(Args, Debug)]
pub struct MonitorArgs {
    /// Only this device.
    #[arg(value_parser = device_id)]
    pub(super) id: Option<String>,
    /// Where to start: earliest, latest, offset:N, time:RFC3339 or time:-10m.
    #[arg(long, default_value = "latest", value_parser = read_from)]
    pub(super) from: ReadFrom,
    /// Also print hub events, such as connections and twin changes.
    #[arg(long)]
    pub(super) events: bool,
    /// Print one JSON object per record.
    #[arg(long)]
    pub(super) json: bool,
    /// Stop after this many records.
    #[arg(long, value_name = "N")]
    pub(super) max: Option<u64>,
}

/// Commands on the modules of a device.
#[derive(Subcommand, Debug)]
pub enum ModulesCommand {
    /// Lists the modules.
    List {
        /// Print the hub's JSON response, including keys.
        #[arg(long)]
        json: bool,
    },
    /// Creates a module and prints its connection string.
    Create {
        /// The module.
        #[arg(value_parser = module_id)]
        module: String,
    },
    /// Deletes a module.
    Delete {
        /// The module.
        #[arg(value_parser = module_id)]
        module: String,
    },
}

/// The arguments of `device simulate`.
#[derive(Args, Debug)]
pub struct SimulateArgs {
    /// A registered device that authenticates with a key.
    #[arg(value_parser = device_id)]
    pub(super) id: String,
    /// Milliseconds between two messages.
    #[arg(long, default_value_t = 1000, value_parser = integer::<u64>(Unit::Milliseconds, 1..=u64::MAX), value_name = "MS")]
    pub(super) every: u64,
    /// Stop after this many messages.
    #[arg(long, value_name = "N")]
    pub(super) count: Option<u64>,
}

/// Which connection string to print.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  fleetline connection-string
      For services and tools: az iot hub …, or FLEETLINE_HUB_CONNECTION_STRING on another machine.
  fleetline connection-string --policy service
  fleetline connection-string --policy service --event-hubs
      For Event Hubs consumers, producers and triggers: Endpoint=sb://…;EntityPath=….
  fleetline connection-string --device thermostat-7
      For the device itself.")]
pub struct ConnectionStringArgs {
    /// Of this device, which is asked for.
    #[arg(long, value_parser = device_id, value_name = "ID")]
    pub(crate) device: Option<String>,
    /// Of this module of the device.
    #[arg(long, requires = "device", value_parser = module_id, value_name = "M")]
    pub(crate) module: Option<String>,
    /// In the format of Event Hubs clients: for the telemetry, or for this named stream or entry of topic-streams.
    #[arg(long, conflicts_with = "device", num_args = 0..=1, default_missing_value = "", value_name = "NAME")]
    pub(crate) event_hubs: Option<String>,
    // This field comes last, because later fields would appear under its help heading.
    #[command(flatten)]
    pub(crate) hub: HubArgs,
}

pub(crate) fn device_id(text: &str) -> Result<String, String> {
    check_device_id(text).map(|()| text.to_owned()).map_err(|error| error.to_string())
}

pub(super) fn module_id(text: &str) -> Result<String, String> {
    check_module_id(text).map(|()| text.to_owned()).map_err(|error| error.to_string())
}

fn message_id(text: &str) -> Result<String, String> {
    check_message_id(text).map(|()| text.to_owned()).map_err(|error| error.to_string())
}

fn method_name(text: &str) -> Result<String, String> {
    check_method_name(text).map(|()| text.to_owned()).map_err(|error| error.to_string())
}

fn key(text: &str) -> Result<String, String> {
    SasKey::from_base64(text).map(|_| text.trim().to_owned()).map_err(|error| error.to_string())
}

/// SHA-1 is 40 hex digits, SHA-256 64; colons and spaces between them mean nothing.
fn thumbprint(text: &str) -> Result<String, String> {
    let digits: String = text.chars().filter(|c| *c != ':' && !c.is_whitespace()).collect();
    let is_hex = digits.bytes().all(|byte| byte.is_ascii_hexdigit());
    if is_hex && matches!(digits.len(), 40 | 64) {
        Ok(digits.to_ascii_uppercase())
    } else {
        Err("a thumbprint has 40 (SHA-1) or 64 (SHA-256) hex digits".to_owned())
    }
}

fn property(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("write it like name=value")?;
    fleetline_client::rest::Message::property_header(name).map_err(|error| error.to_string())?;
    Ok((name.to_owned(), value.to_owned()))
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, Parser};

    use super::super::{DeviceArgs, DeviceCommand};
    use crate::ContextArgs;

    #[derive(Parser, Debug)]
    struct Tool {
        #[command(flatten)]
        context: ContextArgs,
        #[command(subcommand)]
        command: crate::HubCommand,
    }

    /// Parses a command line of words; words with spaces stand between bars.
    fn parse(line: &str) -> Result<DeviceCommand, String> {
        let words = line.split('|').enumerate().flat_map(|(index, part)| match index % 2 {
            0 => part.split_whitespace().map(str::to_owned).collect::<Vec<_>>(),
            _ => vec![part.to_owned()],
        });
        let words = ["fleetline".to_owned(), "device".to_owned()].into_iter().chain(words);
        match Tool::try_parse_from(words).map_err(|error| error.to_string())?.command {
            crate::HubCommand::Device(DeviceArgs { command, .. }) => Ok(command),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn the_definition_is_sound() {
        Tool::command().debug_assert();
    }

    #[test]
    fn good_lines() {
        for line in [
            "create d",
            "create d --key a2V5 --edge --disabled",
            "create d --thumbprint AA:bb:CC:dd:EE:ff:00:11:22:33:44:55:66:77:88:99:AA:BB:CC:DD",
            "create d --ca --https :8443 --policy registryReadWrite",
            "--https :8443 list",
            "list --query |SELECT * FROM devices| --json",
            "show d --json",
            "update d --enable",
            "update d --disable --rotate-key --reason |it was stolen|",
            "delete a b c",
            "twin d",
            "twin d --desired {} --tags {} --replace --etag AAAAAAAAAAE=",
            "invoke d reboot",
            "invoke d reboot |{\"a\": 1}| --timeout 5 --connect-timeout 300 --module m",
            "send d hello --ack full --expires 60 --property a=b --property c= --message-id 1",
            "send d --file -",
            "monitor",
            "monitor d --events --json --max 3 --from time:-5m",
            "modules d list --json",
            "modules d create m",
            "modules d delete m --https h:1",
            "simulate d --every 10 --count 3",
        ] {
            parse(line).unwrap_or_else(|error| panic!("{line}: {error}"));
        }
        let Ok(DeviceCommand::Send(args)) = parse("send d hello --property a=b=c") else { panic!() };
        assert_eq!(args.property, [("a".to_owned(), "b=c".to_owned())]);
        let Ok(DeviceCommand::Create(args)) =
            parse("create d --thumbprint |aa bb cc dd ee ff 00 11 22 33 44 55 66 77 88 99 aa bb cc dd|")
        else {
            panic!()
        };
        assert_eq!(args.thumbprint.as_deref(), Some("AABBCCDDEEFF00112233445566778899AABBCCDD"));
    }

    /// Invalid arguments are refused with a reason, and never reach the hub.
    #[test]
    fn bad_lines() {
        for (line, part) in [
            ("create", "<ID>"),
            ("create a/b", "'/', which is not allowed"),
            ("create d --key ***", "key is not base64"),
            ("create d --thumbprint AABB", "40 (SHA-1) or 64"),
            ("create d --ca --key a2V5", "cannot be used with"),
            ("update d", "--rotate-key"),
            ("update d --enable --disable", "cannot be used with"),
            ("delete", "<ID>"),
            ("twin d --replace", "--desired"),
            ("twin d --etag x", "--desired"),
            ("invoke d |a b|", "method name contains ' '"),
            ("invoke d m --timeout 4", "not in 5..=300"),
            ("invoke d m --connect-timeout 301", "not in 0..=300"),
            ("send d", "<BODY"),
            ("send d hello --file f", "cannot be used with"),
            ("send d hello --property a", "name=value"),
            ("send d hello --property |a b=1|", "not a valid HTTP header name"),
            ("send d hello --ack maybe", "[possible values: none, positive, negative, full]"),
            ("send d hello --expires 0", "0"),
            ("monitor --from yesterday", "use earliest"),
            ("history d --since 24", "an age such as 24h"),
            ("history d --csv --json", "cannot be used with"),
            ("trouble --max 201", "not in 1..=200"),
            ("modules d", "create"),
            ("simulate d --every 0", "0"),
        ] {
            let error = parse(line).map(|command| format!("{command:?}")).unwrap_err();
            assert!(error.contains(part), "{line}: {error}");
        }
    }
}
